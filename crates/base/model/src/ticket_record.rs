//! The record from which a writer learns the valid [`Tickets`] of a replicated volume.
//!
//! A guest's write must not wait for the store of views, so the view cannot know of each write. It lists the tickets at
//! some moment, and the claims since. The region tables then show during which claim the volume was last written.
//!
//! A region table also shows repairs, fills and the intents that a crash has left. So a claim is listed as **read-only**
//! while it has to make such stamps and serves no write. Invariant: no write of a guest, a program or a command begins
//! unless the stored view [lets its claim write](TicketRecord::lets_write).

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::history::is_default;
use crate::{CacheLoss, ClaimKind, SnapshotMarks, Stamp, Ticket, Tickets, View, ViewNumber};

/// The tickets of a replicated volume at one moment, and the claims since.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TicketRecord {
    /// The tickets that are valid unless one of the `claims` has written.
    #[serde(skip_serializing_if = "is_default")]
    valid: Tickets,
    /// Oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    claims: Vec<ListedClaim>,
    #[serde(skip_serializing_if = "is_default")]
    pub snapshots: SnapshotMarks,
    /// True if the record began with the tickets of a volume without copies. Release 0.9.0 passes none on.
    #[serde(rename = "replicated", skip_serializing_if = "is_default")]
    pub has_tickets_of_folder: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cache_loss: Option<CacheLoss>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ListedClaim {
    /// `None` if the claim's guest must not go on in any case.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    attachment: Option<Uuid>,
    /// The lowest stamp that a write of the claim can have. `None` for a read-only claim.
    #[serde(rename = "writes", default, skip_serializing_if = "Option::is_none")]
    writes_from: Option<Stamp>,
}

/// The latest write that the region tables of the copies in sync show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LastWrite {
    /// No region has an intent, and this is the latest stamp.
    Settled(Stamp),
    /// Some region has an intent. No write has happened in a later view than this.
    Open(ViewNumber),
}

impl LastWrite {
    fn may_reach(self, stamp: Stamp) -> bool {
        match self {
            LastWrite::Settled(last) => last >= stamp,
            LastWrite::Open(view) => view >= stamp.view(),
        }
    }
}

impl TicketRecord {
    /// The valid tickets of `volume`, whose region tables show `last_write`.
    pub fn tickets(&self, volume: Uuid, last_write: LastWrite) -> Tickets {
        let may_have_written = |claim: &ListedClaim| claim.writes_from.is_some_and(|from| last_write.may_reach(from));
        let last_writer = self.claims.iter().rposition(may_have_written);
        let mut tickets = if last_writer.is_some() { Tickets::default() } else { self.valid.clone() };
        if let LastWrite::Settled(stamp) = last_write {
            tickets.add(Ticket::of_stamp(volume, stamp));
        }
        tickets.extend(self.claims[last_writer.unwrap_or(0)..].iter().filter_map(ListedClaim::ticket));
        tickets
    }

    /// Whether the record has a ticket. The region tables may still show that the ticket is void.
    pub fn lists(&self, ticket: Ticket) -> bool {
        self.valid.contains(ticket) || self.claims.iter().any(|claim| claim.ticket() == Some(ticket))
    }

    /// Whether new stamps count as writes of this claim.
    pub fn lets_write(&self, attachment: Uuid) -> bool {
        self.claims.last().is_some_and(|last| last.attachment == Some(attachment) && last.writes_from.is_some())
    }

    /// Whether the tickets stay valid whatever stamps the regions get.
    pub fn ignores_stamps(&self) -> bool {
        self.claims.iter().all(|claim| claim.writes_from.is_none())
    }

    /// Whether a writer should [begin the record anew](Self::begin_with), before it has to drop a claim.
    pub fn is_long(&self) -> bool {
        self.claims.len() > CLAIMS_MAX / 2
    }

    /// Begins the record anew, with the tickets that are valid now and without any claim.
    pub fn begin_with(&mut self, valid: Tickets) {
        // A revert to a snapshot may make a ticket valid again.
        self.cache_loss.take_if(|loss| !loss.concerns_any(&valid) && is_default(&self.snapshots));
        self.valid = valid;
        self.claims.clear();
    }

    /// Lists a claim whose writes get `writes_from` or a later stamp. With `None`, the claim is read-only.
    pub fn add_claim(&mut self, attachment: Uuid, writes_from: Option<Stamp>) {
        while self.claims.len() >= CLAIMS_MAX {
            self.drop_one_claim();
        }
        self.claims.push(ListedClaim { attachment: Some(attachment), writes_from });
    }

    /// Drops the claim in the middle of a full list. Its writes count as those of the next claim, so no ticket becomes valid.
    fn drop_one_claim(&mut self) {
        let middle = self.claims.len() / 2 + 1;
        let dropped = self.claims.remove(middle);
        let next = &mut self.claims[middle];
        next.writes_from = dropped.writes_from.or(next.writes_from);
    }

    /// Takes a claim off the list that has served nobody.
    pub fn remove_claim(&mut self, attachment: Uuid) {
        self.claims.retain(|claim| claim.attachment != Some(attachment));
    }

    /// Makes the claims read-only that `last_write` shows to have written nothing. None of them may be able to write any more.
    pub fn close_idle_claims(&mut self, last_write: LastWrite) {
        for claim in &mut self.claims {
            claim.writes_from.take_if(|from| !last_write.may_reach(*from));
        }
    }

