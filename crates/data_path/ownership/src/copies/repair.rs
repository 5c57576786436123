//! Borrows a volume that has no writer for its upkeep: a writer without a guest and without a cipher.
//!
//! A repair begins only if no other process uses the volume, and every other claim replaces it at once. The resync
//! then goes on under the new writer. Like any [loan](super::loan), a repair hands the volume back at its end.

use std::path::Path;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::claim::{CLAIM_TIME_MAX, failed, in_sync, owner};
use super::lender::Lender;
use super::loan::{ANSWER_TIME, Loan, Watch, check_not_diverged, writer_node};
use crate::contract::ClaimError;
use model::{ClaimKind, View, WriterId};
use process::wait::{self, Wait};
use replication::writer::StopReason;
use replication_io::presence::{self, Heard};
use replication_io::writer::{AttachError, AttachOptions, ReplicatedVolume, Setup};
use view_store::{Swap, ViewStore, ViewStoreError};

/// Everything that a repair needs to claim a volume.
pub struct RepairPlan<'a> {
    pub setup: Setup,
    /// Opens the store of the volume's view.
    pub views: &'a dyn Fn() -> Box<dyn ViewStore>,
    /// The folder in which this node has its copy, if it has one.
    pub own_copy: &'a Path,
    /// True if the last writer has been gone for so long that its unfinished writes may be settled without it.
    pub is_writer_lost: bool,
}

/// A volume that this process has claimed for a repair. Dropping it hands the volume back.
pub struct RepairClaim {
    pub writer: ReplicatedVolume,
    /// Declared last, so that the writer has ended when the volume is handed back.
    _hand_back: HandBack,
}

/// Hands a volume back when it is dropped.
struct HandBack {
    loan: Loan,
    views: Box<dyn ViewStore>,
}

impl RepairPlan<'_> {
    /// Claims the volume. Fails if a machine, a command or another repair may be using it.
    pub fn claim(&self) -> Result<RepairClaim, ClaimError> {
        let mut views = (self.views)();
        let (view, heard) = self.await_absence(&mut *views)?;

        // This view fails if the last writer has stored another one since. A claim would build on that view instead.
        let node = self.setup.node.clone();
        let reservation = WriterId { node, attachment: ClaimKind::Repair.attachment(Uuid::new_v4()) };
        let loan = Loan { lender: view.holder().cloned(), names: vec![reservation.attachment] };
        let mut hand_back = HandBack { loan, views: (self.views)() };
        let reserved = view.claimed_by(reservation);
        match views.swap(view.number, &reserved).map_err(of_store)? {
            Swap::Conflict(actual) if actual != reserved => return Err(ClaimError::InUse { owner: owner(&actual) }),
            Swap::Stored | Swap::Conflict(_) => {}
        }

        let options = AttachOptions {
            views,
            view: reserved,
            shown: presence::shown(&heard),
            copy: None,
            kind: ClaimKind::Repair,
            ticket: None,
            expects_intents: presence::may_have_intents(&heard),
            intact: presence::intact(&heard),
            queues: 0,
            admin: None,
        };
        let writer = ReplicatedVolume::attach(&self.setup, options).map_err(failed)?;
        hand_back.loan.names.push(writer.claim());
        let claim = RepairClaim { writer, _hand_back: hand_back };
        // A copy that does not answer delays a claim by the lease.
        let time = CLAIM_TIME_MAX + Duration::from_millis(view.lease_ms.into());
        match claim.writer.wait_until_served(time) {
            Ok(true) => Ok(claim),
            Ok(false) => Err(failed(AttachError::Waiting { nodes: claim.writer.missing().join(", ") })),
            Err(reason) => Err(failed(AttachError::Stopped(reason))),
        }
    }

    /// Waits until it is certain enough that the volume has no writer. Returns the view, and what its copies have said.
    fn await_absence(&self, views: &mut dyn ViewStore) -> Result<(View, Vec<Heard>), ClaimError> {
        let Setup { node, tls, superblock, .. } = &self.setup;
        let first = read(views)?;
        let mut watch = Watch::new(&first);
        let deadline = Instant::now() + CLAIM_TIME_MAX;
        while Instant::now() < deadline {
            let view = read(views)?.sized(superblock.size_bytes);
            let heard = presence::hear_all(&view, node, self.own_copy, &tls.current(), ANSWER_TIME);
            let is_repaired = heard.iter().any(|heard| heard.is_of_live_repair(&view));
            if view.writer != first.writer || is_repaired {
                break;
            }
            check_not_diverged(&view)?;
            check_history(&view, &heard)?;
            let lender = Lender::judge(&view, &heard);
            let unchanged_for = watch.note(lender);
            let patience = match lender {
                // Another repair may be about to reach the copies.
                Lender::Absent(_) if view.claim_kind() == Some(ClaimKind::Repair) => REPAIR_PATIENCE.duration(),
                Lender::Absent(time) => time,
                Lender::Unsettled if self.is_writer_lost => UNSETTLED_PATIENCE.duration(),
                Lender::Unsettled => return Err(ClaimError::Unsettled { node: writer_node(&view) }),
                Lender::Silent => return Err(ClaimError::Silent { node: writer_node(&view) }),
                Lender::Unknown => return Err(failed(AttachError::Waiting { nodes: in_sync(&view).join(", ") })),
                Lender::Running | Lender::AtRest | Lender::Busy => {
                    return Err(ClaimError::InUse { owner: owner(&view) });
                }
            };
            if unchanged_for >= patience {
                return Ok((view, heard));
            }
            wait::pause(PAUSE);
        }
        Err(ClaimError::InUse { owner: "another process".to_owned() })
    }
}

impl Drop for HandBack {
    fn drop(&mut self) {
        if let Err(error) = self.loan.store_lender(&mut *self.views) {
            log::warn!("the list of copies names a repair as the writer until the volume is claimed again: {error}");
        }
    }
}

/// Fails if a copy knows a view that the store lacks, as after a restore of the store from a backup. Repeated repairs
/// would raise the stored view's number, and so make the way back harder.
fn check_history(view: &View, heard: &[Heard]) -> Result<(), ClaimError> {
    for (member, shown) in presence::shown(heard) {
        if view.is_contradicted_by(shown) {
            let node = view.members[usize::from(member.0)].node.clone();
            let reason = StopReason::WentBack { node, accepted: shown.accepted, stored: view.number };
            return Err(failed(AttachError::Stopped(reason)));
        }
    }
    Ok(())
}

/// Reads the view of a volume that has copies, also if they stay only for clones.
fn read(views: &mut dyn ViewStore) -> Result<View, ClaimError> {
    let view = views.read().map_err(of_store)?;
    if view.is_deleted() {
        return Err(of_store(ViewStoreError::Deleted { volume: view.volume }));
    }
    Ok(view)
}

fn of_store(error: ViewStoreError) -> ClaimError {
    failed(error.into())
}

/// How long a repair may take from storing its claim to reaching the copies. After that it counts as killed.
const REPAIR_PATIENCE: Wait = Wait { real: Duration::from_secs(3), short: Duration::from_secs(1) };
/// How long a lost writer gets to reconnect after all. A live writer tries every five seconds.
const UNSETTLED_PATIENCE: Wait = Wait { real: Duration::from_secs(6), short: Duration::from_secs(2) };
const PAUSE: Duration = Duration::from_millis(250);
