//! Acknowledged writes that may not be durable on any copy.
//!
//! While the copy in this process is in sync and stays, it has all of them, and it cannot restart without ending this
//! writer. A writer without such a copy must expect that all copies lose power at once. So it keeps in memory what no
//! flush has covered, and **replays** it to a copy that comes back in a new incarnation, before it asks that copy for
//! anything else. Then the copy has lost nothing.
//!
//! The replay has only the newest write of each byte. The copy may still have everything, and must not go back in time
//! in case the writer ends before the replay does.
//!
//! It leaves out writes that had no room and whose range is still torn (see `room`). The guest has neither an
//! acknowledgement nor their bytes, and a copy that is still full would never get past them.
//!
//! The log is bounded: when it is half full the writer flushes all copies, and when it is full new writes wait.

use std::collections::{BTreeMap, VecDeque};

use super::{Action, ChannelId, GuestOperation, Link, Payload, Purpose, Writer};
use crate::message::{Reply, Request};
use model::{Incarnation, MemberIndex};

/// The kept writes, oldest first. Their bytes are with the caller: see [`Action::Keep`].
#[derive(Debug, Default)]
pub struct UnflushedLog {
    entries: VecDeque<KeptWrite>,
    bytes: u64,
    next_number: u64,
    /// How many writes have been acknowledged.
    acknowledged: u64,
    /// The last acknowledged write that was not kept, until a flush covers it.
    exposed: Option<u64>,
    durability: Durability,
    /// The number of the next entry at the time when a write failed last. Entries below it may be of failed writes.
    failed_before: u64,
    /// True while a copy is about to restart on purpose, which may be the one in this process.
    pub(super) is_restart_expected: bool,
}

/// Whether a flush would have anything to make durable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Durability {
    /// No flush has ended yet, so the copies may have unflushed writes of an earlier writer.
    #[default]
    Unknown,
    /// The acknowledged write with this number is the last one that may not be durable.
    LackingUpTo(u64),
    Complete,
}

#[derive(Debug)]
struct KeptWrite {
    number: u64,
    operation: GuestOperation,
    /// True while the guest cannot have seen anything of the write.
    is_torn: bool,
}

/// A position in the log: a flush that begins here covers everything before.
#[derive(Clone, Copy, Debug, Default)]
pub struct Mark {
    entry: u64,
    acknowledged: u64,
}

/// A replay to a copy that has restarted.
#[derive(Debug)]
pub struct Replay {
    incarnation: Incarnation,
    parts: VecDeque<Part>,
    /// Entries from this number on were added since, and are replayed as well.
    next_entry: u64,
}

/// Bytes of a kept write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Part {
    entry: u64,
    /// How many bytes of the write come before the part.
    skip: u64,
    len: u64,
}

impl UnflushedLog {
    /// Whether the log has every acknowledged write that no flush has covered.
    pub fn is_complete(&self) -> bool {
        self.exposed.is_none()
    }

    /// Whether every acknowledged write is durable on the copies in sync.
    pub fn is_all_durable(&self) -> bool {
        self.durability == Durability::Complete
    }

    /// Notes that some write is neither kept nor covered by a flush.
    pub fn expose(&mut self) {
        self.exposed = Some(self.acknowledged);
    }

    /// Notes that the write that was kept last has failed, so that the copies may have only a part of it.
    pub fn note_failed_write(&mut self) {
        self.failed_before = self.next_number;
        self.durability = Durability::LackingUpTo(self.acknowledged);
    }

    /// Includes the torn writes in replays from now on: the guest may read their ranges, and what it finds there has to
    /// stay.
    pub fn end_tears(&mut self) {
        for entry in &mut self.entries {
            entry.is_torn = false;
        }
    }

    /// Whether the log may have a failed write, whose replay would give one copy more than the others have.
    pub fn has_failed_write(&self) -> bool {
        self.entries.front().is_some_and(|entry| entry.number < self.failed_before)
    }

    pub fn mark(&self) -> Mark {
        Mark { entry: self.next_number, acknowledged: self.acknowledged }
    }

    /// The newest write of each byte, among the entries from `first` on; newest first.
    fn newest(&self, first: u64) -> VecDeque<Part> {
        // A fill goes to another layer than the guest's writes, and replaces none of them.
        let mut written = BTreeMap::new();
        let mut filled = BTreeMap::new();
        let mut parts = VecDeque::new();
        for entry in self.entries.iter().rev().take_while(|entry| entry.number >= first) {
            if entry.is_torn {
                continue;
            }
            let (offset, len) = entry.operation.range();
            let covered =
                if matches!(entry.operation, GuestOperation::Fill { .. }) { &mut filled } else { &mut written };
            for (start, end) in cover(covered, offset, offset + len) {
                parts.push_back(Part { entry: entry.number, skip: start - offset, len: end - start });
            }
        }
        parts
    }

