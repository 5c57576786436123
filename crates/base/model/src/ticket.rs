//! Tickets, by which a volume decides whether a guest may go on where it was.
//!
//! A guest that resumes has parts of its file systems in memory, so it must find the content that it has left. The guest
//! brings a [`Ticket`], and the volume knows the [`Tickets`] of its present content. A write of a guest, a program or a
//! command voids all tickets but the writer's own. Nothing else does: no claim, repair, fill, merge or snapshot.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{Snapshot, Stamp};

/// A guest's name for the content that it expects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    kind: TicketKind,
    id: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TicketKind {
    /// Names the content with all writes of one claim, which may still go on.
    Claim,
    /// Names the content at one moment at which a guest has stopped.
    Mark,
}

impl Ticket {
    /// The ticket of the guest that a claim has served.
    pub fn of_claim(claim: Uuid) -> Ticket {
        Ticket { kind: TicketKind::Claim, id: fold(claim) }
    }

    /// The ticket of a guest that has stopped after the last write of a claim, on a volume that had no stamp to give.
    pub fn of_ended_claim(claim: Uuid) -> Ticket {
        Ticket { kind: TicketKind::Mark, id: fold(claim) }
    }

    /// The ticket of a guest that has stopped when the last write to a replicated volume had this stamp.
    pub fn of_stamp(volume: Uuid, stamp: Stamp) -> Ticket {
        Ticket { kind: TicketKind::Mark, id: fold(volume) ^ stamp.0 }
    }

    /// The mark with the same content. For the ticket of a claim, that claim must have ended.
    pub fn to_mark(self) -> Ticket {
        Ticket { kind: TicketKind::Mark, ..self }
    }

    /// Whether the ticket names the content at one moment, so that a snapshot can keep it.
    pub fn is_mark(self) -> bool {
        self.kind == TicketKind::Mark
    }
}

/// Shortens a random id, because a view has little room.
fn fold(id: Uuid) -> u64 {
    let (high, low) = id.as_u64_pair();
    high ^ low
}

impl fmt::Display for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let letter = if self.is_mark() { 'm' } else { 'c' };
        write!(f, "{letter}:{:x}", self.id)
    }
}

impl FromStr for Ticket {
    type Err = TicketError;

    fn from_str(text: &str) -> Result<Ticket, TicketError> {
        let (letter, digits) = text.split_once(':').ok_or(TicketError)?;
        let kind = match letter {
            "c" => TicketKind::Claim,
            "m" => TicketKind::Mark,
            _ => return Err(TicketError),
        };
        let id = u64::from_str_radix(digits, 16).map_err(|_| TicketError)?;
        Ok(Ticket { kind, id })
    }
}

/// The error for a text that is no ticket.
#[derive(Debug, thiserror::Error)]
#[error("a ticket is `c:` or `m:` with a hexadecimal number")]
pub struct TicketError;

/// The tickets that name one content, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Tickets(Vec<Ticket>);

impl Tickets {
    pub fn contains(&self, ticket: Ticket) -> bool {
        self.0.contains(&ticket)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = Ticket> {
        self.0.iter().copied()
    }

    /// Adds a ticket.
    pub fn add(&mut self, ticket: Ticket) {
        if !self.contains(ticket) {
            self.0.push(ticket);
            self.shorten(TICKETS_MAX);
        }
    }

    /// The tickets that are [marks](Ticket::is_mark).
    pub fn marks(&self) -> Tickets {
        self.iter().filter(|ticket| ticket.is_mark()).collect()
    }

    /// Drops tickets from the middle. The guest that wrote last has one of the oldest, and a guest that has only read
    /// since has one of the newest.
    fn shorten(&mut self, count_max: usize) {
        while self.0.len() > count_max {
            self.0.remove(count_max / 2);
        }
    }
}

impl Extend<Ticket> for Tickets {
    fn extend<I: IntoIterator<Item = Ticket>>(&mut self, tickets: I) {
        for ticket in tickets {
            self.add(ticket);
        }
    }
}

impl FromIterator<Ticket> for Tickets {
    fn from_iter<I: IntoIterator<Item = Ticket>>(tickets: I) -> Tickets {
        let mut all = Tickets::default();
        all.extend(tickets);
        all
    }
}

impl From<Tickets> for String {
    fn from(tickets: Tickets) -> String {
        let words: Vec<String> = tickets.iter().map(|ticket| ticket.to_string()).collect();
        words.join(" ")
    }
}

impl TryFrom<String> for Tickets {
    type Error = TicketError;

    fn try_from(text: String) -> Result<Tickets, TicketError> {
        text.split_whitespace().map(str::parse).collect()
    }
}

/// The marks that name the content of each snapshot. A revert makes them valid again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SnapshotMarks(BTreeMap<String, Tickets>);

impl SnapshotMarks {
    pub fn of(&self, snapshot: &Snapshot) -> Tickets {
        self.0.get(&key_of(snapshot)).cloned().unwrap_or_default()
    }

    /// Whether any snapshot has a mark.
    pub fn lists(&self, mark: Ticket) -> bool {
        self.0.values().any(|marks| marks.contains(mark))
    }

    /// Records that a new snapshot has the content which `tickets` name.
    pub fn set(&mut self, snapshot: &Snapshot, tickets: &Tickets) {
        let mut marks = tickets.marks();
        marks.shorten(SNAPSHOT_MARKS_MAX);
        self.0.insert(key_of(snapshot), marks);
        self.0.retain(|_, marks| !marks.is_empty());
    }

    /// Adds a mark to each snapshot that has the content which `equal` names.
    pub fn add_beside(&mut self, equal: &Tickets, mark: Ticket) {
        for marks in self.0.values_mut() {
            if marks.iter().any(|other| equal.contains(other)) {
                marks.add(mark);
                marks.shorten(SNAPSHOT_MARKS_MAX);
            }
        }
    }

    /// Forgets all other snapshots than these.
    pub fn retain(&mut self, snapshots: &[Snapshot]) {
        let keys: Vec<String> = snapshots.iter().map(key_of).collect();
        self.0.retain(|key, _| keys.contains(key));
    }
}

/// A name of a snapshot that no rename changes, and that no later snapshot gets.
fn key_of(snapshot: &Snapshot) -> String {
    format!("{}-{}", snapshot.layer, snapshot.taken_s)
}

const TICKETS_MAX: usize = 128;
const SNAPSHOT_MARKS_MAX: usize = 6;

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(number: u128) -> Ticket {
        Ticket::of_claim(Uuid::from_u128(number))
    }

    #[test]
    fn tickets_have_a_stable_text() {
        let id = Uuid::from_u64_pair(0xf0, 0x0a);
        let tickets: Tickets = [Ticket::of_claim(id), Ticket::of_ended_claim(id), Ticket::of_stamp(id, Stamp(0x100))]
            .into_iter()
            .collect();
        let text = r#""c:fa m:fa m:1fa""#;
        assert_eq!(serde_json::to_string(&tickets).unwrap(), text);
        assert_eq!(serde_json::from_str::<Tickets>(text).unwrap(), tickets);
    }

    #[test]
    fn full_list_keeps_the_oldest_and_the_newest_tickets() {
        let tickets: Tickets = (0..1000).map(claim).collect();
        assert_eq!(tickets, (0..64).chain(936..1000).map(claim).collect());
    }
}
