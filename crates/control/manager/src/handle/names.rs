//! Finds a disk of this host by its name, such as `vm-7`.
//!
//! The name is that of a settings file in `/etc/sealblk/disks`, or else the name in the view of a replicated volume
//! that is served here or has a copy here. A name that two volumes have is refused. A deleted volume gives way,
//! though: its copies may stay for its clones, and their records still contain the name. So do the empty copies that
//! an interrupted creation has left.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use uuid::Uuid;

use crate::installed::{self, DiskFile, VOLUMES, is_same};
use crate::options::ClusterOptions;
use crate::recovery::lost_name;
use crate::{ManagerError, VolumeOptions};
use admin::discovery::{SERVED, search};
use disk_format::node_root::drive_of;
use model::{DiskName, View};
use replication_io::copy::recorded_view;
use replication_io::own_drive::do_records_hang;
use replication_io::replica::leftover::copies_in;
use view_store::ViewStoreError;

/// A replicated volume that was found by its name.
pub(super) struct NamedVolume {
    pub id: Uuid,
    /// The socket of the process that serves it on this host.
    pub socket: Option<PathBuf>,
    /// The folder of this node's copy. Only known for a volume without a process.
    copy: Option<PathBuf>,
}

impl NamedVolume {
    fn belongs_to(&self, disk: &DiskFile) -> bool {
        if disk.replicated_id() == Some(self.id) {
            return true;
        }
        match (&disk.dir, &self.copy) {
            (Some(dir), Some(copy)) => is_same(dir, copy),
            _ => false,
        }
    }
}

/// The settings of the disk with this name. Fails if another volume of this host has the name, too.
pub(super) fn disk(name: &DiskName, options: &VolumeOptions) -> Result<Option<DiskFile>, ManagerError> {
    let file = installed::disk_file(name);
    if !file.exists() {
        return Ok(None);
    }
    let disk = DiskFile::read_absolute(&file)?;
    // The processes are asked only in case of doubt: one that hangs must not delay the commands for all other disks.
    if copies_named(name, options).iter().all(|copy| copy.belongs_to(&disk)) {
        return Ok(Some(disk));
    }
    let mut deleted = DeletedVolumes::new(options);
    let mut others = volumes_named(name, options);
    others.retain(|volume| !volume.belongs_to(&disk) && is_alive(volume, &mut deleted));
    others.retain(|volume| !is_replaced(volume, name, &mut deleted));
    if others.is_empty() {
        return Ok(Some(disk));
    }
    let mut volumes = vec![format!("that of disk {name}")];
    volumes.extend(others.iter().map(|volume| volume.id.to_string()));
    Err(ambiguous(name, &volumes, &deleted))
}

/// The replicated volume with this name. Fails if several volumes of this host have the name.
pub(super) fn replicated(name: &DiskName, options: &VolumeOptions) -> Result<Option<NamedVolume>, ManagerError> {
    let mut found = volumes_named(name, options);
    let mut deleted = DeletedVolumes::new(options);
    found.retain(|volume| !is_replaced(volume, name, &mut deleted));
    found.retain(|volume| !crate::deeds::has_other_name(options, volume.id, name));
    if found.len() <= 1 {
        return Ok(found.pop());
    }
    let all_ids: Vec<String> = found.iter().map(|volume| volume.id.to_string()).collect();
    found.retain(|volume| is_alive(volume, &mut deleted));
    let ids = match found.len() {
        0 => all_ids,
        1 => return Ok(found.pop()),
        _ => found.iter().map(|volume| volume.id.to_string()).collect(),
    };
    Err(ambiguous(name, &ids, &deleted))
}

/// The volume of the site that has this name. `None` also on a host without a site.
pub(super) fn in_site(name: &DiskName, options: &VolumeOptions) -> Result<Option<Uuid>, ManagerError> {
    let Ok(options) = options.clone().with_default_view() else { return Ok(None) };
    let Some(mut store) = options.view.as_ref().and_then(|place| place.site(&options.etcd)) else { return Ok(None) };
    let all = store.views()?.views;
    let mut views: Vec<&View> = all.iter().filter(|view| view.name.as_ref() == Some(name)).collect();
    views.retain(|view| !view.is_kept && !view.is_deleted() && !view.is_unused_successor(&all));
    if views.len() > 1 {
        let ids: Vec<String> = views.iter().map(|view| view.volume.to_string()).collect();
        let ids = ids.join(", ");
        return Err(ManagerError::Usage(format!(
            "{name}: several volumes of the site have that name: give one of {ids}"
        )));
    }
    let Some(view) = views.first() else { return Ok(None) };
    crate::deeds::check_name(&options, view)?;
    Ok(Some(view.volume))
}

/// Whether this host has a disk of this name, and that disk serves another volume than `id`.
pub fn is_name_of_other_volume(name: &str, id: Uuid) -> bool {
    let Ok(name) = name.parse() else { return false };
    let Ok(disk) = DiskFile::read_absolute(&installed::disk_file(&name)) else { return false };
    disk.replicated_id() != Some(id)
}

