//! Scrubs a volume in one folder: reads all that is stored, and keeps the list of lost blocks.
//!
//! A scrub takes no lock and changes no block, so it runs beside a guest as well as on an idle disk.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use admin::integrity::{DamagedFile, Integrity};
use admin::messages::{Failure, FoundRange, ScrubLine, ScrubOutcome, ScrubRequest};
use admin::snapshots::now_s;
use block_io::background::{BackgroundPace, WorkStep};
use disk_format::layers::{self, Inspection};
use disk_format::{DamageNotes, ScrubFile, StoreError, read_superblock, sums};
use model::{DAMAGE_BLOCK_BYTES, LostRange, LostRanges};
use replication::writer::Outcome;

/// A walk through the stored blocks of a volume.
pub(super) struct Pass {
    dir: PathBuf,
    inspection: Inspection,
    opened: Instant,
    /// The unverified bytes of the inspections before the present one.
    earlier_unverified_bytes: u64,
    /// Everything before this byte has been read.
    pub(super) position: u64,
    /// The most bytes to read in a second.
    rate: u64,
    pace: BackgroundPace,
}

/// What one step of a pass has found.
pub(super) struct Step {
    pub(super) lost: Vec<LostRange>,
    /// How long to wait before the next step.
    pub(super) pause: Duration,
}

impl Pass {
    pub(super) fn begin(dir: &Path, from: u64, rate: u64) -> Result<Pass, StoreError> {
        Ok(Pass {
            dir: dir.to_owned(),
            inspection: Inspection::open(dir)?,
            opened: Instant::now(),
            earlier_unverified_bytes: 0,
            position: from / DAMAGE_BLOCK_BYTES * DAMAGE_BLOCK_BYTES,
            rate,
            pace: BackgroundPace::default(),
        })
    }

    pub(super) fn size_bytes(&self) -> u64 {
        self.inspection.size_bytes()
    }

    /// How many bytes, at most, the pass has read without a checksum that confirms them.
    pub(super) fn unverified_bytes(&self) -> u64 {
        self.earlier_unverified_bytes + self.inspection.unverified_bytes()
    }

    /// Reads the next stored piece before `end`, and records what is lost there. `requests` is the guest's count.
    pub(super) fn step(&mut self, end: u64, requests: u64) -> Result<Step, Failure> {
        // Snapshots come and go, and an open file keeps its space.
        if self.opened.elapsed() >= REOPEN_EVERY {
            self.earlier_unverified_bytes = self.unverified_bytes();
            self.inspection = Inspection::open(&self.dir)?;
            self.opened = Instant::now();
        }
        let began = Instant::now();
        let end = end.next_multiple_of(DAMAGE_BLOCK_BYTES).min(self.size_bytes());
        let start = self.inspection.next_stored(self.position)?.min(end);
        let piece = start..end.min(start + PIECE_BYTES);
        let lost = self.inspection.find_lost(piece.clone())?;
        self.record(self.position..piece.end, &lost);
        self.position = self.position.max(piece.end);

        let work = WorkStep { bytes: piece.end - piece.start, took: began.elapsed() };
        self.pace.count(Instant::now(), requests);
        let at_rate = Duration::from_secs_f64(work.bytes as f64 / self.rate as f64).saturating_sub(work.took);
        Ok(Step { lost, pause: self.pace.pause_after(work, RATE_MIN).max(at_rate) })
    }

    /// Ends a pass that has read the whole disk: reads the small files, too, and records the time.
    pub(super) fn end(&self) -> Result<(), Failure> {
        self.inspection.note_damaged_files()?;
        note_end(&self.dir);
        Ok(())
    }

    /// Replaces what the list of lost blocks says about a range that was read.
    fn record(&self, read: Range<u64>, found: &[LostRange]) {
        let layers = self.inspection.layers();
        let change = |lost: &mut LostRanges| {
            lost.follow(&layers);
            for &layer in &layers {
                lost.remove(LostRange { layer, offset: read.start, len: read.end.saturating_sub(read.start) });
            }
            for &range in found {
                lost.add(range);
            }
        };
        keep(&self.dir, |file| change(&mut file.lost));
    }

    fn found(&self, range: &LostRange) -> FoundRange {
        FoundRange {
            offset: range.offset,
            len: range.len,
            before_snapshot: range.snapshot(&self.inspection.snapshots()).map(ToString::to_string),
            right: Vec::new(),
            differing: Vec::new(),
            unreadable: Vec::new(),
            outcome: Outcome::Reported,
        }
    }
}

