//! The list of a volume's recent writers, which tells a copy that was merely offline from one that has diverged.
//!
//! Normally each view number is used once, and each view has one writer. A store of views that was restored from a
//! backup hands out the same numbers again. The volume then has two histories, and a writer of one must neither count a
//! copy of the other as in sync nor overwrite it. To find the history of a copy, compare the writer of the last view
//! that the copy accepted with the writer that this list records for that view number.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Checkpoint, ClaimKind, ViewNumber};
use crate::Evidence;

/// The most writers that a view remembers.
pub const REIGNS_MAX: usize = 64;

/// How many writers a view still remembers once every copy is in sync.
const REIGNS_KEPT: usize = 8;

/// The record of a volume's past that each view carries: the last checkpoint, the last recovery and the recent writers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// A checkpoint that every copy in sync has recorded.
    #[serde(default, skip_serializing_if = "is_default")]
    pub checkpoint: Checkpoint,
    /// The number of the view that last recovered the volume, or 0 if it was never recovered. The recovery abandoned
    /// all copies that had accepted a lower-numbered view of another history.
    #[serde(default, skip_serializing_if = "is_default")]
    pub recovered: ViewNumber,
    /// The recent writers, oldest first and at most [`REIGNS_MAX`]: all since every copy was last in sync, and a few
    /// earlier ones. The last is the present writer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reigns: Vec<Reign>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub evidence: Evidence,
}

/// A run of consecutive views that have the same writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reign {
    /// The number of the first view of the run.
    pub from: ViewNumber,
    /// The attachment id of the writer, or `None` for views that a recovery abandoned, and for a deletion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attachment: Option<Uuid>,
}

impl Reign {
    fn is_loan(&self) -> bool {
        match self.attachment {
            Some(attachment) => ClaimKind::of(attachment).is_borrowed(),
            None => false,
        }
    }
}

/// Whether other writers have claimed the volume after a given one. Loans and repairs do not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Since {
    /// No other writer has claimed the volume.
    Nobody,
    /// Another writer claimed the volume with this view.
    Others(ViewNumber),
    /// The given writer is no longer in the history, or the volume was recovered after its claim.
    Unknown,
}

/// Whether a copy belongs to a history, judging by the last view that it has accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kinship {
    /// The copy belongs to this history, or its view is older than the history reaches back.
    Same,
    /// The copy belongs to a history that a recovery abandoned.
    GivenUp,
    /// The copy belongs to another history.
    Other,
}

impl History {
    pub fn is_empty(&self) -> bool {
        *self == History::default()
    }

    /// Records that a writer claims the volume with the view numbered `from`. Drops the oldest writer if the list is
    /// full.
    pub fn begin(&mut self, from: ViewNumber, attachment: Option<Uuid>) {
        self.reigns.push(Reign { from, attachment });
        let surplus = self.reigns.len().saturating_sub(REIGNS_MAX);
        self.reigns.drain(..surplus);
    }

    /// Shortens the list of writers. Call it once every copy has accepted a view of the present writer.
    ///
    /// The last few writers stay, because a paused guest may ask whether the disk changed after one of them served it:
    /// see [`since`](Self::since). So does the last writer that was not a loan. No writer from before a recovery stays.
    pub fn forget_earlier_writers(&mut self) {
        let mut forgotten = self.reigns.len().saturating_sub(REIGNS_KEPT);
        if let Some(lender) = self.reigns.iter().rposition(|reign| !reign.is_loan()) {
            forgotten = forgotten.min(lender);
        }
        if let Some(recovery) = self.reigns.iter().rposition(|reign| reign.attachment.is_none()) {
            forgotten = forgotten.max(recovery + 1);
        }
        self.reigns.drain(..forgotten);
    }

    /// Returns true if the present writer did not claim the volume itself, but got it back at the end of a loan.
    pub fn is_handed_back(&self) -> bool {
        let [earlier @ .., loan, last] = self.reigns.as_slice() else { return false };
        loan.is_loan() && earlier.iter().any(|lender| lender.attachment == last.attachment)
    }

    /// Tells whether other writers have claimed the volume after the last view of the writer with this attachment id.
    pub fn since(&self, attachment: Uuid) -> Since {
        let Some(last) = self.reigns.iter().rposition(|reign| reign.attachment == Some(attachment)) else {
            return Since::Unknown;
        };
        let later = &self.reigns[last + 1..];
        // A recovery may have continued from a copy without the last writes.
        if later.iter().any(|reign| reign.attachment.is_none()) {
            return Since::Unknown;
        }
        match later.iter().find(|reign| !reign.is_loan()) {
            Some(next) => Since::Others(next.from),
            None => Since::Nobody,
        }
    }

    /// Whether a copy belongs to another history, which no recovery has given up.
    pub fn is_foreign(&self, shown: Shown) -> bool {
        self.kinship(shown) == Kinship::Other
    }

