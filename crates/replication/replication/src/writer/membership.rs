//! What an operator changes in the view while the guest is served: the members, the failure mode, the name, and the
//! snapshots (see `snapshots`).
//!
//! All are changes of the view like any other.
//!
//! **Added.** The new member is resynced like one that was away: its region table shows what it lacks, and a copy that
//! was just made lacks everything that was ever written. It counts for the failure mode only when it has been in sync,
//! so that no write waits because of it.
//!
//! **Removed.** The member keeps its place in the view, so that the indices of the others stay, and the place may later
//! go to another node. A removal works like a loss: no write that the member lacks is acknowledged before the view
//! without it is in force. The writer waits for no answer of the member, so one that is gone for good can be removed
//! while writes are suspended because of it. Reads from the member end when the removal is first put to the store: from
//! then on another writer may take over without asking that copy, which may become old.
//!
//! The copy in this process can be removed too. As long as it is there, it has every acknowledged write that no flush
//! has covered. So while its removal is pending the writer keeps these writes in memory (see `unflushed`), and the copy
//! leaves when all of them are kept.

use serde::{Deserialize, Serialize};

use super::replacement::{ReplaceMember, check_end_of_replacement};
use super::snapshots::Taking;
use super::{Action, Link, MemberSet, Time, Writer};
use model::{
    DiskName, DriveClass, FailureMode, MEMBERS_MAX, Member, MemberIndex, MemberState, NewMember, NodeName, Replacement,
    SNAPSHOTS_MAX, Snapshot, SnapshotName, View, is_address,
};

/// A change that an operator asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberEdit {
    /// Adds a node that is to keep a copy. If it is a member already, only its address and zone change.
    Add(NewMember),
    Remove {
        node: NodeName,
    },
    /// Adds a node that is to take the place of a member. Succeeds at once if that replacement is under way.
    Replace(ReplaceMember),
    /// Removes one of the two members of a replacement, if the volume can do without that member.
    EndReplacement {
        leaving: NodeName,
    },
    Set(ViewSettings),
    /// Takes a snapshot. Succeeds at once if a snapshot has the name already.
    TakeSnapshot {
        name: SnapshotName,
        /// The time, in seconds since 1970.
        taken_s: u64,
    },
    /// Hides a snapshot, as [`Snapshot::hide`] does. Succeeds at once if no snapshot has the name.
    HideSnapshot {
        name: SnapshotName,
    },
    /// Deletes a snapshot. Succeeds at once if no snapshot has the name.
    DeleteSnapshot {
        name: SnapshotName,
    },
}

/// Settings of a volume that its view keeps. Those that are `None` stay as they are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViewSettings {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<DiskName>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure_mode: Option<FailureMode>,
    /// Whether the copies are to have sums.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sums: Option<bool>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<DriveClass>,
}

impl ViewSettings {
    fn applied_to(&self, view: &View) -> View {
        let name = self.name.clone().or_else(|| view.name.clone());
        let mut next = View { name, failure_mode: self.failure_mode.unwrap_or(view.failure_mode), ..view.clone() };
        next.upkeep.sums = self.sums.or(view.upkeep.sums);
        if let Some(class) = &self.class {
            next.upkeep.class = class.clone();
        }
        next
    }
}

/// Why a [`MemberEdit`] is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EditRefusal {
    #[error("another change of the copies is under way: wait until that is done")]
    Busy,
    #[error("node {0} has a copy already: to replace it, remove it first")]
    IsMember(NodeName),
    #[error("node {0} has no copy")]
    NotAMember(NodeName),
    #[error("the copy on node {0} is being replaced, or replaces another: wait until that is done")]
    BeingReplaced(NodeName),
    #[error("the copy on node {0} is in sync, so it is not lost")]
    NotLost(NodeName),
    #[error("the copy on node {0} is still needed")]
    StillNeeded(NodeName),
    #[error("{0:?} is not an address: write HOST:PORT")]
    Address(String),
    #[error("the volume has {MEMBERS_MAX} copies, which is the maximum: remove one first")]
    TooMany,
    #[error("node {0} cannot be removed: no other copy in sync answers and works")]
    LastInSync(NodeName),
    /// The removal would leave too few copies in sync, so that writes would have to wait.
    #[error(
        "without node {node} the number of copies in sync would be {in_sync}, and writes need {min}: wait until others are in sync, or remove those that will not be"
    )]
    TooFewInSync {
        node: NodeName,
        /// How many copies would be left in sync.
        in_sync: usize,
        min: usize,
    },
    /// The failure mode needs more copies than are in sync, so that writes would have to wait.
    #[error(
        "in mode {mode} writes need {min} copies, and {in_sync} are in sync: wait until the others are, or remove them"
    )]
    ModeTooStrict { mode: FailureMode, in_sync: usize, min: usize },
    #[error("the volume has {SNAPSHOTS_MAX} snapshots, which is the maximum: delete one first")]
    TooManySnapshots,
    /// The copy on this node has not flushed for the snapshot in time, has failed to, or was lost meanwhile.
    #[error("no snapshot was taken, as the copy on node {0} did not flush in time: check that node, and try again")]
    SlowCopy(NodeName),
    #[error("no snapshot was taken, as the copies are still being compared after a crash: try again later")]
    Reconciling,
    #[error("no snapshot was taken, as the disks of the copies are full: make room, and try again")]
    NoRoom,
    #[error("no snapshot was taken, as the list of copies could not be changed in time: see `sealblk disk status`")]
    SlowView,
}

