# `serve` is killed, and is killed again while it waits for a node that is cut off. The moments vary, as machines do.
{"seed":1,"hosts":3,"replace_after_s":600}
{"disk":{"disk":"vm","does":{"add":{"host":"a","members":["a","b","c"],"sector_bytes":512}}}}
{"vm":{"disk":"vm","does":{"boot":"a"}}}
{"fault":{"cut-cable":"c"}}
{"fault":{"service":{"host":"a","service":{"serve":"vm"},"is":"killed"}}}
{"wait":{"ms":4000}}
{"fault":{"service":{"host":"a","service":{"serve":"vm"},"is":"killed"}}}
{"wait":{"ms":5000}}
{"fault":{"service":{"host":"a","service":{"serve":"vm"},"is":"killed"}}}
{"wait":{"ms":6000}}
{"fault":{"service":{"host":"a","service":{"serve":"vm"},"is":"killed"}}}
"mend"
"probe"
