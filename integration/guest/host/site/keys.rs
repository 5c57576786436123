//! The one saved file, and the rotation of the wrapping key.

use serde_json::Value;

use super::hosts::{A, B, C, D, Site, patiently};

#[test]
fn backup_with_a_permit_gets_its_wrapped_key_from_a_host_with_keys() {
    let host = super::super::Host::with_package();
    host.run("sealblk disk add vm --size 4M && sealblk key save /run/saved.key && sealblk disk snapshot vm@monday");
    host.run("sealblk backup permit vm --output /srv/permit && mkdir /srv/backups");
    // As on a node for storage only, no defaults name a wrapping key.
    let create = "SEALBLK_DEFAULTS=/dev/null sealblk backup create vm@monday /srv/backups --permit /srv/permit 2>&1";
    assert!(host.run(create).contains("sealblk key wrap --target"));
    let verify = "sealblk backup verify /srv/backups --wrapping-key /run/saved.key";
    host.run(&format!("! {verify} && sealblk key wrap --target /srv/backups && {verify}"));
}

#[test]
fn rotation_reaches_the_target_of_a_restore_from_before_its_file_was_loaded() {
    let host = super::super::Host::with_package();
    host.run("sealblk disk add vm --size 4M && sealblk key save /run/one.key && mkdir /srv/backups");
    host.run("sealblk backup create vm /srv/backups && sealblk disk remove vm --yes");
    host.run("rm -rf /var/lib/sealblk-keys /var/lib/sealblk/.backup-targets.json /etc/sealblk/defaults.yaml");
    host.run("rm /etc/sealblk/wrapping-key.yaml");
    host.run("sealblk backup restore --all /srv/backups --wrapping-key /run/one.key && sealblk key load /run/one.key");
    host.run("sealblk key rotate /run/two.key --yes && sealblk backup verify /srv/backups --wrapping-key /run/two.key");

    for read in ["verify /srv/backups", "restore vm /srv/backups --key file:/etc/sealblk/keys/vm.yaml --dir /srv/look"]
    {
        host.run("rm -rf /var/lib/sealblk-keys /var/lib/sealblk/.backup-targets.json");
        host.run(&format!(
            "sealblk backup {read} && sealblk key save - 2>&1 | grep 'not tried on the backups in /srv/backups'"
        ));
    }
    host.run("rm -rf /var/lib/sealblk-keys /var/lib/sealblk/.backup-targets.json /etc/sealblk/defaults.yaml /etc/sealblk/wrapping*");
    host.run("sealblk backup verify /srv/backups --wrapping-key /run/two.key && sealblk key load /run/two.key");
    let said = host.run("sealblk key rotate /run/three.key --yes");
    assert!(said.contains("/srv/backups") && !said.contains("Destroy"), "{said}");
}

#[test]
fn saved_file_and_backups_bring_all_disks_back_on_a_new_site() {
    let mut site = Site::of_three();
    site.run(D, "ssh 10.0.0.1 sealblk key save - >/root/site.key && chmod 600 /root/site.key");
    site.add_disk(A, "copies");
    site.run(A, "sealblk disk add folder --size 4M --no-copies && echo plain | sealblk disk import folder - --raw");
    site.run(A, "sealblk disk rekey copies --yes && sealblk disk rekey folder --yes");
    site.run(
        A,
        "mkdir /backups && echo 'backup: /backups' >>/etc/sealblk/defaults.yaml && systemctl start sealblk-backup",
    );
    site.await_well(&[A]);
    // A host without settings for a disk needs no key either.
    let checksum =
        "sealblk disk export copies - >/root/copies.img && test -s /root/copies.img && sha256sum /root/copies.img";
    assert_eq!(site.run(B, checksum), site.run(A, checksum));
    site.run(
        A,
        "tar -cS /backups /var/lib/sealblk/folder --transform s,var/lib/sealblk,drive, | ssh 10.0.0.4 tar -xC /",
    );
    for host in [A, B, C] {
        site.hosts[host].cut_power();
    }

    assert!(site.fail(D, "sealblk backup restore copies /backups").contains("--wrapping-key"));
    site.run(D, "sealblk backup verify /backups --wrapping-key /root/site.key");
    site.run(D, "sealblk backup restore folder /backups --wrapping-key /root/site.key --dir /srv/look");
    site.run(D, "sealblk key load /root/site.key && sealblk site init node-d 10.0.0.4");
    site.run(D, "sealblk backup restore copies /backups --copies 1");
    site.assert_has_data(D, "copies");
    site.run(D, "sealblk backup restore copies /backups --copies 1 --name later --no-service");
    site.run(D, "sealblk disk attach later");
    site.assert_has_data(D, "later");
    assert_eq!(site.run(D, "sealblk disk export /drive/folder - | head -c 6"), "plain\n");
    site.run(D, "sealblk disk attach /drive/folder");
    assert_eq!(site.run(D, "sealblk disk export folder - | head -c 6"), "plain\n");
    site.await_well(&[D]);
}

