//! `sealblk serve DISK@NAME`: serves a snapshot for reading, beside the process that serves its volume.

use std::os::fd::BorrowedFd;

use super::confinement::Reach;
use super::{Attached, origin};
use crate::cli::CliError;
use manager::{Handle, SnapshotRef, VolumeOptions};
use ownership::service::Service;
use ownership::snapshot::ServedSnapshot;

/// Opens a snapshot. Claims nothing. Stops waiting for the key once `stop` is readable.
pub(super) fn attach(
    options: &VolumeOptions,
    snapshot: &SnapshotRef,
    stop: Option<BorrowedFd<'_>>,
) -> Result<Attached, CliError> {
    let handle = Handle::resolve(&snapshot.disk, options.clone())?;
    handle.key_unless(stop)?;
    let content = handle.read_snapshot(&snapshot.name)?;
    let volume = content.shared_volume().clone();
    origin::paths(&volume)?;
    let served = ServedSnapshot::new(&content);
    let served = served.map_err(|source| CliError::Serve { volume: volume.location().clone(), source })?;
    let reach = if handle.is_replicated()? { Reach::Reader(handle.options()?.clone()) } else { Reach::Folder };
    let service = Service::new(volume, true, Box::new(served));
    Ok(Attached { service, means: format!("snapshot {}, read-only", snapshot.name), copies: None, reach })
}
