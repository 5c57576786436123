//! Lists the copies of this node, for upkeep. Every node of the cluster may ask, and no copy is opened.

use std::path::Path;

use uuid::Uuid;

use super::ServerState;
use super::drive_rot::DriveRot;
use super::examine::records;
use super::leftover::copies_in;
use super::refusal_log::Denied;
use crate::measure;
use crate::wire::{FreeSpace, InventoryPage, ListedCopy, PAGE_COPIES_MAX, RefusalCode, Report};
use disk_format::{DamageNotes, LockMode, Store, StoreError};
use model::{Checkpoint, Member, MemberState};
use tls::PeerNames;

/// Reports the page of copies whose ids follow `after`.
///
/// Fails if the drive is missing or failing, or the folder cannot be read. An empty list would make upkeep rebuild all
/// copies here, and a full one would call them healthy.
pub fn inventory(state: &ServerState, after: Option<Uuid>) -> Result<Report, Denied> {
    state.drive.check()?;
    let copies = &state.copies;
    let names = &state.tls.current().names;
    let root = copies.root();
    let unread = |source| StoreError::Io { action: "list", path: root.to_owned(), source };
    let mut found = copies_in(root).map_err(unread)?;
    found.retain(|(volume, _)| Some(*volume) > after);
    let more = found.len() > PAGE_COPIES_MAX;
    found.truncate(PAGE_COPIES_MAX);

    let FreeSpace { free_bytes, total_bytes, .. } = measure::file_system(root)?;
    let mut page = InventoryPage { free_bytes, total_bytes, more, ..InventoryPage::default() };
    for (volume, dir) in found {
        let mut copy = ListedCopy { volume, is_in_use: copies.has_user(volume), ..ListedCopy::default() };
        if let Err(denied) = inspect(&dir, names, &state.drive.rot, &mut copy) {
            // Other errors may pass, such as a lack of file descriptors. A writer changes a copy's files at any time.
            copy.is_damaged = denied.code() == RefusalCode::Damaged && !copy.is_in_use;
        }
        page.copies.push(copy);
    }
    page.is_rotting = state.drive.rot.is_rotting();
    Ok(Report::Inventory(page))
}

/// Checks the records of the copy in `dir`, and fills in its size, its age and its position. `rot` learns what
/// the records say of the drive.
fn inspect(dir: &Path, names: &PeerNames, rot: &DriveRot, copy: &mut ListedCopy) -> Result<(), Denied> {
    let store = Store::open(dir, LockMode::Inspect)?;
    copy.bytes = store.allocated_bytes()?;
    copy.made_s = measure::made_s(dir).unwrap_or(0);
    copy.damage_notes = DamageNotes::read(dir).count;
    copy.written_ns = store.last_write().and_then(measure::nanoseconds);
    let records = records(dir, copy.volume)?;
    rot.learn_from(dir, &records.view, names);
    copy.position = Some(records.position());
    let is_added = |member: &Member| names.has(member.node.as_str()) && member.state == MemberState::Added;
    copy.is_unfinished = records.checkpoint == Checkpoint::default() && records.view.members.iter().any(is_added);
    Ok(())
}
