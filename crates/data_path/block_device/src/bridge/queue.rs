//! The driver's side of one virtio-blk queue (virtio 1.2 §2.7 and §5.2.6), in memory that is shared with the disk.
//!
//! The memory begins with the ring. Then come the **slots**, one for each request in flight. A slot has three
//! descriptors of its own, a page for the request's header and status, and room for its data.
//!
//! The disk's process can write to all of this memory. So an index that it returns is checked, and nothing else that
//! is read from here is used as an address.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};

use rustix::fs::{MemfdFlags, SealFlags};
use vhost::{VhostUserMemoryRegionInfo, VringConfigData};
use virtio_bindings::virtio_blk::{
    VIRTIO_BLK_S_IOERR, VIRTIO_BLK_S_OK, VIRTIO_BLK_T_FLUSH, VIRTIO_BLK_T_IN, VIRTIO_BLK_T_OUT,
    VIRTIO_BLK_T_WRITE_ZEROES, VIRTIO_BLK_WRITE_ZEROES_FLAG_UNMAP,
};
use virtio_bindings::virtio_ring::{VRING_DESC_F_NEXT, VRING_DESC_F_WRITE, VRING_USED_F_NO_NOTIFY};
use vm_memory::{AtomicAccess, Bytes, FileOffset, MmapRegion, VolatileMemory, VolatileSlice};
use vmm_sys_util::eventfd::{EFD_CLOEXEC, EFD_NONBLOCK, EventFd};

use super::fuse::HEAD_BYTES;
use crate::DeviceError;
use device_layout::config::{RANGE_SECTORS_MAX, RANGES_MAX, SECTOR_BYTES};

/// The most requests in flight.
pub const SLOTS: usize = 32;
/// The largest read or write. The kernel cuts larger ones.
pub const DATA_BYTES_MAX: usize = 256 << 10;
/// The number of descriptors in the ring.
pub const RING_SIZE: u16 = 128;

/// What a request asks of the disk. Offsets and lengths are in bytes.
#[derive(Clone, Copy, Debug)]
pub enum Command {
    Read { offset: u64, len: u32 },
    Write { offset: u64, len: u32 },
    Flush,
    Zero { offset: u64, len: u64 },
}

/// The index of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slot(pub usize);

/// A request that the disk has completed.
pub struct Completion {
    pub slot: Slot,
    pub is_ok: bool,
}

/// The queue, which one thread uses.
pub struct Queue {
    shared: Arc<SharedQueue>,
    next_available: u16,
    next_used: u16,
}

/// The parts of the queue that each process of the disk gets.
pub struct SharedQueue {
    file: File,
    memory: MmapRegion<()>,
    /// Tells the disk of new requests.
    pub kick: EventFd,
    /// Tells of completed requests.
    pub call: EventFd,
}

/// A part of a request's memory.
#[derive(Clone, Copy)]
struct Part {
    address: usize,
    len: usize,
    is_written_by_disk: bool,
}

impl Queue {
    pub fn new() -> io::Result<Queue> {
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let file = File::from(rustix::fs::memfd_create("sealblk-queue", flags)?);
        file.set_len(MEMORY_BYTES as u64)?;
        rustix::fs::fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
        let memory = MmapRegion::from_file(FileOffset::new(file.try_clone()?, 0), MEMORY_BYTES);
        let memory = memory.map_err(io::Error::other)?;
        // The memory holds plain text, which must not reach the swap space.
        // SAFETY: the range is the mapping, and the call changes no byte.
        unsafe { rustix::mm::mlock(memory.as_ptr().cast(), MEMORY_BYTES) }?;
        let kick = EventFd::new(EFD_NONBLOCK | EFD_CLOEXEC)?;
        let call = EventFd::new(EFD_NONBLOCK | EFD_CLOEXEC)?;
        Ok(Queue { shared: Arc::new(SharedQueue { file, memory, kick, call }), next_available: 0, next_used: 0 })
    }

    pub fn shared(&self) -> Arc<SharedQueue> {
        self.shared.clone()
    }

