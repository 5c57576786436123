//! Compares the copies, for `sealblk volume scrub` or on schedule: one scrub at a time.
//!
//! A client that asks takes precedence over the writer's own scrubs, which continue afterwards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::shared::{Shared, SharedState};
use admin::messages::{Compared, FoundRange, ScrubOutcome};
use model::MemberIndex;
use replication::writer::{Finding, MemberSet, ScrubPass, ScrubPlan, ScrubRefusal};

/// The state and the findings of the running scrub, behind the writer's lock.
#[derive(Debug, Default)]
pub(crate) struct Rounds {
    /// Who has started the running scrub.
    owner: Option<Owner>,
    number: Option<u64>,
    /// The findings that have not been reported yet, by their offset. Adjacent ones are merged.
    found: BTreeMap<u64, Finding>,
    /// Findings that were dropped because there were too many.
    untold: u64,
    ended: Option<Box<ScrubPass>>,
    /// How many scrubs wait for the running one to make way.
    waiting: usize,
}

/// Who started a scrub. Each makes way for the later ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Owner {
    /// The schedule.
    Scrub,
    /// The comparison before a copy leaves. Only a client's scrub can settle the differences that it finds.
    Comparison,
    /// A client of the admin socket.
    Client,
}

/// Progress of a scrub.
pub(crate) enum Event {
    /// Everything before this byte has been compared.
    Position(u64),
    /// The copies differ here, or one cannot be read.
    Found(FoundRange),
}

/// How a scrub ended.
#[derive(Debug)]
pub(crate) enum End {
    /// At the end of the volume.
    Done(ScrubOutcome),
    /// The client has gone, the process ends, or a client takes precedence. Everything before this byte has been
    /// compared.
    GivenUp(u64),
}

impl Rounds {
    pub(crate) fn is_running(&self) -> bool {
        self.owner.is_some()
    }

    /// Adds a finding of the writer.
    pub(crate) fn found(&mut self, finding: &Finding) {
        if finding.pass.is_none() || finding.pass != self.number {
            return;
        }
        let mut finding = *finding;
        if let Some((&offset, before)) = self.found.range(..finding.offset).next_back()
            && continues(before, &finding)
        {
            finding = Finding { offset, len: before.len + finding.len, ..finding };
        }
        if let Some(behind) = self.found.get(&(finding.offset + finding.len)).copied()
            && continues(&finding, &behind)
        {
            self.found.remove(&behind.offset);
            finding.len += behind.len;
        }
        if self.found.len() < FOUND_MAX || self.found.contains_key(&finding.offset) {
            self.found.insert(finding.offset, finding);
        } else {
            self.untold += 1;
        }
    }

    /// Takes the findings that end before `position`. They are complete, since everything there has been compared.
    fn take_before(&mut self, position: u64) -> Vec<Finding> {
        let is_complete = |finding: &Finding| finding.offset + finding.len < position;
        let first = self.found.iter().find(|(_, finding)| !is_complete(finding)).map(|(&offset, _)| offset);
        let rest = match first {
            Some(first) => self.found.split_off(&first),
            None => BTreeMap::new(),
        };
        std::mem::replace(&mut self.found, rest).into_values().collect()
    }

    /// Notes that the writer has ended a round.
    pub(crate) fn ended(&mut self, round: Box<ScrubPass>) {
        if Some(round.number) == self.number {
            self.ended = Some(round);
        }
    }
}

/// Runs a scrub, and passes progress and findings to `report` until that returns false. Fails if no scrub can begin
/// now.
pub(crate) fn run(
    shared: &Arc<Shared>,
    owner: Owner,
    plan: ScrubPlan,
    mut report: impl FnMut(Event) -> bool,
) -> Result<End, ScrubRefusal> {
    let number = begin(shared, owner, plan)?;
    let mut log = Log::default();
    loop {
        let is_news = |state: &SharedState| state.rounds.ended.is_some() || shared.is_closing();
        let stopped = shared.wait(LOOK, is_news).is_err();
        let (found, ended, position, makes_way) = shared.with_writer(None, |state, _| {
            let position = state.writer.scrub_progress().map_or(plan.from, |round| round.position);
            let makes_way = owner != Owner::Client && state.rounds.waiting > 0;
            let is_last = state.rounds.ended.is_some() || makes_way || shared.is_closing() || stopped;
            let found = state.rounds.take_before(if is_last { u64::MAX } else { position });
            let found: Vec<FoundRange> = found.iter().map(|finding| named(state, finding)).collect();
            (found, state.rounds.ended.take(), position, makes_way)
        });
        let mut is_heard = true;
        for found in found {
            log.note(&found);
            is_heard &= report(Event::Found(found));
        }
        if let Some(round) = ended {
            super::damage_watch::record_damage(shared);
            let outcome = shared.with_writer(None, |state, _| {
                let outcome = outcome(state, &round);
                state.rounds = Rounds { waiting: state.rounds.waiting, ..Rounds::default() };
                outcome
            });
            shared.notify();
            return Ok(End::Done(outcome));
        }
        if !is_heard || !report(Event::Position(position)) || shared.is_closing() || stopped || makes_way {
            let rest = shared.with_writer(None, |state, now| {
                state.writer.cancel_scrub(now, number);
                let rest = state.rounds.take_before(u64::MAX);
                state.rounds = Rounds { waiting: state.rounds.waiting, ..Rounds::default() };
                rest.iter().map(|finding| named(state, finding)).collect::<Vec<_>>()
            });
            for found in &rest {
                log.note(found);
            }
            shared.notify();
            return Ok(End::GivenUp(position));
        }
    }
}

