//! Carries the plans of a backup out, with many packs at once, and writes its list.

use std::iter;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

use super::changes::Changes;
use super::packing::{Packed, Packer};
use super::plan::{Plan, Planner, Step, readings_of};
use super::repacking::Repacker;
use super::upload::Uploader;
use crate::blob::BlobKind;
use crate::list::ListWriter;
use crate::lost::RANGES_MAX;
use crate::map::Map;
use crate::part::{Entry, PART_BYTES, PART_PIECES, Part};
use crate::{Archive, BackupError, BlobList, LostRanges, Watcher};
use block_io::pass::{Flight, JobKind, Pass, PieceBuffers};
use process::locks::lock;

/// Stores the data of one backup.
pub struct Storing<'a> {
    pub planner: Planner<'a>,
    pub uploader: Uploader<'a>,
    pub archive: Archive<'a>,
    /// Set when the threads are to end.
    pub is_over: AtomicBool,
    pub buffers: PieceBuffers,
}

/// The result of [`Storing::store_all`].
pub struct Stored {
    pub list: BlobList,
    /// The blocks that the disk has lost.
    pub lost: LostRanges,
    pub totals: Totals,
}

#[derive(Default)]
pub struct Totals {
    pub read_bytes: u64,
    /// How many pieces have data.
    pub pieces: u64,
    pub mended_blobs: u64,
}

/// The work of one thread.
enum Job {
    Keep(Part),
    /// The pack at this position in a plan. The thread that ends the last job of a part stores its map.
    Pack(Arc<OpenPart>, usize),
    /// A plan without packs.
    Map(Box<Plan>),
}

/// A part whose packs are being stored.
struct OpenPart {
    plan: Plan,
    /// The result for each pack of the plan, once it is there.
    packed: Mutex<Vec<Option<Packed>>>,
}

/// The result of a job.
#[derive(Default)]
struct Outcome {
    progress_bytes: u64,
    finished: Option<FinishedPart>,
}

/// A part that the target has.
#[derive(Default)]
struct FinishedPart {
    part: Part,
    lost: LostRanges,
    read_bytes: u64,
    mended_blobs: u64,
}

impl Storing<'_> {
    pub fn store_all(&self, watcher: &mut dyn Watcher) -> Result<Stored, BackupError> {
        let Planner { source, changes, base, .. } = self.planner;
        let size_bytes = source.snapshot().size_bytes;
        let pass = Pass::new(JobKind::Backup, Some(changes.data.bytes(size_bytes)), watcher);
        let threads = self.archive.objects.concurrency();
        let parts = parts_with_data(base.map(|base| &base.list), changes, size_bytes);
        thread::scope(|scope| {
            let planning = Flight::start(scope, threads.min(PLANNERS), parts, |part| self.planner.plan(part))?;
            let jobs = planning.with_depth(PLANNERS).into_results().flat_map(|step| match step {
                Ok(step) => jobs_of(step).into_iter().map(Ok).collect(),
                Err(error) => vec![Err(error)],
            });
            let flight = Flight::start(scope, threads, jobs, |job| self.work(job))?;
            let stored = collect(&flight.with_depth(JOBS_AHEAD), pass);
            self.is_over.store(true, Ordering::Relaxed);
            stored
        })
    }

    fn work(&self, job: Job) -> Result<Outcome, BackupError> {
        let finished = match job {
            Job::Keep(part) => FinishedPart { part, ..FinishedPart::default() },
            Job::Map(plan) => self.finish(&plan, Vec::new())?,
            Job::Pack(open, position) => return self.pack(&open, position),
        };
        Ok(Outcome { progress_bytes: 0, finished: Some(finished) })
    }

    fn pack(&self, open: &OpenPart, position: usize) -> Result<Outcome, BackupError> {
        let plan = &open.plan;
        let readings = &plan.packs[position];
        let packed = self.packer(plan).pack(readings)?;
        let finished = open.record(position, packed).map(|all| self.finish(plan, all)).transpose()?;
        Ok(Outcome { progress_bytes: readings.iter().map(|reading| reading.progress_bytes).sum(), finished })
    }

    fn packer<'a>(&'a self, plan: &'a Plan) -> Packer<'a> {
        let Storing { planner, uploader, buffers, .. } = self;
        Packer { source: planner.source, uploader, buffers, extent: plan.extent, damaged: &plan.damaged }
    }

    /// Ends a part whose new packs are stored: empties old ones, and stores the map.
    fn finish(&self, plan: &Plan, packs: Vec<Packed>) -> Result<FinishedPart, BackupError> {
        let part = Part { maps: Vec::new(), ..plan.earlier.clone() };
        let mut finished = FinishedPart { part, mended_blobs: plan.mended_blobs, ..FinishedPart::default() };
        let mut map = plan.map.clone();
        for packed in packs {
            finished.add(packed, &mut map);
        }
        let repacker = Repacker { archive: self.archive, uploader: &self.uploader, is_over: &self.is_over };
        for damaged in repacker.repack(&mut map, &mut finished.part.sources, plan.earlier.sources.len())? {
            let names = [plan.damaged.as_slice(), &[finished.part.sources[damaged].name]].concat();
            let packer = Packer { damaged: &names, ..self.packer(plan) };
            finished.add(packer.pack(&readings_of(damaged, &map))?, &mut map);
            finished.mended_blobs += 1;
        }
        let part = &mut finished.part;
        map.compact(&mut part.sources);

        let has_only_pieces = part.sources.iter().all(|source| source.name.kind == BlobKind::Piece);
        if !has_only_pieces || map != part.implied_map(plan.extent.disk_bytes) {
            for twin in map.encode() {
                let name = self.uploader.provide(BlobKind::Map, twin, &plan.damaged)?;
                part.maps.push(Entry { name, detail: map.data_pieces() as u16 });
            }
        }
        Ok(finished)
    }
}