    /// Voids the tickets of all claims but one, as their guests may have read unfinished writes that are lost.
    pub fn void_claims_before(&mut self, attachment: Uuid) {
        self.valid = self.valid.marks();
        for claim in &mut self.claims {
            claim.attachment.take_if(|other| *other != attachment);
        }
    }
}

impl ListedClaim {
    /// The ticket of the claim's guest. Only a service has guests.
    fn ticket(&self) -> Option<Ticket> {
        let of_service = self.attachment.filter(|&attachment| ClaimKind::of(attachment) == ClaimKind::Service);
        of_service.map(Ticket::of_claim)
    }
}

impl View {
    /// The record of the tickets. If a recovery or release 0.9.0 has dropped it, the list of writers takes its place.
    pub fn ticket_record(&self) -> TicketRecord {
        if let Some(record) = &self.history.evidence.tickets {
            return TicketRecord::clone(record);
        }
        let mut record = TicketRecord::default();
        for reign in &self.history.reigns {
            let Some(attachment) = reign.attachment else {
                // A recovery may have continued from a copy without the last writes.
                record = TicketRecord::default();
                continue;
            };
            if ClaimKind::of(attachment).is_borrowed() || record.lets_write(attachment) {
                continue;
            }
            record.add_claim(attachment, Some(reign.from.into()));
            if reign.from <= self.history.evidence.unread {
                record.void_claims_before(attachment);
            }
        }
        // The first releases have listed no writers.
        if self.history.reigns.is_empty()
            && let Some(writer) = &self.writer
        {
            record.add_claim(writer.attachment, Some(Stamp::NONE));
        }
        record
    }

    /// The [record of the tickets](Self::ticket_record), for a change.
    pub fn ticket_record_mut(&mut self) -> &mut TicketRecord {
        let record = self.history.evidence.tickets.take().unwrap_or_else(|| Box::new(self.ticket_record()));
        self.history.evidence.tickets.insert(record)
    }
}

const CLAIMS_MAX: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Member, MemberState, WriterId};

    fn claim(number: u64) -> Uuid {
        Uuid::from_u128(number.into())
    }

    /// The numbers of the claims whose guests may go on.
    fn admitted(record: &TicketRecord, last_write: LastWrite) -> Vec<u64> {
        let tickets = record.tickets(Uuid::nil(), last_write);
        (0..200).filter(|&number| tickets.contains(Ticket::of_claim(claim(number)))).collect()
    }

    fn written_in(view: u64) -> LastWrite {
        LastWrite::Settled(Stamp::from(ViewNumber(view)).next())
    }

    #[test]
    fn write_voids_the_tickets_from_before_its_claim() {
        let mut record = TicketRecord::default();
        record.begin_with([Ticket::of_claim(claim(1))].into_iter().collect());
        record.add_claim(claim(4), Some(ViewNumber(4).into()));
        record.add_claim(claim(6), Some(ViewNumber(6).into()));
        record.add_claim(claim(8), None);
        assert_eq!(admitted(&record, written_in(3)), [1, 4, 6, 8]);
        assert_eq!(admitted(&record, written_in(5)), [4, 6, 8]);
        assert_eq!(admitted(&record, LastWrite::Open(ViewNumber(6))), [6, 8]);
        assert_eq!(admitted(&record, LastWrite::Open(ViewNumber(9))), [6, 8]);
    }

    #[test]
    fn guest_outlasts_any_number_of_read_only_claims() {
        let mut record = TicketRecord::default();
        record.add_claim(claim(1), Some(ViewNumber(1).into()));
        (2..200).for_each(|number| record.add_claim(claim(number), None));
        assert_eq!(record.claims.len(), CLAIMS_MAX);
        assert_eq!(admitted(&record, LastWrite::Open(ViewNumber(199)))[0], 1);
    }

    #[test]
    fn full_list_hides_no_write() {
        for writer in 1..100 {
            let mut record = TicketRecord::default();
            for number in 1..100 {
                let may_write = number == writer || number % 7 == 0;
                record.add_claim(claim(number), may_write.then_some(ViewNumber(number).into()));
            }
            assert!(admitted(&record, written_in(writer))[0] >= writer);
        }
    }

    #[test]
    fn list_of_writers_takes_the_place_of_a_dropped_record() {
        let claimed = |view: &View, attachment| view.claimed_by(WriterId { node: "a".parse().unwrap(), attachment });
        let mut view = View::example([Member::example("a", MemberState::Behind)]);
        for attachment in [claim(2), claim(3), ClaimKind::Repair.attachment(claim(4))] {
            view = claimed(&view, attachment);
        }
        assert_eq!(admitted(&view.ticket_record(), written_in(2)), [2, 3]);
        assert_eq!(admitted(&view.ticket_record(), written_in(4)), [3]);
        view.history.evidence.unread = ViewNumber(3);
        assert_eq!(admitted(&view.ticket_record(), written_in(2)), [3]);

        view.ticket_record_mut();
        let recovered = claimed(&view.recovered(ViewNumber(8)), claim(10));
        assert_eq!(admitted(&recovered.ticket_record(), written_in(2)), [10]);
    }

    #[test]
    fn record_has_a_stable_form() {
        let text = concat!(
            r#"{"valid":"c:1","claims":[{"attachment":"00000000-0000-0000-0000-000000000002","writes":7},{}],"#,
            r#""snapshots":{"5-9":"m:3"},"replicated":true}"#
        );
        let record: TicketRecord = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), text);
    }
}
