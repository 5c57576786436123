//! Processes that serve a guest, each with a writer.

use std::collections::BTreeMap;

use model::{MemberIndex, NodeName, Shown, Ticket, View, ViewNumber, WriterId};
use replication::message::Request;
use replication::replica::ConnectionId;
use replication::writer::{self, ChannelId, LocalCache, Payload, ScrubPass, StopReason, Swapped, Time, Writer};
use uuid::Uuid;

use super::connections::Session;
use super::fills::Filling;
use super::interludes::unreached_in;
use super::{Event, TICK_US, World, name_of, node_of};
use crate::disk::{LACKING, Value, is_of_guest, is_rot};
use crate::faults::{self, Sequel};
use crate::guest::Guest;

pub struct Process {
    pub node: usize,
    /// The member whose copy is in this process, until that is removed.
    pub local: Option<MemberIndex>,
    pub id: WriterId,
    pub writer: Writer,
    pub guest: Guest,
    /// The virtual machine of the guest, in worlds that have several.
    pub machine: Option<usize>,
    /// When the guest stopped; `None` while it runs.
    pub stopped: Option<u64>,
    /// Whether no queue has a connection.
    pub is_at_rest: bool,
    pub served: bool,
    pub(super) filling: Filling,
    /// The scrub pass under way, and whether it trusts a copy.
    pub(super) scrub: Option<(u64, bool)>,
    /// The last scrub pass that has ended.
    pub ended: Option<ScrubPass>,
    /// The highest view that the store has shown to this process.
    seen: ViewNumber,
    /// When it attached. A copy may have lost its cache since without the writer noticing.
    attached: u64,
    pub(super) sessions: BTreeMap<MemberIndex, Session>,
    pub(super) copies: BTreeMap<u64, Vec<Value>>,
    pub(super) kept: BTreeMap<u64, Vec<Value>>,
    /// The buffers of reads.
    pub(super) reads: BTreeMap<(MemberIndex, u64), Payload>,
}

/// A guest that a process is to serve.
pub struct Served {
    pub guest: Guest,
    pub machine: usize,
    /// The ticket of a guest that goes on where it was.
    pub ticket: Option<Ticket>,
}

impl World {
    pub(super) fn attach(&mut self, on: Option<usize>) {
        if self.lineage.is_some() {
            return;
        }
        let able: Vec<usize> = (0..self.nodes.len()).filter(|&node| self.nodes[node].powered).collect();
        if able.is_empty() {
            self.attach_at(self.now + 100_000);
            return;
        }
        let node = match on.filter(|node| able.contains(node)) {
            Some(node) => node,
            None => {
                let away: Vec<usize> = able.iter().copied().filter(|&node| node >= self.scenario.members).collect();
                let is_away = self.scenario.away && !away.is_empty() && self.random.chance(80);
                *self.random.pick(if is_away { &away } else { &able })
            }
        };
        // A node has one process at a time.
        let old: Vec<u64> =
            self.processes.iter().filter(|(_, process)| process.node == node).map(|(&number, _)| number).collect();
        for process in old {
            self.kill_process(process);
        }
        self.begin_process(node, None);
    }

