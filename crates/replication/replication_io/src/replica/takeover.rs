//! Takes a copy from the process of this node that holds it, for a writer that has replaced that process.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::fence;
use super::refusal_log::Denied;
use crate::copy::{CopyError, OpenCopy};
use admin::client::release_writer;
use admin::messages::{ChangeResult, Released, Successor};
use block_io::EngineKind;
use disk_format::{LockHolder, LockMode, RegionTableFile, Store, StoreError};
use model::{NodeName, ViewNumber};
use process::wait;
use replication::replica::Refusal;

/// A writer's request for a copy, after authentication.
#[derive(Clone, Copy, Debug)]
pub struct WriterRequest<'a> {
    /// The volume.
    pub volume: Uuid,
    /// The writer's node.
    pub node: &'a NodeName,
    /// The writer's view.
    pub view: ViewNumber,
    /// True if the writer has proved that it has the volume's key. Only then is another process ended for it.
    pub has_key: bool,
}

/// Opens the copy in `dir`. If a local process holds it, asks that process to give it up, and fences it as a last resort.
pub fn open(dir: &Path, engine: Option<EngineKind>, claim: WriterRequest<'_>) -> Result<Arc<OpenCopy>, Denied> {
    let mut opened = OpenCopy::open(dir, engine);
    let began = Instant::now();
    while is_in_use(&opened) && claim.view > peek_accepted(dir, claim.volume)? {
        let given_up = ask_for(claim, dir);
        if given_up.is_none() {
            // It may be closing the copy already, and not listen any more.
            if began.elapsed() > CLOSING_TIMEOUT && !(claim.has_key && is_new(dir)) {
                break;
            }
            wait::pause(NEW_STEP);
        }
        opened = OpenCopy::open_in(dir, engine, given_up.and_then(|released| released.incarnation));
    }
    if is_in_use(&opened) {
        fence(claim, dir)?;
        opened = OpenCopy::open(dir, engine);
    }
    Ok(opened?)
}

/// Asks the process that holds a copy to give it up. Returns `None` if it keeps the copy.
///
/// It agrees if its virtual machine is not running, or if the request proves that it was replaced.
fn ask_for(claim: WriterRequest<'_>, dir: &Path) -> Option<Released> {
    let successor = if claim.has_key { Some(Successor { node: claim.node.clone(), view: claim.view }) } else { None };
    match release_writer(dir, claim.volume, successor) {
        Ok(Some(released)) if released.outcome == ChangeResult::Done => Some(released),
        _ => None,
    }
}

/// Ends the process that holds a copy, if the claim proves that it was replaced.
fn fence(claim: WriterRequest<'_>, dir: &Path) -> Result<(), Denied> {
    let accepted = peek_accepted(dir, claim.volume)?;
    if claim.view <= accepted || !claim.has_key {
        let holder = live_holder(dir);
        return Err(held(claim.view, accepted, holder.map(|holder| holder.pid())));
    }
    Ok(fence::end_holder(&Store::open(dir, LockMode::Inspect)?)?)
}

/// The refusal for a writer in `view` while another process holds the copy: it was replaced, or has to try again later.
pub fn held(view: ViewNumber, accepted: ViewNumber, pid: Option<u32>) -> Denied {
    if view < accepted { Refusal::Superseded(accepted).into() } else { Denied::InUse { pid } }
}

/// The running process that is recorded as the holder of the copy in `dir`, if any.
pub fn live_holder(dir: &Path) -> Option<LockHolder> {
    match LockHolder::read(dir) {
        Ok(Some(holder)) if holder.is_alive() => Some(holder),
        _ => None,
    }
}

fn is_in_use(opened: &Result<Arc<OpenCopy>, CopyError>) -> bool {
    matches!(opened, Err(CopyError::Store(StoreError::InUse { .. })))
}

/// Returns true if the process that holds a copy has only just taken it.
///
/// It may be about to claim the volume in a higher view than that of the writer which asks for the copy, and looks like
/// a replaced writer until then.
fn is_new(dir: &Path) -> bool {
    let Some(holder) = live_holder(dir) else { return false };
    holder.held_for().is_some_and(|time| time < CLAIM_TIMEOUT)
}

/// Reads the view number that a copy has accepted, without taking its lock.
pub fn peek_accepted(dir: &Path, volume: Uuid) -> Result<ViewNumber, Denied> {
    RegionTableFile::peek_accepted(dir, volume).map(ViewNumber).map_err(|error| Denied::Copy(error.into()))
}

/// Time for a process to claim the volume after it has taken the copy.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for a process that was replaced to close its copy by itself.
pub const CLOSING_TIMEOUT: Duration = Duration::from_secs(1);
pub const NEW_STEP: Duration = Duration::from_millis(5);
