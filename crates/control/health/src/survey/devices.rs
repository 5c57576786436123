//! Finds the block devices that have failed: those of mapped disks, and those that the CSI driver has listed.

use std::path::Path;

use admin::failed_devices::{FailedDevice, FailedDevices};
use block_device::mapping::Mapping;

/// Reads the failed devices of a folder such as `/run/sealblk`.
pub fn read(dir: &Path) -> Vec<FailedDevice> {
    let mut devices = FailedDevices::of_driver(&dir.join("csi")).into_entries();
    devices.extend(Mapping::all_in(dir).iter().filter_map(of_mapped_disk));
    devices
}

fn of_mapped_disk(mapping: &Mapping) -> Option<FailedDevice> {
    let name = mapping.link().file_name()?.to_str()?.strip_suffix(".device")?;
    mapping.has_failed().then(|| FailedDevice { name: name.to_owned(), pvc: None, noticed_s: None, is_present: true })
}
