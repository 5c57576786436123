//! The plan of one recovery. Making it changes nothing.

use super::findings::{Findings, FoundCopy, Unusable};
use super::stored::store;
use crate::site::wishes::CopyWish;
use crate::{ManagerError, Views, holds};
use model::{CopyState, FormerCopy, NodeName, Snapshot, SnapshotName, View};
use replication::message::Examination;
use replication_io::recovery::{self, Freshness, RecoveryError};

/// What a recovery stores, what it keeps, and what it gives up.
#[derive(Debug)]
pub struct Plan {
    pub action: Action,
    /// The view that the plan replaces. `None` if that is lost.
    pub stored: Option<View>,
    /// The newest view that was found.
    pub before: View,
    pub next: View,
    pub copies: Vec<PlannedCopy>,
    pub lost_snapshots: Vec<SnapshotName>,
}

/// The kind of a recovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// The volume goes on from the copies that were in sync, as far as any copy knows.
    RestoreView,
    /// The volume goes on from one side of diverged copies.
    ChooseSide,
    /// The volume goes on from the outdated copy on this node.
    Salvage(NodeName),
    /// A former copy becomes its node's copy again, and the volume waits for a second plan.
    Recall { node: NodeName, former: FormerCopy },
}

/// A copy, and what a plan makes of it.
#[derive(Debug)]
pub struct PlannedCopy {
    pub found: FoundCopy,
    pub fate: CopyFate,
}

/// What becomes of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyFate {
    /// The volume goes on from this copy.
    GoesOn,
    /// The copy is resynced, and loses what only it has.
    Overwritten,
    /// The node leaves the volume, and keeps the copy.
    Removed,
    /// The copy has another history than the volume from now on, and is kept.
    Abandoned,
    /// The former copy becomes its node's copy.
    Recalled,
    /// The copy becomes a former one.
    SetAside,
    Unchanged,
}

impl Plan {
    /// The wish by which the volume gets back the copies that this plan gives up.
    pub fn owed_copies(&self) -> Option<CopyWish> {
        let before = self.before.wanted_copies();
        (self.next.wanted_copies() < before).then_some(CopyWish::Owed(before))
    }

    /// Plans to store the newest view that the copies know, or that of the copy on `node`. `None` if it is stored already.
    pub fn restore_view(findings: &Findings, node: Option<&NodeName>) -> Result<Option<Plan>, RecoveryError> {
        let stored = findings.stored.as_ref();
        let Some(next) = recovery::restore(stored, &findings.answers, node)? else { return Ok(None) };
        let has_diverged = stored.and_then(View::diverged).is_some()
            || findings.copies().iter().any(|copy| copy.state == CopyState::Diverged);
        Ok(Some(Plan::new(if has_diverged { Action::ChooseSide } else { Action::RestoreView }, findings, next)))
    }

    /// Plans to go on from the member's copy that was in sync last, or from that on `node`.
    pub fn salvage(findings: &Findings, node: Option<&NodeName>) -> Result<Plan, RecoveryError> {
        let (chosen, copy) = recovery::best(findings.stored.as_ref(), &findings.answers, node)?;
        if node.is_none() {
            check_no_newer_former(findings, copy)?;
        }
        Ok(Plan::salvage_from(findings, chosen, copy))
    }

    /// Plans to go on from the present copy on a node, whatever its state.
    pub fn from_copy_on(findings: &Findings, node: &NodeName) -> Result<Plan, RecoveryError> {
        let not_there = || RecoveryError::NotThere { node: node.clone() };
        let copy = findings.copy_on(node).ok_or_else(not_there)?;
        if copy.view.place_of(node).is_none() {
            return Err(RecoveryError::OfOtherNode { node: node.clone() });
        }
        let copies = findings.copies();
        let is_of_history = copies.iter().any(|found| found.is_present_on(node) && found.state.is_of_history());
        if is_of_history && copies.iter().all(|found| found.state != CopyState::InSync) {
            return Ok(Plan::salvage_from(findings, node, copy));
        }
        Plan::restore_view(findings, Some(node))?.ok_or_else(not_there)
    }

