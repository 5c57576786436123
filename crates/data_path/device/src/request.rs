//! The request parser (virtio 1.2 §5.2.6).
//!
//! The driver may spread a request over descriptors as it likes (§2.7.4), so the parser sees two byte streams: the
//! device-readable one has a header of 16 bytes and then data, the device-writable one has data and then one status
//! byte. It reads every byte that a decision depends on only once: the guest may change it at any time.

use virtio_bindings::virtio_blk::{
    VIRTIO_BLK_S_IOERR, VIRTIO_BLK_S_OK, VIRTIO_BLK_S_UNSUPP, VIRTIO_BLK_T_DISCARD, VIRTIO_BLK_T_FLUSH,
    VIRTIO_BLK_T_GET_ID, VIRTIO_BLK_T_IN, VIRTIO_BLK_T_OUT, VIRTIO_BLK_T_WRITE_ZEROES,
    VIRTIO_BLK_WRITE_ZEROES_FLAG_UNMAP,
};
use virtio_queue::DescriptorChain;
use vm_memory::GuestMemoryBackend as _;

use super::GuestMemory;
use super::config::SECTOR_BYTES;
use super::refusal::{ChainError, InvalidRequest, Unshared};
use block_io::segments::{Cursor, Segment, total};
use volume::queue_io::Extent;

#[cfg(any(test, feature = "testing"))]
#[path = "../../../../fuzz/harness/request.rs"]
pub mod fuzz;

/// The status byte of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum RequestStatus {
    Ok = VIRTIO_BLK_S_OK as u8,
    /// The request is invalid, or it failed.
    IoError = VIRTIO_BLK_S_IOERR as u8,
    /// The device does not know this kind of request.
    Unsupported = VIRTIO_BLK_S_UNSUPP as u8,
}

/// The properties of a volume that requests are checked against.
#[derive(Clone, Copy, Debug)]
pub struct DiskProperties {
    pub size_bytes: u64,
    /// Offsets and lengths must be multiples of this.
    pub sector_size_bytes: u32,
    /// Whether requests that change anything are refused.
    pub read_only: bool,
}

/// The kind of a request. [`Parser::data`] has its data and [`Parser::ranges`] its ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockCommand {
    Read {
        /// In bytes, from the start of the volume.
        offset: u64,
    },
    Write {
        /// In bytes, from the start of the volume.
        offset: u64,
    },
    /// Make completed writes durable.
    Flush,
    /// Return the serial.
    GetId,
    /// Free the ranges, whose content is undefined from then on.
    Discard,
    /// Zero the ranges.
    WriteZeroes,
}

/// A request that can be answered: it has a status byte.
#[derive(Debug)]
pub struct BlockRequest {
    /// The head of its descriptor chain.
    pub head: u16,
    /// Where the status byte goes.
    pub status: *mut u8,
    /// The command, or the reason for its refusal.
    pub command: Result<BlockCommand, InvalidRequest>,
}

/// Parses requests one after the other, and reuses its memory.
#[derive(Debug, Default)]
pub struct Parser {
    readable: Vec<Segment>,
    writable: Vec<Segment>,
    data: Vec<Segment>,
    ranges: Vec<Extent>,
}

impl Parser {
    /// Parses one descriptor chain. The result and the parser's data and ranges are valid until the next call.
    pub fn parse(
        &mut self,
        memory: &GuestMemory,
        chain: DescriptorChain<&GuestMemory>,
        limits: &DiskProperties,
    ) -> Result<BlockRequest, ChainError> {
        let head = chain.head_index();
        let shape = self.collect(memory, chain)?;
        let status = self.take_status().ok_or(ChainError::NoStatus { head })?;
        let mut command = shape.and_then(|()| self.command(limits));
        // Checked after the header was read: when guest memory vanishes, the process reads zeros in its place.
        if self.readable.iter().any(Segment::is_lost) {
            command = Err(InvalidRequest::Lost);
        }
        Ok(BlockRequest { head, status, command })
    }

    /// The data of a read, a write or a GET_ID.
    pub fn data(&self) -> &[Segment] {
        &self.data
    }

    /// The ranges of a discard or write-zeroes, none empty.
    pub fn ranges(&self) -> &[Extent] {
        &self.ranges
    }

    /// How many bytes the request that was just parsed counts for the disk's limits: 0 for a discard, which moves no
    /// data. None if the limits do not apply, as to a flush.
    pub fn bytes_to_limit(&self, parsed: &Result<BlockRequest, ChainError>) -> Option<u64> {
        match parsed.as_ref().ok()?.command.as_ref().ok()? {
            BlockCommand::Read { .. } | BlockCommand::Write { .. } => Some(total(&self.data) as u64),
            BlockCommand::Discard | BlockCommand::WriteZeroes => Some(0),
            BlockCommand::Flush | BlockCommand::GetId => None,
        }
    }

