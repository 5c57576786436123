//! Copies, the processes that have them open, and their disks.

use std::collections::BTreeMap;

use model::{Checkpoint, Incarnation, Layer, View, ViewNumber};
use replication::message::{HashFunction, Reply, Request};
use replication::region::{RegionIndex, Row};
use replication::replica::{self, Applied, ConnectionId, FlightId, PersistFailure, Refusal, Replica};
use uuid::Uuid;

use super::checksums::Crash;
use super::connections::Message;
use super::{Event, SECTOR_BYTES, World};
use crate::disk::{DriveFault, LOST, Unflushed, Value, digest, is_zeros};

/// A process that has a copy open.
pub(super) struct Holder {
    pub(super) replica: Replica,
    /// The writer's process, or `None` for the daemon of the node.
    pub(super) process: Option<u64>,
    pub(super) number: u64,
    /// When the last message of the present session came.
    pub(super) heard: u64,
    /// Operations that are with the disk.
    pub(super) flights: BTreeMap<FlightId, Flight>,
    /// The values of writes that have not begun, and of reads that have ended.
    pub(super) payloads: BTreeMap<(ConnectionId, u64), Vec<Value>>,
}

pub(super) struct Flight {
    pub(super) connection: ConnectionId,
    pub(super) id: u64,
    /// The writer has the answer already.
    pub(super) answered: bool,
    pub(super) request: Request,
    pub(super) values: Vec<Value>,
    pub(super) write: Option<u64>,
    pub(super) unflushed: Option<Unflushed>,
}

