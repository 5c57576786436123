//! Follows up on damage, for as long as a claim lasts.
//!
//! The writer heals what its own reads find. This thread does the rest:
//!
//! - It asks each copy for its unchecked bytes, and for the damage that merges and readers of snapshots have noted.
//! - It has the writer check those ranges, and now and then the lost ones.
//! - It has the writer probe the copies if one has lost files or checksums, which no request of a guest would show.
//! - It stores in the view what was healed and what is lost, and brings the next scrub forward.
//! - It runs the comparison that ends a replacement (`comparison`).

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::comparison::{self, Comparer};
use super::connector::Connector;
use super::local_replica::LocalReplica;
use super::shared::{Shared, SharedState};
use crate::measure::{MeasureError, Measurement, Measuring};
use admin::integrity::{DamagedFile, Integrity};
use admin::snapshots::now_s;
use disk_format::DamageNotes;
use model::{AcceptedBlocks, CopyDamage, NewMember, NodeName, ScrubRecord, View};
use process::backoff::Backoff;
use process::locks::lock;
use process::wait::{Wait, poll_until};
use replication::writer::{Time, UpkeepRecords};

/// The state that the thread shares with the clients of the admin socket.
pub(crate) struct DamageWatch {
    connector: Arc<Connector>,
    /// The folder of the copy in this process.
    dir: Option<PathBuf>,
    local: Weak<LocalReplica>,
    /// The last answer of each copy.
    measured: Mutex<BTreeMap<NodeName, Measurement>>,
    /// Set when a client has seen those answers, and may ask again.
    is_asked: AtomicBool,
    /// The nodes on which this writer has looked for lost blocks.
    pub(super) nodes_with_old_copies: Mutex<BTreeMap<NodeName, NewMember>>,
}

/// When the thread does what next.
struct Timers {
    measured: Option<Instant>,
    measure_at: Instant,
    /// Until when the copies are asked often, because they are merging.
    hurry_until: Instant,
    /// The view, when the thread last looked.
    shape: Shape,
    record_at: Instant,
    recheck_at: Instant,
    rechecks: Backoff,
    /// How long this writer waits after a client's question, before it asks the copies.
    stagger: Duration,
}

/// The parts of a view whose change can bring notes of damage.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Shape {
    layers: usize,
    in_sync: usize,
}

impl DamageWatch {
    pub(super) fn new(
        connector: Arc<Connector>,
        dir: Option<PathBuf>,
        local: Option<&Arc<LocalReplica>>,
    ) -> DamageWatch {
        DamageWatch {
            connector,
            dir,
            local: local.map(Arc::downgrade).unwrap_or_default(),
            measured: Mutex::default(),
            is_asked: AtomicBool::new(false),
            nodes_with_old_copies: Mutex::default(),
        }
    }

    /// The body of the thread. `rate` is that of a comparison, in bytes a second.
    pub(super) fn run(&self, shared: &Arc<Shared>, rate: u64) {
        while shared.wait(LONG, |state| state.is_served() || shared.is_closing()) == Ok(false) {}
        let mut timers = Timers::new(shared.look(Shape::of), stagger_of(self.connector.volume));
        let mut comparer = Comparer::new(rate);
        loop {
            let has_news = |state: &SharedState| {
                let is_asked = self.is_asked.load(Ordering::Relaxed);
                let is_recordable = Instant::now() >= timers.record_at && has_unrecorded_damage(state);
                shared.is_closing()
                    || is_asked
                    || is_recordable
                    || Shape::of(state) != timers.shape
                    || comparer.is_due(state)
            };
            if shared.wait(shared.look(|state| timers.time_left(state)), has_news).is_err() || shared.is_closing() {
                return;
            }
            self.take_due_steps(shared, &mut timers);
            if shared.look(|state| comparer.is_due(state)) {
                comparer.compare(shared, || self.take_due_steps(shared, &mut timers));
            }
        }
    }