/// The operator's pending edit, from when it is asked for until it is in force.
#[derive(Debug, Default)]
pub struct Membership {
    pending: Option<Edit>,
    /// How far the pending change is, if it takes a snapshot.
    pub(super) taking: Option<Taking>,
    /// See [`Writer::stay_a_member`].
    pub(super) must_stay: bool,
}

#[derive(Debug)]
struct Edit {
    /// `None` for an edit that the writer makes by itself.
    token: Option<u64>,
    edit: MemberEdit,
    /// Whether the next view can include the edit.
    is_due: bool,
    /// The longest time for which the guest's requests were held since the edit was asked for.
    pause_us: u64,
}

impl Membership {
    pub fn is_changing(&self) -> bool {
        self.pending.is_some()
    }

    /// Whether an edit waits for nothing but the silent copies. A snapshot cannot become due beside those.
    pub fn waits_for_silent_copies(&self) -> bool {
        self.taking.is_some() || self.pending.as_ref().is_some_and(|pending| pending.is_due)
    }

    /// Notes that a change of the view has held the guest's requests for `pause_us`.
    pub fn note_pause(&mut self, pause_us: u64) {
        if let Some(edit) = &mut self.pending {
            edit.pause_us = edit.pause_us.max(pause_us);
        }
    }
}

impl Writer {
    /// Begins an edit of the view. [`Action::Edited`] will name `token`. The node of a new member has to create its
    /// copy itself.
    pub fn change_members(&mut self, now: Time, token: u64, edit: MemberEdit) {
        if !self.enter(now) {
            return;
        }
        if self.membership.is_changing() || self.change.is_stored() {
            // The change before this one may be waiting for silent copies.
            self.overrule_silence();
        }
        if self.membership.is_changing() {
            self.actions.push(Action::Edited { token, result: Err(EditRefusal::Busy), pause_us: 0 });
            return;
        }
        let edit = if let MemberEdit::Add(new) = edit { MemberEdit::Add(self.in_its_zone(new)) } else { edit };
        self.membership.taking = match edit {
            MemberEdit::TakeSnapshot { .. } => Some(Taking::new(self.now)),
            _ => None,
        };
        self.membership.pending = Some(Edit { token: Some(token), edit, is_due: false, pause_us: 0 });
        self.consider_change();
        self.advance();
    }

    /// Decides whether the pending edit can be part of the next view, and refuses it if an obstacle is lasting.
    pub(super) fn consider_edit(&mut self) {
        if self.phase != super::Phase::Serving {
            return;
        }
        self.end_due_replacement();
        if let Some(Edit { edit: MemberEdit::TakeSnapshot { name, .. }, .. }) = &self.membership.pending {
            self.prepare_snapshot(&name.clone());
        }
        let Some(Edit { edit, .. }) = &self.membership.pending else { return };
        match self.check_edit(edit) {
            Ok(is_due) => {
                if let Some(edit) = &mut self.membership.pending {
                    edit.is_due = is_due;
                }
                // Settings that the view has already need no new one.
                self.edit_adopted();
            }
            Err(refusal) => self.end_edit(Err(refusal)),
        }
    }

    /// The view in force as it would be without the silent copies, which leave for an edit.
    fn view_without_silent(&self) -> View {
        let mut view = self.view.clone();
        for member in self.silent().iter() {
            view.members[usize::from(member.0)].state = MemberState::Behind;
        }
        view
    }

    /// Begins the edit that ends a replacement, if one is due and no other edit is pending.
    fn end_due_replacement(&mut self) {
        if self.membership.is_changing() {
            return;
        }
        let Some(leaving) = self.next_to_leave() else { return };
        let edit = MemberEdit::EndReplacement { leaving };
        self.membership.pending = Some(Edit { token: None, edit, is_due: false, pause_us: 0 });
    }

