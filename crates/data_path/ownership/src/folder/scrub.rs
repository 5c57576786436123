//! Scrubs a volume in one folder: reads all that is stored, and keeps the list of lost blocks.
//!
//! A scrub takes no lock and changes no block, so it runs beside a guest as well as on an idle disk.

use std::cell::{Cell, RefCell};
use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use admin::integrity::{DamagedFile, Integrity};
use admin::messages::{Failure, FoundRange, ScrubLine, ScrubOutcome, ScrubRequest};
use admin::snapshots::now_s;
use block_io::pass::board::ListedJob;
use block_io::pass::{Flight, JobKind, Pace, Pass, Pieces, Stopped, Unwatched};
use disk_format::layers::{self, Inspection};
use disk_format::{DamageNotes, ScrubFile, SectorFile, StoreError, read_superblock, sums};
use model::{DAMAGE_BLOCK_BYTES, LostRange, LostRanges};
use replication::writer::Outcome;

/// A scrub of the volume in a folder.
pub(super) struct FolderScrub<'a> {
    dir: &'a Path,
    /// The files from which the last piece was read.
    inspection: Arc<Inspection>,
    /// The unverified bytes of the inspections before that one.
    earlier_unverified_bytes: u64,
    /// How many bytes could not be read.
    pub(super) lost_bytes: u64,
}

