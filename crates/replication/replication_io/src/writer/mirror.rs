//! Has a member move its copy to another of its drives, while the copy stays in sync.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::members::{COPY_TIME, EDIT_TIME, FIND_TIME, Members, MembersError, member_on};
use super::shared::Shared;
use crate::transport::{self, OrderScope};
use crate::wire::Order;
use model::{MemberIndex, NodeName};
use process::wait::{self, poll_until};
use replication::writer::EditRefusal;

impl Members {
    /// Gives the replica of a member an order about its mirror.
    pub(super) fn order_mirror(&self, shared: &Shared, node: &NodeName, order: Order) -> Result<(), MembersError> {
        let view = shared.look(|state| state.writer.view().clone());
        let member = member_on(&view, node).ok_or_else(|| EditRefusal::NotAMember(node.clone()))?;
        let configs = self.connector.tls.current();
        let deadline = Instant::now() + COPY_TIME;
        let done = transport::order(
            &member.address,
            node,
            &configs,
            OrderScope::of(&view),
            order,
            &self.connector.right,
            deadline,
        );
        done.map(drop).map_err(|source| MembersError::NewCopy { node: node.clone(), source: Box::new(source) })
    }

    /// Carries out [`MemberRepair::SwitchToMirror`](admin::messages::MemberRepair::SwitchToMirror).
    pub(super) fn switch_to_mirror(&self, shared: &Arc<Shared>, node: &NodeName) -> Result<(), MembersError> {
        let index = shared.look(|state| state.writer.view().member_on(node));
        let index = index.ok_or_else(|| EditRefusal::NotAMember(node.clone()))?;
        if shared.with_writer(None, |state, _| state.writer.expect_restart(true)) {
            return Err(EditRefusal::Busy.into());
        }
        let switched = suspend(shared, index).and_then(|()| self.switch_suspended(shared, node, index));
        shared.with_writer(None, |state, _| state.writer.expect_restart(false));
        switched
    }

    fn switch_suspended(&self, shared: &Arc<Shared>, node: &NodeName, index: MemberIndex) -> Result<(), MembersError> {
        if shared.look(|state| state.local()) == Some(index)
            && let Some(copy) = &self.local
        {
            copy.let_go(FIND_TIME);
        }
        let switched = self.order_mirror(shared, node, Order::SwitchToMirror);
        shared.with_writer(None, |state, now| state.writer.take_back(now, index));
        poll_until(LOOK, EDIT_TIME, || shared.look(|state| state.writer.is_linked(index)) || shared.is_closing());
        switched?;
        log::info!("node {node} has moved its copy to another drive");
        Ok(())
    }
}

/// Suspends a member as soon as the writer has all unflushed writes in memory.
fn suspend(shared: &Arc<Shared>, index: MemberIndex) -> Result<(), MembersError> {
    let deadline = Instant::now() + COPY_TIME;
    while !shared.with_writer(None, |state, now| state.writer.suspend(now, index)) {
        if Instant::now() >= deadline || shared.is_closing() {
            return Err(EditRefusal::Busy.into());
        }
        wait::pause(LOOK);
    }
    Ok(())
}

const LOOK: Duration = Duration::from_millis(20);
