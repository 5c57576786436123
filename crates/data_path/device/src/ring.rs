//! A split virtqueue (virtio 1.2 §2.7): the worker pops descriptor chains and pushes used elements. A batch of used
//! elements costs one update of the used ring's index, and at most one notification.
//!
//! An error means that the driver broke the ring itself. The worker then stops serving the queue.

pub mod volume_mark;

use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};

use virtio_bindings::virtio_ring::VRING_AVAIL_F_NO_INTERRUPT;
use virtio_queue::{DescriptorChain, Queue, QueueOwnedT, QueueT};
use vm_memory::{Address as _, Bytes, GuestAddress, GuestMemory as _, GuestRegionMmap, Permissions};

use super::GuestMemory;
use super::dirty_log::RingLog;
use super::inflight::{Inflight, UnknownVersion};
use block_io::segments::Segment;

/// A ring that cannot go on.
#[derive(Debug, thiserror::Error)]
pub enum RingError {
    #[error("the ring is broken: {0}")]
    Queue(#[from] virtio_queue::Error),
    #[error("the ring is broken: the available ring cannot be read")]
    Unreadable,
    #[error(transparent)]
    Inflight(#[from] UnknownVersion),
    #[error("the requests in flight cannot be read again: {0}")]
    Again(String),
}

/// A virtqueue in the memory of one guest.
pub struct Ring {
    queue: Queue,
    memory: Arc<GuestMemory>,
    /// Its descriptor table, available ring and used ring in this process's memory.
    parts: Vec<Segment>,
    /// Elements pushed that the driver cannot see yet.
    unpublished: u16,
    inflight: Option<Inflight>,
    /// Chains of an earlier process, which come before all others.
    again: Option<Again>,
    /// The log of what the device writes, during live migration.
    log: Option<RingLog>,
}

/// Chains that another process took and did not complete before it ended.
///
/// The driver may have reused their slots in the available ring. So their heads are written to an available ring in
/// this process's own memory, and popped from there.
struct Again {
    queue: Queue,
    memory: GuestMemory,
}

impl Ring {
    /// Creates a ring over a queue that is ready and valid in `memory`. The chains that `inflight` records are popped
    /// first. Fails if that record cannot be read.
    pub fn new(mut queue: Queue, memory: Arc<GuestMemory>, mut inflight: Option<Inflight>) -> Result<Self, RingError> {
        let heads = inflight.as_mut().map(|inflight| inflight.recover(queue.next_used())).transpose()?;
        let heads: Vec<u16> = heads.into_iter().flatten().filter(|&head| head < queue.size()).collect();
        let again = (!heads.is_empty()).then(|| Again::new(&queue, &memory, &heads)).transpose()?;
        if inflight.is_some() {
            // The chains in flight are known, so the first untaken chain follows them. The front end's index may be
            // wrong: Cloud Hypervisor sends the driver's index, which would skip requests made while no process served
            // the ring.
            queue.set_next_avail(queue.next_used().wrapping_add(heads.len() as u16));
        }
        let entries = usize::from(queue.size());
        let parts = [
            (queue.desc_table(), 16 * entries),
            (queue.avail_ring(), 6 + 2 * entries),
            (queue.used_ring(), used_ring_bytes(&queue) as usize),
        ];
        let parts = parts.into_iter().flat_map(|(address, len)| segments(&memory, address, len)).collect();
        Ok(Self { queue, memory, parts, unpublished: 0, inflight, again, log: None })
    }

    /// The same ring, with its writes marked in `log`.
    pub fn with_log(self, log: RingLog) -> Self {
        let logged = Self { log: Some(log), ..self };
        // A process that was killed may have written to the used ring last, and not marked it.
        logged.mark_used_ring();
        logged
    }

    /// The log of what the device writes, during live migration.
    pub fn log(&mut self) -> Option<&mut RingLog> {
        self.log.as_mut()
    }

    /// Whether memory of the ring itself has vanished, because the front end truncated the file behind it.
    pub fn is_lost(&self) -> bool {
        self.parts.iter().any(Segment::is_lost)
    }

    /// How many descriptors it has.
    pub fn size(&self) -> u16 {
        self.queue.size()
    }

    /// Passes the next available chain to `take`. If `take` returns None, the chain stays in the ring. `take` must
    /// accept the chains left over from an earlier process.
    pub fn pop<R>(
        &mut self,
        take: impl FnOnce(&GuestMemory, DescriptorChain<&GuestMemory>) -> Option<R>,
    ) -> Result<Option<R>, RingError> {
        let memory = &*self.memory;
        if let Some(again) = &mut self.again {
            if let Some(chain) = again.queue.iter(&again.memory)?.next() {
                // Pass the guest's memory alone: the chain's addresses must not reach this process's private available
                // ring.
                return Ok(take(memory, chain));
            }
            self.again = None;
        }
        if !self.has_available()? {
            return Ok(None);
        }
        // The iterator hides a failed read: it returns nothing although a chain is available.
        let chain = self.queue.iter(memory)?.next().ok_or(RingError::Unreadable)?;
        let head = chain.head_index();
        let taken = take(memory, chain);
        if taken.is_none() {
            self.queue.set_next_avail(self.queue.next_avail().wrapping_sub(1));
        } else if let Some(inflight) = &mut self.inflight {
            inflight.taken(head);
        }
        Ok(taken)
    }

    /// Puts a chain that was popped and not completed back into the available ring, as the next chain to be popped.
    /// Another process can pop it from there without knowing that it was put back.
    ///
    /// The slot before the next available chain is free for this. The driver may reuse only as many slots as chains
    /// were returned to it, which leaves one slot for each chain in flight.
    pub fn put_back(&mut self, head: u16) -> Result<(), RingError> {
        let next = self.queue.next_avail().wrapping_sub(1);
        let slot = u64::from(next % self.queue.size());
        let address = field(self.queue.avail_ring(), AVAILABLE_RING_OFFSET + AVAILABLE_ELEMENT_BYTES * slot)?;
        self.memory.store(head.to_le(), address, Ordering::Release).map_err(guest)?;
        if let Some(log) = &self.log {
            log.mark(&segments(&self.memory, address.0, AVAILABLE_ELEMENT_BYTES as usize));
        }
        // After a crash before this point the slot is ignored, and the in-flight record makes the next process redo the
        // chain.
        if let Some(inflight) = &mut self.inflight {
            inflight.put_back(head);
        }
        self.queue.set_next_avail(next);
        Ok(())
    }

    /// Whether the chains in flight are recorded for the next worker.
    pub fn records_chains(&self) -> bool {
        self.inflight.is_some()
    }

    /// Whether chains of an earlier process remain to be popped.
    pub fn has_left_over(&self) -> bool {
        self.left_over() > 0
    }

    /// How many chains of an earlier process remain to be popped.
    pub fn left_over(&self) -> u16 {
        let Some(again) = &self.again else { return 0 };
        let end = again.queue.avail_idx(&again.memory, Ordering::Relaxed);
        end.map_or(0, |end| end.0.wrapping_sub(again.queue.next_avail()))
    }

    /// Whether the driver has made chains available that were not popped.
    pub fn has_available(&self) -> Result<bool, RingError> {
        Ok(self.available()? > 0)
    }

    /// How many chains the driver has made available that were not popped. The driver can write any number.
    pub fn available(&self) -> Result<u16, RingError> {
        Ok(self.queue.avail_idx(&*self.memory, Ordering::Acquire)?.0.wrapping_sub(self.queue.next_avail()))
    }

    /// Puts a chain into the used ring, with `len` bytes written to its device-writable part. The driver sees it after
    /// the next [`publish`](Self::publish).
    pub fn push_used(&mut self, head: u16, len: u32) -> Result<(), RingError> {
        let next = self.queue.next_used();
        let slot = u64::from(next % self.queue.size());
        let element = [u32::from(head).to_le(), len.to_le()];
        self.memory
            .write_obj(element, self.used_field(USED_RING_OFFSET + slot * USED_ELEMENT_BYTES)?)
            .map_err(guest)?;
        if let Some(inflight) = &mut self.inflight {
            inflight.given_back(head);
        }
        self.queue.set_next_used(next.wrapping_add(1));
        self.unpublished += 1;
        Ok(())
    }

    /// Shows the driver all pushed elements, with one update of the used ring's index. Returns whether the driver wants
    /// a notification.
    pub fn publish(&mut self) -> Result<bool, RingError> {
        let count = std::mem::take(&mut self.unpublished);
        if count == 0 {
            return Ok(false);
        }
        let next = self.queue.next_used();
        self.memory.store(next.to_le(), self.used_field(INDEX_OFFSET)?, Ordering::Release).map_err(guest)?;
        self.mark_used_ring();
        if let Some(inflight) = &mut self.inflight {
            inflight.published(next);
        }
        // §2.7.7.2: the device writes the index and then reads whether the driver wants a notification. The driver
        // writes that setting and then reads the index. So at least one side sees the other's change.
        fence(Ordering::SeqCst);
        if self.queue.event_idx_enabled() {
            let offset = AVAILABLE_RING_OFFSET + AVAILABLE_ELEMENT_BYTES * u64::from(self.queue.size());
            let used_event = self.load_available(offset)?;
            // §2.7.7.2: whether the index has passed the event since the last update.
            return Ok(next.wrapping_sub(used_event).wrapping_sub(1) < count);
        }
        Ok(self.load_available(FLAGS_OFFSET)? & VRING_AVAIL_F_NO_INTERRUPT as u16 == 0)
    }

    /// Asks the driver to kick when it makes the next chain available. Returns whether one is available already.
    pub fn enable_kicks(&mut self) -> Result<bool, RingError> {
        let is_one_available = self.queue.enable_notification(&*self.memory)?;
        self.mark_used_ring();
        Ok(is_one_available)
    }

    /// Tells the driver that it need not kick for now.
    pub fn disable_kicks(&mut self) -> Result<(), RingError> {
        self.queue.disable_notification(&*self.memory)?;
        self.mark_used_ring();
        Ok(())
    }

    /// Whether a device has ever completed a chain in this ring. The index alone is zero again after 65,536 chains.
    pub fn was_used(&self) -> Result<bool, RingError> {
        let first_element: [u32; 2] = self.memory.read_obj(self.used_field(USED_RING_OFFSET)?).map_err(guest)?;
        Ok(self.queue.next_used() != 0 || first_element != [0, 0])
    }

    /// Whether a device has noted in this ring that the guest has chosen write through. The mark is in guest memory, so
    /// it moves with the guest when that is migrated, or saved and restored.
    pub fn is_marked_write_through(&self) -> Result<bool, RingError> {
        let value: u16 = self.memory.load(self.spare_field()?, Ordering::Relaxed).map_err(guest)?;
        Ok(u16::from_le(value) == WRITE_THROUGH_MARK)
    }

    /// Sets or removes the write-through mark. The ring of a guest that never chooses write through is not touched.
    pub fn mark_write_through(&self, is_write_through: bool) -> Result<(), RingError> {
        if self.is_marked_write_through()? != is_write_through {
            let value = if is_write_through { WRITE_THROUGH_MARK } else { 0 };
            self.memory.store(value.to_le(), self.spare_field()?, Ordering::Relaxed).map_err(guest)?;
            self.mark_used_ring();
        }
        Ok(())
    }

    /// The field of the used ring that the driver has to ignore (§2.7.10.1): `flags` with EVENT_IDX, otherwise
    /// `avail_event`.
    fn spare_field(&self) -> Result<GuestAddress, RingError> {
        if self.queue.event_idx_enabled() {
            self.used_field(FLAGS_OFFSET)
        } else {
            self.used_field(USED_RING_OFFSET + USED_ELEMENT_BYTES * u64::from(self.queue.size()))
        }
    }

    /// The queue with its present indices.
    pub fn into_queue(self) -> Queue {
        self.queue
    }

    fn mark_used_ring(&self) {
        if let Some(log) = &self.log {
            log.mark_used_ring(used_ring_bytes(&self.queue));
        }
    }

    fn used_field(&self, offset: u64) -> Result<GuestAddress, RingError> {
        field(self.queue.used_ring(), offset)
    }

    fn load_available(&self, offset: u64) -> Result<u16, RingError> {
        let address = field(self.queue.avail_ring(), offset)?;
        Ok(u16::from_le(self.memory.load(address, Ordering::Relaxed).map_err(guest)?))
    }
}

impl Again {
    fn new(queue: &Queue, memory: &GuestMemory, heads: &[u16]) -> Result<Again, RingError> {
        let region = GuestRegionMmap::from_range(GuestAddress(AGAIN_ADDRESS), AGAIN_BYTES, None).map_err(again)?;
        let memory = memory.insert_region(Arc::new(region)).map_err(again)?;
        for (place, head) in (0u64..).zip(heads) {
            let address = AGAIN_ADDRESS + AVAILABLE_RING_OFFSET + place * AVAILABLE_ELEMENT_BYTES;
            memory.write_obj(head.to_le(), GuestAddress(address)).map_err(guest)?;
        }
        memory.write_obj((heads.len() as u16).to_le(), GuestAddress(AGAIN_ADDRESS + INDEX_OFFSET)).map_err(guest)?;
        let mut other = Queue::new(queue.max_size())?;
        other.try_set_size(queue.size())?;
        other.try_set_desc_table_address(GuestAddress(queue.desc_table()))?;
        other.try_set_avail_ring_address(GuestAddress(AGAIN_ADDRESS))?;
        other.set_ready(true);
        Ok(Again { queue: other, memory })
    }
}

fn again(error: impl std::error::Error) -> RingError {
    RingError::Again(error.to_string())
}

/// The host addresses of a range of guest memory, up to its first unmapped byte.
fn segments(memory: &GuestMemory, address: u64, len: usize) -> Vec<Segment> {
    let slices = memory.get_slices(GuestAddress(address), len, Permissions::ReadWrite);
    let slices = slices.into_iter().flatten().map_while(Result::ok);
    slices.map(|slice| Segment::new(slice.ptr_guard_mut().as_ptr(), slice.len())).collect()
}

fn field(ring: u64, offset: u64) -> Result<GuestAddress, RingError> {
    GuestAddress(ring).checked_add(offset).ok_or(RingError::Queue(virtio_queue::Error::AddressOverflow))
}

fn guest(error: vm_memory::GuestMemoryError) -> RingError {
    RingError::Queue(virtio_queue::Error::GuestMemory(error))
}

/// Flags, index, elements and `avail_event`.
pub(crate) fn used_ring_bytes(queue: &Queue) -> u64 {
    USED_RING_OFFSET + USED_ELEMENT_BYTES * u64::from(queue.size()) + 2
}

// §2.7.6 and §2.7.8: both rings begin with flags and index, 16 bits each.
const FLAGS_OFFSET: u64 = 0;
const INDEX_OFFSET: u64 = 2;
const AVAILABLE_RING_OFFSET: u64 = 4;
const AVAILABLE_ELEMENT_BYTES: u64 = 2;
const USED_RING_OFFSET: u64 = 4;
const USED_ELEMENT_BYTES: u64 = 8;
/// The write-through mark: "TW" in memory. Later releases read it, too. Its lowest bit is clear, because that bit is
/// VIRTQ_USED_F_NO_NOTIFY in `flags`.
const WRITE_THROUGH_MARK: u16 = 0x5754;
/// A guest physical address at which no guest has memory.
const AGAIN_ADDRESS: u64 = 1 << 62;
/// Holds the available ring of the largest queue.
const AGAIN_BYTES: usize = 4096;

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::dirty_log;

    const DESCRIPTORS: u64 = 0;
    const AVAILABLE: u64 = 0x1000;
    const USED: u64 = 0x2000;
    const SIZE: u16 = 8;
    const NO_INTERRUPT: u16 = VRING_AVAIL_F_NO_INTERRUPT as u16;

    /// A ring whose next used element is number `next_used`.
    fn ring(event_idx: bool, next_used: u16) -> Ring {
        let memory = GuestMemory::from_ranges(&[(GuestAddress(0), 0x4000)]).unwrap();
        let mut queue = Queue::new(SIZE).unwrap();
        queue.try_set_desc_table_address(GuestAddress(DESCRIPTORS)).unwrap();
        queue.try_set_avail_ring_address(GuestAddress(AVAILABLE)).unwrap();
        queue.try_set_used_ring_address(GuestAddress(USED)).unwrap();
        queue.set_event_idx(event_idx);
        queue.set_next_used(next_used);
        queue.set_ready(true);
        Ring::new(queue, Arc::new(memory), None).unwrap()
    }

    fn used_index(ring: &Ring) -> u16 {
        ring.memory.read_obj(GuestAddress(USED + INDEX_OFFSET)).unwrap()
    }

    fn set_available(ring: &Ring, offset: u64, value: u16) {
        ring.memory.write_obj(value, GuestAddress(AVAILABLE + offset)).unwrap();
    }

    #[test]
    fn publish_shows_a_batch_at_once_and_wraps_around() {
        let mut ring = ring(false, u16::MAX - 1);
        for head in 0..4 {
            ring.push_used(head, u32::from(head) * 100).unwrap();
        }
        assert_eq!(used_index(&ring), 0, "nothing is published");
        assert!(ring.publish().unwrap());
        assert_eq!(used_index(&ring), 2);
        for (head, slot) in [(0u32, 6), (1, 7), (2, 0), (3, 1)] {
            let address = GuestAddress(USED + USED_RING_OFFSET + slot * USED_ELEMENT_BYTES);
            assert_eq!(ring.memory.read_obj::<[u32; 2]>(address).unwrap(), [head, head * 100]);
        }
        assert!(!ring.publish().unwrap(), "there is nothing more");
    }

    #[test]
    fn chains_that_are_put_back_come_next_and_in_order() {
        let (file, log) = dirty_log::tests::log();
        // The driver has used its slots up: those of the two that go back are at its end and at its beginning.
        let ring = ring(false, u16::MAX - 2);
        let mut ring = Ring { log: Some(RingLog::new(Arc::new(log), ring.memory.clone(), USED)), ..ring };
        ring.queue.set_next_avail(u16::MAX - 2);
        for (slot, head) in [(5, 6), (6, 3), (7, 2), (0, 4)] {
            set_available(&ring, AVAILABLE_RING_OFFSET + slot * AVAILABLE_ELEMENT_BYTES, head);
        }
        set_available(&ring, INDEX_OFFSET, 1);
        let pop = |ring: &mut Ring| ring.pop(|_, chain| Some(chain.head_index())).unwrap();
        assert_eq!([(); 4].map(|()| pop(&mut ring)), [6, 3, 2, 4].map(Some));
        for head in [3, 4] {
            ring.push_used(head, 0).unwrap();
        }
        ring.publish().unwrap();
        for head in [2, 6] {
            ring.put_back(head).unwrap();
        }
        assert_eq!(dirty_log::tests::marked(&file), [AVAILABLE / 4096, USED / 4096]);
        assert_eq!(ring.queue.next_avail(), used_index(&ring), "something is in flight");
        assert_eq!([(); 3].map(|()| pop(&mut ring)), [Some(6), Some(2), None]);
    }

    #[test]
    fn every_write_to_the_used_ring_is_logged() {
        for event_idx in [false, true] {
            let (file, log) = dirty_log::tests::log();
            let ring = ring(event_idx, 0);
            let log = RingLog::new(Arc::new(log), ring.memory.clone(), USED);
            let mut ring = ring.with_log(log);
            let writes: [fn(&mut Ring); 4] = [
                |_| {},
                |ring| {
                    ring.push_used(0, 1).unwrap();
                    ring.publish().unwrap();
                },
                |ring| assert!(!ring.enable_kicks().unwrap()),
                |ring| ring.disable_kicks().unwrap(),
            ];
            for (index, write) in writes.into_iter().enumerate() {
                write(&mut ring);
                assert_eq!(dirty_log::tests::marked(&file), [USED / 4096], "write {index}");
                file.write_all_at(&[0], 0).unwrap();
            }
        }
    }

    #[test]
    fn no_interrupt_flag_suppresses_notifications() {
        let mut ring = ring(false, 0);
        set_available(&ring, FLAGS_OFFSET, NO_INTERRUPT);
        ring.push_used(0, 1).unwrap();
        assert!(!ring.publish().unwrap());
        assert_eq!(used_index(&ring), 1);
    }

    #[test]
    fn event_idx_notifies_only_when_the_event_is_passed() {
        for (next_used, event, batch, expected) in [
            (0, 0, 1, true),
            (0, 1, 1, false),
            (0, 1, 2, true),
            (5, 4, 3, false),
            (5, 7, 3, true),
            (5, 8, 3, false),
            (u16::MAX, 0, 1, false),
            (u16::MAX, 0, 2, true),
            (u16::MAX, u16::MAX, 2, true),
        ] {
            let mut ring = ring(true, next_used);
            set_available(&ring, AVAILABLE_RING_OFFSET + u64::from(SIZE) * AVAILABLE_ELEMENT_BYTES, event);
            // The device ignores this flag when the event index is in use.
            set_available(&ring, FLAGS_OFFSET, NO_INTERRUPT);
            for head in 0..batch {
                ring.push_used(head, 0).unwrap();
            }
            assert_eq!(ring.publish().unwrap(), expected, "{next_used} {event} {batch}");
        }
    }
}
