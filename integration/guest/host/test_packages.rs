//! `.ci/install-packages` on a workstation: the servers that tests need are installed, and none of them runs.

use std::fs;
use std::process::Command;

use support::host::{Host, PACKAGES, check};

#[test]
fn package_for_tests_starts_no_service_now_or_after_a_reboot() {
    let mut host = Host::boot("debian-host", PACKAGES);
    add_repository_with(&host, "etcd-server");
    host.run("mkdir /ci");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../.ci/install-packages");
    fs::copy(script, host.path("ci/install-packages")).unwrap();
    host.write("ci/packages.txt", "[test]\netcd-server\n");
    host.write(POLICY, ALLOW_ALL);
    host.run(&format!("chmod 755 /{POLICY}"));

    host.run("/ci/install-packages test && etcd --version");
    assert_eq!(fs::read_to_string(host.path(POLICY)).unwrap(), ALLOW_ALL);
    assert_etcd_never_ran(&host);
    host.cut_power();
    host.boot_again();
    assert_etcd_never_ran(&host);

    // The counter-check: by itself, Debian does start the service, which may then fail for lack of a network.
    host.run("apt-get purge --yes etcd-server && apt-get install --yes etcd-server");
    assert_ne!(host.run("systemctl show --property ExecMainPID --value etcd"), "0\n");
    assert_eq!(host.run("systemctl is-enabled etcd"), "enabled\n");
}

/// Gives the host, which has no network, a repository with one package from this machine's mirror.
fn add_repository_with(host: &Host, package: &str) {
    let folder = tempfile::tempdir().unwrap();
    let script = format!("apt-get download {package} && dpkg-scanpackages . >Packages");
    check(&Command::new("sh").args(["-c", &script]).current_dir(folder.path()).output().unwrap());
    host.run("mkdir /repository");
    for file in fs::read_dir(folder.path()).unwrap() {
        let file = file.unwrap();
        fs::copy(file.path(), host.path("repository").join(file.file_name())).unwrap();
    }
    host.run("rm -f /etc/apt/sources.list.d/*");
    host.write("etc/apt/sources.list", "deb [trusted=yes] file:/repository ./\n");
}

fn assert_etcd_never_ran(host: &Host) {
    let state = host.run("systemctl show --property ActiveState,UnitFileState,ExecMainPID etcd | sort");
    assert_eq!(state, "ActiveState=inactive\nExecMainPID=0\nUnitFileState=disabled\n");
}

const POLICY: &str = "usr/sbin/policy-rc.d";
const ALLOW_ALL: &str = "#!/bin/sh\nexit 0\n";
