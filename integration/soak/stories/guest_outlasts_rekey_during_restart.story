# A disk gets a new key while systemd waits to start its service again.
{"seed":1,"hosts":3,"replace_after_s":600}
{"disk":{"disk":"vm","does":{"add":{"host":"a","members":["a","b","c"],"sector_bytes":512}}}}
{"vm":{"disk":"vm","does":{"boot":"a"}}}
{"fault":{"service":{"host":"a","service":{"serve":"vm"},"is":"killed"}}}
{"disk":{"disk":"vm","does":"rekey"}}
"probe"
