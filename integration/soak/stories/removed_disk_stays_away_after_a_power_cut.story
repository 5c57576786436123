# A host loses power just after it has removed a disk from one of its drives.
{"seed":1,"hosts":3,"replace_after_s":600}
{"disk":{"disk":"vm","does":{"add":{"host":"a","members":[],"sector_bytes":512}}}}
{"disk":{"disk":"vm","does":{"set-class":"fast"}}}
"settle"
{"disk":{"disk":"vm","does":"remove"}}
{"fault":{"power-cut":["a"]}}
