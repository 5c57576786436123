//! The edition of a replicated volume, which changes when the stored bytes of a snapshot may have been corrected.
//!
//! A snapshot never changes, but a copy of it may rot, and be right again later: a scrub repairs the copy, or the copy
//! is removed or made anew. A reader that keeps what it has read, such as an incremental backup, compares editions to
//! learn that it has to read everything again.
//!
//! Invariant: an edition never returns. It is the number of a view, and those only grow.

use std::fmt;

use crate::{View, ViewNumber};

/// A period in which no stored byte of a snapshot was corrected.
///
/// Backups store its text, so that text must stay the same in later releases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Edition {
    /// The period has begun with this view, and the writers record each correction.
    Recorded(ViewNumber),
    /// The view has no record, because a writer of 0.7.0 or a recovery has dropped it. The period has begun with this
    /// view, which is the last claim or recovery, and ends with the next one.
    Unrecorded(ViewNumber),
}

impl fmt::Display for Edition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Edition::Recorded(view) => write!(f, "view-{view}"),
            Edition::Unrecorded(view) => write!(f, "claim-{view}"),
        }
    }
}

impl View {
    /// The present edition. `None` while a writer may be correcting a snapshot.
    pub fn edition(&self) -> Option<Edition> {
        let evidence = &self.history.evidence;
        if evidence.is_correcting {
            return None;
        }
        if evidence.edition != ViewNumber::NONE {
            return Some(Edition::Recorded(evidence.edition));
        }
        let claimed = match self.history.reigns.last() {
            Some(reign) => reign.from,
            None => ViewNumber::NONE,
        };
        Some(Edition::Unrecorded(claimed.max(self.history.recovered)))
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::{Evidence, Member, MemberState, WriterId};

    fn claimed(view: &View) -> View {
        let attachment = Uuid::from_u128(view.number.0.into());
        view.claimed_by(WriterId { node: "a".parse().unwrap(), attachment })
    }

    fn claimed_by_0_7_0(view: &View) -> View {
        let mut next = claimed(view);
        next.history.evidence = Evidence::default();
        next
    }

    fn text(view: &View) -> String {
        view.edition().unwrap().to_string()
    }

    #[test]
    fn edition_outlasts_claims_and_has_stable_text_and_json() {
        let mut view = claimed(&claimed(&View::example([Member::example("a", MemberState::Behind)])));
        assert_eq!(text(&view), "view-2");
        view.history.evidence.is_correcting = true;
        assert_eq!(claimed(&view).edition(), None);
        assert_eq!(serde_json::to_string(&view.history.evidence).unwrap(), r#"{"edition":2,"correcting":true}"#);
    }

    #[test]
    fn edition_does_not_return_when_its_record_is_dropped() {
        let mut view = View::example([Member::example("a", MemberState::Behind)]);
        let recovered = |view: &View| view.recovered(ViewNumber(20));
        let mut editions = vec![text(&view)];
        for step in [claimed_by_0_7_0, claimed, claimed_by_0_7_0, claimed, recovered, claimed] {
            view = step(&view);
            editions.push(text(&view));
        }
        assert_eq!(editions, ["claim-0", "claim-2", "view-3", "claim-4", "view-5", "claim-21", "view-22"]);
    }
}
