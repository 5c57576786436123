//! Carries an order out on this host.
//!
//! 1. It waits for the volume's turn. That comes before the search for the volume's process, which would otherwise find
//!    another command that has borrowed the volume.
//! 2. It asks the process for its status. A process that hangs would otherwise find the order in its socket, and obey
//!    it long after the caller has given up.
//! 3. For a new snapshot, it freezes the file systems that this host has mounted from the volume.
//! 4. It hands the order to the process, or borrows the volume.

use std::path::Path;

use super::order::Doer;
use super::process::Process;
use super::turn::Turn;
use super::{Order, Outcome, Refusal, Terms, borrowed, device};
use crate::{Handle, ManagerError};
use admin::snapshots::SnapshotEdit;

/// Who may carry an order out.
#[derive(Clone, Copy)]
pub enum Addressee<'a> {
    /// The process at this place: its socket, or the folder of its volume.
    Process(&'a Path),
    /// The process of this host that is the volume's writer.
    Writer(&'a Handle),
    /// Any process of this host that serves the volume, or else this process.
    Any(&'a Handle),
}

/// Carries an order out on this host. Refuses with [`Refusal::NotServed`] if the addressee does not exist.
pub fn execute(addressee: Addressee<'_>, order: &Order, terms: Terms<'_>) -> Result<Outcome, ManagerError> {
    match addressee {
        Addressee::Process(place) => {
            execute_at(place, order, terms).map_err(|refusal| refusal.of(order, place.display()))
        }
        Addressee::Writer(volume) => execute_by_writer(volume, order, terms),
        Addressee::Any(volume) => execute_by_any(volume, order, terms),
    }
}

fn execute_at(place: &Path, order: &Order, terms: Terms<'_>) -> Result<Outcome, Refusal> {
    let process = Process::greet(place)?;
    let _turn = match process.volume() {
        Some(volume) if order.takes_turn() => Turn::wait_until(volume, terms.deadline),
        _ => None,
    };
    hand_over(&process, order, terms)
}

fn execute_by_writer(volume: &Handle, order: &Order, terms: Terms<'_>) -> Result<Outcome, ManagerError> {
    let refused = |refusal: Refusal| refusal.of(order, volume);
    let _turn = take_turn(volume, order, terms)?;
    let process = local_writer(volume, order)?.ok_or_else(|| refused(Refusal::NotServed))?;
    hand_over(&process, order, terms).map_err(refused)
}

/// The process of this host that is the volume's writer.
pub(super) fn local_writer(volume: &Handle, order: &Order) -> Result<Option<Process>, ManagerError> {
    Ok(find_process(volume, order)?.filter(|process| !process.is_on_standby()))
}

fn execute_by_any(volume: &Handle, order: &Order, terms: Terms<'_>) -> Result<Outcome, ManagerError> {
    let _turn = take_turn(volume, order, terms)?;
    let Some(mut process) = find_process(volume, order)? else {
        device::warn_if_waiting(volume, order);
        return borrowed::carry_out(volume, order, terms);
    };
    if process.is_on_standby() && order.doer() == Doer::Writer {
        if borrowed::is_possible(volume) {
            return borrowed::carry_out(volume, order, terms);
        }
        // The disk is served by hand, so only its process has the key.
        process = process.claim_back().map_err(|refusal| refusal.of(order, volume))?;
    }
    hand_over(&process, order, terms).map_err(|refusal| refusal.of(order, volume))
}

fn take_turn(volume: &Handle, order: &Order, terms: Terms<'_>) -> Result<Option<Turn>, ManagerError> {
    if order.takes_turn() { Turn::of_volume(volume, terms.deadline) } else { Ok(None) }
}

fn find_process(volume: &Handle, order: &Order) -> Result<Option<Process>, ManagerError> {
    let Some(place) = volume.process()? else { return Ok(None) };
    match Process::greet(&place) {
        Ok(process) => Ok(Some(process)),
        // The process has just ended.
        Err(Refusal::NotServed) => Ok(None),
        Err(refusal) => Err(refusal.of(order, volume)),
    }
}

/// Has a process carry an order out, and looks after the volume's block device meanwhile.
fn hand_over(process: &Process, order: &Order, terms: Terms<'_>) -> Result<Outcome, Refusal> {
    match order {
        Order::EditSnapshots(SnapshotEdit::Take(_)) => {
            let frozen = terms.device.freeze(process, terms.deadline)?;
            let mut outcome = process.ask(order, terms)?;
            if let Some(frozen) = frozen
                && let Outcome::Snapshot(snapshot) = &mut outcome
            {
                snapshot.warnings = frozen.thaw();
            }
            Ok(outcome)
        }
        Order::Resize { size_bytes } => {
            let outcome = process.ask(order, terms)?;
            terms.device.await_size(process, *size_bytes);
            Ok(outcome)
        }
        _ => process.ask(order, terms),
    }
}
