//! The table: the file with a record for each zone. `docs/format.md` describes its bytes.
//!
//! Two locks on the file tell other processes about its holder. One keeps a second holder out. The other says that the
//! zones whose records read "open" are checked by a process that still lives.

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::Advice;

use super::flight::LastFlights;
use super::sum::Sum;
use super::{Content, ZONE_BYTES, bytes_of_zone};
use process::wait;

/// The table of one file.
pub(super) struct ZoneTable(File);

/// A block that has failed its sum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Damage {
    pub(super) block: u64,
    /// The sum that the block should have.
    pub(super) right: Sum,
    /// The sum of the content that was found.
    pub(super) found: Sum,
}

/// What the table says about a zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Record {
    /// The zone was written without checksums. A record that is missing reads as this, too.
    Blank,
    /// Some checksums of the zone may be outdated. A record that is damaged reads as this, too.
    Doubted,
    /// The zone is open if the holder lives or has left a flight log, and else in doubt.
    Open {
        /// The total when the record was written. Release 0.8.0 stores none.
        total: Option<u64>,
    },
    /// The summary of a closed zone.
    Closed {
        total: u64,
        /// A random number, by which a reader sees that the zone was opened and closed again.
        nonce: u32,
    },
}

/// The identity of a table among the open files of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TableId {
    device: u64,
    inode: u64,
}

/// A lock on the table, as the number of the byte that it covers.
#[derive(Clone, Copy)]
enum Lock {
    Holder = 0,
    Checking = 1,
}

impl Record {
    /// A new summary.
    pub(super) fn closed(total: u64) -> Record {
        let random = RandomState::new().hash_one(total) as u32;
        Record::Closed { total, nonce: random.max(OPEN_NONCE + 1) }
    }

    fn encode(self, zone: u64) -> [u8; RECORD_BYTES] {
        let (total, nonce) = match self {
            Record::Blank => return [0; RECORD_BYTES],
            Record::Doubted => (u64::MAX, 0),
            Record::Open { total } => (total.unwrap_or(0), OPEN_NONCE),
            Record::Closed { total, nonce } => (total, nonce),
        };
        let mut bytes = [0; RECORD_BYTES];
        bytes[..8].copy_from_slice(&total.to_le_bytes());
        bytes[8..12].copy_from_slice(&nonce.to_le_bytes());
        let check = crc_fast::crc32_iscsi(&bytes[..12]) ^ zone as u32;
        let check = if matches!(self, Record::Open { total: Some(_) }) { !check } else { check };
        bytes[12..].copy_from_slice(&check.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8; RECORD_BYTES], zone: u64) -> Record {
        let [total @ .., n0, n1, n2, n3, _, _, _, _] = *bytes;
        let total = u64::from_le_bytes(total);
        let candidates = match u32::from_le_bytes([n0, n1, n2, n3]) {
            0 => [Record::Blank; 2],
            OPEN_NONCE => [Record::Open { total: Some(total) }, Record::Open { total: None }],
            nonce => [Record::Closed { total, nonce }; 2],
        };
        candidates.into_iter().find(|record| record.encode(zone) == *bytes).unwrap_or(Record::Doubted)
    }
}

impl Damage {
    fn encode(self) -> [u8; RECORD_BYTES] {
        (u128::from(self.block) | u128::from(self.right.0) << 64 | u128::from(self.found.0) << 96).to_le_bytes()
    }

    /// `None` for an empty slot, whose two sums are equal.
    fn decode(bytes: [u8; RECORD_BYTES]) -> Option<Damage> {
        let bits = u128::from_le_bytes(bytes);
        let damage = Damage { block: bits as u64, right: Sum((bits >> 64) as u32), found: Sum((bits >> 96) as u32) };
        (damage.right != damage.found).then_some(damage)
    }
}

impl ZoneTable {
    pub(super) fn new(file: File) -> ZoneTable {
        ZoneTable(file)
    }

    /// Overwrites a table, without syncing it. After an error the table is empty.
    pub(super) fn format(file: &File, length_bytes: u64, content: Content) -> io::Result<()> {
        let record = if content == Content::Zeros { Record::closed(0) } else { Record::Blank };
        let records: Vec<u8> = (0..length_bytes.div_ceil(ZONE_BYTES)).flat_map(|zone| record.encode(zone)).collect();
        file.set_len(0)?;
        let written = file.write_all_at(&records, offset_of(0));
        written.and_then(|()| file.write_all_at(&header(length_bytes), 0)).inspect_err(|_| _ = file.set_len(0))
    }

    pub(super) fn file(&self) -> &File {
        &self.0
    }

