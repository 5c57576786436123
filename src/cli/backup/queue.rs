//! Keeps prunes from the backups that wait for their turn in a restore of several disks.

use std::path::Path;

use admin::snapshots::now_s;
use backup::{Archive, BackupId, Hold};
use manager::operations::backup::host_name;

/// The holds of one command. Those that it does not release last for a week, so that the command can be repeated.
pub struct QueuedBackups<'a> {
    /// Tells this command from others that restore the same backups, and is the same for each attempt.
    destination: String,
    holds: Vec<Hold<'a>>,
}

impl<'a> QueuedBackups<'a> {
    /// For a restore to a directory, or else to the disks of this host.
    pub fn on_host(dir: Option<&Path>) -> QueuedBackups<'a> {
        let dir = dir.map(|dir| std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned())).unwrap_or_default();
        QueuedBackups::to(format!("{} {}", host_name(), dir.display()))
    }

    pub fn to(destination: String) -> QueuedBackups<'a> {
        QueuedBackups { destination, holds: Vec::new() }
    }

    /// Holds a backup. Its restore warns if the target takes no hold.
    pub fn add(&mut self, archive: Archive<'a>, id: BackupId) {
        let mut hold = Hold::new(archive, id, &format!("the turn of {id} for {}", self.destination));
        if hold.renew(now_s()).is_ok() {
            self.holds.push(hold);
        }
    }

    pub fn release(self) {
        for error in self.holds.into_iter().filter_map(|hold| hold.release().err()) {
            log::debug!("a hold stays: {error}");
        }
    }
}
