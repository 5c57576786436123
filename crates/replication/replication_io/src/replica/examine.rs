//! Reads the records of a copy, by which an operator finds out whether the stored view of the volume is the newest one.
//!
//! Every node of the cluster may ask, also without the volume's key, since an operator who restores views has no keys.
//! The answer names the members and the last writer, and says nothing about the content. The copy is not opened, so a
//! process that holds it is not disturbed.

use std::path::Path;
use std::time::Instant;

use uuid::Uuid;

use super::ServerState;
use super::drive::Drive;
use super::refusal_log::Denied;
use crate::copy::{CopyError, recorded_view};
use crate::growth_check::needs_larger_regions;
use crate::wire::Report;
use disk_format::{LockMode, RegionTableFile, Store};
use model::{Checkpoint, Incarnation, MemberState, View, ViewNumber};
use replication::message::Examination;
use replication::presence::Presence;

/// Reads the records of a copy, and what the copy knows of its writer. Fails if there is no copy, or its records are
/// unreadable.
pub fn examine(state: &ServerState, drive: &Drive, volume: Uuid) -> Result<Report, Denied> {
    drive.trials.check_presence()?;
    let dir = &drive.copies.dir(volume);
    if !dir.is_dir() {
        return Err(Denied::NoSuchVolume { volume });
    }
    let mut examination = records(dir, volume)?;
    let sealed = sealed_incarnation(state, dir, &examination.view);
    examination.intact = sealed.or(drive.copies.intact_incarnation(volume));
    examination.merged_for_bytes = merged_size(dir, &examination.view);
    let is_foreign = state.refusals.has_foreign_writer(volume, Instant::now());
    let presence = if is_foreign { Presence::FOREIGN } else { drive.copies.presence(volume) };
    Ok(Report::Examined { examination, presence })
}

/// The length of a copy that was extended to larger regions than those of its `view`.
fn merged_size(dir: &Path, view: &View) -> Option<u64> {
    let extent_bytes = Store::open(dir, LockMode::Inspect).and_then(|store| store.extent_bytes()).ok()?;
    needs_larger_regions(view.size_bytes, extent_bytes).then_some(extent_bytes)
}

/// The incarnation in which a writer on this node has had the copy, if the copy has kept its cache since.
fn sealed_incarnation(state: &ServerState, dir: &Path, view: &View) -> Option<Incarnation> {
    let configs = state.tls.current();
    // A replica of 0.9.0 leaves the seal in place when a writer on another node follows.
    let writer = view.writer.as_ref().filter(|writer| configs.names.has(writer.node.as_str()))?;
    let own = view.present().find(|member| member.node == writer.node)?;
    let MemberState::InSync(incarnation) = own.state else { return None };
    RegionTableFile::is_sealed(dir).then_some(incarnation)
}

/// Reads the records of the copy in `dir`.
pub fn records(dir: &Path, volume: Uuid) -> Result<Examination, Denied> {
    let accepted = ViewNumber(RegionTableFile::peek_accepted(dir, volume).map_err(CopyError::from)?);
    let peeked = RegionTableFile::peek(dir, volume).map_err(CopyError::from)?;
    // Read the view after the table, because a view is recorded before the table accepts it.
    let (Some(table), Some(view)) = (peeked, recorded_view(dir, volume)?) else {
        let recorded = ViewNumber::NONE;
        return Err(CopyError::ViewLost { dir: dir.to_owned(), accepted, recorded }.into());
    };
    if view.number < accepted {
        return Err(CopyError::ViewLost { dir: dir.to_owned(), accepted, recorded: view.number }.into());
    }
    Ok(Examination {
        view: Box::new(view),
        checkpoint: Checkpoint(table.checkpoint),
        noted_s: table.noted_s,
        open_regions: table.open_regions,
        intact: None,
        merged_for_bytes: None,
    })
}