/// Scrubs the volume in `dir` for a client, until `report` returns false. `requests` counts those of the guest.
pub fn run(
    dir: &Path,
    request: &ScrubRequest,
    requests: &dyn Fn() -> u64,
    report: &mut dyn FnMut(ScrubLine) -> bool,
) -> Result<ScrubOutcome, Failure> {
    if request.trust.is_some() {
        return Err("the volume is not replicated, so there is no copy to trust".into());
    }
    let mut pass = Pass::begin(dir, 0, request.rate.unwrap_or(u64::MAX).max(1))?;
    let size = pass.size_bytes();
    let mut left_bytes = 0;
    let mut reported = Instant::now();
    while pass.position < size {
        let step = pass.step(size, requests())?;
        left_bytes += step.lost.iter().map(|range| range.len).sum::<u64>();
        let mut is_heard = step.lost.iter().all(|range| report(ScrubLine::Found(pass.found(range))));
        let resume_at = Instant::now() + step.pause;
        loop {
            if reported.elapsed() >= REPORT_EVERY {
                is_heard &= report(ScrubLine::Progress { position: pass.position, size });
                reported = Instant::now();
            }
            let left = resume_at.saturating_duration_since(Instant::now());
            if left.is_zero() || !is_heard {
                break;
            }
            std::thread::sleep(left.min(REPORT_EVERY));
        }
        if !is_heard {
            return Err("the scrub was cut short: give the command again".into());
        }
    }
    pass.end()?;
    let Integrity { sums: has_sums, unchecked_bytes, .. } = integrity(dir)?;
    let unverified_bytes = if has_sums { pass.unverified_bytes() } else { 0 };
    let unchecked_bytes = match unchecked_bytes.unwrap_or_default() {
        // An empty disk without checksums must not pass for one that has them.
        0 if !has_sums => Some(size),
        bytes => Some(bytes.max(unverified_bytes)),
    };
    let members = Vec::new();
    Ok(ScrubOutcome { size, repaired_bytes: 0, left_bytes, untold: 0, unchecked_bytes, unverified_bytes, members })
}

/// Records which blocks of a range are lost in the volume in `dir`.
pub(super) fn examine(dir: &Path, range: Range<u64>) {
    let examined = Pass::begin(dir, range.start, u64::MAX).map_err(Failure::from).and_then(|mut pass| {
        while pass.position < range.end.min(pass.size_bytes()) {
            pass.step(range.end, 0)?;
        }
        Ok(())
    });
    if let Err(error) = examined {
        log::debug!("{}: cannot look for lost blocks: {error}", dir.display());
    }
}

/// Reads the lost blocks of the volume in `dir` again, after a command has written the volume.
pub fn recheck_lost(dir: &Path) {
    for range in ScrubFile::read(dir).unwrap_or_default().lost.iter() {
        examine(dir, range.offset..range.end());
    }
}

/// The damage of the volume in `dir`, as far as it is known. Needs no lock.
pub fn integrity(dir: &Path) -> Result<Integrity, StoreError> {
    let file = ScrubFile::read(dir).unwrap_or_default();
    let integrity = Integrity {
        unchecked_bytes: Some(sums::unchecked_bytes(dir)?),
        scrubbed: file.was_scrubbed.then_some(file.ended_s),
        damaged_files: DamagedFile::of_notes(&DamageNotes::read(dir), None),
        ..Integrity::of_lost(&file.lost, &layers::read_list(dir)?.snapshots())
    };
    let integrity = integrity.with_accepted(&file.accepted);
    let mut integrity = integrity.with_sums(sums::has_sums(dir)?, read_superblock(dir)?.size_bytes);
    if sums::are_missing(dir)? {
        integrity.note_missing_sums();
    }
    Ok(integrity)
}

/// Records that a scrub has read the whole disk.
fn note_end(dir: &Path) {
    keep(dir, |file| {
        file.ended_s = now_s();
        file.was_scrubbed = true;
        file.position = 0;
    });
}

/// Changes `scrub.json`. A scrub is of use even where that fails, as in a folder that is read-only or full.
pub(super) fn keep(dir: &Path, change: impl FnOnce(&mut ScrubFile)) {
    if let Err(error) = ScrubFile::change(dir, change) {
        log::debug!("{}: cannot record the scrub: {error}", dir.display());
    }
}

const PIECE_BYTES: u64 = 1 << 20;
/// The lowest rate beside a busy guest, in bytes a second.
const RATE_MIN: u64 = 2 << 20;
const REOPEN_EVERY: Duration = Duration::from_secs(5);
const REPORT_EVERY: Duration = Duration::from_millis(250);
