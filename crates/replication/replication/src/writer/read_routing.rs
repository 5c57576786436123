//! Which copy a read goes to. Any copy in sync has the right bytes, and some answer sooner.
//!
//! A read goes to the copy in this process, as that costs no message. Without one, the writer estimates for each member
//! how long a read would take: the smoothed time of its reads so far, times the requests that it has yet to answer.
//! Members that are about as good take turns.
//!
//! An estimate halves with every second without a new measurement. So a member that was slow is tried again with a
//! single read, after [`MEMORY_US_MAX`] at the latest. A read that is not answered counts while it waits, so that a
//! member that stalls is avoided before it is given up.
//!
//! A read that has waited for long is **hedged**: it is sent to another member that is likely to be quicker, and the
//! answer of the first one is ignored. The command stays in the table until that answer comes, so a member that answers
//! nothing is still given up for it. Invariant: the bytes of an ignored answer go nowhere; [`Action::Abandon`] says so
//! before the other member is asked.
//!
//! This file affects only how long reads take. Which copies may be read is decided in `guest_io`.

use super::{Command, MemberSet, Purpose, Time, Writer};
use crate::message::{Reply, Request};
use model::MemberIndex;

/// Counts the reads that were sent, so that members take turns.
#[derive(Debug, Default)]
pub struct ReadRouting {
    reads: u64,
}

/// How long the reads of a member take.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReadTime {
    /// The smoothed time at `since`, in microseconds.
    us: u64,
    since: Time,
    /// The number of the last read that the member was sent, counted over all members.
    turn: u64,
}

impl ReadTime {
    fn us(&self, now: Time) -> u64 {
        let halvings = now.since_us(self.since) / HALVING_US;
        if halvings < u64::from(u64::BITS) { self.us >> halvings } else { 0 }
    }

    /// Adds a measurement. A slow read counts more than a quick one, as other members are quick as well.
    fn took(&mut self, now: Time, us: u64) {
        let before = self.us(now);
        let us = us.min(READ_US_MAX);
        self.us = if us > before { before + (us - before).div_ceil(2) } else { before - (before - us) / 8 };
        self.since = now;
    }

    /// Adds an unanswered read that has been waiting for `us`.
    fn takes(&mut self, now: Time, us: u64) {
        let us = us.min(READ_US_MAX);
        if us > self.us(now) {
            self.us = us;
            self.since = now;
        }
    }

    /// The time as a power of two, so that members whose times differ by less than measurements do are alike.
    fn class(&self, now: Time) -> u32 {
        (self.us(now) / ALIKE_US).checked_ilog2().map_or(0, |power| power + 1)
    }
}

impl Writer {
    /// Whether a read could begin now, as no other writer can have changed the volume.
    pub fn may_read(&mut self, now: Time) -> bool {
        self.enter(now) && self.has_lease()
    }

    /// Whether this writer holds the lease: within the lease time, every other copy in sync has answered, or the store of
    /// views has named this writer. A successor serves only after that time, unless every copy has accepted its view.
    pub(super) fn has_lease(&self) -> bool {
        let lease_us = u64::from(self.view.lease_ms) * 1000;
        let mut others = self.in_sync().iter().filter(|&member| Some(member) != self.local);
        others.all(|member| self.now.since_us(self.member(member).heard) < lease_us)
            || self.has_lease_from_store(lease_us)
    }

    /// The copy to read from: the one in this process, else the one that is likely to answer first.
    pub(super) fn reader(&self, tried: MemberSet) -> Option<MemberIndex> {
        let candidates = self.remaining().without(tried);
        let local = self.local.filter(|&local| candidates.contains(local) && self.answering().contains(local));
        local.or_else(|| self.best_reader(candidates))
    }

    /// The one of `candidates` that is likely to answer a read first.
    pub(super) fn best_reader(&self, candidates: MemberSet) -> Option<MemberIndex> {
        candidates.iter().min_by_key(|&member| {
            let entry = self.member(member);
            let wait = (entry.outstanding as u64 + 1) << entry.reading.class(self.now);
            (entry.silence.is_some(), !entry.is_up(), wait, entry.reading.turn, member)
        })
    }

    /// The best of the `candidates` that are likely to be quicker than `member`, if there is one.
    pub(super) fn quicker_reader(&self, candidates: MemberSet, member: MemberIndex) -> Option<MemberIndex> {
        let class = |member| self.member(member).reading.class(self.now);
        let is_quicker = |&other: &MemberIndex| self.member(other).is_up() && class(other) < class(member);
        self.best_reader(candidates.iter().filter(is_quicker).collect())
    }

    /// Sends reads that have waited for too long to other members.
    pub(super) fn hedge_reads(&mut self) {
        let patience_us = self.settings.peer_timeout_us / HEDGE_DIVISOR;
        let late = self.commands.iter().filter(|(_, command)| self.now.since_us(command.sent) > patience_us);
        let late = late.filter_map(|(id, command)| match (command.purpose, &command.request) {
            (Purpose::Guest(key), Request::Read { .. }) => Some((id, key, command.member)),
            _ => None,
        });
        let late: Vec<(usize, usize, MemberIndex)> = late.collect();
        for (id, key, member) in late {
            self.read_elsewhere(id, key, member);
        }
    }

    pub(super) fn note_reader(&mut self, member: MemberIndex) {
        self.read_routing.reads += 1;
        let turn = self.read_routing.reads;
        self.member_mut(member).reading.turn = turn;
    }

    /// Measures a member's answer to a read of the guest. A failed read counts as a very slow one.
    pub(super) fn note_read_time(&mut self, command: &Command, reply: &Reply) {
        if !command.is_guest_read() {
            return;
        }
        let now = self.now;
        let us = if let Reply::Data | Reply::Zeros | Reply::Cleared = reply {
            now.since_us(command.sent)
        } else {
            READ_US_MAX
        };
        self.member_mut(command.member).reading.took(now, us);
    }

    pub(super) fn note_waiting_reads(&mut self) {
        let now = self.now;
        for (_, command) in self.commands.iter().filter(|(_, command)| command.is_guest_read()) {
            let member = &mut self.members[usize::from(command.member.0)];
            member.reading.takes(now, now.since_us(command.sent));
        }
    }
}

impl Command {
    /// Whether the command is a read of the guest, even one whose answer is ignored.
    fn is_guest_read(&self) -> bool {
        matches!((self.purpose, &self.request), (Purpose::Guest(_) | Purpose::Late, Request::Read { .. }))
    }
}

/// How long it takes until an estimate is halved.
const HALVING_US: u64 = 1_000_000;
/// The time below which all reads count as equally quick.
const ALIKE_US: u64 = 128;
/// The time above which all reads count as equally slow.
const READ_US_MAX: u64 = 1 << 20;
/// A read is hedged after the peer timeout divided by this.
const HEDGE_DIVISOR: u64 = 8;
/// The time after which even the worst estimate has decayed to that of a quick member.
pub const MEMORY_US_MAX: u64 = HALVING_US * 14;
const _: () = assert!(READ_US_MAX >> (MEMORY_US_MAX / HALVING_US) < ALIKE_US);
