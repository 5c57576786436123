//! Scrubs the copies on schedule.
//!
//! The position, and the time of the last scrub, are kept in the folder of the copy in this process, and less often in the
//! view. So the next process continues the scrub on any node, and so does upkeep while the volume is idle.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::damage_watch::DamageWatch;
use super::scrub::{self, End, Event, Owner};
use super::shared::{Shared, SharedState};
use crate::errands::Errands;
use admin::messages::ScrubOutcome;
use admin::snapshots::now_s;
use block_io::size::rounded;
use disk_format::ScrubFile;
use model::{ScrubClock, ScrubRecord};
use replication::writer::{Outcome, Repair, ScrubPlan, ScrubRefusal, UpkeepRecords};

/// When and how the copies are scrubbed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubSchedule {
    /// Time from the end of one scrub to the beginning of the next.
    pub every: Duration,
    /// The most bytes of each copy a second.
    pub rate: u64,
    /// Whether copies that differ from the majority are repaired. Blocks that cannot be read always are.
    pub repair: bool,
}

impl ScrubSchedule {
    /// The rule for when a scrub is due, at the present time.
    pub fn clock(&self) -> ScrubClock {
        ScrubClock { now_s: now_s(), every_s: self.every.as_secs() }
    }

    /// How long after the start of its process an overdue scrub of a volume begins. After an upgrade or a long stop,
    /// the disks of a host are not to begin all at once.
    pub fn delay_of(&self, volume: Uuid) -> Duration {
        (self.every / SPREAD_DIVISOR).mul_f64(f64::from(volume.as_bytes()[0]) / 256.0)
    }
}

/// The scheduled scrubs of one claim.
struct Scheduler<'a> {
    shared: &'a Arc<Shared>,
    dir: Option<PathBuf>,
    schedule: &'a ScrubSchedule,
    /// Before the first scrub, the end is the time at which the schedule was first set.
    record: ScrubRecord,
    /// Writes the record, as the drive may hang.
    errands: Errands,
}

/// Scrubs the copies whenever it is time, until the volume is closed.
pub(super) fn run(shared: &Arc<Shared>, watch: &DamageWatch, dir: Option<PathBuf>, schedule: &ScrubSchedule) {
    let began = Instant::now();
    let kept = dir.as_deref().and_then(ScrubFile::read).map(|file| file.record());
    let record = kept.unwrap_or(ScrubRecord { ended_s: now_s(), ..ScrubRecord::default() });
    let mut scheduler = Scheduler { shared, dir, schedule, record, errands: Errands::new() };
    if kept.is_none() {
        scheduler.keep_in_folder();
    }
    let delay = schedule.delay_of(shared.look(|state| state.writer.view().volume));
    let mut is_guessed = kept.is_none();
    while !shared.is_closing() && !shared.is_stopped() {
        let view = shared.look(|state| state.writer.view_with_records());
        let stored = view.upkeep.scrub.unwrap_or_default();
        let clock = schedule.clock();
        let own_end_s = if is_guessed { 0 } else { clock.credible(scheduler.record.ended_s) };
        if clock.credible(stored.ended_s) > own_end_s {
            scheduler.record = stored;
            is_guessed = false;
        }
        scheduler.record.position = scheduler.record.position.max(stored.position);
        // A process without a copy has no record of its own, and may be started anew more often than scrubs are due.
        let made_s = watch.made_s().filter(|_| scheduler.dir.is_none() && stored.ended_s == 0);
        let ended_s = scheduler.record.ended_s.min(made_s.unwrap_or(u64::MAX));
        let last = ScrubRecord { ended_s, ..scheduler.record };
        let may_begin = last.position > 0 || began.elapsed() >= delay;
        if (clock.is_due(last) && may_begin) || view.is_early_scrub_due(clock.now_s) {
            scheduler.scrub_once(stored);
        } else {
            let is_imminent = view.is_early_scrub_due(clock.now_s + 1);
            let time = if is_imminent { PAUSE } else { (schedule.every / SPREAD_DIVISOR).clamp(PAUSE, LOOK_MAX) };
            let has_news = |state: &SharedState| {
                state.writer.has_stored_records() && state.writer.view().upkeep.scrub_due_s != view.upkeep.scrub_due_s
            };
            let _ = shared.wait(time, |state| shared.is_closing() || has_news(state));
        }
    }
}

