//! Saves what only old copies have: former ones, and those of former members.
//!
//! An old copy is only read. Its block counts if it has the checksum that the copies in sync have kept, which the writer checks.

use std::sync::Arc;
use std::time::Instant;

use super::damage_watch::{await_checks, await_records, record_damage};
use super::members::{COPY_TIME, FIND_TIME, Members, MembersError};
use super::shared::Shared;
use crate::copy::executor::digest_of_sum;
use crate::drive_choice::best;
use crate::transport::{self, OpenError, OrderScope};
use crate::wire::{Order, REMAINS_BYTES_MAX, RemainsRequest, Report};
use block_io::sums::sum_of;
use model::{DAMAGE_BLOCK_BYTES, FormerCopy, NewMember, ViewNumber};
use process::locks::lock;
use replication::writer::{OfferedBlock, UpkeepRecords};

impl Members {
    /// Looks for the lost blocks on these nodes, and on those of earlier calls.
    pub(super) fn heal_from_old_copies(&self, shared: &Arc<Shared>, nodes: &[NewMember]) {
        // The writer takes one offer at a time.
        let mut known = lock(&self.watch.nodes_with_old_copies);
        known.extend(nodes.iter().map(|node| (node.node.clone(), node.clone())));
        for node in known.values() {
            if shared.look(|state| state.writer.lost_ranges().is_empty()) {
                break;
            }
            self.heal_from_node(shared, node);
        }
        record_damage(shared);
    }

    /// Stores that zeros are about to replace the lost blocks, so that no old copy is deleted without a person.
    pub(super) fn protect_old_copies(&self, shared: &Arc<Shared>) -> Result<(), MembersError> {
        if shared.look(|state| state.writer.lost_ranges().is_empty()) {
            return Ok(());
        }
        shared.with_writer(None, |state, now| {
            let zeroed = Some(state.writer.view().number.next());
            state.writer.record(now, UpkeepRecords { zeroed, ..UpkeepRecords::default() });
        });
        if await_records(shared) { Ok(()) } else { Err(MembersError::Slow) }
    }

    /// Saves what only the old copy on a node has, before the node becomes a member and a resync overwrites that copy.
    pub(super) fn keep_old_copy(&self, shared: &Arc<Shared>, new: &NewMember) -> Result<(), MembersError> {
        let NewMember { node, address, .. } = new;
        let view = shared.look(|state| state.writer.view().clone());
        if view.member_on(node).is_some() {
            return Ok(());
        }
        let configs = self.connector.tls.current();
        let failed = |source| MembersError::Copy { node: node.clone(), source: Box::new(source) };
        // Only a recovery gives writes up.
        let was_recovered = view.history.recovered != ViewNumber::NONE;
        let listed = match transport::inventory(address, node, &configs, Instant::now() + FIND_TIME) {
            Err(error) if error.is_not_understood() || !was_recovered => return Ok(()),
            listed => listed.map_err(failed)?,
        };
        let present = listed.copies.iter().find(|copy| copy.volume == view.volume && copy.former.is_none());
        let Some(copy) = present else { return Ok(()) };
        self.heal_from_old_copies(shared, std::slice::from_ref(new));
        // No resync opens a damaged copy, and its renewal keeps it.
        if copy.is_damaged || !view.classify(node, copy.position).may_be_given_up() {
            return Ok(());
        }
        if best(&listed.drives, view.class()).is_some_and(|drive| drive.free_bytes < copy.bytes) {
            return Err(MembersError::OldCopyInTheWay { node: node.clone() });
        }
        let scope = OrderScope::of(&view);
        let deadline = Instant::now() + COPY_TIME;
        match transport::order(address, node, &configs, scope, Order::SetAside, &self.connector.right, deadline) {
            Ok(_) => log::info!("node {node} keeps its old copy as a former one"),
            Err(error) if error.is_not_understood() && !was_recovered => {}
            Err(error) if error.is_not_understood() => return Err(MembersError::TooOldToKeep { node: node.clone() }),
            Err(error) => return Err(failed(error)),
        }
        Ok(())
    }

    fn heal_from_node(&self, shared: &Arc<Shared>, node: &NewMember) {
        let deadline = Instant::now() + FIND_TIME;
        let Ok(listed) = transport::inventory(&node.address, &node.node, &self.connector.tls.current(), deadline)
        else {
            return;
        };
        let is_in_sync = shared.look(|state| state.writer.view().is_in_sync(&node.node));
        let copies = listed.copies.iter().filter(|copy| copy.volume == self.connector.volume);
        for copy in copies.filter(|copy| copy.former.is_some() || !is_in_sync) {
            if let Err(error) = self.heal_from_copy(shared, node, copy.as_former()) {
                log::warn!("cannot look for lost blocks in an old copy: {error}");
            }
        }
    }

    fn heal_from_copy(
        &self,
        shared: &Arc<Shared>,
        node: &NewMember,
        former: Option<FormerCopy>,
    ) -> Result<(), OpenError> {
        let view = shared.look(|state| state.writer.view().clone());
        let configs = self.connector.tls.current();
        for range in shared.look(|state| state.writer.lost_ranges().clone()).iter() {
            let above = view.layers().find(|layer| *layer > range.layer);
            for offset in (range.offset..range.end()).step_by(REMAINS_BYTES_MAX as usize) {
                if shared.is_closing() || shared.is_stopped() {
                    return Ok(());
                }
                let len = (range.end() - offset).min(REMAINS_BYTES_MAX.into()) as u32;
                let request = RemainsRequest { former, layer: range.layer, above, offset, len };
                let order = Order::ReadRemains(request);
                let scope = OrderScope::of(&view);
                let deadline = Instant::now() + FIND_TIME;
                let report = transport::order(
                    &node.address,
                    &node.node,
                    &configs,
                    scope,
                    order,
                    &self.connector.right,
                    deadline,
                )?;
                if let Report::Remains { bytes } = report {
                    offer(shared, &request, &bytes);
                }
            }
        }
        Ok(())
    }
}

/// Offers the bytes that a request has brought, and waits until the writer has checked them.
fn offer(shared: &Arc<Shared>, request: &RemainsRequest, bytes: &[u8]) {
    let mut blocks = Vec::new();
    for (index, block) in (0..).zip(bytes.chunks(DAMAGE_BLOCK_BYTES as usize)) {
        let offset = request.offset + index * DAMAGE_BLOCK_BYTES;
        blocks.push(OfferedBlock {
            layer: request.layer,
            offset,
            bytes: block.to_vec(),
            sum: digest_of_sum(sum_of(block)),
        });
    }
    await_checks(shared);
    if shared.with_writer(None, |state, now| state.writer.offer_blocks(now, blocks)) {
        await_checks(shared);
    }
}
