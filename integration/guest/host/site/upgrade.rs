//! A site that an earlier release has set up gets this release, goes back, and lives through its worst day.

use support::releases::Release;

use super::super::last_release::package_release;
use super::certificates::sign_again;
use super::hosts::{A, B, C, D, Site, patiently};

#[test]
fn site_of_the_last_release_renews_goes_back_and_recovers() {
    renew_go_back_and_recover(Release::LAST);
}

#[test]
fn site_of_release_0_8_renews_goes_back_and_recovers() {
    renew_go_back_and_recover(Release::V0_8);
}

#[test]
fn rotation_does_not_begin_beside_a_host_that_has_gone_back_to_release_0_8() {
    let site = Site::of_three();
    package_release(&site.hosts[C], Release::V0_8);
    site.run(C, "dpkg --install /released.deb && systemctl restart sealblk-replica sealblk-upkeep");
    assert!(site.fail(A, "sealblk key rotate /root/new.key --yes").contains("node-c cannot take part"));
    site.run(A, "test ! -e /root/new.key");
    // That release would never bring the dump up to date.
    site.run(C, "test ! -e /var/lib/sealblk/.site-dump.json && systemctl is-enabled sealblk-site");
}

fn renew_go_back_and_recover(release: Release) {
    let mut site = Site::boot();
    package_release(&site.hosts[A], release);
    site.run(A, "for host in 2 3; do scp -q /released.deb 10.0.0.$host:/; done");
    for host in [A, B, C] {
        site.hosts[host].run("dpkg --install /released.deb");
    }
    site.set_up();
    site.add_disk(A, "own");
    site.add_disk(B, "other");
    site.hosts[B].run("echo 'backup: /srv' >>/etc/sealblk/disks/other.yaml");
    let load = site.load(A, "own");

    install(&site, "/sealblk.deb");
    site.hosts[C].run(&sign_again("/etc/sealblk/authority", 1));
    site.await_well(&[A, B, C]);
    site.hosts[A]
        .run("echo 'on-status: logger' >>/etc/sealblk/defaults.yaml && systemctl is-active sealblk-status.timer");
    // Both leave records that the earlier release does not know.
    site.run(A, "sealblk disk add resting --size 4M --copies 2 && sealblk disk detach resting");
    site.run(A, "mkdir /backups && sealblk backup create own /backups && sealblk key rotate /root/saved.key --yes");
    install(&site, "/released.deb");
    if release == Release::LAST {
        // That release reads no backup of the present one, so the manual asks for a new backup.
        site.run(A, "sealblk key load /root/saved.key && mkdir /later && sealblk backup create own /later");
        site.run(A, "sealblk backup verify /later --wrapping-key /root/saved.key");
    }
    site.run(A, "sealblk disk attach resting && sealblk disk export resting - >/dev/null");
    site.run(A, "sealblk disk snapshot own@back && test -z \"$(systemctl --failed --quiet)\"");
    install(&site, "/sealblk.deb");
    patiently("dump with all", || {
        let dump = site.hosts[A].run("cat /var/lib/sealblk/.site-dump.json");
        dump.contains("settings/") && dump.contains("back")
    });

    site.hosts[B].cut_power();
    site.hosts[C].cut_power();
    site.remedy(A, "sealblk site recover");
    site.run(A, "sealblk site recover --yes");
    site.assert_has_data(A, "other");
    site.hosts[A].run("grep -x 'backup: /srv' /etc/sealblk/disks/other.yaml");
    site.run(A, "sealblk site invite node-d 10.0.0.4 | ssh 10.0.0.4 sealblk site join");
    site.run(D, "sealblk disk attach other");
    load.finish();
}

/// Installs a package on one host after the other, as the manual says.
fn install(site: &Site, package: &str) {
    for host in [C, B, A] {
        site.run(host, &format!("dpkg --install {package} && systemctl restart sealblk-replica"));
        site.run(host, "systemctl reload 'sealblk@*' && sealblk check-config");
        site.await_well(&[host]);
    }
}
