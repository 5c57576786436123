//! The writers that a volume has had. They distinguish a copy that was away from a copy of another history.
//!
//! Normally each number belongs to one view, and each view to one writer. A store of views that was restored from a backup uses
//! numbers a second time. Then the volume has two histories, and a writer of one must neither call a copy of the other in sync nor
//! overwrite it. The writer of the last view that a copy has accepted shows to which history it belongs.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Checkpoint, ClaimKind, ViewNumber};

/// The most writers that a view remembers.
pub const REIGNS_MAX: usize = 64;

/// How many of them remain when every copy is in sync.
const REIGNS_KEPT: usize = 8;

/// What a view says about those before it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// Every copy that the view calls in sync has noted this checkpoint.
    #[serde(default, skip_serializing_if = "is_default")]
    pub checkpoint: Checkpoint,
    /// The number of the view that last recovered the volume; 0 if there was no recovery. That gave up copies of other histories with
    /// lower numbers.
    #[serde(default, skip_serializing_if = "is_default")]
    pub recovered: ViewNumber,
    /// The writers since every copy was in sync, and some before, at most [`REIGNS_MAX`]. The present one is the last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reigns: Vec<Reign>,
}

/// The views of one writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reign {
    /// The number of the first one.
    pub from: ViewNumber,
    /// The writer's attachment; `None` for views that a recovery gave up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attachment: Option<Uuid>,
}

impl Reign {
    fn is_loan(&self) -> bool {
        self.attachment.is_some_and(|attachment| ClaimKind::of(attachment) == ClaimKind::Loan)
    }
}

/// Which writers have followed another one. [Loans](ClaimKind::Loan) do not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Since {
    Nobody,
    /// Others have, from this view on.
    Others(ViewNumber),
    /// The history does not know that writer any more, or the volume was recovered since.
    Unknown,
}

/// Whether a copy belongs to a history, judging by the last view that it has accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kinship {
    /// The copy belongs to this history, or is too old to tell.
    Same,
    /// The copy belongs to a history that a recovery gave up.
    GivenUp,
    /// The copy belongs to another history.
    Other,
}

impl History {
    pub fn is_empty(&self) -> bool {
        *self == History::default()
    }

    /// A writer claims the volume with the view numbered `from`.
    pub fn begin(&mut self, from: ViewNumber, attachment: Option<Uuid>) {
        self.reigns.push(Reign { from, attachment });
        let surplus = self.reigns.len().saturating_sub(REIGNS_MAX);
        self.reigns.drain(..surplus);
    }

    /// Every copy has accepted a view of the present writer, so that no copy depends on earlier writers any more. The last of them
    /// are kept for a guest that one of them served: see [`since`](Self::since).
    pub fn forget_earlier_writers(&mut self) {
        let recovered = self.reigns.iter().rposition(|reign| reign.attachment.is_none()).map_or(0, |last| last + 1);
        let earlier = self.reigns.len().saturating_sub(REIGNS_KEPT);
        let lender = self.reigns.iter().rposition(|reign| !reign.is_loan()).unwrap_or(earlier);
        self.reigns.drain(..earlier.min(lender).max(recovered));
    }

    /// Whether the view names its writer only because a loan has ended.
    pub fn is_handed_back(&self) -> bool {
        let [earlier @ .., loan, last] = self.reigns.as_slice() else { return false };
        loan.is_loan() && earlier.iter().any(|lender| lender.attachment == last.attachment)
    }

    /// What has come after a writer's last view.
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

    pub fn kinship(&self, shown: Shown) -> Kinship {
        let reign = self.reigns.iter().rev().find(|reign| reign.from <= shown.accepted);
        match reign {
            Some(reign) if reign.attachment != shown.attachment && shown.accepted < self.recovered => Kinship::GivenUp,
            Some(reign) if reign.attachment != shown.attachment => Kinship::Other,
            _ => Kinship::Same,
        }
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The last view that a copy has accepted. It shows whether the copy belongs to the volume's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shown {
    /// The number of the view.
    pub accepted: ViewNumber,
    /// The attachment of the view's writer, if it has one.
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
