//! The story of a snapshot that is deleted under its readers, for a disk with or without copies.

use std::path::Path;
use std::process::Command;

use crate::guest::Guest;
use crate::nodes::fail;
use crate::paused_export::PausedExport;
use crate::request::{IOERR, Request};

/// A disk that was written since its snapshot `monday`.
pub trait DiskWithMonday {
    /// The commands that export `monday` to a file: one for each kind of place that can read the snapshot.
    fn exports(&self, file: &str) -> Vec<Command>;
    /// Runs a `volume` subcommand for the disk.
    fn order(&self, subcommand: &str, arguments: &[&str]);
}

/// The snapshot has the content `monday`, and is served at `socket`. A refused export goes to the file `image`.
pub fn deletion_ends_readers(disk: &impl DiskWithMonday, monday: &[u8], socket: &Path) {
    let paused: Vec<_> = disk.exports("-").iter_mut().map(PausedExport::begin).collect();
    let mut reader = Guest::connect(socket);
    disk.order("delete-snapshot", &["monday", "--wait"]);
    for mut export in disk.exports("image") {
        assert!(fail(&mut export).contains("has no snapshot monday"));
    }
    // Another one of the same name is not the one that they read.
    disk.order("snapshot", &["monday"]);
    for export in paused {
        export.finish().assert_cut_short(monday, "snapshot monday was deleted while it was read");
    }
    assert_eq!(reader.call(0, &Request::read(0, 4096)).status, IOERR);
}
