//! The driver's side of a split virtqueue with block requests (virtio 1.2, 2.7 and 5.2), on a little-endian host.
//!
//! Each **slot** has a buffer and three descriptors, and holds one request at a time. Like a guest's driver, this one kicks
//! only if the device asks for that, and sleeps until the device notifies it.

use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::atomic::{AtomicU16, Ordering, fence};

use rustix::event::{PollFd, PollFlags, Timespec};
use vhost::vhost_user::{Frontend, VhostUserFrontend};
use vhost::{VhostBackend, VringConfigData};
use virtio_bindings::virtio_blk::{VIRTIO_BLK_S_OK, VIRTIO_BLK_T_FLUSH, VIRTIO_BLK_T_IN, VIRTIO_BLK_T_OUT};
use virtio_bindings::virtio_ring::{VRING_DESC_F_NEXT, VRING_DESC_F_WRITE, VRING_USED_F_NO_NOTIFY, vring_desc};
use vmm_sys_util::eventfd::{EFD_CLOEXEC, EFD_NONBLOCK, EventFd};

use super::Outcome;
use super::guest_memory::{Buffer, GuestMemory};
use super::random::Random;
use super::workload::Workload;

/// A queue and its slots. The numbers of type `usize` are addresses in the guest's memory.
pub struct Virtqueue {
    /// The buffer of each slot.
    pub buffers: Vec<Buffer>,
    descriptors: usize,
    available: usize,
    used: usize,
    headers: usize,
    next_available: u16,
    /// The index of the available ring that the device was shown last.
    published: u16,
    next_used: u16,
    has_event_index: bool,
    kick: EventFd,
    call: EventFd,
}

/// A block request. A read or write moves the whole buffer of its slot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Request {
    Read { offset: u64 },
    Write { offset: u64 },
    Flush,
}

/// The header of a request, followed by its status.
#[repr(C)]
struct Header {
    kind: u32,
    reserved: u32,
    sector: u64,
    status: u8,
}

impl Virtqueue {
    pub fn bytes_needed(workload: &Workload) -> usize {
        4 * AREA_BYTES + workload.depth * workload.bytes.next_multiple_of(4096)
    }

    /// A queue with a slot for each request that the workload has in flight. `memory` has to outlive the queue.
    pub fn new(memory: &mut GuestMemory, workload: &Workload, has_event_index: bool) -> Outcome<Virtqueue> {
        assert!(SLOT_DESCRIPTORS * workload.depth <= usize::from(SIZE), "the workload is too deep");
        let mut random = Random::new(1);
        let mut buffers = Vec::new();
        for _ in 0..workload.depth {
            let mut buffer = Buffer { start: memory.allocate(workload.bytes), bytes: workload.bytes };
            buffer.fill(&mut random);
            buffers.push(buffer);
        }
        Ok(Virtqueue {
            buffers,
            descriptors: memory.allocate(AREA_BYTES),
            available: memory.allocate(AREA_BYTES),
            used: memory.allocate(AREA_BYTES),
            headers: memory.allocate(AREA_BYTES),
            next_available: 0,
            published: 0,
            next_used: 0,
            has_event_index,
            kick: EventFd::new(EFD_NONBLOCK | EFD_CLOEXEC)?,
            call: EventFd::new(EFD_NONBLOCK | EFD_CLOEXEC)?,
        })
    }

    /// Gives the queue to the back end.
    pub fn start(&self, connection: &mut Frontend, index: usize) -> vhost::Result<()> {
        let addresses = VringConfigData {
            queue_max_size: SIZE,
            queue_size: SIZE,
            flags: 0,
            desc_table_addr: self.descriptors as u64,
            used_ring_addr: self.used as u64,
            avail_ring_addr: self.available as u64,
            log_addr: None,
        };
        connection.set_vring_num(index, SIZE)?;
        connection.set_vring_base(index, 0)?;
        connection.set_vring_addr(index, &addresses)?;
        connection.set_vring_call(index, &self.call)?;
        connection.set_vring_kick(index, &self.kick)?;
        connection.set_vring_enable(index, true)
    }

