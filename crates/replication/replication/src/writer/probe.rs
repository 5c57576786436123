//! Probes, by which the copies that stay in sync show that their drives work.
//!
//! A replica on a dead drive answers pings, and a quiet guest asks for nothing else. So in a **probe** a copy notes its
//! checkpoint once more, which is a durable write, and then reads one block in which it has data. If that block is unreadable,
//! the copy tries others at growing distances, because rot in a few blocks is no fault of the whole drive.
//!
//! Invariant: a view that takes a copy out of sync is stored only if each copy that stays has just passed a probe.
//!
//! - A copy that fails its probe is lost as soon as another one has passed. Until then it is probed again and again.
//! - A copy whose probe hangs falls [silent](super::silence), and stays so until it has passed one.
//! - A lost copy has no way back but a resync. So a copy that has merely restarted is lost only after another has passed.
//! - If a copy is lost already when all others fail, the stored view still has it. The writer then stops, and the next one
//!   goes on from that copy.

use std::ops::Range;

use super::extents::Extents;
use super::room::is_no_room;
use super::{Action, ChannelId, Loss, MemberSet, Payload, Phase, Purpose, Time, Writer};
use crate::message::{HashFunction, ROTTEN, Reply, Request, UNLINKED, Welcome};
use model::{ExtentKind, ExtentList, MemberIndex, View};

/// What the probes of one copy in sync have shown.
#[derive(Debug, Default)]
pub struct Probe {
    verdict: Verdict,
    /// How many ranges the probe under way has searched for data.
    searches: u32,
    /// How many blocks the probe under way could not read.
    unreadable: u32,
    /// True if the copy has restarted, and is lost as soon as another one has passed.
    pub has_restarted: bool,
}

/// The outcome of a copy's last probe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Verdict {
    #[default]
    Unknown,
    Passed {
        at: Time,
    },
    Overdue {
        since: Time,
    },
    Failed {
        errno: i32,
        /// When the first of the probes that have failed in a row has ended.
        since: Time,
        retry_at: Time,
    },
}

impl Probe {
    pub fn is_overdue(&self) -> bool {
        matches!(self.verdict, Verdict::Overdue { .. })
    }

    pub fn has_failed(&self) -> bool {
        matches!(self.verdict, Verdict::Failed { .. })
    }

    /// Forgets that the copy has passed, so that the next decision needs a new probe.
    pub fn forget_pass(&mut self) {
        if matches!(self.verdict, Verdict::Passed { .. }) {
            self.verdict = Verdict::Unknown;
        }
    }
}

impl Writer {
    /// Probes the copies in sync. Returns true once each copy that answers has a verdict, so the caller repeats the call.
    pub fn probe_copies(&mut self, now: Time) -> bool {
        if !self.enter(now) || self.phase != Phase::Serving {
            return true;
        }
        self.probe(self.answering().without(self.faulty()))
    }

    /// Whether a copy has failed its last probe, and stays in the view only because no other copy has passed one.
    pub fn has_failed_probe(&self, member: MemberIndex) -> bool {
        self.remaining_with(Probe::has_failed).contains(member)
    }

    /// Whether `next` may be stored. If it takes a copy out of sync, this probes the copies that stay.
    pub(super) fn probe_for(&mut self, next: &View) -> bool {
        let staying: MemberSet = next.in_sync().collect();
        if self.in_sync().without(staying).is_empty() {
            return true;
        }
        self.probe(staying.and(self.remaining()))
    }

    /// Returns true if all `members` have just passed a probe. Otherwise it begins the probes that are missing.
    pub(super) fn probe(&mut self, members: MemberSet) -> bool {
        let missing = members.without(self.passed());
        for member in missing.iter() {
            if self.may_begin_probe(member) {
                self.begin_probe(member);
            }
        }
        missing.is_empty()
    }

    /// The copies that answer, and have passed a probe within the peer timeout.
    pub(super) fn passed(&self) -> MemberSet {
        let has_passed = |&member: &MemberIndex| match self.member(member).probe.verdict {
            Verdict::Passed { at } => self.now.since_us(at) <= self.settings.peer_timeout_us,
            _ => false,
        };
        self.answering().iter().filter(has_passed).collect()
    }

    /// The remaining copies whose last probe has failed or is overdue.
    pub(super) fn faulty(&self) -> MemberSet {
        self.remaining_with(|probe| probe.has_failed() || probe.is_overdue())
    }

    pub(super) fn remaining_with(&self, is_meant: impl Fn(&Probe) -> bool) -> MemberSet {
        self.remaining().iter().filter(|&member| is_meant(&self.member(member).probe)).collect()
    }

