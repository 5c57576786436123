//! Hosts that return, are drained and leave, and copies that move between them.

use support::guest::Guest;

use super::hosts::{A, B, C, D, Site, patiently};

#[test]
fn hosts_come_and_go_and_the_copies_follow() {
    let mut site = Site::of_three();
    for disk in ["early", "vm-7", "imported"] {
        site.add_disk(A, disk);
    }
    site.hosts[A].cut_power();
    super::remedies_of_the_status_mend_the_loss(&site);
    key_that_only_a_host_for_storage_has_is_noticed(&site);
    certificates_are_renewed(&site);
    returning_host_takes_the_seat_of_a_drained_one(&mut site);
    copies_go_and_come_by_their_number(&site);
}

fn key_that_only_a_host_for_storage_has_is_noticed(site: &Site) {
    // The site has the key of this disk.
    site.run(B, "scp -q $(sed -n 's/^key: file://p' /etc/sealblk/disks/early.yaml) 10.0.0.4:/key");
    site.run(D, "sealblk disk attach early --key file:/key");
    assert_eq!(site.remedies(D), [""; 0]);
    site.run(D, "sealblk disk detach early && sealblk disk add lonely --size 4M");
    assert!(site.remedy(B, "sealblk site invite node-d").contains("--with-keys"));
    site.run(D, "sealblk disk remove lonely --yes");
}

fn certificates_are_renewed(site: &Site) {
    let certificates = |host: usize| {
        site.hosts[host].run("cmp /etc/sealblk/tls/cert.pem /etc/etcd/cert.pem && cat /etc/etcd/cert.pem")
    };
    let before = [B, D].map(certificates);
    let mut guest = Guest::connect(&site.socket(B, "early"));
    guest.stay();
    guest.write(0, &[1; 4096]);
    site.run(B, "sealblk site renew");
    assert!(site.fail(B, "sealblk site invite node-d 10.0.0.4").contains("was invited for storage only"));
    site.run(B, "sealblk site invite node-d 10.0.0.4 --storage-only | ssh 10.0.0.4 sealblk site join");
    assert!(certificates(B) != before[0] && certificates(D) != before[1]);
    site.await_well(&[B, C, D]);
    guest.write(4096, &[2; 4096]);
    assert!(guest.read(0, 8192) == [[1; 4096], [2; 4096]].concat());
}

fn returning_host_takes_the_seat_of_a_drained_one(site: &mut Site) {
    site.hosts[A].0.boot_again_in_any_state();
    site.connect(A);
    patiently("the end of the removed member", || site.hosts[A].path("var/lib/etcd/sealblk.old").exists());
    site.run(B, "sealblk site invite node-a 10.0.0.1 | ssh 10.0.0.1 sealblk site join");
    assert_eq!(site.voters(A), "node-b node-c node-d");
    new_host_gets_its_share(site);
    assert!(site.run(B, "sealblk node drain node-c").contains("etcd votes on node-a, node-b, node-d\n"));
    assert!(site.fail(C, "sealblk site leave").contains("it is still a node"));
    site.run(B, "sealblk node remove node-c --yes");
    assert!(site.remedy(C, "sealblk site invite").contains("site leave"));
    site.run(C, "sealblk site leave");
    site.hosts[C].cut_power();
    site.await_well(&[B, D]);
}

fn new_host_gets_its_share(site: &Site) {
    // The host has come back with the settings of the disks that another host now serves.
    site.run(A, "sealblk disk detach early && sealblk disk detach vm-7 && sealblk disk detach imported");
    site.await_well(&[B]);
    assert!(site.run(B, "sealblk node rebalance").contains("moved 2 copies"));
    site.run(B, "sealblk node list");
}

fn copies_go_and_come_by_their_number(site: &Site) {
    assert!(site.fail(B, "sealblk disk set vm-7 --copies 4").contains("only 3 of the site's nodes"));
    let mut guest = Guest::connect(&site.socket(B, "early"));
    guest.stay();
    guest.write(0, &[3; 4096]);
    let said = site.run(B, "sealblk disk set early --copies 2");
    assert!(said.contains("gives its copy up") && !said.contains("node-b"), "{said}");
    guest.write(4096, &[4; 4096]);
    assert!(guest.read(0, 8192) == [[3; 4096], [4; 4096]].concat());
    drop(guest);
    site.run(B, "sealblk disk add plain --size 64M --no-copies && systemctl stop sealblk@plain");
    assert_eq!(site.remedies(B), ["systemctl start sealblk@plain"]);
    assert_eq!(site.remedies(D), ["systemctl start sealblk@plain    # on node-b"]);
    // Upkeep would wrap the key, too, but only after a while.
    site.hosts[B].run("systemctl stop sealblk-upkeep");
    site.run(B, "sealblk disk replicate plain --copies 2");
    site.run(A, "sealblk disk attach plain && sealblk disk detach plain");
    site.hosts[B].run("systemctl start sealblk-upkeep sealblk@plain");
    assert!(site.run(B, "sealblk disk rekey early --yes 2>&1").lines().count() < 15);
    site.run(B, "sealblk disk add named --size 64M --member node-b --member node-a=10.0.0.1");
    site.run(B, "sealblk disk move named node-a node-d");
    let export = "sealblk disk export named - 2>&1 >/dev/null";
    assert!(!site.run(B, export).contains("connected to node"));
    assert!(site.run(B, &export.replace(" - ", " - --verbose ")).contains("connected to node"));
    site.await_well(&[B]);
}
