//! The processes that a disk with a block device has beside `serve`: its bridge, and the helper that freezes its file
//! system. Like `serve`, both outlive the driver.

use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Stdio;
use std::thread;

use tonic::Status;

use super::NodeDisk;
use crate::request::{file_system_of, of_device};
use block_device::freeze::Freezer;
use block_device::loop_device::LoopDevice;
use block_device::mapping::{Mapping, MappingState};
use block_device::tools::Tools;
use block_device::{mounts, udev};
use process::locks::lock;
use process::program;

impl NodeDisk<'_> {
    /// The place of the disk's block device.
    pub fn mapping(&self) -> Mapping {
        Mapping::new(self.dir.join(udev::FOREIGN_LINK))
    }

    /// Starts a bridge, and returns its device.
    pub fn map(&self) -> Result<LoopDevice, Status> {
        let failed = |source| self.failed("map", &source);
        if let Err(error) = udev::ignore_foreign_devices() {
            log::warn!("udev may take labels and volume groups in volume {} for this node's: {error}", self.volume);
        }
        let mapping = self.mapping();
        let mut command = program::command(&self.disks.program);
        command.arg("map").arg(self.socket()).arg("--link").arg(mapping.link()).env_remove("NOTIFY_SOCKET");
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(self.log().open().map_err(failed)?);
        let mut bridge = command.process_group(0).spawn().map_err(failed)?;
        let output = bridge.stdout.take();
        lock(&self.disks.children).push(bridge);
        // The bridge prints one line when the device is ready, and none if it fails.
        let is_ready = output.is_some_and(|output| matches!(BufReader::new(output).lines().next(), Some(Ok(_))));
        match mapping.state() {
            MappingState::Working(device) if is_ready => Ok(device),
            _ => {
                let reason = format!("volume {} has got no block device: {}", self.volume, self.log().last_words());
                Err(Status::internal(reason))
            }
        }
    }

    /// The right to run programs such as `mkfs` on the device.
    pub fn tools(&self) -> Result<Tools, Status> {
        Tools::locking(&self.dir.join("tools"), self.mapping().link()).map_err(of_device)
    }

    /// The means to freeze the disk's file system. `None` for a block device, whose content is the tenant's alone.
    pub fn freezer(&self) -> Option<Freezer> {
        file_system_of(self.kind())?;
        let MappingState::Working(device) = self.mapping().state() else { return None };
        Some(Freezer { program: self.disks.program.clone(), device, marker: self.freeze_marker() })
    }

    /// Thaws a file system that killed processes have left frozen. That needs the disk, so a thread does it.
    pub(super) fn thaw_if_abandoned(&self) {
        if self.freeze_marker().exists()
            && let Some(freezer) = self.freezer()
            && freezer.is_abandoned()
        {
            // After a failure the next round tries again.
            let _ = thread::Builder::new().name("thaw".to_owned()).spawn(move || freezer.thaw_if_abandoned());
        }
    }

    /// The folder at which the disk's file system is staged.
    pub fn root(&self) -> Result<Option<PathBuf>, Status> {
        let MappingState::Working(device) = self.mapping().state() else { return Ok(None) };
        if file_system_of(self.kind()).is_none() {
            return Ok(None);
        }
        Ok(mounts::of_device(device).map_err(of_device)?.pop().map(|mounted| mounted.dir))
    }

    fn freeze_marker(&self) -> PathBuf {
        self.dir.join("frozen")
    }
}
