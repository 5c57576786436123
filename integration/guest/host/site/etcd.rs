//! The rarer days of a site's etcd: one voter that leaves, a learner that dies, expired certificates, and a new authority.

use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use support::guest::Guest;
use support::pattern::pattern;

use super::super::copies::blocks;
use super::hosts::{A, B, C, D, Site, patiently};

#[test]
fn etcd_survives_a_handover_a_dead_learner_expired_certificates_and_a_new_authority() {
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

    while_a_guest_writes(&socket, || authority_is_replaced(&site));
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

/// Does the work while a guest writes, flushes and reads the second MiB of a disk, without a failed request.
fn while_a_guest_writes(socket: &Path, work: impl FnOnce()) {
    // The sender is also dropped by a panic of the work.
    let (is_working, ended) = channel::<()>();
    thread::scope(|scope| {
        scope.spawn(move || {
            let mut guest = Guest::connect(socket);
            let mut round = 0;
            while ended.recv_timeout(Duration::from_millis(50)) == Err(RecvTimeoutError::Timeout) {
                round += 1;
                guest.write(1 << 20, &pattern(round, 4096));
                guest.flush();
                assert!(guest.read(1 << 20, 4096) == pattern(round, 4096));
            }
            assert!(round > 10, "{round}");
        });
        work();
        drop(is_working);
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
        site.hosts[host].run(EXPIRE);
    }
    for host in SURVIVORS {
        site.hosts[host].run("systemctl restart --no-block etcd sealblk-replica sealblk-upkeep sealblk-site");
    }
    assert!(site.fail(A, "sealblk site invite node-e 10.0.0.5").contains("add --storage-only or --with-keys"));
    for host in SURVIVORS {
        assert!(site.remedies(host).contains(&"sealblk site renew".to_owned()));
        site.run(host, "sealblk site renew");
    }
    site.await_well(&SURVIVORS);
}

fn authority_is_replaced(site: &Site) {
    let old = site.hosts[C].run("cat /etc/sealblk/tls/ca.pem");
    let page = include_str!("../../../../docs/hosts/certificates.md");
    let steps: [_; 3] = blocks(page, "Replace the CA of a site");
    // Each step runs in a shell of its own.
    let hosts = steps[0].lines().next().unwrap();
    for step in &steps {
        let commands = format!("set -e; cd /root; {hosts}\n{step}");
        site.run(A, &commands.replace("10.0.0.2", "10.0.0.4"));
        site.await_well(&SURVIVORS);
    }
    assert!(!site.hosts[C].run("cat /etc/sealblk/tls/ca.pem /etc/etcd/ca.pem").contains(old.trim()));
    // A change of the view needs etcd, which knows only the new authority. The disk's service has run all the time.
    site.run(A, "sealblk disk resize vm 128M");
}

/// The hosts that are left after the death of the learner.
const SURVIVORS: [usize; 3] = [A, C, D];

/// Signs the host's certificate again, with an end that has passed.
const EXPIRE: &str = "set -e; cd /etc/sealblk
    openssl x509 -x509toreq -in tls/cert.pem -key tls/key.pem -copy_extensions copy -out /tmp/request
    openssl x509 -req -in /tmp/request -CA authority/ca.pem -CAkey authority/ca-key.pem -copy_extensions copy -days -1 \
        -out /tmp/expired.pem
    cat /tmp/expired.pem | tee tls/cert.pem >/etc/etcd/cert.pem";
