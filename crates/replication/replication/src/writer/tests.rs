//! Tests of the writer, each of a single rule. The copies answer every request at once unless a test holds answers
//! back.

mod checkpoint_pace;
mod commits;
mod continuation;
mod damage;
mod dispute;
mod edition;
mod fill;
mod hash_function;
mod health;
mod intents;
mod probe;
mod read_routing;
mod renewal;
mod replacement;
mod resync;
mod room;
mod scrub;
mod silence;
mod snapshots;
mod survey;
mod tickets;
mod unproven;
mod unreached;

use std::collections::BTreeMap;

use uuid::Uuid;

use super::*;
use crate::message::{Reply, Request, UNPROVEN, Welcome};
use crate::region::Row;
use model::{
    Checkpoint, FailureMode, FlushNumber, Incarnation, Layer, MEMBERS_MAX, Member, MemberState, NewMember, Shown,
    Ticket, ViewNumber,
};

const REGION_BYTES: u64 = 4096;
const LEASE_MS: u32 = 2_000;
const TIMEOUT_US: u64 = 1_000_000;
const SETTLE_US: u64 = 300_000;

/// What is wrong with a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wrong {
    Differs(u8),
    Unreadable,
    /// The block differs by this byte, if that is not 0, and does not match its checksum after a power cut.
    Unproven(u8),
}

fn within(at: u64, (offset, len): (u64, u64)) -> bool {
    (offset..offset + len).contains(&at)
}

/// A writer and its copies.
struct Bench {
    writer: Writer,
    now: u64,
    sessions: Vec<u64>,
    incarnations: Vec<u128>,
    rows: Vec<Row>,
    /// The region tables of copies that differ from that.
    other_rows: BTreeMap<u8, Vec<Row>>,
    /// The last checkpoint that each copy has noted, and the last view that it has accepted.
    checkpoints: BTreeMap<u8, Checkpoint>,
    shown: BTreeMap<u8, Shown>,
    /// The last flush that each copy shows in its welcome.
    last_flushes: BTreeMap<u8, FlushNumber>,
    /// Copies that cannot be reached.
    deaf: Vec<u8>,
    /// Whether channels do not get to read their sockets.
    blind: bool,
    /// Whether the store answers swaps.
    stores: bool,
    /// Whether the store can be read.
    reads_store: bool,
    /// Which requests are not answered.
    held: fn(&Request) -> bool,
    held_back: Vec<(MemberIndex, u64)>,
    failing: fn(&Request) -> bool,
    /// Which requests find no room.
    full: fn(&Request) -> bool,
    /// Copies that are wrong in these blocks until those are written, or cannot be read there.
    wrong: Vec<(u8, u64, Wrong)>,
    /// The only layer in which those blocks are wrong. `None` for all layers.
    wrong_layer: Option<Layer>,
    /// Whether a guest starts as soon as it can be served.
    has_guest: bool,
    drive_fault: Option<probe::DriveFault>,
    seen: Vec<Action>,
}

impl Bench {
    /// A writer that attaches a volume of four regions, whose view names incarnation 1 of every copy.
    fn claim(incarnations: &[u128], intents: bool) -> Self {
        Self::claim_in_mode(incarnations, intents, FailureMode::AlwaysOn)
    }

    fn claim_in_mode(incarnations: &[u128], intents: bool, failure_mode: FailureMode) -> Self {
        Self::claim_with(None, incarnations, intents, failure_mode)
    }

    /// The same in a process that has the copy of a member.
    fn claim_with(local: Option<MemberIndex>, incarnations: &[u128], intents: bool, failure_mode: FailureMode) -> Self {
        let in_sync = MemberState::InSync(Incarnation(Uuid::from_u128(1)));
        let members = (0..incarnations.len()).map(|index| Member::example(&format!("node-{index}"), in_sync));
        let size_bytes = 4 * REGION_BYTES;
        let view = View { failure_mode, size_bytes, lease_ms: LEASE_MS, ..View::example(members) };
        Self::attach(view, local, incarnations, intents)
    }

