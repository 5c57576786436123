//! The proofs and the warnings of `sealblk status`, on hosts with the package.

use super::hosts::{A, B, C, Site, patiently};
use super::status::SCRAPE;
use support::guest::{Guest, Options};
use support::request::{IOERR, Request};
use vhost::vhost_user::VhostUserFrontend;

#[test]
fn each_guarantee_of_a_disk_is_proven_and_fails_with_its_fact() {
    let site = Site::of_three();
    site.add_disk(A, "vm");
    warnings_end_or_are_accepted(&site);
    lost_key_files_come_back(&site);
    missing_images_are_noticed(&site);
    damage_behind_a_running_process_is_noticed(&site);
    second_vm_is_noticed(&site);
    damaged_key_of_a_backup_is_noticed(&site);
    lost_authority_is_replaced(&site);
}

#[test]
fn damage_that_no_guest_meets_is_noticed() {
    let site = Site::of_three();
    copy_without_its_files_is_made_anew(&site);
    replaced_files_are_noticed(&site);
    scrub_without_checksums_is_a_warning(&site);
    wrong_key_file_is_noticed_without_a_copy(&site);
    voters_that_are_apart_are_noticed(&site);
}

#[test]
fn choices_of_a_person_outlast_etcd_and_a_host() {
    let mut site = Site::of_three();
    site.add_disk(C, "parked");
    site.run(C, "sealblk disk detach parked --yes && sealblk status --accept plain-keys --accept no-host");
    patiently("dump", || site.run(B, "cat /var/lib/sealblk/.site-dump.json").contains("plain-keys"));
    for host in [A, B, C] {
        site.run(host, "systemctl stop etcd");
    }
    assert!(!codes(&site, "remarks").contains(&"plain-keys".to_owned()));

    site.run(A, "rm /etc/etcd/key.pem");
    site.run(B, "truncate --size 50 /etc/etcd/cert.pem /etc/etcd/ca.pem");
    for host in [A, B, C] {
        patiently("etcd's files", || site.output(host, "diff -x '*.crl' /etc/etcd /etc/sealblk/tls").status.success());
        site.run(host, "systemctl start --no-block etcd");
    }
    await_problems(&site, &[]);

    site.hosts[C].cut_power();
    patiently("the lost host", || codes(&site, "problems").contains(&"node-silent".to_owned()));
    assert!(!codes(&site, "problems").contains(&"host-lost".to_owned()));

    site.hosts[B].cut_power();
    patiently("the recovery", || site.output(A, "sealblk site recover --yes").status.success());
    site.run(A, "! test -e /etc/sealblk/disks/parked.yaml");
    site.await_well(&[A]);
}

#[test]
fn disks_from_the_time_after_a_recovery_get_their_copies() {
    let mut site = Site::of_three();
    site.run(A, "sealblk disk add far --size 4M --member node-b --member node-c");
    site.run(A, "mkdir /backups && echo 'backup: /backups' >>/etc/sealblk/disks/far.yaml");
    site.add_disk(A, "vm");
    site.run(A, "systemctl start sealblk-backup && sealblk disk snapshot vm a");
    patiently("dump", || site.run(A, "cat /var/lib/sealblk/.site-dump.json").contains("snapshots"));
    site.hosts[B].cut_power();
    site.hosts[C].cut_power();
    site.remedy(A, "sealblk site recover");
    site.output(A, "sealblk site recover --yes");
    site.run(A, "systemctl stop sealblk@far && sealblk disk recover far --yes && sealblk disk add clone --from vm@a");
    site.run(A, "sealblk site invite node-d 10.0.0.4 | ssh root@10.0.0.4 sealblk site join");
    for disk in ["far", "vm", "clone"] {
        patiently(disk, || site.run(A, &format!("sealblk disk status {disk} || true")).contains("2 of 2 are in sync"));
    }
}

fn copy_without_its_files_is_made_anew(site: &Site) {
    site.add_disk(A, "vm");
    site.run(A, "sealblk disk snapshot vm a");
    let mut guest = Guest::connect(&site.socket(A, "vm"));
    guest.write(0, &[7; 4096]);
    guest.flush();
    site.run(A, "sealblk disk scrub vm");
    assert!(site.run(A, "sealblk disk status vm").contains("the last scrub ended"));
    let layer = site.run(B, "ls /var/lib/sealblk/*-*/layers/* | grep -E '/[0-9]+$'");
    let data = site.run(B, "ls /var/lib/sealblk/*-*/data");
    for file in [layer, data] {
        site.run(B, &format!("rm {file}"));
        assert!(site.run(B, "sealblk disk status vm").contains("copies  FAILED"));
        patiently("a new copy", || site.output(B, &format!("test -e {file}")).status.success());
        await_problems(site, &[]);
    }
    assert!(guest.read(0, 4096) == [7; 4096]);
}

