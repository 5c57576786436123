//! The keeper: a thread that scans the zones in doubt, closes quiet zones, and syncs the map after the file was synced.
//!
//! The thread runs only while it has such work. One keeper at a time scans on each drive, and leaves a busy guest
//! fifteen sixteenths of the time.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::doubt::Settling;
use super::holder::{Holder, is_closable};
use super::zones::State;
use super::{BLOCK_BYTES, PIECE_BYTES, bytes_of_zone, split};
use crate::Errno;
use crate::buffer::Scratch;
use crate::pass::board::ListedJob;
use crate::pass::{JobKind, Pace, Pass, Stopped};
use process::locks::{FileSystemLocks, lock, try_lock, unpoisoned};

/// The thread of one file, and its orders.
#[derive(Default)]
pub(super) struct Keeper {
    orders: Mutex<Orders>,
    changed: Condvar,
    /// True if sums were stored since the map was last synced.
    has_new_sums: AtomicBool,
    /// True while a sync of the map is ordered, so that further flushes need no lock.
    is_sync_ordered: AtomicBool,
}

#[derive(Default)]
struct Orders {
    thread: Option<JoinHandle<()>>,
    is_running: bool,
    is_stopping: bool,
    /// When to look for quiet zones next. `None` while no zone is open.
    close_at: Option<Instant>,
    /// How many more looks close nothing, because the file was busy.
    busy_looks: u32,
    /// A zone in which a burst of writes has begun.
    burst_zone: Option<u64>,
    /// When to sync the map.
    sync_at: Option<Instant>,
    last_sync: Option<MapSync>,
    /// When to look for zones in doubt next.
    scan_at: Option<Instant>,
    is_scanning: bool,
}

/// A sync of the map that has ended.
#[derive(Clone, Copy)]
struct MapSync {
    ended: Instant,
    took: Duration,
}

/// Held by the keeper whose turn it is to scan.
static TURNS: FileSystemLocks = FileSystemLocks::new();
/// The requests to all files of this process, counted only while a keeper scans.
static REQUESTS: AtomicU64 = AtomicU64::new(0);
static SCANS: AtomicU64 = AtomicU64::new(0);

/// Counts a request, by which a scan slows down.
#[inline]
pub(super) fn count_request() {
    if SCANS.load(Ordering::Relaxed) > 0 {
        REQUESTS.fetch_add(1, Ordering::Relaxed);
    }
}

impl MapSync {
    /// The earliest time for the next sync. The kernel writes the map back within half a minute by itself.
    fn next_at(self) -> Instant {
        self.ended + (self.took * SYNC_PAUSES).clamp(SYNC_PAUSE_MIN, SYNC_PAUSE_MAX)
    }
}

impl Keeper {
    #[inline]
    pub(super) fn note_new_sums(&self) {
        // All queues of the guest share the flag, and mostly only read it.
        if !self.has_new_sums.load(Ordering::Relaxed) {
            self.has_new_sums.store(true, Ordering::Relaxed);
        }
    }

    /// Ends the thread for good, and waits for its present step.
    pub(super) fn stop(&self) {
        let mut orders = lock(&self.orders);
        orders.is_stopping = true;
        let thread = orders.thread.take();
        drop(orders);
        self.changed.notify_all();
        if let Some(thread) = thread {
            let _ = thread.join();
        }
    }

    /// Sleeps. Returns false if the thread is to stop.
    fn pause(&self, time: Duration) -> bool {
        let orders = lock(&self.orders);
        let (orders, _) = unpoisoned(self.changed.wait_timeout_while(orders, time, |orders| !orders.is_stopping));
        !orders.is_stopping
    }
}

impl Holder {
    /// Has the keeper close zones once they are quiet.
    pub(super) fn close_in_background(self: &Arc<Self>) {
        self.order(|orders| _ = orders.close_at.get_or_insert_with(|| Instant::now() + LOOK_TIME));
    }

