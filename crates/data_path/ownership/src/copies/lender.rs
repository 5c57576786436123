//! Decides whether an operation may borrow a volume from the writer that its view names.
//!
//! A copy that knows of no writer proves little: its replica may have restarted, or have reopened the copy on a full
//! disk. So the decision also rests on what no replica forgets: the [kind](ClaimKind) of the writer's claim, the
//! intents in the region tables, and the process that has the copy open on the writer's own node.

use std::time::Duration;

use model::{ClaimKind, View, WriterId};
use process::wait::Wait;
use replication::presence::Availability;
use replication_io::presence::Heard;

/// The state of a volume's writer, as a process that wants to borrow the volume sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lender {
    /// No copy in sync has answered.
    Unknown,
    /// A guest or a program uses the volume.
    Running,
    /// The writer still has its connections, but sends nothing. Its node may only be slow.
    Silent,
    /// The writer has left writes unfinished, and nothing shows that its process has ended. Only that process may have
    /// them all.
    Unsettled,
    /// Another command or loan has the volume.
    Busy,
    /// The writer is alive, and no guest uses the volume.
    AtRest,
    /// No copy knows of a writer. This must stay so for the given time, within which a live writer would reconnect.
    Absent(Duration),
}

impl Lender {
    /// Determines the writer's state from the answers of the copies in sync.
    pub(super) fn judge(view: &View, heard: &[Heard]) -> Lender {
        let Some(writer) = &view.writer else { return Lender::Absent(Duration::ZERO) };
        let availability = Availability::judge(view, heard.iter().map(|heard| (heard.member, heard.presence)));
        match (availability, ClaimKind::of(writer.attachment)) {
            (Availability::Unknown, _) => Lender::Unknown,
            (Availability::Running, _) => Lender::Running,
            (Availability::AtRest, ClaimKind::Command | ClaimKind::Loan | ClaimKind::Repair) => Lender::Busy,
            (Availability::Free, ClaimKind::Repair) => Lender::Absent(Duration::ZERO),
            // The copies have replaced that writer already, so a further loan takes nothing from it.
            (Availability::Free, ClaimKind::Service | ClaimKind::Command) if view.history.is_handed_back() => {
                Lender::Absent(Duration::ZERO)
            }
            (Availability::Free, ClaimKind::Command) => Lender::Absent(CONNECTION_TIME),
            (Availability::Free, ClaimKind::Loan) => Lender::Absent(LOAN_TIME.duration()),
            (_, ClaimKind::Service) => Lender::of_service(view, writer, availability, heard),
        }
    }

    /// Determines the state of a writer that is a `sealblk serve`, and whose guest is not known to run.
    fn of_service(view: &View, writer: &WriterId, availability: Availability, heard: &[Heard]) -> Lender {
        let is_free = availability == Availability::Free;
        let sessions =
            heard.iter().filter(|heard| heard.presence.attachment.is_some() && !heard.presence.is_of_repair());
        let silent_ms = sessions.map(|heard| heard.presence.silent_ms).min();
        if let Some(silent_ms) = silent_ms
            && (is_free || silent_ms > SILENT_MS_MAX)
        {
            return Lender::Silent;
        }
        // A writer keeps the copy on its own node open. So that node asks the process itself, or finds that there is
        // none.
        let own_copy = view.member_on(&writer.node);
        let is_certain = heard.iter().any(|heard| Some(heard.member) == own_copy);
        // A writer keeps unflushed writes only for copies that lose them.
        let has_only_intact = is_free && heard.iter().all(|heard| heard.is_intact);
        if !is_certain && !has_only_intact && heard.iter().any(|heard| heard.has_intents) {
            return Lender::Unsettled;
        }
        if !is_free {
            Lender::AtRest
        } else if is_certain {
            Lender::Absent(Duration::ZERO)
        } else {
            Lender::Absent(RECONNECTION_TIME.duration())
        }
    }
}

