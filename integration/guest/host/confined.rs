//! The packages' rules for AppArmor and SELinux. A guest with Debian's kernel is the host under test, and libvirt runs a VM in
//! that guest. The jobs in the folder `confined` see QEMU denied without the rules, and the VM write to its disk with them.

use std::process::Command;

use support::host::{PACKAGES, check, make_debian};
use support::images::Images;
use support::paths::{repository, scratch_folder, target_folder};

use super::Host;
use super::rpm::make_packages_in;

#[test]
fn apparmor_lets_qemu_use_a_disk_until_the_package_is_purged() {
    run_job("apparmor");
}

#[test]
fn selinux_lets_qemu_use_a_disk_until_the_rpm_is_removed() {
    run_job("selinux");
}

#[test]
fn apparmor_rule_reaches_a_libvirt_that_is_installed_later_and_spares_local_rules() {
    let host = Host::boot("debian-host", PACKAGES);
    host.install_package();
    host.run("test ! -e /etc/apparmor.d/local/abstractions");
    let additions = || host.run(&format!("cat /{ADDITIONS}"));
    let install_libvirt = |abstraction: &str| {
        host.run("mkdir --parents /srv/libvirt/DEBIAN /srv/libvirt/etc/apparmor.d/abstractions");
        let control = "Package: libvirt\nVersion: 1\nArchitecture: all\nMaintainer: a\nDescription: a\n";
        host.write("srv/libvirt/DEBIAN/control", control);
        host.write("srv/libvirt/DEBIAN/conffiles", "/etc/apparmor.d/abstractions/libvirt-qemu\n");
        host.write("srv/libvirt/etc/apparmor.d/abstractions/libvirt-qemu", abstraction);
        host.run("dpkg-deb --build /srv/libvirt && dpkg --unpack /srv/libvirt.deb && dpkg --configure --pending");
    };

    // As in Debian 13 and Ubuntu 24.04.
    install_libvirt("include if exists <abstractions/libvirt-qemu.d>\n");
    host.run("test ! -e /etc/apparmor.d/local/abstractions && dpkg --purge libvirt");

    // As in Debian 12 and Ubuntu 22.04.
    host.run("mkdir --parents /etc/apparmor.d/local/abstractions");
    host.write(ADDITIONS, "/srv/images/* r,");
    install_libvirt("#include <local/abstractions/libvirt-qemu>\n");
    let with_rule = "/srv/images/* r,\ninclude if exists <abstractions/libvirt-qemu.d/sealblk>\n";
    assert_eq!(additions(), with_rule);
    host.install_package();
    assert_eq!(additions(), with_rule);

    host.run("dpkg --purge sealblk && test ! -e /etc/apparmor.d/abstractions/libvirt-qemu.d");
    assert_eq!(additions(), "/srv/images/* r,\n");
}

fn run_job(module: &str) {
    make_debian(DEBIAN, CONFINED_PACKAGES);
    let work = tempfile::tempdir_in(scratch_folder()).unwrap();
    make_packages_in(work.path());
    let mut boot = Command::new(repository().join("integration/guest/host/confined/boot"));
    boot.arg(target_folder().join(DEBIAN)).arg(work.path()).arg(&Images::get().accelerator).arg(module);
    println!("{}", check(&boot.output().unwrap()));
}

const ADDITIONS: &str = "etc/apparmor.d/local/abstractions/libvirt-qemu";
const DEBIAN: &str = "debian-confined";
const CONFINED_PACKAGES: &str = "systemd,systemd-sysv,dbus,udev,mawk,procps,jq,linux-image-cloud-amd64,tiny-initramfs,\
                                 libvirt-daemon-system,libvirt-clients,qemu-system-x86,apparmor,selinux-policy-default,rpm";