    fn take_due_steps(&self, shared: &Arc<Shared>, timers: &mut Timers) {
        let now = Instant::now();
        timers.follow(now, shared.look(Shape::of), self.is_asked.swap(false, Ordering::Relaxed));
        if now >= timers.measure_at {
            self.follow_up(shared);
            timers.measured = Some(now);
            timers.measure_at = Instant::now() + if now < timers.hurry_until { OFTEN } else { LONG };
        }
        if now >= timers.record_at && shared.look(has_unrecorded_damage) {
            record_damage(shared);
            timers.record_at = now + RECORD_PAUSE;
        }
        if shared.look(|state| state.writer.lost_ranges().is_empty()) {
            timers.rechecks.succeeded();
            timers.recheck_at = now + RECHECK_PAUSE_MIN;
        } else if now >= timers.recheck_at {
            shared.with_writer(None, |state, now| state.writer.check_lost_ranges(now));
            timers.recheck_at = now + timers.rechecks.pause();
        }
    }

    /// Measures the copies that are connected, which are those that writes go to.
    pub(super) fn measure(&self, shared: &Shared) -> Vec<Measurement> {
        self.try_to_measure(shared).into_iter().flatten().collect()
    }

    fn try_to_measure(&self, shared: &Shared) -> Vec<Result<Measurement, MeasureError>> {
        let mut members = shared.look(|state| state.linked_members());
        for member in &mut members {
            member.address = self.connector.resolve(member);
        }
        let replica = self.local.upgrade().and_then(|local| local.replica());
        let open = replica.map(|replica| Arc::downgrade(&replica)).unwrap_or_default();
        let measuring = Measuring {
            open,
            volume: self.connector.volume,
            node: &self.connector.writer.node,
            dir: self.dir.as_deref(),
            configs: &self.connector.tls.current(),
            timeout: self.connector.opening_time,
        };
        let results = measuring.try_copies(members);
        *lock(&self.measured) = results.iter().flatten().map(|copy| (copy.node.clone(), copy.clone())).collect();
        results
    }

    /// Asks the copies, and acts on their answers.
    pub(super) fn follow_up(&self, shared: &Arc<Shared>) {
        let results = self.try_to_measure(shared);
        if shared.look(|state| needs_probe(&results, state.writer.view())) {
            shared.probe_copies();
        }
        let measurements: Vec<Measurement> = results.into_iter().flatten().collect();
        shared.with_writer(None, |state, now| {
            for Measurement { node, space, .. } in &measurements {
                follow_notes(state, now, node, &space.damage);
                forget_rot_of_earlier_copy(state, now, node, space.made_s.unwrap_or(0));
            }
            let view = state.writer.view_with_records();
            let is_learning = |copy: &Measurement| {
                view.is_in_sync(&copy.node)
                    && copy.space.has_sums
                    && copy.space.unchecked_bytes.is_some_and(|bytes| bytes > 0)
            };
            // A scrub settles unproven blocks, and finds the rot that new checksums cover up.
            if measurements.iter().any(is_learning) {
                schedule_early_scrub(state, now);
            }
        });
    }

    /// Whether some copy in sync has bytes that no sum protects, or does not say.
    pub(super) fn has_unchecked_bytes(&self, shared: &Shared) -> bool {
        let measurements = self.measure(shared);
        let view = shared.look(|state| state.writer.view().clone());
        let is_checked = |node: &NodeName| {
            measurements.iter().any(|copy| copy.node == *node && copy.space.unchecked_bytes == Some(0))
        };
        // Sums that were computed anew prove nothing until a scrub has compared the copies.
        view.awaits_early_scrub()
            || view.present().any(|member| view.is_in_sync(&member.node) && !is_checked(&member.node))
    }

    /// When the oldest copy that has answered was made, in seconds since 1970.
    pub(super) fn made_s(&self) -> Option<u64> {
        lock(&self.measured).values().filter_map(|copy| copy.space.made_s).min()
    }

