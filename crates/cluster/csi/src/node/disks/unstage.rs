//! Keeps a disk whose pods have gone for as long as its file `disk.img` is in use.
//!
//! KubeVirt hotplugs a disk by mounting `disk.img` from an attachment pod into the VM's pod. The kubelet knows only of the
//! attachment pod, and unstages the volume when that pod is deleted. Without `serve` the VM would pause for good, and
//! KubeVirt could not even remove its mount.
//!
//! The kubelet repeats a refused call only every two minutes, and forgets the volume when it restarts. So the driver
//! notes the call, and ends the disk by itself when the last user has gone.

use std::{fs, io};

use tonic::Status;

use super::{Disks, NodeDisk};
use crate::request::{BusyVolumes, of_device};
use block_device::mounts::{self, Mounted};
use block_device::users::Obstacle;

impl Disks {
    /// Ends the disks that were in use when they should be unstaged, and are free now.
    pub fn finish_unstaging(&self, pending: &BusyVolumes) {
        for volume in self.volumes() {
            if let Err(error) = self.disk(&volume).finish_unstaging(pending)
                && let Some(held_back) = self.log_limit.allow()
            {
                log::warn!("{}{held_back}", error.message());
            }
        }
    }
}

impl NodeDisk<'_> {
    /// Ends the disk. FAILED_PRECONDITION while `disk.img` is open, or mounted by itself.
    pub fn unstage(&self) -> Result<(), Status> {
        let Some(user) = self.user_of_file()? else { return self.end() };
        self.write(UNSTAGED, "").map_err(|source| self.failed("unstage", &source))?;
        Err(Status::failed_precondition(format!("{IMAGE} of volume {} is in use: {user}", self.volume)))
    }

    /// Forgets a refused call to unstage the disk, because a new pod wants it.
    pub fn cancel_unstaging(&self) -> Result<(), Status> {
        match fs::remove_file(self.dir.join(UNSTAGED)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(self.failed("keep", &error)),
            _ => Ok(()),
        }
    }

    fn finish_unstaging(&self, pending: &BusyVolumes) -> Result<(), Status> {
        // The first look is without the turn, which would make the kubelet's calls fail.
        if self.is_left_over()?
            && let Some(_turn) = pending.try_enter(&self.volume)
            && self.is_left_over()?
        {
            self.end()?;
            log::info!("volume {} is unstaged, as its {IMAGE} is no longer in use", self.volume);
        }
        Ok(())
    }

    /// Whether the disk should be unstaged, and nothing uses it.
    fn is_left_over(&self) -> Result<bool, Status> {
        if !self.dir.join(UNSTAGED).exists() {
            return Ok(false);
        }
        // A driver of release 0.8 leaves the note when it gives the disk to a new pod, so every mount counts here.
        let Some(folder) = mounts::at(&self.published()).map_err(of_device)? else { return Ok(true) };
        Ok(other_mounts(&folder)?.is_empty() && Obstacle::of_files_on(folder.device).is_none())
    }

    /// Finds a user of `disk.img`. This does not wait for `serve`.
    fn user_of_file(&self) -> Result<Option<Obstacle>, Status> {
        let Some(folder) = mounts::at(&self.published()).map_err(of_device)? else { return Ok(None) };
        if let Some(process) = Obstacle::of_files_on(folder.device) {
            return Ok(Some(process));
        }
        let of_file = other_mounts(&folder)?.into_iter().find(|mounted| mounted.root.ends_with(IMAGE));
        Ok(of_file.map(|mounted| Obstacle::Mounted { dir: mounted.dir }))
    }
}

/// The mounts that show a disk's folder, or a part of it, in another place.
pub(super) fn other_mounts(folder: &Mounted) -> Result<Vec<Mounted>, Status> {
    let mut table = mounts::all().map_err(of_device)?;
    table.retain(|mounted| mounted.device == folder.device && mounted.dir != folder.dir);
    Ok(table)
}

const IMAGE: &str = "disk.img";
const UNSTAGED: &str = "unstaged";