#[test]
fn rotation_waits_for_hosts_and_targets_and_erases_a_removed_disk() {
    let mut site = Site::of_three();
    site.run(A, "sealblk key save /root/old.key");
    site.add_disk(A, "running");
    site.add_disk(B, "detached");
    site.add_disk(A, "erased");
    site.run(B, "mkdir /backups && sealblk backup create detached /backups && sealblk disk detach detached");
    site.run(C, "mkdir /usb && sealblk backup create running /usb && mv /usb /unplugged");
    let records = "grep -o 'keys/[0-9a-f-]*' /var/lib/sealblk/.site-dump.json | wc -l";
    patiently("three keys in the dump", || site.run(C, records) == "3\n");
    site.run(A, "sealblk disk remove erased --yes");
    let old_key = site.run(A, "sed -n 's/^  key: //p' /root/old.key | head -n 1");
    let find_old_key = format!("grep -rlF -- {} /etc /var/lib /run/sealblk-locks || true", old_key.trim());
    assert!(site.run(C, &find_old_key).contains("/etc/sealblk/wrapping-key.yaml"));
    let load = site.load(A, "running");
    site.hosts[B].cut_power();

    assert!(site.fail(A, "sealblk key rotate /root/old.key --yes").contains("name a new file"));
    assert!(site.fail(A, "sealblk key rotate /root/new.key").contains("nothing was changed"));
    site.run(A, "test ! -e /root/new.key");
    site.fail(A, "timeout -s KILL 15 sealblk key rotate /root/new.key --yes");
    let first_line = "head -n 1 /etc/sealblk/wrapping-key.yaml";
    patiently("the new key", || site.hosts[C].run(first_line) == site.hosts[A].run("head -n 1 /root/new.key"));
    site.remedy(C, "sealblk key rotate");
    site.hosts[B].0.boot_again_in_any_state();
    site.connect(B);
    assert!(site.fail(C, "sealblk key rotate").contains("backup target /usb"));
    site.run(A, "ls /etc/sealblk/wrapping-key.yaml.*");
    site.run(C, "mv /unplugged /usb && systemctl start sealblk-keys");
    site.run(A, "sealblk key rotate /root/new.key --yes");
    load.finish();
    site.await_well(&[A, B, C]);

    for host in [A, B, C] {
        assert_eq!(site.run(host, &find_old_key), "");
        patiently("dump without the removed disk's key", || site.run(host, records) == "2\n");
    }
    site.run(C, "sealblk disk attach detached");
    site.assert_has_data(C, "detached");
    site.hosts[B].run("scp -q 10.0.0.1:/root/old.key 10.0.0.1:/root/new.key /root/");
    assert!(!site.output(B, "sealblk backup verify /backups --wrapping-key /root/old.key").status.success());
    site.run(B, "sealblk backup restore detached /backups --wrapping-key /root/new.key --dir /srv/new");
    assert!(site.fail(A, "sealblk key rotate /root/new.key --yes").contains("name a new file"));

    site.run(B, "scp -qr /backups 10.0.0.1:/unplugged");
    site.hosts[B].cut_power();
    site.run(A, "sealblk node remove node-b --yes");
    assert!(site.fail(A, "sealblk key rotate /root/third.key --yes").contains("--target /backups"));
    site.run(A, "mv /unplugged /backups");
    site.run(
        A,
        "sealblk key rotate --target /backups && sealblk backup verify /backups --wrapping-key /root/third.key",
    );

    site.run(A, "mv /backups /given-up");
    assert!(site.fail(A, "sealblk key rotate /root/fourth.key --yes").contains("--forget"));
    assert!(site.run(A, "sealblk key rotate --forget /backups").contains("--forget-node node-b"));
    assert!(site.run(A, "sealblk key rotate --forget-node node-b").contains("a target that you have given up"));
    site.run(A, "sealblk backup verify /given-up --wrapping-key /root/third.key");
}

