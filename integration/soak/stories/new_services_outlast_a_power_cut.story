# Two hosts lose power just after they have got a disk's service.
{"seed":1,"hosts":4,"replace_after_s":600}
{"disk":{"disk":"vm","does":{"add":{"host":"a","members":["a","b","c"],"sector_bytes":512}}}}
{"disk":{"disk":"vm","does":{"attach":"d"}}}
{"fault":{"power-cut":["a","d"]}}
"settle"
{"vm":{"disk":"vm","does":{"boot":"d"}}}
