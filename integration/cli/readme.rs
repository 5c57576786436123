//! Runs the commands of the guides that need no systemd, in a fresh clone. Needs root, for a network of its own.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::{Command, Stdio};

use support::paths::{repository, sealblk_program};

/// Headings whose commands need nothing but a host.
const PARTS: [(&str, &str); 2] =
    [("docs/hosts/without-systemd.md", "## Boot a VM by hand"), ("docs/hosts/copies.md", "## Start three nodes")];

#[test]
fn documented_commands_work_and_leave_no_key_in_the_clone() {
    let folder = tempfile::tempdir().unwrap();
    let [clone, home, tools] = ["clone", "home", "tools"].map(|name| folder.path().join(name));
    [&clone, &home, &tools].into_iter().for_each(|path| fs::create_dir_all(path).unwrap());
    symlink(sealblk_program(), tools.join("sealblk")).unwrap();
    ["make", "apt-get", "dpkg"].into_iter().for_each(|name| tool(&tools, name, "exit 0"));
    tool(&tools, "curl", "for url; do :; done; head -c 1M /dev/urandom >\"${url##*/}\"");
    tool(&tools, "qemu-system-x86_64", "echo \"$@\" >\"$HOME/qemu\"");

    let commands = PARTS.map(|(page, heading)| commands(page, heading)).concat();
    // `volume status --watch` would never end.
    let script = format!("ip link set lo up\n{}", commands.replace(" --watch", ""));
    // The daemons in the background end with the process namespace.
    let mut bash = Command::new("unshare");
    bash.args(["--net", "--pid", "--fork", "--kill-child", "--mount-proc", "bash", "-e", "-c", &script]);
    let path = format!("{}:{}:/usr/sbin:/sbin", tools.display(), std::env::var("PATH").unwrap());
    let output = bash.current_dir(&clone).env("HOME", &home).env("PATH", path).stdin(Stdio::null()).output().unwrap();
    assert!(output.status.success(), "{script}\n{}", String::from_utf8_lossy(&output.stderr));

    assert!(home.join("sealblk/vm-1.yaml").exists() && home.join("sealblk/tls/ca-key.pem").exists());
    assert_eq!(fs::read_dir(&clone).unwrap().count(), 0, "something was made in the clone");
    let qemu = fs::read_to_string(home.join("qemu")).unwrap();
    assert!(qemu.contains(",reconnect=1"), "the guest hangs when `serve` is restarted: {qemu}");
}

/// A fake of a program that would take long.
fn tool(folder: &Path, name: &str, does: &str) {
    let path = folder.join(name);
    fs::write(&path, format!("#!/bin/sh\n{does}\n")).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}

/// The first block of commands below a heading.
fn commands(page: &str, heading: &str) -> String {
    let text = fs::read_to_string(repository().join(page)).unwrap();
    let part = text.split_once(heading).unwrap_or_else(|| panic!("{page} has no {heading:?}")).1;
    part.split_once("```sh\n").unwrap().1.split_once("```").unwrap().0.to_owned()
}
