//! What earlier versions have stored, opened with today's program.
//!
//! `stored/COMMIT` has disks that the program of a released commit has made, in each state in which an upgrade can find
//! them. `stored/make` adds the next release. A stored disk is a folder with the file `guest`, from which a test knows
//! what every sector must hold.
//!
//! | module | contents |
//! | --- | --- |
//! | `making`, `archive` | how the stored disks are made and kept |
//! | `content` | what a guest has done, and so what its disk holds |
//! | `host` | the program at work in the folder of a disk |
//! | `folders`, `copies`, `objects` | tests of disks in one folder, with copies, and with a view elsewhere |
//! | `clones` | tests of clones, and of what their parents keep for them |
//! | `settings`, `certificates` | tests of what users keep beside their disks |
//! | `leftovers` | tests of what a crash leaves beside a disk |
//!
//! Needs root, for networks in which nodes have the addresses that the stored views name, and for mounts under the paths that stored
//! clones name.

#[path = "../support/mod.rs"]
mod support;

mod archive;
mod certificates;
mod clones;
mod content;
mod copies;
mod folders;
mod host;
mod leftovers;
mod making;
#[allow(dead_code)]
#[path = "../replication/network.rs"]
mod network;
mod objects;
mod settings;

use std::fs::DirEntry;
use std::path::{Path, PathBuf};
use std::{env, fs, thread};

use host::Host;
use network::Network;
use support::volume::SEALBLK;
use tempfile::TempDir;

/// With `STORE_BY` and `STORE_IN` from `stored/make`, the disks are of that program and are kept.
#[test]
fn disks_to_store_can_be_made() {
    let folder = TempDir::new().expect("a directory for archives");
    let given = |name| env::var_os(name).map(PathBuf::from);
    let program = given("STORE_BY").unwrap_or_else(|| SEALBLK.into());
    let folder = given("STORE_IN").unwrap_or_else(|| folder.path().to_owned());
    let made = objects::in_cluster_network(Box::new(move || making::make_all(&program, &folder)));
    assert!(made.is_ok(), "see above");
}

/// Runs a test with the disk of this name of each release that has one. The test has a network of its own.
fn with_each(disk: &str, test: fn(&mut Host)) {
    let network = Network::new(1);
    with_each_in(disk, |work| network.run_inside(0, work).join(), test);
}

/// The same in networks that `run` chooses.
fn with_each_in(disk: &str, run: impl Fn(Box<dyn FnOnce() + Send>) -> thread::Result<()>, test: fn(&mut Host)) {
    let releases = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("integration/upgrade/stored"));
    let mut releases: Vec<_> = releases.expect("the releases").map(|release| release.expect("a release")).collect();
    releases.retain(|release| archive::of(&release.path(), disk).exists());
    releases.sort_by_key(DirEntry::file_name);
    assert!(!releases.is_empty(), "no release has stored {disk}");
    let failed = releases.iter().filter(|release| {
        let archive = archive::of(&release.path(), disk);
        println!("{}", archive.display());
        let work = move || {
            let mut host = Host::new(Path::new(SEALBLK));
            archive::unpack(&archive, host.folder());
            test(&mut host);
        };
        run(Box::new(work)).is_err()
    });
    let failed: Vec<_> = failed.map(|release| release.file_name()).collect();
    assert!(failed.is_empty(), "the disk {disk} of {failed:?} does not work with this version: see above");
}
