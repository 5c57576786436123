# A disk in one directory gets copies under its running guest.
{"seed":1,"hosts":3,"replace_after_s":600}
{"disk":{"disk":"vm","does":{"add":{"host":"a","members":[],"sector_bytes":512}}}}
{"vm":{"disk":"vm","does":{"boot":"a"}}}
{"disk":{"disk":"vm","does":{"replicate":{"copies":3}}}}
"probe"
