//! Shared memory that tells the next process which requests were in flight (GET_INFLIGHT_FD, SET_INFLIGHT_FD).
//!
//! The back end creates the memory. The front end keeps it, and sends it back when it connects to the next process. The
//! records of the rings are followed by a record of the device. That record holds the driver's write cache setting,
//! because front ends send the setting only once, the guest's volume, the claim under which the guest has used it,
//! and whether the guest has unflushed writes.
//!
//! Each ring's record has room for the largest ring, however few descriptors the front end asks for: QEMU 10 asks for
//! 128, and then starts rings of 256 for SeaBIOS.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};

use rustix::fs::{MemfdFlags, SealFlags};
use uuid::Uuid;
use vhost::vhost_user::message::VhostUserInflight;
use vm_memory::{FileOffset, MmapRegion};

use crate::QUEUE_SIZE_MAX;
use crate::cache_mode::CacheMode;
use crate::flush_record::FlushRecord;
use crate::inflight::Inflight;
use process::selinux;

/// The records of all rings of a device.
#[derive(Clone)]
pub struct InflightMemory {
    mapping: Arc<MmapRegion<()>>,
    queues: u16,
    entries: u16,
    /// Offset of the device's record. None in memory that another back end has created.
    device: Option<usize>,
}

/// Why the memory cannot be created or mapped.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct InflightError(String);

/// The offsets of an id in the device's record: of the byte that says whether it is set, and of its 16 bytes.
#[derive(Clone, Copy)]
struct IdField {
    state: usize,
    value: usize,
}

impl InflightMemory {
    /// Creates memory for the `wanted` numbers of rings and descriptors, as a file that cannot be resized.
    ///
    /// # Errors
    ///
    /// [`InflightError`] if the numbers exceed the device's limits, or the memory cannot be created.
    pub fn create(wanted: &VhostUserInflight, queues_max: u16) -> Result<(VhostUserInflight, File), InflightError> {
        check(wanted, queues_max)?;
        let bytes = bytes_of_rings(wanted.num_queues, QUEUE_SIZE_MAX) + DEVICE_BYTES;
        let make = || -> io::Result<File> {
            let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
            let file = File::from(rustix::fs::memfd_create("sealblk-inflight", flags)?);
            if let Err(error) = selinux::label_memory(&file) {
                log::warn!("SELinux may keep the virtual machine from this disk: cannot label its memory: {error}");
            }
            file.set_len(bytes)?;
            rustix::fs::fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
            Ok(file)
        };
        let file = make().map_err(|error| InflightError(error.to_string()))?;
        Ok((VhostUserInflight::new(bytes, 0, wanted.num_queues, wanted.queue_size), file))
    }

    /// Maps the memory that the front end sends.
    ///
    /// # Errors
    ///
    /// [`InflightError`] if it is smaller than announced, or could be truncated while it is in use.
    pub fn map(brought: &VhostUserInflight, file: File, queues_max: u16) -> Result<InflightMemory, InflightError> {
        check(brought, queues_max)?;
        let refused = |error: &dyn std::fmt::Display| InflightError(error.to_string());
        // Other back ends make room for as many descriptors as they are asked for.
        let is_large = brought.mmap_size == bytes_of_rings(brought.num_queues, QUEUE_SIZE_MAX) + DEVICE_BYTES;
        let entries = if is_large { QUEUE_SIZE_MAX } else { brought.queue_size };
        let of_rings = bytes_of_rings(brought.num_queues, entries);
        if brought.mmap_size < of_rings {
            return Err(refused(&"it is too small"));
        }
        let is_ours = brought.mmap_size >= of_rings + DEVICE_BYTES;
        let seals = rustix::fs::fcntl_get_seals(&file).map_err(|error| refused(&error))?;
        if !seals.contains(SealFlags::SHRINK) {
            return Err(refused(&"it is not sealed against being shrunk"));
        }
        let end = brought.mmap_offset.checked_add(brought.mmap_size);
        let len = file.metadata().map_err(|error| refused(&error))?.len();
        if end.is_none_or(|end| end > len) {
            return Err(refused(&"its file is shorter"));
        }
        let offset = FileOffset::new(file, brought.mmap_offset);
        let bytes = of_rings + if is_ours { DEVICE_BYTES } else { 0 };
        let mapping = MmapRegion::from_file(offset, bytes as usize).map_err(|error| refused(&error))?;
        Ok(InflightMemory {
            mapping: Arc::new(mapping),
            queues: brought.num_queues,
            entries,
            device: is_ours.then_some(of_rings as usize),
        })
    }

