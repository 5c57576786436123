//! Compares the copies of a disk before a command removes one, which may have the only good data.

use std::cell::{Cell, RefCell};
use std::thread;
use std::time::Duration;

use super::integrity;
use super::members::{refused, status};
use crate::cli::{CliError, progress};
use admin::messages::{FoundRange, ScrubLine, ScrubOutcome, ScrubRequest};
use admin::volume_status::CopyState;
use block_io::pass::{JobKind, Watcher};
use manager::orders::{Order, Refusal, Terms, give};
use manager::{Handle, ManagerError};
use model::NodeName;

/// Reads all copies, and fails unless they are equal and whole, and those that are `staying` are still in sync.
pub(super) fn check_copies_are_good(handle: &Handle, staying: &[NodeName]) -> Result<(), CliError> {
    let outcome = compare(handle, &|_| {})
        .map_err(|error| refused(handle, format!("all of them stay, as they cannot be compared: {error}")))?;
    if outcome.left_bytes > 0 {
        return Err(refused(handle, "all of them stay, as they differ or are damaged: see `sealblk disk scrub`"));
    }
    let status = status(handle)?;
    let in_sync = status.present().filter(|member| member.state == CopyState::InSync);
    let in_sync: Vec<&str> = in_sync.map(|member| member.node.as_str()).collect();
    if !is_conclusive(&outcome, &in_sync, staying) {
        return Err(refused(handle, "all of them stay, as some were not compared to their end: see `sealblk status`"));
    }
    Ok(())
}

/// Whether the copies that are `staying` are among those `in_sync`, all of which were compared to their end.
fn is_conclusive(outcome: &ScrubOutcome, in_sync: &[&str], staying: &[NodeName]) -> bool {
    let are_compared = in_sync.iter().all(|node| compared_bytes(outcome, node) >= outcome.size);
    let whole_copies = outcome.members.iter().filter(|copy| copy.bytes >= outcome.size).count();
    are_compared && whole_copies >= 2 && staying.iter().all(|node| in_sync.contains(&node.as_str()))
}

/// Whether some copy has data that no sum protects, so that a new copy may get its rot.
pub(super) fn has_unchecked_bytes(handle: &Handle) -> bool {
    integrity::of_disk(handle).is_none_or(|integrity| !integrity.sums || integrity.unchecked_bytes > Some(0))
}

/// The result of the comparison after a move.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Likeness {
    /// No readable block differs.
    Equal,
    Different,
    /// One of the two copies of the move was away for a part of the comparison.
    Unknown,
}

/// Compares the copies after one was moved between these two `nodes`.
pub(super) fn likeness(handle: &Handle, nodes: [&NodeName; 2]) -> Result<Likeness, ManagerError> {
    let differ = Cell::new(false);
    let outcome = compare(handle, &|found| differ.set(differ.get() || !found.differing.is_empty()))?;
    Ok(if differ.get() { Likeness::Different } else { likeness_without_differences(&outcome, nodes) })
}

/// Blocks that cannot be read are not compared, and a move is the remedy for them. They excuse no larger gap.
fn likeness_without_differences(outcome: &ScrubOutcome, nodes: [&NodeName; 2]) -> Likeness {
    let readable_bytes = outcome.size.saturating_sub(outcome.left_bytes);
    let is_whole = nodes.iter().all(|node| compared_bytes(outcome, node.as_str()) >= readable_bytes);
    if is_whole { Likeness::Equal } else { Likeness::Unknown }
}

fn compared_bytes(outcome: &ScrubOutcome, node: &str) -> u64 {
    outcome.members.iter().find(|copy| copy.node == node).map_or(0, |copy| copy.bytes)
}

/// Runs a scrub that does not repair, and shows its progress. Waits for a scrub that another command has begun.
fn compare(handle: &Handle, on_found: &dyn Fn(&FoundRange)) -> Result<ScrubOutcome, ManagerError> {
    let meter = RefCell::new(progress::Meter::default());
    let watcher = |line| {
        match line {
            ScrubLine::Found(found) => on_found(&found),
            ScrubLine::Progress { position, size } => meter.borrow_mut().advanced(JobKind::Scrub.at(position, size)),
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

#[cfg(test)]
mod tests {
    use admin::messages::Compared;

    use super::*;

    /// The outcome of a scrub of 8 bytes, of which b has compared only some.
    fn outcome(bytes_of_b: u64) -> ScrubOutcome {
        let members = [("a", 8), ("b", bytes_of_b), ("c", 8)];
        let members = members.map(|(node, bytes)| Compared { node: node.to_owned(), bytes }).into();
        ScrubOutcome {
            size: 8,
            repaired_bytes: 0,
            left_bytes: 0,
            untold: 0,
            unchecked_bytes: None,
            unverified_bytes: 0,
            members,
        }
    }

    #[test]
    fn copy_that_was_away_is_not_known_to_be_equal_and_an_unreadable_one_can_be_moved() {
        let [from, to] = ["b", "c"].map(|node| node.parse().unwrap());
        let likeness = |outcome| likeness_without_differences(&outcome, [&from, &to]);
        assert_eq!(likeness(outcome(8)), Likeness::Equal);
        assert_eq!(likeness(outcome(4)), Likeness::Unknown);
        assert_eq!(likeness(ScrubOutcome { left_bytes: 4, ..outcome(4) }), Likeness::Equal);
        assert_eq!(likeness(ScrubOutcome { left_bytes: 1, ..outcome(4) }), Likeness::Unknown);
    }

    #[test]
    fn comparison_says_nothing_of_a_staying_copy_that_has_died_meanwhile() {
        let staying = ["a", "b"].map(|node| node.parse().unwrap());
        assert!(is_conclusive(&outcome(8), &["a", "b", "c"], &staying));
        assert!(!is_conclusive(&outcome(4), &["a", "c"], &staying));
        assert!(!is_conclusive(&outcome(8), &["a", "c"], &staying));
        assert!(!is_conclusive(&outcome(4), &["a", "b", "c"], &staying));
    }
}
