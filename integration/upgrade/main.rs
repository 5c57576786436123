//! What earlier versions have stored, opened with today's program.
//!
//! `stored/COMMIT` has disks that the program of a released commit has made, in each state in which an upgrade can find
//! them. `stored/make` adds the next release. A stored disk is a folder with the file `guest`, from which a test knows
//! what every sector must hold.
//!
//! | module | contents |
//! | --- | --- |
//! | `making` | how the stored disks are made |
//! | `content` | what a guest has done, and so what its disk holds |
//! | `host` | the program at work in the folder of a disk |
//! | `folders`, `copies`, `objects` | tests of disks in one folder, with copies, and with a view elsewhere |
//! | `clones` | tests of clones, and of what their parents keep for them |
//! | `backups`, `site` | targets with backups, and the records of a site: how they are made, and their tests |
//! | `settings`, `certificates` | tests of what users keep beside their disks |
//! | `leftovers` | tests of what a crash leaves beside a disk |
//!
//! Needs root, for networks in which nodes have the addresses that the stored views name, and for mounts under the paths that stored
//! clones name.

mod backups;
mod certificates;
mod clones;
mod content;
mod copies;
mod folders;
mod host;
mod leftovers;
mod making;
mod objects;
mod settings;
mod site;

use std::path::{Path, PathBuf};
use std::{env, thread};

use support::network::Network;
use support::paths::sealblk_program;
use support::{archive, releases};
use tempfile::TempDir;

use host::Host;

mod tier_long {
    use super::*;

    /// `stored/make` runs this with the program of a release, and keeps the disks by `STORE_IN`.
    #[test]
    fn disks_to_store_can_be_made() {
        let folder = TempDir::new().expect("a directory for archives");
        let folder = env::var_os("STORE_IN").map_or_else(|| folder.path().to_owned(), PathBuf::from);
        let made =
            objects::in_cluster_network(Box::new(move || making::make_all(Path::new(sealblk_program()), &folder)));
        assert!(made.is_ok(), "see above");
    }
}

/// Runs a test with the disk of this name of each release that has one. The test has a network of its own.
fn with_each(disk: &str, test: fn(&mut Host)) {
    let network = Network::new(1);
    with_each_in(disk, |work| network.run_inside(0, work).join(), test);
}

/// The same in networks that `run` chooses.
fn with_each_in(disk: &str, run: impl Fn(Box<dyn FnOnce() + Send>) -> thread::Result<()>, test: fn(&mut Host)) {
    let mut failed = Vec::new();
    for stored in releases::archives(disk) {
        println!("{}", stored.display());
        let to_unpack = stored.clone();
        let work = move || {
            let mut host = Host::new(Path::new(sealblk_program()));
            archive::unpack(&to_unpack, host.folder());
            test(&mut host);
        };
        if run(Box::new(work)).is_err() {
            failed.push(stored);
        }
    }
    assert!(failed.is_empty(), "these disks do not work with this version, see above: {failed:?}");
}
