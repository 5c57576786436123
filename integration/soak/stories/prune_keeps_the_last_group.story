# Both disks of a group get newer backups of their own. A prune keeps the group, and nothing is left once that is deleted, too.
{"seed":2,"hosts":3,"replace_after_s":600}
{"disk":{"disk":"d0","does":{"add":{"host":"a","members":["a","b"],"sector_bytes":512}}}}
{"disk":{"disk":"d1","does":{"add":{"host":"a","members":["a","b","c"],"sector_bytes":512}}}}
{"vm":{"disk":"d0","does":{"boot":"a"}}}
{"vm":{"disk":"d1","does":{"boot":"a"}}}
"probe"
{"group":{"disks":["d1","d0"],"does":{"back-up":["b2","b0"]}}}
{"disk":{"disk":"d1","does":{"back-up":{"name":"b4","is_nightly":false}}}}
{"disk":{"disk":"d0","does":{"back-up":{"name":"b3","is_nightly":false}}}}
{"host":{"host":"a","does":"prune-backups"}}