    /// The request that repeats a part, if its entry is still kept.
    fn request(&self, part: &Part) -> Option<Request> {
        let at = self.entries.partition_point(|entry| entry.number < part.entry);
        let entry = self.entries.get(at).filter(|entry| entry.number == part.entry)?;
        let (offset, _) = entry.operation.range();
        let offset = offset + part.skip;
        Some(match entry.operation {
            GuestOperation::Zero { durable, .. } => Request::Zero { offset, len: part.len, durable, layer: None },
            GuestOperation::Write { durable, .. } => {
                Request::Write { offset, len: part.len as u32, durable, sparse: false, layer: None }
            }
            GuestOperation::Fill { .. } => GuestOperation::Fill { offset, len: part.len as u32 }.request(),
            // Every copy has made it durable. It is kept so that older writes of its range are not replayed.
            GuestOperation::RemoveTop { .. } => return None,
            GuestOperation::Read { .. } | GuestOperation::ReadTop { .. } | GuestOperation::Flush => return None,
        })
    }
}

impl Writer {
    /// Whether acknowledged writes have to be kept: no copy in this process has them, it is about to leave, or a
    /// replay is under way.
    pub(super) fn keeps_unflushed(&self) -> bool {
        let stays =
            |local: MemberIndex| self.in_sync().without(self.lost()).contains(local) && !self.is_to_leave(local);
        let is_replaying = self.members.iter().any(|entry| matches!(entry.link, Link::Replaying(_)));
        if self.unflushed.is_restart_expected {
            return true;
        }
        !self.local.is_some_and(stays) || self.room.is_local_leaving() || is_replaying
    }

    pub(super) fn is_full(&self) -> bool {
        self.unflushed.bytes >= self.settings.unflushed_bytes_max
    }

    pub(super) fn is_nearly_full(&self) -> bool {
        self.unflushed.bytes * 2 >= self.settings.unflushed_bytes_max
    }

    /// Keeps a write that is about to be acknowledged, if it has to be kept.
    pub(super) fn keep_unflushed(&mut self, channel: ChannelId, token: u64, operation: GuestOperation) {
        // Durable writes are kept too: the replay of an older write must not overwrite them.
        if operation.is_read() || operation == GuestOperation::Flush {
            return;
        }
        self.unflushed.acknowledged += 1;
        if !operation.request().is_durable() {
            self.unflushed.durability = Durability::LackingUpTo(self.unflushed.acknowledged);
        }
        if !self.keeps_unflushed() {
            self.unflushed.expose();
            return;
        }
        let number = self.unflushed.next_number;
        self.unflushed.next_number += 1;
        self.unflushed.bytes += kept_bytes(&operation);
        let is_torn = self.room.is_torn_by(operation);
        self.unflushed.entries.push_back(KeptWrite { number, operation, is_torn });
        self.actions.push(Action::Keep { channel, token, entry: number });
    }

    /// Drops the kept writes that a flush has covered. The flush began at `mark`, and all copies in sync have answered
    /// it.
    pub(super) fn release_unflushed(&mut self, mark: Mark) {
        let log = &mut self.unflushed;
        log.exposed = log.exposed.filter(|&exposed| exposed > mark.acknowledged);
        let is_overtaken = matches!(log.durability, Durability::LackingUpTo(write) if write > mark.acknowledged);
        if !is_overtaken {
            log.durability = Durability::Complete;
        }
        let kept = log.entries.len();
        while let Some(entry) = log.entries.front()
            && entry.number < mark.entry
        {
            log.bytes -= kept_bytes(&entry.operation);
            log.entries.pop_front();
        }
        if log.entries.len() < kept {
            self.actions.push(Action::Release { before: mark.entry });
        }
    }

    /// Sends the kept writes to a copy that has restarted.
    pub(super) fn begin_replay(&mut self, member: MemberIndex, incarnation: Incarnation) {
        // The copy may have flushed in its last incarnation. It would not clear the intents of what it is sent now.
        self.intents.cancel_flush();
        self.change.flush_again();
        let parts = self.unflushed.newest(0);
        let next_entry = self.unflushed.next_number;
        self.member_mut(member).link = Link::Replaying(Replay { incarnation, parts, next_entry });
        self.replay_next(member);
    }

