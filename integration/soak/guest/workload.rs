//! The requests of a guest.

use std::convert::Infallible;
use std::ops::Range;
use std::sync::mpsc::{Receiver, Sender};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use fastrand::Rng;
use support::request::{DISCARD, Request, WRITE_ZEROES, segments};

use super::hypervisor::{Hypervisor, SavedVm};
use super::{Halt, Order, Report};
use crate::model::Shape;
use support::content::{Ledger, SECTOR_BYTES, Version, Write};

pub struct Workload {
    hypervisor: Hypervisor,
    shape: Shape,
    ledger: Arc<Mutex<Ledger>>,
    random: Rng,
    is_resting: bool,
}

impl Workload {
    pub fn new(hypervisor: Hypervisor, shape: Shape, ledger: Arc<Mutex<Ledger>>, seed: u64) -> Workload {
        Workload { hypervisor, shape, ledger, random: Rng::with_seed(seed), is_resting: false }
    }

    pub(super) fn run(&mut self, orders: &Receiver<Order>, reporter: &Sender<Report>) -> Result<Infallible, Halt> {
        self.hypervisor.resume()?;
        let mut next_burst = Instant::now();
        loop {
            if let Ok(order) = orders.try_recv() {
                let saved = self.obey(order)?;
                let _ = reporter.send(Report::Done(saved));
            } else if self.is_resting || self.hypervisor.is_paused() || Instant::now() < next_burst {
                self.hypervisor.idle()?;
            } else {
                if self.random.usize(..8) == 0 {
                    self.commit_often()?
                } else {
                    self.burst()?
                }
                next_burst = Instant::now() + Duration::from_millis(self.random.choice(PAUSES_MS).expect("a pause"));
            }
        }
    }

    fn obey(&mut self, order: Order) -> Result<Option<SavedVm>, Halt> {
        match order {
            Order::Prove => {
                let pieces = self.ledger().written_pieces(PIECE_SECTORS);
                self.read_pieces(pieces)?;
                self.burst()?;
                self.flush()?;
            }
            Order::ReadAll => self.read_pieces(0..self.sectors() / PIECE_SECTORS)?,
            Order::Rest => {
                self.flush()?;
                self.is_resting = true;
            }
            Order::Work => self.is_resting = false,
            Order::Grow(shape) => self.shape = shape,
            Order::Pause => self.hypervisor.pause()?,
            Order::Resume => self.hypervisor.resume()?,
            Order::Migrate(socket) => {
                let writes = self.submit_writes();
                self.hypervisor.migrate(socket)?;
                self.complete_writes(&writes)?;
            }
            Order::Save => {
                let saved = self.hypervisor.save()?;
                // A saved VM outlasts a power cut, and relies on all its writes.
                self.ledger().flush();
                return Ok(Some(saved));
            }
            Order::ShutDown => {
                self.flush()?;
                self.hypervisor.pause()?;
            }
        }
        Ok(None)
    }

    fn burst(&mut self) -> Result<(), Halt> {
        let writes = self.submit_writes();
        self.complete_writes(&writes)?;
        let ranges = [self.range(), self.range()];
        self.read(&ranges)?;
        if self.random.usize(..5) == 0 {
            self.flush()?;
        }
        Ok(())
    }

    /// Flushes after each of several writes, as a database does for its log.
    fn commit_often(&mut self) -> Result<(), Halt> {
        for _ in 0..self.random.usize(6..=16) {
            let write = Write { sectors: self.range(), version: Version::unique() };
            let writes = self.submit(vec![write]);
            self.complete_writes(&writes)?;
            self.flush()?;
        }
        Ok(())
    }

    /// Sends several writes at once. Some overlap, and must reach all copies in one order.
    fn submit_writes(&mut self) -> Vec<Write> {
        let mut writes = Vec::new();
        for _ in 0..self.random.usize(1..=8) {
            let version = if self.random.usize(..6) == 0 { Version::ZEROS } else { Version::unique() };
            writes.push(Write { sectors: self.range(), version });
        }
        self.submit(writes)
    }

    fn submit(&mut self, writes: Vec<Write>) -> Vec<Write> {
        self.ledger().begin(&writes);
        for write in &writes {
            let Range { start, end } = write.sectors;
            if write.version == Version::ZEROS {
                let has_whole_blocks = start.is_multiple_of(BLOCK_SECTORS) && end.is_multiple_of(BLOCK_SECTORS);
                let kind = if has_whole_blocks && self.random.bool() { DISCARD } else { WRITE_ZEROES };
                self.hypervisor.submit(&Request::ranges(kind, &segments(&[(start, (end - start) as u32, 0)])));
            } else {
                self.hypervisor.submit(&Request::write(start * SECTOR_BYTES, &write.bytes()));
            }
        }
        writes
    }

    fn complete_writes(&mut self, writes: &[Write]) -> Result<(), Halt> {
        self.hypervisor.complete()?;
        self.ledger().acknowledge(writes);
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Halt> {
        self.hypervisor.submit(&Request::flush());
        self.hypervisor.complete()?;
        self.ledger().flush();
        Ok(())
    }

    fn read_pieces(&mut self, pieces: impl IntoIterator<Item = u64>) -> Result<(), Halt> {
        let sectors_of = |piece| piece * PIECE_SECTORS..(piece + 1) * PIECE_SECTORS;
        let ranges: Vec<Range<u64>> = pieces.into_iter().map(sectors_of).collect();
        ranges.chunks(READS_MAX).try_for_each(|ranges| self.read(ranges))
    }

    fn read(&mut self, ranges: &[Range<u64>]) -> Result<(), Halt> {
        for range in ranges {
            let length = (range.end - range.start) * SECTOR_BYTES;
            self.hypervisor.submit(&Request::read(range.start * SECTOR_BYTES, length as usize));
        }
        for (range, data) in ranges.iter().zip(self.hypervisor.complete()?) {
            self.ledger().observe(range.start, &data)?;
        }
        Ok(())
    }

    /// Some sectors. Most are near the border of a region or of the disk. The others are seldom overwritten.
    fn range(&mut self) -> Range<u64> {
        let unit = if self.random.bool() { BLOCK_SECTORS } else { self.shape.sector_bytes / SECTOR_BYTES };
        let length = unit * self.random.choice([1, 1, 2, 3, 12]).expect("a length");
        let centre = match self.random.usize(..20) {
            0 => self.random.u64(..8) * self.sectors() / 8,
            1..=6 => 0,
            7..=13 => REGION_SECTORS,
            _ => self.sectors(),
        };
        let near = (centre + self.random.u64(..2 * PIECE_SECTORS)).saturating_sub(PIECE_SECTORS);
        let start = near.min(self.sectors() - length) / unit * unit;
        start..start + length
    }

    fn sectors(&self) -> u64 {
        self.shape.size_bytes / SECTOR_BYTES
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap()
    }
}

const BLOCK_SECTORS: u64 = 8;
const PIECE_SECTORS: u64 = 128;
const REGION_SECTORS: u64 = 8192;
const READS_MAX: usize = 32;
const PAUSES_MS: [u64; 5] = [0, 0, 50, 300, 600];
