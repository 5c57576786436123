//! A host goes from the package of the last release to this one and back, while a guest writes to a disk of every kind.

use std::fs;
use std::process::Command;

use support::gentle_load::GentleLoad;
use support::host::{PACKAGES, check};
use support::model::{BLOCK, Model};
use support::paths::repository;
use support::releases::Release;
use support::wait_until;
use support::workload::{Load, Manner};

use super::Host;
use super::lookalikes::MEMBERS;
use super::rekey::REKEY;

#[test]
fn disks_of_every_kind_are_upgraded_and_go_back_under_their_guests() {
    upgrade_and_go_back(Release::LAST);
}

#[test]
fn disks_of_release_0_8_are_upgraded_and_go_back() {
    upgrade_and_go_back(Release::V0_8);
}

fn upgrade_and_go_back(release: Release) {
    let host = Host::boot("debian-host", PACKAGES);
    package_release(&host, release);
    host.copy_package();
    host.run("echo g kvm - | systemd-sysusers - && dpkg --install /released.deb");
    host.run(DISKS_IN_FOLDERS);
    host.run(SITE);
    host.run(DISKS_WITH_COPIES);
    let start = |(seed, disk): (u64, &str)| {
        let manner = Manner { seed, depth: 1, reads: 50 };
        Load::start(&host.path(&format!("run/sealblk/{disk}")), Model::new(WRITTEN_BYTES / BLOCK), manner)
    };
    let loads: Vec<Load> = (0..).zip(DISKS).map(start).collect();
    let install = |package: &str| {
        host.run(&format!(
            "dpkg --install {package} && systemctl restart sealblk-replica && systemctl reload 'sealblk@*'"
        ));
        host.run("sealblk check-config");
        loads.iter().for_each(|load| load.await_progress(50));
    };

    install("/sealblk.deb");
    for disk in DISKS.iter().filter(|disk| **disk != "on-device") {
        host.run(&format!("sealblk disk snapshot {disk}@upgraded"));
    }
    host.run(NEW_SETTINGS);
    install("/released.deb");
    assert!(!host.run("sealblk --version").contains(env!("CARGO_PKG_VERSION")));
    if release == Release::V0_8 {
        // dpkg keeps the hook for libvirt, which must not call the earlier program.
        host.run("echo \"<disk type='vhostuser'>\" | /etc/libvirt/hooks/qemu.d/sealblk vm start begin -");
    }
    host.run("sealblk disk delete-snapshot plain@upgraded --wait");
    install("/sealblk.deb");
    host.run("grep ^trust-saved-vm /etc/sealblk/disks/plain.yaml");

    loads.into_iter().for_each(|load| _ = load.finish());
    host.run("systemctl stop 'sealblk@*'");
    for disk in DISKS {
        host.run(&format!(
            "sealblk disk export {disk} /srv/{disk}.raw && tail --bytes 1M /srv/{disk}.raw | cmp - /srv/tail"
        ));
    }
    // The others have a single member, which a scrub cannot compare.
    for disk in DISKS.iter().filter(|disk| !disk.ends_with("copies")) {
        host.run(&format!("sealblk disk scrub {disk}"));
    }
}

#[test]
fn disk_gets_new_keys_beside_release_0_8() {
    let host = Host::with_replicas();
    host.run("mkdir /srv/released && systemctl stop node-b");
    fs::copy(Release::V0_8.program(), host.path("srv/released/sealblk")).unwrap();
    let tls = "--tls-cert /srv/tls/node-b/cert.pem --tls-key /srv/tls/node-b/key.pem --tls-ca /srv/tls/ca.pem";
    host.run(&format!("systemd-run -p Type=notify {RELEASED} replica --root /srv/b --listen 127.0.0.1:7421 {tls}"));
    host.add_with_content("s", MEMBERS, "first");

    // The fill begins with a handler for signals, which needs a pair of sockets.
    assert!(host.is_killed_at("socketpair", 1, &format!("{RELEASED} disk rekey s --yes")));
    assert!(host.run(REKEY).contains("An earlier command has made that key"));
    assert_eq!(host.content("s"), "first\n");

    let old_id = host.id_of("s");
    let load = GentleLoad::start(&host.path("run/sealblk/s"));
    host.run(&format!("{REKEY} && test ! -e /srv/b/{old_id}"));
    load.finish();
    host.await_no_machine("s");
    let sum = host.run("sealblk disk export s - | md5sum");
    host.run("systemctl stop sealblk@s && sealblk go-back 0.8.0");
    assert_eq!(host.run(&format!("{RELEASED} disk export s - | md5sum")), sum);
}

#[test]
fn upkeep_finds_defaults_that_come_after_its_start() {
    let host = Host::with_package();
    host.run("systemctl start sealblk-upkeep");
    host.run(SITE);
    wait_until("a round of upkeep", || host.path("run/sealblk/.upkeep-summary").exists());
}

