//! Installing the package into an image, and removing it.

use std::process::Command;

use support::host::{PACKAGES, check};

use super::Host;
use super::SETTINGS;

#[test]
fn lintian_finds_no_error_in_the_package() {
    let folder = tempfile::tempdir().unwrap();
    let package = folder.path().join("sealblk.deb");
    support::host::copy_package_to(&package);
    check(&Command::new("lintian").args(["--allow-root", "--fail-on", "error"]).arg(package).output().unwrap());
}

#[test]
fn package_installs_without_proc() {
    let host = Host::boot("debian-host", PACKAGES);
    host.copy_package();
    // As in a chroot, there is neither /proc nor a running systemd.
    host.run(
        "unshare --mount sh -c 'mount -t tmpfs none /run && mount -t tmpfs none /proc && dpkg --install /sealblk.deb'",
    );
    let modes = host.run("stat --format %a /var/lib/sealblk /etc/sealblk /etc/sealblk/keys /etc/sealblk/disks");
    assert_eq!(modes, "711\n755\n711\n755\n");
}

#[test]
fn removal_of_package_names_disks_that_are_served() {
    let host = Host::boot("debian-host", PACKAGES);
    host.install_package();
    let said = host.run("dpkg --remove sealblk 2>&1");
    assert!(!said.contains("still run"), "{said}");

    host.install_package();
    host.run("echo g kvm - | systemd-sysusers -");
    host.run("sealblk key generate --output /etc/sealblk/keys/vm-1.yaml");
    host.run("sealblk volume create /var/lib/sealblk/vm-1 --size 64M --key file:/etc/sealblk/keys/vm-1.yaml");
    host.write("etc/sealblk/disks/vm-1.yaml", SETTINGS);
    host.run("systemctl start sealblk@vm-1 sealblk-metrics");
    let process = host.main_process();
    let said = host.run("dpkg --install /sealblk.deb 2>&1");
    assert!(!said.contains("still run"), "an upgrade is no removal: {said}");
    let said = host.run("dpkg --remove sealblk 2>&1");
    assert!(said.contains("these services still run: sealblk@vm-1.service\n"), "{said}");
    assert_eq!(host.main_process(), process);
    host.run("! systemctl is-active sealblk-metrics");
    host.run("systemctl stop sealblk@vm-1");
}

#[test]
fn going_back_undoes_what_it_can_and_is_refused_otherwise() {
    let host = Host::with_package();
    let defaults = "backup: /srv/backups\nbackup-keep: last=3\nbackup-expire: >-\n  9d\n";
    host.write("etc/sealblk/defaults.yaml", defaults);
    host.run("sealblk disk add golden --size 4M && sealblk disk snapshot golden@v1 && sealblk disk add vm-1 --from golden@v1");
    host.run("sealblk disk remove golden --yes && echo 'scrub-every: 7d' >>/etc/sealblk/disks/vm-1.yaml");
    let go_back_to = |version: &str| {
        let control =
            format!("Package: sealblk\nVersion: {version}\nArchitecture: all\nMaintainer: a\nDescription: a\n");
        host.run("mkdir --parents /srv/earlier/DEBIAN");
        host.write("srv/earlier/DEBIAN/control", &control);
        // dpkg asks this script when that of the present package has failed.
        host.write("srv/earlier/DEBIAN/prerm", "#!/bin/sh\n");
        host.run("chmod 755 /srv/earlier/DEBIAN/prerm && dpkg-deb --build /srv/earlier && dpkg --install /srv/earlier.deb 2>&1 || true")
    };
    let in_force = || host.run("grep --invert-match '^#' /etc/sealblk/defaults.yaml || true");
    let with_checksums =
        || host.run("grep --files-with-matches --recursive --include volume.json sums /var/lib/sealblk | wc --lines");

    let refusal = go_back_to("0.5.0-1");
    assert!(refusal.contains("FIRST fill all clones"), "{refusal}");
    assert_eq!(host.run("dpkg-query --show --showformat '${Status}' sealblk"), "install ok installed");
    assert_eq!((in_force().as_str(), with_checksums().as_str()), (defaults, "2\n"));

    go_back_to("0.7.0-1");
    host.run("! grep ^scrub /etc/sealblk/disks/vm-1.yaml && ! command -v sealblk");
    assert_eq!(
        (in_force().as_str(), with_checksums().as_str()),
        ("backup: /srv/backups\nbackup-keep: last=3\n", "0\n")
    );
    host.install_package();
    assert!(go_back_to("0.6.0-1").contains("0.6.0 refuses backup"));
    assert_eq!(in_force(), "");
    host.install_package();
    assert_eq!(in_force(), defaults);
}
