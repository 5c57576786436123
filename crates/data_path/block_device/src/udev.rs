//! Keeps udev from reading the devices whose content is a tenant's or a guest's.
//!
//! udev looks into each new block device. It then gives the labels in there to links in `/dev/disk`, and has LVM, RAID
//! and btrfs take what they recognize.

use std::fs;
use std::path::Path;

use crate::DeviceError;
use crate::tools::{Tools, UDEVADM};

/// The name that the link of such a device must have.
pub const FOREIGN_LINK: &str = "device";

/// Gives udev the rule for such devices, until the next boot. Does nothing on a host without udev.
pub fn ignore_foreign_devices() -> Result<(), DeviceError> {
    let folder = Path::new(UDEV).join("rules.d");
    let path = folder.join("01-sealblk.rules");
    if !Path::new(UDEV).is_dir() || fs::read_to_string(&path).is_ok_and(|present| present == RULES) {
        return Ok(());
    }
    let written = fs::create_dir_all(&folder).and_then(|()| fs::write(&path, RULES));
    written.map_err(DeviceError::of("write", &path))?;
    // By itself, udev looks for new rules only every few seconds.
    if Path::new(UDEV).join("control").exists() {
        Tools::default().run(UDEVADM, &["control", "--reload"], &[])?;
    }
    Ok(())
}

const UDEV: &str = "/run/udev";
const RULES: &str = r#"# Written by sealblk. What a tenant has stored must not become a label or a volume group of this host. The rule is
# for sealblk's device, for loop devices that are stacked on it, and for the one by which a kubelet keeps it open.
ACTION!="remove", SUBSYSTEM=="block", KERNEL=="loop*", \
  ATTRS{loop/backing_file}=="/sealblk:device:*|/dev/loop[0-9]*|*/kubernetes.io/csi/volumeDevices/*", \
  ENV{UDEV_DISABLE_PERSISTENT_STORAGE_RULES_FLAG}="1", ENV{DM_UDEV_DISABLE_OTHER_RULES_FLAG}="1", \
  ENV{UDISKS_IGNORE}="1", OPTIONS:="nowatch"
"#;
