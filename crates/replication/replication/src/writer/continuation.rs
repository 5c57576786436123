//! A claim for a guest that goes on where it was, because it has lost only its connection or its migration has failed.
//!
//! The writer serves such a guest only if its [`Ticket`] is valid. If the stored view shows that the ticket is void, the
//! writer stops before it claims the volume. If only the region tables show that, the writer **gives the volume back**: it
//! stores a view that names the writer that it has replaced.

use std::collections::BTreeMap;

use super::claim::Phase;
use super::{Action, MemberSet, StopReason, Swapped, Time, Writer};
use crate::region::Row;
use model::{LastWrite, MemberIndex, Ticket, View, WriterId};

/// The guest that a claim is made for.
#[derive(Debug)]
pub struct Continuation {
    ticket: Ticket,
    /// The writer that the claim replaces.
    replaced: Option<WriterId>,
    /// The latest write before this claim, if the guest is refused and the copies that are still in sync have shown their region
    /// tables. One of them is enough, as no claim writes before each copy in sync has accepted it.
    proven_last_write: Option<LastWrite>,
}

impl Writer {
    /// Declares that the guest continues where it was. Unless its ticket is valid, the writer stops with
    /// [`StopReason::Changed`] before it serves. Must be called right after [`attach`](Self::attach).
    pub fn continue_guest(&mut self, ticket: Ticket) {
        self.continuation = Some(Continuation { ticket, replaced: None, proven_last_write: None });
    }

    /// Whether the guest may continue, as far as the stored view shows. Called just before the claim.
    pub(super) fn may_continue(&mut self) -> bool {
        let Some(continuation) = &mut self.continuation else { return true };
        continuation.replaced = self.view.writer.clone();
        // The latest mark is only in the region tables.
        continuation.ticket.is_mark() || self.view.ticket_record().lists(continuation.ticket)
    }

    /// The latest write that the region tables of copies in sync show.
    pub(super) fn last_write_in(&self, tables: &BTreeMap<MemberIndex, Vec<Row>>) -> LastWrite {
        let settled_rows = tables.values().flatten().filter(|row| !row.intent);
        let settled = settled_rows.map(|row| row.written).max().unwrap_or_default();
        let with_intents = tables.iter().filter(|(_, rows)| rows.iter().any(|row| row.intent));
        // This claim has given its own stamp to the regions with an intent.
        match with_intents.map(|(&member, _)| self.member(member).found).max() {
            Some(found) => LastWrite::Open(found.max(settled.view())),
            None => LastWrite::Settled(settled),
        }
    }

    /// Whether the guest of this claim must not go on with the copies that are `here`.
    pub(super) fn must_refuse_guest(&self, here: MemberSet) -> bool {
        let Some(continuation) = &self.continuation else { return false };
        // What the guest has read from another copy may differ on unreached ones.
        !self.tickets().contains(continuation.ticket) || here.without(self.once_unreached()).is_empty()
    }

    /// Stores a view that names the writer before this one, and stops. The copies that are `here` have shown `last_write`.
    pub(super) fn give_back(&mut self, here: MemberSet, last_write: LastWrite) {
        let has_seen_all = here == self.in_sync() && self.once_unreached().is_empty();
        if let Some(continuation) = &mut self.continuation {
            continuation.proven_last_write = has_seen_all.then_some(last_write);
        }
        self.phase = Phase::GivingBack { since: self.now, retry_at: None };
        self.store_former_writer();
    }

    fn store_former_writer(&mut self) {
        let replaced = self.continuation.as_ref().and_then(|continuation| continuation.replaced.clone());
        let number = self.view.number.next();
        let mut next = View { number, writer: replaced, ..self.view.clone() };
        next.ticket_record_mut().remove_claim(self.me.attachment);
        // This claim has given its stamp to the regions with an intent. That must not count as a write of a claim in between.
        if let Some(last_write @ LastWrite::Open(_)) =
            self.continuation.as_ref().and_then(|guest| guest.proven_last_write)
        {
            next.ticket_record_mut().close_idle_claims(last_write);
        }
        next.history.begin(number, next.writer.as_ref().map(|writer| writer.attachment));
        self.actions.push(Action::Swap { current: self.view.number, next: Box::new(next) });
    }

    pub(super) fn given_back(&mut self, since: Time, result: Swapped) {
        let is_late = self.now.since_us(since) > self.settings.peer_timeout_us;
        match result {
            Swapped::Unavailable | Swapped::Unknown if !is_late => {
                let retry_at = Some(self.now.after_us(self.settings.store_retry_us));
                self.phase = Phase::GivingBack { since, retry_at };
            }
            _ => self.stop(StopReason::Changed),
        }
    }

    pub(super) fn check_given_back(&mut self, since: Time) {
        self.phase = Phase::GivingBack { since, retry_at: None };
        self.store_former_writer();
    }
}
