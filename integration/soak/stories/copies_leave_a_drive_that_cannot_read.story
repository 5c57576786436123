# The drive of a guest's own copy writes, and fails each read. Then another copy loses both of its superblocks.
{"seed":1,"hosts":3,"replace_after_s":5}
{"disk":{"disk":"vm","does":{"add":{"host":"a","members":["a","b","c"],"sector_bytes":512}}}}
{"vm":{"disk":"vm","does":{"boot":"a"}}}
{"fault":{"drive":{"host":"a","disk":"vm","is":"unreadable"}}}
{"wait":{"ms":25000}}
"probe"
"settle"
{"fault":{"flip-bit":{"host":"b","among":{"copy":{"disk":"vm","part":"both-superblocks"}},"choice":1}}}
"settle"
{"disk":{"disk":"vm","does":{"snapshot":"s"}}}
