//! Finds the copies of this node, and reads their records, for processes other than the replica.

use std::path::{Path, PathBuf};

use uuid::Uuid;

use disk_format::node_root::volume_of;
use replication::message::Examination;

/// Lists the copies in `root`, each with its volume's id and its folder.
pub fn copies_in(root: &Path) -> std::io::Result<Vec<(Uuid, PathBuf)>> {
    let mut copies = Vec::new();
    for entry in std::fs::read_dir(root)? {
        let entry = entry?;
        if let Some(volume) = entry.file_name().to_str().and_then(volume_of) {
            copies.push((volume, entry.path()));
        }
    }
    copies.sort_unstable();
    Ok(copies)
}

/// Reads the records of the copy or former copy in `dir`. `None` if they are damaged or missing.
pub fn records_of(dir: &Path, volume: Uuid) -> Option<Examination> {
    super::examine::records(dir, volume).ok()
}