impl Scheduler<'_> {
    /// Scrubs from the position on, until the end or an interruption. `stored` is the record of the view.
    fn scrub_once(&mut self, stored: ScrubRecord) {
        let shared = self.shared;
        let repair = if self.schedule.repair { Repair::Majority } else { Repair::Unreadable };
        let (piece, size) = shared.look(|state| (state.writer.piece_bytes(), state.writer.regions().size_bytes()));
        let from = beginning(self.record.position, piece, size);
        let plan = ScrubPlan { from, repair, rate: self.schedule.rate, accepts_loss: false };
        let mut wrong_bytes = if from == 0 { 0 } else { stored.wrong_bytes };
        let mut kept = Instant::now();
        let mut stored_at = Instant::now();
        let mut has_begun = false;
        let ended = scrub::run(shared, Owner::Scrub, plan, |event| {
            if !std::mem::replace(&mut has_begun, true) && from == 0 {
                log::info!("comparing the copies, as every {} s", self.schedule.every.as_secs());
            }
            match event {
                Event::Found(found) if found.outcome != Outcome::Repaired => wrong_bytes += found.len,
                Event::Position(position) if kept.elapsed() > KEEP_EVERY => {
                    self.record.position = position;
                    self.keep_in_folder();
                    kept = Instant::now();
                    if stored_at.elapsed() > STORE_EVERY {
                        self.keep_in_view(ScrubRecord { position, wrong_bytes, ..stored });
                        stored_at = kept;
                    }
                }
                Event::Found(_) | Event::Position(_) => {}
            }
            true
        });
        match ended {
            Ok(End::Done(outcome)) => {
                self.record = ScrubRecord { ended_s: now_s(), position: 0, wrong_bytes };
                self.keep_in_view(self.record);
                log_outcome(&outcome, from);
            }
            Ok(End::GivenUp(position)) => self.record.position = position,
            Err(ScrubRefusal::Busy | ScrubRefusal::NotServed | ScrubRefusal::NotInSync) => return pause(shared, PAUSE),
        }
        self.keep_in_folder();
    }

    fn keep_in_folder(&self) {
        // After the copy was removed, its folder may be gone or belong to another process.
        let has_copy = self.shared.look(|state| state.local().is_some());
        if has_copy && let Some(dir) = self.dir.clone() {
            let record = self.record;
            self.errands.run(move || keep(&dir, &record));
        }
    }

    fn keep_in_view(&self, record: ScrubRecord) {
        let records = UpkeepRecords { scrub: Some(record), ..UpkeepRecords::default() };
        self.shared.with_writer(None, |state, now| state.writer.record(now, records));
    }
}

/// The offset at which to continue after `position`: the start of its piece, or 0 if that is beyond the volume's end.
pub(super) fn beginning(position: u64, piece: u64, size: u64) -> u64 {
    let from = position / piece * piece;
    if from < size { from } else { 0 }
}

fn log_outcome(outcome: &ScrubOutcome, from: u64) {
    let ScrubOutcome { size, repaired_bytes, left_bytes, .. } = outcome;
    let wanted = size - from;
    let missing = outcome.members.iter().filter(|member| member.bytes < wanted);
    let missing: Vec<String> =
        missing.map(|member| format!("{} of {}", rounded(wanted - member.bytes), member.node)).collect();
    let unseen = if missing.is_empty() { String::new() } else { format!("; not compared: {}", missing.join(", ")) };
    let left = rounded(*left_bytes);
    let repaired = rounded(*repaired_bytes);
    if *left_bytes > 0 {
        log::error!(
            "the copies differ in {left}, and {repaired} were repaired{unseen}: see `sealblk \
             disk scrub`"
        );
    } else {
        log::info!("the copies are equal, and {repaired} were repaired{unseen}");
    }
}

fn pause(shared: &Arc<Shared>, time: Duration) {
    let _ = shared.wait(time, |_| shared.is_closing());
}

/// Stores the record in the `scrub.json` of a copy.
fn keep(dir: &Path, record: &ScrubRecord) {
    let kept = ScrubFile::change(dir, |file| {
        // Lost and accepted blocks stem from the time before the volume had copies. The view lists them now.
        let merge_obstacle = file.merge_obstacle.take();
        *file =
            ScrubFile { ended_s: record.ended_s, position: record.position, merge_obstacle, ..ScrubFile::default() };
    });
    if let Err(error) = kept {
        log::warn!("{}: cannot record the progress of the scrub: {error}", dir.display());
    }
}

const KEEP_EVERY: Duration = Duration::from_secs(60);
const STORE_EVERY: Duration = Duration::from_secs(900);
const PAUSE: Duration = Duration::from_secs(1);
/// The longest time between two looks at the clock and the view.
const LOOK_MAX: Duration = Duration::from_secs(600);
/// A scrub that is overdue at the start of a claim begins within this part of the interval.
const SPREAD_DIVISOR: u32 = 100;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scrub_continues_at_a_whole_piece() {
        let from = |position| beginning(position, 4096, 10_000);
        assert_eq!([0, 4095, 4096, 9999].map(from), [0, 0, 4096, 8192]);
        assert_eq!([10_000, 12_288, u64::MAX].map(from), [8192, 0, 0]);
    }

    #[test]
    fn scrub_record_and_merge_obstacle_of_a_copy_do_not_overwrite_each_other() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path();
        // The file as 0.8.0 writes it.
        std::fs::write(dir.join("scrub.json"), r#"{"ended":7,"position":4096}"#).unwrap();
        ScrubFile::change(dir, |file| file.merge_obstacle = Some("damage".to_owned())).unwrap();
        let mut record = ScrubFile::read(dir).unwrap().record();
        assert_eq!((record.ended_s, record.position), (7, 4096));

        record.position = 8192;
        keep(dir, &record);
        let file = ScrubFile::read(dir).unwrap();
        assert_eq!(file.record(), record);
        assert_eq!(file.merge_obstacle.as_deref(), Some("damage"));
    }
}
