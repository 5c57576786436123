//! The RPM, installed by Debian's `rpm`. That program knows none of the host's packages, so it cannot check dependencies.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use support::guest::Guest;
use support::host::{check, copy_package_to};
use support::paths::repository;
use support::pattern::pattern;

use super::Host;

#[test]
fn rpm_has_the_files_of_the_debian_package_and_needs_nothing_that_rhel_9_lacks() {
    let folder = tempfile::tempdir().unwrap();
    make_packages_in(folder.path());
    let lines = |script: &str| run_in(folder.path(), script).lines().map(str::to_owned).collect::<BTreeSet<_>>();

    let of_deb = lines("dpkg-deb --contents sealblk.deb | awk '!/^d/ { print $1, $3, substr($6, 2) }'");
    let of_rpm = lines(&format!("{QUERY} --list --verbose | awk '!/^d/ {{ print $1, $5, $9 }}'"));
    assert!(of_deb.is_subset(&of_rpm), "{of_deb:#?} {of_rpm:#?}");
    let added: Vec<_> = of_rpm.difference(&of_deb).map(|line| line.rsplit(' ').next().unwrap()).collect();
    assert_eq!(added, ["/usr/libexec/sealblk/prerm", "/usr/share/zsh/site-functions/_sealblk"]);
    assert_eq!(lines(&format!("{QUERY} --configfiles")), lines("dpkg-deb --info sealblk.deb conffiles"));

    let requirements = lines(&format!("{QUERY} --requires | grep --invert-match '('"));
    assert_eq!(Vec::from_iter(requirements), ["/bin/sh", "coreutils", "grep", "sed", "systemd"]);
    let glibc = run_in(folder.path(), &format!("{QUERY} --requires | grep -o 'GLIBC_[0-9.]*' | sort -V | tail -n 1"));
    assert_eq!(glibc, "GLIBC_2.34\n");
}

#[test]
fn guest_keeps_its_disk_through_upgrade_and_removal_of_the_rpm() {
    let host = boot_with_rpms();
    host.run("rpm --install --nodeps /earlier.rpm");
    let modes = host.run("stat --format %a /var/lib/sealblk /etc/sealblk /etc/sealblk/keys /etc/sealblk/disks");
    assert_eq!(modes, "711\n755\n711\n755\n");
    host.run("sealblk disk add vm-1 --size 4M && systemctl start sealblk-metrics");
    let mut guest = Guest::connect(&host.path("run/sealblk/vm-1"));
    let data = pattern(1, 65536);
    guest.write(0, &data);
    let process = host.main_process();
    let exporter = || host.run("systemctl show --property MainPID --value sealblk-metrics");
    let first_exporter = exporter();
    host.run("echo '# Changed.' >>/etc/libvirt/hooks/qemu.d/sealblk");

    let said = host.run("rpm --upgrade --nodeps /sealblk.rpm 2>&1");
    assert!(!said.contains("still run") && !said.contains("failed"), "{said}");
    assert_eq!(host.main_process(), process);
    assert_ne!(exporter(), first_exporter);
    host.run("systemctl is-active sealblk-metrics && grep Changed /etc/libvirt/hooks/qemu.d/sealblk");
    host.run("systemctl reload sealblk@vm-1");
    let process = host.main_process();
    assert!(guest.read(0, data.len()) == data);

    let said = host.run("rpm --erase sealblk 2>&1");
    assert!(said.contains("these services still run: sealblk@vm-1.service\n") && !said.contains("failed"), "{said}");
    assert_eq!(host.main_process(), process);
    assert!(guest.read(0, data.len()) == data);
    host.run("! systemctl is-active sealblk-metrics && ! command -v sealblk");
    host.run("ls /var/lib/sealblk/vm-1 /etc/sealblk/keys/vm-1.yaml");
}

#[test]
fn going_back_by_rpm_undoes_what_it_can_and_is_refused_otherwise() {
    let host = boot_with_rpms();
    host.run("rpm --install --nodeps /sealblk.rpm");
    host.run("sealblk disk add golden --size 4M && sealblk disk snapshot golden@v1 && sealblk disk add vm-1 --from golden@v1");
    let go_back = "rpm --upgrade --oldpackage --nodeps /earlier.rpm 2>&1";
    let installed = || host.run("rpm --query --queryformat '%{VERSION} ' sealblk");
    let with_checksums =
        || host.run("grep --files-with-matches --recursive --include volume.json sums /var/lib/sealblk | wc --lines");

    let refusal = host.run(&format!("! {go_back}"));
    assert!(refusal.contains("FIRST fill all clones"), "{refusal}");
    assert_ne!(installed(), "0.5.0 ");
    assert_eq!(with_checksums(), "2\n");

    host.run(&format!("SEALBLK_GO_BACK_ANYWAY=1 {go_back}"));
    assert_eq!(installed(), "0.5.0 ");
    assert_eq!(with_checksums(), "0\n");
}

/// Makes `sealblk.deb` and `sealblk.rpm` of the program under test.
pub fn make_packages_in(folder: &Path) {
    copy_package_to(&folder.join("sealblk.deb"));
    convert(folder, "sealblk");
}

/// The host has `/sealblk.rpm`, and the same files with the version 0.5.0 in `/earlier.rpm`.
fn boot_with_rpms() -> Host {
    let folder = tempfile::tempdir().unwrap();
    make_packages_in(folder.path());
    run_in(
        folder.path(),
        "dpkg-deb --raw-extract sealblk.deb earlier && sed -i 's/^Version: .*/Version: 0.5.0-1/' earlier/DEBIAN/control \
         && dpkg-deb -Znone --build earlier",
    );
    convert(folder.path(), "earlier");

    let host = Host::boot("debian-rpm", "systemd,dbus,e2fsprogs,rpm");
    for name in ["sealblk.rpm", "earlier.rpm"] {
        fs::copy(folder.path().join(name), host.path(name)).unwrap();
    }
    // RHEL has no dpkg.
    host.run("echo g kvm - | systemd-sysusers - && rm /usr/bin/dpkg*");
    host
}

fn convert(folder: &Path, name: &str) {
    let mut build = Command::new(repository().join("deploy/package/rpm/build"));
    build.arg(format!("{name}.deb")).arg(format!("{name}.rpm"));
    check(&build.current_dir(folder).output().unwrap());
}

fn run_in(folder: &Path, script: &str) -> String {
    check(&Command::new("bash").args(["-o", "pipefail", "-c", script]).current_dir(folder).output().unwrap())
}

const QUERY: &str = "rpm --dbpath \"$PWD/database\" --query --package sealblk.rpm";
