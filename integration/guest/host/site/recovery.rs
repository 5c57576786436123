//! The worst days of a site: most of its hosts are lost, or all of etcd, or all but one drive.

use support::guest::Guest;
use support::pattern::pattern;

use super::hosts::{A, B, C, D, Site, patiently};

#[test]
fn survivor_recovers_the_site_and_the_lost_hosts_rejoin() {
    let mut site = Site::of_three();
    site.add_disk(A, "own");
    site.add_disk(B, "other");
    site.run(B, "echo 'backup: /srv' >>/etc/sealblk/defaults.yaml; echo 'iops: 777' >>/etc/sealblk/disks/other.yaml");
    patiently("dump with the settings", || {
        site.hosts[A].run("cat /var/lib/sealblk/.site-dump.json").contains("settings/")
    });
    assert!(site.fail(A, "sealblk site recover --yes").contains("nothing to recover"));
    let load = site.load(A, "own");
    site.hosts[B].cut_power();
    site.hosts[C].cut_power();
    patiently("advice to recover", || site.remedies(A).iter().any(|remedy| remedy.starts_with("sealblk site recover")));

    let asked = site.output(A, "sealblk site recover");
    assert!(!asked.status.success() && String::from_utf8_lossy(&asked.stdout).contains("GIVEN UP: node-b, node-c"));
    assert!(site.hosts[A].is_killed_at("fsync", 12, "sealblk site recover --yes"));
    site.run(A, "sealblk site recover --yes");
    load.await_progress();
    site.assert_has_data(A, "other");
    assert!(site.run(A, "cat /etc/sealblk/disks/other.yaml").ends_with("backup: /srv\niops: 777\n"));
    site.run(A, "sed -i /^backup:/d /etc/sealblk/disks/other.yaml");
    Guest::connect(&site.socket(A, "other")).write(0, &pattern(9, 4096));
    site.await_well(&[A]);
    assert!(site.status(A)["remarks"].to_string().contains("has a single copy"));

    // Together they have a majority of the old etcd.
    for host in [B, C] {
        site.hosts[host].0.boot_again_in_any_state();
        site.connect(host);
    }
    for host in [B, C] {
        patiently("notice of the recovery", || {
            site.remedies(host).iter().any(|one| one.starts_with("sealblk site invite"))
        });
    }
    patiently("end of the old disk", || site.hosts[B].run("systemctl is-active sealblk@other || true") != "active\n");
    for host in [B, C] {
        site.hosts[host].run("systemctl start ssh");
        // The network of the host before its power cut may still answer.
        patiently("login", || site.output(A, &format!("ssh 10.0.0.{} true", host + 1)).status.success());
        site.run(A, &site.remedy(host, "sealblk site invite"));
    }
    assert_eq!(site.voters(A), "node-a node-b node-c");
    site.await_three_copies(A, "own");
    site.await_three_copies(A, "other");
    site.run(B, "sealblk disk detach other");
    site.await_well(&[A, B, C]);
    assert!(Guest::connect(&site.socket(A, "other")).read(0, 4096) == pattern(9, 4096));
    load.finish();
}

#[test]
fn lost_etcd_is_rebuilt_from_the_drives_and_one_drive_is_enough() {
    let mut site = Site::of_three();
    site.add_disk(A, "running");
    site.add_disk(B, "detached");
    site.run(B, "sealblk disk snapshot detached@kept && sealblk disk detach detached && rm -f /etc/sealblk/keys/*");
    let load = site.load(A, "running");
    patiently("dump with the snapshot", || site.hosts[C].run("cat /var/lib/sealblk/.site-dump.json").contains("kept"));
    for host in [A, B, C] {
        site.hosts[host].run("systemctl stop etcd && rm -r /var/lib/etcd/*");
    }
    assert!(site.hosts[C].is_killed_at("fsync", 8, "sealblk site recover --yes"));
    assert!(!site.run(C, "sealblk site recover --yes").contains("GIVEN UP"));
    site.await_well(&[A, B, C]);
    assert_eq!(site.voters(A), "node-a node-b node-c");
    site.run(A, "sealblk disk snapshot running@later && sealblk disk attach detached");
    site.assert_has_data(A, "detached");
    load.finish();

    site.run(C, "tar -cS /var/lib/sealblk | ssh 10.0.0.4 tar -xC /");
    site.run(C, "sealblk key save - | ssh 10.0.0.4 'umask 077 && cat >/root/site.key'");
    for host in [A, B, C] {
        site.hosts[host].cut_power();
    }
    site.run(D, "sealblk key load /root/site.key");
    assert!(site.fail(D, "sealblk site recover 10.0.0.4").contains("nothing was changed"));
    site.run(D, "test ! -e /etc/sealblk/site.json && ! systemctl is-active sealblk-replica");
    site.run(D, "sealblk site recover 10.0.0.4 --yes");
    site.assert_has_data(D, "detached");
    site.await_well(&[D]);
}

#[test]
fn new_host_with_the_drive_of_a_node_does_not_split_a_site_that_runs() {
    let mut site = Site::of_three();
    site.add_disk(C, "vm");
    patiently("dump with the disk", || site.hosts[C].run("cat /var/lib/sealblk/.site-dump.json").contains("keys/"));
    site.run(C, "systemctl stop sealblk@vm sealblk-replica && tar -cS /var/lib/sealblk | ssh 10.0.0.4 tar -xC /");
    site.hosts[C].cut_power();
    site.run(D, "ip address add 10.0.0.3/24 dev lan");
    assert!(site.fail(D, "sealblk site recover --yes").contains("still runs on node-a, node-b"));

    // The question of a recovery is left unanswered while the others are away.
    for host in [A, B] {
        site.run(host, "systemctl stop sealblk-replica");
    }
    site.fail(D, "mkfifo /silence && timeout -s KILL 30 script -qec 'sealblk site recover' /dev/null <>/silence");
    site.run(D, "grep recovering /etc/sealblk/site.json");
    for host in [A, B] {
        site.run(host, "systemctl start sealblk-replica && ip neighbor flush all");
    }
    site.run(A, "ssh-keygen -R 10.0.0.3; sealblk site invite node-c 10.0.0.3 | ssh root@10.0.0.3 sealblk site join");
    site.run(D, "sealblk disk attach vm");
    site.assert_has_data(D, "vm");
    site.await_well(&[A, D]);
}