fn replaced_files_are_noticed(site: &Site) {
    site.run(A, "sealblk disk add solo --size 4M --no-copies && sealblk disk snapshot solo a");
    let replacements = [
        "cp -a data new && mv new data",
        "layer=$(ls layers/* | grep -E '/[0-9]+$') && mv $layer /root/layer && cp -a /root/layer $layer",
        "cd .. && mv solo /root/solo && cp -a /root/solo solo",
    ];
    for replacement in replacements {
        let mut guest = Guest::connect(&site.socket(A, "solo"));
        guest.write(0, &[1; 4096]);
        guest.flush();
        site.run(A, &format!("cd /var/lib/sealblk/solo && {replacement}"));
        await_problems(site, &["files-unlinked"]);
        drop(guest);
        site.run(A, "systemctl restart sealblk@solo");
        await_problems(site, &[]);
    }
}

fn scrub_without_checksums_is_a_warning(site: &Site) {
    site.run(A, "sealblk disk add bare --size 4M --no-copies");
    Guest::connect(&site.socket(A, "bare")).write(0, &[1; 4096]);
    site.run(A, "systemctl stop sealblk@bare");
    site.run(A, "yes | head -c 16K | dd of=/var/lib/sealblk/bare/data.sums conv=notrunc");
    site.run(A, "systemctl start sealblk@bare && ! sealblk disk scrub bare");
    assert!(codes(site, "remarks").contains(&"scrub-incomplete".to_owned()));
}

fn wrong_key_file_is_noticed_without_a_copy(site: &Site) {
    site.run(A, "sealblk disk add far --size 4M --member node-b --member node-c");
    site.run(A, "cp /etc/sealblk/keys/vm.yaml /etc/sealblk/keys/far.yaml");
    await_problems(site, &["key-file-unusable"]);
    site.run(A, &site.remedy(B, "mv "));
    await_problems(site, &[]);
}

fn voters_that_are_apart_are_noticed(site: &Site) {
    let rules = |verb| {
        site.run(B, &format!("ip rule {verb} to 10.0.0.3 ipproto 6 dport 2380 prohibit"));
        site.run(C, &format!("ip rule {verb} to 10.0.0.2 ipproto 6 dport 2380 prohibit"));
    };
    rules("add");
    // Under another leader than the first host, a member is cut off, which is another problem.
    patiently("the first host as the leader", || {
        site.run(B, "systemctl restart etcd");
        site.run(C, "systemctl restart etcd");
        (0..3).any(|_| codes(site, "problems") == ["etcd-members-apart"])
    });
    rules("delete");
    await_problems(site, &[]);
}

