//! Decides which copies have to leave their drives, and where they go.
//!
//! A spare node that keeps the spread takes such a copy by a replacement, during which the volume lacks nothing. Without one,
//! and on the node at which the volume is at home, the node **renews** its copy on another drive. The volume has one copy fewer
//! meanwhile. So a sound copy is renewed only after a comparison, beside enough others, and as the only one of its drive.
//! Where the volume cannot spare the copy, the node **mirrors** it to the other drive, and the copy stays in sync.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::time::Duration;

use uuid::Uuid;

use crate::load::Load;
use crate::needs::{Activity, Case, Need};
use crate::rebalance::{is_at_rest, keeps_spread};
use crate::stalls::waits_for_room_on;
use crate::{Condition, CopyHealth, Outlook};
use manager::site::placement::{Candidate, spread};
use manager::site::{Drain, Node, Site, is_nearly_full};
use model::{CopyState, DriveClass, DriveId, DriveReport, DriveState, NewMember, NodeName};
use replication_io::drive_choice::{best, is_full, room_beside};
use replication_io::wire::{ListedCopy, MirrorStage};

/// One drive of a site.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct DriveKey {
    pub node: NodeName,
    drive: DriveId,
}

/// Why a sound copy cannot leave its drive. No other node can take it either.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DriveWait {
    NoRoom(DriveClass),
    /// The node needs its copy to serve a volume without encryption.
    NoRoomAtHome(DriveClass),
    /// The volume cannot spare the copy, and the guest writes faster than the mirror follows.
    Outpaced,
    MirrorFailed,
    Damage,
    TooManyFormerCopies,
}

/// What the planner remembers of drives.
#[derive(Clone, Debug, Default)]
pub(crate) struct DriveWatch {
    faulty_since: HashMap<DriveKey, Duration>,
    nearly_full_since: HashMap<DriveKey, Duration>,
}

/// The volume whose turn it is on each drive, in one round.
#[derive(Default)]
pub(crate) struct DriveWork {
    /// The volumes whose copies are being compared or renewed.
    renewing: HashMap<DriveKey, Uuid>,
    /// The volumes whose copies are to make room.
    surplus: HashMap<DriveKey, Uuid>,
}

impl DriveKey {
    pub fn of(node: &NodeName, drive: DriveId) -> DriveKey {
        DriveKey { node: node.clone(), drive }
    }
}

impl DriveWatch {
    /// Notes which drives are faulty, and returns those that are removed or have been faulty for the `delay`.
    pub fn lost(&mut self, site: &Site, now: Duration, delay: Duration) -> HashSet<DriveKey> {
        let earlier = take_times(&mut self.faulty_since, site);
        let mut lost = HashSet::new();
        for (key, drive) in all_drives(site).filter(|(_, drive)| drive.fault.is_some()) {
            let since = earlier.get(&key).copied().unwrap_or(now);
            if drive.state == DriveState::Removed || now.saturating_sub(since) >= delay {
                lost.insert(key.clone());
            }
            self.faulty_since.insert(key, since);
        }
        lost
    }

