//! Certificates that end, an authority that is replaced, and a node that is shut out.

use super::hosts::{A, B, C, D, Site, patiently};

#[test]
fn certificates_renew_themselves_the_authority_is_replaced_and_a_removed_node_is_shut_out() {
    let site = Site::of_three();
    site.run(A, "sealblk site invite node-d 10.0.0.4 --storage-only | ssh 10.0.0.4 sealblk site join");
    site.add_disk(A, "vm");
    let load = site.load(A, "vm");
    site.run(A, "scp -qr /etc/sealblk/authority 10.0.0.4:/");
    for host in [A, B, C] {
        site.hosts[host].run(&sign_again("/etc/sealblk/authority", 1));
    }
    site.hosts[D].run(&format!("systemctl stop sealblk-site && {}", sign_again("/authority", 29)));
    patiently("warning a month ahead", || {
        site.remedies(A).iter().any(|one| one.contains("node-d 10.0.0.4 --storage-only"))
    });
    site.hosts[D].run("systemctl start sealblk-site");
    site.await_well(&[A, D]);
    assert!(site.status(A)["certificate_seconds"].as_u64().unwrap() > 360 * 24 * 3600);

    let old = site.hosts[C].run("cat /etc/sealblk/tls/ca.pem");
    site.hosts[D].run("systemctl stop sealblk-site");
    assert!(site.hosts[B].is_killed_at("clock_nanosleep", 2, "sealblk site replace-ca"));
    let remedy = site.remedy(B, "sealblk site replace-ca");
    site.hosts[D].run("systemctl start sealblk-site");
    site.run(B, &remedy);
    for host in [A, B, C, D] {
        assert!(!site.hosts[host].run("cat /etc/sealblk/tls/ca.pem /etc/etcd/ca.pem").contains(old.trim()));
    }
    site.hosts[D].run("test ! -e /etc/sealblk/authority");
    // A change of the view needs etcd, which knows only the new authority. The disk's service has run all the time.
    site.run(A, "sealblk disk resize vm 128M");
    site.await_well(&[A, D]);
    load.await_progress();

    site.run(D, "sealblk node list");
    site.run(A, "sealblk node remove node-d --yes");
    patiently("refusal by etcd", || !site.output(D, "sealblk node list").status.success());
    site.run(A, "sealblk node add node-d 10.0.0.4");
    site.await_well(&[D]);
    site.run(A, "sealblk node drain node-d && sealblk node remove node-d --yes");
    patiently("refusal by etcd", || !site.output(D, "sealblk node list").status.success());
    site.run(D, "sealblk site leave");
    load.finish();
}

/// The commands that sign a host's certificate again, so that it ends in some days.
pub fn sign_again(authority: &str, days: i32) -> String {
    format!(
        "set -e; cd /etc/sealblk
        openssl x509 -x509toreq -in tls/cert.pem -key tls/key.pem -copy_extensions copy -out /tmp/request
        openssl x509 -req -in /tmp/request -CA {authority}/ca.pem -CAkey {authority}/ca-key.pem -copy_extensions copy \
            -days {days} -out /tmp/short.pem
        cat /tmp/short.pem | tee tls/cert.pem >/etc/etcd/cert.pem"
    )
}
