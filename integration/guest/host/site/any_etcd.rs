//! A site whose hosts have an etcd on the path, and no package of it.

use super::hosts::{A, B, C, Site, patiently};

#[test]
fn two_hosts_without_the_package_of_etcd_recover_from_its_quota() {
    let mut site = Site::boot();
    let removal = "systemctl disable --now etcd && mv /usr/bin/etcd /usr/local/bin && userdel etcd && \
        rm -rf /usr/lib/systemd/system/etcd.service /etc/init.d/etcd /etc/default/etcd /var/lib/etcd && systemctl daemon-reload";
    for host in [A, B] {
        site.run(host, removal);
    }
    site.run(A, "mkdir -p /opt/etcd && mv /usr/local/bin/etcd /opt/etcd");
    site.run(A, "PATH=$PATH:/opt/etcd sealblk site init node-a 10.0.0.1");
    site.run(A, "sealblk site invite node-b 10.0.0.2 | ssh 10.0.0.2 sealblk site join");
    site.add_disk(A, "vm");

    for host in [A, B] {
        site.run(host, "echo ETCD_QUOTA_BACKEND_BYTES=2000000 >>/etc/default/etcd && systemctl restart etcd");
    }
    let fill = "for round in $(seq 80); do head -c 30000 /dev/urandom | put filler || break; done";
    site.run(A, &support::forger::forge(fill));
    patiently("mending", || site.hosts[A].run("journalctl -u sealblk-site").contains("reached its quota"));
    patiently("a change", || site.output(A, "sealblk disk resize vm 8M").status.success());
    site.await_well(&[A, B]);
    site.run(A, "sealblk disk resize vm 12M");

    // The third host has Debian's package.
    site.run(A, "sealblk site invite node-c 10.0.0.3 | ssh 10.0.0.3 sealblk site join");
    site.run(C, "test ! -e /etc/systemd/system/etcd.service");
    site.reboot(B);
    site.await_well(&[A, B]);
    assert_eq!(site.voters(B), "node-a node-b node-c");
    site.assert_has_data(A, "vm");
}
