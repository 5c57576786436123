//! A recovery ends with a whole site, and no rotation forgets what the lost hosts have known.

use super::hosts::{A, B, C, D, Site, patiently};

#[test]
fn site_from_one_drive_serves_its_disks_knows_its_targets_and_takes_its_old_hosts_back() {
    let mut site = Site::boot();
    site.run(A, "sealblk site init node-a 10.0.0.1");
    site.run(A, "sealblk site invite node-b 10.0.0.2 | ssh 10.0.0.2 sealblk site join");
    site.run(A, "sealblk site invite node-c 10.0.0.3 --storage-only | ssh 10.0.0.3 sealblk site join");
    site.add_disk(A, "own");
    site.add_disk(B, "other");
    site.run(A, "sealblk disk add folder --size 4M --no-copies && echo plain | sealblk disk import folder - --raw");
    site.run(B, "mkdir /backups && sealblk backup create other /backups && scp -qr /backups 10.0.0.4:/unplugged");
    site.run(A, "sealblk key save - | ssh 10.0.0.4 'umask 077 && cat >/root/first.key'");
    site.await_in_dump(A, &["site/target-", "site/messenger-", "site/saved-"]);
    site.run(A, "tar -cS /var/lib/sealblk | ssh 10.0.0.4 tar -xC /");
    for host in [A, B, C] {
        site.hosts[host].cut_power();
    }

    let asked = site.output(D, "sealblk site recover 10.0.0.4");
    assert!(String::from_utf8_lossy(&asked.stdout).contains("this host needs the file with the wrapping key"));
    // The first file that the user has found is the wrong one.
    site.run(D, "sealblk key generate | sealblk key load - && sealblk key load /root/first.key");
    assert!(site.fail(D, "sealblk site recover 10.0.0.4 --yes").contains("is of a LATER rotation"));
    site.run(D, "sealblk key load /root/first.key --replace");
    site.run(D, "sealblk site recover 10.0.0.4 --yes");
    site.assert_has_data(D, "own");
    site.assert_has_data(D, "other");
    assert_eq!(site.run(D, "systemctl is-active sealblk@folder"), "active\n");
    assert_eq!(site.run(D, "sealblk disk export folder - | head -c 6"), "plain\n");

    assert!(site.fail(D, "sealblk key rotate /root/second.key --yes").contains("--target /backups"));
    let said = site.run(D, "mv /unplugged /backups && sealblk key rotate");
    assert!(said.contains("drive of the removed node node-b") && !said.contains("Destroy"));
    site.run(D, "sealblk backup verify /backups --wrapping-key /root/second.key");

    // Together they have a majority of the old etcd, and neither has the present wrapping key.
    for host in [B, C] {
        site.hosts[host].0.boot_again_in_any_state();
        site.connect(host);
    }
    for host in [B, C] {
        site.remedy(host, "sealblk site invite");
    }
    patiently("end of the old disk", || site.hosts[B].run("systemctl is-active sealblk@other || true") != "active\n");
    for host in [B, C] {
        site.hosts[host].run("systemctl start ssh");
        patiently("login", || site.output(D, &format!("ssh 10.0.0.{} true", host + 1)).status.success());
        site.run(D, &site.remedy(host, "sealblk site invite"));
    }
    assert_eq!(site.voters(D), "node-a node-b node-c");
    site.await_three_copies(D, "other");
    site.run(B, "sealblk disk detach other");
    site.await_well(&[D, B, C]);
    site.run(C, "test ! -e /etc/sealblk/wrapping-key.yaml");
    assert!(site.run(D, "sealblk key rotate").contains("Destroy"));
}