/// The replicated volumes of this name that are served here, or have a copy here.
fn volumes_named(name: &DiskName, options: &VolumeOptions) -> Vec<NamedVolume> {
    let mut found = BTreeMap::new();
    for copy in copies_named(name, options) {
        found.insert(copy.id, copy);
    }
    for (socket, status) in search(&[SERVED.into()]).served {
        let Some(copies) = status.copies else { continue };
        let Ok(id) = status.device.volume.parse() else { continue };
        // The process knows the present name, and a copy perhaps an earlier one.
        if copies.name.as_ref() == Some(name) {
            found.insert(id, NamedVolume { id, socket: Some(socket), copy: None });
        } else {
            found.remove(&id);
        }
    }
    found.into_values().collect()
}

/// The copies on this node whose records contain this name. Passes over a drive that hangs, if the stored views have the
/// names, too.
fn copies_named(name: &DiskName, options: &VolumeOptions) -> Vec<NamedVolume> {
    let mut copies = copies_in(Path::new(VOLUMES)).unwrap_or_default();
    if let Some(root) = &options.root {
        copies.extend(copies_in(root).unwrap_or_default());
    }
    let mut named = Vec::new();
    let mut hung_drives = Vec::new();
    for (id, dir) in copies {
        let drive = drive_of(&dir);
        if hung_drives.contains(&drive) {
            continue;
        }
        if do_records_hang(&dir) && has_store_of_views(options) {
            log::warn!("the drive of {} does not answer", dir.display());
            hung_drives.push(drive);
            continue;
        }
        if let Ok(Some(view)) = recorded_view(&dir, id)
            && view.name.as_ref() == Some(name)
        {
            named.push(NamedVolume { id, socket: None, copy: Some(dir) });
        }
    }
    named
}

fn has_store_of_views(options: &VolumeOptions) -> bool {
    options.clone().with_default_view().is_ok_and(|options| options.view.is_some())
}

fn is_alive(volume: &NamedVolume, deleted: &mut DeletedVolumes) -> bool {
    volume.socket.is_some() || !(deleted.contains(volume.id) || is_never_created(volume, deleted))
}

/// Whether a copy is from a creation that has stored no view. No copy is in sync in the view that a new copy gets.
fn is_never_created(volume: &NamedVolume, store: &mut DeletedVolumes) -> bool {
    let recorded = volume.copy.as_ref().and_then(|dir| recorded_view(dir, volume.id).ok().flatten());
    let is_empty = recorded.is_some_and(|view| view.in_sync().next().is_none());
    is_empty && matches!(store.read(volume.id), Some(Err(ViewStoreError::NotFound { .. })))
}

/// Whether a restore has taken the name of a volume, which its copies cannot know.
fn is_replaced(volume: &NamedVolume, name: &DiskName, store: &mut DeletedVolumes) -> bool {
    volume.socket.is_none() && store.view_of(volume.id).is_some_and(|view| view.name == Some(lost_name(&view, name)))
}

fn ambiguous(name: &DiskName, volumes: &[String], deleted: &DeletedVolumes) -> ManagerError {
    let advice = match &deleted.failure {
        Some(failure) => format!("name the socket or directory. It is not known which are deleted: {failure}"),
        None => "see `sealblk disk list`".to_owned(),
    };
    ManagerError::Usage(format!(
        "{name}: several volumes of this host have that name ({}): {advice}",
        volumes.join(", ")
    ))
}

/// Asks the host's default store of views which volumes are deleted. It waits only for a moment, and does not ask a
/// store again that has failed.
pub struct DeletedVolumes {
    options: VolumeOptions,
    /// Why the store cannot be reached.
    failure: Option<String>,
}

impl DeletedVolumes {
    /// Uses the store that the defaults in `options` name.
    pub fn new(options: &VolumeOptions) -> DeletedVolumes {
        let cluster = ClusterOptions { timeout: Some(VIEW_PATIENCE), ..ClusterOptions::default() };
        let options = VolumeOptions { cluster, defaults: options.defaults.clone(), ..VolumeOptions::default() };
        DeletedVolumes { options: options.with_default_view().unwrap_or_default(), failure: None }
    }

    /// Whether the store says that a volume is deleted. False if the store cannot tell.
    pub fn contains(&mut self, id: Uuid) -> bool {
        self.view_of(id).is_some_and(|view| view.is_kept || view.is_deleted())
    }

    fn view_of(&mut self, id: Uuid) -> Option<View> {
        self.read(id)?.ok()
    }

    /// The answer of the store. `None` if no store was asked.
    fn read(&mut self, id: Uuid) -> Option<Result<View, ViewStoreError>> {
        if self.failure.is_some() {
            return None;
        }
        let place = self.options.view.as_ref()?;
        let read = place.store(id, &self.options.cluster(), &self.options.etcd).read();
        if let Err(error @ ViewStoreError::Unavailable { .. }) = &read {
            self.failure = Some(error.to_string());
        }
        Some(read)
    }
}

const VIEW_PATIENCE: Duration = Duration::from_secs(3);
