//! Compares the copies before a planned replacement deletes one of them.
//!
//! Where no sum protects the source of a resync, the new copy may have got its rot, and the old copy may have the only
//! good block. So the old member stays until a scrub has shown that it has nothing that the others lack.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::scrub::{self, End, Event, Owner};
use super::scrub_schedule::beginning;
use super::shared::{Shared, SharedState};
use admin::messages::{FoundRange, ScrubOutcome};
use model::{NodeName, Replacement, ScrubRecord, View};
use replication::writer::{Comparison, Outcome, Repair, ScrubPlan, UpkeepRecords};

/// Runs the comparisons of one claim.
pub(super) struct Comparer {
    /// In bytes of each copy a second.
    rate: u64,
    /// No comparison begins before this time.
    retry_at: Instant,
}

impl Comparer {
    pub(super) fn new(rate: u64) -> Comparer {
        Comparer { rate, retry_at: Instant::now() }
    }

    pub(super) fn is_due(&self, state: &SharedState) -> bool {
        let writer = &state.writer;
        let may_begin = Instant::now() >= self.retry_at && writer.has_stored_records();
        may_begin && writer.view().awaited_comparisons().next().is_some() && are_all_here(state)
    }

    /// Compares the copies from where the last writer has stopped. `meanwhile` is called a few times a second.
    pub(super) fn compare(&mut self, shared: &Arc<Shared>, mut meanwhile: impl FnMut()) {
        let (view, piece_bytes) = shared.look(|state| (state.writer.view().clone(), state.writer.piece_bytes()));
        let pairs: Vec<&Replacement> = view.awaited_comparisons().collect();
        let position = pairs.iter().filter_map(|pair| pair.uncompared).min().unwrap_or(0);
        let from = beginning(position, piece_bytes, view.size_bytes);
        log::info!("comparing the copies from byte {from} on, before one of them is removed");
        let mut disputed = Disputed::default();
        let mut recorded = Instant::now();
        let plan = ScrubPlan { from, repair: Repair::Majority, rate: self.rate, accepts_loss: false };
        let end = scrub::run(shared, Owner::Client, plan, |event| {
            match event {
                Event::Found(found) => disputed.note(&found),
                Event::Position(position) if recorded.elapsed() >= RECORD_EVERY => {
                    record(shared, &view, Some(disputed.limit(position)), None);
                    recorded = Instant::now();
                }
                Event::Position(_) => meanwhile(),
            }
            shared.look(|state| state.writer.view().in_sync().eq(view.in_sync()))
        });
        self.retry_at = Instant::now() + RETRY;
        match end {
            Ok(End::Done(outcome)) if disputed.first.is_some() || outcome.untold > 0 => {
                let old: Vec<&str> = pairs.iter().map(|pair| pair.old.as_str()).collect();
                log::error!("the copies differ, so that on {} stays: see `sealblk disk scrub`", old.join(", "));
                record(shared, &view, Some(disputed.first.unwrap_or(from)), Some(outcome.left_bytes));
                self.retry_at = Instant::now() + DISPUTE_RETRY;
            }
            Ok(End::Done(_)) if shared.look(|state| state.writer.view().in_sync().eq(view.in_sync())) => {
                record(shared, &view, None, None);
            }
            Ok(End::Done(_) | End::GivenUp(_)) | Err(_) => {}
        }
    }
}

/// The blocks that some copy can read, and in which the copies still differ.
#[derive(Default)]
struct Disputed {
    first: Option<u64>,
}

impl Disputed {
    fn note(&mut self, found: &FoundRange) {
        let is_readable = !found.right.is_empty() || !found.differing.is_empty();
        if is_readable && found.outcome != Outcome::Repaired {
            self.first = Some(self.limit(found.offset));
        }
    }

    /// The position from which a later comparison has to go on, if this one has come to `position`.
    fn limit(&self, position: u64) -> u64 {
        self.first.map_or(position, |first| first.min(position))
    }
}

/// Takes a scrub of a client that has found all copies equal for the comparison. `view` is from its beginning.
///
/// What the scrub has left wrong is recorded, so that the status and the alerts show it.
pub(super) fn note_scrub(shared: &Arc<Shared>, view: &View, outcome: &ScrubOutcome) {
    if outcome.is_equal() {
        let has_differed = view.upkeep.scrub.is_some_and(|record| record.wrong_bytes > 0);
        record(shared, view, None, has_differed.then_some(0));
    } else if outcome.left_bytes > 0 {
        shared.with_writer(None, |state, now| {
            let last = state.writer.view_with_records().upkeep.scrub.unwrap_or_default();
            let scrub = Some(ScrubRecord { wrong_bytes: outcome.left_bytes, ..last });
            state.writer.record(now, UpkeepRecords { scrub, ..UpkeepRecords::default() });
        });
    }
}

/// Records the progress for the replacements that have waited in `view`, and the bytes that are left wrong.
fn record(shared: &Arc<Shared>, view: &View, uncompared: Option<u64>, wrong_bytes: Option<u64>) {
    let new: Vec<NodeName> = view.awaited_comparisons().map(|pair| pair.new.clone()).collect();
    shared.with_writer(None, |state, now| {
        let last = state.writer.view_with_records().upkeep.scrub.unwrap_or_default();
        let scrub = wrong_bytes.map(|wrong_bytes| ScrubRecord { wrong_bytes, ..last });
        let comparison = Some(Comparison { new, uncompared });
        state.writer.record(now, UpkeepRecords { comparison, scrub, ..UpkeepRecords::default() });
    });
}

fn are_all_here(state: &SharedState) -> bool {
    state.writer.view().in_sync().all(|member| state.writer.is_linked(member))
}

const RECORD_EVERY: Duration = Duration::from_secs(120);
const RETRY: Duration = Duration::from_secs(1);
/// The pause after a comparison that has left differences. A scrub by an operator ends the wait, too.
const DISPUTE_RETRY: Duration = Duration::from_secs(3600);