    /// A writer that attaches a volume with this view.
    fn attach(view: View, local: Option<MemberIndex>, incarnations: &[u128], intents: bool) -> Self {
        let settings = WriterSettings {
            peer_timeout_us: TIMEOUT_US,
            ping_interval_us: 200_000,
            below_min: BelowMin::Suspend,
            store_retry_us: 50_000,
            intent_flush_interval_us: SETTLE_US,
            busy_writes: 1000,
            open_limit: OpenLimit::DEFAULT,
            unflushed_bytes_max: 1 << 20,
            copy_chunk_bytes: REGION_BYTES as u32,
            copies_in_flight_max: 1,
            scrub_block_bytes: 512,
            resync_rate: ResyncRate::UNBOUNDED,
        };
        let me = WriterId { node: "host".parse().unwrap(), attachment: Uuid::nil() };
        let regions = Regions::with_region_bytes(4 * REGION_BYTES, REGION_BYTES);
        let writer = Writer::attach(me, local, regions, settings, view, Time(0)).unwrap();
        Self {
            writer,
            now: 0,
            sessions: vec![0; incarnations.len()],
            incarnations: incarnations.to_vec(),
            rows: vec![Row { written: ViewNumber(1).into(), intent: intents }; 4],
            other_rows: BTreeMap::new(),
            checkpoints: BTreeMap::new(),
            shown: BTreeMap::new(),
            last_flushes: BTreeMap::new(),
            deaf: Vec::new(),
            blind: false,
            stores: true,
            reads_store: true,
            held: |_| false,
            held_back: Vec::new(),
            failing: |_| false,
            full: |_| false,
            wrong: Vec::new(),
            wrong_layer: None,
            has_guest: true,
            drive_fault: None,
            seen: Vec::new(),
        }
    }

    fn serving(incarnations: &[u128], intents: bool) -> Self {
        let mut bench = Self::claim(incarnations, intents);
        bench.run();
        assert!(bench.find(|action| *action == Action::Serve).is_some());
        bench
    }

    /// Carries out actions until there are no more.
    fn run(&mut self) {
        loop {
            let actions = self.writer.take_actions();
            if actions.is_empty() {
                return;
            }
            for action in actions {
                self.seen.push(action.clone());
                self.act(action);
            }
        }
    }

