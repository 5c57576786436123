//! Keeps bulk writers from filling a file system: reverts, imports, and the fills of clones.
//!
//! A full file system stops every guest that writes to it. So a bulk writer leaves a **margin** free on each file
//! system that it writes to: 5 %, but at most 4 GiB. If it knows how much space it needs, it [checks](Room::check)
//! before its first change. It also asks a [`RoomGuard`] before each write, because others may use up space meanwhile.
//!
//! An import cannot be taken back or continued, so it [may use the margin](Room::without_margin).

use std::fmt;
use std::time::{Duration, Instant};

use super::Volume;
use super::attachment::Attachment;
use block_io::size;
use model::NodeName;
use replication_io::measure;
use replication_io::wire::FreeSpace;

/// A measurement of the free space on the file system of a volume's folder, or of one of its copies.
#[derive(Clone, Debug)]
pub struct Room {
    /// The node of the copy. `None` for a volume without copies.
    node: Option<NodeName>,
    space: FreeSpace,
    has_margin: bool,
}

/// The error for a write that would use the margin of a file system.
#[derive(Debug, thiserror::Error)]
pub struct LittleRoom {
    node: Option<NodeName>,
    free_bytes: u64,
    margin_bytes: u64,
    /// The space that the writer needs. `None` if it does not know how much it still has to write.
    needed_bytes: Option<u64>,
}

/// Checks each write of a bulk writer against the free space, and measures that again after a number of writes.
pub struct RoomGuard {
    /// How much may be written before the next measurement.
    allowed_bytes: u64,
    /// What the last measurement has allowed.
    granted_bytes: u64,
    measured: Instant,
    /// For a writer that replaces the content of a volume, the measurements from before it began.
    replaced: Vec<Room>,
}

impl Room {
    /// Measures the folder of a volume. The result is empty if that fails: the writes will then report the reason.
    pub fn of_folder(volume: &Volume) -> Vec<Room> {
        let Some(store) = volume.store() else { return Vec::new() };
        match measure::folder(store.dir()) {
            Ok(space) => vec![Room { node: None, space, has_margin: true }],
            Err(_) => Vec::new(),
        }
    }

    /// Measures the folder, or every copy. A copy that does not answer is left out, because the writer is about to drop
    /// it.
    pub fn of_attachment(attachment: &Attachment) -> Vec<Room> {
        let Some(copies) = attachment.copies() else { return Room::of_folder(attachment.volume()) };
        copies.measure().into_iter().map(|copy| Room::of_copy(copy.node, copy.space)).collect()
    }

    /// The measurement that a node has sent of its copy.
    pub fn of_copy(node: NodeName, space: FreeSpace) -> Room {
        Room { node: Some(node), space, has_margin: true }
    }

    /// The same measurement for a writer that may use all free space.
    pub fn without_margin(self) -> Room {
        Room { has_margin: false, ..self }
    }

    /// The space that the volume takes on this file system.
    pub fn used_bytes(&self) -> u64 {
        self.space.copy_bytes
    }

    /// Checks that `needed_bytes` more fit without using the margin. A need of 0 always passes.
    pub fn check(&self, needed_bytes: u64) -> Result<(), LittleRoom> {
        if needed_bytes > self.spare_bytes() {
            return Err(self.too_little(Some(needed_bytes)));
        }
        Ok(())
    }

    /// The free space beyond the margin.
    fn spare_bytes(&self) -> u64 {
        self.space.free_bytes.saturating_sub(self.margin_bytes())
    }

    fn margin_bytes(&self) -> u64 {
        if !self.has_margin {
            return 0;
        }
        let FreeSpace { free_bytes, copy_bytes, total_bytes, .. } = self.space;
        // An older replica does not tell the size of its file system.
        let total_bytes = total_bytes.unwrap_or(free_bytes.saturating_add(copy_bytes));
        measure::margin_bytes(total_bytes)
    }

    fn too_little(&self, needed_bytes: Option<u64>) -> LittleRoom {
        LittleRoom {
            node: self.node.clone(),
            free_bytes: self.space.free_bytes,
            margin_bytes: self.margin_bytes(),
            needed_bytes,
        }
    }
}

impl RoomGuard {
    /// Creates a guard for a writer whose writes all take new space.
    pub fn new() -> RoomGuard {
        RoomGuard::replacing(Vec::new())
    }

    /// Creates a guard for a writer that replaces the content of a volume, and so may reuse the space that the volume
    /// already takes.
    ///
    /// `rooms` are the measurements from before the first write.
    pub fn replacing(rooms: Vec<Room>) -> RoomGuard {
        RoomGuard { allowed_bytes: 0, granted_bytes: 0, measured: Instant::now(), replaced: rooms }
    }

