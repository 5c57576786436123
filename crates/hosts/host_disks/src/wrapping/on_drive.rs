//! The copy of a host's lists of targets and loose folders beside its volumes. A new host that gets the drive inherits them.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use super::ledger::{KnownTarget, Ledger};
use super::loose_folders::{self, LooseFolder};
use crate::error::not_changed;
use crate::{DiskError, Host};
use disk_format::{StateFile, StateKind};

/// Enters the places that the drives of this host's disks know, and writes the lists anew. The host has its own lists in the
/// ledger, so a failure is only logged.
pub(crate) fn update(host: &Host) {
    if let Err(error) = try_update(host) {
        log::warn!("a new host with this one's drive would not know its backup targets: {error}");
    }
}

fn try_update(host: &Host) -> Result<(), DiskError> {
    let mut dirs = BTreeSet::from([host.root.volumes()]);
    let mut written = dirs.clone();
    for disk in host.disks()?.iter().filter(|disk| !disk.is_replicated()) {
        let Some(dir) = &disk.dir else { continue };
        dirs.extend(dir.parent().map(PathBuf::from));
        // Without its volume, the parent may be a bare mount point.
        if !disk.is_read_only && disk_format::is_volume(dir) {
            written.extend(dir.parent().map(PathBuf::from));
        }
    }
    let inherited: Vec<KnownTarget> = dirs.iter().filter_map(|dir| file(dir).read()).flatten().collect();
    let folders: Vec<LooseFolder> = dirs.iter().filter_map(|dir| file_of_folders(dir).read()).flatten().collect();
    let ledger = Ledger::of(&host.root);
    ledger.change(|entries| {
        folders.into_iter().for_each(|folder| folder.inherit(entries));
        for target in inherited {
            let is_known = entries.targets.iter().any(|entry| entry.target.label == target.label);
            if !is_known && !entries.given_up.contains(&target.label) {
                entries.enter(target);
            }
        }
    })?;
    loose_folders::note_neighbours(host, written.iter().filter(|dir| **dir != host.root.volumes()))?;
    let folders = ledger.read()?.loose_folders;
    let targets = ledger.targets()?;
    let write = |dir: &PathBuf| write(dir, &targets, &folders).map_err(not_changed(dir));
    // A drive that takes no writes keeps no other from getting the lists.
    let results: Vec<_> = written.iter().filter(|dir| dir.is_dir()).map(write).collect();
    results.into_iter().collect()
}

fn write(dir: &Path, targets: &Vec<KnownTarget>, folders: &Vec<LooseFolder>) -> io::Result<()> {
    if file_of_folders(dir).read().unwrap_or_default() != *folders {
        file_of_folders(dir).write(folders)?;
    }
    if file(dir).read().unwrap_or_default() != *targets {
        file(dir).write(targets)?;
    }
    Ok(())
}

fn file(dir: &Path) -> StateFile<Vec<KnownTarget>> {
    StateFile::new(dir.join(".backup-targets.json"), StateKind::DurableReport)
}

fn file_of_folders(dir: &Path) -> StateFile<Vec<LooseFolder>> {
    StateFile::new(dir.join(".loose-folders.json"), StateKind::DurableReport)
}