/// Puts the program, the units and the maintainer scripts of a release into a package at `/released.deb`.
pub fn package_release(host: &Host, release: Release) {
    let folder = tempfile::tempdir().unwrap();
    let package = folder.path().join("released.deb");
    let mut make = Command::new("make");
    make.arg("deb").arg(format!("PROGRAM={}", release.program().display()));
    make.arg(format!("PACKAGE={}", package.display()));
    make.arg(format!("PACKAGE_OPTIONS=--fast --deb-version {}-1", release.version));
    check(&make.env_remove("MAKEFLAGS").current_dir(repository()).output().unwrap());
    fs::copy(package, host.path("released.deb")).unwrap();
    host.run("dpkg-deb --raw-extract /released.deb /srv/released");
    for script in ["postinst", "prerm"] {
        host.write(
            &format!("srv/released/DEBIAN/{script}"),
            &release.file(&format!("deploy/package/scripts/{script}")),
        );
    }
    host.run(&format!("cd /{UNITS} && rm {UNRELEASED_UNITS}"));
    if release == Release::V0_8 {
        host.run(&format!("rm /{UNITS}/sealblk-status.* /{UNITS}/sealblk-keys.service /{UNITS}/*unlock*"));
        host.run(&format!("rm -r /{UNITS}/sealblk-sockets.service /srv/released/etc/libvirt"));
        host.run("sed -i /libvirt/d /srv/released/DEBIAN/conffiles");
    }
    for unit in host.run(&format!("ls /{UNITS} | grep '[.]service$'")).lines() {
        host.write(&format!("{UNITS}/{unit}"), &release.file(&format!("deploy/package/{unit}")));
    }
    host.run("chmod 755 /srv/released/DEBIAN/p* && dpkg-deb -Znone --build /srv/released /released.deb");
}

const RELEASED: &str = "/srv/released/sealblk";
const UNITS: &str = "srv/released/usr/lib/systemd/system";
const UNRELEASED_UNITS: &str = "sealblk-guests.service sealblk-linger.service sealblk-vm@.service";
const DISKS: [&str; 8] =
    ["plain", "of-image", "of-deleted", "of-rekeyed", "of-outside", "on-device", "copies", "of-copies"];
/// The guests write to the first MiB of each disk. The last one has the content of the image.
const WRITTEN_BYTES: usize = 1 << 20;

const DISKS_IN_FOLDERS: &str = "set -e; cd /srv
head --bytes 1M /dev/urandom >tail
truncate --size 3M image && cat tail >>image
for disk in plain deleted rekeyed; do
    sealblk disk add $disk --size 4M && sealblk disk import $disk image && sealblk disk snapshot $disk@v1
done
sealblk disk add of-image --from image
sealblk disk add of-deleted --from deleted@v1 && sealblk disk remove deleted --yes
sealblk disk add of-rekeyed --from rekeyed@v1 && sealblk disk rekey rekeyed --yes
sealblk key generate --output outside.yaml
sealblk volume create outside --size 4M --key file:outside.yaml
sealblk volume import outside image --key file:outside.yaml && sealblk volume snapshot ./outside@v1
sealblk disk add of-outside --from /srv/outside@v1 --source-key file:/srv/outside.yaml
truncate --size 4M device
sealblk disk add on-device --size 4M --device /srv/device && sealblk disk import on-device image";

const SITE: &str = "set -e; tls=/etc/sealblk/tls
sealblk tls bootstrap $tls --node node-a && mkdir /srv/views
printf '%s\\n' \"tls-cert: $tls/node-a/cert.pem\" \"tls-key: $tls/node-a/key.pem\" \"tls-ca: $tls/ca.pem\" >/srv/certificate
echo 'view: file:/srv/views' | cat - /srv/certificate >/etc/sealblk/defaults.yaml
printf '%s\\n' 'root: /var/lib/sealblk' 'listen: 127.0.0.1:7420' | cat - /srv/certificate >/etc/sealblk/replica.yaml
systemctl start sealblk-replica";

const DISKS_WITH_COPIES: &str = "set -e; cd /srv
sealblk disk add copies --size 4M --member node-a=127.0.0.1:7420
sealblk disk import copies image && sealblk disk snapshot copies@v1
sealblk disk add of-copies --from copies@v1";

const NEW_SETTINGS: &str = "set -e; cd /etc/sealblk
printf '%s\\n' 'trust-saved-vm: true' 'scrub-every: 2w' 'fill-after: never' >>disks/plain.yaml
echo 'backup-verify: 1y' >>defaults.yaml
echo 'scrub-every: off' >upkeep.yaml
sealblk check-config";