    /// Finds the renewals under way, and a copy for each drive that has been nearly full for the `delay`.
    pub fn work(&mut self, site: &Site, cases: &[Case<'_>], now: Duration, delay: Duration) -> DriveWork {
        let mut work = DriveWork::default();
        for case in cases {
            work.renewing.extend(case.drives_being_left().into_iter().map(|key| (key, case.view().volume)));
        }
        let earlier = take_times(&mut self.nearly_full_since, site);
        for (key, drive) in all_drives(site).filter(|(_, drive)| is_nearly_full(drive)) {
            let freed_bytes = cases.iter().map(|case| case.bytes_to_be_freed(&key)).fold(0, u64::saturating_add);
            let afterwards = DriveReport { free_bytes: drive.free_bytes.saturating_add(freed_bytes), ..drive.clone() };
            let on_drive = || cases.iter().filter(|case| case.is_on(&key));
            // One copy moves at a time, as that may make room for all others.
            if !is_nearly_full(&afterwards) || on_drive().any(|case| case.view().replacement_of(&key.node).is_some()) {
                continue;
            }
            let since = earlier.get(&key).copied().unwrap_or(now);
            self.nearly_full_since.insert(key.clone(), since);
            // The largest copy makes the most room. Another one may outgrow it during its comparison.
            let rank = |case: &&Case<'_>| (case.is_checked_for(&key.node), case.copy_bytes(), case.view().volume);
            if now.saturating_sub(since) >= delay
                && let Some(case) = on_drive().filter(|case| case.can_make_room_on(&key.node)).max_by_key(rank)
            {
                work.surplus.insert(key.clone(), case.view().volume);
            }
        }
        work
    }
}

impl DriveWork {
    /// The need of a whole volume that has a sound copy on the wrong drive, or the reason why that copy waits.
    pub fn need_of(&mut self, case: &Case<'_>, now_s: u64) -> Option<Result<Need, Outlook>> {
        let view = case.view();
        if !is_at_rest(view, &case.health) {
            return None;
        }
        let mut nodes: Vec<&NodeName> = view.present().map(|member| &member.node).collect();
        nodes.sort_by_key(|node| !case.is_checked_for(node));
        let mut waiting = None;
        for node in nodes {
            let Some(drive) = case.drive_on(node) else { continue };
            let key = DriveKey::of(node, drive.id);
            let is_ordered = case.is_ordered_off(drive) || case.can_leave_last_resort(node, drive);
            let is_advised = self.surplus.get(&key) == Some(&view.volume)
                || (case.health.rotting.contains(node)
                    && case.other_drive(node).is_some_and(|other| !other.is_rotting));
            if !is_ordered && !is_advised {
                continue;
            }
            let renewal = case.planned_renewal(node, drive);
            if case.has_spare_node(node) && (renewal.is_none() || view.home_node() != Some(node)) {
                return Some(Ok(Need::Vacate(node.clone())));
            }
            match renewal {
                Some(_) if self.is_taken(&key, view.volume) => waiting = Some(Outlook::Queued),
                Some(need) if view.has_passed_renewal_check(node, now_s) => return Some(Ok(need)),
                // No comparison gets past a write that waits for room. The copy leaves as any full one does.
                Some(need) if is_full(drive) && waits_for_room_on(case, node) => return Some(Ok(need)),
                Some(_) => return Some(Ok(Need::Compare(node.clone()))),
                None if !is_ordered => {}
                None => match case.need_of_mirror(node, drive, now_s) {
                    Ok(Need::Mirror { .. }) if self.is_taken(&key, view.volume) => waiting = Some(Outlook::Queued),
                    Ok(need) => return Some(Ok(need)),
                    Err(outlook) => waiting = waiting.or(Some(outlook)),
                },
            }
        }
        waiting.map(Err)
    }

    /// Gives a volume the turn on its drive if its need has become a task. A volume whose task fails holds up no other.
    pub fn note_offer(&mut self, case: &Case<'_>, need: &Need, outlook: &Outlook) {
        if let Need::Compare(node) | Need::Renew { node, .. } | Need::Mirror { node, .. } = need
            && *outlook == Outlook::Repairing
            && let Some(drive) = case.drive_on(node)
        {
            self.renewing.insert(DriveKey::of(node, drive.id), case.view().volume);
        }
    }

    /// Whether another volume has the turn on a drive.
    fn is_taken(&self, key: &DriveKey, volume: Uuid) -> bool {
        self.renewing.get(key).is_some_and(|other| *other != volume)
    }
}

impl Case<'_> {
    /// The need to renew a copy that is damaged, or whose drive is lost or too full for it.
    pub fn need_of_renewal(&self, may_replace: bool) -> Option<Need> {
        for CopyHealth { node, condition } in &self.health.copies {
            let Some(drive) = self.drive_on(node) else { continue };
            let is_lost = condition.is_lost() || (self.stalled.contains(node) && is_nearly_full(drive));
            let is_replaced = self.view().replacement_of(node).is_some() && !self.outlasts_replacement(node);
            if !is_lost || is_replaced || self.has_too_many_former_copies(node) {
                continue;
            }
            let has_spare_node = may_replace && self.has_spare_node(node);
            let has_better_node = has_spare_node && self.view().home_node() != Some(node);
            let renewal = |to| Need::Renew { node: node.clone(), from: drive.id, to, others_min: OTHERS_MIN };
            if !has_better_node && self.other_drive(node).is_some() {
                return Some(renewal(None));
            }
            if !has_spare_node && let Some(to) = self.last_resort(node, drive, *condition) {
                return Some(renewal(Some(to)));
            }
        }
        None
    }

