//! Opens the copy on this node, which another process of the node may have open.
//!
//! The replica has it open for a writer on another node, and closes it when it is asked. Another `sealblk serve` gives
//! it up while its virtual machine does not run, as when a machine moves from one QEMU to another on the same host.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use uuid::Uuid;

use super::AttachError;
use crate::copy::{CopyError, OpenCopy};
use crate::drive_reads::await_read;
use crate::own_drive::{OwnDrive, await_thaw};
use admin::client::{release, release_writer, replica_status};
use admin::messages::{ChangeResult, Released, Successor};
use block_io::EngineKind;
use disk_format::node_root::{in_root, on_drive};
use disk_format::{LockMode, Store, StoreError};
use model::{Incarnation, NodeName, View};
use replication::region::Completeness;

/// The copy on this node, as a claim has found it.
pub enum OwnCopy {
    Open(Arc<OpenCopy>),
    /// The drive of the copy in this folder hangs, and the writer opens the copy when the drive answers. It must not ask the
    /// replica, which would end this process if a hanging thread has the copy's lock.
    Hanging(PathBuf),
}

impl OwnCopy {
    pub(super) fn dir(&self) -> &Path {
        match self {
            OwnCopy::Open(copy) => copy.dir(),
            OwnCopy::Hanging(dir) => dir,
        }
    }

    pub(super) fn opened(&self) -> Option<&Arc<OpenCopy>> {
        match self {
            OwnCopy::Open(copy) => Some(copy),
            OwnCopy::Hanging(_) => None,
        }
    }
}

/// Opens the copy of `node` in `dir` for a claim of `view`, and extends it to the view's size. It waits for a drive that
/// hangs only if no other copy is in sync.
///
/// With `successor`, a local writer gives the copy up even if its virtual machine is running.
pub fn take_copy(
    dir: &Path,
    kind: Option<EngineKind>,
    successor: Option<Successor>,
    view: &View,
    node: &NodeName,
) -> Result<OwnCopy, AttachError> {
    let own = view.present().find(|member| member.node == *node);
    let completeness = own.map(|member| Completeness::of(member.state)).unwrap_or_default();
    if !view.is_in_sync_beside(node) {
        return take_for(view, dir, kind, successor, completeness).map(OwnCopy::Open);
    }
    let drive = OwnDrive::of(dir);
    let view = view.clone();
    // Only a drive that has answered gets the work, so that a claim of long ago takes the copy from no other process.
    let answered = drive.run(|dir| {
        await_read(dir);
        await_thaw(dir);
    });
    match answered.and_then(|()| drive.run(move |dir| take_for(&view, dir, kind, successor, completeness))) {
        Ok(taken) => taken.map(OwnCopy::Open),
        Err(hangs) => {
            log::warn!("serving from the other copies, as {hangs}");
            Ok(OwnCopy::Hanging(dir.to_owned()))
        }
    }
}

fn take_for(
    view: &View,
    dir: &Path,
    kind: Option<EngineKind>,
    successor: Option<Successor>,
    completeness: Completeness,
) -> Result<Arc<OpenCopy>, AttachError> {
    let copy = take(dir, kind, successor)?;
    let found = copy.superblock().id;
    if found != view.volume {
        return Err(AttachError::OtherVolume { expected: view.volume, found });
    }
    if copy.extent_bytes() >= view.size_bytes {
        return Ok(copy);
    }
    copy.lengthen(view.size_bytes, completeness).map_err(AttachError::Lengthen)?;
    take(dir, kind, None)
}

/// Opens the copy in `dir`, after asking a local process that has it open to give it up.
fn take(dir: &Path, kind: Option<EngineKind>, successor: Option<Successor>) -> Result<Arc<OpenCopy>, AttachError> {
    let opened = open_present(dir, kind, None);
    let Err(CopyError::Store(StoreError::InUse { .. })) = opened else { return Ok(opened?) };
    let volume = Store::open(dir, LockMode::Inspect).map_err(CopyError::Store)?.superblock().id;
    let failed = |source| AttachError::Release { dir: dir.to_owned(), source };
    let incarnation = match release_writer(dir, volume, successor).map_err(failed)? {
        Some(Released { outcome: ChangeResult::Done, incarnation }) => incarnation,
        Some(Released { outcome: ChangeResult::Failed { reason }, .. }) => {
            return Err(failed(std::io::Error::other(reason)));
        }
        None => release_by_replica(dir, volume).map_err(failed)?,
    };
    Ok(open_present(dir, kind, incarnation)?)
}

/// Opens the copy in `dir` for a writer that is serving. The volume may have grown to `size_bytes` while the drive hung.
pub(super) fn reopen(dir: &Path, kind: Option<EngineKind>, size_bytes: u64) -> Result<Arc<OpenCopy>, CopyError> {
    OwnDrive::of(dir).await_overdue_work();
    await_read(dir);
    let copy = take_if_idle(dir, kind)?;
    if copy.extent_bytes() >= size_bytes {
        return Ok(copy);
    }
    copy.lengthen(size_bytes, Completeness::Unknown)?;
    take_if_idle(dir, kind)
}

/// Opens the copy in `dir`, unless another writer uses it. The replica may have made the copy anew, and have it open.
fn take_if_idle(dir: &Path, kind: Option<EngineKind>) -> Result<Arc<OpenCopy>, CopyError> {
    let opened = open_present(dir, kind, None);
    let Err(CopyError::Store(StoreError::InUse { .. })) = opened else { return opened };
    let volume = Store::open(dir, LockMode::Inspect)?.superblock().id;
    let status = replica_status(&root_of(dir)).ok().flatten();
    let is_idle =
        status.is_some_and(|status| status.copies.iter().any(|copy| copy.volume == volume && copy.connections == 0));
    if is_idle && release_by_replica(dir, volume).is_ok() { open_present(dir, kind, None) } else { opened }
}

/// Opens the node's present copy, by its path [on its drive](on_drive).
fn open_present(
    dir: &Path,
    kind: Option<EngineKind>,
    incarnation: Option<Incarnation>,
) -> Result<Arc<OpenCopy>, CopyError> {
    let path = on_drive(dir)?;
    let copy = OpenCopy::open_in(&path, kind, incarnation)?;
    // The replica may have made the copy anew before this process had the lock.
    if on_drive(dir)? == path { Ok(copy) } else { Err(StoreError::InUse { path }.into()) }
}

fn release_by_replica(dir: &Path, volume: Uuid) -> std::io::Result<Option<Incarnation>> {
    release(&root_of(dir), volume)
}

/// The root of the replica that has the copy in `dir`.
fn root_of(dir: &Path) -> PathBuf {
    let copy = in_root(&dir.canonicalize().unwrap_or_default());
    copy.parent().map(Path::to_owned).unwrap_or_default()
}
