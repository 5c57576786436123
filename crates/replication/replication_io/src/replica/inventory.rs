//! Lists the copies of this node, for upkeep. Every node of the cluster may ask, and no copy is opened.

use std::collections::BTreeMap;
use std::path::Path;

use uuid::Uuid;

use super::ServerState;
use super::drive::{Drive, ask_each};
use super::drive_rot::DriveRot;
use super::examine::records;
use super::refusal_log::Denied;
use super::room::of_node;
use super::trial::{DriveFault, Fault};
use crate::copy::{CopyError, growth};
use crate::measure;
use crate::wire::{FreeSpace, InventoryPage, ListedCopy, PAGE_COPIES_MAX, RefusalCode, Report};
use disk_format::layers::may_be_loss;
use disk_format::node_root::{former_copies_in, former_name};
use disk_format::{Cipher, DamageNotes, LockMode, RecoveryRecord, Store, StoreError, restore_records};
use model::{Checkpoint, DriveId, Member, MemberState};
use tls::PeerNames;

/// Reports the page of copies whose ids follow `after`. A copy on a faulty drive is listed as damaged, so that upkeep of
/// 0.8.0 replaces it on another node.
///
/// Fails if the root is missing or failing, or cannot be read. An empty list would make upkeep rebuild all copies here, and
/// a full one would call them healthy.
pub fn inventory(state: &ServerState, after: Option<Uuid>) -> Result<Report, Denied> {
    state.drives.root.trials.check()?;
    let linked = state.drives.of_copies()?;
    let copies = linked.iter().map(|(&volume, &drive)| ListedCopy {
        volume,
        drive,
        mirror: state.drives.mirrors.stage_of(volume),
        is_displaced: drive.is_root() && state.drives.displaced.has(volume),
        ..ListedCopy::default()
    });
    page_of(state, &linked, copies.collect(), after)
}

/// Reports a page of the former copies on sound drives.
pub fn former_copies(state: &ServerState, after: Option<Uuid>) -> Result<Report, Denied> {
    state.drives.root.trials.check()?;
    let found = ask_each(&state.drives.present(), |drive| former_copies_in(drive.copies.root(), drive.id));
    let mut former: Vec<_> = found.into_values().flatten().flatten().collect();
    former.sort();
    let copies = former.iter().map(|copy| ListedCopy {
        volume: copy.volume,
        drive: copy.drive,
        former: Some(copy.tag),
        ..ListedCopy::default()
    });
    page_of(state, &state.drives.of_copies()?, copies.collect(), after)
}

/// Has the drives fill in one page of `copies`, which are in the order of their ids.
fn page_of(
    state: &ServerState,
    linked: &BTreeMap<Uuid, DriveId>,
    mut copies: Vec<ListedCopy>,
    after: Option<Uuid>,
) -> Result<Report, Denied> {
    copies.retain(|copy| Some(copy.volume) > after);
    let count = copies.len();
    if let Some(last) = copies.get(PAGE_COPIES_MAX - 1).map(|copy| copy.volume) {
        copies.retain(|copy| copy.volume <= last);
    }
    let more = copies.len() < count;
    let listing = Listing { copies: copies.clone(), names: state.tls.current().names.clone() };
    let mut answers = ask_each(&state.drives.present(), move |drive| listing.on(drive));
    let mut drives = state.drives.reports(linked);
    let mut listed = Vec::new();
    for drive in &mut drives {
        let unseen = copies.iter().filter(|copy| copy.drive == drive.id);
        let fault = match answers.remove(&drive.id) {
            Some(Ok(seen)) => {
                listed.extend(seen);
                continue;
            }
            Some(Err(fault)) if drive.id.is_root() => return Err(fault.into()),
            Some(Err(DriveFault { fault, .. })) => fault,
            None => Fault::Hanging,
        };
        drive.fault.get_or_insert(fault.to_string());
        listed.extend(unseen.map(|copy| ListedCopy { is_damaged: true, ..*copy }));
    }
    listed.sort_by_key(|copy| copy.volume);
    let FreeSpace { free_bytes, total_bytes, is_rotting, drives, .. } = of_node(drives);
    Ok(Report::Inventory(InventoryPage {
        free_bytes,
        total_bytes,
        copies: listed,
        more,
        is_rotting,
        drives,
        keeps_records: true,
        root_mark: Some(state.drives.root.mark),
    }))
}