    /// The drive for a copy on the drive `own` that neither an open drive nor a node can take. That is the closed root if a
    /// person has ordered the copy off its drive, or if the node has lost a copy that it needs. Else it is the same drive, if only
    /// the copy is damaged.
    fn last_resort(&self, name: &NodeName, own: &DriveReport, condition: Condition) -> Option<DriveId> {
        let node = self.site.nodes.get(name).filter(|node| !node.is_leaving())?;
        let mut drives = Vec::new();
        if self.is_ordered_off(own) || (own.fault.is_some() && self.is_needed_at_home(name)) {
            drives.extend(node.closed_root(self.view().class()));
        }
        if condition == Condition::Damaged {
            drives.push(own);
        }
        drives.into_iter().find(|drive| room_beside(drive, self.copy_bytes()).is_some()).map(|drive| drive.id)
    }

    /// Whether a copy has gone to the closed root for want of a drive, and the node has one now.
    fn can_leave_last_resort(&self, node: &NodeName, drive: &DriveReport) -> bool {
        let is_displaced = self.site.listed(node, self.view().volume).is_some_and(|copy| copy.is_displaced);
        is_displaced && drive.state == DriveState::Closed && self.other_drive(node).is_some()
    }

    fn is_ordered_off(&self, drive: &DriveReport) -> bool {
        drive.state.is_leaving() || drive.name.class() != self.view().class()
    }

    /// The next step for a sound copy that has to leave its drive and cannot be renewed, or why there is none.
    fn need_of_mirror(&self, node: &NodeName, drive: &DriveReport, now_s: u64) -> Result<Need, Outlook> {
        let view = self.view();
        let wait = match self.mirror_on(node) {
            Some(MirrorStage::Ready) => return Ok(Need::SwitchToMirror(node.clone())),
            Some(MirrorStage::Copying) => return Err(Outlook::Repairing),
            Some(MirrorStage::Outpaced) => DriveWait::Outpaced,
            Some(MirrorStage::Failed) => DriveWait::MirrorFailed,
            None if self.can_scrub_sooner(now_s) => return Ok(Need::Compare(node.clone())),
            None if self.health.wrong_bytes > 0 => DriveWait::Damage,
            None if self.has_too_many_former_copies(node) => DriveWait::TooManyFormerCopies,
            None => match self
                .other_drive(node)
                .map(|other| other.id)
                .or_else(|| self.last_resort(node, drive, Condition::InSync))
            {
                Some(to) => return Ok(Need::Mirror { node: node.clone(), from: drive.id, to }),
                None if self.is_needed_at_home(node) => DriveWait::NoRoomAtHome(view.class().clone()),
                None => DriveWait::NoRoom(view.class().clone()),
            },
        };
        Err(Outlook::DriveWaits(node.clone(), wait))
    }

    /// Whether the scrub that may repair the wrong bytes is yet to become due. The order to compare makes it due.
    pub fn can_scrub_sooner(&self, now_s: u64) -> bool {
        self.view().may_repair_wrong_bytes() && !self.view().is_early_scrub_due(now_s)
    }

    fn mirror_on(&self, node: &NodeName) -> Option<MirrorStage> {
        self.site.listed(node, self.view().volume)?.mirror
    }

    /// The best drive of a member on which its copy could be made anew, if the copy fits there.
    pub fn other_drive(&self, name: &NodeName) -> Option<DriveReport> {
        let node = self.site.nodes.get(name).filter(|node| !node.is_leaving())?;
        let own = self.drive_on(name)?;
        let others: Vec<DriveReport> = node.drives().iter().filter(|drive| drive.id != own.id).cloned().collect();
        best(&others, self.view().class()).filter(|drive| room_beside(drive, self.copy_bytes()).is_some()).cloned()
    }

    /// Chooses the spare node that takes the copy on `old`. `None` while all are busy, or have promised their room.
    pub fn choose_spare_node(&self, old: &NodeName, load: &Load, failures: u32) -> Option<NewMember> {
        let mut candidates = Vec::new();
        for (name, node) in self.spare_nodes(old) {
            if load.allows_rebuild(self, name)
                && let Some(room) = self.room_beside_copy(node)
                && let Some(room) = room.checked_sub(load.awaited_bytes(name))
            {
                candidates.push(Candidate::of(name, node, self.view().class(), room as f64 + 1.0));
            }
        }
        // After a failure, another node gets its chance.
        let seed = Uuid::from_u128(self.view().volume.as_u128() ^ u128::from(failures));
        spread(candidates, seed, 1).pop()
    }