    /// A process claims the volume, for a new guest or for one that was served before.
    pub fn begin_process(&mut self, node: usize, served: Option<Served>) -> u64 {
        let number = self.next_process;
        self.next_process += 1;
        let id = WriterId { node: name_of(node), attachment: Uuid::from_u128(0xa000 + u128::from(number)) };
        let regions = self.regions();
        let stored = self.store.read();
        let seen = stored.number;
        // A removed copy is not opened.
        let local = stored.member_on(&name_of(node)).filter(|_| self.nodes[node].disk.is_some());
        if local.is_some() {
            let incarnation = self.give_copy_up(node);
            self.open_copy_in(node, Some(number), incarnation);
        }
        let is_stale = if seen < self.store.view.number { ", which was replaced" } else { "" };
        self.note(|| format!("process {number} attaches on node {node}, view {seen}{is_stale}"));
        self.counts.stale_reads += u64::from(!is_stale.is_empty());
        let settings = self.scenario.settings.clone();
        let writer = Writer::attach(id.clone(), local, regions, settings, stored, Time(self.now));
        let Ok(mut writer) = writer else {
            self.fail("a stored view cannot be attached".to_owned());
            return number;
        };
        if self.has_intents() {
            writer.expect_intents();
        }
        if self.nodes[node].has_kept_cache {
            writer.set_local_cache(if self.has_checksums() { LocalCache::KeptWithChecksums } else { LocalCache::Kept });
        }
        let (guest, machine) = match served {
            Some(Served { guest, machine, ticket }) => {
                if let Some(ticket) = ticket {
                    writer.continue_guest(ticket);
                }
                (guest, Some(machine))
            }
            None => (Guest::new(self.random.next(), self.scenario.thin), None),
        };
        self.processes.insert(
            number,
            Process {
                node,
                local,
                id,
                writer,
                guest,
                machine,
                stopped: None,
                is_at_rest: false,
                served: false,
                filling: Filling::default(),
                scrub: None,
                ended: None,
                seen,
                attached: self.now,
                sessions: BTreeMap::new(),
                copies: BTreeMap::new(),
                kept: BTreeMap::new(),
                reads: BTreeMap::new(),
            },
        );
        self.counts.attaches += 1;
        self.at(self.now + TICK_US, Event::Tick { process: number });
        self.drive_writer(number);
        number
    }

    pub fn kill_process(&mut self, number: u64) {
        let Some(process) = self.processes.remove(&number) else { return };
        self.note(|| format!("process {number} on node {} dies", process.node));
        let mine: Vec<ConnectionId> = self
            .connections
            .iter()
            .filter(|(_, connection)| connection.process == number && connection.at_writer)
            .map(|(&id, _)| id)
            .collect();
        for id in mine {
            self.close_at_writer(id);
        }
        if self.nodes[process.node].holder.as_ref().is_some_and(|holder| holder.process == Some(number)) {
            self.release_copy(process.node, true);
        }
        if self.lineage.is_some() {
            self.orphans.entry(number).or_insert((process.guest, None));
        }
    }

    /// A process begins to serve, and takes over from the one before.
    pub(super) fn begin_guest(&mut self, number: u64) {
        let now = self.now;
        if self.must_not_be_served() {
            return self.fail(format!("process {number} serves the volume by a view from the past"));
        }
        let Some(process) = self.processes.get_mut(&number) else { return };
        process.served = true;
        let attached = process.attached;
        let view = process.writer.view();
        let reached = view.in_sync().filter(|&member| !process.writer.is_given_up(member));
        let in_sync: Vec<usize> = reached.map(|member| node_of(view, member)).collect();
        let unreached = unreached_in(view);
        let is_new_guest = process.machine.is_none();
        let view = view.number;
        self.at(now, Event::GuestActs { process: number });
        if view < self.guest_view {
            // The process has been replaced without knowing it. Its reads must still be consistent with those of the newer guest.
            return;
        }
        self.guest_view = view;
        self.guest_process = number;
        if is_new_guest {
            self.skip_interlude(&in_sync);
        }
        self.note_unreached(unreached);
        // Acknowledged writes of the guest before may be gone only if they were not flushed, caches were lost since it began, and no
        // copy in sync has lived through that.
        let oldest = in_sync.iter().map(|&node| self.nodes[node].opened).min();
        let renewed = std::mem::take(&mut self.renewed);
        let lost = renewed && self.lost_cache.is_some_and(|lost| lost >= self.guest_attached);
        self.guest_attached = attached;
        let lost = if lost { oldest } else { None };
        self.history.end_era(self.flush_began, lost, now);
        self.guest_began = now;
    }