    /// Plans to halt a volume, so that `node` can put a former copy in the place of its present one. A writer would overwrite one
    /// side with the other.
    pub fn recall(findings: &Findings, node: &NodeName, former: FormerCopy) -> Result<Plan, RecoveryError> {
        let stored = findings.stored.as_ref().ok_or(RecoveryError::NoView)?;
        if let Some(other) = stored.diverged().filter(|other| *other != node) {
            return Err(RecoveryError::OtherDiverged { node: other.clone() });
        }
        let is_used = |node: &NodeName| findings.site.listed(node, stored.volume).is_some_and(|copy| copy.is_in_use);
        if let Some(member) = stored.present().find(|member| is_used(&member.node)) {
            return Err(RecoveryError::InUse { node: member.node.clone() });
        }
        let mut next = View { number: stored.number.next(), ..stored.clone() };
        next.history.evidence.note_diverged(node.clone());
        Ok(Plan::new(Action::Recall { node: node.clone(), former }, findings, next))
    }

    /// Plans the view for a store that is built anew, without the nodes that are lost.
    pub fn rebuild(
        findings: &Findings,
        freshness: Freshness,
        is_lost: impl Fn(&NodeName) -> bool,
    ) -> Result<Plan, RecoveryError> {
        let stored = findings.stored.as_ref();
        if let Ok((_, salvaged)) = recovery::best(stored, &findings.answers, None) {
            check_no_newer_former(findings, salvaged)?;
        }
        let rebuilt = recovery::rebuild(stored, freshness, &findings.answers, is_lost)?;
        Ok(Plan::new(rebuilt.salvaged.map_or(Action::RestoreView, Action::Salvage), findings, rebuilt.view))
    }

    /// Changes a plan that only restores the view, so that a writer that is at work in the newest view does not notice.
    ///
    /// A higher number would end that writer's claim, and fail the files that are open on its disk. So the store gets the newest view
    /// under its own number, as from a backup that was made just now. Only what the copies do not record is assumed.
    /// The writer would hide its hidden snapshots again, so these stay hidden, and [`store`](Self::store) gives them holds.
    pub fn keeping_writer(mut self, findings: &Findings) -> Plan {
        let newest = &self.before;
        let have_all_answered = newest.present().all(|member| findings.copy_on(&member.node).is_some());
        let is_later = self.stored.as_ref().is_none_or(|stored| stored.number < newest.number);
        let is_served = newest.writer.is_some() && self.next.writer == newest.writer && findings.site.is_in_use(newest);
        if self.action == Action::RestoreView && have_all_answered && is_later && is_served {
            let mut next = newest.clone();
            next.history.evidence = self.next.history.evidence;
            self.next = next;
        }
        self
    }

    /// The copies that have this fate.
    pub fn copies_with(&self, fate: CopyFate) -> impl Iterator<Item = &FoundCopy> {
        self.copies.iter().filter(move |copy| copy.fate == fate).map(|copy| &copy.found)
    }

    /// Stores the next view. Fails if the stored one has changed since the plan was made.
    pub fn store(&self, views: &Views) -> Result<(), ManagerError> {
        if self.next.number == self.before.number {
            self.hold_hidden_snapshots(views)?;
        }
        store(views, self.stored.as_ref(), &self.next)
    }

    /// Keeps each hidden snapshot whose holds may be lost, until a user drops the hold that stands in for them.
    fn hold_hidden_snapshots(&self, views: &Views) -> Result<(), ManagerError> {
        // No clone is made of a hidden snapshot, so the store has all holds of one that it knows as hidden.
        let has_all_holds = |snapshot: &Snapshot| {
            self.stored.iter().flat_map(|view| &view.snapshots).any(|own| own.name == snapshot.name)
        };
        for snapshot in self.next.snapshots.iter().filter(|snapshot| snapshot.is_hidden() && !has_all_holds(snapshot)) {
            views().add_hold(&holds::for_unknown_clones(snapshot.layer))?;
            log::warn!(
                "volume {}: the snapshot {} stays for clones that may not be back yet: run `sealblk disk gc` with its disk's name",
                self.next.volume,
                snapshot.name
            );
        }
        Ok(())
    }

