//! Scrubs the copies on schedule.
//!
//! The position, and the time of the last scrub, are kept in the folder of the copy in this process. So the next
//! process that serves the volume on this node continues the scrub. On another node it begins anew, and without a copy
//! nothing is kept.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use super::scrub::{self, End, Event, Owner};
use super::shared::Shared;
use admin::messages::ScrubOutcome;
use block_io::replace::replace;
use block_io::size::rounded;
use replication::writer::{Repair, ScrubPlan, ScrubRefusal};

/// When and how the copies are scrubbed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubSchedule {
    /// Time from the end of one scrub to the beginning of the next.
    pub every: Duration,
    /// The most bytes of each copy a second.
    pub rate: u64,
    /// Whether copies that differ from the majority are repaired.
    pub repair: bool,
}

/// The progress of scheduled scrubs, as stored in `scrub.json`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    /// When the last scrub ended, or when the schedule was first set: seconds since 1970.
    ended: u64,
    /// The scrub under way has compared everything before this byte.
    position: u64,
}

/// Scrubs the copies whenever it is time, until the volume is closed.
pub(super) fn run(shared: &Arc<Shared>, dir: Option<PathBuf>, plan: &ScrubSchedule) {
    let mut record = dir.as_deref().and_then(read).unwrap_or_else(|| Record { ended: now(), position: 0 });
    keep(dir.as_deref(), &record);
    // After the copy was removed, its folder may be gone or belong to another process.
    let dir = || {
        let has_copy = dir.is_some() && shared.look(|state| state.local().is_some());
        if has_copy { dir.as_deref() } else { None }
    };
    while !shared.is_closing() {
        if record.position == 0 && now().saturating_sub(record.ended) < plan.every.as_secs() {
            pause(shared);
            continue;
        }
        scrub_once(shared, &dir, plan, &mut record);
    }
}

fn scrub_once<'a>(
    shared: &Arc<Shared>,
    dir: &impl Fn() -> Option<&'a Path>,
    plan: &ScrubSchedule,
    record: &mut Record,
) {
    let repair = if plan.repair { Repair::Majority } else { Repair::None };
    let (piece, size) = shared.look(|state| (state.writer.piece_bytes(), state.writer.regions().size_bytes()));
    let from = beginning(record.position, piece, size);
    let mut kept = Instant::now();
    if from == 0 {
        log::info!("comparing the copies, as every {} s", plan.every.as_secs());
    }
    let ended = scrub::run(shared, Owner::Scrub, ScrubPlan { from, repair, rate: plan.rate }, |event| {
        if let Event::Position(position) = event
            && kept.elapsed() > KEEP_EVERY
        {
            record.position = position;
            kept = Instant::now();
            keep(dir(), record);
        }
        true
    });
    match ended {
        Ok(End::Done(outcome)) => {
            *record = Record { ended: now(), position: 0 };
            log_outcome(&outcome, from);
        }
        Ok(End::GivenUp(position)) => record.position = position,
        Err(ScrubRefusal::Busy | ScrubRefusal::NotServed | ScrubRefusal::NotInSync) => return pause(shared),
    }
    keep(dir(), record);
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
             volume scrub`"
        );
    } else {
        log::info!("the copies are equal, and {repaired} were repaired{unseen}");
    }
}

fn pause(shared: &Arc<Shared>) {
    let _ = shared.wait(PAUSE, |_| shared.is_closing());
}

fn read(dir: &Path) -> Option<Record> {
    let text = process::small_file::read(&dir.join(RECORD_FILE), RECORD_MEBIBYTES_MAX).ok()?;
    // A damaged record counts as none.
    let record: Record = serde_json::from_slice(&text).ok()?;
    Some(Record { ended: record.ended.min(now()), ..record })
}

fn keep(dir: Option<&Path>, record: &Record) {
    let Some(dir) = dir else { return };
    let text = serde_json::to_vec(record).expect("a record of numbers");
    if let Err(error) = replace(dir, RECORD_FILE, &text) {
        log::warn!("cannot record the progress of the scrub: {error}");
    }
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

const RECORD_FILE: &str = "scrub.json";
const RECORD_MEBIBYTES_MAX: u64 = 1;
const KEEP_EVERY: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_secs(1);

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
    fn scrub_record_survives_and_damaged_one_is_ignored() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(read(folder.path()), None);
        let record = Record { ended: 1_700_000_000, position: 3 << 20 };
        keep(Some(folder.path()), &record);
        assert_eq!(read(folder.path()), Some(record));
        // A clock that was wrong must not put the next scrub off for years.
        keep(Some(folder.path()), &Record { ended: u64::MAX, position: 1 });
        assert!(read(folder.path()).unwrap().ended <= now());
        std::fs::write(folder.path().join(RECORD_FILE), "{").unwrap();
        assert_eq!(read(folder.path()), None);
    }
}