    pub(super) fn id(&self) -> io::Result<TableId> {
        let metadata = self.0.metadata()?;
        Ok(TableId { device: metadata.dev(), inode: metadata.ino() })
    }

    pub(super) fn is_deleted(&self) -> io::Result<bool> {
        Ok(self.0.metadata()?.nlink() == 0)
    }

    /// The length of the file that the table was written for. `None` if the header is not valid.
    pub(super) fn length_bytes(&self) -> io::Result<Option<u64>> {
        let mut bytes = [0; HEADER_BYTES];
        self.read_up_to_end(0, &mut bytes)?;
        let [_, _, length, _] = bytes.as_chunks::<8>().0 else { return Ok(None) };
        let length_bytes = u64::from_le_bytes(*length);
        let is_valid = bytes == header(length_bytes) && (1..=super::LENGTH_BYTES_MAX).contains(&length_bytes);
        Ok(is_valid.then_some(length_bytes))
    }

    /// Adapts the table to a file whose length has changed from `old_bytes`, by `growth`.
    pub(super) fn resize(&self, old_bytes: u64, length_bytes: u64, growth: Content) -> io::Result<()> {
        let zones = length_bytes.div_ceil(ZONE_BYTES);
        let (first, record) = if growth == Content::Zeros && length_bytes > old_bytes {
            // A zone that has a record already may have been written.
            let recorded = self.0.metadata()?.len().saturating_sub(offset_of(0)).div_ceil(RECORD_BYTES as u64);
            (old_bytes.div_ceil(ZONE_BYTES).max(recorded), Record::closed(0))
        } else {
            (old_bytes.min(length_bytes) / ZONE_BYTES, Record::Blank)
        };
        self.write(first, (first..zones).map(|_| record))?;
        self.sync()?;
        self.0.write_all_at(&header(length_bytes), 0)
    }

    pub(super) fn record(&self, zone: u64) -> io::Result<Record> {
        let mut bytes = [0; RECORD_BYTES];
        self.read_up_to_end(offset_of(zone), &mut bytes)?;
        Ok(Record::decode(&bytes, zone))
    }

    /// The records of the first `zones` zones.
    pub(super) fn records(&self, zones: u64) -> io::Result<Vec<Record>> {
        let mut bytes = vec![[0; RECORD_BYTES]; zones as usize];
        self.read_up_to_end(offset_of(0), bytes.as_flattened_mut())?;
        Ok((0..).zip(&bytes).map(|(zone, bytes)| Record::decode(bytes, zone)).collect())
    }

    /// Writes the records of the zones from `first` on, without syncing them.
    pub(super) fn write(&self, first: u64, records: impl IntoIterator<Item = Record>) -> io::Result<()> {
        let bytes: Vec<u8> = (first..).zip(records).flat_map(|(zone, record)| record.encode(zone)).collect();
        self.0.write_all_at(&bytes, offset_of(first))
    }

    /// The content of all slots for damage.
    pub(super) fn damage(&self) -> io::Result<Vec<Option<Damage>>> {
        let mut slots = vec![[0; RECORD_BYTES]; DAMAGE_SLOTS];
        self.read_up_to_end(offset_of_slot(0), slots.as_flattened_mut())?;
        Ok(slots.into_iter().map(Damage::decode).collect())
    }

    /// Fills or empties a slot, without syncing it.
    pub(super) fn write_damage(&self, index: usize, damage: Option<Damage>) -> io::Result<()> {
        self.0.write_all_at(&damage.map_or([0; RECORD_BYTES], Damage::encode), offset_of_slot(index))
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        super::sync(&self.0).map_err(io::Error::from)
    }

    /// Drops the cached records. They may be older than what another host has written, or newer than the drive's.
    pub(super) fn forget_cached(&self) {
        let _ = rustix::fs::fadvise(&self.0, 0, None, Advice::DontNeed);
    }

    /// See [`unchecked_bytes`](super::unchecked_bytes).
    pub(super) fn unchecked_bytes(&self, flight_log: &Path, length_bytes: u64) -> io::Result<u64> {
        let Some(covered_bytes) = self.length_bytes()? else { return Ok(length_bytes) };
        let covered_bytes = covered_bytes.min(length_bytes);
        let is_checking = self.is_checking();
        let has_log = !is_checking && LastFlights::read(flight_log, covered_bytes).is_some();
        let mut unchecked_bytes = 0;
        for (zone, record) in (0..).zip(self.records(covered_bytes.div_ceil(ZONE_BYTES))?) {
            let is_checked = match record {
                Record::Closed { .. } => true,
                Record::Open { total } => is_checking || (has_log && total.is_some()),
                Record::Blank | Record::Doubted => false,
            };
            if !is_checked {
                let bytes = bytes_of_zone(zone, covered_bytes);
                unchecked_bytes += bytes.end - bytes.start;
            }
        }
        Ok(unchecked_bytes)
    }

