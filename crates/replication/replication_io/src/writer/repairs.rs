//! What upkeep orders a writer to do: begin or abandon a replacement, make a missing copy anew, follow a node to
//! its new address, change the number of copies, and scrub.

use std::sync::Arc;
use std::time::Instant;

use super::ReplicatedVolume;
use super::damage_watch::{await_records, record_damage};
use super::members::{COPY_TIME, EDIT_TIME, FIND_TIME, Members, MembersError, member_on};
use super::scrub::{self, End, Event, Owner};
use super::shared::Shared;
use crate::transport;
use crate::wire::{ListedCopy, Order};
use admin::integrity::ReplacementStatus;
use admin::messages::{Failure, MemberRepair};
use admin::snapshots::now_s;
use model::{NewMember, NodeName, ScrubRecord};
use replication::writer::{EditRefusal, MemberEdit, Outcome, Repair, ReplaceMember, ScrubPlan, UpkeepRecords};

impl Members {
    /// Carries out an order of upkeep. The resync that follows it takes its own time.
    pub(super) fn repair(&self, shared: &Arc<Shared>, repair: &MemberRepair) -> Result<(), MembersError> {
        match repair {
            // Upkeep plans the replacement of a copy whose loss this writer has not noticed. But this one has to stay if it returns.
            MemberRepair::Replace(order) if order.is_planned && self.has_lost_needed_copy(shared, &order.old) => {
                self.give_up_open_copy(shared, &order.old)?;
                self.replace(shared, &ReplaceMember { is_planned: false, ..order.clone() })
            }
            MemberRepair::Replace(order) => {
                if !order.is_planned {
                    self.drop_if_deleted(shared, &order.old)?;
                }
                self.replace(shared, order)
            }
            MemberRepair::Recreate { node } => {
                self.drop_if_deleted(shared, node)?;
                self.recreate(shared, node)
            }
            MemberRepair::Abandon { node } => {
                shared.change_members(MemberEdit::EndReplacement { leaving: node.clone() }, EDIT_TIME)?;
                log::info!("gave up the new copy on node {node}");
                Ok(())
            }
            MemberRepair::Readdress { node, address } => self.readdress(shared, node, address),
            MemberRepair::Compare { node } => self.begin_renewal_check(shared, node),
            MemberRepair::Renew { node, from, to, others_min } => self.renew(shared, node, *from, *to, *others_min),
            MemberRepair::Mirror { node, from, to } => {
                self.order_mirror(shared, node, Order::Mirror { from: *from, to: *to })
            }
            MemberRepair::SwitchToMirror { node } => self.switch_to_mirror(shared, node),
            MemberRepair::Heal { nodes } => {
                self.heal_from_old_copies(shared, nodes);
                if await_records(shared) { Ok(()) } else { Err(MembersError::Slow) }
            }
            MemberRepair::Add { new, copies } => {
                let has_enough = shared.look(|state| state.writer.view().wanted_copies() >= *copies);
                if has_enough { Ok(()) } else { self.add(shared, new) }
            }
            MemberRepair::Remove { node, copies } => self.remove_surplus(shared, node, *copies),
        }
    }

    /// Carries out [`MemberRepair::Remove`].
    fn remove_surplus(&self, shared: &Arc<Shared>, node: &NodeName, copies: usize) -> Result<(), MembersError> {
        self.drop_if_deleted(shared, node)?;
        let view = shared.look(|state| state.writer.view().clone());
        let mut sound = shared.look(|state| state.linked_members());
        sound.retain(|member| view.is_in_sync(&member.node));
        let others = sound.iter().filter(|member| member.node != *node).count();
        let is_sound = others < sound.len();
        let is_unchecked = is_sound && !view.has_passed_renewal_check(node, now_s());
        if others < copies || is_unchecked || view.replacements().next().is_some() {
            return Err(EditRefusal::StillNeeded(node.clone()).into());
        }
        self.remove(shared, node)
    }

