//! Deletes the volume of a handle, in two steps, so that the caller can ask the user in between.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::catalog::{Catalog, FolderCatalog, Key, ViewCatalog};
use crate::copies::delete::{Deletion, outdated};
pub use crate::delete::Deleted;
use crate::delete::delete_volume;
use crate::site::hosts::HostSite;
use crate::{Handle, Kind, ManagerError, Replicated, wrapped_keys};
use disk_format::{Cipher, LockMode, Store, StoreError, Superblock};
use model::NodeName;
use tls::Configs;

/// Whether the key of a replicated volume is available. Replicas delete their copies only for a process that has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyUse {
    /// The key is loaded from the source that the handle's options or the `Volume` object name.
    Load,
    /// The key is lost. The volume is deleted, and its copies are left to `sealblk replica clean`.
    Lost,
}

/// A deletion that has passed its checks, and has changed nothing yet.
pub struct Prepared<'a> {
    volume: &'a Handle,
    catalog: Box<dyn Catalog + 'a>,
    /// Names the volume in messages.
    pub label: String,
    /// What the deletion destroys. `None` if an earlier deletion has begun, and is only to be finished.
    pub summary: Option<Summary>,
    /// A warning for the case that the volume stays for its clones.
    warning_if_kept: Option<String>,
}

/// A description of a volume, for the question before its deletion.
pub struct Summary {
    /// `None` if no copy answers.
    pub superblock: Option<Superblock>,
    pub snapshots: usize,
    pub data: Data,
}

/// Where the data of a volume is.
pub enum Data {
    /// In its folder, or on a block device, whose content stays.
    Local { allocated_bytes: u64, device: Option<PathBuf> },
    /// The folder has lost its data file or its device.
    Missing(StoreError),
    /// On these nodes.
    Copies(Vec<NodeName>),
}

/// Deletes a volume without a question.
pub fn delete(volume: &Handle) -> Result<Deleted, ManagerError> {
    prepare(volume, KeyUse::Load)?.carry_out()
}

/// Checks that a volume can be deleted, and describes it.
pub fn prepare(volume: &Handle, key_use: KeyUse) -> Result<Prepared<'_>, ManagerError> {
    match volume.kind()? {
        Kind::Folder(_) if key_use == KeyUse::Lost => {
            Err(ManagerError::Usage("--without-key is only for a replicated volume: leave it out".to_owned()))
        }
        Kind::Folder(dir) => prepare_folder(volume, dir),
        Kind::OneCopy(dir) => Err(ManagerError::OneCopy { dir: dir.clone() }),
        Kind::Copies(replicated) => prepare_copies(volume, replicated, key_use),
    }
}

impl Prepared<'_> {
    /// Deletes the volume. A replicated volume is deleted only if no process has used it since it was prepared.
    pub fn carry_out(mut self) -> Result<Deleted, ManagerError> {
        let deleted = delete_volume(&mut *self.catalog);
        // A deletion that leaves copies behind has destroyed the volume, too.
        if matches!(deleted, Ok(_) | Err(ManagerError::CopiesLeft { .. })) {
            wrapped_keys::remove_of_destroyed_or_warn(self.volume);
        }
        let deleted = deleted?;
        if let Deleted::Kept { .. } = deleted
            && let Some(warning) = self.warning_if_kept
        {
            log::warn!("{warning}");
        }
        Ok(deleted)
    }
}

fn prepare_folder<'a>(volume: &'a Handle, dir: &Path) -> Result<Prepared<'a>, ManagerError> {
    let summary = if disk_format::is_interrupted(dir) { None } else { Some(summary_of_folder(dir)?) };
    let mut catalog = FolderCatalog::new(dir);
    // From now on the catalog leaves another volume in this folder alone.
    catalog.record()?;
    Ok(Prepared {
        volume,
        catalog: Box::new(catalog),
        label: dir.display().to_string(),
        summary,
        warning_if_kept: None,
    })
}