    /// Whether the volume has a copy on this drive.
    pub fn is_on(&self, key: &DriveKey) -> bool {
        self.drive_on(&key.node).is_some_and(|drive| drive.id == key.drive)
    }

    /// Whether a node has a copy of the volume on a drive that is nearly full.
    pub fn is_on_full_drive(&self, node: &NodeName) -> bool {
        self.drive_on(node).is_some_and(is_nearly_full)
    }

    /// Whether the sound copy on a node can be renewed once all other copies are in sync.
    pub fn is_renewable(&self, node: &NodeName) -> bool {
        // The failure mode may count both members of a replacement.
        let others = self.health.copies.len().saturating_sub(1);
        self.drive_on(node).is_some_and(|drive| self.renewal_beside(others, node, drive).is_some())
    }

    /// The need to renew the sound copy on a drive, if the volume can spare that copy meanwhile.
    fn planned_renewal(&self, node: &NodeName, drive: &DriveReport) -> Option<Need> {
        let stays_up = |other: &NodeName| matches!(self.site.nodes[other].drain, Drain::None | Drain::Held);
        let others =
            self.health.nodes_with(Condition::InSync).filter(|other| *other != node && stays_up(other)).count();
        self.renewal_beside(others, node, drive)
    }

    fn renewal_beside(&self, others: usize, node: &NodeName, drive: &DriveReport) -> Option<Need> {
        let others_min = if drive.state == DriveState::ForceDraining { 1 } else { OTHERS_MIN };
        // Beside a full copy, such writes wait already.
        let stops_writes = others < self.view().in_sync_min() && !is_full(drive);
        let may_have_last_block = self.health.wrong_bytes > 0;
        let is_needed = stops_writes || others < others_min || may_have_last_block;
        let has_room = self.other_drive(node).is_some() && !self.has_too_many_former_copies(node);
        (has_room && !is_needed).then(|| Need::Renew { node: node.clone(), from: drive.id, to: None, others_min })
    }

    /// Whether the copy on a node can leave its drive now, and the node has a drive with room.
    fn can_make_room_on(&self, node: &NodeName) -> bool {
        let Some(drive) = self.drive_on(node) else { return false };
        let is_ready = self.volume.is_managed && self.view().is_in_sync(node) && is_at_rest(self.view(), &self.health);
        is_ready
            && self.other_drive(node).is_some()
            && (self.has_spare_node(node) || self.planned_renewal(node, drive).is_some())
    }

    fn has_spare_node(&self, old: &NodeName) -> bool {
        !self.is_needed_at_home(old) && self.spare_nodes(old).next().is_some()
    }

    /// Whether the volume is at home on a node that may not serve it without a copy.
    pub fn is_needed_at_home(&self, node: &NodeName) -> bool {
        let view = self.view();
        let mut copies = view.present().filter_map(|member| self.site.listed(&member.node, view.volume));
        let is_named = self.site.listed(node, view.volume).is_some_and(|copy| copy.is_named_writer);
        view.home_node() == Some(node) && !is_named && copies.any(|copy| copy.is_unencrypted)
    }

    /// Whether the lost copy on a node has a replacement that cannot end, because the node needs a copy to go on serving.
    pub fn outlasts_replacement(&self, node: &NodeName) -> bool {
        let is_replaced = self.view().replacement_of(node).is_some_and(|pair| pair.old == *node && !pair.is_planned);
        let is_serving = self.activity() == Activity::Served(node.clone());
        is_replaced && is_serving && self.is_needed_at_home(node) && !self.site.nodes[node].is_leaving()
    }

    /// The nodes that can take the copy on `old`, and keep the spread over hosts and zones.
    fn spare_nodes(&self, old: &NodeName) -> impl Iterator<Item = (&NodeName, &Node)> {
        let members = self.site.members_of(self.view());
        self.sound_openings().filter(move |(name, node)| keeps_spread(&members, old, &node.as_member(name)))
    }

