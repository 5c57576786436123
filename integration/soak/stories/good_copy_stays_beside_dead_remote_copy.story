# The drive of one of two copies dies under a quiet guest. Then the node with the other copy is away for a while.
{"seed":1,"hosts":3,"replace_after_s":600}
{"disk":{"disk":"vm","does":{"add":{"host":"c","members":["a","b"],"sector_bytes":512}}}}
{"vm":{"disk":"vm","does":{"boot":"c"}}}
{"vm":{"disk":"vm","does":"rest"}}
{"wait":{"ms":5000}}
{"fault":{"drive":{"host":"a","disk":"vm","is":"dead"}}}
{"wait":{"ms":12000}}
{"fault":{"service":{"host":"b","service":"replica","is":"stopped"}}}
{"wait":{"ms":8000}}
"mend"
{"wait":{"ms":5000}}
"probe"
