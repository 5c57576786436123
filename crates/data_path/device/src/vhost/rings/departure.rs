//! Leaves a [mark](crate::ring::volume_mark) with a guest whose rings stop, and finds the mark when such a guest arrives.

use virtio_queue::QueueT;

use super::{RingState, Rings};
use crate::ring::used_ring_bytes;
use crate::ring::volume_mark::{StoppedRing, VolumeMark};
use crate::vhost::waiting::has_left;
use device_layout::inflight_memory::InflightMemory;
use ownership::contract::{ClaimError, ContentVersion, Departure, GuestWrites};

impl Rings {
    /// Marks a ring that has just stopped, if that was the last one. The memory of rings that have stopped
    /// earlier may have another use by now.
    pub(super) fn mark_departure(&mut self, index: u16) {
        self.erase_departure(index);
        if self.rings.iter().any(|ring| ring.worker.is_some()) || self.check().is_err() {
            return;
        }
        let completed = self.completed(|ring| ring.has_run_since_rest);
        for ring in &mut self.rings {
            ring.has_run_since_rest = false;
        }
        let Some(claim) = self.last_claim else { return };
        let departure = self.disk.service().departure(claim);
        if matches!(departure.version, Some(ContentVersion::LastWrite(_))) || self.disk.service().is_known_durable() {
            self.clear_flush_record();
        }
        self.leave_mark(index, departure, completed);
    }

    pub(super) fn clear_flush_record(&self) {
        if let Some(record) = self.flush_record() {
            record.clear();
        }
    }

    /// Stops all rings because this process is about to end the connection, and marks one. The guest may be saved before it
    /// connects again.
    pub fn mark_disconnection(&mut self) {
        let running = (0..).zip(&self.rings).filter(|(_, ring)| ring.worker.is_some());
        let running: Vec<u16> = running.map(|(index, _)| index).collect();
        let Some((&index, others)) = running.split_first() else { return };
        if has_left(&self.front_end) {
            return;
        }
        self.halt_all();
        self.rest_if_stopped();
        others.iter().for_each(|other| self.erase_departure(*other));
        self.mark_departure(index);
    }

    /// Marks the ring of a resuming guest that is refused, so that a save and a restore do not get the guest the disk.
    pub(super) fn mark_refusal(&self, index: u16, error: &ClaimError) {
        let guest = self.guest();
        if !guest.goes_on || self.find_departure().is_some_and(|mark| mark.departure.version.is_some()) {
            return;
        }
        let inflight = self.inflight.as_ref();
        let version = match guest.last_claim {
            // Another guest may have written under the same claim, whose ticket is then still valid.
            _ if inflight.is_some_and(InflightMemory::is_late) => ContentVersion::VOID,
            _ if matches!(error, ClaimError::LostWrites) => ContentVersion::VOID,
            Some(claim) => ContentVersion::Claim(claim),
            None => return,
        };
        let volume = inflight.and_then(InflightMemory::last_volume).unwrap_or(self.disk.service().volume().id());
        let departure = Departure { volume, version: Some(version) };
        let completed = self.completed(|ring| ring.kick.is_some());
        self.leave_mark(index, departure, completed);
    }

    fn leave_mark(&self, index: u16, departure: Departure, completed: u16) {
        // Without the connection, the guest can reset its device, and give the ring's memory another use.
        if has_left(&self.front_end) {
            return;
        }
        let Some(ring) = self.stopped_ring(index) else { return };
        let has_unflushed_writes = self.flush_record().is_some_and(|record| record.writes() != GuestWrites::Flushed);
        if let Err(error) = ring.write_mark(VolumeMark { departure, completed, has_unflushed_writes }) {
            log::debug!("queue {index} gets no mark: {error}");
        }
        let addresses = self.rings[usize::from(index)].addresses;
        if let Some(log) = self.log.as_ref().filter(|_| self.is_logging)
            && let Some(used) = addresses.and_then(|addresses| addresses.in_log(&self.table))
        {
            log.mark(used, used_ring_bytes(&ring.queue));
        }
    }

    /// What the marks in the rings that are about to start say of the guest's departure from another process.
    pub(super) fn find_departure(&self) -> Option<VolumeMark> {
        let is_starting = |ring: &RingState| ring.kick.is_some();
        let completed = self.completed(is_starting);
        let marks = self.stopped_rings(is_starting).filter_map(|ring| ring.read_mark().ok()?);
        let mut mark = marks.min_by_key(|mark| mark.completed != completed)?;
        mark.departure.version.take_if(|_| mark.completed != completed);
        Some(mark)
    }

    /// Removes an earlier mark from a ring that has just stopped.
    ///
    /// A mark outlasts the start of its ring, until a request completes there. QEMU starts the rings of a paused VM when it connects
    /// again, and then saves that VM without stopping them.
    fn erase_departure(&self, index: u16) {
        if has_left(&self.front_end) {
            return;
        }
        if let Some(Err(error)) = self.stopped_ring(index).map(|ring| ring.erase_mark()) {
            log::debug!("queue {index} keeps its mark: {error}");
        }
    }

    /// The sum of the used indices of some rings.
    fn completed(&self, counts: impl Fn(&RingState) -> bool) -> u16 {
        self.stopped_rings(counts).map(|ring| ring.queue.next_used()).fold(0, u16::wrapping_add)
    }

    fn stopped_rings(&self, fits: impl Fn(&RingState) -> bool) -> impl Iterator<Item = StoppedRing<'_>> {
        let indexes = (0..).zip(&self.rings).filter(move |(_, ring)| fits(ring));
        indexes.filter_map(|(index, _)| self.stopped_ring(index))
    }

    fn stopped_ring(&self, index: u16) -> Option<StoppedRing<'_>> {
        let ring = &self.rings[usize::from(index)];
        let queue = ring.queue(index, ring.addresses?, &self.table).ok()?;
        Some(StoppedRing { queue, memory: self.table.memory()? })
    }
}
