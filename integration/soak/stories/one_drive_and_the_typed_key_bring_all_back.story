# Only the host that is installed anew has known the target. In the end, its drives and one line of the saved file are left.
{"seed":1,"hosts":3,"replace_after_s":600,"last_drives":"b"}
{"disk":{"disk":"vm","does":{"add":{"host":"b","members":["a","b","c"],"sector_bytes":512}}}}
{"disk":{"disk":"gone","does":{"add":{"host":"b","members":["a","b","c"],"sector_bytes":512}}}}
{"disk":{"disk":"vm","does":"import"}}
{"disk":{"disk":"vm","does":{"back-up":{"name":"b0","is_nightly":false}}}}
{"disk":{"disk":"gone","does":{"back-up":{"name":"b1","is_nightly":false}}}}
{"disk":{"disk":"vm","does":"unwrap-key"}}
{"disk":{"disk":"vm","does":"rekey"}}
{"disk":{"disk":"vm","does":{"snapshot":"s0"}}}
"settle"
{"host":{"host":"b","does":"reinstall"}}
"settle"
{"disk":{"disk":"gone","does":"erase"}}
{"host":{"host":"a","does":"lock"}}
{"host":{"host":"c","does":"rotate-key"}}
{"host":{"host":"a","does":"save-key"}}
