//! Keeps prunes from the backups that wait for their turn in a restore of several disks.

use admin::snapshots::now_s;
use backup::{Archive, BackupId, Hold};

/// The holds of one command. Those that it does not release last for a week, so that the command can be repeated.
#[derive(Default)]
pub struct QueuedBackups<'a> {
    holds: Vec<Hold<'a>>,
}

impl<'a> QueuedBackups<'a> {
    /// Holds a backup. Its restore warns if the target takes no hold.
    pub fn add(&mut self, archive: Archive<'a>, id: BackupId) {
        let mut hold = Hold::new(archive, id, &format!("the turn of {id}"));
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