    /// Has the keeper erase the summaries around a zone.
    pub(super) fn erase_in_background(self: &Arc<Self>, number: u64) {
        self.order(|orders| orders.burst_zone = Some(number));
    }

    /// Has the keeper sync the map, once the last sync is long enough ago. The fewer sums a power cut loses, the fewer blocks
    /// are unproven.
    pub(super) fn sync_map_in_background(self: &Arc<Self>) {
        let keeper = &self.keeper;
        if keeper.has_new_sums.load(Ordering::Relaxed) && !keeper.is_sync_ordered.swap(true, Ordering::Relaxed) {
            self.order(|orders| {
                let earliest = orders.last_sync.map(MapSync::next_at);
                orders.sync_at = Some(earliest.unwrap_or_else(Instant::now));
            });
        }
    }

    /// Syncs the map when the holder ends, unless that is likely to keep the next holder waiting.
    pub(super) fn sync_map_at_end(&self) {
        let orders = lock(&self.keeper.orders);
        let is_quick = orders.busy_looks == 0 && orders.last_sync.is_none_or(|last| last.took < SYNC_PAUSE_MIN);
        drop(orders);
        let written = self.zones.find(|zone| zone.written_blocks > 0);
        let written_blocks: u64 = written.iter().map(|(_, zone)| zone.written_blocks).sum();
        if is_quick && written_blocks < BUSY_BLOCKS && self.keeper.has_new_sums.load(Ordering::Relaxed) {
            self.sync_map();
        }
    }

    fn sync_map(&self) {
        self.keeper.has_new_sums.store(false, Ordering::Relaxed);
        self.keeper.is_sync_ordered.store(false, Ordering::Relaxed);
        let began = Instant::now();
        // The totals show if the drive has lost sums.
        let _ = self.map.sync();
        let last = MapSync { ended: Instant::now(), took: began.elapsed() };
        let mut orders = lock(&self.keeper.orders);
        orders.last_sync = Some(last);
        // A flush has come meanwhile.
        orders.sync_at = orders.sync_at.map(|_| last.next_at());
    }

    /// Has the keeper scan the zones in doubt, if there are any.
    pub(super) fn scan_in_background(self: &Arc<Self>) {
        if !self.zones_to_scan().is_empty() {
            self.order(|orders| orders.scan_at = Some(Instant::now()));
        }
    }

    /// Whether the keeper scans, or is about to. Zones whose scan has failed do not count.
    pub(super) fn is_scanning(&self) -> bool {
        let orders = lock(&self.keeper.orders);
        orders.is_running && (orders.is_scanning || orders.scan_at.is_some_and(|at| at <= Instant::now()))
    }

    fn order(self: &Arc<Self>, change: impl FnOnce(&mut Orders)) {
        let mut orders = lock(&self.keeper.orders);
        change(&mut orders);
        self.keeper.changed.notify_all();
        if orders.is_running || orders.is_stopping {
            return;
        }
        let holder = self.clone();
        match thread::Builder::new().name("sums".to_owned()).spawn(move || holder.keep()) {
            Ok(thread) => {
                orders.is_running = true;
                // An earlier thread has done all its work.
                orders.thread = Some(thread);
            }
            Err(error) => {
                log::warn!("{}: cannot start a thread for the checksums: {error}", self.data.path().display())
            }
        }
    }

    /// The body of the thread.
    fn keep(self: Arc<Self>) {
        loop {
            self.tend_zones();
            let mut orders = lock(&self.keeper.orders);
            let now = Instant::now();
            let burst_at = orders.burst_zone.map(|_| now);
            let next = [burst_at, orders.sync_at, orders.close_at, orders.scan_at].into_iter().flatten().min();
            let Some(next) = next.filter(|_| !orders.is_stopping) else {
                orders.is_running = false;
                return;
            };
            if orders.scan_at.take_if(|at| *at <= now).is_none() {
                drop(unpoisoned(self.keeper.changed.wait_timeout(orders, next.saturating_duration_since(now))));
                continue;
            }
            orders.is_scanning = true;
            drop(orders);
            let is_complete = self.scan_all();
            let mut orders = lock(&self.keeper.orders);
            orders.is_scanning = false;
            if !is_complete && self.is_sound() {
                orders.scan_at.get_or_insert(Instant::now() + RETRY_TIME);
            }
        }
    }