    /// The description and file of the memory, in the form that [`map`](Self::map) takes.
    pub fn shared(&self) -> Option<(VhostUserInflight, &File)> {
        let place = self.mapping.file_offset()?;
        let size = self.mapping.size() as u64;
        Some((VhostUserInflight::new(size, place.start(), self.queues, self.entries), place.file()))
    }

    /// Whether an earlier process has stored that the guest has chosen write through.
    ///
    /// A record of write back proves nothing. Cloud Hypervisor lets the guest change the mode while no process serves
    /// the disk, and never sends that setting. And 0.6.0 has stored write back for every guest that was migrated.
    pub fn is_write_through(&self) -> bool {
        let value = self.write_cache().map_or(UNSET, |cache| cache.load(Ordering::Acquire));
        // The front end may have written any other value: writing through is always safe.
        !matches!(value, UNSET | WRITE_BACK | UNKNOWN)
    }

    /// Stores the cache mode for the next process.
    pub fn note_cache_mode(&self, mode: CacheMode) {
        let value = match mode {
            CacheMode::Unknown => UNKNOWN,
            CacheMode::WriteBack => WRITE_BACK,
            CacheMode::WriteThrough => WRITE_THROUGH,
        };
        if let Some(cache) = self.write_cache() {
            cache.store(value, Ordering::Release);
        }
    }

    /// The claim under which the guest has used the volume last, if an earlier process has stored one.
    pub fn last_claim(&self) -> Option<Uuid> {
        self.read_id(CLAIM)
    }

    /// The volume that the guest has used last, if an earlier process has stored it.
    pub fn last_volume(&self) -> Option<Uuid> {
        self.read_id(VOLUME)
    }

    fn read_id(&self, field: IdField) -> Option<Uuid> {
        let (state, halves) = self.id_field(field)?;
        let value = halves.map(|half| half.load(Ordering::Acquire));
        (state.load(Ordering::Acquire) == SET).then(|| Uuid::from_u64_pair(value[0], value[1]))
    }

    /// Whether the guest [comes too late](Self::note_late).
    pub fn is_late(&self) -> bool {
        self.id_field(CLAIM).is_some_and(|(state, _)| state.load(Ordering::Acquire) == LATE)
    }

    /// Records that another guest has got the disk while this one was migrated or disconnected.
    pub fn note_late(&self) {
        if let Some((state, _)) = self.id_field(CLAIM) {
            state.store(LATE, Ordering::SeqCst);
        }
    }

    /// Takes [`note_late`](Self::note_late) back, for a guest that had a claim.
    pub fn forget_lateness(&self) {
        if let Some((state, _)) = self.id_field(CLAIM) {
            let _ = state.compare_exchange(LATE, SET, Ordering::SeqCst, Ordering::SeqCst);
        }
    }

    /// Whether both map one file.
    pub fn is_same(&self, other: &InflightMemory) -> bool {
        self.inode() == other.inode()
    }

    fn inode(&self) -> Option<u64> {
        let file = self.mapping.file_offset()?.file();
        Some(file.metadata().ok()?.ino())
    }

    /// Whether a process has [refused the guest for good](Self::note_refused_for_good).
    pub fn is_refused_for_good(&self) -> bool {
        self.byte(REFUSAL).is_some_and(|refusal| refusal.load(Ordering::Acquire) == SET)
    }