    pub fn with_writer(&mut self, number: u64, event: impl FnOnce(&mut Writer, Time)) {
        let now = Time(self.now);
        if let Some(process) = self.processes.get_mut(&number) {
            event(&mut process.writer, now);
            self.drive_writer(number);
        }
    }

    pub fn drive_writer(&mut self, number: u64) {
        while let Some(process) = self.processes.get_mut(&number) {
            let actions = process.writer.take_actions();
            if actions.is_empty() {
                return;
            }
            for action in actions {
                self.do_for_writer(number, action);
            }
        }
    }

    pub(super) fn do_for_writer(&mut self, number: u64, action: writer::Action) {
        if !matches!(action, writer::Action::Send { request: Request::Ping, .. }) {
            self.note(|| format!("  writer {number}: {action:?}"));
        }
        match action {
            writer::Action::Examine { member } => {
                let shown = self.examine(number, member);
                self.with_writer(number, |writer, now| writer.examined(now, member, shown));
            }
            writer::Action::Reload => self.reload(number),
            writer::Action::LeftAlone { .. } | writer::Action::Silent(..) | writer::Action::Returned(_) => {}
            writer::Action::Swap { current, next } => {
                let delay = self.random.delay(2_000);
                self.trouble_a_removal(number, &next);
                self.trouble_a_snapshot(&next);
                self.at(self.now + delay, Event::StoreAsked { process: number, current, next, answer: true });
                if self.random.chance(self.scenario.troubled) {
                    faults::trouble_a_change(self);
                }
            }
            writer::Action::Connect { member, session, view } => self.connect(number, member, session, view),
            writer::Action::Disconnect { member } => self.disconnect(number, member),
            writer::Action::Send { member, channel, id, view, request, payload } => {
                if matches!(payload, Payload::UnflushedLog { .. }) && self.random.chance(2) {
                    // A writer that dies during a replay shows whether the copy went back in time.
                    let soon = self.now + self.random.below(10_000);
                    self.follow_at(soon, Sequel::WriterDies);
                }
                self.check_copying(number, &request, payload);
                self.check_proof(number, member, &request);
                self.check_correcting(number, member, &request, payload);
                self.send_request(number, member, channel, id, view, request, payload);
            }
            writer::Action::Abandon { member, id, .. } => {
                self.counts.asked_others += 1;
                let process = self.processes.get_mut(&number);
                if process.and_then(|process| process.reads.remove(&(member, id))).is_none() {
                    self.fail(format!("a read is abandoned that {member:?} was not asked for"));
                }
            }
            writer::Action::Complete { channel, token, result } => self.complete(number, channel, token, result),
            writer::Action::Keep { channel, token, entry } => {
                if let Some(process) = self.processes.get_mut(&number) {
                    match process.guest.bytes(channel, token) {
                        Some(values) => _ = process.kept.insert(entry, values),
                        None => self.fail(format!("request {token} is kept after its end")),
                    }
                }
            }
            writer::Action::Release { before } => {
                if let Some(process) = self.processes.get_mut(&number) {
                    process.kept = process.kept.split_off(&before);
                }
            }
            writer::Action::Drain { channel } => {
                let stands_still = !self.peace && self.threads.chance(20);
                self.counts.stalled_threads += u64::from(stands_still);
                let delay = if stands_still { self.threads.below(3_000_000) } else { 0 };
                self.at(self.now + delay, Event::Drained { process: number, channel });
            }
            writer::Action::MakeBlock { .. } => panic!("a block is written that no old copy has offered"),
            writer::Action::MakeZeros { .. } => {
                panic!("zeros replace a block although no operator has accepted its loss")
            }
            writer::Action::CopyEnded { copy } => {
                self.counts.copied += 1;
                if self.random.below(400) == 0 {
                    let soon = self.now + self.random.below(100_000);
                    self.follow_at(soon, Sequel::PowerFailsEverywhere);
                }
                if let Some(process) = self.processes.get_mut(&number) {
                    process.copies.remove(&copy);
                }
            }
            writer::Action::Serve => {
                self.begin_guest(number);
                if let Some(machine) = self.processes.get(&number).and_then(|process| process.machine) {
                    self.greet(machine);
                }
                self.repeat_requests(number);
            }
            writer::Action::Unreadable { .. } | writer::Action::ProbeFailed { .. } => {}
            writer::Action::Found(finding) => self.found(number, &finding),
            writer::Action::ScrubEnded(pass) => self.scrub_ended(number, *pass),
            writer::Action::Adopted(view) => {
                self.counts.views += 1;
                if let Some(process) = self.processes.get_mut(&number).filter(|_| view.origin.is_none()) {
                    process.filling.ended.get_or_insert(self.now);
                }
                self.let_copy_go(number, &view);
            }
            writer::Action::Lost(..) => {
                self.check_lost(number);
                if self.random.chance(self.scenario.troubled) {
                    // This tests whether the remaining copies have everything.
                    let soon = self.now + self.random.below(1_000_000);
                    self.follow_at(soon, Sequel::CopiesRestart);
                }
            }
            writer::Action::Edited { token: token @ 1.., result, .. } => self.snapshot_edited(number, token, result),
            writer::Action::Edited { result, .. } => self.edited(number, result),
            writer::Action::Stop(reason) => {
                if let StopReason::View(what) = reason {
                    self.fail(format!("a writer stopped: {what}"));
                }
                if matches!(
                    reason,
                    StopReason::WentBack { .. } | StopReason::CopiesWentBack { .. } | StopReason::Diverged { .. }
                ) {
                    // The writer may have read the store just before the operator recovered the view.
                    let recovered = self.store.view.history.recovered;
                    let is_recovered_since =
                        matches!(reason, StopReason::WentBack { stored, .. } if stored < recovered);
                    if !self.must_not_be_served() && !is_recovered_since {
                        return self.fail(format!("nothing went back, and a writer stopped: {reason}"));
                    }
                    self.at(self.now + 100_000, Event::Recover);
                }
                let is_replaced = matches!(reason, StopReason::Replaced(_));
                let me = self.processes.get(&number).map(|process| &process.id);
                // A writer that was replaced may have got the volume back.
                if is_replaced && self.lineage.is_none() && self.store.view.writer.as_ref() == me {
                    self.fail("a writer stopped that nobody has replaced".to_owned());
                }
                self.counts.replaced += 1;
                self.kill_process(number);
                if let Some((_, stopped)) = self.orphans.get_mut(&number) {
                    *stopped = Some(reason);
                }
                if self.processes.is_empty() {
                    let delay = self.random.below(1_000_000);
                    self.attach_at(self.now + delay);
                }
            }
        }
    }

