//! Notices copies that stay out of sync although their nodes answer, and drives that stay full.

use std::collections::HashMap;
use std::time::Duration;

use uuid::Uuid;

use crate::drives::{DriveKey, all_drives};
use crate::needs::{Activity, Case};
use crate::{Cause, Condition, Outlook};
use manager::site::{Site, is_full};
use model::{Checkpoint, NodeName};
use replication_io::wire::ListedCopy;

/// What the planner remembers of copies that are behind, and of full drives.
#[derive(Clone, Debug, Default)]
pub(crate) struct Stalls {
    resyncs: HashMap<CopyId, Resync>,
    full_since: HashMap<DriveKey, Duration>,
    last_round: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct CopyId {
    volume: Uuid,
    node: NodeName,
}

/// The progress of one copy.
#[derive(Clone, Copy, Debug)]
struct Resync {
    /// The copy as its node has listed it last.
    listed: ListedCopy,
    /// For how long the copy has had its turn since its last progress.
    stalled_for: Duration,
    /// False while the volume waits for something else than this copy.
    has_turn: bool,
}

impl Stalls {
    /// Marks the copies that have made no progress for the `delay`, and the rebuilds that are filling their nodes.
    pub fn mark(&mut self, cases: &mut [Case<'_>], now: Duration, delay: Duration) {
        let passed = now.saturating_sub(self.last_round);
        self.last_round = now;
        let earlier = std::mem::take(&mut self.resyncs);
        for case in cases.iter_mut().filter(|case| case.health.count().in_sync > 0) {
            let behind: Vec<NodeName> = case.health.nodes_with(Condition::Behind).cloned().collect();
            for node in behind {
                let id = CopyId { volume: case.view().volume, node };
                let Some(&listed) = case.site.listed(&id.node, id.volume) else { continue };
                let is_full = case.drive_on(&id.node).is_some_and(is_full);
                let stalled_for = match earlier.get(&id) {
                    Some(before) if !is_full && has_progressed(&before.listed, &listed) => Duration::ZERO,
                    Some(before) if before.has_turn => before.stalled_for + passed,
                    Some(before) => before.stalled_for,
                    None => Duration::ZERO,
                };
                let limit = if is_full { delay } else { delay.max(STALL_TIME_MIN) };
                if stalled_for >= limit || fills_its_node(case, &id.node, &listed) {
                    case.stalled.push(id.node.clone());
                    case.health.causes.entry(id.node.clone()).or_insert(Cause::Stalled);
                } else if !listed.is_in_use && matches!(case.activity(), Activity::Served(_)) {
                    case.health.causes.entry(id.node.clone()).or_insert(Cause::Unconnected);
                }
                self.resyncs.insert(id, Resync { listed, stalled_for, has_turn: false });
            }
        }
    }

    /// Notes whether the resyncs of a volume have their turn until the next round, by the volume's outlook.
    pub fn note_turn(&mut self, case: &Case<'_>) {
        let has_turn = matches!(case.health.outlook, Some(Outlook::Repairing | Outlook::Stuck | Outlook::Failing(_)));
        for node in case.health.nodes_with(Condition::Behind) {
            if let Some(resync) = self.resyncs.get_mut(&CopyId { volume: case.view().volume, node: node.clone() }) {
                resync.has_turn = has_turn;
            }
        }
    }

    /// Chooses a copy to move off each drive that has been full for the `delay`, and adds it to `pressed`. A full copy
    /// stays in sync while the guest cannot write without it, so no resync shows that the guest waits.
    pub fn relieve_full_nodes(
        &mut self,
        site: &Site,
        cases: &[Case<'_>],
        delay: Duration,
        pressed: &mut HashMap<Uuid, Vec<NodeName>>,
    ) {
        let earlier = std::mem::take(&mut self.full_since);
        for (key, _) in all_drives(site).filter(|(_, drive)| is_full(drive)) {
            let name = &key.node;
            let on_drive = || cases.iter().filter(|case| case.is_on(&key));
            // One copy moves at a time, as that may make room for all others.
            if on_drive().any(|case| case.view().replacement_of(name).is_some() || case.stalled.contains(name)) {
                continue;
            }
            let since = earlier.get(&key).copied().unwrap_or(self.last_round);
            self.full_since.insert(key.clone(), since);
            // A pressed copy goes to any node. A renewal keeps the spread, and is worth the wait for the other copies.
            let waiting = on_drive().filter(|case| waits_for_room_on(case, name) && !case.is_renewable(name));
            if self.last_round - since >= delay
                && let Some(smallest) = waiting.min_by_key(|case| (case.copy_bytes(), case.view().volume))
            {
                pressed.entry(smallest.view().volume).or_default().push(name.clone());
            }
        }
    }
}

/// Whether a copy has grown, or was written within one attempt. Each attempt of a resync begins a view.
fn has_progressed(before: &ListedCopy, now: &ListedCopy) -> bool {
    let accepted = |copy: &ListedCopy| copy.position.map(|position| position.shown.accepted);
    let was_written = match now.written_ns {
        Some(_) => now.written_ns != before.written_ns,
        // A block device keeps no such time, and a replica of 0.7 does not tell it.
        None => now.is_in_use && before.is_in_use,
    };
    now.bytes > before.bytes || (was_written && accepted(now) == accepted(before))
}

/// Whether a copy is being built from nothing, and takes the room that the node's guests need.
fn fills_its_node(case: &Case<'_>, node: &NodeName, listed: &ListedCopy) -> bool {
    let is_new_member = case.view().replacement_of(node).is_some_and(|pair| pair.new == *node);
    let was_never_complete = listed.position.is_some_and(|position| position.checkpoint == Checkpoint::default());
    (is_new_member || was_never_complete) && case.is_on_full_drive(node)
}

/// Whether a served volume has too few copies with room for a write, and one of its full copies is on `node`.
pub(crate) fn waits_for_room_on(case: &Case<'_>, node: &NodeName) -> bool {
    let with_room =
        case.health.nodes_with(Condition::InSync).filter(|other| !case.drive_on(other).is_some_and(is_full));
    case.health.condition_of(node) == Some(Condition::InSync)
        && with_room.count() < case.view().in_sync_min()
        && matches!(case.activity(), Activity::Served(_))
}

/// The least time that a resync gets, whatever the delay. A repair needs some seconds to claim its volume.
const STALL_TIME_MIN: Duration = Duration::from_secs(30);