    /// Erases summaries ahead of a burst of writes, and syncs the map and closes quiet zones if it is time for that.
    fn tend_zones(self: &Arc<Self>) {
        let burst_zone = lock(&self.keeper.orders).burst_zone.take();
        if let Some(number) = burst_zone {
            // After a failure, the write that needs a zone tries again.
            let _ = self.erase_around(number);
        }
        let is_sync_due = lock(&self.keeper.orders).sync_at.take_if(|at| *at <= Instant::now()).is_some();
        if is_sync_due {
            self.sync_map();
        }
        let is_due = lock(&self.keeper.orders).close_at.take_if(|at| *at <= Instant::now()).is_some();
        if is_due && self.close_quiet() {
            self.close_in_background();
        }
    }

    /// Closes the zones that were not written for some looks, unless the file is busy. Returns whether some zone is left.
    fn close_quiet(&self) -> bool {
        let mut written_blocks = 0;
        let quiet = self.zones.find(|zone| {
            written_blocks += zone.written_blocks;
            zone.quiet_looks = if zone.written_blocks == 0 { zone.quiet_looks.saturating_add(1) } else { 0 };
            zone.written_blocks = 0;
            let looks = if zone.state == State::Erased { UNWRITTEN_LOOKS } else { QUIET_LOOKS };
            is_closable(zone) && zone.quiet_looks >= looks
        });
        let mut orders = lock(&self.keeper.orders);
        orders.busy_looks =
            if written_blocks >= BUSY_BLOCKS { QUIET_LOOKS } else { orders.busy_looks.saturating_sub(1) };
        let is_calm = orders.busy_looks == 0;
        drop(orders);
        if is_calm && !quiet.is_empty() {
            self.close(quiet);
            // The sooner the summaries are durable, the less a power cut puts in doubt.
            let _ = self.table.sync();
        }
        self.can_close() && !self.zones.find(|zone| is_closable(zone)).is_empty()
    }

    fn zones_to_scan(&self) -> Vec<u64> {
        let accepts = self.accepts_unproven();
        let zones = self.zones.find(|zone| zone.doubt.is_some_and(|doubt| accepts || !doubt.is_scanned));
        zones.into_iter().map(|(number, _)| number).collect()
    }

    /// Scans the zones that are in doubt now. Returns false if one of them has to be scanned again.
    fn scan_all(self: &Arc<Self>) -> bool {
        while self.predecessor.strong_count() > 0 {
            if !self.keeper.pause(Duration::from_millis(1)) {
                return false;
            }
        }
        let mut is_complete = true;
        let mut scratch = Scratch::default();
        let numbers = self.zones_to_scan();
        let zones = numbers.iter().map(|&number| bytes_of_zone(number, self.length_bytes));
        let total_bytes = zones.map(|zone| zone.end - zone.start).sum();
        let mut job = ListedJob::on(self.data.path(), || self.keeper.pause(Duration::ZERO));
        let requests = || REQUESTS.load(Ordering::Relaxed);
        let pace = Pace::beside_guest(RATE_MIN..=u64::MAX, &requests).at_half_time();
        let mut pass = Pass::new(JobKind::Checksum, Some(total_bytes), &mut job).over_holes(None).from(0).at_pace(pace);
        let turns = TURNS.of(self.data.path());
        for number in numbers {
            let turn = loop {
                match try_lock(&turns) {
                    Some(turn) => break turn,
                    None if self.keeper.pause(TURN_LOOK) => self.tend_zones(),
                    None => return false,
                }
            };
            if !self.is_sound() || pass.pause(Duration::ZERO).is_err() {
                return false;
            }
            self.set_scanned(number, true);
            SCANS.fetch_add(1, Ordering::Relaxed);
            let scanned = self.scan(number, &mut pass, &mut scratch);
            SCANS.fetch_sub(1, Ordering::Relaxed);
            drop(turn);
            if let Err(error) = scanned {
                if std::mem::replace(&mut is_complete, false) && error != STOPPED {
                    let path = self.data.path().display();
                    log::warn!("{path}: cannot check all blocks of zone {number}, and will try again: {error}");
                    pass.trouble(&error.to_string());
                }
                self.set_scanned(number, false);
            }
            self.tend_zones();
        }
        is_complete
    }

