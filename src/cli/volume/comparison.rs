//! Compares the copies of a disk before a command removes one that no other replaces. That copy may have the only good data.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use super::copy_watch::status;
use crate::cli::progress;
use admin::messages::{FoundRange, ScrubLine, ScrubOutcome, ScrubRequest};
use admin::volume_status::CopyState;
use block_io::pass::{JobKind, Watcher};
use manager::orders::{Order, Refusal, Terms, give};
use manager::{Handle, ManagerError};
use model::NodeName;
use process::wait;
use replication::writer::Outcome;

/// Why no copy may be removed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Doubt {
    #[error("the copies differ or are damaged")]
    Damage,
    #[error("the copies were not compared to their end")]
    Unfinished,
    #[error("the copies were not compared ({0})")]
    Failed(#[from] ManagerError),
}

/// What a comparison does with the blocks that are wrong.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OnDamage {
    Report,
    /// It repairs them as a scrub does.
    Repair,
}

/// Reads all copies. Fails unless no readable block differs afterwards, and those that are `staying` are whole and still in sync.
pub(super) fn check_staying(handle: &Handle, staying: &[NodeName], on_damage: OnDamage) -> Result<(), Doubt> {
    let has_damage = Cell::new(false);
    let outcome = compare(handle, on_damage, &|found| {
        if found.outcome != Outcome::Repaired && !spares(found, staying) {
            has_damage.set(true);
        }
    })?;
    if has_damage.get() || outcome.untold > 0 {
        return Err(Doubt::Damage);
    }
    let status = status(handle)?;
    let in_sync = status.present().filter(|member| member.state == CopyState::InSync);
    let in_sync: Vec<&str> = in_sync.map(|member| member.node.as_str()).collect();
    if is_conclusive(&outcome, &in_sync, staying) { Ok(()) } else { Err(Doubt::Unfinished) }
}

/// Whether a finding is only of blocks that other copies than the `staying` ones cannot read.
fn spares(found: &FoundRange, staying: &[NodeName]) -> bool {
    let is_right = |node: &NodeName| found.right.iter().any(|right| right == node.as_str());
    found.differing.is_empty() && staying.iter().all(is_right)
}

/// Whether the copies that are `staying` are among those `in_sync`, all of which were compared to their end.
fn is_conclusive(outcome: &ScrubOutcome, in_sync: &[&str], staying: &[NodeName]) -> bool {
    // Blocks that cannot be read are not compared. They excuse no larger gap.
    let readable_bytes = outcome.size.saturating_sub(outcome.left_bytes);
    let are_compared = in_sync.iter().all(|node| compared_bytes(outcome, node) >= readable_bytes);
    let whole_copies = outcome.members.iter().filter(|copy| copy.bytes >= readable_bytes).count();
    are_compared && whole_copies >= 2 && staying.iter().all(|node| in_sync.contains(&node.as_str()))
}

fn compared_bytes(outcome: &ScrubOutcome, node: &str) -> u64 {
    outcome.members.iter().find(|copy| copy.node == node).map_or(0, |copy| copy.bytes)
}

/// Runs a scrub, and shows its progress. Waits for a scrub that another command has begun.
fn compare(handle: &Handle, on_damage: OnDamage, on_found: &dyn Fn(&FoundRange)) -> Result<ScrubOutcome, ManagerError> {
    let meter = RefCell::new(progress::Meter::default());
    let watcher = |line| {
        match line {
            ScrubLine::Found(found) => on_found(&found),
            ScrubLine::Progress { position, size, data } => {
                meter.borrow_mut().advanced(JobKind::Scrub.at(position, size).with_data(data))
            }
            _ => {}
        }
        true
    };
    let order = Order::Scrub(ScrubRequest { repair: on_damage == OnDamage::Repair, trust: None, rate: None });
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
        wait::pause(BUSY_INTERVAL);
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
    fn unreadable_blocks_of_a_leaving_copy_excuse_no_larger_gap() {
        let staying = ["c".parse().unwrap()];
        assert!(is_conclusive(&ScrubOutcome { left_bytes: 4, ..outcome(4) }, &["a", "b", "c"], &staying));
        assert!(!is_conclusive(&ScrubOutcome { left_bytes: 1, ..outcome(4) }, &["a", "b", "c"], &staying));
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