    /// Reads the stored view for a process. The read never returns an old view, as the real stores read linearizably.
    fn reload(&mut self, number: u64) {
        let Some(process) = self.processes.get_mut(&number) else { return };
        if self.store.cut_off.contains(&process.node) || self.store.unreachable_until > self.now {
            return self.at(self.now + 200_000, Event::Reloaded { process: number, stored: None });
        }
        process.seen = self.store.view.number;
        let stored = Some(Box::new(self.store.view.clone()));
        let delay = self.threads.delay(2_000);
        self.at(self.now + delay, Event::Reloaded { process: number, stored });
    }

    /// The last view that a copy has accepted, for a process that attaches. The answer takes no time, so that seeds without backups
    /// do not change.
    fn examine(&self, number: u64, member: MemberIndex) -> Option<Shown> {
        let process = self.processes.get(&number)?;
        let node = node_of(process.writer.view(), member);
        let disk = self.nodes[node].disk.as_ref().filter(|_| self.is_within_reach(process.node, node))?;
        let accepted = disk.accepted.as_ref();
        Some(Shown {
            accepted: accepted.map_or(ViewNumber::NONE, |view| view.number),
            attachment: accepted.and_then(|view| view.writer.as_ref()).map(|writer| writer.attachment),
        })
    }

    /// Closes the copy in a process when its member has been removed.
    fn let_copy_go(&mut self, number: u64, view: &View) {
        let Some(process) = self.processes.get_mut(&number) else { return };
        let node = process.node;
        if process.local.take_if(|local| view.is_retired(*local)).is_some()
            && self.nodes[node].holder.as_ref().is_some_and(|holder| holder.process == Some(number))
        {
            self.release_copy(node, false);
        }
    }

