//! Opens the copy on this node, which another process of the node may have open.
//!
//! The replica has it open for a writer on another node, and closes it when it is asked. Another `sealblk serve` gives
//! it up while its virtual machine does not run, as when a machine moves from one QEMU to another on the same host.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use uuid::Uuid;

use super::AttachError;
use crate::copy::{CopyError, OpenCopy};
use admin::client::{release, release_writer, replica_status};
use admin::messages::{ChangeResult, Released, Successor};
use block_io::EngineKind;
use disk_format::node_root::{in_root, on_drive};
use disk_format::{LockMode, Store, StoreError};
use model::Incarnation;

/// Opens the copy in `dir`, after asking a local process that has it open to give it up.
///
/// With `successor`, a local writer gives it up even if its virtual machine is running.
pub fn take_copy(
    dir: &Path,
    kind: Option<EngineKind>,
    successor: Option<Successor>,
) -> Result<Arc<OpenCopy>, AttachError> {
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

/// Opens the copy in `dir` for a writer that has had it before. The replica may have made the copy anew, and have it open.
pub(super) fn reopen(dir: &Path, kind: Option<EngineKind>) -> Result<Arc<OpenCopy>, CopyError> {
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
