//! The metrics of block devices that have failed.

use std::fmt;

use prometheus_client::registry::Unit;

use super::DiskName;
use super::family::{Families, Labels, Value};
use admin::failed_devices::FailedDevice;

/// Writes the families of failed devices, unless there is none.
pub(super) fn encode(devices: &[FailedDevice], families: &mut Families<'_>) -> fmt::Result {
    if devices.is_empty() {
        return Ok(());
    }
    let present = devices.iter().map(|device| (labels(device), Value::Gauge(device.is_present.into())));
    let help = "Whether a block device of the disk, or a pod's file system, has failed and is still there";
    families.gauge("device_failed", help, None, present)?;
    let times = devices.iter().filter_map(|device| Some((labels(device), Value::Gauge(device.noticed_s?))));
    let help = "When the block device or the file system of a pod last failed on this node, since 1970. Kept for a day";
    families.gauge("device_failure_timestamp", help, Some(Unit::Seconds), times)
}

fn labels(device: &FailedDevice) -> Labels {
    let pvc = device.pvc.clone().map(|pvc| (pvc.namespace, pvc.name));
    let name = match &pvc {
        Some((namespace, name)) => format!("{namespace}/{name}"),
        None => device.name.clone(),
    };
    let mut labels = DiskName { volume: String::new(), name, pvc }.labels();
    labels.retain(|(label, _)| *label != "volume");
    labels
}
