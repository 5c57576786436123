//! Whether a guest that has outlived its writer and all copies may have lost acknowledged writes.
//!
//! An unflushed write is in the caches of the copies, and in the writer's memory if the writer has no copy. A guest that went
//! on after the loss of all these would take its next flush for a proof of writes that are gone.

use serde::{Deserialize, Serialize};

use crate::{NodeName, SnapshotMarks, Ticket, Tickets};

/// The state of the writes that a guest has seen acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum GuestWrites {
    #[default]
    Flushed,
    /// A flush has begun after the last write, and has not ended.
    Flushing,
    Unflushed,
}

/// The finding that all copies have restarted, or that a volume's only drive has failed, while writes were unfinished.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheLoss {
    /// The claims whose guests may have made such writes, and their marks if a snapshot of the content after the loss has them.
    pub tickets: Tickets,
    /// The writer's node, if its copy had kept its cache, and lacked a flush that another copy had carried out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub behind: Option<NodeName>,
}

impl CacheLoss {
    /// Whether a guest that has stayed on `node` may have lost writes.
    pub fn harms(&self, ticket: Ticket, node: &NodeName, writes: GuestWrites) -> bool {
        if !self.tickets.contains(ticket) {
            return false;
        }
        match writes {
            GuestWrites::Flushed => false,
            GuestWrites::Flushing => self.behind.as_ref() != Some(node),
            GuestWrites::Unflushed => true,
        }
    }

    /// Whether a guest that was saved with unflushed writes may have lost them. A snapshot from before the loss has them all.
    pub fn harms_saved(&self, claim: Ticket, valid: &Tickets, snapshots: &SnapshotMarks) -> bool {
        let mark = claim.to_mark();
        let has_content_of_snapshot = valid.contains(mark) && snapshots.lists(mark);
        self.tickets.contains(if has_content_of_snapshot { mark } else { claim })
    }

    /// Notes a new snapshot of the content that the `valid` tickets name, and returns the tickets for it. A mark that one of the
    /// `earlier` snapshots has from before the loss stays with that snapshot alone.
    pub fn note_snapshot(&mut self, valid: &Tickets, earlier: &SnapshotMarks) -> Tickets {
        let harmed: Tickets = valid.iter().filter(|&claim| self.tickets.contains(claim)).map(Ticket::to_mark).collect();
        self.tickets.extend(harmed.iter().filter(|&mark| !earlier.lists(mark)));
        valid.iter().filter(|&ticket| !harmed.contains(ticket) || self.tickets.contains(ticket)).collect()
    }

    /// Spares no guest that an `earlier` loss has harmed.
    pub fn include(&mut self, earlier: &CacheLoss) {
        if earlier.concerns_any(&self.tickets) {
            self.behind.take_if(|node| earlier.behind.as_ref() != Some(node));
        }
        self.tickets = earlier.tickets.iter().chain(self.tickets.iter()).collect();
    }

    pub fn concerns_any(&self, tickets: &Tickets) -> bool {
        self.tickets.iter().any(|ticket| tickets.contains(ticket))
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::GuestWrites::{Flushed, Flushing, Unflushed};
    use super::*;

    #[test]
    fn revert_spares_a_saved_guest_only_if_the_snapshot_is_from_before_the_loss() {
        let claim = Ticket::of_claim(Uuid::from_u128(1));
        let present = Tickets::from_iter([claim, claim.to_mark()]);
        let mut loss = CacheLoss { tickets: Tickets::from_iter([claim]), behind: None };
        let no_snapshot = SnapshotMarks::default();
        let snapshot = serde_json::from_str(r#"{"5-9":"m:1"}"#).unwrap();
        assert!(loss.harms_saved(claim, &present, &no_snapshot));
        assert!(loss.harms_saved(claim, &Tickets::from_iter([claim]), &snapshot));

        assert!(loss.note_snapshot(&present, &snapshot).marks().is_empty());
        assert!(!loss.harms_saved(claim, &present, &snapshot));

        assert_eq!(loss.note_snapshot(&present, &no_snapshot), present);
        assert!(loss.harms_saved(claim, &present, &snapshot));
    }

    #[test]
    fn cache_loss_harms_only_guests_whose_writes_the_source_may_lack() {
        let [b, c] = ["b", "c"].map(|name| name.parse::<NodeName>().unwrap());
        let ticket = Ticket::of_claim(Uuid::from_u128(1));
        let loss = CacheLoss { tickets: [ticket].into_iter().collect(), behind: Some(b.clone()) };
        let harmed =
            |loss: &CacheLoss, node| [Flushed, Flushing, Unflushed].map(|writes| loss.harms(ticket, node, writes));
        assert_eq!(harmed(&loss, &b), [false, false, true]);
        assert_eq!(harmed(&loss, &c), [false, true, true]);
        assert!(!loss.harms(Ticket::of_claim(Uuid::from_u128(2)), &c, Unflushed));

        let mut second = CacheLoss { behind: Some(c.clone()), ..loss.clone() };
        second.include(&loss);
        assert_eq!(harmed(&second, &c), [false, true, true]);
    }
}
