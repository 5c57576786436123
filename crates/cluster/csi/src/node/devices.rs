//! Gives pods a volume as a block device, or as a file system on that device.
//!
//! 1. Stage starts a [bridge](block_device::bridge) for the volume's `serve`. For a file system it also formats an empty
//!    volume, and checks and mounts the file system at the staging path.
//! 2. Publish mounts the device or the file system where a pod sees it.
//! 3. Unstage unmounts the file system and ends the device. Only then does the node give the volume up.
//!
//! A device fails for good when another node has taken the volume, or when its bridge is killed. A file system may also
//! shut down by itself. The pods that have it get I/O errors and [are replaced](super::failures), and the next new pod
//! gets a new device.
//!
//! These steps wait for the disk, and so for a `serve` that may have to be started again. Therefore a device has a turn
//! of its own, and the steps never wait while they have the turn of the disk.

use std::fs;
use std::path::Path;
use std::time::Duration;

use tonic::Status;

use super::disks::NodeDisk;
use super::mounts::{bind_device, bind_file_system};
use super::{NodeService, failed, usage};
use crate::request::{BusyVolume, Capability, file_system_of, no_volume, of_device, unavailable};
use admin::client;
use block_device::DeviceError;
use block_device::file_system::{FileSystem, Past};
use block_device::loop_device::{LoopDevice, LoopSettings};
use block_device::mapping::MappingState;
use block_device::mounts;
use process::wait::try_poll_until;
use view_store::kubernetes::VolumeName;

/// The device of a staged volume, for one call. The device need not exist yet.
pub(super) struct Device<'a> {
    node: &'a NodeService,
    name: VolumeName,
    disk: NodeDisk<'a>,
    _turn: BusyVolume<'a>,
}

impl NodeService {
    /// Takes the turn for the device of a volume.
    pub(super) fn device(&self, name: &VolumeName) -> Result<Device<'_>, Status> {
        let turn = self.pending.enter(&format!("{name}'s device"))?;
        Ok(Device { node: self, name: name.clone(), disk: self.disks.disk(&name.to_string()), _turn: turn })
    }

    /// The same for any id. `None` unless the volume is staged, and its pods get a device or a file system.
    pub(super) fn staged_device(&self, id: &str) -> Result<Option<Device<'_>>, Status> {
        match id.parse() {
            Ok(name) if !self.disks.disk(id).kind().is_disk() => self.device(&name).map(Some),
            _ => Ok(None),
        }
    }
}

