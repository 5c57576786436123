# A scrub heals a block while the VM is saved.
{"seed":1,"hosts":3,"replace_after_s":600}
{"disk":{"disk":"vm","does":{"add":{"host":"a","members":["a","b","c"],"sector_bytes":512}}}}
{"vm":{"disk":"vm","does":{"boot":"a"}}}
{"vm":{"disk":"vm","does":"save"}}
{"fault":{"flip-bit":{"host":"b","among":{"copy":{"disk":"vm","part":"sectors"}},"choice":1}}}
"settle"
{"vm":{"disk":"vm","does":{"restore":"a"}}}