/// Logs the first findings of a scrub.
#[derive(Default)]
struct Log {
    lines: usize,
}

impl Log {
    fn note(&mut self, found: &FoundRange) {
        self.lines += 1;
        match self.lines {
            ..=LOGGED_MAX => log::warn!("{found}"),
            FIRST_HIDDEN => log::warn!("more differences are not logged: `sealblk disk scrub --json` lists all"),
            _ => {}
        }
    }
}

fn begin(shared: &Arc<Shared>, owner: Owner, plan: ScrubPlan) -> Result<u64, ScrubRefusal> {
    let begin = |state: &mut SharedState, now| {
        if state.rounds.owner.is_some() || (owner != Owner::Client && state.rounds.waiting > 0) {
            return Err(ScrubRefusal::Busy);
        }
        let number = state.writer.begin_scrub(now, plan)?;
        state.rounds.owner = Some(owner);
        state.rounds.number = Some(number);
        Ok(number)
    };
    if owner != Owner::Scrub {
        // A process that has just taken the volume over answers clients before its claim is complete.
        let _ = shared.wait(WAY_TIME_MAX, |state| state.is_served());
    }
    let first = shared.with_writer(None, |state, now| {
        let begun = begin(state, now);
        let waits = begun == Err(ScrubRefusal::Busy) && state.rounds.owner.is_some_and(|running| running < owner);
        state.rounds.waiting += usize::from(waits);
        if waits { None } else { Some(begun) }
    });
    if let Some(begun) = first {
        return begun;
    }
    let _ = shared.wait(WAY_TIME_MAX, |state| state.rounds.owner.is_none());
    shared.with_writer(None, |state, now| {
        state.rounds.waiting -= 1;
        begin(state, now)
    })
}

fn outcome(state: &SharedState, round: &ScrubPass) -> ScrubOutcome {
    let view = state.writer.view();
    let places = (0u8..).map(MemberIndex).zip(&view.members);
    let members = places.filter(|&(place, _)| !view.is_retired(place)).map(|(place, member)| Compared {
        node: member.node.to_string(),
        bytes: round.compared.get(&place).copied().unwrap_or_default(),
    });
    ScrubOutcome {
        size: state.writer.regions().size_bytes(),
        repaired_bytes: round.repaired_bytes,
        left_bytes: round.left_bytes,
        untold: state.rounds.untold,
        unchecked_bytes: None,
        unverified_bytes: 0,
        members: members.collect(),
    }
}

/// Converts a finding for clients, with the names of nodes and of the snapshot.
pub(crate) fn named(state: &SharedState, finding: &Finding) -> FoundRange {
    let names = |members: MemberSet| members.iter().map(|member| state.node(member).to_string()).collect();
    let snapshots = &state.writer.view().snapshots;
    let next = finding.layer.and_then(|layer| snapshots.iter().find(|snapshot| snapshot.layer > layer));
    FoundRange {
        offset: finding.offset,
        len: finding.len,
        before_snapshot: next.map(|snapshot| snapshot.name.to_string()),
        right: names(finding.right),
        differing: names(finding.differing),
        unreadable: names(finding.unreadable),
        outcome: finding.outcome,
    }
}

/// Whether `finding` follows `last` directly and is the same in everything else.
fn continues(last: &Finding, finding: &Finding) -> bool {
    last.offset + last.len == finding.offset && Finding { offset: last.offset, len: last.len, ..*finding } == *last
}

/// How often progress is reported.
const LOOK: Duration = Duration::from_millis(250);
/// How long a scrub waits for another one to make way.
const WAY_TIME_MAX: Duration = Duration::from_secs(5);
/// The most findings of one scrub that are logged.
const LOGGED_MAX: usize = 100;
const FIRST_HIDDEN: usize = LOGGED_MAX + 1;
/// The most findings that wait to be reported.
const FOUND_MAX: usize = 10_000;

#[cfg(test)]
mod tests {
    use super::*;
    use replication::writer::Outcome;

    fn finding(offset: u64, outcome: Outcome) -> Finding {
        Finding {
            layer: None,
            pass: Some(1),
            offset,
            len: 4096,
            right: MemberSet::only(MemberIndex(0)),
            differing: MemberSet::only(MemberIndex(1)),
            unreadable: MemberSet::EMPTY,
            outcome,
        }
    }

    #[test]
    fn adjacent_findings_are_merged_and_those_of_other_rounds_ignored() {
        let mut rounds = Rounds { number: Some(1), ..Rounds::default() };
        for offset in [8192, 0, 4096] {
            rounds.found(&finding(offset, Outcome::Reported));
        }
        rounds.found(&finding(12288, Outcome::Repaired));
        rounds.found(&finding(20480, Outcome::Repaired));
        rounds.found(&Finding { pass: Some(2), ..finding(24576, Outcome::Repaired) });
        rounds.found(&Finding { pass: None, ..finding(24576, Outcome::Repaired) });
        let mut taken = |position| -> Vec<(u64, u64)> {
            rounds.take_before(position).iter().map(|finding| (finding.offset, finding.len)).collect()
        };
        assert_eq!(taken(12288), [], "the next finding may continue it");
        assert_eq!(taken(16384), [(0, 12288)]);
        assert_eq!(taken(u64::MAX), [(12288, 4096), (20480, 4096)]);
    }
}
