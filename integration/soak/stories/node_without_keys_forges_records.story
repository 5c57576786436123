# A node changes the records of a disk in etcd, in each of three ways.
{"seed":1,"hosts":3,"replace_after_s":5}
{"disk":{"disk":"vm","does":{"add":{"host":"a","members":["a","b","c"],"sector_bytes":512}}}}
{"vm":{"disk":"vm","does":{"boot":"a"}}}
{"disk":{"disk":"vm","does":{"snapshot":"s"}}}
"probe"
{"vm":{"disk":"vm","does":"shut-down"}}
{"disk":{"disk":"vm","does":{"forge":"deletion"}}}
"settle"
{"disk":{"disk":"vm","does":{"forge":"name"}}}
"settle"
{"disk":{"disk":"vm","does":{"forge":"wrapped-key"}}}
"settle"
"audit"
