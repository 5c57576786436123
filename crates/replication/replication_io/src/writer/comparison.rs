//! Compares the copies before a planned replacement or a renewal gives one of them up.
//!
//! Where no sum protects the source of a resync, the new copy may have got its rot, and the old copy may have the only
//! good block. So the old member stays until a scrub has shown that it has nothing that the others lack.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::damage_watch::{await_records, schedule_early_scrub};
use super::scrub::{self, End, Event, Owner};
use super::scrub_schedule::beginning;
use super::shared::{Shared, SharedState};
use admin::integrity::ReplacementStatus;
use admin::messages::{FoundRange, ScrubOutcome};
use model::{NodeName, RenewalCheck, Replacement, ScrubRecord, View};
use replication::writer::{Comparison, Hindrance, Outcome, Repair, ScrubPlan, Time, UpkeepRecords};

/// Runs the comparisons of one claim.
pub(super) struct Comparer {
    /// In bytes of each copy a second.
    rate: u64,
    /// No comparison begins before this time.
    retry_at: Instant,
    /// True if the last comparison could not begin, as beside the scrub of a client.
    was_refused: bool,
}

impl Comparer {
    pub(super) fn new(rate: u64) -> Comparer {
        Comparer { rate, retry_at: Instant::now(), was_refused: false }
    }

    pub(super) fn is_due(&self, state: &SharedState) -> bool {
        let writer = &state.writer;
        let retry_at = state.disputed_until.unwrap_or(self.retry_at);
        let may_begin = Instant::now() >= retry_at && writer.has_stored_records();
        let is_awaited =
            writer.view().awaited_comparisons().next().is_some() || writer.view().awaited_renewal_check().is_some();
        may_begin && is_awaited && are_all_here(state)
    }

    /// Compares the copies from where the last writer has stopped. `meanwhile` is called a few times a second.
    pub(super) fn compare(&mut self, shared: &Arc<Shared>, mut meanwhile: impl FnMut()) {
        let (view, piece_bytes) = shared.look(|state| (state.writer.view().clone(), state.writer.piece_bytes()));
        let pairs: Vec<&Replacement> = view.awaited_comparisons().collect();
        let renewal = view.awaited_renewal_check();
        let positions = pairs.iter().map(|pair| pair.uncompared).chain(renewal.map(|check| check.uncompared));
        let position = positions.flatten().min().unwrap_or(0);
        let from = beginning(position, piece_bytes, view.size_bytes);
        if !self.was_refused {
            log::info!("comparing the copies from byte {from} on, before one of them is removed");
        }
        shared.with_writer(None, |state, _| state.disputed_until = None);
        let mut old: Vec<&str> = pairs.iter().map(|pair| pair.old.as_str()).collect();
        old.extend(renewal.map(|check| check.node.as_str()));
        let mut disputed = Disputed::default();
        let mut recorded = Instant::now();
        let plan = ScrubPlan { from, repair: Repair::Majority, rate: self.rate, accepts_loss: false };
        let end = scrub::run(shared, Owner::Comparison, plan, |event| {
            match event {
                Event::Found(found) => disputed.note(&found, &old),
                Event::Position(position) if recorded.elapsed() >= RECORD_EVERY => {
                    record(shared, &view, Some(disputed.limit(position)), None);
                    recorded = Instant::now();
                }
                Event::Position(_) => meanwhile(),
            }
            shared.look(|state| state.writer.view().in_sync().eq(view.in_sync()))
        });
        self.retry_at = Instant::now() + RETRY;
        self.was_refused = end.is_err();
        match end {
            Ok(End::Done(outcome)) if disputed.first.is_some() || outcome.untold > 0 => {
                log::error!("the copies differ, so that on {} stays: see `sealblk disk scrub`", old.join(", "));
                record(shared, &view, Some(disputed.first.unwrap_or(from)), Some(outcome.left_bytes));
                // A command that has borrowed the volume ends its claim when it learns of the dispute.
                await_records(shared);
                shared.with_writer(None, |state, _| state.disputed_until = Some(Instant::now() + DISPUTE_RETRY));
            }
            Ok(End::Done(outcome)) if outcome.members.len() == 1 || has_gap(&outcome, from, &pairs) => {}
            Ok(End::Done(outcome)) if renewal.is_some() && has_gap_among(&outcome, from, |_| true) => {}
            Ok(End::Done(_)) if shared.look(|state| state.writer.view().in_sync().eq(view.in_sync())) => {
                record(shared, &view, None, None);
            }
            Ok(End::Done(_) | End::GivenUp(_)) | Err(_) => {}
        }
    }
}

/// Whether a copy of these replacements was away for a part of a comparison that has begun at the byte `from`.
fn has_gap(outcome: &ScrubOutcome, from: u64, pairs: &[&Replacement]) -> bool {
    has_gap_among(outcome, from, |node| pairs.iter().any(|pair| pair.old.as_str() == node || pair.new.as_str() == node))
}

fn has_gap_among(outcome: &ScrubOutcome, from: u64, takes_part: impl Fn(&str) -> bool) -> bool {
    // Blocks that cannot be read are not compared.
    let wanted_bytes = outcome.size.saturating_sub(from + outcome.left_bytes + outcome.repaired_bytes);
    outcome.members.iter().any(|copy| takes_part(&copy.node) && copy.bytes < wanted_bytes)
}