    /// Records that no later attempt of the guest can succeed. vhost-user has no way to say that, and the bridge of a
    /// block device would otherwise let its requests wait for ever.
    pub fn note_refused_for_good(&self) {
        if let Some(refusal) = self.byte(REFUSAL) {
            refusal.store(SET, Ordering::Release);
        }
    }

    /// Stores the volume that the guest uses from now on, and the claim under which it does so.
    pub fn note_claim(&self, volume: Uuid, claim: Uuid) {
        self.write_id(VOLUME, volume);
        self.write_id(CLAIM, claim);
    }

    fn write_id(&self, field: IdField, id: Uuid) {
        let Some((state, halves)) = self.id_field(field) else { return };
        // Clear the state first, so that a crash in between leaves no id rather than half of one.
        state.store(0, Ordering::SeqCst);
        let (high, low) = id.as_u64_pair();
        halves[0].store(high, Ordering::SeqCst);
        halves[1].store(low, Ordering::SeqCst);
        state.store(SET, Ordering::SeqCst);
    }

    pub fn flush_record(&self) -> Option<FlushRecord<'_>> {
        // SAFETY: as in `id_field`.
        self.device_field(FLUSH_RECORD).map(|field| FlushRecord(unsafe { AtomicU64::from_ptr(field.cast()) }))
    }

    fn write_cache(&self) -> Option<&AtomicU8> {
        self.byte(WRITE_CACHE)
    }

    fn byte(&self, offset: usize) -> Option<&AtomicU8> {
        // SAFETY: the byte is inside the mapping, which lives as long as `self`. This process accesses it only
        // atomically.
        self.device_field(offset).map(|field| unsafe { AtomicU8::from_ptr(field) })
    }

    fn id_field(&self, field: IdField) -> Option<(&AtomicU8, [&AtomicU64; 2])> {
        let state = self.device_field(field.state)?;
        let value = self.device_field(field.value)?.cast::<u64>();
        // SAFETY: as above. The record begins at a multiple of 64 bytes, and an id's two halves at a multiple of 8.
        unsafe {
            let halves = [AtomicU64::from_ptr(value), AtomicU64::from_ptr(value.add(1))];
            Some((AtomicU8::from_ptr(state), halves))
        }
    }

    /// The address of a field of the device's record, if there is one.
    fn device_field(&self, offset: usize) -> Option<*mut u8> {
        // SAFETY: the record has `DEVICE_BYTES` inside the mapping, and `offset` is below that.
        self.device.map(|device| unsafe { self.mapping.as_ptr().add(device + offset) })
    }

    /// The record of one ring, if there is one.
    pub fn of_queue(&self, index: u16) -> Option<Inflight> {
        let offset = usize::from(index) * Inflight::bytes(self.entries);
        (index < self.queues).then(|| Inflight::new(self.mapping.clone(), offset, self.entries)).flatten()
    }
}

fn check(inflight: &VhostUserInflight, queues_max: u16) -> Result<(), InflightError> {
    let queues = inflight.num_queues;
    let entries = inflight.queue_size;
    if queues == 0 || queues > queues_max || entries == 0 || entries > QUEUE_SIZE_MAX {
        return Err(InflightError(format!(
            "{queues} queues of {entries} are asked for, and there are {queues_max} of {QUEUE_SIZE_MAX} at most"
        )));
    }
    Ok(())
}

fn bytes_of_rings(queues: u16, entries: u16) -> u64 {
    u64::from(queues) * Inflight::bytes(entries) as u64
}

