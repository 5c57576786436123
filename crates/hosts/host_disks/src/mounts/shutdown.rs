//! Waits for the moment at which a host that shuts down has stopped all services that it can stop before its disks.
//!
//! systemd does not know which services use a disk that was mounted by hand, or by a kubelet. But it stops everything
//! else meanwhile. Once no other job runs, only the disks and what they need are left.

use std::time::{Duration, Instant};

use crate::systemd::systemctl;
use process::wait;

/// The unit that releases the disks of the CSI driver.
pub const DRIVER_UNIT: &str = "sealblk-csi-shutdown.service";
/// The unit that releases the mapped disks.
const MOUNTS_UNIT: &str = "sealblk-mounts.service";
/// The unit that waits for the disks to stop.
const LINGER_UNIT: &str = "sealblk-linger.service";

/// Whether the service of some disk has yet to stop.
pub fn has_disk_services() -> bool {
    let states = "--state=active,activating,reloading,deactivating";
    systemctl(&["list-units", "--no-legend", states], Some("sealblk@*.service")).is_ok_and(|units| !units.is_empty())
}

/// Whether this host is shutting down or rebooting.
pub fn is_under_way() -> bool {
    systemctl(&["show", "--value", "--property", "SystemState"], None).is_ok_and(|state| state == "stopping")
}

/// Waits until systemd runs no jobs but those of the units that release disks, and that of the `replica`'s unit, which waits for
/// the disks.
pub fn await_other_services(replica: Option<&str>) {
    let start = Instant::now();
    let mut quiet_looks = 0;
    // systemd answers a question before it begins the next job, so one look is not enough.
    while quiet_looks < QUIET_LOOKS && start.elapsed() < PATIENCE {
        wait::pause(POLL_INTERVAL);
        let jobs = systemctl(&["list-jobs", "--no-legend", "--plain", "--full"], None).unwrap_or_default();
        quiet_looks = if jobs.lines().any(|job| is_running_for_other(job, replica)) { 0 } else { quiet_looks + 1 };
    }
}

/// Reads a line of `systemctl list-jobs`.
fn is_running_for_other(job: &str, replica: Option<&str>) -> bool {
    match job.split_whitespace().collect::<Vec<_>>()[..] {
        [_number, unit, _kind, "running"] => {
            ![DRIVER_UNIT, MOUNTS_UNIT, LINGER_UNIT].contains(&unit) && Some(unit) != replica
        }
        _ => false,
    }
}

const QUIET_LOOKS: u32 = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The longest wait for other services, which have time limits of their own.
const PATIENCE: Duration = Duration::from_secs(600);
