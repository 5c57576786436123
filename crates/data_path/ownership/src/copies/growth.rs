//! Grows a replicated volume while it is at rest.
//!
//! First the copies on other nodes are extended, then the one on this node. The new size takes effect with the view of
//! the next claim, which every copy in sync has to accept. So a volume is never larger than one of its copies in sync.

use std::sync::Arc;
use std::thread;
use std::time::Instant;

use super::Inner;
use super::claim::{CLAIM_TIME_MAX, REST_PATIENCE, Stored, failed, waiting};
use crate::contract::{ChangeError, Guest};
use disk_format::{GeometryError, SectorSize, Superblock, check_geometry};
use model::{ClaimKind, Member, MemberState, View};
use replication::region::Regions;
use replication_io::transport;
use replication_io::writer::{AttachError, Setup};

impl Inner {
    /// Grows the volume to `size_bytes`: by a new claim if this process is the last writer, and otherwise by a loan.
    pub(super) fn grow(self: &Arc<Self>, size_bytes: u64) -> Result<(), ChangeError> {
        if !self.is_last_writer()? {
            check_growth(self.plan.volume.size_bytes(), size_bytes, self.plan.setup.superblock.sector_size)?;
            // A replica cannot extend a copy that a writer at rest keeps open. A loan makes that writer let go.
            if self.is_lender_at_rest() {
                self.borrow()?;
                self.end_claim().map_err(ChangeError::Flush)?;
            }
            self.borrow_with(|stored| self.make_room(stored, size_bytes))?;
            return self.end_claim().map_err(ChangeError::Flush);
        }
        self.end_claim().map_err(ChangeError::Flush)?;
        let deadline = Instant::now() + REST_PATIENCE;
        let stored = self.await_rest(deadline, deadline, &|| true)?;
        let grown = self.make_room(stored, size_bytes)?;
        let attachment = self.attach(grown, Guest::default(), ClaimKind::Service, false).map_err(failed)?;
        match self.await_served(&attachment, Instant::now() + CLAIM_TIME_MAX, &|| true) {
            Ok(true) => Ok(()),
            Ok(false) => Err(waiting(&attachment).into()),
            Err(reason) => Err(failed(AttachError::Stopped(reason)).into()),
        }
    }

    /// Extends the other nodes' copies, and returns the view with the new size for the next claim.
    fn make_room(&self, mut stored: Stored, size_bytes: u64) -> Result<Stored, ChangeError> {
        let Superblock { sector_size, .. } = self.plan.setup.superblock;
        check_growth(stored.view.size_bytes, size_bytes, sector_size)?;
        self.lengthen_others(&stored.view, size_bytes)?;
        stored.view.size_bytes = size_bytes;
        Ok(stored)
    }

    /// Orders the copies on other nodes to grow. Only a failure of a copy in sync is an error: the others grow when
    /// they return.
    fn lengthen_others(&self, view: &View, size_bytes: u64) -> Result<(), ChangeError> {
        let Setup { node: own, tls, right, opening_time, .. } = &self.plan.setup;
        let configs = tls.current();
        let order_scope = transport::OrderScope::of(view);
        let deadline = Instant::now() + *opening_time;
        let lengthen = |member: &Member| {
            transport::lengthen(&member.address, &member.node, &configs, order_scope, size_bytes, right, deadline)
        };
        thread::scope(|scope| {
            let others = view.present().filter(|member| member.node != *own);
            let working: Vec<_> = others.map(|member| (member, scope.spawn(move || lengthen(member)))).collect();
            for (Member { node, state, .. }, thread) in working {
                let Ok(Err(error)) = thread.join() else { continue };
                if matches!(state, MemberState::InSync(_)) {
                    return Err(ChangeError::Copy { node: node.to_string(), reason: error.to_string() });
                }
                log::warn!("the copy on node {node} will grow when it returns: {error}");
            }
            Ok(())
        })
    }
}

/// Fails unless a volume with copies can grow to this size.
fn check_growth(present_bytes: u64, size_bytes: u64, sector_size: SectorSize) -> Result<(), ChangeError> {
    check_geometry(size_bytes, sector_size)?;
    if size_bytes < present_bytes {
        return Err(GeometryError::Shrinking { size_bytes, present_bytes }.into());
    }
    let regions = Regions::of(present_bytes);
    if Regions::of(size_bytes).region_bytes() != regions.region_bytes() {
        return Err(ChangeError::TooLarge { max_bytes: regions.max_bytes() });
    }
    Ok(())
}
