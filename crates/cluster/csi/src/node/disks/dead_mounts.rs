//! Keeps track of the pods whose folder has ended with both the driver and `serve`.
//!
//! A container keeps its dead mount even if the kubelet publishes the disk again.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use tonic::Status;

use super::NodeDisk;
use super::unstage::other_mounts;
use crate::request::of_device;
use block_device::mounts;

impl NodeDisk<'_> {
    /// Notes where pods see the present folder, which is about to be replaced.
    pub(super) fn note_dead_mounts(&self) -> Result<(), Status> {
        let Some(folder) = mounts::at(&self.published()).map_err(of_device)? else { return Ok(()) };
        let mut dead = self.noted_mounts();
        dead.extend(other_mounts(&folder)?.into_iter().map(|mounted| mounted.dir));
        self.note_mounts(&dead)
    }

    /// Forgets the pods that are gone or mended, and returns whether any is left.
    ///
    /// A guest shows that the pods which were published again have the new one.
    pub fn review_dead_mounts(&self, has_guest: bool) -> Result<bool, Status> {
        let mut dead = self.noted_mounts();
        if dead.is_empty() {
            return Ok(false);
        }
        let folder = mounts::at(&self.published()).map_err(of_device)?;
        let working = if has_guest { folder.map(|folder| folder.device) } else { None };
        let table = mounts::all().map_err(of_device)?;
        dead.retain(|dir| table.iter().any(|mounted| mounted.dir == *dir && Some(mounted.device) != working));
        self.note_mounts(&dead)?;
        Ok(!dead.is_empty())
    }

    fn noted_mounts(&self) -> BTreeSet<PathBuf> {
        fs::read_to_string(self.dir.join(DEAD_MOUNTS)).unwrap_or_default().lines().map(PathBuf::from).collect()
    }

    fn note_mounts(&self, dirs: &BTreeSet<PathBuf>) -> Result<(), Status> {
        if *dirs == self.noted_mounts() {
            return Ok(());
        }
        let lines: Vec<_> = dirs.iter().map(PathBuf::as_path).map(Path::to_string_lossy).collect();
        self.write(DEAD_MOUNTS, &lines.join("\n")).map_err(|source| self.failed("note the pods of", &source))
    }
}

const DEAD_MOUNTS: &str = "dead-mounts";
