# `serve` restarts after a bit has flipped in view.json of its host's own copy. No upkeep repairs that copy first.
{"seed":1,"hosts":3,"replace_after_s":5}
{"disk":{"disk":"vm","does":{"add":{"host":"a","members":["a","b","c"],"sector_bytes":512}}}}
{"vm":{"disk":"vm","does":{"boot":"a"}}}
{"fault":{"flip-bit":{"host":"a","among":{"copy":{"disk":"vm","part":"view"}},"choice":1}}}
{"fault":{"service":{"host":"a","service":"upkeep","is":"frozen"}}}
{"fault":{"service":{"host":"b","service":"upkeep","is":"stopped"}}}
{"fault":{"service":{"host":"c","service":"upkeep","is":"stopped"}}}
{"fault":{"service":{"host":"a","service":{"serve":"vm"},"is":"killed"}}}
"probe"
