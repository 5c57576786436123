//! The rarer days of a site's etcd: members that leave, die, fail to start or are damaged, a full database, and zones.

use std::thread;
use std::time::Duration;

use support::guest::Guest;
use support::pattern::pattern;

use super::certificates::sign_again;
use super::hosts::{A, B, C, D, Site, patiently};

#[test]
fn failed_join_costs_nothing_and_etcd_is_mended_and_spread_over_zones() {
    let site = Site::boot();
    site.run(A, "sealblk site init node-a 10.0.0.1 --zone rack-1");
    site.run(A, "sealblk site invite node-b 10.0.0.2 --zone rack-1 | ssh 10.0.0.2 sealblk site join");
    failed_third_join_leaves_one_voter(&site);
    damaged_member_is_replaced(&site);
    full_database_is_mended(&site);
    site.run(A, "sealblk site invite node-d 10.0.0.4 --zone rack-3 | ssh 10.0.0.4 sealblk site join");
    assert_eq!(site.voters(A), "node-a node-c node-d");
    site.await_well(&[A]);
}

fn failed_third_join_leaves_one_voter(site: &Site) {
    let join = "sealblk site invite node-c 10.0.0.3 --zone rack-2 | ssh 10.0.0.3 sealblk site join";
    let stand_in = |version| format!("#!/bin/sh\n[ \"$1\" = --version ] && echo etcd Version: {version}\n");
    site.hosts[C].run("mv /usr/bin/etcd /usr/bin/etcd.real && install /dev/null /usr/bin/etcd");
    site.hosts[C].write("usr/bin/etcd", &stand_in("3.3.25"));
    assert!(site.fail(A, join).contains("install etcd 3.4 or later"));

    site.hosts[C].write("usr/bin/etcd", &stand_in("3.4.23"));
    thread::scope(|scope| {
        let mut joining = site.hosts[A].command(join);
        scope.spawn(move || joining.output());
        patiently("attempts of the third host", || {
            assert_eq!(site.voters(A), "node-a");
            site.hosts[C].run("journalctl -u etcd").matches("Failed to start").count() > 3
        });
        site.hosts[C].run("mv /usr/bin/etcd.real /usr/bin/etcd");
    });
    assert_eq!(site.voters(A), "node-a node-b node-c");
}

fn damaged_member_is_replaced(site: &Site) {
    let database = "/var/lib/etcd/sealblk/member/snap/db";
    site.hosts[B]
        .run(&format!("systemctl stop etcd && head --bytes 64K /dev/urandom >{database} && ! systemctl start etcd"));
    site.await_well(&[A]);
    assert_eq!(site.voters(A), "node-a node-b node-c");
}

fn full_database_is_mended(site: &Site) {
    site.hosts[A].run("echo ETCD_QUOTA_BACKEND_BYTES=2000000 >>/etc/default/etcd && systemctl restart etcd");
    site.hosts[A].write("fill", FILL_HISTORY);
    site.hosts[A].run("bash /fill");
    patiently("mending", || site.hosts[A].run("journalctl -u sealblk-site").contains("reached its quota"));
    site.await_well(&[A]);
    site.run(A, "sealblk disk add vm --size 4M");
}

#[test]
fn etcd_outlasts_drives_that_a_thin_disk_has_filled() {
    let site = Site::boot();
    for host in [A, B, C] {
        site.hosts[host].run(ONE_SMALL_DRIVE);
    }
    site.set_up();
    site.add_disk(B, "small");
    let load = site.load(B, "small");
    site.run(A, "sealblk disk add big --size 1G");
    site.output(A, "timeout 60 sealblk disk import big - --raw </dev/urandom");
    for host in [A, B, C] {
        site.hosts[host].run("cat /dev/zero >/drive/rest; systemctl restart --no-block etcd");
    }
    patiently("majority", || site.output(A, "sealblk node list").status.success());
    // As after a reboot of a host whose /tmp is on the full drive, too.
    site.run(
        B,
        "mount -t tmpfs -o nr_inodes=1 tmpfs /tmp && systemctl restart sealblk-site sealblk-upkeep sealblk@small",
    );
    assert!(site.hosts[A].is_killed_at("connect", 6, "sealblk disk remove big --yes"));
    site.run(A, "sealblk disk remove big --yes");
    site.await_well(&[A, B, C]);
    load.finish();
    site.assert_has_data(B, "small");
}

#[test]
fn etcd_survives_a_handover_a_dead_learner_and_expired_certificates() {
    let mut site = Site::boot();
    site.run(A, "sealblk site init node-a 10.0.0.1");
    // The first host misses the join, as it can between two of its rounds.
    site.hosts[A].run("systemctl stop sealblk-site");
    pasted_invitation_is_accepted(&site);
    only_voter_hands_its_seat_on(&site);
    successor_removes_a_voter_that_does_not_leave(&site);

    // The dead learner makes room after a minute.
    site.hosts[B].cut_power();
    site.run(A, "sealblk site invite node-c 10.0.0.3 --storage-only | ssh 10.0.0.3 sealblk site join");
    site.run(A, "sealblk site invite node-d 10.0.0.4 | ssh 10.0.0.4 sealblk site join");
    assert_eq!(site.voters(A), "node-a node-c node-d");
    site.run(A, "sealblk node remove node-b --yes && sealblk disk add vm --size 64M");
    let socket = site.hosts[A].path("run/sealblk/vm");
    Guest::connect(&socket).write(0, &pattern(1, 65536));
    site.await_well(&SURVIVORS);

    storage_only_host_gets_the_keys(&site);
    expired_certificates_are_renewed(&site);
    site.run(C, "sealblk disk snapshot vm@later");
    assert!(Guest::connect(&socket).read(0, 65536) == pattern(1, 65536));
}

