//! The logical time of a write to a replicated volume.

use serde::{Deserialize, Serialize};

use crate::ViewNumber;

/// The logical time of a region's last write: a view, and a checkpoint within that view.
///
/// The view alone would be too coarse, as it can last for weeks. Checkpoints are a second apart, so a copy that was
/// reverted to an earlier state has older stamps than the others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Stamp(pub u64);

impl Stamp {
    /// The stamp of a region that was never written.
    pub const NONE: Stamp = Stamp(0);
    /// The first stamp of view 1.
    pub const FIRST: Stamp = Stamp(1 << CHECKPOINT_BITS);
    /// The highest stamp. A row has 63 bits for it.
    pub const MAX: Stamp = Stamp(u64::MAX >> 1);
    /// The highest view that has stamps of its own.
    pub const VIEW_MAX: ViewNumber = ViewNumber(Stamp::MAX.0 >> CHECKPOINT_BITS);

    pub fn view(self) -> ViewNumber {
        ViewNumber(self.0 >> CHECKPOINT_BITS)
    }

    /// The stamp of the next checkpoint in the same view. The last stamp of a view is followed by itself.
    pub fn next(self) -> Stamp {
        if self.is_last() { self } else { Stamp(self.0 + 1) }
    }

    /// Whether this is the last stamp of its view.
    pub fn is_last(self) -> bool {
        (self.0 + 1).is_multiple_of(1 << CHECKPOINT_BITS)
    }
}

impl From<ViewNumber> for Stamp {
    /// The first stamp of a view, before any checkpoint.
    fn from(view: ViewNumber) -> Stamp {
        Stamp(view.min(Stamp::VIEW_MAX).0 << CHECKPOINT_BITS)
    }
}

/// The number of low bits of a stamp that count checkpoints. At one a second they last for 97 days, and then the writer
/// begins a new view.
const CHECKPOINT_BITS: u32 = 23;