    /// Sorts the chain's memory into readable and writable segments. The inner result is the first rule that the chain
    /// breaks, if it can still be answered.
    fn collect(
        &mut self,
        memory: &GuestMemory,
        chain: DescriptorChain<&GuestMemory>,
    ) -> Result<Result<(), InvalidRequest>, ChainError> {
        let head = chain.head_index();
        self.readable.clear();
        self.writable.clear();
        let mut shape = Ok(());
        let mut ended = false;
        let mut count = 0;
        // The last writable buffer in unshared memory, and how many writable segments come before it.
        let mut unreachable = None;
        for descriptor in chain {
            ended = !descriptor.has_next();
            count += 1;
            let writable = descriptor.is_write_only();
            // §2.7.4.2: the driver puts device-writable descriptors after device-readable ones.
            if !writable && !self.writable.is_empty() {
                shape = shape.and(Err(InvalidRequest::Order));
            }
            let list = if writable { &mut self.writable } else { &mut self.readable };
            let before = list.len();
            let mapped = push_mapped(list, memory, descriptor.addr(), descriptor.len() as usize);
            if let Err(unshared) = mapped {
                shape = shape.and(Err(InvalidRequest::Unshared(unshared)));
                list.truncate(before);
                if writable {
                    unreachable = Some((unshared, before));
                }
            }
        }
        // The iterator ends without an error at a loop, a bad index or an unreadable table. Its last descriptor then
        // says that another one follows.
        if !ended {
            return Err(ChainError::Broken { head });
        }
        match unreachable {
            // No writable segment follows the unshared buffer, so the status byte is in it.
            Some((unshared, before)) if before == self.writable.len() => Err(ChainError::StatusUnshared { unshared }),
            _ if count > DESCRIPTORS_MAX => Ok(shape.and(Err(InvalidRequest::Descriptors))),
            _ => Ok(shape),
        }
    }

    /// Splits the status byte off the end of the writable stream.
    fn take_status(&mut self) -> Option<*mut u8> {
        let last = self.writable.last_mut()?;
        last.len -= 1;
        let status = last.base.wrapping_add(last.len);
        if last.len == 0 {
            self.writable.pop();
        }
        Some(status)
    }

    fn command(&mut self, limits: &DiskProperties) -> Result<BlockCommand, InvalidRequest> {
        self.data.clear();
        self.ranges.clear();
        if total(&self.readable) < HEADER_BYTES {
            return Err(InvalidRequest::Header);
        }
        let mut cursor = Cursor::default();
        let mut header = [0u8; HEADER_BYTES];
        // SAFETY: the readable segments are mapped guest memory and hold a header; `header` has
        // room for it.
        unsafe { cursor.gather(&self.readable, header.as_mut_ptr(), HEADER_BYTES) };
        let kind = u32::from_le_bytes([header[0], header[1], header[2], header[3]]);
        let sector = u64::from_le_bytes(std::array::from_fn(|index| header[8 + index]));
        match kind {
            VIRTIO_BLK_T_IN => {
                self.data.extend_from_slice(&self.writable);
                Ok(BlockCommand::Read { offset: self.check_data(sector, limits)? })
            }
            VIRTIO_BLK_T_OUT => {
                refuse_if(limits.read_only, InvalidRequest::ReadOnly)?;
                while let Some(piece) = cursor.take(&self.readable, usize::MAX) {
                    self.data.push(piece);
                }
                Ok(BlockCommand::Write { offset: self.check_data(sector, limits)? })
            }
            VIRTIO_BLK_T_FLUSH => Ok(BlockCommand::Flush),
            VIRTIO_BLK_T_GET_ID => {
                self.data.extend_from_slice(&self.writable);
                Ok(BlockCommand::GetId)
            }
            VIRTIO_BLK_T_DISCARD | VIRTIO_BLK_T_WRITE_ZEROES => {
                refuse_if(limits.read_only, InvalidRequest::ReadOnly)?;
                // §5.2.6.2: unknown flags, and `unmap` on a discard, are not supported.
                let known_flags = if kind == VIRTIO_BLK_T_DISCARD { 0 } else { VIRTIO_BLK_WRITE_ZEROES_FLAG_UNMAP };
                self.read_ranges(cursor, known_flags, limits)?;
                Ok(if kind == VIRTIO_BLK_T_DISCARD { BlockCommand::Discard } else { BlockCommand::WriteZeroes })
            }
            _ => Err(InvalidRequest::Unsupported),
        }
    }

