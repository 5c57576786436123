//! Makes a task of a need: chooses its step, the node that receives a copy, and the node that runs it.

use uuid::Uuid;

use super::Round;
use crate::health::{Condition, Outlook};
use crate::needs::{Activity, Case, Need};
use crate::offers::{Offer, Stage};
use crate::task::{Runner, Step, Task};
use admin::messages::MemberRepair;
use manager::site::Answer;
use manager::site::placement::{Candidate, Neighbours, spread};
use model::{DriveId, MEMBERS_MAX, NewMember, NodeName};
use replication::writer::ReplaceMember;
use replication_io::drive_choice::room_beside;

impl Round {
    /// Makes a task of a need, if the volume and its nodes are ready for one.
    pub(super) fn offer(&mut self, case: &Case<'_>, need: Need) -> Outlook {
        let volume = case.view().volume;
        let activity = case.activity();
        if activity == Activity::Repairing {
            if let Some(offer) = self.earlier.remove(&volume) {
                self.offers.insert(volume, Offer { stage: Stage::Running, ..offer });
            }
            return Outlook::Repairing;
        }
        let is_comparing = case.view().awaited_renewal_check().is_some() && matches!(activity, Activity::Served(_));
        if is_comparing && matches!(need, Need::Compare(_)) {
            return Outlook::Repairing;
        }
        if activity == Activity::Busy {
            return Outlook::Queued;
        }
        if activity == Activity::Idle
            && let Some(node) = outdated_member(case)
        {
            return Outlook::Outdated(node.clone());
        }

        let mut earlier = self.earlier.get(&volume).filter(|offer| offer.need == need).cloned();
        if let Some(offer) = &mut earlier {
            offer.note_unmet(self.now.elapsed);
            if activity != Activity::Idle {
                offer.unserved_since = self.now.elapsed;
            }
            self.offers.insert(volume, offer.clone());
            if matches!(offer.stage, Stage::Failed(until) if self.now.elapsed < until) {
                return Outlook::Failing(offer.task.runner.node().clone());
            }
        }
        match self.next_offer(case, need, &activity, earlier) {
            Ok(offer) => {
                self.tasks.push(offer.task.clone());
                self.offers.insert(volume, offer);
                Outlook::Repairing
            }
            Err(outlook) => outlook,
        }
    }

    /// Renews the `earlier` offer for a need, or makes a new one and counts it in the load.
    fn next_offer(
        &mut self,
        case: &Case<'_>,
        need: Need,
        activity: &Activity,
        earlier: Option<Offer>,
    ) -> Result<Offer, Outlook> {
        let failures = earlier.as_ref().map_or(0, |offer| offer.task.failures);
        let unserved_since = earlier.as_ref().map_or(self.now.elapsed, |offer| offer.unserved_since);
        let (step, stage) = match earlier {
            Some(Offer { task, stage: stage @ Stage::Open(_), .. }) if is_receiver_ready(case, &need, &task.step) => {
                (task.step, stage)
            }
            _ => (self.begin(case, &need, failures)?, Stage::Open(self.now.elapsed)),
        };
        let runner = match activity {
            Activity::Served(node) => Runner::Writer(node.clone()),
            _ => {
                let is_overdue = self.now.elapsed.saturating_sub(unserved_since) >= self.policy.replace_after;
                Runner::Repair {
                    node: runner(case, &step, failures),
                    is_writer_lost: is_overdue || is_writer_lost(case),
                }
            }
        };
        let task = Task { volume: case.view().volume, step, runner, failures };
        Ok(Offer { need, task, stage, unserved_since })
    }