    fn act(&mut self, action: Action) {
        let now = Time(self.now);
        match action {
            Action::Serve if self.has_guest => self.writer.guest_started(now),
            Action::Examine { member } => {
                let shown = self.shown.get(&member.0).copied().filter(|_| !self.deaf.contains(&member.0));
                self.writer.examined(now, member, shown);
            }
            Action::Drain { channel } if !self.blind => self.writer.drained(now, channel),
            Action::Swap { .. } if self.stores => self.writer.swapped(now, Swapped::Stored),
            Action::Reload if self.writer.phase == Phase::Serving => {
                let stored = self.writer.view().clone();
                self.writer.reloaded(now, self.reads_store.then_some(stored));
            }
            Action::Connect { member, session, .. } => {
                self.sessions[usize::from(member.0)] = session;
                if !self.deaf.contains(&member.0) {
                    let incarnation = Incarnation(Uuid::from_u128(self.incarnations[usize::from(member.0)]));
                    let checkpoint = self.checkpoints.get(&member.0).copied().unwrap_or_default();
                    let shown = self.shown.get(&member.0);
                    let welcome = Welcome {
                        incarnation,
                        accepted: shown.map_or(ViewNumber::NONE, |shown| shown.accepted),
                        attachment: shown.and_then(|shown| shown.attachment),
                        checkpoint,
                        last_flush: self.last_flushes.get(&member.0).copied(),
                    };
                    self.writer.connected(now, member, session, welcome);
                }
            }
            Action::Send { member, id, request, .. } if !self.deaf.contains(&member.0) => {
                match self.drive_fault.filter(|fault| member.0 == 0 && fault.meets(&request)) {
                    Some(fault) if fault.hangs() => return,
                    Some(_) => return self.reply(member, id, Reply::Failed(5)),
                    None => {}
                }
                if let Request::Accept(view) = &request {
                    let attachment = view.writer.as_ref().map(|writer| writer.attachment);
                    self.shown.insert(member.0, Shown { accepted: view.number, attachment });
                }
                if (self.full)(&request) {
                    let session = self.sessions[usize::from(member.0)];
                    return self.writer.replied(now, member, session, id, Reply::Failed(28));
                }
                if (self.held)(&request) {
                    self.held_back.push((member, id));
                    return;
                }
                if let Request::Settle { checkpoint, .. } = request {
                    self.checkpoints.insert(member.0, checkpoint);
                }
                let range = match request {
                    Request::Write { layer, .. } | Request::Digest { layer, .. }
                        if self.wrong_layer.is_some() && layer != self.wrong_layer =>
                    {
                        (0, 0)
                    }
                    Request::Write { offset, len, .. } | Request::Read { offset, len, .. } => (offset, u64::from(len)),
                    Request::Digest { offset, len, .. } | Request::Prove { offset, len, .. } => {
                        (offset, u64::from(len))
                    }
                    _ => (0, 0),
                };
                let is_unproven = self.is_wrong(member, range, |wrong| matches!(wrong, Wrong::Unproven(_)));
                let reply = match request {
                    _ if (self.failing)(&request) => Reply::Failed(5),
                    Request::Read { .. } | Request::Digest { .. }
                        if self.is_wrong(member, range, |wrong| *wrong == Wrong::Unreadable) =>
                    {
                        Reply::Failed(5)
                    }
                    Request::Read { .. } if is_unproven => Reply::Failed(UNPROVEN),
                    Request::Digest { .. } if is_unproven => {
                        Reply::Unproven { digest: self.digest(member, range), is_recent: false }
                    }
                    Request::Prove { .. } => {
                        self.prove(member, range);
                        Reply::Done
                    }
                    Request::Read { .. } => Reply::Data,
                    Request::Digest { hash, .. } => {
                        let mut digest = self.digest(member, range);
                        digest[31] ^= hash as u8;
                        Reply::DigestOf(digest)
                    }
                    Request::Write { .. } => {
                        self.wrong.retain(|(other, at, _)| !(*other == member.0 && within(*at, range)));
                        Reply::Done
                    }
                    Request::Rows { .. } => Reply::Rows(self.other_rows.get(&member.0).unwrap_or(&self.rows).clone()),
                    _ => Reply::Done,
                };
                self.reply(member, id, reply);
            }
            _ => {}
        }
    }

    fn is_wrong(&self, member: MemberIndex, range: (u64, u64), how: impl Fn(&Wrong) -> bool) -> bool {
        self.wrong.iter().any(|(other, at, wrong)| *other == member.0 && within(*at, range) && how(wrong))
    }

    fn prove(&mut self, member: MemberIndex, range: (u64, u64)) {
        for (other, at, wrong) in &mut self.wrong {
            if let Wrong::Unproven(byte) = *wrong
                && *other == member.0
                && within(*at, range)
            {
                *wrong = Wrong::Differs(byte);
            }
        }
    }

    fn digest(&self, member: MemberIndex, range: (u64, u64)) -> [u8; 32] {
        let mut digest = [0; 32];
        for (other, at, wrong) in &self.wrong {
            if let Wrong::Differs(byte) | Wrong::Unproven(byte) = wrong
                && *other == member.0
                && within(*at, range)
            {
                digest[(*at / 512 % 32) as usize] = *byte;
            }
        }
        digest
    }

    fn reply(&mut self, member: MemberIndex, id: u64, reply: Reply) {
        let session = self.sessions[usize::from(member.0)];
        self.writer.replied(Time(self.now), member, session, id, reply);
    }