impl FinishedPart {
    /// Makes a new pack a source of the part, which has this map.
    fn add(&mut self, packed: Packed, map: &mut Map) {
        packed.enter(map, self.part.sources.len());
        self.part.sources.extend(packed.pack);
        self.read_bytes += packed.read_bytes;
        self.lost = LostRanges(packed.lost).joined_with(&self.lost);
    }
}

impl OpenPart {
    /// Notes the result for one pack. Returns all results if that was the last one.
    fn record(&self, position: usize, packed: Packed) -> Option<Vec<Packed>> {
        let mut all = lock(&self.packed);
        all[position] = Some(packed);
        all.iter().all(Option::is_some).then(|| all.drain(..).flatten().collect())
    }
}

/// Writes the list of the parts, as their jobs end.
fn collect(flight: &Flight<Outcome, BackupError>, mut pass: Pass<'_>) -> Result<Stored, BackupError> {
    let mut list = ListWriter::default();
    let mut totals = Totals::default();
    let mut lost = LostRanges::default();
    while let Some(outcome) = pass.next_piece(flight)? {
        if let Some(finished) = outcome.finished {
            list.append(&finished.part)?;
            for range in finished.lost.0 {
                lost.add(range);
            }
            if lost.0.len() > RANGES_MAX {
                return Err(BackupError::TooManyLosses);
            }
            totals.read_bytes += finished.read_bytes;
            totals.pieces += finished.part.data_pieces();
            totals.mended_blobs += finished.mended_blobs;
        }
        pass.advance_by(outcome.progress_bytes)?;
    }
    Ok(Stored { list: list.finish()?, lost, totals })
}

fn jobs_of(step: Step) -> Vec<Job> {
    let plan = match step {
        Step::Keep(part) => return vec![Job::Keep(part)],
        Step::Change(plan) if plan.packs.is_empty() => return vec![Job::Map(Box::new(plan))],
        Step::Change(plan) => plan,
    };
    let pack_count = plan.packs.len();
    let open = Arc::new(OpenPart { plan, packed: Mutex::new(iter::repeat_with(|| None).take(pack_count).collect()) });
    (0..pack_count).map(|position| Job::Pack(open.clone(), position)).collect()
}

/// The parts of a disk of this size that have data in the `base` or in the `changes`, as the base has them.
fn parts_with_data(
    base: Option<&BlobList>,
    changes: &Changes,
    size_bytes: u64,
) -> impl Iterator<Item = Result<Part, BackupError>> {
    let is_beyond_end = move |part: &Part| u64::from(part.number) * PART_BYTES >= size_bytes;
    let earlier = base.into_iter().flat_map(BlobList::parts);
    let mut earlier = earlier.take_while(move |part| !part.as_ref().is_ok_and(is_beyond_end)).peekable();
    let mut next_index = 0;
    iter::from_fn(move || {
        let changed = changes.data.first_from(next_index).map(|index| (index / PART_PIECES as u64) as u32);
        let is_later = |part: &Part| changed.is_some_and(|changed| part.number > changed);
        let of_base = earlier.next_if(|part| !part.as_ref().is_ok_and(is_later));
        let part = of_base.or_else(|| changed.map(|number| Ok(Part::empty(number))))?;
        Some(part.inspect(|part| next_index = (u64::from(part.number) + 1) * PART_PIECES as u64))
    })
}

/// How many parts are planned at once. A plan takes up to a MiB.
const PLANNERS: usize = 8;
/// The other threads go on with several parts while one ends its part.
const JOBS_AHEAD: usize = 256;