    /// The byte offset of a read or write, if it covers whole sectors within the volume.
    fn check_data(&self, sector: u64, limits: &DiskProperties) -> Result<u64, InvalidRequest> {
        limits.check(sector, total(&self.data) as u64)
    }

    /// Reads the array of `struct virtio_blk_discard_write_zeroes` that follows the header.
    fn read_ranges(
        &mut self,
        mut cursor: Cursor,
        known_flags: u32,
        limits: &DiskProperties,
    ) -> Result<(), InvalidRequest> {
        let len = total(&self.readable) - HEADER_BYTES;
        let is_list = len > 0 && len.is_multiple_of(RANGE_BYTES) && len / RANGE_BYTES <= RANGES_TAKEN_MAX;
        refuse_if(!is_list, InvalidRequest::Ranges { bytes: len })?;
        for _ in 0..len / RANGE_BYTES {
            let mut range = [0u8; RANGE_BYTES];
            // SAFETY: the readable segments are mapped guest memory and hold another range; `range`
            // has room for it.
            unsafe { cursor.gather(&self.readable, range.as_mut_ptr(), RANGE_BYTES) };
            let sector = u64::from_le_bytes(std::array::from_fn(|index| range[index]));
            let sectors = u32::from_le_bytes(std::array::from_fn(|index| range[8 + index]));
            let flags = u32::from_le_bytes(std::array::from_fn(|index| range[12 + index]));
            if flags & !known_flags != 0 {
                return Err(InvalidRequest::Unsupported);
            }
            refuse_if(sectors > RANGE_SECTORS_TAKEN_MAX, InvalidRequest::Range(sectors))?;
            let len = u64::from(sectors) * SECTOR_BYTES;
            let offset = limits.check(sector, len)?;
            if len > 0 {
                self.ranges.push(Extent { offset, len });
            }
        }
        Ok(())
    }
}

impl DiskProperties {
    /// The byte offset of the 512-byte sector `sector`, if the `bytes` from there on are whole sectors of the volume.
    fn check(&self, sector: u64, bytes: u64) -> Result<u64, InvalidRequest> {
        let unit = u64::from(self.sector_size_bytes);
        let place = || {
            let offset = sector.checked_mul(SECTOR_BYTES)?;
            let end = offset.checked_add(bytes)?;
            (offset.is_multiple_of(unit) && bytes.is_multiple_of(unit) && end <= self.size_bytes).then_some(offset)
        };
        place().ok_or(InvalidRequest::Place { sector, bytes })
    }
}

/// Appends the host addresses of a range of guest memory, all of which must be mapped.
fn push_mapped(
    list: &mut Vec<Segment>,
    memory: &GuestMemory,
    address: vm_memory::GuestAddress,
    len: usize,
) -> Result<(), Unshared> {
    if len == 0 {
        return Ok(());
    }
    // Nearly every buffer lies in one region.
    if let Ok(slice) = memory.get_slice(address, len) {
        list.push(Segment::new(slice.ptr_guard_mut().as_ptr(), len));
        return Ok(());
    }
    let mut mapped = 0;
    for slice in memory.get_slices(address, len) {
        let slice = slice.map_err(|_| Unshared(address.0.wrapping_add(mapped)))?;
        list.push(Segment::new(slice.ptr_guard_mut().as_ptr(), slice.len()));
        mapped += slice.len() as u64;
    }
    Ok(())
}

fn refuse_if(condition: bool, refusal: InvalidRequest) -> Result<(), InvalidRequest> {
    if condition { Err(refusal) } else { Ok(()) }
}

/// The most descriptors in a chain, whatever the size of its queue. QEMU's own disks accept as many, and drivers rely
/// on it: viostor of August 2020 to March 2022, and later for Windows 7, ignores `seg_max` and sends up to 512 segments
/// in an indirect table; Linux sends `seg_max` segments even on a smaller queue.
pub const DESCRIPTORS_MAX: usize = 1024;
/// The most ranges that a request may have: more than the configuration space offers, because a driver may not read it.
const RANGES_TAKEN_MAX: usize = 64;
/// The longest range that is accepted, in 512-byte sectors. Up to version 0.3.0 the device offered the full 31 bits.
/// The factor 8 is for volumes with sectors of 4096 bytes: with viostor, Windows counts the offered limit in such
/// sectors.
const RANGE_SECTORS_TAKEN_MAX: u32 = 8 * (i32::MAX as u32 / SECTOR_BYTES as u32);
const HEADER_BYTES: usize = 16;
const RANGE_BYTES: usize = 16;

#[cfg(test)]
mod tests;