    /// Checks that a write of `bytes` leaves the margin free. Calls `measure` if the last measurement is used up or too
    /// old.
    pub fn allow(&mut self, bytes: u64, measure: impl FnOnce() -> Vec<Room>) -> Result<(), LittleRoom> {
        if bytes > self.allowed_bytes || self.measured.elapsed() > MEASUREMENT_AGE_MAX {
            let mut allowed_bytes = ALLOWED_BYTES_MAX;
            for room in measure() {
                // If others write at the same time, this writer then uses at most a quarter of the margin before it
                // notices.
                if room.has_margin {
                    allowed_bytes = allowed_bytes.min(room.margin_bytes() / 4);
                }
                if self.has_grown(&room) && room.spare_bytes() < bytes {
                    return Err(room.too_little(None));
                }
                // A writer that replaces content is measured again before it can have filled the file system.
                allowed_bytes = allowed_bytes.min(room.spare_bytes());
            }
            self.allowed_bytes = allowed_bytes;
            self.granted_bytes = allowed_bytes;
            self.measured = Instant::now();
        }
        self.allowed_bytes = self.allowed_bytes.saturating_sub(bytes);
        Ok(())
    }

    /// The most to ask for at once, so that a large write is not refused where small ones would fit.
    pub fn step_bytes(&self) -> u64 {
        self.granted_bytes / 4
    }

    /// Returns true if the volume now takes more space than the content that is being replaced, or if none is replaced.
    fn has_grown(&self, room: &Room) -> bool {
        let Some(before) = self.replaced.iter().find(|before| before.node == room.node) else { return true };
        room.used_bytes() > before.used_bytes().saturating_add(EXTENT_TREE_BYTES)
    }
}

impl Default for RoomGuard {
    fn default() -> RoomGuard {
        RoomGuard::new()
    }
}

impl fmt::Display for LittleRoom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(needed_bytes) = self.needed_bytes {
            write!(f, "it needs {}, but ", size::rounded(needed_bytes))?;
        }
        match &self.node {
            Some(node) => write!(f, "node {node}")?,
            None => f.write_str("the file system of the volume")?,
        }
        let free = size::rounded(self.free_bytes);
        if self.margin_bytes == 0 {
            return write!(f, " has {free} free: make room");
        }
        let margin = size::rounded(self.margin_bytes);
        write!(f, " has {free} free and leaves its last {margin} to the guests: make room")
    }
}

/// The most that is written between two measurements. Measuring a copy on another node costs a connection.
const ALLOWED_BYTES_MAX: u64 = 64 << 20;
const MEASUREMENT_AGE_MAX: Duration = Duration::from_secs(1);
/// How much more space the same data may take in another layout of extents.
const EXTENT_TREE_BYTES: u64 = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// A file system of 1000 MiB, whose margin is 50 MiB.
    fn room(node: &str, free_mib: u64, used_mib: u64) -> Room {
        let space = FreeSpace {
            free_bytes: free_mib * MIB,
            copy_bytes: used_mib * MIB,
            total_bytes: Some(1000 * MIB),
            ..FreeSpace::default()
        };
        Room { node: Some(node.parse().unwrap()), space, has_margin: true }
    }

    #[test]
    fn check_leaves_the_margin_unless_nothing_is_needed() {
        room("a", 60, 0).check(10 * MIB).unwrap();
        room("a", 0, 0).check(0).unwrap();
        let error = room("a", 60, 0).check(11 * MIB).unwrap_err().to_string();
        assert_eq!(
            error,
            "it needs 11 MiB, but node a has 60 MiB free and leaves its last 50 MiB to the guests: make room"
        );
    }

    #[test]
    fn guard_stops_at_the_margin_of_the_fullest_copy() {
        let mut guard = RoomGuard::new();
        let mut free_mib = 100;
        while guard.allow(MIB, || vec![room("a", 900, 0), room("b", free_mib, 0)]).is_ok() {
            free_mib -= 1;
        }
        assert_eq!(free_mib, 50);
    }

    #[test]
    fn guard_lets_an_import_use_the_space_of_the_old_content() {
        let mut guard = RoomGuard::replacing(vec![room("a", 10, 500)]);
        guard.allow(20 * MIB, || vec![room("a", 10, 500)]).unwrap();
        guard.allow(20 * MIB, || vec![room("a", 5, 505)]).unwrap_err();
    }
}