    /// Answers the requests that were held back.
    fn answer(&mut self) {
        self.held = |_| false;
        for (member, id) in std::mem::take(&mut self.held_back) {
            self.reply(member, id, Reply::Done);
        }
        self.run();
    }

    fn pass(&mut self, us: u64) {
        let end = self.now + us;
        while self.now < end {
            self.now += 10_000;
            self.writer.tick(Time(self.now));
            self.run();
        }
    }

    fn submit(&mut self, token: u64, operation: GuestOperation) {
        self.writer.submit(Time(self.now), ChannelId(1), token, operation);
        self.run();
    }

    fn write(&mut self, token: u64, region: u64) {
        self.submit(token, GuestOperation::Write { offset: region * REGION_BYTES, len: 512, durable: false });
    }

    /// Ends the session with a copy, which comes back in another incarnation.
    fn restart(&mut self, member: u8, incarnation: u128) {
        self.incarnations[usize::from(member)] = incarnation;
        let session = self.sessions[usize::from(member)];
        self.writer.disconnected(Time(self.now), MemberIndex(member), session, None);
        self.pass(100_000);
    }

    fn find(&self, wanted: impl Fn(&Action) -> bool) -> Option<usize> {
        self.seen.iter().position(wanted)
    }

    fn ended(&self, of: u64) -> Option<Result<(), i32>> {
        self.seen.iter().find_map(|action| match action {
            Action::Complete { token, result, .. } if *token == of => Some(*result),
            _ => None,
        })
    }

    /// Whether a request of the guest was sent.
    fn sent(&self, of: u64) -> bool {
        self.find(|action| matches!(action, Action::Send { payload: Payload::Guest { token, .. }, .. } if *token == of))
            .is_some()
    }

    /// The states of the copies in each view that was stored: for a copy in sync, the number of its incarnation.
    fn swaps(&self) -> Vec<Vec<u128>> {
        let incarnation = |member: &Member| match member.state {
            MemberState::InSync(incarnation) => incarnation.0.as_u128(),
            MemberState::Behind => BEHIND,
            MemberState::Added => ADDED,
            MemberState::Retired => RETIRED,
        };
        let next = self.seen.iter().filter_map(|action| match action {
            Action::Swap { next, .. } => Some(next.members.iter().map(incarnation).collect()),
            _ => None,
        });
        next.collect()
    }
}

const BEHIND: u128 = 0;
const ADDED: u128 = 1000;
const RETIRED: u128 = 2000;

mod hung_drive;
mod membership;
mod rollback;

#[test]
fn attach_removes_a_copy_that_restarted() {
    let bench = Bench::serving(&[1, 2], true);
    assert_eq!(bench.swaps()[..2], [[1, 1], [1, BEHIND]]);
    let left = bench.find(|action| matches!(action, Action::Adopted(view) if view.in_sync().count() == 1));
    assert!(left < bench.find(|action| *action == Action::Serve));
}

#[test]
fn attach_records_incarnations_when_all_copies_restarted() {
    let bench = Bench::serving(&[2, 3], true);
    assert_eq!(bench.swaps()[..2], [[1, 1], [2, 3]]);
    assert!(bench.find(|action| matches!(action, Action::Adopted(_))) < bench.find(|action| *action == Action::Serve));
}

#[test]
fn attach_keeps_a_restarted_copy_without_intents() {
    let bench = Bench::serving(&[1, 2], false);
    assert_eq!(bench.swaps(), [[1, 1], [1, 2]]);
}

#[test]
fn attach_waits_for_the_lease_of_a_copy_that_does_not_answer() {
    let mut bench = Bench::claim(&[1, 1], false);
    bench.deaf = vec![1];
    bench.run();
    let lease_us = u64::from(LEASE_MS) * 1000;
    bench.pass(lease_us);
    assert_eq!(bench.swaps(), [[1, 1]], "the lease may last");
    bench.pass(lease_us / 4);
    assert_eq!(bench.swaps(), [[1, 1], [1, BEHIND]]);
    assert!(bench.find(|action| *action == Action::Serve).is_some());
}