    /// Stores the new address of a member, if its node answers there. The node may have lost its copy.
    fn readdress(&self, shared: &Arc<Shared>, node: &NodeName, address: &str) -> Result<(), MembersError> {
        let member = shared.look(|state| member_on(state.writer.view(), node));
        let Some(member) = member else { return Err(EditRefusal::NotAMember(node.clone()).into()) };
        let moved = NewMember { address: address.to_owned(), ..member.as_new() };
        if let Err(source) = self.connector.find_copy(&moved, Instant::now() + FIND_TIME)
            && !source.is_absent()
        {
            return Err(MembersError::Address { node: node.clone(), source: Box::new(source) });
        }
        self.connector.while_moving(&member, address, || shared.change_members(MemberEdit::Add(moved), EDIT_TIME))?;
        shared.forget_errors(node);
        self.connector.forget_failure(node);
        log::info!("node {node} has the address {address} now");
        Ok(())
    }

    /// Takes a copy out of sync if its node says that it has none. Open files outlast their folder, so the session with
    /// such a copy shows no fault.
    fn drop_if_deleted(&self, shared: &Arc<Shared>, node: &NodeName) -> Result<(), MembersError> {
        let view = shared.look(|state| state.writer.view().clone());
        let Some(index) = view.member_on(node) else { return Ok(()) };
        if !view.is_in_sync(node) {
            return Ok(());
        }
        let member = view.members[usize::from(index.0)].as_new();
        let found = self.connector.find_copy(&member, Instant::now() + FIND_TIME);
        let has_moved = *node == self.connector.writer.node && self.local.as_ref().is_some_and(|copy| copy.has_moved());
        if !has_moved && !found.is_err_and(|error| error.is_absent()) {
            return Ok(());
        }
        self.give_up_open_copy(shared, node)
    }

    /// Whether `node` is this writer's own, needs its copy to serve, and has no usable one by the word of its replica.
    fn has_lost_needed_copy(&self, shared: &Arc<Shared>, node: &NodeName) -> bool {
        if *node != self.connector.writer.node || !self.must_stay_a_member() {
            return false;
        }
        let Some(member) = shared.look(|state| member_on(state.writer.view(), node)) else { return false };
        let listed =
            transport::inventory(&member.address, node, &self.connector.tls.current(), Instant::now() + FIND_TIME);
        // A copy on a faulty drive is listed as damaged, and a faulty root refuses the list.
        let is_lost =
            |copy: &ListedCopy| copy.volume == self.connector.volume && copy.former.is_none() && copy.is_damaged;
        match listed {
            Ok(listed) => listed.copies.iter().any(is_lost),
            Err(error) => error.is_lasting() && !error.is_too_old(),
        }
    }

    /// Takes a copy out of sync of which only open files are left, unless it is the last one.
    fn give_up_open_copy(&self, shared: &Arc<Shared>, node: &NodeName) -> Result<(), MembersError> {
        let view = shared.look(|state| state.writer.view().clone());
        let Some(index) = view.member_on(node) else { return Ok(()) };
        if !view.is_in_sync(node) {
            return Ok(());
        }
        shared.probe_copies();
        let is_given_up = shared.with_writer(None, |state, now| {
            let is_given_up = state.writer.give_up_deleted(now, index);
            if is_given_up
                && state.local() == Some(index)
                && let Some(copy) = &self.local
            {
                copy.note_deleted();
            }
            is_given_up
        });
        if is_given_up {
            shared.wait(EDIT_TIME, |state| !state.writer.view().is_in_sync(node))?;
        }
        Ok(())
    }

    /// Adds the new member, and creates its copy. If that fails, the node is removed again.
    fn replace(&self, shared: &Arc<Shared>, order: &ReplaceMember) -> Result<(), MembersError> {
        let node = &order.new.node;
        self.check_new_member(node)?;
        self.check_replicas_take_new_fields(shared)?;
        self.keep_old_copy(shared, &order.new)?;
        let has_unchecked_bytes = order.is_planned && self.watch.has_unchecked_bytes(shared);
        shared.with_writer(None, |state, _| {
            state.writer.set_has_unchecked_bytes(has_unchecked_bytes);
            state.disputed_until = None;
        });
        self.connector.while_adding(node, || {
            shared.change_members(MemberEdit::Replace(order.clone()), EDIT_TIME)?;
            match self.recreate(shared, node) {
                // The node had an old copy, which is in sync already.
                Err(MembersError::Refused(EditRefusal::NotLost(_))) => Ok(()),
                Err(error @ MembersError::NewCopy { .. }) => {
                    shared.change_members(MemberEdit::EndReplacement { leaving: node.clone() }, EDIT_TIME)?;
                    Err(error)
                }
                made => made,
            }
        })?;
        log::info!("the copy on node {node} is to replace that on node {}", order.old);
        Ok(())
    }