    pub(super) fn store_asked(&mut self, process: u64, current: ViewNumber, next: &View, answer: bool) {
        let node = self.processes.get(&process).map(|process| process.node);
        let cut_off = node.is_some_and(|node| self.store.cut_off.contains(&node));
        if answer && (cut_off || self.store.unreachable_until > self.now) {
            // Perhaps the question got there, and only the answer did not; perhaps it gets there much later.
            let result = if self.random.chance(50) {
                Swapped::Unavailable
            } else {
                let late = self.random.below(3_000_000);
                let event = Event::StoreAsked { process, current, next: Box::new(next.clone()), answer: false };
                if self.random.chance(70) {
                    self.at(self.now + late, event);
                }
                Swapped::Unknown
            };
            self.at(self.now + 200_000, Event::StoreAnswered { process, result });
            return;
        }
        let old = self.store.view.clone();
        let seen = self.processes.get(&process).map_or(ViewNumber::NONE, |process| process.seen);
        // A late request was based on an earlier read.
        let result = if answer { self.store.change(seen, current, next) } else { self.store.swap(current, next) };
        if let Swapped::Conflict(read) = &result {
            self.counts.stale_reads += u64::from(read.number < self.store.view.number);
        }
        if result == Swapped::Stored && process != self.guest_process {
            let states = |view: &View, node: &NodeName| {
                view.place_of(node).map(|place| view.members[usize::from(place.0)].state)
            };
            let mut in_sync = old.in_sync().map(|member| &old.members[usize::from(member.0)].node);
            self.renewed |= in_sync.all(|node| states(&old, node) != states(next, node));
        }
        if result == Swapped::Stored {
            self.check_stored_snapshots(process, &old, next);
            self.check_stored_fill(&old, next);
            self.check_stored_edition(&old, next);
            self.note_stored(next);
            self.release_unreached(next);
        }
        self.check_regions();
        self.note(|| format!("store: {result:?} for {} by process {process}", next.number));
        if answer {
            let is_deaf = node.is_some_and(|node| self.store.deaf.contains(&node));
            let silent = is_deaf || self.store.silent_until > self.now;
            let result = if silent { Swapped::Unknown } else { result };
            if let Some(process) = self.processes.get_mut(&process) {
                process.seen = match &result {
                    Swapped::Stored => next.number,
                    Swapped::Conflict(read) => read.number,
                    Swapped::Unavailable | Swapped::Unknown => process.seen,
                };
            }
            let delay = self.random.delay(2_000);
            self.at(self.now + delay, Event::StoreAnswered { process, result });
        }
    }

    /// A machine gets the volume. If it has just booted, it may find whatever was written so far.
    pub fn greet(&mut self, machine: usize) {
        let next = self.next_value;
        self.lineage.iter_mut().for_each(|lineage| lineage.serve(machine, next));
    }

    /// The guest's requests that the writer before has not answered are done again.
    pub fn repeat_requests(&mut self, number: u64) {
        let now = self.now;
        let Some(process) = self.processes.get_mut(&number) else { return };
        for (channel, token, operation) in process.guest.repeat(now) {
            for (sector, value) in process.guest.written(channel, token) {
                self.history.write_began(sector, value, now);
            }
            process.writer.submit(Time(now), channel, token, operation);
        }
        self.drive_writer(number);
    }

