//! Installing the package into an image, and removing it.

use support::host::PACKAGES;

use super::Host;
use super::SETTINGS;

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