    /// Chooses the step for a need, and counts it in the load.
    fn begin(&mut self, case: &Case<'_>, need: &Need, failures: u32) -> Result<Step, Outlook> {
        let step = match need.clone() {
            Need::Readdress(node) => {
                let address = case.site.nodes[&node].address.clone();
                return Ok(Step::Members(MemberRepair::Readdress { node, address }));
            }
            Need::Abandon(node) => return Ok(Step::Members(MemberRepair::Abandon { node })),
            Need::Recall { former, old } => {
                let new = case.site.nodes[&former].as_member(&former);
                return Ok(Step::Members(MemberRepair::Replace(ReplaceMember { old, new, is_planned: true })));
            }
            Need::Scrub { .. } if !self.load.allows_scrub(case) => return Err(Outlook::Queued),
            Need::Scrub { position } => {
                self.load.add_scrub(case);
                return Ok(Step::Scrub { position });
            }
            Need::Recreate(node) if self.is_room_promised(case, &node) => return Err(Outlook::Queued),
            Need::Recreate(node) => Step::Members(MemberRepair::Recreate { node }),
            Need::Vacate(old) => {
                let new = case.choose_spare_node(&old, &self.load, failures).ok_or(Outlook::Queued)?;
                Step::Members(MemberRepair::Replace(ReplaceMember { old, new, is_planned: true }))
            }
            Need::Compare(node) => Step::Members(MemberRepair::Compare { node }),
            Need::Renew { node, to, .. } if self.is_drive_promised(case, &node, to) => return Err(Outlook::Queued),
            Need::Renew { node, from, to, others_min } => {
                Step::Members(MemberRepair::Renew { node, from, to, others_min })
            }
            Need::Mirror { node, to, .. } if self.is_drive_promised(case, &node, Some(to)) => {
                return Err(Outlook::Queued);
            }
            Need::Mirror { node, from, to } => Step::Members(MemberRepair::Mirror { node, from, to }),
            Need::SwitchToMirror(node) => Step::Members(MemberRepair::SwitchToMirror { node }),
            Need::Heal { mut nodes, .. } => {
                nodes.dedup();
                let nodes = nodes.iter().map(|node| case.site.nodes[node].as_member(node)).collect();
                Step::Members(MemberRepair::Heal { nodes })
            }
            Need::CatchUp(node) => Step::CatchUp(node),
            Need::Remove { node, copies } => Step::Members(MemberRepair::Remove { node, copies }),
            Need::Add { copies, .. } => {
                // Some node has room, which it may have promised to other volumes.
                let new = self.choose_node(case, None, failures).map_err(|_| Outlook::Queued)?;
                Step::Members(MemberRepair::Add { new, copies })
            }
            Need::Follow { new, .. } if case.room_after_following(&new) < Some(self.load.awaited_bytes(&new)) => {
                return Err(Outlook::Queued);
            }
            Need::Move { new, .. } | Need::Follow { new, .. } if self.is_room_promised(case, &new) => {
                return Err(Outlook::Queued);
            }
            Need::Move { old, new } | Need::Follow { old, new } => {
                let new = case.site.nodes[&new].as_member(&new);
                Step::Members(MemberRepair::Replace(ReplaceMember { old, new, is_planned: true }))
            }
            Need::Improve(old) => {
                let new = self.choose_node(case, Some(&old), failures)?;
                // The sound drives may have promised their room to other volumes.
                if case.site.nodes[&new.node].is_rotting(case.view().class()) {
                    return Err(Outlook::Queued);
                }
                Step::Members(MemberRepair::Replace(ReplaceMember { old, new, is_planned: true }))
            }
            Need::Replace { old, is_planned } => {
                let new = self.choose_node(case, Some(&old), failures)?;
                Step::Members(MemberRepair::Replace(ReplaceMember { old, new, is_planned }))
            }
        };
        if let Some(receiver) = step.receiver() {
            if !self.load.allows_rebuild(case, receiver) {
                return Err(Outlook::Queued);
            }
            self.load.add_rebuild(case, receiver);
        }
        Ok(step)
    }

    /// Whether a copy fits on a node only if the rebuilds under way there are left out.
    fn is_room_promised(&self, case: &Case<'_>, node: &NodeName) -> bool {
        case.room_beside_copy(&case.site.nodes[node]).is_some_and(|room| room < self.load.awaited_bytes(node))
    }

