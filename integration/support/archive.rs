//! Disks as archives: compressed, and without their holes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::loopback::run;

/// The archive of a disk in the folder of a release.
pub fn of(release: &Path, disk: &str) -> PathBuf {
    release.join(format!("{disk}.tar.xz"))
}

/// Packs a disk. Its nodes' certificates are left out, because they expire, and so are sockets, which tar cannot pack.
pub fn pack(folder: &Path, archive: &Path) {
    let exclude = ["--exclude=./tls", "--exclude=writer.sock"];
    let owner = ["--sort=name", "--owner=0", "--group=0", "--numeric-owner"];
    run(Command::new("tar")
        .args(["--create", "--sparse", "--xz", "--file"])
        .arg(archive)
        .args(exclude)
        .args(owner)
        .arg("--directory")
        .arg(folder)
        .arg("."));
    println!("{}: {} bytes", archive.display(), fs::metadata(archive).expect("the archive").len());
}

pub fn unpack(archive: &Path, folder: &Path) {
    run(Command::new("tar")
        .args(["--extract", "--no-same-owner", "--file"])
        .arg(archive)
        .arg("--directory")
        .arg(folder));
}