    /// The damage of the volume. The unchecked bytes are those of the last answers, and the copies are asked again.
    pub(super) fn integrity(&self, shared: &Shared) -> Integrity {
        let view = shared.look(|state| {
            let mut view = state.writer.view_with_records();
            view.upkeep.damage = counted_damage(state);
            view.upkeep.accepted = counted_accepted(state);
            view.upkeep.lost = state.writer.lost_ranges().clone();
            view
        });
        let mut integrity = Integrity::of_view(&view);
        integrity.replacements = Some(shared.look(comparison::replacements));
        let measured = lock(&self.measured);
        for (copy, member) in integrity.copies.iter_mut().zip(view.present()) {
            // A replica of 0.7.0 has no sums, and does not say so.
            let space = measured.get(&member.node).map(|copy| &copy.space);
            copy.unchecked_bytes = space.map(|space| space.unchecked_bytes.unwrap_or(space.copy_bytes));
            if let Some(space) = space {
                integrity.damaged_files.extend(DamagedFile::of_notes(&space.damage, Some(&member.node)));
            }
        }
        if view.present().any(|member| measured.get(&member.node).is_some_and(|copy| !copy.space.has_sums)) {
            integrity.note_missing_sums();
        }
        integrity.has_unlinked_files =
            measured.get(&self.connector.writer.node).is_some_and(|own| own.space.lacks_files);
        drop(measured);
        integrity.unchecked_bytes = integrity.copies.iter().filter_map(|copy| copy.unchecked_bytes).max();
        self.is_asked.store(true, Ordering::Relaxed);
        shared.notify();
        integrity
    }
}

impl Timers {
    fn new(shape: Shape, stagger: Duration) -> Timers {
        let now = Instant::now();
        Timers {
            measured: None,
            // A guest that has just arrived comes first.
            measure_at: now + FIRST_PAUSE,
            hurry_until: now,
            shape,
            record_at: now,
            recheck_at: now + RECHECK_PAUSE_MIN,
            rechecks: Backoff::new(2 * RECHECK_PAUSE_MIN, RECHECK_PAUSE_MAX),
            stagger,
        }
    }

    /// Brings the next question to the copies forward if they begin to merge, if one has returned, or if a client waits.
    fn follow(&mut self, now: Instant, shape: Shape, is_asked: bool) {
        let before = std::mem::replace(&mut self.shape, shape);
        let merges = shape.layers < before.layers;
        if merges {
            self.hurry_until = now + LONG;
        }
        let earliest = self.measured.map_or(self.measure_at, |measured| measured + OFTEN);
        if merges || shape.in_sync > before.in_sync {
            self.measure_at = self.measure_at.min(earliest);
        } else if is_asked {
            self.measure_at = self.measure_at.min(earliest.max(now) + self.stagger);
        }
    }

    fn time_left(&self, state: &SharedState) -> Duration {
        let mut next = self.measure_at;
        if has_unrecorded_damage(state) {
            next = next.min(self.record_at);
        }
        if !state.writer.lost_ranges().is_empty() {
            next = next.min(self.recheck_at);
        }
        next.saturating_duration_since(Instant::now())
    }
}

/// A volume's place within [`STAGGER_MAX`]. A status asks all writers at once, and each needs a handshake with each copy.
fn stagger_of(volume: Uuid) -> Duration {
    STAGGER_MAX.duration() * u32::from(volume.as_bytes()[0]) / 256
}

/// Whether a copy has lost files or checksums, and some copy in sync has its files. Otherwise the open files are the best that is left.
fn needs_probe(results: &[Result<Measurement, MeasureError>], view: &View) -> bool {
    let wants_sums = view.upkeep.sums == Some(true);
    let has_loss = |result: &Result<Measurement, MeasureError>| match result {
        Ok(copy) => copy.space.lacks_files || (wants_sums && !copy.space.has_sums),
        Err(error) => error.is_of_files(),
    };
    let is_sound = |copy: &Measurement| !copy.space.lacks_files && view.is_in_sync(&copy.node);
    results.iter().any(has_loss) && results.iter().flatten().any(is_sound)
}

