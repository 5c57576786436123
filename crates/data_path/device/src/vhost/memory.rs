//! The memory table: which files of the front end back which guest addresses.
//!
//! The front end gives the addresses of rings in its own virtual memory; buffers have guest physical addresses. The
//! table translates both. It is immutable: a change makes a new table, which replaces the old one while no worker runs.

use std::fs::File;
use std::io;
use std::sync::Arc;

use vhost::vhost_user::message::VhostUserMemoryRegion;
use vm_memory::{FileOffset, GuestAddress, GuestMemoryMmap, GuestMemoryRegion as _, GuestRegionMmap, MmapRegion};

use super::SessionError;
use crate::GuestMemory;
use block_io::sigbus::Guard;

/// One region of a memory table, as the front end describes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RegionInfo {
    /// Guest physical address.
    pub guest_address: u64,
    /// Size in bytes.
    pub size: u64,
    /// Virtual address in the front end.
    pub user_address: u64,
    /// Offset of the region in its file.
    pub file_offset: u64,
}

impl From<&VhostUserMemoryRegion> for RegionInfo {
    fn from(region: &VhostUserMemoryRegion) -> Self {
        Self {
            guest_address: region.guest_phys_addr,
            size: region.memory_size,
            user_address: region.user_addr,
            file_offset: region.mmap_offset,
        }
    }
}

struct Region {
    info: RegionInfo,
    mapping: Arc<GuestRegionMmap<()>>,
    // Handles SIGBUS in `mapping`. No worker uses the mapping after this is dropped: workers stop before their table
    // goes.
    _guard: Guard,
}

/// The memory that a front end shares.
#[derive(Clone, Default)]
pub struct MemoryTable {
    regions: Vec<Arc<Region>>,
    memory: Option<Arc<GuestMemory>>,
}

impl MemoryTable {
    pub fn new(regions: impl IntoIterator<Item = (RegionInfo, File)>) -> Result<Self, SessionError> {
        let mut table = Self::default();
        for (info, file) in regions {
            table = table.with(info, file)?;
        }
        Ok(table)
    }

    /// The table with one region more.
    pub fn with(&self, info: RegionInfo, file: File) -> Result<Self, SessionError> {
        let mut regions = self.regions.clone();
        regions.push(Arc::new(Region::map(info, file)?));
        Self::of(regions, info)
    }

    /// The table without the region that `info` names by address and size.
    pub fn without(&self, info: RegionInfo) -> Result<Self, SessionError> {
        let named = |region: &Arc<Region>| {
            region.info.guest_address == info.guest_address
                && region.info.user_address == info.user_address
                && region.info.size == info.size
        };
        let Some(position) = self.regions.iter().position(named) else {
            return Err(refuse(info, "there is no such region to remove"));
        };
        let mut regions = self.regions.clone();
        regions.remove(position);
        Self::of(regions, info)
    }

    /// The guest memory, if there is any.
    pub fn memory(&self) -> Option<&Arc<GuestMemory>> {
        self.memory.as_ref()
    }

    /// Each region with its file.
    pub fn shared(&self) -> impl Iterator<Item = (RegionInfo, &File)> {
        self.regions.iter().filter_map(|region| Some((region.info, region.mapping.file_offset()?.file())))
    }

    /// Translates a virtual address of the front end to a guest physical address.
    pub fn guest_address(&self, user_address: u64) -> Option<u64> {
        self.regions.iter().find_map(|region| {
            let offset = user_address.checked_sub(region.info.user_address)?;
            (offset < region.info.size).then(|| region.info.guest_address + offset)
        })
    }

    fn of(mut regions: Vec<Arc<Region>>, changed: RegionInfo) -> Result<Self, SessionError> {
        if regions.len() > MEMORY_SLOTS_MAX {
            return Err(refuse(changed, format!("there are {MEMORY_SLOTS_MAX} regions already")));
        }
        regions.sort_by_key(|region| region.info.guest_address);
        if regions.is_empty() {
            return Ok(Self::default());
        }
        let mappings = regions.iter().map(|region| region.mapping.clone()).collect();
        let memory = GuestMemoryMmap::from_arc_regions(mappings).map_err(|error| refuse(changed, error))?;
        Ok(Self { regions, memory: Some(Arc::new(memory)) })
    }
}

impl Region {
    fn map(info: RegionInfo, file: File) -> Result<Self, SessionError> {
        if info.user_address.checked_add(info.size).is_none() {
            return Err(refuse(info, "its address in the front end overflows"));
        }
        let (mapping, guard) = map(file, info.file_offset, info.size).map_err(|error| refuse(info, error))?;
        let mapping = GuestRegionMmap::new(mapping, GuestAddress(info.guest_address))
            .ok_or_else(|| refuse(info, "its guest address overflows"))?;
        Ok(Self { info, mapping: Arc::new(mapping), _guard: guard })
    }
}