#[test]
fn drive_that_has_missed_a_rotation_does_not_undo_it_and_a_replaced_host_is_not_forgotten() {
    let mut site = Site::boot();
    site.run(A, "sealblk site init node-a 10.0.0.1");
    site.run(A, "sealblk site invite node-b 10.0.0.2 | ssh 10.0.0.2 sealblk site join");
    site.add_disk(B, "vm");
    site.run(A, "sealblk key save - | ssh 10.0.0.4 'umask 077 && cat >/root/first.key'");
    site.await_in_dump(A, &["site/messenger-", "site/saved-", "\\\"vm\\\""]);
    site.run(A, "tar -cS /var/lib/sealblk | ssh 10.0.0.4 tar -xC /");
    site.run(A, "sealblk key rotate - --yes | ssh 10.0.0.4 'umask 077 && cat >/root/later.key'");
    let later = site.run(D, "grep -m 1 -oE '[0-9a-f]{16}' /root/later.key");
    site.await_in_dump(B, &[later.trim()]);
    for host in [A, B] {
        site.hosts[host].cut_power();
    }

    site.run(D, "sealblk key load /root/first.key && sealblk key load /root/later.key");
    assert!(site.fail(D, "sealblk site recover 10.0.0.4 --yes").contains("is of a LATER rotation"));
    site.run(D, "sealblk key load /root/later.key --replace");
    assert!(site.fail(D, "sealblk key rotate").contains("run `sealblk site recover` first"));
    site.run(D, "sealblk site recover 10.0.0.4 --yes");
    site.assert_has_data(D, "vm");
    site.run(D, "sealblk site invite node-b 10.0.0.3 | ssh 10.0.0.3 sealblk site join");
    let said = site.run(D, "sealblk key rotate");
    assert!(said.contains("drive of the earlier host of node-b") && !said.contains("Destroy"), "{said}");
    site.run(D, "[ $(head -qn 1 /root/later.key /etc/sealblk/wrapping-key.yaml | uniq | wc -l) = 1 ]");
    site.run(D, "sealblk key rotate /root/third.key --yes");

    // It has no majority of its etcd, and neither the first key nor the present one.
    site.hosts[B].0.boot_again_in_any_state();
    site.connect(B);
    site.remedy(B, "sealblk site invite");
    assert!(site.run(D, "sealblk key rotate --forget-node node-b").contains("Destroy"));
}

#[test]
fn recovery_on_a_removed_host_keeps_the_later_key_and_stops_the_hosts_that_have_removed_it() {
    let mut site = Site::boot();
    site.run(A, "sealblk site init node-a 10.0.0.1");
    site.run(A, "sealblk site invite node-b 10.0.0.2 | ssh 10.0.0.2 sealblk site join");
    site.add_disk(A, "vm");
    site.await_in_dump(B, &["site/messenger-", "\\\"vm\\\""]);
    site.hosts[B].cut_power();
    site.run(A, "sealblk node remove node-b --yes && sealblk key rotate /root/later.key --yes");
    let later = site.run(A, "grep SEALBLK1 /root/later.key");
    site.hosts[A].cut_power();

    site.hosts[B].0.boot_again_in_any_state();
    site.connect(B);
    site.run(
        B,
        &format!("echo '{later}' >/run/later.key && chmod 600 /run/later.key && sealblk key load /run/later.key"),
    );
    assert!(site.fail(B, "sealblk site recover --yes").contains("is of a LATER rotation"));
    site.run(B, "sealblk key load /run/later.key --replace --yes && sealblk site recover --yes");
    site.assert_has_data(B, "vm");

    site.hosts[A].0.boot_again_in_any_state();
    site.connect(A);
    site.remedy(A, "sealblk site invite");
    patiently("end of the old disk", || site.hosts[A].run("systemctl is-active sealblk@vm || true") != "active\n");
}

#[test]
fn rotation_waits_for_a_host_that_only_stores_and_that_host_recovers_a_site_that_grows() {
    let mut site = Site::boot();
    site.run(A, "sealblk site init node-a 10.0.0.1 && sealblk key save /root/first.key");
    site.run(A, "sealblk site invite node-b 10.0.0.2 --storage-only | ssh 10.0.0.2 sealblk site join");
    site.add_disk(A, "vm");
    site.run(B, "systemctl stop sealblk-site");
    let said = site.fail(A, "timeout 40 sealblk key rotate /root/second.key --yes");
    assert!(said.contains("waiting for node-b to store the keys anew"));
    site.run(B, "systemctl start sealblk-site");
    assert!(site.run(A, "sealblk key rotate").contains("Destroy"));
    site.run(A, "scp -q /root/first.key /root/second.key 10.0.0.2:/root/");
    site.hosts[A].cut_power();

    site.run(B, "sealblk key load /root/second.key; sealblk site recover --yes");
    site.assert_has_data(B, "vm");
    site.run(B, "sealblk site renew && sealblk site invite node-c 10.0.0.3 | ssh 10.0.0.3 sealblk site join");
    site.await_well(&[B, C]);

    // No host that is left has had the first key.
    assert!(
        site.fail(B, "ssh 10.0.0.3 sealblk key load - --replace </root/first.key").contains("may be an earlier one")
    );
}

impl Site {
    fn await_in_dump(&self, host: usize, texts: &[&str]) {
        patiently("dump with all records", || {
            let dump = self.hosts[host].run("cat /var/lib/sealblk/.site-dump.json");
            texts.iter().all(|text| dump.contains(text))
        });
    }
}