/// Size of the device's record, which follows the records of the rings. Bytes without a field are reserved.
const DEVICE_BYTES: u64 = 64;
// The device's record, by offsets.
const WRITE_CACHE: usize = 0;
const REFUSAL: usize = 2;
const CLAIM: IdField = IdField { state: 1, value: 8 };
const VOLUME: IdField = IdField { state: 3, value: 24 };
const FLUSH_RECORD: usize = 40;
// Values of the write cache setting. New memory is zero.
const UNSET: u8 = 0;
const WRITE_BACK: u8 = 1;
const WRITE_THROUGH: u8 = 2;
/// 0.6.0 reads this as write through.
const UNKNOWN: u8 = 3;
// States of the claim, of which the refusal has the first. New memory has none.
const SET: u8 = 1;
const LATE: u8 = 2;

#[cfg(test)]
mod tests {
    use super::*;

    fn mapped(inflight: &VhostUserInflight, file: &File) -> InflightMemory {
        InflightMemory::map(inflight, file.try_clone().unwrap(), 2).unwrap()
    }

    #[test]
    fn write_cache_setting_is_found_by_the_next_process() {
        let wanted = VhostUserInflight::new(0, 0, 2, 128);
        let (inflight, file) = InflightMemory::create(&wanted, 2).unwrap();
        assert!(!mapped(&inflight, &file).is_write_through());
        for mode in [CacheMode::WriteThrough, CacheMode::WriteBack, CacheMode::Unknown] {
            mapped(&inflight, &file).note_cache_mode(mode);
            assert_eq!(mapped(&inflight, &file).is_write_through(), mode == CacheMode::WriteThrough);
        }
        assert!(mapped(&inflight, &file).of_queue(1).is_some());
    }

    #[test]
    fn last_claim_is_found_by_the_next_process() {
        let wanted = VhostUserInflight::new(0, 0, 3, 8);
        let (inflight, file) = InflightMemory::create(&wanted, 4).unwrap();
        let mapped = || InflightMemory::map(&inflight, file.try_clone().unwrap(), 4).unwrap();
        assert_eq!(mapped().last_claim(), None);
        for claim in [Uuid::new_v4(), Uuid::new_v4()] {
            let volume = Uuid::new_v4();
            mapped().note_claim(volume, claim);
            assert_eq!(mapped().last_claim(), Some(claim));
            assert_eq!(mapped().last_volume(), Some(volume));
            assert!(!mapped().is_late());
        }
        mapped().note_late();
        assert!(mapped().is_late());
        assert_eq!(mapped().last_claim(), None);
        assert!(!mapped().is_write_through());
    }

    #[test]
    fn invalid_write_cache_setting_means_write_through() {
        let (inflight, file) = InflightMemory::create(&VhostUserInflight::new(0, 0, 1, 8), 1).unwrap();
        let memory = mapped(&inflight, &file);
        memory.write_cache().unwrap().store(0xff, Ordering::Relaxed);
        assert!(memory.is_write_through());
    }

    /// QEMU 10 asks for 128 descriptors and then starts rings of 256 for SeaBIOS.
    #[test]
    fn ring_may_be_larger_than_was_asked_for() {
        let (inflight, file) = InflightMemory::create(&VhostUserInflight::new(0, 0, 2, 128), 2).unwrap();
        assert_eq!((inflight.num_queues, inflight.queue_size), (2, 128));
        let memory = mapped(&inflight, &file);
        assert_eq!([0, 1].map(|index| memory.of_queue(index).unwrap().entries()), [QUEUE_SIZE_MAX; 2]);
        // The next process gets it from this one.
        let (shared, file) = memory.shared().unwrap();
        assert_eq!(mapped(&shared, file).of_queue(1).unwrap().entries(), QUEUE_SIZE_MAX);
    }

    #[test]
    fn memory_of_another_back_end_has_no_write_cache_setting() {
        let (_, file) = InflightMemory::create(&VhostUserInflight::new(0, 0, 2, 128), 2).unwrap();
        let theirs = VhostUserInflight::new(bytes_of_rings(2, 128), 0, 2, 128);
        let memory = mapped(&theirs, &file);
        memory.note_cache_mode(CacheMode::WriteThrough);
        assert!(!memory.is_write_through());
        assert_eq!(memory.of_queue(1).unwrap().entries(), 128);
    }
}
