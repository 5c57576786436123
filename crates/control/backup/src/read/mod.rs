//! Reads the pieces of a finished backup, and checks each blob against the signed list.

mod assembly;

use std::ops::Range;
use std::sync::Arc;
use std::{mem, thread};

use crate::map::Map;
use crate::pack::Pack;
use crate::part::{Extent, Part};
use crate::{Archive, BackupError, BlobList, LostRanges, Manifest, PIECE_BYTES, Watcher};
use assembly::{Assembled, Assembly, Schedule};
use block_io::pass::{Flight, JobKind, Pass};

/// A finished backup whose manifest and list are checked.
pub struct Backup<'a> {
    pub archive: Archive<'a>,
    pub manifest: Manifest,
    pub(crate) list: BlobList,
}

/// A MiB of the disk that is not a hole.
pub struct Piece {
    pub offset: u64,
    pub ciphertext: Vec<u8>,
    /// The ranges of the disk within this piece that the disk had lost. Their bytes in `ciphertext` mean nothing.
    pub lost: Vec<Range<u64>>,
}

/// Receives the pieces of a backup.
pub trait Destination {
    /// Takes the next pieces.
    fn write(&mut self, pieces: Vec<Piece>) -> Result<(), BackupError>;

    /// All pieces before this offset have been written, and none of them is lost.
    fn reach(&mut self, offset: u64) -> Result<(), BackupError>;
}

/// What a read does about a blob that is missing, damaged or unreadable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnDamage {
    Fail,
    /// Its blocks are left out, and counted among the [`LostRanges`].
    Skip,
}

/// What a thread fetches.
enum Fetch {
    /// The source at this position in the schedule of a part.
    Source(Arc<Schedule>, usize),
    /// Nothing, as the map of this part is lost.
    LostPart(Extent),
}

/// The result of a [`Fetch`].
struct Fetched {
    fetch: Fetch,
    /// `None` if it is lost.
    pack: Option<Pack>,
}

/// Hands pieces to a destination, several at once.
struct Delivery<'a, 'b> {
    destination: &'a mut dyn Destination,
    pass: Pass<'b>,
    /// The blocks that the disk had lost before the backup.
    lost_on_disk: &'a LostRanges,
    /// The blocks whose blobs the target has lost.
    lost: LostRanges,
    ready: Vec<Assembled>,
}