    pub(super) fn end_edit(&mut self, result: Result<(), EditRefusal>) {
        self.membership.taking = None;
        if let Some(Edit { token: Some(token), pause_us, .. }) = self.membership.pending.take() {
            self.actions.push(Action::Edited { token, result, pause_us });
        }
    }

    /// Checks an edit. Returns true if it can be made now, and false if only later.
    fn check_edit(&self, edit: &MemberEdit) -> Result<bool, EditRefusal> {
        match edit {
            MemberEdit::Add(new) => self.check_addition(new),
            MemberEdit::Remove { node } => self.check_removal(node),
            MemberEdit::Replace(order) if order.has_begun(&self.view) => Ok(false),
            MemberEdit::Replace(order) => {
                order.check(&self.view_without_silent())?;
                self.check_addition(&order.new)
            }
            MemberEdit::EndReplacement { leaving } => {
                let view = self.view_without_silent();
                if !self.has_own_copy_back(&view, leaving) {
                    check_end_of_replacement(&view, leaving)?;
                }
                self.check_removal(leaving)
            }
            MemberEdit::Set(settings) => self.check_mode(&settings.applied_to(&self.view)),
            MemberEdit::TakeSnapshot { name, .. } => self.check_snapshot(name),
            MemberEdit::HideSnapshot { .. } | MemberEdit::DeleteSnapshot { .. } => Ok(true),
        }
    }

    /// Checks the failure mode of `next`. A new mode may let suspended writes go on, but must not suspend any.
    fn check_mode(&self, next: &View) -> Result<bool, EditRefusal> {
        let in_sync = self.answering().len();
        let min = next.in_sync_min();
        if min > in_sync && min > self.view.in_sync_min() {
            return Err(EditRefusal::ModeTooStrict { mode: next.failure_mode, in_sync, min });
        }
        Ok(true)
    }

    fn check_addition(&self, new: &NewMember) -> Result<bool, EditRefusal> {
        if !is_address(&new.address) {
            return Err(EditRefusal::Address(new.address.clone()));
        }
        match self.view.member_on(&new.node) {
            Some(member) if self.is_as_asked(member, new) => Err(EditRefusal::IsMember(new.node.clone())),
            Some(_) => Ok(true),
            None if self.place_for(&new.node).is_none() => Err(EditRefusal::TooMany),
            None => Ok(true),
        }
    }

    pub(super) fn check_removal(&self, node: &NodeName) -> Result<bool, EditRefusal> {
        let Some(member) = self.view.member_on(node) else { return Err(EditRefusal::NotAMember(node.clone())) };
        if !self.remaining().contains(member) {
            // The member is not in sync, or about to leave: as many copies are in sync without it.
            return Ok(true);
        }
        // A copy that is away may turn out to be lost. Then this one would have been the last.
        let others = self.answering().without(self.faulty()).without(MemberSet::only(member));
        if others.is_empty() {
            return Err(EditRefusal::LastInSync(node.clone()));
        }
        if self.is_silent(member) {
            // Writes do not go on with this copy either.
            return Ok(true);
        }
        let mut next = self.view.clone();
        next.members[usize::from(member.0)].state = MemberState::Retired;
        let in_sync = others.len();
        let min = next.in_sync_min();
        if in_sync < min {
            return Err(EditRefusal::TooFewInSync { node: node.clone(), in_sync, min });
        }
        // If every other copy restarted now, only this one would have the writes that no flush has covered. So either
        // the copy in this process stays, or the writer must have all these writes in memory.
        Ok(!self.keeps_unflushed() || self.unflushed.is_complete())
    }

    /// Whether the removal of a member is pending.
    pub(super) fn is_to_leave(&self, member: MemberIndex) -> bool {
        match self.membership.pending.as_ref().map(|edit| &edit.edit) {
            Some(MemberEdit::Remove { node } | MemberEdit::EndReplacement { leaving: node }) => {
                self.view.member_on(node) == Some(member)
            }
            _ => false,
        }
    }

