//! Checkpoints, by which a copy shows how recent its data is.

use serde::{Deserialize, Serialize};

/// A moment at which every copy in sync had all earlier writes durably. Every copy in sync notes a checkpoint before the next one
/// begins. So a copy with an older checkpoint has gone back in time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Checkpoint(pub u64);

impl Checkpoint {
    pub fn next(self) -> Checkpoint {
        Checkpoint(self.0.saturating_add(1))
    }
}
