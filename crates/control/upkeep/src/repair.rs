//! Carries out a task on this node: through the volume's writer, or as a repair of a volume that has no writer.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::task::Step;
use manager::ManagerError;
use manager::operations::JobSocket;
use manager::orders::{Addressee, Order, Terms, execute};
use manager::repair::{Repair, Resync, await_resync};
use replication::writer::StopReason;
use replication_io::writer::ReplicatedVolume;

/// Hands a step to the `sealblk serve` with this socket, which is the volume's writer.
pub fn order_writer(socket: &Path, step: &Step) -> Result<(), ManagerError> {
    // A writer brings its copies in sync by itself, and has its own schedule of scrubs.
    let Step::Members(repair) = step else { return Ok(()) };
    match execute(Addressee::Process(socket), &Order::Repair(repair.clone()), Terms::default()) {
        Ok(_) => Ok(()),
        Err(ManagerError::Refused(refused)) => Err(failed(step, refused.refusal)),
        Err(error) => Err(error),
    }
}

/// Claims the volume, takes the step, waits for the copies that answer to be in sync, and hands the volume back.
///
/// It is no error if another process takes the volume meanwhile.
pub fn run_repair(repair: Repair, step: &Step) -> Result<(), ManagerError> {
    let view = (repair.views)().read()?;
    if step.is_outdated(&view) {
        return Ok(());
    }
    let claim = repair.claim(&view).map_err(|error| failed(step, error))?;
    log::info!("upkeep of volume {}: {step}", view.volume);
    let done = take(step, &claim.writer);
    if let Err(StopReason::Replaced(_)) = claim.writer.wait_until_served(Duration::ZERO) {
        log::info!("upkeep of volume {}: another process has claimed the volume", view.volume);
        return Ok(());
    }
    claim.writer.settle();
    done.map_err(|reason| failed(step, reason))
}

/// Takes a step as the volume's writer. The error is a sentence.
fn take(step: &Step, writer: &ReplicatedVolume) -> Result<(), String> {
    match step {
        Step::Members(repair) => writer.repair(repair).map_err(|error| error.to_string())?,
        Step::CatchUp(_) => {}
        Step::Scrub { .. } => {
            let _listed = JobSocket::open(writer.view().volume, writer.job_list());
            let deadline = Instant::now() + SCRUB_TIME_MAX;
            let goes_on = || Instant::now() < deadline && writer.is_whole();
            return writer.scrub(SCRUB_RATE, goes_on).map(drop).map_err(|error| error.to_string());
        }
    }
    match await_resync(writer, step.receiver())? {
        Resync::Finished => Ok(()),
        Resync::Unfinished => Err("the repair takes long, and goes on in the next attempt".to_owned()),
    }
}

fn failed(step: &Step, reason: impl std::fmt::Display) -> ManagerError {
    ManagerError::Upkeep(format!("cannot {step}: {reason}"))
}

/// How long a scrub keeps the volume before other tasks get their turn.
const SCRUB_TIME_MAX: Duration = Duration::from_secs(300);
/// The most bytes of each copy that a scrub reads in a second.
const SCRUB_RATE: u64 = 64 << 20;