/// The question that each drive gets for a page.
struct Listing {
    copies: Vec<ListedCopy>,
    names: PeerNames,
}

impl Listing {
    fn on(&self, drive: &Drive) -> Result<Vec<ListedCopy>, DriveFault> {
        let mut copies: Vec<ListedCopy> = self.copies.iter().filter(|copy| copy.drive == drive.id).copied().collect();
        for copy in &mut copies {
            let dir = match copy.as_former() {
                Some(former) => drive.copies.root().join(former_name(former)),
                None => drive.copies.dir(copy.volume),
            };
            copy.is_in_use = copy.former.is_none() && drive.copies.has_user(copy.volume);
            if copy.former.is_none() {
                restore_records(&dir);
            }
            copy.record = RecoveryRecord::file(&dir).read().map(|record| record.tag());
            // The holder of a copy may have been in the middle of a change.
            let mut inspect = || inspect(&dir, &self.names, &drive.rot, copy);
            if let Err(denied) = inspect().or_else(|_| inspect()) {
                copy.is_damaged = is_damage(&denied, copy);
                copy.lacks_files = !copy.is_damaged && is_damage(&denied, &ListedCopy { is_in_use: false, ..*copy });
                // A copy with a position and without damage counts as good.
                copy.position.take_if(|_| !copy.is_damaged);
            }
            if copy.is_in_use
                && let Some(replica) = drive.copies.connected(copy.volume)
            {
                copy.lacks_files |= replica.copy().has_unlinked_files();
            }
        }
        // This comes last: without its drive, each copy has looked damaged.
        drive.measure(&drive.open()?);
        Ok(copies)
    }
}

/// Checks the records of the copy in `dir`, and fills in its size, its age and its position. `rot` learns what
/// the records say of the drive.
fn inspect(dir: &Path, names: &PeerNames, rot: &DriveRot, copy: &mut ListedCopy) -> Result<(), Denied> {
    // The position of a copy that does not open still tells what that copy is worth.
    let recorded = inspect_records(dir, names, rot, copy);
    let store = Store::open(dir, LockMode::Inspect)?;
    copy.is_unencrypted = store.superblock().cipher == Cipher::None;
    copy.is_named_writer = store.superblock().writers.iter().any(|writer| names.has(writer));
    copy.made_s = measure::made_s(dir).unwrap_or(0);
    copy.damage_notes = DamageNotes::read(dir).count;
    copy.written_ns = store.last_write().and_then(measure::nanoseconds);
    copy.bytes = store.allocated_bytes()?;
    store.check_layers()?;
    growth::check_uncut(&store)?;
    recorded
}

fn inspect_records(dir: &Path, names: &PeerNames, rot: &DriveRot, copy: &mut ListedCopy) -> Result<(), Denied> {
    let records = records(dir, copy.volume)?;
    rot.learn_from(dir, &records.view, names);
    copy.position = Some(records.position());
    copy.noted_s = records.noted_s;
    let is_added = |member: &Member| names.has(member.node.as_str()) && member.state == MemberState::Added;
    copy.is_unfinished = records.checkpoint == Checkpoint::default() && records.view.members.iter().any(is_added);
    Ok(())
}

/// Whether an error shows that a copy will not open again. Other errors may pass, such as a lack of file descriptors.
fn is_damage(denied: &Denied, copy: &ListedCopy) -> bool {
    match denied {
        Denied::Copy(CopyError::Store(StoreError::Io { source, .. })) => may_be_loss(source) && !copy.is_in_use,
        _ if denied.code() != RefusalCode::Damaged => false,
        // No holder writes this record anew, or notices its damage.
        Denied::Copy(CopyError::Store(StoreError::Superblock { .. })) => true,
        // A writer changes a copy's files at any time, and gives the copy up by a probe.
        _ => !copy.is_in_use,
    }
}