    fn salvage_from(findings: &Findings, node: &NodeName, copy: &Examination) -> Plan {
        let next = recovery::salvage(findings.stored.as_ref(), &findings.answers, node, copy);
        Plan::new(Action::Salvage(node.clone()), findings, next)
    }

    fn new(action: Action, findings: &Findings, mut next: View) -> Plan {
        // Another disk may have the name of a deleted one.
        if findings.stored.as_ref().is_some_and(View::is_deleted) {
            next.name = None;
        }
        let before = findings.newest_view().unwrap_or(&next).clone();
        assert!(next.number >= before.number || next.diverged().is_some(), "a copy would refuse the recovered view");
        let lost_snapshots = lost_snapshots(findings, &before, &next, &action);
        let mut plan =
            Plan { action, stored: findings.stored.clone(), before, next, copies: Vec::new(), lost_snapshots };
        for found in findings.copies() {
            plan.copies.push(PlannedCopy { fate: plan.fate_of(&found), found });
        }
        plan
    }

    fn fate_of(&self, copy: &FoundCopy) -> CopyFate {
        if let Action::Recall { node, former } = &self.action {
            return match &copy.former {
                Some(found) if found.copy == *former => CopyFate::Recalled,
                None if copy.node == *node && !matches!(copy.records, Err(Unusable::Missing)) => CopyFate::SetAside,
                _ => CopyFate::Unchanged,
            };
        }
        if copy.former.is_some() {
            return CopyFate::Unchanged;
        }
        let is_member = |view: &View| view.member_on(&copy.node).is_some();
        match self.next.classify(&copy.node, copy.records.as_ref().ok().map(|records| records.position)) {
            CopyState::Abandoned => CopyFate::Abandoned,
            _ if !is_member(&self.next) && is_member(&self.before) => CopyFate::Removed,
            _ if !is_member(&self.next) => CopyFate::Unchanged,
            CopyState::InSync => CopyFate::GoesOn,
            CopyState::Unreadable if self.next.is_in_sync(&copy.node) => CopyFate::Unchanged,
            _ => CopyFate::Overwritten,
        }
    }
}

impl FoundCopy {
    fn is_present_on(&self, node: &NodeName) -> bool {
        self.node == *node && self.former.is_none()
    }
}

/// The snapshots of `before` that `next` lacks, and those that only a copy from before an earlier recovery still has.
fn lost_snapshots(findings: &Findings, before: &View, next: &View, action: &Action) -> Vec<SnapshotName> {
    let mut views = vec![before];
    if !matches!(action, Action::Recall { .. }) {
        let going_on = next.present().filter(|member| next.is_in_sync(&member.node));
        let own_views = going_on.filter_map(|member| Some(&*findings.copy_on(&member.node)?.view));
        views.extend(own_views.filter(|own| own.number < before.history.recovered));
    }
    let mut lost = Vec::new();
    for snapshot in views.into_iter().flat_map(View::committed_snapshots) {
        if !next.snapshots.iter().any(|kept| kept.is(snapshot)) && !lost.contains(&snapshot.name) {
            lost.push(snapshot.name.clone());
        }
    }
    lost
}

/// Fails if a member keeps a former copy that is newer than the `chosen` one, from which a salvage would continue. The chosen
/// copy may be the almost empty one that a node was making anew.
fn check_no_newer_former(findings: &Findings, chosen: &Examination) -> Result<(), RecoveryError> {
    let view = findings.newest_view().unwrap_or(&chosen.view);
    for copy in findings.copies() {
        let is_newer = copy.records.is_ok_and(|records| records.position.checkpoint > chosen.checkpoint);
        let is_usable = copy.state.is_of_history() || copy.state == CopyState::Newer;
        if copy.former.is_some() && is_newer && is_usable && view.member_on(&copy.node).is_some() {
            return Err(RecoveryError::FormerIsNewer { node: copy.node });
        }
    }
    Ok(())
}
