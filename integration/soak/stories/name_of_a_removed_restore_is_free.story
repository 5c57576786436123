# A restored disk has the key of its original, which is a disk of host a and only a copy on host b.
{"seed":1,"hosts":3,"replace_after_s":600}
{"disk":{"disk":"vm","does":{"add":{"host":"a","members":["a","b","c"],"sector_bytes":512}}}}
{"disk":{"disk":"vm","does":{"back-up":{"name":"b0","is_nightly":false}}}}
{"backup":{"backup":"b0","does":{"restore":{"name":"one","host":"a","copies":0}}}}
{"backup":{"backup":"b0","does":{"restore":{"name":"two","host":"b","copies":3}}}}
{"disk":{"disk":"one","does":"remove"}}
{"disk":{"disk":"two","does":"remove"}}
{"disk":{"disk":"one","does":{"add":{"host":"a","members":[],"sector_bytes":512}}}}
{"disk":{"disk":"two","does":{"add":{"host":"b","members":[],"sector_bytes":512}}}}
