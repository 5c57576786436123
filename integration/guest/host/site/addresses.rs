//! Hosts that get new addresses, and hosts that are known by their names.

use super::hosts::{A, B, C, Site, patiently};

#[test]
fn one_host_and_then_all_hosts_move_under_a_guest() {
    let site = Site::of_three();
    site.add_disk(A, "vm");
    let load = site.load(A, "vm");
    site.hosts[C].run("ip address flush dev lan && ip address add 10.0.0.13/24 dev lan");
    let remedy = site.remedy(C, "sealblk site move 10.0.0.13");
    assert!(site.hosts[C].is_killed_at("fsync", 8, "sealblk site move 10.0.0.13"));
    site.run(C, &remedy);
    site.await_well(&[A, C]);

    for host in [A, B, C] {
        site.hosts[host].run(&format!("ip address flush dev lan && ip address add 10.1.0.{}/24 dev lan", host + 1));
    }
    for host in [A, B, C] {
        site.run(host, "timeout 75 sealblk site move node-a=10.1.0.1 node-b=10.1.0.2 node-c=10.1.0.3");
    }
    site.await_well(&[A, B, C]);
    assert_eq!(site.voters(B), "node-a node-b node-c");
    load.finish();
}

#[test]
fn only_voter_moves_to_a_host_name_and_others_join_by_theirs() {
    let site = Site::boot();
    for host in [A, B, C] {
        let mut names = "127.0.0.1 localhost\n".to_owned();
        for (other, name) in ["a", "b", "c"].into_iter().enumerate() {
            // Debian gives a host's own name a loopback address.
            let address = if other == host { "127.0.1.1".to_owned() } else { format!("10.0.0.{}", other + 1) };
            names += &format!("{address} {name}.example\n");
        }
        site.hosts[host].write("etc/hosts", &names);
    }
    site.run(A, "sealblk site init node-a 10.0.0.101");
    site.add_disk(A, "vm");
    site.hosts[A].run("ip address flush dev lan && ip address add 10.0.0.1/24 dev lan");
    site.run(A, "sealblk site move a.example");
    site.run(A, "sealblk site invite node-b b.example | ssh b.example sealblk site join");
    site.run(A, "sealblk site invite node-c c.example | ssh c.example sealblk site join");
    assert_eq!(site.voters(C), "node-a node-b node-c");
    site.await_three_copies(A, "vm");
    site.await_well(&[A, B, C]);
    site.assert_has_data(A, "vm");
    assert!(!site.output(A, "sealblk go-back 0.8.0 --dry-run").status.success());
}

#[test]
fn address_that_other_hosts_do_not_reach_is_refused() {
    let site = Site::boot();
    site.run(A, "sealblk site init node-a 10.0.0.1");
    site.run(B, "echo 127.0.1.1 b.example >>/etc/hosts && ip address add 10.7.0.2/32 dev lan");
    let join = |address| format!("sealblk site invite node-b {address} | ssh 10.0.0.2 sealblk site join");
    assert!(site.fail(A, &join("b.example")).contains("node-a cannot resolve that name"));
    site.run(A, &join("10.0.0.2"));

    let settings = || site.hosts[B].run("cat /etc/sealblk/replica.yaml /etc/sealblk/tls/cert.pem");
    let before = settings();
    assert!(site.fail(A, "sealblk site move b.example").contains("does not have the address"));
    assert!(site.fail(B, "sealblk site move b.example").contains("node-a cannot resolve that name"));
    assert!(site.fail(B, "sealblk site move 10.7.0.2").contains("node-a cannot connect"));
    site.run(A, "systemctl stop sealblk-upkeep && echo 10.0.0.1 b.example >>/etc/hosts");
    assert!(site.fail(B, "sealblk site move b.example").contains("is a loopback address"));
    site.run(A, "systemctl start sealblk-upkeep");
    patiently("answer of the first host", || {
        site.fail(B, "sealblk site move b.example").contains("resolves that name to 10.0.0.1")
    });
    assert_eq!(settings(), before);

    site.run(A, "sed -i 's/10.0.0.1 b/10.0.0.102 b/' /etc/hosts");
    site.run(B, "sealblk site move b.example");
    site.await_well(&[A, B]);
}