/// Has the writer store what it has healed and lost. New damage brings the next scrub forward, as more is likely.
pub(super) fn record_damage(shared: &Arc<Shared>) {
    shared.with_writer(None, |state, now| {
        if !has_unrecorded_damage(state) {
            return;
        }
        let view = state.writer.view_with_records();
        let damage = counted_damage(state);
        let lost = state.writer.lost_ranges().clone();
        let accepted = Some(counted_accepted(state));
        state.writer.take_accepted();
        let has_healed = !state.writer.take_healed().is_empty();
        let is_worse = has_healed || lost.bytes() > view.upkeep.lost.bytes();
        let is_better = has_healed || lost.bytes() < view.upkeep.lost.bytes();
        // Only a scrub can tell whether all that the last one has left wrong is right now, or what a full list has left out.
        let has_open_findings = view.upkeep.scrub.unwrap_or_default().wrong_bytes > 0 || view.upkeep.lost.is_full();
        let scrub_due_s = match () {
            () if state.rounds.is_running() => None,
            () if is_better && has_open_findings => Some(earliest_scrub(&view)),
            () if is_worse => early_scrub(&view),
            () => None,
        };
        // The volume must not look whole before that scrub.
        let last = view.upkeep.scrub.unwrap_or_default();
        let is_unsure = view.upkeep.lost.is_full() && last.wrong_bytes == 0 && scrub_due_s.is_some();
        let scrub = is_unsure.then(|| ScrubRecord { wrong_bytes: view.upkeep.lost.bytes(), ..last });
        let records = UpkeepRecords {
            lost: Some(lost),
            accepted,
            damage: Some(damage),
            scrub,
            scrub_due_s,
            ..UpkeepRecords::default()
        };
        state.writer.record(now, records);
    });
}

/// Brings the next scrub forward.
pub(super) fn schedule_early_scrub(state: &mut SharedState, now: Time) {
    let scrub_due_s = early_scrub(&state.writer.view_with_records());
    state.writer.record(now, UpkeepRecords { scrub_due_s, ..UpkeepRecords::default() });
}

/// Makes the next scrub due at once.
pub(super) fn scrub_now(state: &mut SharedState, now: Time) {
    let scrub_due_s = Some(earliest_scrub(&state.writer.view_with_records()));
    state.writer.record(now, UpkeepRecords { scrub_due_s, ..UpkeepRecords::default() });
}

/// The earliest time for a scrub out of turn that does not count as done.
fn earliest_scrub(view: &View) -> u64 {
    now_s().max(view.upkeep.scrub.unwrap_or_default().ended_s.min(now_s()) + 1)
}

/// Checks the lost blocks again and records the result, because a merge may have put newer data in their place.
pub(super) fn recheck_lost(shared: &Arc<Shared>) {
    if shared.look(|state| state.writer.lost_ranges().is_empty()) {
        return;
    }
    shared.with_writer(None, |state, now| state.writer.check_lost_ranges(now));
    await_checks(shared);
    record_damage(shared);
}

/// Waits briefly until the writer has checked all ranges that some copy could not read.
pub(super) fn await_checks(shared: &Shared) {
    poll_until(CHECK_LOOK, CHECK_TIME, || !shared.look(|state| state.writer.has_unchecked_ranges()));
}

/// Waits briefly until the view in force has all records. Returns false if it has not.
pub(super) fn await_records(shared: &Shared) -> bool {
    let is_stored = |state: &SharedState| state.writer.has_stored_records();
    shared.wait(STORE_TIME, |state| is_stored(state) || shared.is_closing()).is_ok() && shared.look(is_stored)
}

fn has_unrecorded_damage(state: &SharedState) -> bool {
    let writer = &state.writer;
    !writer.healed().is_empty()
        || !writer.newly_accepted().is_empty()
        || writer.lost_ranges() != writer.recorded_lost_ranges()
}

/// The record of accepted blocks, with those that the writer has accepted since it was stored.
fn counted_accepted(state: &SharedState) -> AcceptedBlocks {
    let mut accepted = state.writer.view_with_records().upkeep.accepted;
    if !state.writer.newly_accepted().is_empty() {
        accepted.extend(state.writer.newly_accepted(), now_s());
    }
    accepted
}

/// The records of the copies, with what the writer has healed since they were stored.
fn counted_damage(state: &SharedState) -> Vec<CopyDamage> {
    let mut damage = state.writer.view_with_records().upkeep.damage;
    for (node, healed) in state.writer.healed() {
        entry_of(&mut damage, node).count_healed(healed.blocks, healed.places, now_s());
    }
    damage
}