    /// Makes the pending change in the next view, if it is due.
    pub(super) fn apply_edit(&self, next: &mut View) {
        let Some(Edit { edit, is_due: true, .. }) = &self.membership.pending else { return };
        match edit {
            MemberEdit::Add(new) => self.apply_addition(next, new),
            MemberEdit::Replace(order) => {
                self.apply_addition(next, &order.new);
                let needs_comparison = order.is_planned && self.has_unchecked_bytes() && self.in_sync().len() > 1;
                next.upkeep
                    .replacements
                    .push(Replacement { uncompared: needs_comparison.then_some(0), ..order.record() });
            }
            MemberEdit::Remove { node } | MemberEdit::EndReplacement { leaving: node } => {
                if let Some(member) = self.view.member_on(node) {
                    next.members[usize::from(member.0)].state = MemberState::Retired;
                }
                next.forget_ended_replacements();
            }
            MemberEdit::Set(settings) => *next = settings.applied_to(next),
            MemberEdit::TakeSnapshot { name, taken_s } => self.apply_snapshot(next, name, *taken_s),
            MemberEdit::HideSnapshot { name } => {
                for snapshot in &mut next.snapshots {
                    if snapshot.name == *name {
                        snapshot.hide();
                    }
                }
            }
            MemberEdit::DeleteSnapshot { name } => next.snapshots.retain(|snapshot| snapshot.name != *name),
        }
    }

    fn apply_addition(&self, next: &mut View, new: &NewMember) {
        let NewMember { node, address, zone } = new.clone();
        if let Some(member) = self.view.member_on(&node) {
            let member = &mut next.members[usize::from(member.0)];
            member.address = address;
            member.zone = zone;
            return;
        }
        // A recovery may have left the record of a replacement with this node.
        next.forget_ended_replacements();
        let added = Member { node, address, zone, state: MemberState::Added };
        match self.place_for(&added.node) {
            Some(place) if usize::from(place.0) < next.members.len() => next.members[usize::from(place.0)] = added,
            Some(_) => next.members.push(added),
            None => {}
        }
    }

    /// Fills in the zone of a member that moves to another address: it keeps its zone unless `new` names one.
    fn in_its_zone(&self, new: NewMember) -> NewMember {
        let known = self.view.member_on(&new.node).map(|member| &self.view.members[usize::from(member.0)]);
        match known {
            Some(known) if known.address != new.address => {
                NewMember { zone: new.zone.or_else(|| known.zone.clone()), ..new }
            }
            _ => new,
        }
    }

    fn is_as_asked(&self, member: MemberIndex, new: &NewMember) -> bool {
        self.view.members[usize::from(member.0)].as_new() == *new
    }

    /// The place of a new member: the one that its node had before, else one of a removed member, else a new one.
    fn place_for(&self, node: &NodeName) -> Option<MemberIndex> {
        let count = self.view.members.len();
        let free = || self.everyone().find(|&member| self.view.is_retired(member));
        let last = || (count < MEMBERS_MAX).then_some(MemberIndex(count as u8));
        self.view.place_of(node).or_else(free).or_else(last)
    }

    /// Updates the entries of the members whose places differ between `old` and the view now in force.
    pub(super) fn take_places(&mut self, old: &View) {
        let now = self.now;
        for index in 0..self.view.members.len() {
            let member = MemberIndex(index as u8);
            if index >= self.members.len() {
                self.members.push(super::MemberEntry::new(now));
                self.resume_dispute(member);
            } else if old.is_retired(member) && !self.view.is_retired(member) {
                self.members[index].replace(now);
                self.scrub.forget_compared(member);
                self.resume_dispute(member);
            } else if old.members[index].address != self.view.members[index].address
                && let Link::Down { retry_at } = &mut self.members[index].link
            {
                // Earlier attempts may have failed because of the old address.
                *retry_at = now;
            }
        }
    }

    /// Reports the pending change as done if the view in force has it.
    pub(super) fn edit_adopted(&mut self) {
        let Some(Edit { edit, .. }) = &self.membership.pending else { return };
        let is_done = match edit {
            MemberEdit::Add(new) => self.view.member_on(&new.node).is_some_and(|member| self.is_as_asked(member, new)),
            MemberEdit::Replace(order) => order.has_begun(&self.view),
            MemberEdit::Remove { node } | MemberEdit::EndReplacement { leaving: node } => {
                self.view.member_on(node).is_none()
            }
            MemberEdit::Set(settings) => settings.applied_to(&self.view) == self.view,
            MemberEdit::TakeSnapshot { name, .. } => {
                self.view.committed_snapshots().any(|committed| committed.name == *name)
            }
            MemberEdit::HideSnapshot { name } => self.view.snapshot(name).is_none_or(Snapshot::is_hidden),
            MemberEdit::DeleteSnapshot { name } => self.view.snapshot(name).is_none(),
        };
        if is_done {
            self.end_edit(Ok(()));
        }
    }
}