    /// Gives up the copies that have failed a probe or restarted, once another copy has passed. Repeats the probes of
    /// faulty copies.
    pub(super) fn check_probes(&mut self) {
        let doubted = self.remaining_with(|probe| probe.has_failed() || probe.has_restarted);
        for member in doubted.iter() {
            let others = self.remaining().without(MemberSet::only(member));
            if others.and(self.passed()).is_empty() {
                self.probe(others);
            } else if let Verdict::Failed { errno, .. } = self.member(member).probe.verdict {
                self.mark_lost(member, Loss::Failed(errno));
            } else {
                self.mark_lost(member, Loss::Restarted);
                self.connect_soon(member);
            }
        }
        self.probe(self.faulty());
    }

    /// Whether every remaining copy has failed its probes, or hung in one, for so long that a lost copy is the better hope.
    pub(super) fn have_all_drives_failed(&self) -> bool {
        let patience_us = self.settings.peer_timeout_us * FAILED_TIMEOUTS;
        let failed = self.remaining_with(|probe| match probe.verdict {
            Verdict::Failed { since, .. } | Verdict::Overdue { since } => self.now.since_us(since) > patience_us,
            _ => false,
        });
        !failed.is_empty() && failed == self.remaining()
    }

    /// Whether a lost copy that has connected has every acknowledged write, and the stored view calls it in sync.
    pub(super) fn could_serve_alone(&self, member: MemberIndex, welcome: &Welcome) -> bool {
        let entry = self.member(member);
        let is_whole = entry.incarnation == Some(welcome.incarnation) || self.intents.is_clear();
        is_whole && !entry.has_gone_back && self.in_sync().contains(member) && !self.change.is_under_way()
    }

    /// Notes that a member has left a request unanswered for too long.
    pub(super) fn note_late_probe(&mut self, member: MemberIndex) {
        if self.is_probed(member) && !self.member(member).probe.is_overdue() {
            self.member_mut(member).probe.verdict = Verdict::Overdue { since: self.now };
        }
    }

    /// Ends the probe of a member whose session has ended. Its checkpoint must not be sent again after a later one.
    pub(super) fn end_probe_of(&mut self, member: MemberIndex) {
        self.cancel_commands(|command| command.member == member && command.purpose == Purpose::Probe);
        self.member_mut(member).probe.forget_pass();
    }

    fn is_probed(&self, member: MemberIndex) -> bool {
        self.commands.to(member).any(|command| command.purpose == Purpose::Probe)
    }

    fn may_begin_probe(&self, member: MemberIndex) -> bool {
        let entry = self.member(member);
        let is_due = match entry.probe.verdict {
            Verdict::Failed { retry_at, .. } => retry_at <= self.now,
            Verdict::Passed { .. } => !self.is_silent(member),
            Verdict::Unknown | Verdict::Overdue { .. } => true,
        };
        let is_resumed = entry.is_up() && entry.interrupted.is_none();
        is_due && is_resumed && entry.is_in_sync() && !self.is_probed(member)
    }

    fn begin_probe(&mut self, member: MemberIndex) {
        let probe = &mut self.member_mut(member).probe;
        probe.searches = 0;
        probe.unreadable = 0;
        let request = Request::Settle { checkpoint: self.last_checkpoint_sent(member), regions: Vec::new() };
        self.send_probe(member, request);
    }

    fn send_probe(&mut self, member: MemberIndex, request: Request) {
        // A copy that has accepted the next view would refuse the request.
        if !self.change.is_announcing() {
            self.issue(member, ChannelId::CONTROL, Purpose::Probe, request, Payload::None);
        }
    }

    /// Handles the answer to one step of a probe.
    pub(super) fn probed(&mut self, member: MemberIndex, request: &Request, reply: Reply) {
        match (request, reply) {
            // A full drive works.
            (_, Reply::Failed(errno)) if is_no_room(errno) => self.pass_probe(member),
            (Request::Settle { .. }, Reply::Done) => self.search_data(member, 0),
            // The session keeps the deleted files open, and they may have the last data.
            (Request::Settle { .. }, Reply::Failed(UNLINKED)) => self.fail_probe(member, UNLINKED),
            (Request::Settle { .. }, Reply::Failed(errno)) => {
                // The copy has to be opened again.
                self.interrupt(member);
                self.fail_probe(member, errno);
            }
            (&Request::Extents { offset, len }, Reply::Extents(list)) => {
                match self.data_to_probe(member, &list, offset..offset + len) {
                    Some(start) => self.read_block(member, start),
                    None => self.search_data(member, list.end.clamp(offset + 1, offset + len)),
                }
            }
            (&Request::Extents { offset, .. }, Reply::Failed(_)) => self.read_block(member, offset),
            (Request::Digest { .. }, Reply::DigestOf(_) | Reply::Unproven { .. } | Reply::Failed(ROTTEN)) => {
                self.pass_probe(member)
            }
            (&Request::Digest { offset, len, .. }, Reply::Failed(_)) => {
                let probe = &mut self.member_mut(member).probe;
                let distance = u64::from(len) << probe.unreadable;
                probe.unreadable += 1;
                self.search_data(member, offset + distance);
            }
            _ => self.protocol_error(member),
        }
    }

