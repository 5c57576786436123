//! Whether a volume may be claimed, judging by what its copies say of the present writer.
//!
//! A writer keeps the volume when its guest has stopped, so that a pause costs nothing. It is **at rest** then: another
//! process may claim the volume. So a process asks the copies in sync before it claims, and is refused while the guest
//! of another one runs. This protects a running guest from mistakes. What protects the data is the view: see
//! [`writer`](crate::writer).

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use model::{ClaimKind, MemberIndex, View};

/// What one copy says of the last writer that has a session with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Presence {
    /// The attachment of that writer; `None` if no writer has a session with the copy.
    pub attachment: Option<Uuid>,
    /// How long ago the copy last heard from it.
    pub silent_ms: u32,
    /// Whether one of the writer's queues is connected: see
    /// [`Replica::guest_is_running`](crate::replica::Replica::guest_is_running).
    pub guest_is_running: bool,
}

impl Presence {
    /// The answer of a copy with which no writer has a session.
    pub const NONE: Presence = Presence { attachment: None, silent_ms: 0, guest_is_running: false };
    /// The answer for a copy that a process on its own node has open, if that process does not respond.
    pub const HUNG: Presence = Presence { attachment: Some(Uuid::max()), silent_ms: u32::MAX, guest_is_running: false };
    /// The answer for a live writer of another release, which cannot say whether its guest runs.
    pub const FOREIGN: Presence = Presence { attachment: Some(Uuid::max()), silent_ms: 0, guest_is_running: true };

    /// Whether the copy's writer is a repair.
    pub fn is_of_repair(&self) -> bool {
        self.attachment.is_some_and(|attachment| ClaimKind::of(attachment) == ClaimKind::Repair)
    }
}

/// Whether a process may claim a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Availability {
    /// No copy in sync has heard from a writer within the lease. A repair does not count, as it makes way for all.
    Free,
    /// A writer is alive, and its guest has stopped.
    AtRest,
    /// The guest of a writer is running. That is the view's writer, unless another process has claimed the volume and
    /// died before any copy heard of it.
    Running,
    /// No copy in sync has answered. A guest may be running where this process does not reach it.
    Unknown,
}

impl Availability {
    /// Decides the availability from the answers of the copies. Only copies that `view` lists as in sync count, because
    /// a writer that was replaced may still have sessions with the others.
    pub fn judge(view: &View, answers: impl IntoIterator<Item = (MemberIndex, Presence)>) -> Availability {
        if view.writer.is_none() {
            return Availability::Free;
        }
        let is_in_sync = |member| view.in_sync().any(|other| other == member);
        let mut answers = answers.into_iter().filter(|&(member, _)| is_in_sync(member)).peekable();
        if answers.peek().is_none() {
            return Availability::Unknown;
        }
        let heard =
            answers.filter(|(_, presence)| presence.silent_ms <= view.lease_ms && presence.attachment.is_some());
        let heard = heard.filter(|(_, presence)| !presence.is_of_repair());
        let runs = heard.map(|(_, presence)| presence.guest_is_running);
        match runs.reduce(|one, other| one || other) {
            None => Availability::Free,
            Some(false) => Availability::AtRest,
            Some(true) => Availability::Running,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{Incarnation, Member, MemberState, WriterId};

    const WRITER: Uuid = Uuid::from_u128(7);

    /// Members 0 and 1 are in sync, and member 2 is behind.
    fn view(writer: Option<Uuid>) -> View {
        let in_sync = MemberState::InSync(Incarnation(Uuid::nil()));
        let members = [("n0", in_sync), ("n1", in_sync), ("n2", MemberState::Behind)];
        let writer = writer.map(|attachment| WriterId { node: "n0".parse().unwrap(), attachment });
        View { writer, lease_ms: 1000, ..View::example(members.map(|(node, state)| Member::example(node, state))) }
    }

    fn says(member: u8, writer: Option<Uuid>, silent_ms: u32, guest_is_running: bool) -> (MemberIndex, Presence) {
        (MemberIndex(member), Presence { attachment: writer, silent_ms, guest_is_running })
    }

    #[test]
    fn volume_is_claimed_only_when_no_guest_runs() {
        let (view, me, other) = (view(Some(WRITER)), Some(WRITER), Some(Uuid::from_u128(8)));
        for (answers, expected) in [
            (vec![], Availability::Unknown),
            (vec![says(2, None, 0, false)], Availability::Unknown),
            (vec![says(0, None, 0, false), says(1, None, 0, false)], Availability::Free),
            (vec![says(0, me, 1000, false)], Availability::AtRest),
            (vec![says(0, me, 1001, true)], Availability::Free),
            (vec![says(0, Some(ClaimKind::Repair.attachment(WRITER)), 0, false)], Availability::Free),
            (vec![says(0, me, 0, false), says(1, me, 1000, true)], Availability::Running),
            (vec![says(0, me, 0, true), says(1, me, 0, false)], Availability::Running),
            (vec![says(0, other, 0, true)], Availability::Running),
            (vec![says(0, other, 1001, true)], Availability::Free),
            (vec![says(2, me, 0, true), says(0, None, 0, false)], Availability::Free),
        ] {
            assert_eq!(Availability::judge(&view, answers.clone()), expected, "{answers:?}");
        }
    }

    #[test]
    fn volume_without_a_writer_is_free() {
        assert_eq!(Availability::judge(&view(None), [says(0, None, 0, true)]), Availability::Free);
    }
}