/// The blocks that some copy can read, and in which the copies still differ.
#[derive(Default)]
struct Disputed {
    first: Option<u64>,
}

impl Disputed {
    /// Takes a finding into account. `old` has the nodes whose copies are to leave.
    fn note(&mut self, found: &FoundRange, old: &[&str]) {
        let is_readable = !found.right.is_empty() || !found.differing.is_empty();
        // A failing drive may take no repair, and the replacement is the remedy for that.
        let is_only_old_bad = found.differing.is_empty()
            && !found.unreadable.is_empty()
            && found.unreadable.iter().all(|node| old.contains(&node.as_str()));
        if is_readable && !is_only_old_bad && found.outcome != Outcome::Repaired {
            self.first = Some(self.limit(found.offset));
        }
    }

    /// The position from which a later comparison has to go on, if this one has come to `position`.
    fn limit(&self, position: u64) -> u64 {
        self.first.map_or(position, |first| first.min(position))
    }
}

/// The replacements under way, each with what keeps it from ending.
pub(super) fn replacements(state: &SharedState) -> Vec<ReplacementStatus> {
    let view = state.writer.view();
    let mut replacements = Vec::new();
    for pair in view.replacements() {
        let mut status = ReplacementStatus::of_view(view, pair);
        let is_disputed = status.comparing && state.disputed_until.is_some();
        let hindrance = if is_disputed { Some(Hindrance::CopiesDiffer) } else { state.writer.hindrance(pair) };
        status.obstacle = hindrance.map(|hindrance| hindrance.to_string());
        replacements.push(status);
    }
    replacements
}

/// Takes a scrub of a client that has found all copies equal for the comparison. `view` is from its beginning.
///
/// What the scrub has left wrong is recorded, so that the status and the alerts show it.
pub(super) fn note_scrub(shared: &Arc<Shared>, view: &View, outcome: &ScrubOutcome) {
    if outcome.is_equal() {
        let has_differed = view.upkeep.scrub.is_some_and(|record| record.wrong_bytes > 0);
        record(shared, view, None, has_differed.then_some(0));
        shared.with_writer(None, |state, now| {
            state.disputed_until = None;
            record_end(state, now);
        });
    } else if outcome.left_bytes > 0 {
        shared.with_writer(None, |state, now| {
            let last = state.writer.view_with_records().upkeep.scrub.unwrap_or_default();
            let scrub = Some(ScrubRecord { wrong_bytes: outcome.left_bytes, ..last });
            state.writer.record(now, UpkeepRecords { scrub, ..UpkeepRecords::default() });
            // That scrub repairs what this one has only reported, and sees what the guest has overwritten meanwhile.
            schedule_early_scrub(state, now);
        });
    }
}

/// Lets a scrub by hand count for the schedule and the status, once a day at most. A scrub out of turn stays due, as it also repairs.
fn record_end(state: &mut SharedState, now: Time) {
    let view = state.writer.view_with_records();
    let last = view.upkeep.scrub.unwrap_or_default();
    let ended_s = admin::snapshots::now_s();
    if !view.awaits_early_scrub() && ended_s.abs_diff(last.ended_s) > DAY_S {
        let scrub = Some(ScrubRecord { ended_s, ..last });
        state.writer.record(now, UpkeepRecords { scrub, ..UpkeepRecords::default() });
    }
}

/// Records the progress for the replacements that have waited in `view`, and the bytes that are left wrong.
fn record(shared: &Arc<Shared>, view: &View, uncompared: Option<u64>, wrong_bytes: Option<u64>) {
    let new: Vec<NodeName> = view.awaited_comparisons().map(|pair| pair.new.clone()).collect();
    shared.with_writer(None, |state, now| {
        let last = state.writer.view_with_records().upkeep.scrub.unwrap_or_default();
        let scrub = wrong_bytes.map(|wrong_bytes| ScrubRecord { wrong_bytes, ..last });
        let comparison = Some(Comparison { new, uncompared });
        let time_s = admin::snapshots::now_s();
        let renewal =
            view.awaited_renewal_check().map(|check| RenewalCheck { node: check.node.clone(), uncompared, time_s });
        state.writer.record(now, UpkeepRecords { comparison, scrub, renewal, ..UpkeepRecords::default() });
    });
}

fn are_all_here(state: &SharedState) -> bool {
    state.writer.view().in_sync().all(|member| state.writer.is_linked(member))
}

const DAY_S: u64 = 24 * 3600;
const RECORD_EVERY: Duration = Duration::from_secs(120);
const RETRY: Duration = Duration::from_secs(1);
/// The pause after a comparison that has left differences. A scrub that finds none ends the wait, and so does a new
/// replacement.
const DISPUTE_RETRY: Duration = Duration::from_secs(3600);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_that_only_the_old_copy_cannot_read_does_not_keep_that_copy() {
        let found = FoundRange {
            offset: 4096,
            len: 4096,
            before_snapshot: None,
            right: vec!["a".to_owned(), "c".to_owned()],
            differing: Vec::new(),
            unreadable: vec!["b".to_owned()],
            outcome: Outcome::Failed,
        };
        let mut disputed = Disputed::default();
        disputed.note(&found, &["b"]);
        assert_eq!(disputed.first, None);
        disputed.note(&found, &["a"]);
        assert_eq!(disputed.first, Some(4096));
    }
}
