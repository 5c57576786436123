//! Compares the copies of a disk before a command removes one, which may have the only good data.

use std::cell::{Cell, RefCell};
use std::thread;
use std::time::Duration;

use super::integrity;
use super::members::{refused, status};
use crate::cli::{CliError, progress};
use admin::messages::{FoundRange, ScrubLine, ScrubOutcome, ScrubRequest};
use admin::volume_status::CopyState;
use manager::orders::{Order, Refusal, Terms, give};
use manager::{Handle, ManagerError};

/// Reads all copies, and fails unless they are equal and whole.
pub(super) fn check_copies_are_good(handle: &Handle) -> Result<(), CliError> {
    let outcome = compare(handle, &|_| {})
        .map_err(|error| refused(handle, format!("all of them stay, as they cannot be compared: {error}")))?;
    if outcome.left_bytes > 0 {
        return Err(refused(handle, "all of them stay, as they differ or are damaged: see `sealblk disk scrub`"));
    }
    let in_sync = status(handle)?.present().filter(|member| member.state == CopyState::InSync).count();
    if outcome.members.iter().filter(|member| member.bytes >= outcome.size).count() < in_sync.max(2) {
        return Err(refused(handle, "all of them stay, as some were not compared to their end: see `sealblk status`"));
    }
    Ok(())
}

/// Whether some copy has data that no sum protects, so that a new copy may get its rot.
pub(super) fn has_unchecked_bytes(handle: &Handle) -> bool {
    integrity::of_disk(handle).is_none_or(|integrity| !integrity.sums || integrity.unchecked_bytes > Some(0))
}

/// Compares the copies, and returns whether readable blocks differ.
pub(super) fn copies_differ(handle: &Handle) -> Result<bool, ManagerError> {
    let differ = Cell::new(false);
    compare(handle, &|found| differ.set(differ.get() || !found.differing.is_empty()))?;
    Ok(differ.get())
}

/// Runs a scrub that does not repair, and shows its progress. Waits for a scrub that another command has begun.
fn compare(handle: &Handle, on_found: &dyn Fn(&FoundRange)) -> Result<ScrubOutcome, ManagerError> {
    let meter = RefCell::new(progress::Meter::new("compared"));
    let watcher = |line| {
        match line {
            ScrubLine::Found(found) => on_found(&found),
            ScrubLine::Progress { position, size } => meter.borrow_mut().show(position, Some(size)),
            _ => {}
        }
        true
    };
    let order = Order::Scrub(ScrubRequest { repair: false, trust: None, rate: None });
    let mut has_told = false;
    loop {
        match give(handle, &order, Terms { watcher: &watcher, ..Terms::default() }) {
            Err(ManagerError::Refused(refused)) if matches!(refused.refusal, Refusal::Busy(_)) => {}
            result => return result,
        }
        if !has_told {
            log::info!("waiting to compare the copies, as another command is at work on the disk");
            has_told = true;
        }
        thread::sleep(BUSY_INTERVAL);
    }
}

const BUSY_INTERVAL: Duration = Duration::from_secs(1);
