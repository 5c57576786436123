# The drive hangs on which the clone's host has its copy of the parent.
{"seed":1,"hosts":3,"replace_after_s":5}
{"disk":{"disk":"golden","does":{"add":{"host":"a","members":["a","b","c"],"sector_bytes":512}}}}
{"vm":{"disk":"golden","does":{"boot":"a"}}}
{"vm":{"disk":"golden","does":"shut-down"}}
{"disk":{"disk":"golden","does":"import"}}
{"disk":{"disk":"golden","does":{"snapshot":"s0"}}}
{"disk":{"disk":"golden","does":{"clone":{"snapshot":"s0","name":"vm","class":"fast"}}}}
{"vm":{"disk":"vm","does":{"boot":"a"}}}
{"fault":{"drive":{"host":"a","disk":"golden","is":"hung"}}}
"probe"
{"vm":{"disk":"golden","does":{"boot":"a"}}}