    /// Puts a request into an idle slot. The device sees it at the next [`complete`](Self::complete).
    pub fn add(&mut self, slot: usize, request: Request) {
        let (kind, offset, data_flags) = match request {
            Request::Read { offset } => (VIRTIO_BLK_T_IN, offset, VRING_DESC_F_NEXT | VRING_DESC_F_WRITE),
            Request::Write { offset } => (VIRTIO_BLK_T_OUT, offset, VRING_DESC_F_NEXT),
            Request::Flush => (VIRTIO_BLK_T_FLUSH, 0, 0),
        };
        let head = (SLOT_DESCRIPTORS * slot) as u16;
        let after_header = if request == Request::Flush { head + 2 } else { head + 1 };
        let header = self.header(slot);
        let Buffer { start, bytes } = self.buffers[slot];
        let chain = [
            vring_desc { addr: header as u64, len: HEADER_BYTES, flags: VRING_DESC_F_NEXT as u16, next: after_header },
            vring_desc { addr: start as u64, len: bytes as u32, flags: data_flags as u16, next: head + 2 },
            vring_desc {
                addr: header as u64 + u64::from(HEADER_BYTES),
                len: 1,
                flags: VRING_DESC_F_WRITE as u16,
                next: 0,
            },
        ];
        // SAFETY: both lie in the guest's memory, and the device does not look at an idle slot.
        unsafe {
            header.write(Header { kind, reserved: 0, sector: offset / 512, status: u8::MAX });
            (self.descriptors as *mut [vring_desc; SLOT_DESCRIPTORS]).add(slot).write(chain);
        }
        let entry = self.available + RING + 2 * usize::from(self.next_available % SIZE);
        self.word(entry).store(head, Ordering::Relaxed);
        self.next_available = self.next_available.wrapping_add(1);
    }

    /// Shows the device the new requests, and waits until at least one request has succeeded. Appends the slots of all
    /// that have.
    pub fn complete(&mut self, slots: &mut Vec<usize>) -> Outcome<()> {
        self.publish()?;
        let used_index = self.wait()?;
        while self.next_used != used_index {
            let element = self.used + RING + 8 * usize::from(self.next_used % SIZE);
            let slot = usize::from(self.word(element).load(Ordering::Relaxed)) / SLOT_DESCRIPTORS;
            if slot >= self.buffers.len() {
                return Err("the back end has completed a request that was never made".into());
            }
            // SAFETY: the header lies in the guest's memory, and the device is done with it.
            let status = unsafe { (*self.header(slot)).status };
            if u32::from(status) != VIRTIO_BLK_S_OK {
                return Err(format!("a request failed with the status {status}").into());
            }
            slots.push(slot);
            self.next_used = self.next_used.wrapping_add(1);
        }
        Ok(())
    }

    fn publish(&mut self) -> Outcome<()> {
        let added = self.next_available.wrapping_sub(self.published);
        self.word(self.available + INDEX).store(self.next_available, Ordering::Release);
        fence(Ordering::SeqCst);
        let is_kick_wanted = if self.has_event_index {
            let event = self.word(self.used + RING + 8 * usize::from(SIZE)).load(Ordering::Relaxed);
            event.wrapping_sub(self.published) < added
        } else {
            added > 0 && u32::from(self.word(self.used).load(Ordering::Relaxed)) & VRING_USED_F_NO_NOTIFY == 0
        };
        self.published = self.next_available;
        if is_kick_wanted {
            self.kick.write(1)?;
        }
        Ok(())
    }

    /// Waits for new elements in the used ring, and returns its index.
    fn wait(&self) -> Outcome<u16> {
        let used_index = self.word(self.used + INDEX);
        while used_index.load(Ordering::Acquire) == self.next_used {
            self.word(self.available + RING + 2 * usize::from(SIZE)).store(self.next_used, Ordering::Relaxed);
            fence(Ordering::SeqCst);
            if used_index.load(Ordering::Acquire) == self.next_used {
                self.sleep()?;
            }
        }
        Ok(used_index.load(Ordering::Acquire))
    }

    fn sleep(&self) -> Outcome<()> {
        // SAFETY: the descriptor lives in `self` for longer than the borrow.
        let call = unsafe { BorrowedFd::borrow_raw(self.call.as_raw_fd()) };
        match rustix::event::poll(&mut [PollFd::new(&call, PollFlags::IN)], Some(&TIMEOUT)) {
            Ok(0) => return Err(format!("no answer in {} s", TIMEOUT.tv_sec).into()),
            Ok(_) => _ = self.call.read()?,
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    fn header(&self, slot: usize) -> *mut Header {
        (self.headers + slot * HEADER_STRIDE) as *mut Header
    }

    fn word(&self, address: usize) -> &AtomicU16 {
        // SAFETY: the callers name aligned fields of the rings, whose memory outlives the queue.
        unsafe { AtomicU16::from_ptr(address as *mut u16) }
    }
}

/// The number of descriptors.
const SIZE: u16 = 256;
const SLOT_DESCRIPTORS: usize = 3;
/// Room for the descriptors, for one of the rings, or for the headers.
const AREA_BYTES: usize = 8192;
const HEADER_BYTES: u32 = 16;
/// Each header has a cache line.
const HEADER_STRIDE: usize = 64;
/// The offsets of the index and of the entries, in both rings.
const INDEX: usize = 2;
const RING: usize = 4;
/// How long a request may take.
const TIMEOUT: Timespec = Timespec { tv_sec: 10, tv_nsec: 0 };
