//! How an operation that takes long reports to its caller.

/// Receives the progress of a fill, a merge, a backup or a restore. Every method has a default.
pub trait Progress {
    /// A fill has reached this byte of the origin.
    fn filled(&mut self, _done_bytes: u64, _total_bytes: u64) {}

    /// A backup or a restore has copied so many bytes.
    fn copied(&mut self, _done_bytes: u64, _total_bytes: u64) {}

    /// A scrub has reached this byte of the volume.
    fn compared(&mut self, _done_bytes: u64, _total_bytes: u64) {}

    /// Called often during a fill that runs in this process, a backup and a restore. Returning false stops that work.
    fn goes_on(&mut self) -> bool {
        true
    }

    /// A merge of deleted snapshots has yet to move so many bytes.
    fn merging(&mut self, _left_bytes: u64) {}

    /// The work does not get on for this reason, and is tried again.
    fn trouble(&mut self, reason: &str) {
        log::warn!("{reason}");
    }
}

/// For a caller that shows no progress.
pub struct Quiet;

impl Progress for Quiet {}