fn warnings_end_or_are_accepted(site: &Site) {
    site.run(A, "mkdir /backups && echo 'backup: /backups' >>/etc/sealblk/disks/vm.yaml");
    site.run(A, "sealblk disk add solo --size 4M --no-copies");
    site.await_well(&[B]);
    assert_eq!(codes(site, "remarks"), ["first-backup", "one-copy", "plain-keys", "unsaved-key"]);
    assert!(site.fail(C, "sealblk status --accept degraded").contains("only a warning"));
    site.run(C, "sealblk key save /root/saved.key && sealblk status --accept plain-keys --accept one-copy=solo");
    site.run(A, "systemctl start sealblk-backup sealblk-status");
    assert_eq!(codes(site, "remarks"), [""; 0]);
    assert_eq!(site.run(B, "sealblk disk status vm").matches("  proven  ").count(), 5);
    assert!(site.run(A, SCRAPE).contains(r#"sealblk_status_proofs{guarantee="key",state="proven"} 2"#));
    site.run(A, "sealblk disk rekey solo --yes");
    assert_eq!(codes(site, "remarks"), [""; 0]);
    site.run(A, "sealblk status --revoke one-copy");
    site.run(C, "systemctl disable sealblk-replica");
    assert_eq!(codes(site, "remarks"), ["one-copy", "unit-not-at-boot"]);
    site.run(C, "systemctl enable sealblk-replica");
}

fn lost_key_files_come_back(site: &Site) {
    site.run(A, "cd /etc/sealblk/keys && mv vm.yaml solo.yaml");
    await_problems(site, &["key-file-unusable"]);
    site.remedies(B).iter().for_each(|remedy| _ = site.run(A, remedy));
    site.run(A, "systemctl restart sealblk@vm sealblk@solo");
    site.assert_has_data(A, "vm");
    await_problems(site, &[]);
}

fn missing_images_are_noticed(site: &Site) {
    for place in ["--no-copies", "--copies 3"] {
        site.run(A, &format!("yes | head -c 4M >/srv/old.img; sealblk disk add moved --from /srv/old.img {place}"));
        assert!(codes(site, "remarks").contains(&"unfilled".to_owned()));
        site.run(A, "mv /srv/old.img /srv/away.img");
        await_problems(site, &["origin-lost"]);
        site.run(A, &format!("mv /srv/away.img /srv/old.img && {}", site.remedy(B, "sealblk disk fill")));
        site.run(A, "rm /srv/old.img");
        await_problems(site, &[]);
        site.run(A, "systemctl restart sealblk@moved");
        assert!(Guest::connect(&site.socket(A, "moved")).read(3 << 20, 4096) == b"y\n".repeat(2048));
        patiently("removal", || site.output(A, "sealblk disk remove moved --yes").status.success());
    }
}

fn damage_behind_a_running_process_is_noticed(site: &Site) {
    site.run(A, "rm /run/sealblk/solo");
    await_problems(site, &["socket-lost"]);
    site.run(A, &site.remedy(B, "systemctl stop"));
    Guest::connect(&site.socket(A, "solo")).write(0, &[1; 4096]);
    site.run(A, "mv /var/lib/sealblk/solo/data /var/lib/away");
    site.remedy(B, "sealblk disk recover solo");
    site.run(A, "mv /var/lib/away /var/lib/sealblk/solo/data");
    await_problems(site, &[]);

    site.run(A, "sealblk disk snapshot solo a && sealblk disk add clone --from solo@a && systemctl stop sealblk@solo");
    site.run(A, "echo rot | dd of=/var/lib/sealblk/solo/data conv=notrunc,fsync && systemctl start sealblk@solo");
    assert_eq!(Guest::connect(&site.socket(A, "clone")).call(0, &Request::read(0, 4096)).status, IOERR);
    site.remedy(B, "sealblk disk fill clone");
    patiently("removal", || site.output(A, "sealblk disk remove clone --yes").status.success());
    site.run(A, "sealblk disk remove solo --yes");
}

fn second_vm_is_noticed(site: &Site) {
    let load = site.load(A, "vm");
    site.run(C, "sealblk disk attach vm");
    let mut second = Guest::negotiate(&site.socket(C, "vm"), Options::CLOUD_HYPERVISOR);
    second.set_up();
    assert!(second.frontend.set_vring_enable(0, true).is_err());
    await_problems(site, &["guest-hindered"]);
    drop(second);
    patiently("detachment", || site.output(C, "sealblk disk detach vm --yes").status.success());
    load.finish();
}

fn damaged_key_of_a_backup_is_noticed(site: &Site) {
    for damage in ["truncate --size 0", "rm"] {
        site.run(A, &format!("{damage} /backups/*/keys/*"));
        assert!(site.fail(A, "sealblk backup verify /backups").contains("wrapped key"));
        await_problems(site, &["backup-key-fails"]);
        site.run(A, &site.remedy(B, "sealblk key wrap"));
        await_problems(site, &[]);
    }
    site.run(A, "truncate --size 0 /backups/*/backups/*.manifest && ! sealblk backup verify /backups");
    site.fail(A, &site.remedy(B, "systemctl start sealblk-backup"));
    await_problems(site, &["backup-damaged"]);
    site.run(A, "sealblk backup delete $(sealblk backup verify /backups | grep -v ': ok$' | cut -d: -f1) /backups");
    await_problems(site, &[]);
    site.run(A, "rm -r /backups/*-* && ! sealblk backup verify /backups");
    await_problems(site, &["backup-fails"]);
    site.run(A, &site.remedy(B, "systemctl start sealblk-backup"));
}

fn lost_authority_is_replaced(site: &Site) {
    site.run(C, "truncate --size 50 /etc/sealblk/authority/ca-key.pem");
    await_problems(site, &["authority-unusable"]);
    for host in [A, B, C] {
        site.run(host, "rm -r /etc/sealblk/authority");
    }
    await_problems(site, &["authority-lost"]);
    site.run(B, &site.remedy(B, "sealblk site replace-ca"));
    await_problems(site, &[]);
    for host in [A, B, C] {
        site.run(host, "test -s /etc/sealblk/authority/ca-key.pem");
    }
    site.assert_has_data(A, "vm");
}

fn await_problems(site: &Site, expected: &[&str]) {
    patiently(&format!("problems {expected:?}"), || codes(site, "problems") == expected);
}

/// The names in a list of the second host's status, except for a lack of space on the machine that runs the test.
fn codes(site: &Site, list: &str) -> Vec<String> {
    let status = site.status(B);
    let findings = status[list].as_array().unwrap().iter().filter(|finding| finding["code"] != "space-low");
    let mut codes: Vec<String> = findings.map(|finding| finding["code"].as_str().unwrap().to_owned()).collect();
    codes.sort();
    codes.dedup();
    println!("{list}: {codes:?}");
    codes
}