/// Why a scrub has ended early.
#[derive(Debug, thiserror::Error)]
pub(super) enum ScrubError {
    #[error("the scrub was cut short: give the command again")]
    Stopped(#[from] Stopped),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Read(#[from] io::Error),
}

/// A piece of a scrub, and the blocks that it has lost, once it is read.
struct ScrubPiece {
    range: Range<u64>,
    inspection: Arc<Inspection>,
    lost: Vec<LostRange>,
}

impl<'a> FolderScrub<'a> {
    pub(super) fn open(dir: &'a Path) -> Result<FolderScrub<'a>, StoreError> {
        Ok(FolderScrub {
            dir,
            inspection: Arc::new(Inspection::open(dir)?),
            earlier_unverified_bytes: 0,
            lost_bytes: 0,
        })
    }

    pub(super) fn size_bytes(&self) -> u64 {
        self.inspection.size_bytes()
    }

    /// About how much a whole scrub reads. A block device has no holes.
    pub(super) fn allocated_bytes(&self) -> Option<u64> {
        let allocated = SectorFile::in_folder(self.dir).allocated_bytes().ok()?;
        Some(allocated.unwrap_or(self.size_bytes()))
    }

    /// How many bytes, at most, the scrub has read without a checksum that confirms them.
    pub(super) fn unverified_bytes(&self) -> u64 {
        self.earlier_unverified_bytes + self.inspection.unverified_bytes()
    }

    /// Reads what is stored from the position of `pass` up to `end`, and records what is lost there. `after_step` gets the
    /// findings of each step.
    pub(super) fn read_to(
        &mut self,
        end: u64,
        pass: &mut Pass<'_>,
        mut after_step: impl FnMut(&mut Pass<'_>, Vec<FoundRange>),
    ) -> Result<(), ScrubError> {
        let end = end.next_multiple_of(DAMAGE_BLOCK_BYTES).min(self.size_bytes());
        let mut recorded = pass.position() / DAMAGE_BLOCK_BYTES * DAMAGE_BLOCK_BYTES;
        let read =
            |piece: ScrubPiece| Ok(ScrubPiece { lost: piece.inspection.find_lost(piece.range.clone())?, ..piece });
        thread::scope(|scope| {
            let flight = Flight::start(scope, THREADS, self.pieces(recorded..end), read)?;
            while let Some(ScrubPiece { range, inspection, lost }) = pass.next_piece(&flight)? {
                if !Arc::ptr_eq(&self.inspection, &inspection) {
                    self.earlier_unverified_bytes = self.unverified_bytes();
                    self.inspection = inspection;
                }
                self.record(recorded..range.end, &lost);
                recorded = range.end;
                self.lost_bytes += lost.iter().map(|range| range.len).sum::<u64>();
                after_step(pass, lost.iter().map(|range| self.found(range)).collect());
                pass.advance_to(range.end, range.end - range.start)?;
            }
            self.record(recorded..end, &[]);
            Ok(())
        })
    }

    /// The stored pieces of a range, unread.
    fn pieces(&self, range: Range<u64>) -> impl Iterator<Item = Result<ScrubPiece, ScrubError>> + use<'a> {
        let dir = self.dir;
        let mut inspection = self.inspection.clone();
        let mut opened = Instant::now();
        let mut pieces = Pieces::of(range);
        let mut next = move || {
            // Snapshots come and go, and an open file keeps its space.
            if opened.elapsed() >= REOPEN_EVERY {
                inspection = Arc::new(Inspection::open(dir)?);
                opened = Instant::now();
            }
            let range = pieces.next(1, |at| inspection.next_stored(at))?;
            Ok(range.map(|range| ScrubPiece { range, inspection: inspection.clone(), lost: Vec::new() }))
        };
        std::iter::from_fn(move || next().transpose())
    }

    /// Ends a scrub that has read the whole disk: reads the small files, too, and records the time.
    pub(super) fn end(&self) -> io::Result<()> {
        self.inspection.note_damaged_files()?;
        note_end(self.dir, self.unverified_bytes());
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
        keep(self.dir, |file| change(&mut file.lost));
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
    let mut scrub = FolderScrub::open(dir)?;
    let size = scrub.size_bytes();
    let report = RefCell::new(report);
    let is_heard = Cell::new(true);
    let tell = |line| is_heard.set(is_heard.get() && report.borrow_mut()(line));
    let progress = Cell::new(JobKind::Scrub.at(0, size).with_data(None));
    let mut reported = Instant::now();
    let mut job = ListedJob::on(dir, || {
        if reported.elapsed() >= REPORT_EVERY {
            tell(ScrubLine::Progress { position: progress.get().done_bytes, size, data: progress.get().data });
            reported = Instant::now();
        }
        is_heard.get()
    });
    let mut pass = Pass::new(JobKind::Scrub, Some(size), &mut job)
        .over_holes(scrub.allocated_bytes())
        .at_pace(pace(request.rate.unwrap_or(u64::MAX), requests));
    scrub.read_to(size, &mut pass, |pass, found| {
        progress.set(pass.progress());
        found.into_iter().map(ScrubLine::Found).for_each(tell);
    })?;
    scrub.end()?;
    let left_bytes = scrub.lost_bytes;
    let Integrity { sums: has_sums, unchecked_bytes, .. } = integrity(dir)?;
    let unverified_bytes = if has_sums { scrub.unverified_bytes() } else { 0 };
    let unchecked_bytes = match unchecked_bytes.unwrap_or_default() {
        // An empty disk without checksums must not pass for one that has them.
        0 if !has_sums => Some(size),
        bytes => Some(bytes.max(unverified_bytes)),
    };
    let members = Vec::new();
    Ok(ScrubOutcome { size, repaired_bytes: 0, left_bytes, untold: 0, unchecked_bytes, unverified_bytes, members })
}

/// The pace of a scrub that reads at most `rate` bytes a second.
pub(super) fn pace(rate: u64, requests: &dyn Fn() -> u64) -> Pace<'_> {
    Pace::beside_guest(RATE_MIN..=rate, requests)
}

/// Records which blocks of a range are lost in the volume in `dir`.
pub(super) fn examine(dir: &Path, range: Range<u64>) {
    let mut watcher = Unwatched;
    let mut pass = Pass::new(JobKind::Scrub, None, &mut watcher).from(range.start);
    let opened = FolderScrub::open(dir).map_err(ScrubError::from);
    let examined = opened.and_then(|mut scrub| scrub.read_to(range.end, &mut pass, |_, _| ()));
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
fn note_end(dir: &Path, unverified_bytes: u64) {
    let has_sums = sums::has_sums(dir).unwrap_or(true);
    let unverified_bytes = if has_sums { NonZeroU64::new(unverified_bytes) } else { None };
    keep(dir, |file| {
        file.unverified_bytes = unverified_bytes;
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

/// How many pieces are read at once.
const THREADS: usize = 4;
/// The lowest rate beside a busy guest, in bytes a second.
const RATE_MIN: u64 = 2 << 20;
const REOPEN_EVERY: Duration = Duration::from_secs(5);
const REPORT_EVERY: Duration = Duration::from_millis(250);
