//! The rarer days of a site's etcd: one voter that leaves, a learner that dies, expired certificates, and a new authority.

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

    // The dead learner makes room after a minute.
    site.hosts[A].cut_power();
    site.run(B, "sealblk site invite node-c 10.0.0.3 | ssh 10.0.0.3 sealblk site join");
    site.run(B, "sealblk site invite node-d 10.0.0.4 | ssh 10.0.0.4 sealblk site join");
    assert_eq!(site.voters(B), "node-b node-c node-d");
    site.run(B, "sealblk node remove node-a --yes && sealblk disk add vm --size 64M");
    Guest::connect(&site.hosts[B].path("run/sealblk/vm")).write(0, &pattern(1, 65536));
    site.await_well(&[B, C, D]);

    expired_certificates_are_renewed(&site);
    authority_is_replaced(&site);
    site.run(C, "sealblk disk snapshot vm@later");
    assert!(Guest::connect(&site.hosts[B].path("run/sealblk/vm")).read(0, 65536) == pattern(1, 65536));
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
    patiently("learner on the first host", || {
        let status = site.status(B);
        let mut members = status["etcd_members"].as_array().unwrap().iter();
        members.any(|member| member["member"] == "node-a" && member["responds"] == true)
    });
    assert_eq!(site.voters(B), "node-b");
}

/// All hosts were off for more than a year.
fn expired_certificates_are_renewed(site: &Site) {
    for host in [B, C, D] {
        site.hosts[host].run(EXPIRE);
    }
    for host in [B, C, D] {
        site.hosts[host].run("systemctl restart --no-block etcd sealblk-replica sealblk-upkeep sealblk-site");
    }
    assert!(site.fail(B, "sealblk site invite node-e 10.0.0.5").contains("add --storage-only or --with-keys"));
    for host in [B, C, D] {
        assert!(site.remedies(host).contains(&"sealblk site renew".to_owned()));
        site.run(host, "sealblk site renew");
    }
    site.await_well(&[B, C, D]);
}

fn authority_is_replaced(site: &Site) {
    let old = site.hosts[C].run("cat /etc/sealblk/tls/ca.pem");
    let page = include_str!("../../../../docs/hosts/certificates.md");
    let [commands] = blocks(page, "Replace the CA of a site");
    assert!(commands.contains("10.0.0.1 10.0.0.2 10.0.0.3"));
    site.run(B, &format!("set -e; cd /root; {}", commands.replace("10.0.0.1 10.0.0.2", "10.0.0.4 10.0.0.2")));
    site.await_well(&[B, C, D]);
    assert!(!site.hosts[C].run("cat /etc/sealblk/tls/ca.pem /etc/etcd/ca.pem").contains(old.trim()));
    // etcd knows only the new authority, also for a service that has run all the time.
    site.hosts[B].run("systemctl is-active sealblk@vm");
}

/// Signs the host's certificate again, with an end that has passed.
const EXPIRE: &str = "set -e; cd /etc/sealblk
    openssl x509 -x509toreq -in tls/cert.pem -key tls/key.pem -copy_extensions copy -out /tmp/request
    openssl x509 -req -in /tmp/request -CA authority/ca.pem -CAkey authority/ca-key.pem -copy_extensions copy -days -1 \
        -out /tmp/expired.pem
    cat /tmp/expired.pem | tee tls/cert.pem >/etc/etcd/cert.pem";