/// Has the writer check the ranges that a copy has noted since the last call, as many as the writer takes.
fn follow_notes(state: &mut SharedState, now: Time, node: &NodeName, notes: &DamageNotes) {
    let view = state.writer.view_with_records();
    let followed = view.damage_of(node).map_or(0, |damage| damage.notes);
    let Some(member) = view.member_on(node).filter(|_| followed != notes.count && view.is_in_sync(node)) else {
        return;
    };
    // A copy that was made anew counts from 0.
    let new = notes.after(if followed > notes.count { 0 } else { followed });
    let taken = new.iter().take_while(|note| state.writer.check_range(now, member, note.offset, note.len)).count();
    // A power cut has left zones in doubt, which a scrub settles.
    let scrub_due_s = new[..taken].iter().any(|note| note.len == 0).then(now_s);
    let mut damage = view.upkeep.damage;
    entry_of(&mut damage, node).notes = notes.count - (new.len() - taken) as u64;
    state.writer.record(now, UpkeepRecords { damage: Some(damage), scrub_due_s, ..UpkeepRecords::default() });
}

/// Lets the count of healed places begin anew if a member's copy was made after it began, as on a new drive.
fn forget_rot_of_earlier_copy(state: &mut SharedState, now: Time, node: &NodeName, made_s: u64) {
    let view = state.writer.view_with_records();
    if view.damage_of(node).is_some_and(|damage| damage.is_of_earlier_copy(made_s)) {
        let mut damage = view.upkeep.damage;
        let entry = entry_of(&mut damage, node);
        entry.places = 0;
        entry.since_s = 0;
        state.writer.record(now, UpkeepRecords { damage: Some(damage), ..UpkeepRecords::default() });
    }
}

fn entry_of<'a>(damage: &'a mut Vec<CopyDamage>, node: &NodeName) -> &'a mut CopyDamage {
    let index = damage.iter().position(|copy| copy.node == *node).unwrap_or(damage.len());
    if index == damage.len() {
        damage.push(CopyDamage::new(node.clone()));
    }
    &mut damage[index]
}

/// The time for a scrub out of turn: in an hour, and a day after the last. `None` if one is due already.
fn early_scrub(view: &View) -> Option<u64> {
    let ended_s = view.upkeep.scrub.unwrap_or_default().ended_s.min(now_s());
    (!view.awaits_early_scrub()).then(|| (now_s() + EARLY_SCRUB_S).max(ended_s + SCRUB_PAUSE_S_MIN))
}

impl Shape {
    fn of(state: &SharedState) -> Shape {
        let view = state.writer.view();
        Shape { layers: view.layers().count(), in_sync: view.in_sync().count() }
    }
}

const FIRST_PAUSE: Duration = Duration::from_secs(1);
/// The usual time between two questions to the copies, and the shortest.
const LONG: Duration = Duration::from_secs(60);
const OFTEN: Duration = Duration::from_secs(3);
const STAGGER_MAX: Wait = Wait { real: Duration::from_secs(20), short: Duration::ZERO };
/// The shortest time between two views that only record damage.
const RECORD_PAUSE: Duration = Duration::from_secs(2);
/// A drive may take many seconds to fail a read, so lost blocks are tried less and less often.
const RECHECK_PAUSE_MIN: Duration = Duration::from_secs(10);
const RECHECK_PAUSE_MAX: Duration = Duration::from_secs(3600);
/// How long a command waits for the checks of lost blocks, and how often it looks.
const CHECK_TIME: Duration = Duration::from_secs(5);
const CHECK_LOOK: Duration = Duration::from_millis(10);
const STORE_TIME: Duration = Duration::from_secs(10);
const EARLY_SCRUB_S: u64 = 3600;
const SCRUB_PAUSE_S_MIN: u64 = 24 * 3600;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writers_that_are_asked_at_once_ask_their_copies_one_after_the_other() {
        let shape = Shape { layers: 0, in_sync: 3 };
        let began = Instant::now();
        let asked = began + LONG / 2;
        let pause_of = |first_byte| {
            let mut timers = Timers::new(shape, stagger_of(Uuid::from_bytes([first_byte; 16])));
            timers.measured = Some(began);
            timers.measure_at = began + LONG;
            timers.follow(asked, shape, true);
            // A client that polls does not put the time off.
            timers.follow(asked + OFTEN, shape, true);
            (timers.measure_at - asked).as_secs()
        };
        assert_eq!([0, 64, 128, 255].map(pause_of), [0, 5, 10, 19]);
    }
}