    fn set_scanned(&self, number: u64, is_scanned: bool) {
        if let Some(doubt) = &mut self.zones.lock(number).get_mut(number).doubt {
            doubt.is_scanned = is_scanned;
        }
    }

    /// Compares the blocks of one zone with their checksums, while writes go on. A piece holds its blocks, so only one is in
    /// flight.
    fn scan(self: &Arc<Self>, number: u64, pass: &mut Pass<'_>, scratch: &mut Scratch) -> Result<(), Errno> {
        let zone = bytes_of_zone(number, self.length_bytes);
        let mut advance = |over: Range<u64>, read_bytes| {
            pass.advance_to(pass.position() + over.end - over.start, read_bytes).map_err(|Stopped| STOPPED)
        };
        self.erase(number)?;
        if self.settle_hole(number) {
            return advance(zone, 0);
        }
        self.map.allocate(number)?;
        self.resume_sums(number);
        let mut result = Ok(());
        for piece in split(zone, PIECE_BYTES, self.length_bytes) {
            let scanned = self.scan_piece(piece.clone(), scratch);
            result = result.and(scanned.map(|_| ()));
            advance(piece, scanned.unwrap_or(PIECE_BYTES))?;
        }
        result
    }

    /// Lets the writes of a zone store checksums again, now that these have room.
    fn resume_sums(&self, number: u64) {
        let hold = self.zones.hold(self.blocks_of_zone(number));
        self.zones.release(hold, |stripe| {
            if stripe.get(number).state == State::Unsummed {
                stripe.get_mut(number).enter(State::Erased);
            }
        });
    }

    /// Settles a piece, or those of its blocks that the drive can read. Returns how many bytes it has read.
    fn scan_piece(self: &Arc<Self>, piece: Range<u64>, scratch: &mut Scratch) -> Result<u64, Errno> {
        let settling = if self.accepts_unproven() { Settling::Accept } else { Settling::Leave };
        self.settle(piece.clone(), settling, scratch).inspect_err(|_| {
            for block in split(piece, BLOCK_BYTES, self.length_bytes) {
                let _ = self.settle(block, settling, scratch);
            }
        })
    }
}

/// The time between two looks for quiet zones.
const LOOK_TIME: Duration = if cfg!(test) { Duration::from_millis(4) } else { Duration::from_secs(5) };
/// After how many looks without a write a zone is closed, and one that was never written.
const QUIET_LOOKS: u32 = 6;
const UNWRITTEN_LOOKS: u32 = 2;
/// A file is busy if this many blocks were written between two looks. A flush of the drive may then take long.
const BUSY_BLOCKS: u64 = if cfg!(test) { 32 } else { 1024 };
/// The pause after a sync of the map lasts this many times as long as the sync.
const SYNC_PAUSES: u32 = 50;
const SYNC_PAUSE_MIN: Duration = Duration::from_millis(100);
const SYNC_PAUSE_MAX: Duration = Duration::from_secs(600);
/// When a zone is tried again that could not be read, or had no room for its checksums.
const RETRY_TIME: Duration = Duration::from_secs(600);
/// How often a keeper looks whether it is its turn to scan.
const TURN_LOOK: Duration = Duration::from_millis(50);
/// The lowest rate of a scan, in bytes a second.
const RATE_MIN: u64 = 4 << 20;
const STOPPED: Errno = Errno(libc::ECANCELED);