    fn replay_next(&mut self, member: MemberIndex) {
        let Link::Replaying(replay) = &mut self.members[usize::from(member.0)].link else { return };
        loop {
            while let Some(part) = replay.parts.pop_front() {
                // A flush that ended meanwhile may have covered the entry.
                let Some(request) = self.unflushed.request(&part) else { continue };
                let payload = Payload::UnflushedLog { entry: part.entry, skip: part.skip };
                return self.issue(member, ChannelId::CONTROL, Purpose::Replay, request, payload);
            }
            if replay.next_entry == self.unflushed.next_number {
                break;
            }
            // The copy had answered these writes before it restarted, and they were acknowledged since.
            replay.parts = self.unflushed.newest(replay.next_entry);
            replay.next_entry = self.unflushed.next_number;
        }
        let incarnation = replay.incarnation;
        let entry = self.member_mut(member);
        entry.link = Link::Up { restarted: None };
        entry.interrupted = None;
        entry.incarnation = Some(incarnation);
        self.resend(member, true);
        self.issue_again(member);
        self.consider_change();
    }

    pub(super) fn replayed(&mut self, member: MemberIndex, reply: Reply) {
        if reply == Reply::Done {
            self.replay_next(member);
        } else {
            self.expect_done(member, reply);
        }
    }
}

/// Adds a range to `covered`, and returns the parts of it that were not covered before.
pub(super) fn cover(covered: &mut BTreeMap<u64, u64>, start: u64, end: u64) -> Vec<(u64, u64)> {
    let mut gaps = Vec::new();
    let mut merged = (start, end);
    let mut at = start;
    let first = covered.range(..=start).next_back().map_or(start, |(&begin, _)| begin);
    let touched: Vec<(u64, u64)> = covered.range(first..end).map(|(&begin, &stop)| (begin, stop)).collect();
    for (begin, stop) in touched {
        if stop < start {
            continue;
        }
        if begin > at {
            gaps.push((at, begin));
        }
        at = at.max(stop);
        merged = (merged.0.min(begin), merged.1.max(stop));
        covered.remove(&begin);
    }
    if at < end {
        gaps.push((at, end));
    }
    covered.insert(merged.0, merged.1);
    gaps
}

/// The memory that a kept write counts for.
fn kept_bytes(operation: &GuestOperation) -> u64 {
    match *operation {
        GuestOperation::Write { len, .. } | GuestOperation::Fill { len, .. } => u64::from(len) + ENTRY_BYTES,
        _ => ENTRY_BYTES,
    }
}

const ENTRY_BYTES: u64 = 512;

#[cfg(test)]
mod tests {
    use super::*;

    fn write(number: u64, offset: u64, len: u32) -> KeptWrite {
        KeptWrite { number, operation: GuestOperation::Write { offset, len, durable: false }, is_torn: false }
    }

    #[test]
    fn replay_has_only_the_newest_write_of_each_byte() {
        let entries = [write(3, 0, 100), write(4, 20, 20), write(5, 30, 40), write(6, 200, 10)];
        let log = UnflushedLog { entries: entries.into(), next_number: 7, ..UnflushedLog::default() };
        let parts = |first| -> Vec<(u64, u64, u64)> {
            log.newest(first).iter().map(|part| (part.entry, part.skip, part.len)).collect()
        };
        assert_eq!(parts(0), [(6, 0, 10), (5, 0, 40), (4, 0, 10), (3, 0, 20), (3, 70, 30)]);
        assert_eq!(parts(6), [(6, 0, 10)]);
        assert_eq!(parts(7), []);
        let gone = Part { entry: 2, skip: 0, len: 1 };
        assert_eq!(log.request(&gone), None);
        let part = Part { entry: 3, skip: 70, len: 30 };
        let expected = Request::Write { offset: 70, len: 30, durable: false, sparse: false, layer: None };
        assert_eq!(log.request(&part), Some(expected));
    }

    #[test]
    fn replay_keeps_a_fill_below_a_later_write() {
        let fill = KeptWrite { number: 3, operation: GuestOperation::Fill { offset: 0, len: 100 }, is_torn: false };
        let log = UnflushedLog { entries: [fill, write(4, 0, 100)].into(), next_number: 5, ..UnflushedLog::default() };
        assert_eq!(log.newest(0).iter().map(|part| part.entry).collect::<Vec<_>>(), [4, 3]);
    }

    #[test]
    fn covered_ranges_merge_and_leave_gaps() {
        let mut covered = BTreeMap::new();
        assert_eq!(cover(&mut covered, 10, 20), [(10, 20)]);
        assert_eq!(cover(&mut covered, 30, 40), [(30, 40)]);
        assert_eq!(cover(&mut covered, 5, 45), [(5, 10), (20, 30), (40, 45)]);
        assert_eq!(covered.iter().collect::<Vec<_>>(), [(&5, &45)]);
        assert_eq!(cover(&mut covered, 5, 45), []);
        assert_eq!(cover(&mut covered, 0, 1), [(0, 1)]);
    }
}
