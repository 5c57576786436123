# A VM is saved at a snapshot, goes on, and returns to that snapshot with its memory.
{"seed":1,"hosts":3,"replace_after_s":600}
{"disk":{"disk":"vm","does":{"add":{"host":"a","members":["a","b","c"],"sector_bytes":512}}}}
{"vm":{"disk":"vm","does":{"boot":"a"}}}
{"vm":{"disk":"vm","does":"save"}}
{"disk":{"disk":"vm","does":{"snapshot":"s0"}}}
{"vm":{"disk":"vm","does":{"restore":"a"}}}
{"vm":{"disk":"vm","does":"crash"}}
{"disk":{"disk":"vm","does":{"revert":{"snapshot":"s0","discards":false}}}}
{"vm":{"disk":"vm","does":{"restore":"a"}}}