    /// The same for the drive `to` of a member, or else for its best other drive.
    fn is_drive_promised(&self, case: &Case<'_>, node: &NodeName, to: Option<DriveId>) -> bool {
        let named = case.site.nodes[node].drives().iter().find(|drive| Some(drive.id) == to).cloned();
        let drive = named.or_else(|| case.other_drive(node));
        drive.and_then(|drive| room_beside(&drive, case.copy_bytes())) < Some(self.load.awaited_bytes(node))
    }

    /// Chooses the node for a new copy, which may replace `old`. A busy node in the right zone is worth the wait.
    fn choose_node(&self, case: &Case<'_>, old: Option<&NodeName>, failures: u32) -> Result<NewMember, Outlook> {
        let view = case.view();
        if view.present().count() == MEMBERS_MAX {
            return Err(Outlook::NoNode);
        }
        let mut staying = Vec::new();
        for member in view.present() {
            let is_replaced = Some(&member.node) == old || view.replacements().any(|pair| pair.old == member.node);
            if !is_replaced {
                staying.push(case.site.nodes[&member.node].as_member(&member.node));
            }
        }
        let mut candidates = Vec::new();
        for (name, node) in &case.site.nodes {
            if view.member_on(name).is_none()
                && case.may_rebuild_on(name)
                && let Some(room) = case.room_beside_copy(node)
                && let Some(room) = room.checked_sub(self.load.awaited_bytes(name))
            {
                candidates.push(Candidate::of(name, node, view.class(), room as f64 + 1.0));
            }
        }
        // A node on which a rebuild was given up is the last choice, and a rotting drive the last but one.
        let rank = |Candidate { member, is_rotting, .. }: &Candidate| {
            (case.has_failed_on(&member.node), *is_rotting, Neighbours::of(member, &staying))
        };
        let best = candidates.iter().map(rank).min().ok_or(Outlook::NoNode)?;
        candidates.retain(|candidate| rank(candidate) == best);
        candidates.retain(|candidate| self.load.allows_rebuild(case, &candidate.member.node));
        // After a failure, another node gets its chance.
        let seed = Uuid::from_u128(view.volume.as_u128() ^ u128::from(failures));
        spread(candidates, seed, 1).pop().ok_or(Outlook::Queued)
    }
}

/// A member whose replica takes no permit.
fn outdated_member<'a>(case: &'a Case<'_>) -> Option<&'a NodeName> {
    let mut members = case.health.copies.iter().map(|copy| &copy.node);
    members.find(|node| matches!(case.site.nodes[*node].answer, Answer::Outdated))
}

/// Whether the node that an offered replacement or addition names can still take the copy.
fn is_receiver_ready(case: &Case<'_>, need: &Need, step: &Step) -> bool {
    if let Step::Members(MemberRepair::Add { new, .. }) = step {
        return case.can_join(&new.node);
    }
    let Step::Members(MemberRepair::Replace(order)) = step else { return true };
    let Some(node) = case.site.nodes.get(&order.new.node) else { return false };
    if case.ahead.as_ref() == Some(&order.new.node) {
        return true;
    }
    if matches!(need, Need::Improve(_)) && node.is_rotting(case.view().class()) {
        return false;
    }
    case.view().member_on(&order.new.node).is_none()
        && case.room_beside_copy(node).is_some()
        && case.may_rebuild_on(&order.new.node)
}

/// Whether the last writer has ended with its node.
fn is_writer_lost(case: &Case<'_>) -> bool {
    let Some(writer) = case.view().holder() else { return false };
    case.volume.is_writer_gone || case.health.condition_of(&writer.node).is_some_and(Condition::is_lost)
}

/// The node that runs a repair. That is the receiver, so that the data crosses the network only once. After a failure
/// the nodes with copies in sync take turns with it.
fn runner(case: &Case<'_>, step: &Step, failures: u32) -> NodeName {
    let sources = case.health.nodes_with(Condition::InSync).filter(|node| step.removed() != Some(*node));
    let nodes: Vec<&NodeName> = step.receiver().into_iter().chain(sources).collect();
    nodes[failures as usize % nodes.len()].clone()
}
