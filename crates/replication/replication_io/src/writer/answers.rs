//! What the writer answers on the admin socket of its process.

use std::sync::Arc;
use std::time::SystemTime;

use super::members::Members;
use super::scrub::{self, End, Event, Owner};
use super::shared::Shared;
use super::{comparison, damage_watch};
use admin::integrity::Integrity;
use admin::messages::{Failure, MemberRepair, ScrubLine, ScrubOutcome, ScrubRequest};
use admin::volume_status::ReplicationStatus;
use block_io::pass::{JobKind, JobStatus};
use model::{NewMember, NodeName};
use replication::writer::{Repair, ScrubPlan, ViewSettings};

/// Answers the admin requests that need the writer.
pub(super) struct Answers {
    pub(super) shared: Arc<Shared>,
    pub(super) members: Arc<Members>,
}

impl admin::writer::Writer for Answers {
    fn status(&self) -> ReplicationStatus {
        let end = self.members.connector.tls.current().not_after;
        let seconds = end.duration_since(SystemTime::now()).unwrap_or_default().as_secs();
        ReplicationStatus { certificate_seconds: Some(seconds), ..self.shared.status() }
    }

    fn jobs(&self) -> Vec<JobStatus> {
        super::jobs::of(&self.shared)
    }

    fn integrity(&self) -> Integrity {
        self.members.watch.integrity(&self.shared)
    }

    fn has_local_copy(&self) -> bool {
        self.shared.look(|state| state.local().is_some())
    }

    fn add_member(&self, new: &NewMember) -> Result<(), Failure> {
        Ok(self.members.add(&self.shared, new)?)
    }

    fn remove_member(&self, node: &NodeName) -> Result<(), Failure> {
        Ok(self.members.remove(&self.shared, node)?)
    }

    fn repair(&self, repair: &MemberRepair) -> Result<(), Failure> {
        Ok(self.members.repair(&self.shared, repair)?)
    }

    fn set_view(&self, settings: ViewSettings) -> Result<(), Failure> {
        Ok(self.members.set(&self.shared, settings)?)
    }

    fn scrub(
        &self,
        request: &ScrubRequest,
        report: &mut dyn FnMut(ScrubLine) -> bool,
    ) -> Result<ScrubOutcome, Failure> {
        let repair = self.way_to_repair(request)?;
        let accepts_loss = matches!(repair, Repair::Trust(_));
        if repair != Repair::None {
            self.heal_from_old_copies();
        }
        if accepts_loss {
            self.members.protect_old_copies(&self.shared)?;
        }
        let plan = ScrubPlan { from: 0, repair, rate: request.rate.unwrap_or(RATE_DEFAULT), accepts_loss };
        let first = self.run_scrub(plan, report)?;
        if repair == Repair::None || !self.heal_from_old_copies() {
            return Ok(first);
        }
        let second = self.run_scrub(ScrubPlan { accepts_loss: false, ..plan }, report)?;
        let healed_bytes = first.left_bytes.saturating_sub(second.left_bytes);
        Ok(ScrubOutcome { repaired_bytes: first.repaired_bytes + healed_bytes.max(second.repaired_bytes), ..second })
    }
}

impl Answers {
    /// Looks for the lost blocks in old copies. Returns true if that has healed some.
    fn heal_from_old_copies(&self) -> bool {
        let lost_bytes = || self.shared.look(|state| state.writer.lost_ranges().bytes());
        let before = lost_bytes();
        let nodes: Vec<_> =
            self.shared.look(|state| state.writer.view().members.iter().map(model::Member::as_new).collect());
        self.members.heal_from_old_copies(&self.shared, &nodes);
        lost_bytes() < before
    }

    fn run_scrub(&self, plan: ScrubPlan, report: &mut dyn FnMut(ScrubLine) -> bool) -> Result<ScrubOutcome, Failure> {
        let view = self.shared.look(|state| state.writer.view().clone());
        let size = self.shared.look(|state| state.writer.regions().size_bytes());
        let allocated_bytes = super::jobs::allocated_bytes(&self.shared);
        let ended = scrub::run(&self.shared, Owner::Client, plan, |event| {
            report(match event {
                Event::Position(position) => {
                    let moved_bytes = self.shared.look(|state| state.writer.scrubbed_data_bytes());
                    let progress = JobKind::Scrub.at(position, size).over_holes(moved_bytes, allocated_bytes);
                    ScrubLine::Progress { position, size, data: progress.data }
                }
                Event::Found(found) => ScrubLine::Found(found),
            })
        });
        match ended? {
            End::Done(outcome) => {
                comparison::note_scrub(&self.shared, &view, &outcome);
                // The outcome counts even if the store of views is away.
                damage_watch::await_records(&self.shared);
                Ok(outcome)
            }
            End::GivenUp(_) => {
                Err("the scrub was cut short, as by a resize or a restart: give the command again".into())
            }
        }
    }

    /// Converts a client's scrub request to the way in which differing copies are repaired.
    fn way_to_repair(&self, request: &ScrubRequest) -> Result<Repair, Failure> {
        let member = |name: &str| {
            let node: NodeName = name.parse().ok()?;
            self.shared.look(|state| state.writer.view().member_on(&node))
        };
        match &request.trust {
            None if request.repair => Ok(Repair::Majority),
            None => Ok(Repair::None),
            Some(_) if !request.repair => Err("--trust needs --repair".into()),
            Some(name) => match member(name) {
                Some(member) => Ok(Repair::Trust(member)),
                None => Err(format!("node {name} has no copy of the volume").into()),
            },
        }
    }
}

/// The rate of a scrub whose request names none, in bytes per second for each copy. The guest's own writes slow it down
/// long before that.
const RATE_DEFAULT: u64 = 1 << 30;