/// The invitation has been through a mail program.
fn pasted_invitation_is_accepted(site: &Site) {
    let invitation = site.hosts[A].run("sealblk site invite node-b 10.0.0.2");
    let lines: String = invitation.lines().map(|line| format!("  {line} \r\n")).collect();
    site.hosts[B].write("mail", &format!("Hello,\r\n\r\n{lines}\r\nRegards\r\n"));
    assert!(site.run(B, "sealblk site join </mail").contains("etcd votes on node-a."));
}

fn only_voter_hands_its_seat_on(site: &Site) {
    site.run(B, "sealblk node drain node-a --no-wait");
    patiently("second voter", || site.voters(B).contains("node-b"));
    // The other host makes a round each second, and must not remove the first member yet.
    thread::sleep(Duration::from_secs(10));
    site.hosts[A].run("systemctl start sealblk-site");
    // A command that has read the defaults before the handover is told to try again.
    patiently("way from the first host to its successor", || {
        String::from_utf8_lossy(&site.output(A, "sealblk node drain node-a").stdout).contains("etcd votes on node-b.")
    });
    site.run(B, "sealblk node add node-a 10.0.0.1");
    await_learner(site, "node-a");
    assert_eq!(site.voters(B), "node-b");
}

fn successor_removes_a_voter_that_does_not_leave(site: &Site) {
    patiently("address of the learner", || site.hosts[B].run("cat /etc/sealblk/defaults.yaml").contains("10.0.0.1"));
    site.hosts[B].run("systemctl stop sealblk-site");
    site.run(A, "sealblk node drain node-b --no-wait");
    patiently("removal of the late voter", || site.voters(A) == "node-a");
    site.hosts[B].run("systemctl start sealblk-site");
    patiently("end of the removed member", || site.hosts[B].path("var/lib/etcd/sealblk.old").exists());
    site.run(A, "sealblk node add node-b 10.0.0.2");
    await_learner(site, "node-b");
}

fn await_learner(site: &Site, node: &str) {
    patiently(&format!("learner on {node}"), || {
        let status = site.status(A);
        let mut members = status["etcd_members"].as_array().unwrap().iter();
        members.any(|member| member["member"] == node && member["responds"] == true)
    });
}

fn storage_only_host_gets_the_keys(site: &Site) {
    site.hosts[C].run("test ! -e /etc/sealblk/authority && test ! -e /etc/sealblk/wrapping-key.yaml");
    site.run(A, "sealblk site invite node-c 10.0.0.3 --with-keys | ssh 10.0.0.3 sealblk site join");
    site.run(A, "sealblk site invite node-c 10.0.0.3 >/dev/null");
    site.run(C, "sealblk disk attach vm && sealblk disk detach vm");
}

/// All hosts were off for more than a year.
fn expired_certificates_are_renewed(site: &Site) {
    for host in SURVIVORS {
        site.hosts[host].run(&format!("systemctl stop sealblk-site && {}", sign_again("authority", -1)));
    }
    for host in SURVIVORS {
        site.hosts[host].run("systemctl restart --no-block etcd sealblk-replica sealblk-upkeep");
    }
    assert!(site.fail(A, "sealblk site invite node-e 10.0.0.5").contains("add --storage-only or --with-keys"));
    site.run(A, &site.remedy(A, "sealblk site renew"));
    for host in SURVIVORS {
        site.hosts[host].run("systemctl start sealblk-site");
    }
    site.await_well(&SURVIVORS);
}

/// The hosts that are left after the death of the learner.
const SURVIVORS: [usize; 3] = [A, C, D];

/// Puts etcd and the copies on one file system.
const ONE_SMALL_DRIVE: &str = "set -e; systemctl stop etcd; mkdir /drive; mount -t tmpfs -o size=640M drive /drive
for dir in etcd sealblk; do
    mkdir -p /var/lib/$dir && cp -a /var/lib/$dir /drive && mount --bind /drive/$dir /var/lib/$dir
done
rm -rf /var/lib/etcd/default";

/// Overwrites one key until etcd has no room for its history.
const FILL_HISTORY: &str = r#"
body="{\"key\":\"YQ==\",\"value\":\"$(head --bytes 150000 /dev/zero | base64 --wrap 0)\"}"
for attempt in {1..60}; do
    printf 'POST /v3/kv/put HTTP/1.0\r\nContent-Length: %d\r\n\r\n%s' ${#body} "$body" |
        openssl s_client -quiet -connect 10.0.0.1:2379 -cert /etc/etcd/cert.pem -key /etc/etcd/key.pem | grep 'space exceeded' && exit
done
exit 1
"#;