    /// Tells whether a copy belongs to this history, given the last view that the copy has accepted.
    pub(crate) fn kinship(&self, shown: Shown) -> Kinship {
        let Some(reign) = self.reigns.iter().rev().find(|reign| reign.from <= shown.accepted) else {
            return Kinship::Same;
        };
        if reign.attachment == shown.attachment {
            Kinship::Same
        } else if shown.accepted < self.recovered {
            Kinship::GivenUp
        } else {
            Kinship::Other
        }
    }
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The number and the writer of the last view that a copy has accepted, which show the history that the copy belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shown {
    /// The number of the view.
    pub accepted: ViewNumber,
    /// The attachment id of the view's writer, if the view has a writer.
    pub attachment: Option<Uuid>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(accepted: u64, writer: u128) -> Shown {
        let attachment = (writer > 0).then(|| Uuid::from_u128(writer));
        Shown { accepted: ViewNumber(accepted), attachment }
    }

    #[test]
    fn kinship_depends_on_the_writer_of_the_last_view() {
        let mut history = History::default();
        assert_eq!(history.kinship(shown(1, 0)), Kinship::Same, "a new volume");
        history.begin(ViewNumber(3), Some(Uuid::from_u128(1)));
        history.begin(ViewNumber(7), Some(Uuid::from_u128(2)));
        for (accepted, writer, kinship) in [
            (1, 0, Kinship::Same),
            (3, 1, Kinship::Same),
            (6, 1, Kinship::Same),
            (7, 2, Kinship::Same),
            (9, 2, Kinship::Same),
            (7, 1, Kinship::Other),
            (6, 2, Kinship::Other),
            (4, 9, Kinship::Other),
        ] {
            assert_eq!(history.kinship(shown(accepted, writer)), kinship, "view {accepted} of {writer}");
        }
    }

    #[test]
    fn kinship_knows_copies_given_up_by_a_recovery() {
        let mut history = History::default();
        history.begin(ViewNumber(3), Some(Uuid::from_u128(1)));
        // The recovery continued from a copy that had accepted view 5. Others may have later views of the same writer.
        history.begin(ViewNumber(6), None);
        history.recovered = ViewNumber(20);
        history.begin(ViewNumber(21), Some(Uuid::from_u128(2)));
        assert_eq!(history.kinship(shown(5, 1)), Kinship::Same);
        assert_eq!(history.kinship(shown(8, 1)), Kinship::GivenUp);
        assert_eq!(history.kinship(shown(21, 1)), Kinship::Other);
        assert_eq!(history.kinship(shown(21, 2)), Kinship::Same);
    }

    #[test]
    fn history_is_bounded() {
        let mut history = History::default();
        for number in 1..=100 {
            history.begin(ViewNumber(number), Some(Uuid::from_u128(number.into())));
        }
        assert_eq!((history.reigns.len(), history.reigns[0].from), (REIGNS_MAX, ViewNumber(37)));
        assert_eq!(history.kinship(shown(1, 55)), Kinship::Same, "too old to tell");
        history.forget_earlier_writers();
        assert_eq!((history.reigns.len(), history.reigns[0].from), (REIGNS_KEPT, ViewNumber(93)));
    }

    #[test]
    fn loans_that_were_not_handed_back_do_not_count_as_other_writers() {
        let service = Uuid::from_u128(1);
        let mut history = History::default();
        history.begin(ViewNumber(3), Some(service));
        for number in 4..20 {
            history.begin(ViewNumber(number), Some(ClaimKind::Loan.attachment(Uuid::from_u128(number.into()))));
            history.forget_earlier_writers();
        }
        assert_eq!(history.since(service), Since::Nobody);
        history.begin(ViewNumber(20), Some(ClaimKind::Command.attachment(Uuid::nil())));
        assert_eq!(history.since(service), Since::Others(ViewNumber(20)));
    }

    #[test]
    fn history_knows_who_came_after_a_writer() {
        let (one, two) = (Uuid::from_u128(1), Uuid::from_u128(2));
        let mut history = History::default();
        assert_eq!(history.since(one), Since::Unknown);
        history.begin(ViewNumber(3), Some(one));
        assert_eq!(history.since(one), Since::Nobody);
        history.begin(ViewNumber(7), Some(two));
        history.begin(ViewNumber(9), Some(Uuid::from_u128(3)));
        history.forget_earlier_writers();
        assert_eq!(
            (history.since(one), history.since(two)),
            (Since::Others(ViewNumber(7)), Since::Others(ViewNumber(9)))
        );
        history.begin(ViewNumber(11), Some(one));
        assert_eq!((history.since(one), history.since(two)), (Since::Nobody, Since::Others(ViewNumber(9))));
        history.begin(ViewNumber(12), None);
        history.begin(ViewNumber(14), Some(two));
        assert_eq!(history.since(one), Since::Unknown, "a recovery may have lost writes");
        history.forget_earlier_writers();
        assert_eq!(history.reigns.len(), 1, "no writer from before a recovery matters");
    }
}
