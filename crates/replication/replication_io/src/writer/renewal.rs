//! Has a member make its copy anew, as a rule on another of its drives.
//!
//! A view has one member on a node, so the old copy leaves before the new one is filled. A sound copy therefore has to pass a
//! [comparison](super::comparison) first. After a crash at any point the node has one of the two copies, which is resynced.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::damage_watch::{await_records, scrub_now};
use super::members::{COPY_TIME, EDIT_TIME, FIND_TIME, Members, MembersError};
use super::shared::Shared;
use crate::drive_choice::is_full;
use crate::transport::{self, OrderScope};
use crate::wire::Order;
use admin::snapshots::now_s;
use model::{CopyState, DriveId, Member, MemberIndex, NodeName, RenewalCheck, View};
use replication::writer::{EditRefusal, Renewal, UpkeepRecords};

impl Members {
    /// Stores that the copies are to be compared before the one on `node` is renewed. Every writer goes on with that.
    pub(super) fn begin_renewal_check(&self, shared: &Arc<Shared>, node: &NodeName) -> Result<(), MembersError> {
        self.check_replicas_take_new_fields(shared)?;
        shared.with_writer(None, |state, now| {
            let view = state.writer.view_with_records();
            if view.may_repair_wrong_bytes() {
                return scrub_now(state, now);
            }
            if view.awaited_renewal_check().is_none() && !view.has_passed_renewal_check(node, now_s()) {
                let renewal = Some(RenewalCheck { node: node.clone(), uncompared: Some(0), time_s: now_s() });
                state.disputed_until = None;
                state.writer.record(now, UpkeepRecords { renewal, ..UpkeepRecords::default() });
            }
        });
        if await_records(shared) { Ok(()) } else { Err(MembersError::Slow) }
    }

    /// Carries out [`MemberRepair::Renew`](admin::messages::MemberRepair::Renew).
    pub(super) fn renew(
        &self,
        shared: &Arc<Shared>,
        node: &NodeName,
        from: DriveId,
        to: Option<DriveId>,
        others_min: usize,
    ) -> Result<(), MembersError> {
        let view = shared.look(|state| state.writer.view().clone());
        let index = view.member_on(node).ok_or_else(|| EditRefusal::NotAMember(node.clone()))?;
        let renewal = self.kind_of_renewal(&view, &view.members[usize::from(index.0)], from, others_min)?;
        // A repeated order finds the new copy in the place of the damaged one.
        if to == Some(from) && renewal != Renewal::OfLostCopy {
            return Err(EditRefusal::NotLost(node.clone()).into());
        }
        shared.probe_copies();
        shared.with_writer(None, |state, now| {
            let view = state.writer.view();
            if view.member_on(node) != Some(index) {
                return Err(EditRefusal::NotAMember(node.clone()));
            }
            if renewal == Renewal::OfLostCopy || !view.is_in_sync(node) {
                return state.writer.set_aside(now, index, Renewal::OfLostCopy);
            }
            if matches!(renewal, Renewal::Planned { .. }) && !view.has_passed_renewal_check(node, now_s()) {
                return Err(EditRefusal::NotLost(node.clone()));
            }
            state.writer.set_aside(now, index, renewal)
        })?;
        let renewed = self.order_renewal(shared, index, from, to);
        shared.forget_errors(node);
        self.connector.forget_failure(node);
        shared.with_writer(None, |state, now| state.writer.take_back(now, index));
        renewed?;
        log::info!("node {node} has made its copy anew");
        Ok(())
    }

    /// Asks a member whether its copy and the drive `from` work. Fails if the copy is on another drive.
    fn kind_of_renewal(
        &self,
        view: &View,
        member: &Member,
        from: DriveId,
        others_min: usize,
    ) -> Result<Renewal, MembersError> {
        let Member { node, address, .. } = member;
        let listed = transport::inventory(address, node, &self.connector.tls.current(), Instant::now() + FIND_TIME);
        let listed = listed.map_err(|source| MembersError::NewCopy { node: node.clone(), source: Box::new(source) })?;
        let present = listed.copies.iter().find(|copy| copy.volume == view.volume && copy.former.is_none());
        let Some(copy) = present.filter(|copy| copy.drive == from) else {
            return Err(MembersError::OtherDrive { node: node.clone() });
        };
        if copy.is_damaged || view.classify(node, copy.position) == CopyState::Abandoned {
            return Ok(Renewal::OfLostCopy);
        }
        let is_full = listed.drives.iter().any(|drive| drive.id == from && is_full(drive));
        Ok(if is_full { Renewal::OfFullCopy { others_min } } else { Renewal::Planned { others_min } })
    }

    /// Orders the new copy of a member that is set aside.
    fn order_renewal(
        &self,
        shared: &Arc<Shared>,
        index: MemberIndex,
        from: DriveId,
        to: Option<DriveId>,
    ) -> Result<(), MembersError> {
        if !shared.wait(EDIT_TIME, |state| state.writer.has_left(index))? {
            return Err(MembersError::Slow);
        }
        let view = shared.look(|state| state.writer.view().clone());
        let Member { node, address, .. } = &view.members[usize::from(index.0)];
        let is_local = shared.look(|state| state.local()) == Some(index);
        let local = if is_local { self.local.as_ref() } else { None };
        if let Some(copy) = local {
            copy.let_go(CLOSING_TIME);
        }
        let order = Order::Renew { superblock: self.superblock.render(), view: Box::new(view.clone()), from, to };
        let configs = self.connector.tls.current();
        let deadline = Instant::now() + COPY_TIME;
        let done =
            transport::order(address, node, &configs, OrderScope::of(&view), order, &self.connector.right, deadline);
        if let Some(copy) = local {
            // The control thread may have begun to open the old copy just before it learned of the session's end.
            copy.let_go(Duration::ZERO);
        }
        done.map(drop).map_err(|source| MembersError::NewCopy { node: node.clone(), source: Box::new(source) })
    }
}

/// How long the writer waits for its own copy to close. The replica waits further if the drive is sound.
const CLOSING_TIME: Duration = Duration::from_secs(1);
