//! Gives a volume another name.
//!
//! The name of a volume in one folder is the path of that folder: see [`FolderMove`]. The name of a replicated volume
//! is in its view. Its clones and its parent know it by its id, so nothing else changes.

mod folder;

use std::path::Path;

use crate::installed::{self, DISKS, DiskFile};
use crate::{Handle, Kind, ManagerError, Replicated};
use admin::client;
use admin::messages::{AdminRequest, ChangeResult};
use admin::volume_status::StatusSource;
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
    if matches!(volume.kind(), Err(ManagerError::Usage(_)))
        && let Some(process) = volume.named_process()
        && is_writer(&process)
    {
        return ask_writer(volume, &process, &parse_name(new)?);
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

/// Stores the name in the view. Only the volume's writer may do that, so this process borrows an unserved volume.
pub(super) fn store_name(volume: &Handle, replicated: &Replicated, name: &DiskName) -> Result<(), ManagerError> {
    if replicated.view()?.name.as_ref() == Some(name) {
        return Ok(());
    }
    if let Some(process) = volume.process()?
        && is_writer(&process)
    {
        return ask_writer(volume, &process, name);
    }
    let own_socket = replicated.host()?.socket;
    let borrowed = replicated.open(volume.key()?)?.borrow()?;
    let stored = ask_writer(volume, &own_socket, name);
    let released = borrowed.release();
    stored?;
    released.map_err(|error| not_renamed(volume, error))
}

/// Whether a process is the writer of its volume, and not on standby.
fn is_writer(process: &Path) -> bool {
    let Ok(Some(status)) = client::volume_status(process) else { return false };
    matches!(status.copies, Some(copies) if copies.source == StatusSource::Writer)
}

fn ask_writer(volume: &Handle, writer: &Path, name: &DiskName) -> Result<(), ManagerError> {
    let settings = ViewSettings { name: Some(name.clone()), ..ViewSettings::default() };
    match client::change(writer, &AdminRequest::SetView(settings)) {
        Ok(Some(ChangeResult::Done)) => Ok(()),
        Ok(Some(ChangeResult::Failed { reason })) => Err(not_renamed(volume, reason)),
        Ok(None) => Err(ManagerError::not_served_at(writer)),
        Err(source) => Err(ManagerError::Silent { place: writer.to_owned(), source }),
    }
}

fn not_renamed(place: impl ToString, reason: impl ToString) -> ManagerError {
    ManagerError::NotRenamed { place: place.to_string(), reason: reason.to_string() }
}