#[test]
fn attach_waits_for_the_lease_of_a_copy_that_does_not_accept() {
    let mut bench = Bench::claim(&[1, 1], false);
    bench.held = |request| matches!(request, Request::Accept(_));
    bench.run();
    let (first, id) = bench.held_back[0];
    bench.reply(first, id, Reply::Done);
    bench.run();
    let lease_us = u64::from(LEASE_MS) * 1000;
    bench.pass(lease_us);
    assert_eq!(bench.swaps(), [[1, 1]], "the lease may last");
    bench.pass(lease_us / 4);
    assert_eq!(bench.swaps(), [[1, 1], [1, BEHIND]]);
}

#[test]
fn read_waits_until_region_is_reconciled_on_every_copy_in_the_view() {
    let mut bench = Bench::claim(&[1, 1], true);
    bench.wrong = vec![(1, 0, Wrong::Differs(1))];
    bench.held = |request| matches!(request, Request::Write { .. });
    bench.run();
    bench.submit(7, GuestOperation::Read { offset: 0, len: 512 });
    assert!(!bench.held_back.is_empty());
    assert!(
        bench
            .seen
            .iter()
            .all(|action| { !matches!(action, Action::Send { request: Request::Write { durable: false, .. }, .. }) })
    );
    bench.stores = false;
    bench.pass(TIMEOUT_US + 200_000);
    assert!(bench.find(|action| matches!(action, Action::Silent(MemberIndex(1), Loss::Slow))).is_some());
    assert!(!bench.sent(7), "the view still calls the other copy in sync");
    bench.stores = true;
    bench.held = |_| false;
    bench.writer.swapped(Time(bench.now), Swapped::Stored);
    bench.run();
    assert_eq!(bench.ended(7), Some(Ok(())));
}

#[test]
fn read_waits_until_a_copy_that_could_not_be_reconciled_has_left_the_view() {
    let mut bench = Bench::claim(&[1, 1], true);
    bench.wrong = vec![(1, 0, Wrong::Differs(1))];
    bench.held = |request| matches!(request, Request::Write { .. });
    bench.run();
    bench.submit(7, GuestOperation::Read { offset: 0, len: 512 });
    bench.stores = false;
    let (member, id) = bench.held_back.remove(0);
    bench.reply(member, id, Reply::Failed(5));
    bench.run();
    assert!(!bench.sent(7));
    bench.writer.swapped(Time(bench.now), Swapped::Stored);
    bench.run();
    assert_eq!(bench.ended(7), Some(Ok(())));
}

#[test]
fn timeout_counts_only_after_the_channel_has_read_its_sockets() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.pass(SETTLE_US * 4);
    bench.held = |_| true;
    bench.write(1, 0);
    bench.blind = true;
    bench.pass(TIMEOUT_US * 3);
    assert_eq!(bench.find(|action| matches!(action, Action::Lost(..))), None);
    let looks = |bench: &Bench| bench.seen.iter().filter(|action| matches!(action, Action::Drain { .. })).count();
    assert!(looks(&bench) <= 2, "no channel is asked twice at once: {}", looks(&bench));
    // The answers had arrived in time.
    bench.blind = false;
    bench.answer();
    bench.writer.drained(Time(bench.now), ChannelId(1));
    bench.writer.drained(Time(bench.now), ChannelId::CONTROL);
    bench.pass(TIMEOUT_US);
    assert_eq!(bench.find(|action| matches!(action, Action::Lost(..))), None);
    assert_eq!(bench.ended(1), Some(Ok(())));
    // An answer is late if it has not arrived when the channel has read its sockets.
    bench.held = |request| matches!(request, Request::Write { .. });
    bench.write(2, 0);
    bench.blind = true;
    bench.pass(TIMEOUT_US * 2);
    assert_eq!(bench.find(|action| matches!(action, Action::Lost(..))), None);
    let (first, id) = bench.held_back[0];
    bench.reply(first, id, Reply::Done);
    bench.writer.drained(Time(bench.now), ChannelId(1));
    bench.run();
    assert!(bench.find(|action| matches!(action, Action::Lost(MemberIndex(1), Loss::Slow))).is_some());
    assert_eq!(bench.find(|action| matches!(action, Action::Lost(MemberIndex(0), _))), None);
}