    /// Whether a former member still has its copy on an unfit drive. A rebuild would reuse that copy, and move it again.
    pub fn has_misplaced_leftover(&self, node: &NodeName) -> bool {
        self.drive_on(node).is_some_and(|drive| !drive.takes(self.view().class()) || drive.is_rotting)
    }

    /// The bytes of the former copies on a drive that upkeep deletes once the volume is whole.
    fn bytes_to_be_freed(&self, key: &DriveKey) -> u64 {
        let will_go = |copy: &&ListedCopy| self.view().classify_former(copy.position) == CopyState::Superseded;
        let on_drive = self.former_copies(&key.node).filter(|copy| copy.drive == key.drive);
        on_drive.filter(will_go).map(|copy| copy.bytes).fold(0, u64::saturating_add)
    }

    /// Whether the view's last check is for the copy on this node.
    fn is_checked_for(&self, node: &NodeName) -> bool {
        self.view().upkeep.renewal.as_ref().is_some_and(|check| check.node == *node)
    }

    /// Renewals that do not end must not fill a node.
    fn has_too_many_former_copies(&self, node: &NodeName) -> bool {
        self.former_copies(node).count() >= FORMER_COPIES_MAX
    }

    fn former_copies(&self, node: &NodeName) -> impl Iterator<Item = &ListedCopy> {
        let former = self.site.nodes[node].inventory().into_iter().flat_map(|inventory| &inventory.former);
        former.filter(|copy| copy.volume == self.view().volume)
    }

    /// The drives for which this volume is being compared, or whose copy is being made anew.
    fn drives_being_left(&self) -> Vec<DriveKey> {
        let mut keys = Vec::new();
        if let Some(check) = self.view().awaited_renewal_check()
            && self.health.is_whole()
            && self.is_in_use_anywhere()
        {
            keys.extend(self.drive_on(&check.node).map(|drive| DriveKey::of(&check.node, drive.id)));
        }
        for node in self.health.nodes_with(Condition::Behind).filter(|node| !self.stalled.contains(node)) {
            keys.extend(self.former_copies(node).map(|copy| DriveKey::of(node, copy.drive)));
        }
        for node in self.health.nodes_with(Condition::InSync) {
            if matches!(self.mirror_on(node), Some(MirrorStage::Copying | MirrorStage::Ready)) {
                keys.extend(self.drive_on(node).map(|drive| DriveKey::of(node, drive.id)));
            }
        }
        keys
    }

    fn is_in_use_anywhere(&self) -> bool {
        self.health.copies.iter().any(|copy| self.is_in_use(&copy.node))
    }
}

/// Takes the times of the last round, and leaves those of silent nodes. A node that flaps would otherwise never reach a delay.
fn take_times(times: &mut HashMap<DriveKey, Duration>, site: &Site) -> HashMap<DriveKey, Duration> {
    times.extract_if(|key, _| !site.nodes.get(&key.node).is_some_and(Node::is_silent)).collect()
}

/// The drives of all nodes that have answered.
pub(crate) fn all_drives(site: &Site) -> impl Iterator<Item = (DriveKey, &DriveReport)> {
    site.nodes.iter().flat_map(|(name, node)| node.drives().iter().map(|drive| (DriveKey::of(name, drive.id), drive)))
}

impl fmt::Display for DriveWait {
    /// Completes a sentence after "as".
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DriveWait::NoRoom(class) => {
                write!(f, "no drive of the class {class} has room for it: add a drive or a node")
            }
            DriveWait::NoRoomAtHome(class) => write!(
                f,
                "that node needs a copy to serve a disk without encryption: give it a drive of the class {class} with room, \
                 choose another class, or serve the disk on another member"
            ),
            DriveWait::Outpaced => f.write_str(
                "the guest writes too much: wait for a quieter time, or slow it with `sealblk disk set --iops`",
            ),
            DriveWait::MirrorFailed => f.write_str("copying it has failed, and is tried again: see the replica's log"),
            DriveWait::Damage => f.write_str("it may have blocks that the other copies lack: see `sealblk disk scrub`"),
            DriveWait::TooManyFormerCopies => {
                f.write_str("the node keeps too many former copies: see `sealblk replica clean`")
            }
        }
    }
}

/// How many other copies stay in sync while a sound one is renewed, unless the drain is forced.
const OTHERS_MIN: usize = 2;
const FORMER_COPIES_MAX: usize = 3;
