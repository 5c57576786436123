//! Keeps the writes to a read-only disk in memory.
//!
//! The snapshot of a running machine has file systems as after a power cut. The kernel has to replay their journals,
//! even for a read-only mount. Without the replay, files that the guest had flushed would be missing.

use std::collections::HashMap;

use rustix::io::Errno;
use vm_memory::VolatileSlice;

use super::queue::Command;

/// The sectors that were written, by their numbers.
#[derive(Default)]
pub struct Overlay(HashMap<u64, Box<[u8; SECTOR_BYTES]>>);

impl Overlay {
    /// Carries out a command that would change the disk. `data` is that of a write. Returns `None` for a read.
    pub fn take(&mut self, command: Command, data: VolatileSlice<'_>) -> Option<Result<(), Errno>> {
        match command {
            Command::Read { .. } => None,
            Command::Write { offset, len } => Some(self.write(offset, len as usize, data)),
            Command::Flush => Some(Ok(())),
            // The kernel writes zeros instead.
            Command::Zero { .. } => Some(Err(Errno::OPNOTSUPP)),
        }
    }

    /// Puts the written sectors over `data`, which was read from the disk at `offset`.
    pub fn cover(&self, offset: u64, data: VolatileSlice<'_>) {
        for (number, place) in sectors(offset, data.len(), data) {
            if let Some(sector) = self.0.get(&number) {
                place.copy_from(&sector[..]);
            }
        }
    }

    fn write(&mut self, offset: u64, len: usize, data: VolatileSlice<'_>) -> Result<(), Errno> {
        if self.0.len() * SECTOR_BYTES + len > BYTES_MAX {
            return Err(Errno::NOSPC);
        }
        for (number, place) in sectors(offset, len, data) {
            let sector = self.0.entry(number).or_insert_with(|| Box::new([0; SECTOR_BYTES]));
            place.copy_to(&mut sector[..]);
        }
        Ok(())
    }
}

/// The number and the memory of each sector in the first `len` bytes of `data`, which belongs to `offset`.
fn sectors(offset: u64, len: usize, data: VolatileSlice<'_>) -> impl Iterator<Item = (u64, VolatileSlice<'_>)> {
    let places = (0..len).step_by(SECTOR_BYTES).map_while(move |start| data.subslice(start, SECTOR_BYTES).ok());
    (offset / SECTOR_BYTES as u64..).zip(places)
}

const SECTOR_BYTES: usize = 512;
/// The most that is kept: twice the largest journal of XFS.
const BYTES_MAX: usize = 4 << 30;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_has_the_written_sectors_and_the_disk_between_them() {
        let mut overlay = Overlay::default();
        for (sector, byte) in [(3, 7), (5, 8), (3, 9)] {
            let mut data = [byte; 1024];
            let write = Command::Write { offset: sector * 512, len: 512 };
            assert_eq!(overlay.take(write, VolatileSlice::from(&mut data[..])), Some(Ok(())));
        }
        let mut read = [1; 5 * 512];
        overlay.cover(2 * 512, VolatileSlice::from(&mut read[..]));
        assert_eq!(read[..], [[1; 512], [9; 512], [1; 512], [8; 512], [1; 512]].concat());
    }
}