    pub(super) fn guest_acts(&mut self, number: u64) {
        self.fill(number);
        let now = self.now;
        let shape = (self.scenario.sectors, self.scenario.channels);
        let Some(process) = self.processes.get_mut(&number) else { return };
        let begun = process.guest.act(shape.0, shape.1, &mut self.next_value, now);
        if let Some((channel, token, operation)) = begun {
            self.counts.operations += 1;
            if let (Some(lineage), Some(machine)) = (&mut self.lineage, process.machine) {
                process.guest.written(channel, token).iter().for_each(|&(_, value)| lineage.wrote(machine, value));
            }
            if number == self.guest_process {
                for (sector, value) in process.guest.written(channel, token) {
                    self.history.write_began(sector, value, now);
                }
            }
            process.writer.submit(Time(now), channel, token, operation);
            self.note(|| format!("guest {number}: {channel:?} {token} {operation:?}"));
            self.drive_writer(number);
        }
        let Some(process) = self.processes.get_mut(&number) else { return };
        let pause = process.guest.pause();
        self.at(now + pause, Event::GuestActs { process: number });
    }

    pub(super) fn complete(&mut self, number: u64, channel: ChannelId, token: u64, result: Result<(), i32>) {
        let now = self.now;
        let Some(process) = self.processes.get_mut(&number) else { return };
        let Some(request) = process.guest.complete(channel, token) else {
            return self.fail(format!("request {token} ended twice"));
        };
        if request.values.contains(&LACKING) && process.filling.ended.is_some_and(|ended| ended < request.began) {
            return self.fail(format!("process {number} has no origin, and finds a sector lacking: {request:?}"));
        }
        if result.is_err() {
            if request.is_fill() {
                self.fill_failed(number);
            }
            self.check_failed_read(number, &request);
            if request.began < now && self.random.chance(20) {
                // A failed write may be on the copies, and the guest may have read it. Then it must stay.
                let soon = now + self.random.below(300_000);
                self.follow_at(soon, Sequel::CopiesRestart);
            }
            return;
        }
        if number != self.guest_process && request.began >= self.guest_began && request.read.is_none() {
            // A flush that asks no copy vouches only for writes from before the replacement.
            if request.flush && request.began == now {
                return;
            }
            return self.fail(format!("process {number} has been replaced and changes something: {request:?}"));
        }
        if let (Some(lineage), Some(machine)) = (&self.lineage, process.machine)
            && let Some(value) =
                request.values.iter().find(|&&value| is_of_guest(value) && !lineage.may_read(machine, value))
        {
            let owner = lineage.writer_of(*value);
            return self.fail(format!("machine {machine} reads {value}, which machine {owner:?} has written"));
        }
        let view = process.writer.view();
        if request.read.is_none() && view.in_sync().count() < view.in_sync_min() {
            return self.fail(format!("acknowledged with too few copies in sync: {request:?}"));
        }
        if request.read.is_none() && number == self.guest_process {
            self.interlude = None;
        }
        if request.flush {
            self.flush_began = self.flush_began.max(request.began);
        }
        for (sector, value) in request.written {
            self.history.write_ended(sector, value, now);
        }
        // A replaced process may return old data for reads that began before the newer guest.
        let is_of_era = number == self.guest_process || request.began >= self.guest_began;
        if let Some((start, count)) = request.read.filter(|_| is_of_era) {
            if request.values.len() != count {
                return self.fail(format!("read {token} ended without its bytes"));
            }
            for (at, value) in request.values.into_iter().enumerate() {
                if is_rot(value) {
                    if !self.is_excused(value) {
                        return self.fail(format!("the guest reads what a disk has made up in sector {}", start + at));
                    }
                    self.counts.rot_read += 1;
                    continue;
                }
                let known = self.known(start + at, value);
                if let Err(error) = self.history.read(start + at, known, request.began, now) {
                    return self.fail(error);
                }
            }
        }
    }
}
