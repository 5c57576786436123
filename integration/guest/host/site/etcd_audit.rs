//! Faults that etcd's list of members does not show: a voter without a vote, and a member with other data.

use serde_json::{Value, json};

use super::hosts::{A, B, C, Site, patiently};

#[test]
fn moved_learner_gets_a_real_vote_and_only_the_damaged_member_is_replaced() {
    let mut site = Site::boot();
    site.run(A, "sealblk site init node-a 10.0.0.1");
    site.run(A, "sealblk site invite node-b 10.0.0.2 | ssh 10.0.0.2 sealblk site join");
    assert!(site.run(B, "sealblk site move 10.0.0.102").contains("etcd votes on node-a."));
    assert_eq!(member(&site, "node-b")["isLearner"], true);
    voter_without_a_vote_is_found_after_a_snapshot(&site);
    site.run(A, "sealblk site invite node-c 10.0.0.3 | ssh 10.0.0.3 sealblk site join");
    only_the_damaged_member_is_replaced(&site);

    site.hosts[C].cut_power();
    patiently("majority", || site.output(A, "sealblk node list").status.success());
}

fn voter_without_a_vote_is_found_after_a_snapshot(site: &Site) {
    on_each(site, &[A, B], "systemctl stop sealblk-site");
    on_each(site, &[A, B], "echo ETCD_SNAPSHOT_COUNT=5 >>/etc/default/etcd && systemctl restart etcd");
    // Release 0.9.0 has done this for a learner that had moved.
    let learner = member(site, "node-b");
    request(site, "cluster/member/update", &json!({ "ID": learner["ID"], "peerURLs": learner["peerURLs"] }));
    write_until_snapshot(site);
    site.run(B, "systemctl restart etcd");
    on_each(site, &[A, B], "systemctl start sealblk-site");
    patiently("new learner", || member(site, "node-b")["isLearner"] == true);
}

fn only_the_damaged_member_is_replaced(site: &Site) {
    let ids = || ["node-a", "node-b", "node-c"].map(|name| member(site, name)["ID"].clone());
    let before = ids();
    on_each(site, &[A, B, C], "systemctl stop sealblk-site");
    // The value is `the-right-value`.
    request(site, "kv/put", &json!({ "key": "Yg==", "value": "dGhlLXJpZ2h0LXZhbHVl" }));
    write_until_snapshot(site);
    let damage = "LC_ALL=C sed -i s/the-right-value/the-wrong-value/g /var/lib/etcd/sealblk/member/snap/db";
    site.run(C, &format!("systemctl stop etcd && {damage} && systemctl start etcd"));
    site.run(B, "systemctl restart etcd");
    on_each(site, &[A, B, C], "systemctl start sealblk-site");
    patiently("removal of the damaged member", || member(site, "node-c")["ID"] != before[C]);
    site.await_well(&[A]);
    assert_eq!(site.voters(A), "node-a node-b node-c");
    assert_eq!(ids()[..C], before[..C]);
}

fn on_each(site: &Site, hosts: &[usize], line: &str) {
    hosts.iter().for_each(|&host| _ = site.run(host, line));
}

fn write_until_snapshot(site: &Site) {
    (0..8).for_each(|_| _ = request(site, "kv/put", &json!({ "key": "YQ==" })));
}

/// A member as etcd lists it, or `null`.
fn member(site: &Site, name: &str) -> Value {
    let list = request(site, "cluster/member/list", &json!({}));
    list["members"].as_array().unwrap().iter().find(|member| member["name"] == name).cloned().unwrap_or_default()
}

/// Sends a request to the member on the first host.
fn request(site: &Site, path: &str, body: &Value) -> Value {
    let length = body.to_string().len();
    site.hosts[A].write("request", &format!("POST /v3/{path} HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{body}"));
    let client = "openssl s_client -quiet -connect 10.0.0.1:2379 -cert /etc/etcd/cert.pem -key /etc/etcd/key.pem";
    let response = site.hosts[A].run(&format!("{client} </request"));
    assert!(response.contains("200 OK"), "{response}");
    serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
}
