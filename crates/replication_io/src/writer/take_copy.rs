//! Opens the copy on this node, which another process of the node may have open.
//!
//! The replica has it open for a writer on another node, and closes it when it is asked. Another `sealblk serve` gives
//! it up while its virtual machine does not run, as when a machine moves from one QEMU to another on the same host.

use std::path::Path;
use std::sync::Arc;

use super::AttachError;
use crate::copy::{CopyError, OpenCopy};
use admin::client::{release, release_writer};
use admin::messages::{ChangeResult, Released, Successor};
use block_io::EngineKind;
use disk_format::{LockMode, Store, StoreError};

/// Opens the copy in `dir`, after asking a local process that has it open to give it up.
///
/// With `successor`, a local writer gives it up even if its virtual machine is running.
pub fn take_copy(
    dir: &Path,
    kind: Option<EngineKind>,
    successor: Option<Successor>,
) -> Result<Arc<OpenCopy>, AttachError> {
    let opened = OpenCopy::open(dir, kind);
    let Err(CopyError::Store(StoreError::InUse { .. })) = opened else { return Ok(opened?) };
    let volume = Store::open(dir, LockMode::Inspect).map_err(CopyError::Store)?.superblock().id;
    let failed = |source| AttachError::Release { dir: dir.to_owned(), source };
    let incarnation = match release_writer(dir, volume, successor).map_err(failed)? {
        Some(Released { outcome: ChangeResult::Done, incarnation }) => incarnation,
        Some(Released { outcome: ChangeResult::Failed { reason }, .. }) => {
            return Err(failed(std::io::Error::other(reason)));
        }
        None => {
            let root = dir.canonicalize().ok().and_then(|dir| dir.parent().map(Path::to_owned));
            release(&root.unwrap_or_default(), volume).map_err(failed)?
        }
    };
    Ok(OpenCopy::open_in(dir, kind, incarnation)?)
}