/// Maps `size` bytes of a file that the front end shares. The guard handles SIGBUS if it truncates the file later, and
/// is to be dropped before the mapping.
///
/// # Errors
///
/// Fails if the file is too short or cannot be mapped. Also refuses a file on FUSE: this very process might serve it,
/// as `disk.img`, and a thread that waits for its own process can never be ended.
pub fn map(file: File, offset: u64, size: u64) -> io::Result<(MmapRegion<()>, Guard)> {
    if rustix::fs::fstatfs(&file)?.f_type as u32 == FUSE_MAGIC {
        return Err(io::Error::other("its file is on FUSE, which cannot hold guest memory"));
    }
    let metadata = file.metadata()?;
    let end = offset.checked_add(size);
    // Only the length of a regular file can be checked; a device, such as /dev/dax, reports none.
    if end.is_none_or(|end| metadata.is_file() && end > metadata.len()) {
        return Err(io::Error::other(format!("its file ends at {:#x}", metadata.len())));
    }
    let size = usize::try_from(size).map_err(io::Error::other)?;
    let file = FileOffset::new(file, offset);
    let mapping = MmapRegion::<()>::from_file(file.clone(), size).map_err(io::Error::other)?;
    let guard = Guard::new(mapping.as_ptr().addr(), size, file.file())?;
    Ok((mapping, guard))
}

fn refuse(info: RegionInfo, reason: impl ToString) -> SessionError {
    SessionError::Memory { address: info.guest_address, size: info.size, reason: reason.to_string() }
}

/// The most regions. The kernel's vhost has the same limit, and front ends expect it.
pub const MEMORY_SLOTS_MAX: usize = 509;
/// `f_type` of statfs(2).
const FUSE_MAGIC: u32 = 0x6573_5546;

#[cfg(test)]
mod tests {
    use super::*;
    use vm_memory::Bytes;

    fn file(len: u64) -> File {
        let file = tempfile::tempfile().unwrap();
        file.set_len(len).unwrap();
        file
    }

    fn info(guest_address: u64, user_address: u64, size: u64) -> RegionInfo {
        RegionInfo { guest_address, size, user_address, file_offset: 0 }
    }

    #[test]
    fn user_and_guest_addresses_are_translated() {
        let regions =
            [(info(0x10000, 0x7000_0000, 0x4000), file(0x4000)), (info(0, 0x5000_0000, 0x2000), file(0x2000))];
        let table = MemoryTable::new(regions).unwrap();
        assert_eq!(table.guest_address(0x7000_0010), Some(0x10010));
        assert_eq!(table.guest_address(0x5000_1fff), Some(0x1fff));
        assert_eq!(table.guest_address(0x5000_2000), None);
        let memory = table.memory().unwrap();
        memory.write_obj(7u32, GuestAddress(0x13ffc)).unwrap();
        assert!(memory.write_obj(7u32, GuestAddress(0x13ffd)).is_err());
    }

    #[test]
    fn regions_can_be_added_and_removed() {
        let table = MemoryTable::default();
        assert!(table.memory().is_none());
        let first = info(0, 0x1000_0000, 0x1000);
        let second = info(0x1000, 0x2000_0000, 0x1000);
        let table = table.with(first, file(0x1000)).unwrap().with(second, file(0x1000)).unwrap();
        assert!(table.without(info(0, 0x1000_0000, 0x2000)).is_err());
        let table = table.without(first).unwrap();
        assert_eq!(table.guest_address(0x1000_0000), None);
        assert_eq!(table.guest_address(0x2000_0000), Some(0x1000));
        assert!(table.without(second).unwrap().memory().is_none());
    }

    #[test]
    fn overlaps_overflows_and_short_files_are_refused() {
        let table = MemoryTable::new([(info(0, 0, 0x2000), file(0x2000))]).unwrap();
        assert!(table.with(info(0x1000, 0x9000, 0x1000), file(0x1000)).is_err());
        assert!(table.with(info(0x4000, 0x9000, 0x2000), file(0x1000)).is_err());
        assert!(table.with(info(u64::MAX - 0xfff, 0x9000, 0x2000), file(0x2000)).is_err());
        assert!(table.with(info(0x4000, u64::MAX - 0xfff, 0x2000), file(0x2000)).is_err());
        let beyond = RegionInfo { file_offset: !0xfff, ..info(0x4000, 0x9000, 0x1000) };
        assert!(table.with(beyond, file(0x1000)).is_err());
        assert!(table.with(info(0x4000, 0x9000, 0), file(0)).is_err());
    }
}