/// The silence after which a writer counts as not answering. A writer at rest pings its copies twice a second.
const SILENT_MS_MAX: u32 = 1000;
/// How long a command may take from storing its claim to reaching the copies.
const CONNECTION_TIME: Duration = Duration::from_millis(500);
/// How long a borrower may take to reach the copies, or to store its last view after leaving them. After that it counts
/// as killed.
const LOAN_TIME: Wait = Wait { real: Duration::from_secs(6), short: Duration::from_secs(3) };
/// How long a live writer may take to reconnect. It tries to reach a copy in sync at least every five seconds.
pub(super) const RECONNECTION_TIME: Wait = Wait { real: Duration::from_secs(6), short: Duration::from_secs(2) };

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use model::{Incarnation, Member, MemberIndex, MemberState, ViewNumber};
    use replication::presence::Presence;

    const SERVICE: Uuid = Uuid::from_u128(7);

    /// The nodes `n0` and `n1` have copies.
    fn view(node: &str, attachment: Uuid) -> View {
        let in_sync = MemberState::InSync(Incarnation(Uuid::nil()));
        let members = ["n0", "n1"].map(|node| Member::example(node, in_sync));
        let writer = Some(WriterId { node: node.parse().unwrap(), attachment });
        View { writer, lease_ms: 1000, ..View::example(members) }
    }

    fn knows_nobody(member: u8) -> Heard {
        Heard {
            member: MemberIndex(member),
            presence: Presence::NONE,
            has_intents: false,
            is_intact: false,
            shown: None,
        }
    }

    fn has_intents(member: u8) -> Heard {
        Heard { has_intents: true, ..knows_nobody(member) }
    }

    fn has_session(member: u8, silent_ms: u32, guest_is_running: bool) -> Heard {
        Heard { presence: Presence { attachment: Some(SERVICE), silent_ms, guest_is_running }, ..knows_nobody(member) }
    }

    #[test]
    fn copies_that_know_no_writer_do_not_prove_its_end() {
        for (node, heard, expected) in [
            ("n0", vec![], Lender::Unknown),
            ("n0", vec![knows_nobody(0), has_intents(1)], Lender::Absent(Duration::ZERO)),
            ("n0", vec![has_intents(1)], Lender::Unsettled),
            ("n0", vec![knows_nobody(1)], Lender::Absent(RECONNECTION_TIME.duration())),
            ("n0", vec![has_session(1, 1001, true)], Lender::Silent),
            ("n0", vec![Heard { presence: Presence::HUNG, ..knows_nobody(0) }, knows_nobody(1)], Lender::Silent),
            ("n0", vec![has_session(0, 0, false), has_intents(1)], Lender::AtRest),
            ("n2", vec![knows_nobody(0), knows_nobody(1)], Lender::Absent(RECONNECTION_TIME.duration())),
            ("n2", vec![knows_nobody(0), has_intents(1)], Lender::Unsettled),
            ("n2", vec![has_session(0, 0, false), has_intents(1)], Lender::Unsettled),
            ("n2", vec![knows_nobody(0), has_session(1, 0, true)], Lender::Running),
        ] {
            assert_eq!(Lender::judge(&view(node, SERVICE), &heard), expected, "{node}: {heard:?}");
        }
    }

    #[test]
    fn orders_wait_for_each_other_and_for_a_service_only_once() {
        let loan = ClaimKind::Loan.attachment(Uuid::nil());
        assert_eq!(Lender::judge(&view("n2", loan), &[has_session(0, 0, false)]), Lender::Busy);
        assert_eq!(Lender::judge(&view("n2", loan), &[has_intents(0)]), Lender::Absent(LOAN_TIME.duration()));

        let mut handed_back = view("n2", SERVICE);
        for (number, attachment) in [(2, SERVICE), (3, loan), (4, SERVICE)] {
            handed_back.history.begin(ViewNumber(number), Some(attachment));
        }
        assert_eq!(Lender::judge(&handed_back, &[knows_nobody(0)]), Lender::Absent(Duration::ZERO));
        assert_eq!(Lender::judge(&handed_back, &[has_session(0, 0, true)]), Lender::Running);
    }
}