fn summary_of_folder(dir: &Path) -> Result<Summary, ManagerError> {
    match Store::open(dir, LockMode::Inspect) {
        Ok(store) => Ok(Summary {
            superblock: Some(store.superblock().clone()),
            snapshots: store.layers()?.snapshots().len(),
            data: Data::Local { allocated_bytes: store.allocated_bytes()?, device: store.device() },
        }),
        Err(
            error @ (StoreError::NoData { .. }
            | StoreError::OtherDevice { .. }
            | StoreError::UnidentifiedDevice { .. }
            | StoreError::DataTooShort { .. }),
        ) => Ok(Summary {
            superblock: Some(disk_format::read_superblock(dir)?),
            snapshots: 0,
            data: Data::Missing(error),
        }),
        Err(error) => Err(error.into()),
    }
}

fn prepare_copies<'a>(
    volume: &'a Handle,
    replicated: &Replicated,
    key_use: KeyUse,
) -> Result<Prepared<'a>, ManagerError> {
    let host = replicated.host()?;
    let mut store = replicated.store();
    let mut deletion = Deletion::begin(store.read()?, &mut *store, host.tls.current(), TIME_EACH)?;
    if !deletion.stored.is_deleted() {
        check_has_not_moved(replicated, &deletion, &host.tls.current())?;
    }
    let mut key = Key::Absent;
    if key_use == KeyUse::Load {
        key = load_key(volume, replicated, deletion.superblock.as_ref())?;
        deletion.unlock(key.get())?;
    }

    let summary = if deletion.stored.is_deleted() { None } else { Some(summary_of_copies(&deletion)) };
    let warning_if_kept = warning_of_lost_copies(&deletion);
    let mut views = ViewCatalog::new(replicated.views(), host, key);
    views.resume(deletion);
    Ok(Prepared {
        volume,
        catalog: replicated.catalog(views),
        label: format!("volume {}", replicated.id),
        summary,
        warning_if_kept,
    })
}

/// Fails if another node of a site of hosts shows a later copy than the members do. That copy may have snapshots and clones.
fn check_has_not_moved(replicated: &Replicated, deletion: &Deletion, configs: &Configs) -> Result<(), ManagerError> {
    let Ok(mut store) = HostSite::open(replicated.options()) else { return Ok(()) };
    let mut site = store.read()?.site;
    site.nodes.retain(|node, _| deletion.stored.member_on(node).is_none());
    site.survey(configs);
    if site.nodes_contradicting(&deletion.last_view()).next().is_none() {
        return Ok(());
    }
    Err(outdated(&deletion.stored, &mut *replicated.store()))
}

/// Loads the key, unless the copies say that the volume has none.
fn load_key<'a>(
    volume: &'a Handle,
    replicated: &Replicated,
    found: Option<&Superblock>,
) -> Result<Key<'a>, ManagerError> {
    if found.is_some_and(|found| found.cipher == Cipher::None) {
        return Ok(Key::Absent);
    }
    let is_given = replicated.options().key.source.is_some();
    if !is_given {
        if let Some(key) = replicated.key_of_retired()? {
            return Ok(Key::Owned(key));
        }
        if found.is_some() && replicated.object().is_none() {
            let what = "the volume is encrypted: give --key, or --without-key if it is lost";
            return Err(ManagerError::Usage(what.to_owned()));
        }
    }
    Ok(Key::or_absent(volume.key()?))
}

fn summary_of_copies(deletion: &Deletion) -> Summary {
    let view = &deletion.stored;
    let mut superblock = deletion.superblock.clone();
    // The superblock of a copy has the size with which the volume began.
    if let Some(superblock) = &mut superblock {
        superblock.size_bytes = view.clone().sized(superblock.size_bytes).size_bytes;
    }
    let nodes = view.present().map(|member| member.node.clone()).collect();
    Summary { superblock, snapshots: view.committed_snapshots().count(), data: Data::Copies(nodes) }
}

fn warning_of_lost_copies(deletion: &Deletion) -> Option<String> {
    let in_sync = deletion.stored.in_sync().count();
    let copies = deletion.stored.present().count();
    if in_sync == copies {
        return None;
    }
    Some(format!(
        "only {in_sync} of its {copies} copies are in sync, and those of a deleted volume do not catch up: run \
         `sealblk disk fill` for its clones"
    ))
}

/// How long a node may take to answer.
const TIME_EACH: Duration = Duration::from_secs(20);
