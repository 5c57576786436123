//! Gives a volume another name.
//!
//! The name of a volume in one folder is the path of that folder: see [`FolderMove`]. The name of a replicated volume
//! is in its view. Its clones and its parent know it by its id, so nothing else changes.

mod folder;

use std::path::Path;

use crate::deeds::Registry;
use crate::installed::{self, DISKS, DiskFile};
use crate::orders::{Addressee, NoCourier, Order, Refusal, Terms, execute, give};
use crate::{Handle, Kind, ManagerError, Replicated};
use crypto::derive::WriterKey;
pub use folder::{FolderMove, OpenClone};
use model::DiskName;
use replication::writer::ViewSettings;
use replication_io::copy::recorded_view;
use replication_io::replica::leftover::copies_in;

/// Renames a volume. `new` is a path for a volume in one folder, and a name for a replicated volume.
///
/// The same call finishes a rename that was interrupted.
pub fn rename(volume: &Handle, new: &Path) -> Result<(), ManagerError> {
    if let Some(old) = volume.local_folder()
        && let Some(interrupted) = FolderMove::interrupted(&old, new)
    {
        return move_folder(&interrupted);
    }
    // A socket without --view leads to the writer alone, and the writer needs nothing else.
    if matches!(volume.kind(), Err(ManagerError::Usage(_))) && volume.named_process().is_some() {
        match execute(Addressee::Writer(volume), &order_for(&parse_name(new)?), Terms::default()) {
            Err(error) if error.refusal() == Some(&Refusal::NotServed) => {}
            result => return result.map(drop),
        }
    }
    match volume.kind()? {
        Kind::Folder(dir) => {
            check_no_disk_uses(dir)?;
            move_folder(&FolderMove::plan(dir, new)?)
        }
        Kind::OneCopy(dir) => Err(ManagerError::OneCopy { dir: dir.clone() }),
        Kind::Copies(replicated) => {
            check_has_own_name(volume, replicated)?;
            let name = parse_name(new)?;
            check_name_is_free(volume, replicated, &name)?;
            store_name(volume, replicated, &name)
        }
    }
}

fn parse_name(new: &Path) -> Result<DiskName, ManagerError> {
    new.to_string_lossy().parse().map_err(|error| ManagerError::Usage(format!("{}: {error}", new.display())))
}

fn move_folder(folder: &FolderMove) -> Result<(), ManagerError> {
    let check_no_clone_is_open = || match folder.open_clones()?.first() {
        Some(clone) => Err(folder.refusal(clone.advice())),
        None => Ok(()),
    };
    check_no_clone_is_open()?;
    folder.carry_out()?;
    // A process may have started meanwhile.
    check_no_clone_is_open()?;
    folder.finish()
}

/// Fails if the settings of a disk name this folder, as they would name nothing afterwards.
fn check_no_disk_uses(dir: &Path) -> Result<(), ManagerError> {
    // A user who may not read the settings has no disks.
    for file in installed::disk_files(Path::new(DISKS)).unwrap_or_default() {
        if let Ok(disk) = DiskFile::read(&file)
            && disk.reads_folder(dir)
        {
            let reason = format!("disk {0} uses that directory: see `sealblk disk rename {0} NEW`", disk.name);
            return Err(not_renamed(dir.display(), reason));
        }
    }
    Ok(())
}

/// Fails for a volume of a cluster, whose view keeps no name.
fn check_has_own_name(volume: &Handle, replicated: &Replicated) -> Result<(), ManagerError> {
    if replicated.object().is_some() {
        let reason = "it has the name of its Volume object, and Kubernetes renames no object: clone the volume instead";
        return Err(not_renamed(volume, reason));
    }
    Ok(())
}

/// Fails if another volume with a copy on this node has the name. The store has no list of volumes to search.
fn check_name_is_free(volume: &Handle, replicated: &Replicated, name: &DiskName) -> Result<(), ManagerError> {
    let options = replicated.options();
    if let Ok(disk) = DiskFile::read(&installed::disk_file(name))
        && disk.replicated_id() != Some(replicated.id)
    {
        return Err(not_renamed(volume, format!("this host has another disk {name}")));
    }
    for (id, dir) in copies_in(options.root()).unwrap_or_default() {
        let Ok(Some(recorded)) = recorded_view(&dir, id) else { continue };
        if id == replicated.id || recorded.name.as_ref() != Some(name) {
            continue;
        }
        // The record of a copy keeps the name of a deleted volume, and may be out of date.
        if let Ok(stored) = options.views(&replicated.place, id)().load()
            && stored.name.as_ref() == Some(name)
        {
            return Err(not_renamed(volume, format!("volume {id} has the name {name}")));
        }
    }
    Ok(())
}

/// Stores the name in the view, and in the deed.
pub(super) fn store_name(volume: &Handle, replicated: &Replicated, name: &DiskName) -> Result<(), ManagerError> {
    store_name_in_view(volume, replicated, name)?;
    sign_name(volume, replicated, name)
}

/// Signs the name of a volume, if this host has its key. Otherwise the host with its disk does.
pub(super) fn sign_name(volume: &Handle, replicated: &Replicated, name: &DiskName) -> Result<(), ManagerError> {
    let Some(mut registry) = Registry::of_host(replicated.options())? else { return Ok(()) };
    let Ok(Some(key)) = volume.key() else { return Ok(()) };
    Ok(registry.sign_name(&replicated.view()?, &WriterKey::derive(key, replicated.id)?, name)?)
}

fn store_name_in_view(volume: &Handle, replicated: &Replicated, name: &DiskName) -> Result<(), ManagerError> {
    if replicated.view()?.name.as_ref() == Some(name) {
        return Ok(());
    }
    // The order would not say which option is missing.
    if volume.process()?.is_none() {
        replicated.host()?;
        volume.key()?;
    }
    // Another host's disk has settings and a service, which this command cannot rename.
    give(volume, &order_for(name), Terms { courier: &NoCourier, ..Terms::default() })
}

fn order_for(name: &DiskName) -> Order {
    Order::SetView(ViewSettings { name: Some(name.clone()), ..ViewSettings::default() })
}

fn not_renamed(place: impl ToString, reason: impl ToString) -> ManagerError {
    ManagerError::NotRenamed { place: place.to_string(), reason: reason.to_string() }
}
