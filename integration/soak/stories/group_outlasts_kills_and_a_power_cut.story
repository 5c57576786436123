# A disk with copies and one without get snapshots, backups and a revert together, while commands and services are killed.
{"seed":1,"hosts":3,"replace_after_s":600}
{"disk":{"disk":"system","does":{"add":{"host":"a","members":["a","b","c"],"sector_bytes":512}}}}
{"disk":{"disk":"log","does":{"add":{"host":"a","members":[],"sector_bytes":4096}}}}
{"vm":{"disk":"system","does":{"boot":"a"}}}
{"vm":{"disk":"log","does":{"boot":"a"}}}
{"during":{"step":{"group":{"disks":["system","log"],"does":{"snapshot":"s0"}}},"after_ms":150,"fault":"kill-command"}}
{"during":{"step":{"group":{"disks":["system","log"],"does":{"back-up":["b0","b1"]}}},"after_ms":300,"fault":"kill-command"}}
"settle"
{"during":{"step":{"group":{"disks":["system","log"],"does":{"back-up":["b2","b3"]}}},"after_ms":200,"fault":{"service":{"host":"a","service":{"serve":"log"},"is":"killed"}}}}
"settle"
{"host":{"host":"b","does":"prune-backups"}}
{"vm":{"disk":"system","does":"shut-down"}}
{"vm":{"disk":"log","does":"shut-down"}}
{"during":{"step":{"group":{"disks":["system","log"],"does":{"revert":"s0"}}},"after_ms":400,"fault":{"power-cut":["a"]}}}