    /// The start of the data in `range` that a probe reads. After an overdue probe that is the second block, as one bad
    /// sector may take a drive longer than the timeout.
    fn data_to_probe(&self, member: MemberIndex, list: &ExtentList, range: Range<u64>) -> Option<u64> {
        let first = first_data(list, range.clone())?;
        if !self.member(member).probe.is_overdue() {
            return Some(first);
        }
        let next_block = first + u64::from(self.settings.scrub_block_bytes);
        let second = first_data(list, next_block..range.end);
        Some(second.unwrap_or(first))
    }

    /// Asks a copy for its next data from `from` on, or ends a probe that has found no readable block.
    fn search_data(&mut self, member: MemberIndex, from: u64) {
        let offset = from.next_multiple_of(self.settings.scrub_block_bytes.into());
        let rest = self.regions.size_bytes().saturating_sub(offset);
        let probe = &mut self.member_mut(member).probe;
        if rest == 0 || probe.searches == SEARCHES_MAX {
            if probe.unreadable > ROTTEN_BLOCKS_MAX {
                return self.fail_probe(member, EIO);
            }
            return self.pass_probe(member);
        }
        probe.searches += 1;
        if !self.member(member).knows_extents {
            return self.read_block(member, offset);
        }
        // Most disks have data at their start, and a short range is searched quickly.
        let len = offset.max(self.regions.region_bytes()).min(rest);
        self.send_probe(member, Request::Extents { offset, len });
    }

    fn read_block(&mut self, member: MemberIndex, at: u64) {
        let block_bytes = u64::from(self.settings.scrub_block_bytes);
        let offset = at / block_bytes * block_bytes;
        let len = block_bytes.min(self.regions.size_bytes() - offset) as u32;
        self.send_probe(member, Request::Digest { offset, len, layer: None, hash: HashFunction::Sha256 });
    }

    fn pass_probe(&mut self, member: MemberIndex) {
        self.conclude_probe(member, Verdict::Passed { at: self.now });
    }

    fn fail_probe(&mut self, member: MemberIndex, errno: i32) {
        let since = match self.member(member).probe.verdict {
            Verdict::Failed { since, .. } => since,
            _ => {
                self.actions.push(Action::ProbeFailed { member, errno });
                self.now
            }
        };
        self.note_loss(member, Loss::Failed(errno));
        let retry_at = self.now.after_us(self.settings.peer_timeout_us);
        self.conclude_probe(member, Verdict::Failed { errno, since, retry_at });
    }

    fn conclude_probe(&mut self, member: MemberIndex, verdict: Verdict) {
        self.member_mut(member).probe.verdict = verdict;
        self.check_probes();
        self.consider_change();
        self.check_attach();
    }
}

/// The start of the first data in `range` that no layer has cleared. A read of a cleared range would not reach the drive.
fn first_data(list: &ExtentList, range: Range<u64>) -> Option<u64> {
    if range.is_empty() {
        return None;
    }
    let mut visible = Extents::default();
    let extents = list.extents.iter().filter(|extent| !extent.range.is_empty());
    for data in extents.clone().filter(|extent| extent.kind == ExtentKind::Data) {
        visible.add(data.range.start, data.range.end);
    }
    for cleared in extents.filter(|extent| extent.kind != ExtentKind::Data) {
        visible.remove(cleared.range.start, cleared.range.end);
    }
    visible.first_within(range.start, range.end)
}

/// The most ranges that one probe searches. As the distances double, that covers the largest volume.
const SEARCHES_MAX: u32 = 40;
/// How many unreadable blocks pass for rot, on a copy in which a probe finds no other data.
const ROTTEN_BLOCKS_MAX: u32 = 3;
/// For how many peer timeouts the remaining copies may fail their probes before the writer stops for a lost copy.
const FAILED_TIMEOUTS: u64 = 3;
const EIO: i32 = 5;
