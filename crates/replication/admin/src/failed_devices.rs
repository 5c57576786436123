//! The file in which the CSI driver of a node lists its failed block devices and file systems, for `sealblk metrics`.
//!
//! A pod is replaced within seconds, so an entry outlasts its failure. Otherwise no scrape would see it.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::snapshots::now_s;
use block_io::statistics::PvcRef;
use disk_format::{StateFile, StateKind};

/// The last failure of a volume's device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedDevice {
    /// The name of the disk, or of the `Volume` object.
    pub name: String,
    pub pvc: Option<PvcRef>,
    /// When the failure was noticed, in seconds since 1970. `None` if no process has noticed it.
    pub noticed_s: Option<u64>,
    /// False once nothing has the failed device any more.
    pub is_present: bool,
}

/// The list of one driver.
pub struct FailedDevices {
    file: StateFile<Vec<FailedDevice>>,
    entries: Vec<FailedDevice>,
    /// What the file has.
    stored: Vec<FailedDevice>,
}

impl FailedDevice {
    pub fn now(name: &str, pvc: Option<PvcRef>) -> FailedDevice {
        FailedDevice { name: name.to_owned(), pvc, noticed_s: Some(now_s()), is_present: true }
    }
}

impl FailedDevices {
    /// Reads the list of the driver that has its disks in `run_dir`.
    pub fn of_driver(run_dir: &Path) -> FailedDevices {
        let file = StateFile::new(run_dir.with_added_extension(EXTENSION), StateKind::Report);
        let stored: Vec<FailedDevice> = file.read().unwrap_or_default();
        FailedDevices { file, entries: stored.clone(), stored }
    }

    pub fn into_entries(self) -> Vec<FailedDevice> {
        self.entries
    }

    /// Notes a failure in the place of an earlier one of the same volume, or of a PVC of the same name.
    pub fn add(&mut self, failed: FailedDevice) {
        self.entries.retain(|entry| entry.name != failed.name && (entry.pvc.is_none() || entry.pvc != failed.pvc));
        self.entries.push(failed);
    }

    /// Notes which failures are over, forgets old ones, and stores the list if it has changed.
    pub fn update(&mut self, is_present: impl Fn(&str) -> bool) -> io::Result<()> {
        for entry in &mut self.entries {
            entry.is_present = is_present(&entry.name);
        }
        let is_recent = |entry: &FailedDevice| now_s().abs_diff(entry.noticed_s.unwrap_or(0)) < KEPT_SECONDS;
        self.entries.retain(|entry| entry.is_present || is_recent(entry));
        if self.entries == self.stored {
            return Ok(());
        }
        self.file.write(&self.entries)?;
        self.stored = self.entries.clone();
        Ok(())
    }
}

const EXTENSION: &str = "failed-devices";
const KEPT_SECONDS: u64 = 24 * 3600;
