//! Waits for the fill of a clone that has replaced its parent under a guest.
//!
//! The process that serves the guest does the work, on whichever host the guest runs. This process fills the clone only
//! once the guest is gone. A guest that came back would have to wait for the whole fill, or would take it for the
//! writes of another guest.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::operations::Watcher;
use crate::operations::fill::{Remedy, fill, fill_in_process};
use crate::{Handle, Kind, ManagerError};
use admin::client::volume_status;
use block_io::pass::JobKind;
use disk_format::layers::read_list;
use model::Origin;
use process::wait;
use replication::presence::Availability;

/// What it means if the guest does not use the volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Absence {
    /// The guest's process has ended.
    Ended,
    /// The guest's process runs, and may connect again at any time.
    Temporary,
    /// The guest's process cannot be seen from here. It counts as ended once it has had time to connect again.
    Unknown,
}

/// Returns when the volume has no origin any more.
pub fn await_fill(
    volume: &Handle,
    absence: impl Fn() -> Absence,
    progress: &mut dyn Watcher,
) -> Result<(), ManagerError> {
    let mut last_seen = Instant::now();
    let mut has_moved = false;
    while let Some(origin) = stored_origin(volume)? {
        if let Some(process) = process_with_guest(volume)? {
            let filled = fill_in_process(volume, &process, progress);
            // The fill also fails when the guest stops, or moves to another host.
            if filled.is_err() && process_with_guest(volume)?.is_some() {
                return filled;
            }
            last_seen = Instant::now();
        } else if runs_elsewhere(volume)? {
            if !has_moved {
                progress.trouble(MOVED);
            }
            has_moved = true;
            progress.advanced(JobKind::Fill.at(origin.filled_bytes, origin.size_bytes).with_data(None));
            last_seen = Instant::now();
        } else {
            let has_waited = last_seen.elapsed() > RETURN_TIME;
            match absence() {
                Absence::Temporary if has_waited => {
                    return Err(ManagerError::NotFilled { place: volume.to_string(), reason: NO_GUEST.to_owned() });
                }
                Absence::Ended => return fill_without_guest(volume, progress),
                Absence::Unknown if has_waited => return fill_without_guest(volume, progress),
                Absence::Temporary | Absence::Unknown => {}
            }
        }
        wait::pause(LOOK);
    }
    Ok(())
}

fn fill_without_guest(volume: &Handle, progress: &mut dyn Watcher) -> Result<(), ManagerError> {
    fill(volume, Remedy::None, |_| Ok(()), progress)
}

fn stored_origin(volume: &Handle) -> Result<Option<Origin>, ManagerError> {
    match volume.kind()? {
        Kind::Folder(dir) | Kind::OneCopy(dir) => Ok(read_list(dir)?.origin().cloned()),
        Kind::Copies(replicated) => Ok(replicated.view()?.origin.map(|origin| *origin)),
    }
}

/// The place of the process of this host on which a guest runs.
fn process_with_guest(volume: &Handle) -> Result<Option<PathBuf>, ManagerError> {
    let Some(process) = volume.process()? else { return Ok(None) };
    let is_running = matches!(volume_status(&process), Ok(Some(status)) if status.device.activity.queues > 0);
    Ok(is_running.then_some(process))
}

/// Whether a guest runs on another host.
fn runs_elsewhere(volume: &Handle) -> Result<bool, ManagerError> {
    let Kind::Copies(replicated) = volume.kind()? else { return Ok(false) };
    let host = replicated.host()?;
    let view = replicated.view()?;
    if view.serving_node().is_none_or(|node| *node == host.node) {
        return Ok(false);
    }
    Ok(replicated.availability(&view)? == Availability::Running)
}

const MOVED: &str = "the VM runs on another host, which goes on with the fill after a delay, or at `sealblk disk fill`";
const NO_GUEST: &str =
    "its VM is paused, or has not connected again. If the VM no longer has the disk, run `sealblk disk fill`";
/// How long a guest may take to connect again.
pub const RETURN_TIME: Duration = Duration::from_secs(15);
const LOOK: Duration = Duration::from_millis(200);
