//! Hands an order to the process of this host that serves a volume, through its admin socket.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::order::Doer;
use super::{Order, Outcome, Refusal, Terms};
use admin::client::{self, AskError};
use admin::messages::{AdminRequest, ScrubRequest};
use admin::volume_status::{StatusSource, VolumeStatus};
use replication::writer::ScrubRefusal;

/// A process that has just answered.
pub(super) struct Process {
    /// The socket of the process, or the folder of its volume.
    pub place: PathBuf,
    /// A process on standby has no status while its store of views is away.
    status: Result<VolumeStatus, Refusal>,
}

impl Process {
    /// Asks the process at a place for its status. Fails if no process answers.
    pub fn greet(place: &Path) -> Result<Process, Refusal> {
        let status = match AskError::flatten(client::volume_status(place)) {
            Err(error @ (AskError::NotServed | AskError::Silent(_))) => return Err(error.into()),
            status => status.map_err(Refusal::from),
        };
        Ok(Process { place: place.to_owned(), status })
    }

    pub fn volume(&self) -> Option<Uuid> {
        self.status.as_ref().ok()?.device.volume.parse().ok()
    }

    /// The id of the process that is connected as the disk's virtual machine.
    pub fn front_end(&self) -> Option<i32> {
        Some(self.status.as_ref().ok()?.device.machine.as_ref()?.process)
    }

    /// Whether the process says that it is not the writer of its replicated volume.
    pub fn is_on_standby(&self) -> bool {
        matches!(&self.status, Ok(VolumeStatus { copies: Some(copies), .. }) if copies.source != StatusSource::Writer)
    }

    /// Has a process on standby claim its volume again, if only a command has displaced it. Returns the process as it
    /// is then.
    pub fn claim_back(self) -> Result<Process, Refusal> {
        match client::change(&self.place, &AdminRequest::ClaimBack) {
            Ok(()) => Process::greet(&self.place),
            Err(AskError::UnknownRequest) => Ok(self),
            Err(error) => Err(error.into()),
        }
    }

    /// Sends the order, and waits for its outcome.
    pub fn ask(&self, order: &Order, terms: Terms<'_>) -> Result<Outcome, Refusal> {
        match self.send(order, terms) {
            Err(Refusal::Failed(reason)) if order.doer() == Doer::Writer && self.is_on_standby() => {
                Err(Refusal::Elsewhere(reason))
            }
            result => result,
        }
    }

    fn send(&self, order: &Order, terms: Terms<'_>) -> Result<Outcome, Refusal> {
        let place = &self.place;
        let turn_time = time_left(terms.deadline, TURN_TIME)?;
        let request = match order.clone() {
            Order::Status => return Ok(Outcome::Status(Box::new(self.status.clone()?))),
            Order::EditSnapshots(edit) => return Ok(client::edit_snapshots(place, &edit, turn_time)?.into()),
            Order::Scrub(request) => return scrub(place, request, terms),
            Order::CatchUp(_) if self.is_on_standby() => return Err(Refusal::NotServed),
            Order::CatchUp(_) => return Ok(Outcome::Done),
            Order::Resize { size_bytes } => AdminRequest::Resize { size_bytes },
            Order::SetLimits(limits) => AdminRequest::SetLimits(limits),
            Order::SetPvc(pvc) => AdminRequest::SetPvc(pvc),
            Order::Fill => AdminRequest::Fill,
            Order::SetView(settings) => AdminRequest::SetView(settings),
            Order::SetSums(sums) => AdminRequest::SetSums { sums },
            Order::AddMember(new) => AdminRequest::AddMember(new),
            Order::RemoveMember(node) => AdminRequest::RemoveMember { node },
            Order::Repair(repair) => AdminRequest::Repair(repair),
        };
        client::change(place, &request)?;
        Ok(Outcome::Done)
    }
}

/// Runs a scrub. The process gives only a text as the reason of a refusal.
fn scrub(place: &Path, request: ScrubRequest, terms: Terms<'_>) -> Result<Outcome, Refusal> {
    match client::scrub(place, request, terms.watcher) {
        Err(AskError::Failed(reason)) if reason == ScrubRefusal::Busy.to_string() => Err(Refusal::Busy(reason)),
        result => Ok(Outcome::Scrub(result?)),
    }
}

/// The time until a deadline, or `usual` without one. Fails if the deadline has passed.
pub(super) fn time_left(deadline: Option<Instant>, usual: Duration) -> Result<Duration, Refusal> {
    let Some(deadline) = deadline else { return Ok(usual) };
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() { Err(Refusal::TooLate) } else { Ok(left) }
}

/// How long an order waits while the process edits snapshots for other clients.
const TURN_TIME: Duration = Duration::from_secs(300);
