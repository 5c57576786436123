//! Checkpoints and numbers of flushes, by which a copy shows how recent its data is.

use serde::{Deserialize, Serialize};

use crate::ViewNumber;

/// The number of a moment at which all earlier writes were durable on every copy in sync.
///
/// Every copy in sync records a checkpoint before the next one begins. So a copy that shows an older checkpoint has
/// lost data, for example because it was restored from a backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Checkpoint(pub u64);

impl Checkpoint {
    pub fn next(self) -> Checkpoint {
        Checkpoint(self.0.saturating_add(1))
    }

    /// Whether a copy with this checkpoint lacks writes that a copy with the checkpoint `other` has. A copy may lack the
    /// last checkpoint and no write, if its writer ended just then.
    pub fn is_far_behind(self, other: Checkpoint) -> bool {
        self.next() < other
    }
}

/// The number of a flush or durable write of the guest. A later one has a higher number, and the default stands for none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct FlushNumber {
    /// The view in which the writer has sent it.
    pub view: ViewNumber,
    /// How many flushes and durable writes the writer had begun, with this one.
    pub count: u64,
}