    /// Becomes the only holder. Waits briefly for one that is ending, and does nothing where there are no locks.
    pub(super) fn lock_as_holder(&self) -> io::Result<()> {
        let deadline = Instant::now() + HOLDER_PATIENCE;
        while let Err(error) = self.control(libc::F_OFD_SETLK, libc::F_WRLCK, Lock::Holder)
            && matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::EACCES))
        {
            if Instant::now() >= deadline {
                return Err(io::Error::new(io::ErrorKind::ResourceBusy, "another process writes its checksums"));
            }
            wait::pause(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Lets the next holder in. Closing the file is not enough, because a child process may have inherited it.
    pub(super) fn unlock_as_holder(&self) {
        let _ = self.control(libc::F_OFD_SETLK, libc::F_UNLCK, Lock::Holder);
    }

    /// Tells readers whether this process checks the open zones.
    pub(super) fn set_checking(&self, is_checking: bool) {
        let kind = if is_checking { libc::F_WRLCK } else { libc::F_UNLCK };
        // Without the lock, readers take open zones for unchecked.
        let _ = self.control(libc::F_OFD_SETLK, kind, Lock::Checking);
    }

    /// Whether a holder checks the open zones.
    pub(super) fn is_checking(&self) -> bool {
        self.control(libc::F_OFD_GETLK, libc::F_RDLCK, Lock::Checking).is_ok_and(|kind| kind != libc::F_UNLCK)
    }

    /// Calls fcntl(2) for a lock, and returns the kind of lock that the kernel has filled in.
    fn control(&self, command: i32, kind: i32, lock: Lock) -> io::Result<i32> {
        let l_whence = libc::SEEK_SET as _;
        let mut record = libc::flock { l_type: kind as _, l_whence, l_start: lock as _, l_len: 1, l_pid: 0 };
        // SAFETY: the descriptor and the record are live during the call.
        let result = unsafe { libc::fcntl(self.0.as_raw_fd(), command, &mut record) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(record.l_type.into()) }
    }

    /// Reads into zeroed memory, and leaves what lies beyond the end of the file.
    fn read_up_to_end(&self, mut offset: u64, mut bytes: &mut [u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let count = match self.0.read_at(bytes, offset) {
                Ok(0) => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => 0,
                count => count?,
            };
            offset += count as u64;
            bytes = &mut bytes[count..];
        }
        Ok(())
    }
}

fn header(length_bytes: u64) -> [u8; HEADER_BYTES] {
    let mut bytes = [0; HEADER_BYTES];
    bytes[..16].copy_from_slice(MAGIC);
    bytes[16..24].copy_from_slice(&length_bytes.to_le_bytes());
    let check = crc_fast::crc32_iscsi(&bytes[..28]);
    bytes[28..].copy_from_slice(&check.to_le_bytes());
    bytes
}

fn offset_of(zone: u64) -> u64 {
    offset_of_slot(DAMAGE_SLOTS) + zone * RECORD_BYTES as u64
}

fn offset_of_slot(index: usize) -> u64 {
    (HEADER_BYTES + index * RECORD_BYTES) as u64
}

const MAGIC: &[u8; 16] = b"sealblk zones 1\n";
/// How many damaged blocks a table can name. With the header they take 64 KiB, mostly as a hole.
pub(super) const DAMAGE_SLOTS: usize = if cfg!(test) { 6 } else { 4094 };
const HEADER_BYTES: usize = 32;
const RECORD_BYTES: usize = 16;
const OPEN_NONCE: u32 = 1;
const HOLDER_PATIENCE: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_that_is_damaged_or_misplaced_is_doubted() {
        let open = |total| Record::Open { total };
        for record in [Record::Blank, Record::Doubted, open(None), open(Some(0)), Record::closed(0), Record::closed(77)]
        {
            let bytes = record.encode(5);
            assert_eq!(Record::decode(&bytes, 5), record);
            assert!(matches!(Record::decode(&bytes, 6), Record::Blank | Record::Doubted));
            for bit in 0..RECORD_BYTES * 8 {
                let mut damaged = bytes;
                damaged[bit / 8] ^= 1 << (bit % 8);
                assert_eq!(Record::decode(&damaged, 5), Record::Doubted, "bit {bit} of {record:?}");
            }
        }
    }
}