    /// The data of a slot, with [`HEAD_BYTES`] before it. The data begins at a page.
    pub fn buffer(&self, slot: Slot) -> VolatileSlice<'_> {
        let address = slot.address() + DATA - HEAD_BYTES;
        self.shared.memory.get_slice(address, HEAD_BYTES + DATA_BYTES_MAX).expect("a slot is inside the memory")
    }

    /// Hands a request to the disk. The slot must be free, and hold the data of a write.
    pub fn submit(&mut self, slot: Slot, command: Command) -> io::Result<()> {
        let part = |offset, len, is_written_by_disk| Part { address: slot.address() + offset, len, is_written_by_disk };
        let (kind, offset, data) = match command {
            Command::Read { offset, len } => (VIRTIO_BLK_T_IN, offset, Some(part(DATA, len as usize, true))),
            Command::Write { offset, len } => (VIRTIO_BLK_T_OUT, offset, Some(part(DATA, len as usize, false))),
            Command::Flush => (VIRTIO_BLK_T_FLUSH, 0, None),
            Command::Zero { offset, len } => {
                let ranges_bytes = self.put_ranges(slot, offset, len);
                (VIRTIO_BLK_T_WRITE_ZEROES, 0, Some(part(DATA, ranges_bytes, false)))
            }
        };
        self.store(slot.address(), kind.to_le());
        self.store(slot.address() + 8, (offset / SECTOR_BYTES).to_le());
        self.store(slot.address() + STATUS, VIRTIO_BLK_S_IOERR as u8);
        let header = part(0, HEADER_BYTES, false);
        let status = part(STATUS, 1, true);
        match data {
            Some(data) => self.put_chain(slot, &[header, data, status]),
            None => self.put_chain(slot, &[header, status]),
        }
        self.publish(slot)
    }

    /// Takes the next completed request. The caller checks that its slot is in flight.
    pub fn next_completion(&mut self) -> Result<Option<Completion>, DeviceError> {
        if u16::from_le(self.load(USED + INDEX)) == self.next_used {
            return Ok(None);
        }
        let element = USED + ELEMENTS + 8 * usize::from(self.next_used % RING_SIZE);
        self.next_used = self.next_used.wrapping_add(1);
        let slot = Slot(u32::from_le(self.load(element)) as usize / CHAIN_LENGTH_MAX);
        if slot.0 >= SLOTS {
            return Err(DeviceError::Queue);
        }
        let status: u8 = self.load(slot.address() + STATUS);
        Ok(Some(Completion { slot, is_ok: u32::from(status) == VIRTIO_BLK_S_OK }))
    }

    /// Writes the ranges of a WRITE_ZEROES request into a slot. Returns their size in bytes.
    fn put_ranges(&self, slot: Slot, offset: u64, len: u64) -> usize {
        let end = (offset + len) / SECTOR_BYTES;
        let mut sector = offset / SECTOR_BYTES;
        let mut count = 0;
        while sector < end {
            assert!(count < RANGES_MAX as usize, "a request of a block device has less than 4 GiB");
            let sectors = (end - sector).min(RANGE_SECTORS_MAX.into());
            let range = slot.address() + DATA + count * RANGE_BYTES;
            self.store(range, sector.to_le());
            self.store(range + 8, (sectors as u32).to_le());
            self.store(range + 12, VIRTIO_BLK_WRITE_ZEROES_FLAG_UNMAP.to_le());
            sector += sectors;
            count += 1;
        }
        count * RANGE_BYTES
    }

    fn put_chain(&self, slot: Slot, parts: &[Part]) {
        for (position, part) in parts.iter().enumerate() {
            let mut flags = 0;
            if part.is_written_by_disk {
                flags |= VRING_DESC_F_WRITE;
            }
            if position + 1 < parts.len() {
                flags |= VRING_DESC_F_NEXT;
            }
            let index = slot.head() + position;
            let descriptor = DESCRIPTORS + 16 * index;
            self.store(descriptor, (part.address as u64).to_le());
            self.store(descriptor + 8, (part.len as u32).to_le());
            self.store(descriptor + 12, (flags as u16).to_le());
            self.store(descriptor + 14, (index as u16 + 1).to_le());
        }
    }

    /// Puts the chain of a slot into the available ring, and wakes the disk if that sleeps.
    fn publish(&mut self, slot: Slot) -> io::Result<()> {
        let element = AVAILABLE + ELEMENTS + 2 * usize::from(self.next_available % RING_SIZE);
        self.store(element, (slot.head() as u16).to_le());
        self.next_available = self.next_available.wrapping_add(1);
        self.store(AVAILABLE + INDEX, self.next_available.to_le());
        // The disk clears its flag first, and then looks at the index. So one of the two sees the other's change.
        fence(Ordering::SeqCst);
        let is_awake = u32::from(u16::from_le(self.load(USED))) & VRING_USED_F_NO_NOTIFY != 0;
        if is_awake { Ok(()) } else { self.shared.kick.write(1) }
    }

    fn store<T: AtomicAccess>(&self, address: usize, value: T) {
        let stored = self.shared.memory.as_volatile_slice().store(value, address, Ordering::Release);
        stored.expect("a field is aligned, and inside the memory");
    }

    fn load<T: AtomicAccess>(&self, address: usize) -> T {
        let loaded = self.shared.memory.as_volatile_slice().load(address, Ordering::Acquire);
        loaded.expect("a field is aligned, and inside the memory")
    }
}

impl SharedQueue {
    /// The memory, as the only memory of a guest.
    pub fn region(&self) -> VhostUserMemoryRegionInfo {
        VhostUserMemoryRegionInfo {
            guest_phys_addr: 0,
            memory_size: MEMORY_BYTES as u64,
            userspace_addr: self.memory.as_ptr() as u64,
            mmap_offset: 0,
            mmap_handle: self.file.as_raw_fd(),
        }
    }

    /// The addresses of the ring in this process.
    pub fn ring(&self) -> VringConfigData {
        let address = |offset: usize| self.memory.as_ptr() as u64 + offset as u64;
        VringConfigData {
            queue_max_size: RING_SIZE,
            queue_size: RING_SIZE,
            flags: 0,
            desc_table_addr: address(DESCRIPTORS),
            used_ring_addr: address(USED),
            avail_ring_addr: address(AVAILABLE),
            log_addr: None,
        }
    }
}

impl Slot {
    fn address(self) -> usize {
        FIRST_SLOT + self.0 * SLOT_BYTES
    }

    /// The index of the slot's first descriptor.
    fn head(self) -> usize {
        self.0 * CHAIN_LENGTH_MAX
    }
}

// The parts of the memory.
const DESCRIPTORS: usize = 0;
const AVAILABLE: usize = 2048;
const USED: usize = 4096;
const FIRST_SLOT: usize = 8192;
const MEMORY_BYTES: usize = FIRST_SLOT + SLOTS * SLOT_BYTES;
// The fields of the available ring and of the used ring, after their flags.
const INDEX: usize = 2;
const ELEMENTS: usize = 4;
// The parts of a slot, after the request's header.
const STATUS: usize = HEADER_BYTES;
const DATA: usize = 4096;
const SLOT_BYTES: usize = DATA + DATA_BYTES_MAX;

const HEADER_BYTES: usize = 16;
const RANGE_BYTES: usize = 16;
const CHAIN_LENGTH_MAX: usize = 3;

const _: () = assert!(SLOTS * CHAIN_LENGTH_MAX <= RING_SIZE as usize);
