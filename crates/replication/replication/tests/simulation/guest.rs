//! A guest that reads, writes, discards and flushes, with several overlapping requests at a time.

use std::collections::BTreeMap;

use replication::writer::{ChannelId, GuestOperation};

use crate::disk::{Value, zeros};
use crate::random::Random;
use crate::world::SECTOR_BYTES;

pub struct Guest {
    random: Random,
    pub quiet: bool,
    requests: BTreeMap<(ChannelId, u64), Request>,
    next_token: u64,
    pause_us: u64,
    depth: usize,
    /// The guest only reads until `mood_until`.
    only_reads: bool,
    mood_until: u64,
    /// Requests of an earlier writer are done again, before there are new ones.
    repeats: bool,
    /// True if nearly all requests go to the first sectors, so that the holes behind them fill slowly.
    is_thin: bool,
    /// True if the guest mostly flushes after each write, as a database does for its log.
    commits: bool,
    /// True between the write and the flush of a commit.
    is_committing: bool,
}

#[derive(Debug)]
pub struct Request {
    operation: GuestOperation,
    pub began: u64,
    pub flush: bool,
    /// Sectors with their new values.
    pub written: Vec<(usize, Value)>,
    /// The first sector and the number of sectors.
    pub read: Option<(usize, usize)>,
    /// The bytes of a read, or of a fill.
    pub values: Vec<Value>,
}

impl Guest {
    pub fn new(seed: u64, is_thin: bool) -> Self {
        let mut random = Random::new(seed);
        let pause_us = *random.pick(&[200, 2_000, 20_000]);
        let depth = random.between(1, 12) as usize;
        Self {
            random,
            quiet: false,
            requests: BTreeMap::new(),
            next_token: 0,
            pause_us,
            depth,
            only_reads: false,
            mood_until: 0,
            repeats: false,
            is_thin,
            commits: seed.is_multiple_of(5),
            is_committing: false,
        }
    }

    pub fn pause(&mut self) -> u64 {
        let pause_us = self.random.delay(self.pause_us);
        // A busy guest slows down, so that a seed does not spend its time on more of the same.
        if self.next_token > BUSY_REQUESTS { pause_us * 20 } else { pause_us }
    }

    pub fn in_flight(&self) -> usize {
        self.requests.len()
    }

    /// When the oldest request was submitted.
    pub fn waits_since(&self) -> Option<u64> {
        self.requests.values().map(|request| request.began).min()
    }

    /// Begins the next request, if there is room for one.
    pub fn act(
        &mut self,
        sectors: usize,
        channels: u16,
        next: &mut Value,
        now: u64,
    ) -> Option<(ChannelId, u64, GuestOperation)> {
        self.repeats &= !self.requests.is_empty();
        if self.quiet || self.repeats || self.requests.len() >= self.depth {
            return None;
        }
        if now >= self.mood_until {
            // A guest that writes soon waits for copies that do not answer. One that only reads goes on, and may find old data.
            self.only_reads = self.random.chance(30);
            self.mood_until = now + self.random.between(100_000, 6_000_000);
        }
        let count = self.random.between(1, 6) as usize;
        let sectors = if self.is_thin && self.random.chance(97) { sectors / 3 } else { sectors };
        let start = self.random.below((sectors - count + 1) as u64) as usize;
        let kind = if self.only_reads { READ } else { self.next_kind() };
        Some(match kind {
            0..45 => self.write(start, count, channels, next, now),
            45..80 => self.read(start, count, channels, now),
            80..88 => self.zero(start, count, channels, next, now),
            _ => self.flush(channels, now),
        })
    }

    /// Chooses the kind of a request, as a number below 100.
    fn next_kind(&mut self) -> u64 {
        if !self.commits || self.random.chance(10) {
            return self.random.below(100);
        }
        self.is_committing = !self.is_committing;
        if self.is_committing { WRITE } else { FLUSH }
    }

    pub fn read(&mut self, start: usize, count: usize, channels: u16, now: u64) -> (ChannelId, u64, GuestOperation) {
        let operation =
            GuestOperation::Read { offset: start as u64 * SECTOR_BYTES, len: (count as u64 * SECTOR_BYTES) as u32 };
        self.begin(channels, operation, Request { read: Some((start, count)), ..Request::at(now) })
    }

