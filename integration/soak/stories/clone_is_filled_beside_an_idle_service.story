# The service on host b has the clone without a VM, and the command is given on host a.
{"seed":1,"hosts":3,"replace_after_s":600}
{"disk":{"disk":"golden","does":{"add":{"host":"a","members":["a","b","c"],"sector_bytes":512}}}}
{"disk":{"disk":"golden","does":"import"}}
{"disk":{"disk":"golden","does":{"snapshot":"s0"}}}
{"disk":{"disk":"golden","does":{"clone":{"snapshot":"s0","name":"vm","class":"default"}}}}
{"disk":{"disk":"vm","does":{"attach":"b"}}}
{"fault":{"service":{"host":"a","service":{"serve":"vm"},"is":"stopped"}}}
{"fault":{"service":{"host":"b","service":{"serve":"vm"},"is":"restarted"}}}
{"wait":{"ms":3000}}
"settle"
{"disk":{"disk":"vm","does":"fill"}}
