//! Starts the mounts of a disk whose device has come late, and the services that need those mounts.
//!
//! systemd gives a mount up when the first start of its device fails, although it starts the device again.

use std::io;

use super::mounted_at_boot;
use crate::Root;
use crate::systemd::{ServiceFailure, Systemctl, Systemd, systemctl};

/// Why the mounts of a disk were not started.
#[derive(Debug, thiserror::Error)]
pub enum LateMountError {
    #[error("cannot read /etc/fstab: {0}")]
    Table(#[from] io::Error),
    #[error("cannot start the mounts of the disk: {0}")]
    Systemd(#[from] ServiceFailure),
}

/// Starts what has waited for the device of a disk, which has just come. This does not wait for the mounts.
///
/// A device that has come at the first attempt gets no mount: a person may have mapped it to repair it.
pub fn catch_up(root: &Root, disk: &str) -> Result<(), LateMountError> {
    if Systemctl.property(&format!("sealblk-map@{disk}.service"), "NRestarts")? == "0" {
        return Ok(());
    }
    for dir in mounted_at_boot(root, disk)? {
        // systemctl takes a path for the unit that mounts it.
        let dir = dir.to_string_lossy();
        log::info!("mounting {dir}, whose disk has come late");
        start(&dir)?;
        for unit in Systemctl.property(&dir, "RequiredBy")?.split_whitespace() {
            if has_missed_boot(unit)? {
                start(unit)?;
            }
        }
    }
    Ok(())
}

/// Whether a unit should start at boot, and has never run since then. Nobody has stopped such a unit on purpose.
fn has_missed_boot(unit: &str) -> Result<bool, ServiceFailure> {
    let is_wanted = !Systemctl.property(unit, "WantedBy")?.is_empty();
    Ok(is_wanted && Systemctl.property(unit, "InactiveExitTimestampMonotonic")? == "0")
}

fn start(unit: &str) -> Result<(), ServiceFailure> {
    systemctl(&["start", "--no-block"], Some(unit)).map(drop)
}
