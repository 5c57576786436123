//! What a scrub is asked to do, and what it reports.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::writer::MemberSet;
use model::{Layer, MemberIndex};

/// What a scrub pass has to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubPlan {
    /// The first byte to check; a multiple of [`Writer::piece_bytes`](crate::writer::Writer::piece_bytes).
    pub from: u64,
    pub repair: Repair,
    /// The maximum rate, in bytes of each copy a second. The pass slows down while it delays the guest's writes.
    pub rate: u64,
    /// Whether zeros replace the blocks that were known to be lost before the pass, and that still no copy can read.
    pub accepts_loss: bool,
}

/// What to do about wrong copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repair {
    /// Only report them.
    None,
    /// Repair only those that cannot be read, as after a read of the guest.
    Unreadable,
    /// Repair them from what more than half of the readable copies in sync have.
    Majority,
    /// Repair them from this copy. Where it cannot be read, repair as for `Majority`.
    Trust(MemberIndex),
}

/// Why a scrub pass cannot begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ScrubRefusal {
    #[error("the volume is not ready yet: try again later")]
    NotServed,
    #[error("another scrub is running: wait until it is done")]
    Busy,
    #[error("the copy to trust is not in sync: see `sealblk disk status`")]
    NotInSync,
}

/// The progress or the result of a scrub pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScrubPass {
    pub number: u64,
    /// The byte up to which everything has been checked.
    pub position: u64,
    /// How many bytes of each copy were compared with another copy.
    pub compared: BTreeMap<MemberIndex, u64>,
    /// How many bytes were wrong on some copy, and are repaired.
    pub repaired_bytes: u64,
    /// How many bytes are still wrong on some copy.
    pub left_bytes: u64,
}

/// A block that is wrong on some copy in sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The number of the pass that found it; `None` if a read failed there.
    pub pass: Option<u64>,
    pub offset: u64,
    pub len: u64,
    /// The layer of the block, if the volume has snapshots.
    pub layer: Option<Layer>,
    /// The copies that are right, as far as the writer can tell.
    pub right: MemberSet,
    /// The copies that differ from the right ones. If none is right, they differ from each other.
    pub differing: MemberSet,
    pub unreadable: MemberSet,
    pub outcome: Outcome,
}

/// What the writer has done about a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    /// Nothing, because the plan did not ask for it.
    Reported,
    /// The wrong copies have written the block again, durably, and are equal to the others now.
    Repaired,
    /// Nothing, because no more than half of the readable copies agree.
    Undecided,
    /// Repairing did not help.
    Failed,
    /// Nothing, because a copy could not save the block that the repair would overwrite.
    Unsaved,
    /// No copy could read the block, and it has zeros now.
    Zeroed,
}

impl Finding {
    /// Whether no copy can read the block.
    pub fn is_lost(&self) -> bool {
        self.right.or(self.differing).is_empty() && !matches!(self.outcome, Outcome::Zeroed | Outcome::Repaired)
    }

    pub fn wrong(&self) -> MemberSet {
        self.differing.or(self.unreadable)
    }
}