#[test]
fn answer_of_an_ended_session_is_ignored() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.held = |request| matches!(request, Request::Write { .. } | Request::Flush);
    bench.write(1, 0);
    let (member, id) = bench.held_back[0];
    let session = bench.sessions[usize::from(member.0)];
    bench.writer.disconnected(Time(bench.now), member, session, None);
    // A channel had read the answer from its socket already.
    bench.reply(member, id, Reply::Done);
    bench.run();
    let asked = bench.held_back.len();
    bench.pass(500_000);
    assert!(bench.held_back[asked..].contains(&(member, id)), "the request is sent again");
    assert_eq!(bench.ended(1), None);
    bench.answer();
    assert_eq!(bench.ended(1), Some(Ok(())));
}

#[test]
fn write_waits_until_the_view_names_the_incarnation() {
    let mut bench = Bench::serving(&[1], false);
    bench.write(1, 0);
    assert_eq!(bench.ended(1), Some(Ok(())));
    bench.stores = false;
    bench.restart(0, 2);
    let replays = |action: &Action| matches!(action, Action::Send { payload: Payload::UnflushedLog { .. }, .. });
    assert!(bench.find(replays).is_some());
    bench.write(2, 1);
    assert!(bench.sent(2) && bench.ended(2).is_none());
    bench.writer.swapped(Time(bench.now), Swapped::Stored);
    bench.run();
    assert_eq!(bench.swaps().last(), Some(&vec![2]));
    assert_eq!(bench.ended(2), Some(Ok(())));
}

#[test]
fn ping_names_the_view_that_is_announced() {
    let mut bench = Bench::serving(&[1, 1, 1], false);
    bench.held = |request| matches!(request, Request::Accept(_));
    bench.restart(2, 2);
    let (first, id) = bench.held_back.remove(0);
    bench.reply(first, id, Reply::Done);
    bench.seen.clear();
    bench.pass(TIMEOUT_US / 2);
    let pings = bench.seen.iter().filter_map(|action| match action {
        Action::Send { member, view, request: Request::Ping, .. } if *member == first => Some(*view),
        _ => None,
    });
    let pings: Vec<_> = pings.collect();
    assert!(!pings.is_empty());
    assert!(pings.iter().all(|&view| view == bench.writer.view().number.next()), "{pings:?}");
}

#[test]
fn replay_waits_for_the_view_that_is_announced() {
    let mut bench = Bench::serving(&[1, 1, 1], false);
    bench.write(1, 0);
    bench.held = |request| matches!(request, Request::Accept(_));
    bench.restart(2, 2);
    bench.seen.clear();
    bench.restart(1, 2);
    let replays = |action: &Action| matches!(action, Action::Send { payload: Payload::UnflushedLog { .. }, .. });
    assert_eq!(bench.find(replays), None);
    bench.answer();
    bench.pass(TIMEOUT_US);
    let replayed = bench.find(replays);
    let adopted = bench.find(|action| matches!(action, Action::Adopted(_)));
    assert!(replayed.is_some() && adopted < replayed);
    assert_eq!(bench.writer.view().in_sync().count(), 3);
    assert!(!bench.writer.is_stopped());
}

#[test]
fn write_waits_until_the_intent_is_cleared() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.write(1, 0);
    bench.held = |request| matches!(request, Request::Settle { .. });
    bench.pass(SETTLE_US * 2);
    assert_eq!(bench.held_back.len(), 2);
    bench.write(2, 0);
    bench.write(3, 1);
    assert!(!bench.sent(2), "a copy could clear the intent of this write");
    assert_eq!(bench.ended(3), Some(Ok(())));
    bench.answer();
    assert_eq!(bench.ended(2), Some(Ok(())));
}