impl Backup<'_> {
    /// Gives the pieces from the offset `start` on to `destination`. Returns the ranges whose blobs the target lacks.
    pub fn read(
        &self,
        start: u64,
        on_damage: OnDamage,
        destination: &mut dyn Destination,
        watcher: &mut dyn Watcher,
    ) -> Result<LostRanges, BackupError> {
        let contents = &self.manifest.contents;
        let pass = Pass::new(JobKind::Restore, Some(contents.pieces.saturating_mul(PIECE_BYTES)), watcher);
        let pass = pass.from(self.pieces_before(start)? * PIECE_BYTES);
        let mut delivery = Delivery {
            destination,
            pass,
            lost_on_disk: &contents.lost,
            lost: LostRanges::default(),
            ready: Vec::new(),
        };
        let is_written = |part: &Part| self.extent(part).range().end <= start;
        let parts = self.list.parts().skip_while(|part| part.as_ref().is_ok_and(is_written));
        let fetches = parts.flat_map(|part| match part.and_then(|part| self.fetches_of(part, start, on_damage)) {
            Ok(fetches) => fetches.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error)],
        });
        thread::scope(|scope| {
            let threads = self.archive.objects.concurrency();
            let flight = Flight::start(scope, threads, fetches, |fetch| self.fetch(fetch, on_damage))?;
            delivery.receive_all(&flight.with_depth(threads + PACKS_AHEAD))
        })?;
        Ok(delivery.lost)
    }

    /// How many pieces with data end at or before an offset. The pieces of a part without its map do not count.
    fn pieces_before(&self, offset: u64) -> Result<u64, BackupError> {
        let mut count = 0;
        for part in self.list.parts() {
            let part = part?;
            let extent = self.extent(&part);
            if extent.range().end <= offset {
                count += part.data_pieces();
                continue;
            }
            if extent.range().start < offset
                && let Ok(map) = self.map_of(&part)
            {
                count += Schedule::new(extent, part, map, offset).skipped_pieces();
            }
            break;
        }
        Ok(count)
    }

    fn fetches_of(&self, part: Part, start: u64, on_damage: OnDamage) -> Result<Vec<Fetch>, BackupError> {
        let extent = self.extent(&part);
        let Some(map) = self.unless_lost(self.map_of(&part), on_damage)? else {
            return Ok(vec![Fetch::LostPart(extent)]);
        };
        let schedule = Arc::new(Schedule::new(extent, part, map, start));
        Ok((0..schedule.uses.len()).map(|position| Fetch::Source(schedule.clone(), position)).collect())
    }

    fn map_of(&self, part: &Part) -> Result<Map, BackupError> {
        let [first, second] = part.maps[..] else { return Ok(part.implied_map(self.manifest.snapshot.size_bytes)) };
        match self.archive.map(first.name, part) {
            Err(error) if error.is_of_one_object() => self.archive.map(second.name, part),
            map => map,
        }
    }

    fn fetch(&self, fetch: Fetch, on_damage: OnDamage) -> Result<Fetched, BackupError> {
        let pack = match &fetch {
            Fetch::Source(schedule, position) => self.unless_lost(self.fetch_source(schedule, *position), on_damage)?,
            Fetch::LostPart(_) => None,
        };
        Ok(Fetched { fetch, pack })
    }

    fn fetch_source(&self, schedule: &Schedule, position: usize) -> Result<Pack, BackupError> {
        let used = schedule.uses[position];
        let entry = schedule.part.sources[used.source];
        let pack = self.archive.source(entry)?;
        if !schedule.is_served_by(used, &pack) {
            return Err(BackupError::damaged(
                &self.archive.blob_name(entry.name),
                "it does not fit its place in the disk",
            ));
        }
        Ok(pack)
    }

    /// Returns `None` for a blob that is lost, and that the read may skip.
    fn unless_lost<T>(&self, fetched: Result<T, BackupError>, on_damage: OnDamage) -> Result<Option<T>, BackupError> {
        match fetched {
            Err(error) if error.is_of_one_object() && on_damage == OnDamage::Skip => {
                if !error.is_damage() {
                    // A target that refuses everything has lost nothing.
                    self.archive.manifest(self.manifest.id)?;
                    log::warn!("{error}");
                }
                Ok(None)
            }
            fetched => fetched.map(Some),
        }
    }

    fn extent(&self, part: &Part) -> Extent {
        Extent { part: part.number, disk_bytes: self.manifest.snapshot.size_bytes }
    }
}

impl Delivery<'_, '_> {
    fn receive_all(&mut self, flight: &Flight<Fetched, BackupError>) -> Result<(), BackupError> {
        let mut current = None;
        loop {
            let Fetched { fetch, pack } = match self.pass.next_piece(flight) {
                Ok(Some(fetched)) => fetched,
                Ok(None) => return self.deliver(),
                Err(error) => return self.deliver().and(Err(error)),
            };
            let (schedule, position) = match fetch {
                Fetch::Source(schedule, position) => (schedule, position),
                Fetch::LostPart(extent) => {
                    self.lost.add(extent.range());
                    continue;
                }
            };
            current.take_if(|_| position == 0);
            let assembly = current.get_or_insert_with(|| Assembly::new(schedule));
            assembly.receive(pack)?;
            while let Some(piece) = assembly.next_piece(&mut self.lost)? {
                self.ready.push(piece);
                if self.ready.len() >= self.pass.step_pieces() {
                    self.deliver()?;
                }
            }
        }
    }

    fn deliver(&mut self) -> Result<(), BackupError> {
        let ready = mem::take(&mut self.ready);
        let Some(end) = ready.last().map(|last| last.range.end) else { return Ok(()) };
        let step_bytes = ready.len() as u64 * PIECE_BYTES;
        let with_data = ready.into_iter().filter_map(|Assembled { range, ciphertext }| {
            Some(Piece {
                offset: range.start,
                ciphertext: ciphertext?,
                lost: self.lost_on_disk.within(range).collect(),
            })
        });
        self.destination.write(with_data.collect())?;
        let first_lost = self.lost.0.first().map(|first| first.start / PIECE_BYTES * PIECE_BYTES);
        self.destination.reach(first_lost.unwrap_or(u64::MAX).min(end.next_multiple_of(PIECE_BYTES)))?;
        Ok(self.pass.advance_by(step_bytes)?)
    }
}

/// How many packs may wait for the destination while all threads fetch others.
const PACKS_AHEAD: usize = 4;
