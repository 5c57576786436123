//! The copy of a host's lists of targets and loose folders beside its volumes. A new host that gets the drive inherits them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::ledger::{KnownTarget, Ledger};
use super::loose_folders::LooseFolder;
use crate::error::not_changed;
use crate::{DiskError, Host};
use disk_format::{StateFile, StateKind};

/// Enters the places that the drives of this host's disks know, and writes the lists anew. The host has its own lists in the
/// ledger, so a failure is only logged.
pub(super) fn update(host: &Host) {
    if let Err(error) = try_update(host) {
        log::warn!("a new host with this one's drive would not know its backup targets: {error}");
    }
}

fn try_update(host: &Host) -> Result<(), DiskError> {
    let own = host.root.volumes();
    let mut dirs = BTreeSet::from([own.clone()]);
    let folders = host.disks()?.into_iter().filter(|disk| !disk.is_replicated()).filter_map(|disk| disk.dir);
    dirs.extend(folders.filter_map(|dir| dir.parent().map(PathBuf::from)));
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
    let folders = ledger.read()?.loose_folders;
    if own.is_dir() && file_of_folders(&own).read().unwrap_or_default() != folders {
        file_of_folders(&own).write(&folders).map_err(not_changed(&own))?;
    }
    let targets = ledger.targets()?;
    if !own.is_dir() || file(&own).read().unwrap_or_default() == targets {
        return Ok(());
    }
    file(&own).write(&targets).map_err(not_changed(&own))
}

fn file(dir: &Path) -> StateFile<Vec<KnownTarget>> {
    StateFile::new(dir.join(".backup-targets.json"), StateKind::DurableReport)
}

fn file_of_folders(dir: &Path) -> StateFile<Vec<LooseFolder>> {
    StateFile::new(dir.join(".loose-folders.json"), StateKind::DurableReport)
}