#[test]
fn flush_before_a_restart_clears_no_intent() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.write(1, 0);
    bench.held = |request| *request == Request::Flush;
    bench.pass(SETTLE_US * 2);
    let (first, id) = bench.held_back.remove(0);
    bench.reply(first, id, Reply::Done);
    bench.restart(first.0, 2);
    bench.answer();
    let settles = |action: &Action| matches!(action, Action::Send { request: Request::Settle { .. }, .. });
    assert_eq!(bench.find(settles), None);
    bench.pass(SETTLE_US * 2);
    assert!(bench.find(settles).is_some());
}

#[test]
fn failed_write_is_replayed() {
    let mut bench = Bench::serving(&[1], false);
    bench.failing = |request| matches!(request, Request::Write { .. });
    bench.write(1, 0);
    assert_eq!(bench.ended(1), Some(Err(5)));
    assert!(bench.find(|action| matches!(action, Action::Keep { token: 1, .. })).is_some());
    bench.failing = |_| false;
    bench.restart(0, 2);
    let replay = Payload::UnflushedLog { entry: 0, skip: 0 };
    assert!(bench.find(|action| matches!(action, Action::Send { payload, .. } if *payload == replay)).is_some());
}

#[test]
fn last_copy_is_opened_again_after_a_failure() {
    for has_written in [false, true] {
        let mut bench = Bench::serving(&[1], false);
        if has_written {
            bench.write(1, 0);
        }
        bench.failing = |_| true;
        bench.seen.clear();
        // The writer notices by a ping, or by the flush after a write.
        bench.pass(SETTLE_US * 2);
        assert!(bench.find(|action| matches!(action, Action::Connect { .. })).is_some(), "{has_written}");
        bench.failing = |_| false;
        bench.restart(0, 2);
        bench.pass(TIMEOUT_US);
        bench.write(2, 1);
        assert_eq!(bench.ended(2), Some(Ok(())));
    }
}

#[test]
fn backoff_grows_while_a_copy_keeps_failing() {
    let mut bench = Bench::serving(&[1, 1], false);
    let fails_from = |bench: &mut Bench, incarnation: u128| {
        bench.failing = |request| matches!(request, Request::Write { sparse: true, .. });
        bench.deaf = vec![1];
        bench.restart(1, incarnation);
        bench.write(incarnation as u64, 0);
        bench.deaf.clear();
        bench.seen.clear();
    };
    fails_from(&mut bench, 2);
    bench.pass(240_000_000);
    let tries = |bench: &Bench| {
        let is_try = |action: &&Action| matches!(action, Action::Connect { member: MemberIndex(1), .. });
        bench.seen.iter().filter(is_try).count()
    };
    assert!((7..=11).contains(&tries(&bench)), "{} tries in four minutes", tries(&bench));
    assert!(bench.swaps().len() <= 11, "each try changes the view: {}", bench.swaps().len());

    // A copy that works again is in sync soon. After a while in sync its earlier failures no longer count.
    bench.failing = |_| false;
    bench.pass(62_000_000);
    assert_eq!(bench.writer.sync_state(MemberIndex(1)), SyncState::InSync);
    fails_from(&mut bench, 3);
    bench.pass(12_000_000);
    assert!(tries(&bench) <= 1, "{} tries in twelve seconds after a moment in sync", tries(&bench));
    bench.failing = |_| false;
    bench.pass(130_000_000);
    assert_eq!(bench.writer.sync_state(MemberIndex(1)), SyncState::InSync);
    fails_from(&mut bench, 4);
    bench.pass(12_000_000);
    assert!(tries(&bench) >= 3, "{} tries in twelve seconds", tries(&bench));
}

fn is_sent(action: &Action, is_meant: impl Fn(&Request) -> bool) -> bool {
    matches!(action, Action::Send { member: MemberIndex(1), request, .. } if is_meant(request))
}