    fn write(
        &mut self,
        start: usize,
        count: usize,
        channels: u16,
        next: &mut Value,
        now: u64,
    ) -> (ChannelId, u64, GuestOperation) {
        let request = Request { written: fresh(start, count, next).collect(), ..Request::at(now) };
        let offset = start as u64 * SECTOR_BYTES;
        let durable = self.random.chance(10);
        let operation = GuestOperation::Write { offset, len: (count as u64 * SECTOR_BYTES) as u32, durable };
        self.begin(channels, operation, request)
    }

    fn zero(
        &mut self,
        start: usize,
        count: usize,
        channels: u16,
        next: &mut Value,
        now: u64,
    ) -> (ChannelId, u64, GuestOperation) {
        let written = fresh(start, count, next).map(|(sector, value)| (sector, zeros(value)));
        let request = Request { written: written.collect(), ..Request::at(now) };
        let operation = GuestOperation::Zero {
            offset: start as u64 * SECTOR_BYTES,
            len: count as u64 * SECTOR_BYTES,
            durable: false,
        };
        self.begin(channels, operation, request)
    }

    /// The same process writes the origin's data to a clone.
    pub fn fill(
        &mut self,
        start: usize,
        values: Vec<Value>,
        channels: u16,
        now: u64,
    ) -> (ChannelId, u64, GuestOperation) {
        let (offset, len) = (start as u64 * SECTOR_BYTES, (values.len() as u64 * SECTOR_BYTES) as u32);
        self.begin(channels, GuestOperation::Fill { offset, len }, Request { values, ..Request::at(now) })
    }

    pub fn is_filling(&self) -> bool {
        self.requests.values().any(Request::is_fill)
    }

    fn flush(&mut self, channels: u16, now: u64) -> (ChannelId, u64, GuestOperation) {
        self.begin(channels, GuestOperation::Flush, Request { flush: true, ..Request::at(now) })
    }

    fn begin(
        &mut self,
        channels: u16,
        operation: GuestOperation,
        request: Request,
    ) -> (ChannelId, u64, GuestOperation) {
        let channel = ChannelId(self.random.between(1, channels.into()) as u16);
        let token = self.next_token;
        self.next_token += 1;
        self.requests.insert((channel, token), Request { operation, ..request });
        (channel, token, operation)
    }

    /// The requests that no writer has answered, to be done again.
    pub fn repeat(&mut self, now: u64) -> Vec<(ChannelId, u64, GuestOperation)> {
        self.repeats = true;
        self.requests.retain(|_, request| !request.is_fill());
        self.requests.values_mut().for_each(|request| request.began = now);
        self.requests.iter().map(|(&(channel, token), request)| (channel, token, request.operation)).collect()
    }

    pub fn written(&self, channel: ChannelId, token: u64) -> Vec<(usize, Value)> {
        self.requests.get(&(channel, token)).map(|request| request.written.clone()).unwrap_or_default()
    }

    /// The values of a write or a zeroing under way.
    pub fn bytes(&self, channel: ChannelId, token: u64) -> Option<Vec<Value>> {
        let request = self.requests.get(&(channel, token))?;
        let written = request.written.iter().map(|(_, value)| *value);
        Some(if request.is_fill() { request.values.clone() } else { written.collect() })
    }

    pub fn receive(&mut self, channel: ChannelId, token: u64, values: Vec<Value>) {
        if let Some(request) = self.requests.get_mut(&(channel, token)) {
            request.values = values;
        }
    }

    /// Whether a request is under way.
    pub fn has(&self, channel: ChannelId, token: u64) -> bool {
        self.requests.contains_key(&(channel, token))
    }

    pub fn complete(&mut self, channel: ChannelId, token: u64) -> Option<Request> {
        self.requests.remove(&(channel, token))
    }
}

impl Request {
    pub fn is_fill(&self) -> bool {
        matches!(self.operation, GuestOperation::Fill { .. })
    }

    fn at(began: u64) -> Self {
        Self {
            operation: GuestOperation::Flush,
            began,
            flush: false,
            written: Vec::new(),
            read: None,
            values: Vec::new(),
        }
    }
}

fn fresh(start: usize, count: usize, next: &mut Value) -> impl Iterator<Item = (usize, Value)> {
    (start..start + count).map(|sector| {
        let value = *next;
        *next += 1;
        (sector, value)
    })
}

const BUSY_REQUESTS: u64 = 1_000;

/// The random numbers of three kinds of request, in [`Guest::act`].
const WRITE: u64 = 0;
const READ: u64 = 45;
const FLUSH: u64 = 99;