impl World {
    pub(super) fn hello_came(&mut self, id: ConnectionId, node: usize) {
        let connection = &self.connections[&id];
        let (process, hello, local) = (connection.process, connection.hello.clone(), connection.local);
        let held_by = self.nodes[node].holder.as_ref().map(|holder| holder.process);
        let failed = self.nodes[node].holder.as_ref().is_some_and(|holder| holder.replica.has_failed());
        if self.nodes[node].disk.is_none() {
            return self.send(id, true, Message::Closed);
        }
        if local {
            if failed {
                self.release_copy(node, false);
                self.open_copy(node, Some(process));
            } else if held_by != Some(Some(process)) {
                return self.send(id, true, Message::Closed);
            }
        } else {
            if !self.nodes[node].daemon {
                return self.send(id, true, Message::Closed);
            }
            if let Some(Some(other)) = held_by {
                let accepted = self.nodes[node].disk.as_ref().and_then(|disk| disk.accepted.as_ref());
                let accepted = accepted.map_or(ViewNumber::NONE, |view| view.number);
                if hello.view < accepted {
                    return self.send(id, true, Message::Refused(Refusal::Superseded(accepted)));
                }
                if hello.view > accepted {
                    self.note(|| format!("node {node} fences its process {other}"));
                    self.kill_process(other);
                    self.attach_if_nobody();
                    self.open_copy(node, None);
                } else {
                    return self.send(id, true, Message::Closed);
                }
            } else if held_by.is_none() || failed {
                self.release_copy(node, false);
                self.open_copy(node, None);
            }
        }
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.at_replica = true;
        }
        if let Some(holder) = &mut self.nodes[node].holder {
            holder.replica.hello(id, &hello);
            if self.scenario.keeps_regions_open {
                holder.replica.keep_regions_open(id, self.scenario.settings.open_limit);
            }
        }
        self.drive_holder(node);
    }

    pub fn attach_if_nobody(&mut self) {
        if self.processes.is_empty() {
            let delay = self.random.below(2_000_000);
            self.attach_at(self.now + delay);
        }
    }

    /// Closes a copy for another process of the node, which goes on in the incarnation if everything is on the disk.
    pub(super) fn give_copy_up(&mut self, node: usize) -> Option<Incarnation> {
        let is_told = self.scenario.inheriting.as_mut().is_some_and(|random| random.chance(80));
        let has_failed = self.has_failed(node);
        let incarnation = self.nodes[node].holder.as_ref().map(|holder| holder.replica.incarnation());
        let is_doomed = self.nodes[node].disk.as_ref().is_none_or(|disk| disk.doomed);
        self.release_copy(node, false);
        let disk = self.nodes[node].disk.as_mut().filter(|_| is_told && !has_failed && !is_doomed)?;
        let all = disk.unflushed();
        disk.flushed(&all);
        incarnation
    }

    pub(super) fn open_copy(&mut self, node: usize, process: Option<u64>) {
        self.open_copy_in(node, process, None);
    }

    pub(super) fn open_copy_in(&mut self, node: usize, process: Option<u64>, incarnation: Option<Incarnation>) {
        let regions = self.regions();
        let new = Incarnation(Uuid::from_u128(u128::from(self.random.next())));
        let incarnation = incarnation.unwrap_or(new);
        let entry = &mut self.nodes[node];
        let Some(disk) = &entry.disk else { return };
        entry.holders += 1;
        entry.opened = self.now;
        let mut replica =
            Replica::new(regions, incarnation, disk.accepted.as_ref(), disk.rows.clone(), disk.checkpoint);
        replica.set_last_flush(disk.last_flush);
        if process.is_none() {
            replica.write_behind(self.scenario.write_behind);
        }
        entry.holder = Some(Holder {
            replica,
            process,
            number: entry.holders,
            heard: self.now,
            flights: BTreeMap::new(),
            payloads: BTreeMap::new(),
        });
    }

    /// Closes a copy. Operations in flight end, or are cut short if the process was killed.
    pub fn release_copy(&mut self, node: usize, killed: bool) {
        let Some(holder) = self.nodes[node].holder.take() else { return };
        let entry = &mut self.nodes[node];
        if let Some(disk) = &entry.disk {
            let named = model::MemberState::InSync(holder.replica.incarnation());
            if disk.accepted.iter().flat_map(|view| &view.members).any(|member| member.state == named) {
                entry.has_kept_cache = holder.process.is_some();
            }
            entry.has_kept_cache &= !disk.doomed && !holder.replica.has_failed();
        }
        if killed && holder.flights.values().any(|flight| flight.answered) {
            self.lost_cache = Some(self.now);
        }
        for flight in holder.flights.into_values() {
            let Some(disk) = &mut self.nodes[node].disk else { continue };
            if let Some(write) = flight.write {
                if killed {
                    disk.tear_write(write, &flight.values, &mut self.random);
                } else {
                    disk.end_write(write, &flight.values);
                }
            }
        }
        if let Some(disk) = &mut self.nodes[node].disk
            && std::mem::replace(&mut disk.doomed, false)
        {
            disk.lose_cache(&mut self.random);
            self.crash_checksums(node, Crash::PowerCut);
        }
        if killed {
            self.crash_checksums(node, Crash::Kill);
        }
        let served: Vec<ConnectionId> = self
            .connections
            .iter()
            .filter(|(_, connection)| connection.node == node && connection.at_replica)
            .map(|(&id, _)| id)
            .collect();
        for id in served {
            self.close_at_replica(id);
        }
    }

    /// Whether a copy has failed, and answers nothing more in this incarnation.
    pub fn has_failed(&self, node: usize) -> bool {
        self.nodes[node].holder.as_ref().is_some_and(|holder| holder.replica.has_failed())
    }

    pub(super) fn holder(&mut self, node: usize, number: u64) -> Option<&mut Holder> {
        self.nodes[node].holder.as_mut().filter(|holder| holder.number == number)
    }

    pub(super) fn drive_holder(&mut self, node: usize) {
        while let Some(holder) = &mut self.nodes[node].holder {
            let number = holder.number;
            let actions = holder.replica.take_actions();
            if actions.is_empty() {
                return;
            }
            for action in actions {
                self.do_for_holder(node, number, action);
            }
        }
    }

    pub(super) fn do_for_holder(&mut self, node: usize, number: u64, action: replica::ReplicaAction) {
        match action {
            replica::ReplicaAction::Welcome(connection, welcome) => {
                self.send(connection, true, Message::Welcome(welcome))
            }
            replica::ReplicaAction::Refuse(connection, refusal) => {
                self.note(|| format!("node {node} refuses {connection:?}: {refusal}"));
                if let Refusal::Protocol(what) = refusal {
                    self.fail(format!("a writer breaks the protocol: {what}"));
                }
                self.send(connection, true, Message::Refused(refusal));
                self.close_at_replica(connection);
            }
            replica::ReplicaAction::Reply { connection, id, reply } => {
                if let Some(holder) = self.holder(node, number) {
                    let flights = &mut holder.flights.values_mut();
                    let of_it = |flight: &&mut Flight| {
                        (flight.connection, flight.id, flight.answered) == (connection, id, false)
                    };
                    flights.find(of_it).into_iter().for_each(|flight| flight.answered = true);
                }
                let values = match (&reply, self.holder(node, number)) {
                    (Reply::Data | Reply::Zeros, Some(holder)) => {
                        holder.payloads.remove(&(connection, id)).unwrap_or_default()
                    }
                    _ => Vec::new(),
                };
                self.send(connection, true, Message::Reply { id, reply, values });
            }
            replica::ReplicaAction::Forget { connection, id } => {
                if let Some(holder) = self.holder(node, number) {
                    holder.payloads.remove(&(connection, id));
                }
            }
            replica::ReplicaAction::NoteFlush(flush) => {
                let Some(disk) = &mut self.nodes[node].disk else { return };
                disk.last_flush = flush;
                if flush.count.is_multiple_of(WRITTEN_BACK_FLUSHES + node as u64) {
                    disk.durable_last_flush = flush;
                }
            }
            replica::ReplicaAction::Persist { rows, checkpoint, view } => {
                let delay = self.disk_delay(node);
                self.note(|| format!("  node {node}: rows {rows:?}"));
                self.at(self.now + delay, Event::Persisted { node, holder: number, rows, checkpoint, view });
            }
            replica::ReplicaAction::Apply { connection, id, flight, request } => {
                self.apply(node, number, (connection, id), flight, request);
            }
        }
    }

    fn apply(&mut self, node: usize, number: u64, key: (ConnectionId, u64), id: FlightId, request: Request) {
        let delay = self.disk_delay(node);
        let entry = &mut self.nodes[node];
        let (Some(holder), Some(disk)) = (&mut entry.holder, &mut entry.disk) else { return };
        let mut flight = Flight {
            connection: key.0,
            id: key.1,
            answered: false,
            request: request.clone(),
            values: Vec::new(),
            write: None,
            unflushed: None,
        };
        let sector = |bytes: u64| (bytes / SECTOR_BYTES) as usize;
        match request {
            Request::Write { offset, len, layer, .. } => {
                flight.values = holder.payloads.remove(&key).unwrap_or_default();
                flight.write = Some(disk.begin_write(layer, sector(offset), sector(len.into())));
            }
            Request::Zero { offset, len, layer, .. } => {
                flight.values = holder.payloads.remove(&key).unwrap_or_default();
                flight.write = Some(disk.begin_write(layer, sector(offset), sector(len)));
            }
            Request::Lose { offset, layer, .. } => {
                flight.values = vec![LOST];
                flight.write = Some(disk.begin_write(layer, sector(offset), 1));
            }
            Request::Flush => flight.unflushed = Some(disk.unflushed()),
            _ => {}
        }
        holder.flights.insert(id, flight);
        self.at(self.now + delay, Event::DiskDone { node, holder: number, flight: id });
    }

    pub(super) fn disk_done(&mut self, node: usize, number: u64, id: FlightId) {
        let fault = self.drive_fault(node);
        if fault == Some(DriveFault::Hanging) {
            return;
        }
        let is_dead = fault == Some(DriveFault::Dead);
        let now = self.now;
        let has_checksums = self.has_checksums();
        let Some(holder) = self.nodes[node].holder.as_mut().filter(|holder| holder.number == number) else { return };
        let Some(flight) = holder.flights.remove(&id) else { return };
        let Some(disk) = &mut self.nodes[node].disk else { return };
        let sector = |bytes: u64| (bytes / SECTOR_BYTES) as usize;
        let mut result = Ok(Applied::Done);
        match flight.request {
            Request::Read { .. } | Request::Digest { .. } if fault.is_some() => result = Err(5),
            Request::Write { offset, durable, layer, .. } | Request::Zero { offset, durable, layer, .. } => {
                let write = flight.write.expect("a write has begun");
                let (start, layer) = (sector(offset), layer.unwrap_or(disk.top()));
                let is_full = disk.is_full_for(layer, start, flight.values.len(), now);
                self.counts.writes_without_room += u64::from(is_full);
                if std::mem::replace(&mut disk.fail_write, false) || is_full || is_dead {
                    disk.tear_write(write, &flight.values, &mut self.random);
                    if flight.answered {
                        self.lost_cache = Some(now);
                    }
                    result = Err(if is_full { ENOSPC } else { 5 });
                } else {
                    disk.end_write(write, &flight.values);
                    disk.layer_mut(layer).regain(start, flight.values.len(), now);
                    if durable {
                        disk.layer_mut(layer).make_durable(start, flight.values.len());
                    }
                }
            }
            Request::Flush => {
                if std::mem::replace(&mut disk.fail_flush, false) || is_dead {
                    disk.doom();
                    self.lost_cache = Some(now);
                    result = Err(5);
                } else if let Some(unflushed) = &flight.unflushed {
                    disk.flushed(unflushed);
                }
            }
            Request::Read { offset, len, layer, .. } => {
                let (start, count) = (sector(offset), sector(len.into()));
                let values = disk.read(layer, start, count).unwrap_or_default();
                // Above the lowest layer a zeroing leaves a pattern that hides what is below.
                let is_upper = layer.is_some_and(|layer| layer != Layer::LOWEST);
                if values.is_empty() {
                    result = Err(disk.error_of(layer, start, count));
                } else if values.iter().all(|&value| value == 0 || is_zeros(value) && !is_upper) {
                    result = Ok(Applied::Zeros);
                }
                if let Some(holder) = &mut self.nodes[node].holder {
                    holder.payloads.insert((flight.connection, flight.id), values);
                }
            }
            Request::Lose { .. } => disk.end_write(flight.write.expect("a write has begun"), &flight.values),
            Request::Digest { offset, len, layer, .. } | Request::Save { offset, len, layer } => {
                let (start, count) = (sector(offset), sector(len.into()));
                let sectors = &disk.layers[&layer.unwrap_or(Layer::LOWEST)];
                let mut digest = digest(&sectors.read(start, count));
                if let Request::Digest { hash: HashFunction::Blake3, .. } = flight.request {
                    digest[0] = !digest[0];
                }
                result = match () {
                    () if sectors.is_damaged(start, count) => Err(5),
                    () if sectors.is_readable(start, count) => Ok(Applied::Digest(digest)),
                    () => Ok(Applied::Unproven { digest, is_recent: sectors.is_recent(start, count) }),
                };
            }
            Request::Extents { offset, len } => {
                // A copy may stop looking anywhere.
                let count = if self.random.chance(50) {
                    len / SECTOR_BYTES
                } else {
                    self.random.between(1, len / SECTOR_BYTES)
                };
                result = Ok(Applied::Extents(disk.extents(sector(offset), count as usize)));
            }
            Request::Recall { offset, layer, .. } => {
                let sectors = &disk.layers[&layer.unwrap_or(Layer::LOWEST)];
                let has_kept_sum = has_checksums && sectors.is_damaged(sector(offset), 1);
                let meant =
                    if has_kept_sum { sectors.kept(sector(offset)) } else { Some(sectors.value(sector(offset))) };
                result = meant.map(|value| Applied::Digest(digest(&[value]))).ok_or(5);
            }
            Request::Prove { offset, len, layer } => {
                disk.layer_mut(layer.unwrap_or(Layer::LOWEST)).prove(sector(offset), sector(len.into()));
            }
            _ => {}
        }
        if let Request::Write { offset, .. } | Request::Zero { offset, .. } = flight.request {
            let regions = self.regions();
            for region in regions.touched(offset, flight.values.len() as u64 * SECTOR_BYTES) {
                self.check_region(region);
            }
            if matches!(flight.request, Request::Write { layer: None, .. } | Request::Zero { layer: None, .. }) {
                self.check_layer_of_write(node, sector(offset), &flight.values);
            }
            let end = sector(offset) + flight.values.len();
            self.read_snapshots(node, sector(offset)..end);
        }
        if let Some(holder) = &mut self.nodes[node].holder {
            holder.replica.applied(id, result);
        }
        self.drive_holder(node);
    }

    /// What a replica has asked to persist is on the disk, unless that is full.
    pub(super) fn persisted(
        &mut self,
        (node, number): (usize, u64),
        rows: &[(RegionIndex, Row)],
        checkpoint: Option<Checkpoint>,
        view: Option<&View>,
    ) {
        let fault = self.drive_fault(node);
        let Some(holder) = self.holder(node, number) else { return };
        match fault {
            Some(DriveFault::Hanging) => return,
            Some(DriveFault::Dead) => {
                holder.replica.not_persisted(PersistFailure::Final(5));
                return self.drive_holder(node);
            }
            Some(DriveFault::Unreadable) | None => {}
        }
        if let Some(view) = view {
            self.check_dropped_origin(node, view);
        }
        let Some(disk) = &mut self.nodes[node].disk else { return };
        let is_full = view.is_some_and(|view| disk.is_full_for_view(view, self.now));
        if is_full {
            self.counts.layers_without_room += 1;
        } else {
            disk.persist(rows, checkpoint, view);
            for (region, _) in rows.iter().filter(|(_, row)| !row.intent) {
                self.check_region(*region);
            }
            if view.is_some() || checkpoint.is_some() {
                self.read_snapshots(node, 0..self.scenario.sectors);
            }
        }
        if let Some(holder) = self.holder(node, number) {
            match is_full {
                true => holder.replica.not_persisted(PersistFailure::Refused(ENOSPC)),
                false => holder.replica.persisted(),
            }
        }
        self.drive_holder(node);
    }

    fn drive_fault(&self, node: usize) -> Option<DriveFault> {
        self.nodes[node].disk.as_ref()?.fault
    }

    pub(super) fn disk_delay(&mut self, node: usize) -> u64 {
        let slow = self.nodes[node].disk.as_ref().is_some_and(|disk| disk.slow_until > self.now);
        let typical = if slow { self.scenario.disk_us * 300 } else { self.scenario.disk_us };
        self.random.delay(typical)
    }

    /// A node loses power, and its disk loses its cache.
    pub fn power_off(&mut self, node: usize) {
        self.note(|| format!("node {node} loses power"));
        self.counts.power_losses += 1;
        self.nodes[node].powered = false;
        self.nodes[node].daemon = false;
        // This comes before the guest dies, which decides what may be lost.
        if self.nodes[node].disk.is_some() {
            self.lost_cache = Some(self.now);
        }
        let mine: Vec<u64> =
            self.processes.iter().filter(|(_, process)| process.node == node).map(|(&number, _)| number).collect();
        for process in mine {
            self.kill_process(process);
        }
        self.release_copy(node, true);
        self.nodes[node].has_kept_cache = false;
        if let Some(disk) = &mut self.nodes[node].disk {
            disk.lose_cache(&mut self.random);
            disk.last_flush = disk.durable_last_flush;
        }
        self.crash_checksums(node, Crash::PowerCut);
        self.check_regions();
        self.read_snapshots(node, 0..self.scenario.sectors);
    }

    pub fn stop_daemon(&mut self, node: usize) {
        self.note(|| format!("the replica of node {node} is killed"));
        self.nodes[node].daemon = false;
        if self.nodes[node].holder.as_ref().is_some_and(|holder| holder.process.is_none()) {
            self.release_copy(node, true);
        }
    }
}

const ENOSPC: i32 = 28;
/// About every so many flushes, the kernel writes the note of the last one to the drive.
const WRITTEN_BACK_FLUSHES: u64 = 3;
