//! Finds the pods whose folder has ended with both the driver and `serve`. A new folder does not reach such a pod.

use std::fs;

use tonic::Status;

use super::NodeDisk;
use super::unstage::other_mounts;
use crate::request::of_device;
use block_device::mounts::{self, Mounted};

impl NodeDisk<'_> {
    /// Notes where pods see the present folder, which is about to be replaced.
    pub(super) fn note_dead_mounts(&self) -> Result<(), Status> {
        let Some(folder) = mounts::at(&self.published()).map_err(of_device)? else { return Ok(()) };
        let mut dead = self.dead_mounts()?;
        dead.extend(other_mounts(&folder)?);
        let text: String = dead.iter().map(|mounted| line_of(mounted) + "\n").collect();
        self.write(DEAD_MOUNTS, &text).map_err(|source| self.failed("note the pods of", &source))
    }

    /// The noted mounts that are still there.
    pub fn dead_mounts(&self) -> Result<Vec<Mounted>, Status> {
        let Ok(noted) = fs::read_to_string(self.dir.join(DEAD_MOUNTS)) else { return Ok(Vec::new()) };
        // The kernel may give a later folder the number of a dead one.
        let present = mounts::at(&self.published()).map_err(of_device)?.map(|folder| folder.device);
        let mut table = mounts::all().map_err(of_device)?;
        table.retain(|mounted| Some(mounted.device) != present && noted.lines().any(|line| line == line_of(mounted)));
        Ok(table)
    }
}

fn line_of(mounted: &Mounted) -> String {
    format!("{} {}", mounted.device, mounted.dir.display())
}

const DEAD_MOUNTS: &str = "dead-mounts";