#[test]
fn single_host_saves_one_file_and_then_joins_a_site_with_its_disks() {
    let site = Site::boot();
    let remarks = |host| -> Vec<Value> {
        site.status(host)["remarks"].as_array().unwrap().iter().map(|remark| remark["subject"].clone()).collect()
    };
    site.add_disk(B, "own");
    site.run(B, "mkdir /backups && sealblk backup create own /backups && sealblk status || true");
    assert!(remarks(B).contains(&"disk own".into()));
    site.run(B, "echo 'backup: /backups' >>/etc/sealblk/disks/own.yaml && sealblk key save /root/own.key");
    site.run(B, "sealblk backup restore own /backups --wrapping-key /root/own.key --dir /srv/first");
    site.run(B, "systemctl start sealblk-backup");
    assert!(!remarks(B).contains(&"disk own".into()));
    site.run(B, "sed -i /^backup:/d /etc/sealblk/disks/own.yaml && sealblk key rotate /root/second.key --yes");

    site.run(B, "sealblk go-back 0.8.0 && test ! -e /var/lib/sealblk/own/wrapped-key.json");
    site.run(B, &site.remedy(B, "sealblk key wrap"));

    site.run(A, "sealblk site init node-a 10.0.0.1");
    site.run(A, "sealblk site invite node-b 10.0.0.2 | ssh 10.0.0.2 sealblk site join");
    // The saved file has the key that this host had alone.
    site.run(B, &site.remedy(B, "sealblk key save"));
    site.await_well(&[A, B]);
    site.run(B, "ssh 10.0.0.1 sealblk key save - | sealblk backup restore own /backups --wrapping-key /dev/stdin --dir /srv/second");
    site.run(B, "sealblk disk remove own --yes && test ! -e /var/lib/sealblk/own");
}

#[test]
fn rotation_reaches_s3_and_a_host_that_joins_again() {
    let site = Site::with_key_servers();
    site.set_up();
    site.start_s3(A);
    site.run(A, "sealblk key save /root/old.key");
    site.add_disk(A, "vm");
    site.run(A, "echo 'backup: s3://backups' >>/etc/sealblk/disks/vm.yaml && systemctl start sealblk-backup");
    let opens = |file: &str| {
        let verify = format!("sealblk backup verify s3://backups --wrapping-key {file}");
        site.output(A, &format!("set -a; . /etc/sealblk/backup.env; {verify}")).status.success()
    };
    assert!(opens("/root/old.key"));
    site.run(C, "systemctl stop sealblk-site sealblk-replica sealblk-upkeep etcd");
    site.run(A, "sealblk node remove node-c --yes && sealblk site invite node-d 10.0.0.4 --output /root/invitation");

    site.run(B, "sealblk key rotate /root/new.key --yes && scp -q /root/new.key 10.0.0.1:/root/");
    assert!(opens("/root/new.key") && !opens("/root/old.key"));
    site.run(A, "ssh 10.0.0.4 sealblk key load - </root/new.key");
    assert!(site.fail(A, "ssh 10.0.0.4 sealblk site join </root/invitation").contains("make a new one"));
    site.run(A, "sealblk site invite node-c 10.0.0.3 | ssh 10.0.0.3 sealblk site join");
    site.await_well(&[A, B, C]);
    site.run(C, "test -z \"$(ls /etc/sealblk | grep wrapping-key.yaml.)\"");
    site.run(A, "sealblk disk detach vm");
    site.run(C, "sealblk disk attach vm");
    site.assert_has_data(C, "vm");
}

#[test]
fn site_without_its_service_is_rotated_host_by_host_and_keys_stay_out_of_backups_on_request() {
    let site = Site::of_three();
    site.add_disk(A, "first");
    site.add_disk(B, "second");
    site.add_disk(B, "detached");
    for host in [A, B, C] {
        site.run(host, "systemctl disable --now sealblk-site && rm /etc/sealblk/site.json");
    }
    site.run(B, "echo 'backup-keys: off' >>/etc/sealblk/defaults.yaml && sealblk disk detach detached");
    site.run(B, "mkdir /backups && sealblk backup create second /backups");
    site.run(B, "echo 'backup: /backups' >>/etc/sealblk/disks/second.yaml && dpkg --install /sealblk.deb");
    site.run(B, "systemctl start sealblk-keys sealblk-backup && ! grep -rl wrapped /backups");

    let has_remark = |host| site.status(host)["remarks"].to_string().contains("disk attach detached --key");
    assert!(!has_remark(B));

    site.run(A, "sealblk key rotate /root/new.key --yes");
    site.fail(B, "sealblk status");
    assert!(has_remark(B));
    for host in ["10.0.0.2", "10.0.0.3"] {
        site.run(A, &format!("ssh {host} 'sealblk key load - --replace && sealblk key rotate' </root/new.key"));
    }
    site.run(B, "sealblk disk detach second && ! grep -rl wrapped /backups");
    for disk in ["second", "detached"] {
        site.run(C, &format!("sealblk disk attach {disk}"));
        site.assert_has_data(C, disk);
    }
}
