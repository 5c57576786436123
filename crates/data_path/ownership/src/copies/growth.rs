//! Grows a replicated volume while it is at rest.
//!
//! First the copies on other nodes are extended, then the one on this node. The new size takes effect with the view of
//! the next claim, which every copy in sync has to accept. So a volume is never larger than one of its copies in sync.
//!
//! A size that needs larger regions is stored first, because a copy with merged regions cannot serve the old size. The
//! copies are asked before that, and after a crash the next claim extends them.

use std::sync::{Arc, Weak};
use std::thread;
use std::time::Instant;

use super::Inner;
use super::claim::{CLAIM_TIME_MAX, REST_PATIENCE, Stored, failed, waiting};
use super::own_copy::is_closed_to_user;
use crate::contract::{ChangeError, ClaimError, Guest};
use disk_format::{GeometryError, SectorSize, Superblock, check_geometry};
use model::{ClaimKind, Member, MemberState, View};
use replication::region::Completeness;
use replication_io::growth_check::{self, needs_larger_regions};
use replication_io::measure::Measuring;
use replication_io::transport;
use replication_io::wire::NewLength;
use replication_io::writer::{AttachError, Setup};
use view_store::Swap;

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
        self.check_copies(&stored.view, size_bytes)?;
        if needs_larger_regions(stored.view.size_bytes, size_bytes) {
            store_size(&mut stored, size_bytes)?;
            if let Err(error) = self.lengthen_others(&stored.view, size_bytes) {
                log::warn!("{error}; the next claim tries again");
            }
        } else {
            self.lengthen_others(&stored.view, size_bytes)?;
            stored.view.size_bytes = size_bytes;
        }
        Ok(stored)
    }

    fn check_copies(&self, view: &View, size_bytes: u64) -> Result<(), ChangeError> {
        let Setup { node, tls, opening_time, .. } = &self.plan.setup;
        let dir = Some(self.plan.copy.dir()).filter(|dir| !is_closed_to_user(dir));
        let configs = &tls.current();
        let measuring =
            Measuring { volume: view.volume, node, dir, open: Weak::new(), configs, timeout: *opening_time };
        Ok(growth_check::check(&measuring, view, size_bytes)?)
    }

    /// Orders the copies to grow that this process does not open itself. Only a failure of a copy in sync is an error: the
    /// others grow when they return.
    fn lengthen_others(&self, view: &View, size_bytes: u64) -> Result<(), ChangeError> {
        let Setup { node: own, tls, right, opening_time, .. } = &self.plan.setup;
        let configs = tls.current();
        let order_scope = transport::OrderScope::of(view);
        let deadline = Instant::now() + *opening_time;
        let lengthen = |member: &Member| {
            let length = NewLength { size_bytes, completeness: Completeness::of(member.state) };
            transport::lengthen(&member.address, &member.node, &configs, order_scope, length, right, deadline)
        };
        let is_own_closed = is_closed_to_user(self.plan.copy.dir());
        thread::scope(|scope| {
            let others = view.present().filter(|member| member.node != *own || is_own_closed);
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

/// Stores the next view, which differs only in its size.
fn store_size(stored: &mut Stored, size_bytes: u64) -> Result<(), ClaimError> {
    let grown = View { number: stored.view.number.next(), size_bytes, ..stored.view.clone() };
    match stored.views.swap(stored.view.number, &grown).map_err(|error| failed(error.into()))? {
        Swap::Conflict(actual) if actual != grown => Err(ClaimError::Busy),
        Swap::Stored | Swap::Conflict(_) => {
            stored.view = grown;
            Ok(())
        }
    }
}

/// Fails unless a volume can grow to this size.
fn check_growth(present_bytes: u64, size_bytes: u64, sector_size: SectorSize) -> Result<(), ChangeError> {
    check_geometry(size_bytes, sector_size)?;
    if size_bytes < present_bytes {
        return Err(GeometryError::Shrinking { size_bytes, present_bytes }.into());
    }
    Ok(())
}