    /// Creates the copy of a member that is not in sync, unless the member has a copy.
    fn recreate(&self, shared: &Arc<Shared>, node: &NodeName) -> Result<(), MembersError> {
        let view = shared.look(|state| state.writer.view().clone());
        let Some(member) = member_on(&view, node) else { return Err(EditRefusal::NotAMember(node.clone()).into()) };
        // An empty copy must never stand for one that is in sync.
        if view.is_in_sync(node) {
            return Err(EditRefusal::NotLost(node.clone()).into());
        }
        let made = self.connector.make_copy(&member, &self.superblock, &view, Instant::now() + COPY_TIME);
        made.map_err(|source| MembersError::NewCopy { node: node.clone(), source: Box::new(source) })?;
        shared.forget_errors(node);
        self.connector.forget_failure(node);
        Ok(())
    }
}

impl ReplicatedVolume {
    /// Carries out an order of upkeep, as the admin socket does.
    pub fn repair(&self, repair: &MemberRepair) -> Result<(), Failure> {
        Ok(self.members.repair(&self.shared, repair)?)
    }

    /// Asks the copies whether a scrub is due early, as for the blocks that a power cut has left unproven.
    pub fn is_early_scrub_due(&self) -> bool {
        self.members.watch.follow_up(&self.shared);
        self.shared.look(|state| state.writer.view_with_records().is_early_scrub_due(now_s()))
    }

    /// Continues the scrub that the view records, or begins one, and repairs by majority. Stops early when `goes_on`
    /// returns false. The view then records how far the scrub has come.
    ///
    /// `rate` is the most bytes of each copy a second.
    pub fn scrub(&self, rate: u64, mut goes_on: impl FnMut() -> bool) -> Result<ScrubRecord, Failure> {
        self.members.watch.follow_up(&self.shared);
        let view = self.view();
        let mut record = view.upkeep.scrub.unwrap_or_default();
        let piece_bytes = self.shared.look(|state| state.writer.piece_bytes());
        let from = super::scrub_schedule::beginning(record.position, piece_bytes, view.size_bytes);
        let mut wrong_bytes = if from == 0 { 0 } else { record.wrong_bytes };
        let plan = ScrubPlan { from, repair: Repair::Majority, rate, accepts_loss: false };
        let end = scrub::run(&self.shared, Owner::Scrub, plan, |event| {
            if let Event::Found(found) = event
                && found.outcome != Outcome::Repaired
            {
                wrong_bytes += found.len;
            }
            goes_on()
        })?;
        match end {
            End::Done(_) if !self.is_whole() => return Err("a copy was lost during the scrub".into()),
            End::Done(_) => record = ScrubRecord { ended_s: now_s(), position: 0, wrong_bytes },
            End::GivenUp(position) => record = ScrubRecord { position, wrong_bytes, ..record },
        }
        record_damage(&self.shared);
        let records = UpkeepRecords { scrub: Some(record), ..UpkeepRecords::default() };
        self.shared.with_writer(None, |state, now| state.writer.record(now, records));
        if !await_records(&self.shared) {
            return Err(MembersError::Slow.into());
        }
        Ok(record)
    }

    /// How far the present scrub or comparison has come, in bytes. `None` if none is running.
    pub fn scrub_position(&self) -> Option<u64> {
        self.shared.look(|state| state.writer.scrub_progress()).map(|pass| pass.position)
    }

    /// The replacements under way, each with what keeps it from ending.
    pub fn replacements(&self) -> Vec<ReplacementStatus> {
        self.shared.look(super::comparison::replacements)
    }

    /// Whether every copy is in sync and connected.
    pub fn is_whole(&self) -> bool {
        let status = self.status();
        status.present().all(|member| member.connected) && status.in_sync == status.present().count()
    }
}