impl Device<'_> {
    pub fn stage(&self, staging: &Path, capability: &Capability) -> Result<(), Status> {
        // A kubelet repeats the call for old pods when it restarts. Only a new pod may take the volume back.
        if matches!(self.disk.mapping().state(), MappingState::Broken(_)) || has_failed(staging)? {
            return Ok(());
        }
        self.prepare(staging, capability).map(drop)
    }

    pub fn publish(
        &self,
        staging: &Path,
        target: &Path,
        capability: &Capability,
        is_read_only: bool,
    ) -> Result<(), Status> {
        capability.check(self.disk.kind())?;
        if let Some(mounted) = mounts::at(target).map_err(of_device)? {
            let was_read_only = match LoopDevice::at(target) {
                Some(device) => device.is_read_only(),
                None => mounted.is_read_only,
            };
            let has_option = capability.mount_options.iter().any(|option| option == "ro");
            if was_read_only != (is_read_only || has_option) {
                let reason =
                    format!("volume {} is at {} already, with another `readOnly`", self.name, target.display());
                return Err(Status::already_exists(reason));
            }
            return Ok(());
        }
        {
            let _turn = self.node.pending.enter(&self.name.to_string())?;
            self.node.bring_back(&self.disk, &self.name)?;
        }
        let device = self.prepare(staging, capability)?;
        let published = match (capability.is_block, is_read_only) {
            (true, true) => bind_device(&read_only_twin(device).map_err(of_device)?.path(), target),
            (true, false) => bind_device(&device.path(), target),
            (false, _) => bind_file_system(staging, target, is_read_only),
        };
        published.map_err(|source| failed("publish", target, source))
    }

    /// Unmounts the file system, and ends the device. FAILED_PRECONDITION while something still uses the device.
    pub fn unstage(&self, staging: &Path) -> Result<(), Status> {
        let tools = self.disk.tools()?;
        mounts::unmount_everywhere(&tools, staging).map_err(of_device)?;
        self.remove_twins()?;
        self.disk.mapping().remove().map_err(of_device)
    }

    /// Waits until the device has followed its disk to this size, and lets the file system fill it.
    pub fn grow(&self, size_bytes: u64) -> Result<(), Status> {
        let not_grown = |reason: &str| unavailable(format!("volume {} has not grown: {reason}", self.name));
        let MappingState::Working(device) = self.disk.mapping().state() else {
            return Err(not_grown("its block device has failed: start its pod again"));
        };
        let has_grown = || device.size_bytes().map(|present_bytes| present_bytes >= size_bytes);
        if !try_poll_until(POLL_INTERVAL, GROWTH_TIME_MAX, has_grown).map_err(of_device)? {
            return Err(not_grown("its block device does not have the new size yet"));
        }
        let Some(kind) = file_system_of(self.disk.kind()) else {
            return device.stacked().into_iter().try_for_each(LoopDevice::follow_file).map_err(of_device);
        };
        let root = self.disk.root()?.ok_or_else(|| not_grown("its file system is not mounted"))?;
        FileSystem { kind, device, tools: &self.disk.tools()? }.grow(&root).map_err(of_device)
    }

    /// Makes sure that there is a working device, and that its file system is mounted at `staging`.
    fn prepare(&self, staging: &Path, capability: &Capability) -> Result<LoopDevice, Status> {
        let mapping = self.disk.mapping();
        let tools = self.disk.tools()?;
        if has_failed(staging)? {
            // Another mount of this device would join the failed file system, for as long as an old pod has it.
            mapping.abandon().map_err(of_device)?;
        }
        let device = match mapping.state() {
            MappingState::Working(device) => device,
            MappingState::Changing => return Err(of_device(DeviceError::Busy { device: mapping.link().into() })),
            MappingState::Absent | MappingState::Broken(_) => {
                mounts::unmount_everywhere(&tools, staging).map_err(of_device)?;
                self.remove_twins()?;
                self.disk.map()?
            }
        };
        if let Some(kind) = file_system_of(self.disk.kind())
            && mounts::at(staging).map_err(of_device)?.is_none()
        {
            self.mount(&FileSystem { kind, device, tools: &tools }, staging, &capability.mount_options)?;
        }
        Ok(device)
    }

    fn mount(&self, file_system: &FileSystem<'_>, staging: &Path, options: &[String]) -> Result<(), Status> {
        let status = client::volume_status(&self.disk.admin_socket()).map_err(unavailable)?;
        let status = status.ok_or_else(|| no_volume(&self.name.to_string()))?;
        let past = || {
            let is_clone = !matches!(self.node.read(&self.name), Ok((spec, _)) if spec.source.is_none());
            let is_unwritten = !is_clone && usage::is_nothing_stored(&status, &self.node.tls.current());
            if is_unwritten { Past::Unwritten } else { Past::Unknown }
        };
        if file_system.format_if_empty(&status.device.volume, past).map_err(of_device)? {
            log::info!("volume {} was empty, and is formatted with {}", self.name, file_system.kind.name());
        }
        fs::create_dir_all(staging).map_err(|source| failed("create", staging, source))?;
        file_system.mount(staging, options).map_err(of_device)
    }

    fn remove_twins(&self) -> Result<(), Status> {
        match self.disk.mapping().state() {
            MappingState::Working(device) | MappingState::Broken(device) => {
                device.stacked().into_iter().try_for_each(LoopDevice::detach_when_unused).map_err(of_device)
            }
            MappingState::Absent | MappingState::Changing => Ok(()),
        }
    }
}

/// Whether a file system is mounted at `staging`, and has failed.
fn has_failed(staging: &Path) -> Result<bool, Status> {
    Ok(mounts::at(staging).map_err(of_device)?.is_some_and(|mounted| mounted.has_failed()))
}

/// The device for all pods that may only read. A read-only mount of a device file would not forbid writes.
fn read_only_twin(device: LoopDevice) -> Result<LoopDevice, DeviceError> {
    if let Some(twin) = device.stacked().into_iter().find(|twin| twin.is_read_only()) {
        return Ok(twin);
    }
    Ok(device.stack(LoopSettings { is_read_only: true, ..LoopSettings::default() })?.device)
}

/// How long the bridge may take to learn of a new size.
const GROWTH_TIME_MAX: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
