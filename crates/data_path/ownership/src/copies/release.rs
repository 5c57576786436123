//! Gives up the claim of a replicated volume: in order when the process wants to, or at once when another writer has
//! replaced it.

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use uuid::Uuid;

use super::{ChangingHands, Inner, State};
use crate::contract::{Departure, Guest};
use model::{Incarnation, Ticket};
use process::locks::lock;
use replication::writer::StopReason;
use replication_io::writer::ReplicatedVolume;
use volume::attachment::Attachment;

/// A claim that has ended.
pub(super) struct GivenUp {
    /// The incarnation of the copy on this node, if all its data is durable.
    pub(super) incarnation: Option<Incarnation>,
}

impl Inner {
    /// Flushes after the guest has stopped. The process keeps the claim.
    pub(super) fn rest(&self, attachment: &Arc<Attachment>) -> io::Result<()> {
        let _settling = lock(&self.changing_hands);
        let is_ours = self.is_claim(&lock(&self.state), attachment);
        // After a lost claim there is nothing to flush: the new writer has every acknowledged write.
        let flushed = if is_ours { attachment.flush() } else { Ok(()) };
        if is_ours && let Some(copies) = attachment.copies() {
            copies.guest_stopped();
        }
        lock(&self.state).in_use = false;
        // Reset the event of a lost claim, if it is set.
        let _ = self.lost.read();
        let is_still_ours = self.is_claim(&lock(&self.state), attachment);
        if is_still_ours { flushed } else { Ok(()) }
    }

    /// Gives the claim up in order, if there is one. A volume that was borrowed goes back to its lender.
    pub(super) fn end_claim(&self) -> io::Result<()> {
        let flushed = self.leave_copies();
        self.hand_back();
        flushed
    }

    /// Ends the claim if it is the ticket of another guest than this one, or the mark of a snapshot. That ticket must not
    /// name this guest's writes.
    pub(super) fn end_unmarked_claim(&self, guest: Guest) -> io::Result<()> {
        let state = lock(&self.state);
        let present = state.claimed.as_ref().map(|attachment| attachment.claim());
        let unmarked = state.unmarked;
        drop(state);
        let Some(claim) = present.filter(|&claim| unmarked == Some(claim)) else { return Ok(()) };
        let brought = guest.departure.and_then(Departure::ticket);
        let is_same_guest = guest.last_claim == Some(claim) || brought == Some(Ticket::of_claim(claim));
        if is_same_guest && !self.is_mark_of_snapshot() { Ok(()) } else { self.end_claim() }
    }

    /// Whether a snapshot has the present claim as a mark, so that no guest may write under that claim any more.
    pub(super) fn is_mark_of_snapshot(&self) -> bool {
        let claimed = lock(&self.state).claimed.clone();
        let Some(copies) = claimed.as_ref().and_then(|attachment| attachment.copies()) else { return false };
        copies.view().ticket_record().snapshots.lists(Ticket::of_ended_claim(copies.claim()))
    }

    /// Flushes, and closes the connections with all copies. Does nothing without a claim.
    fn leave_copies(&self) -> io::Result<()> {
        let _closing = lock(&self.changing_hands);
        let Some(attachment) = lock(&self.state).claimed.take() else { return Ok(()) };
        let was_served = attachment.copies().is_none_or(ReplicatedVolume::is_served);
        let flushed = if was_served { attachment.flush() } else { Ok(()) };
        let is_replaced = match attachment.copies() {
            Some(copies) => matches!(copies.wait_until_served(Duration::ZERO), Err(StopReason::Replaced(_))),
            None => false,
        };
        // A failed flush does not matter then, because the new writer has every acknowledged write.
        let flushed = if is_replaced { Ok(()) } else { flushed };
        attachment.settle();
        if let Some(copies) = attachment.copies() {
            let leaves_intents = was_served && !copies.is_clean();
            copies.release();
            if leaves_intents && flushed.is_ok() {
                self.note_orderly_end(attachment.claim());
            }
        }
        flushed
    }

    /// Ends the claim of `attachment` at once, without a flush.
    pub(super) fn give_up(&self, attachment: &Attachment) {
        self.let_go(&lock(&self.changing_hands), attachment.claim());
    }

    /// Starts a thread that puts this process on standby when another writer replaces it, and ends it when its writer
    /// stops for another reason.
    pub(super) fn watch(self: &Arc<Self>, copies: &ReplicatedVolume) {
        let was_watched = std::mem::replace(&mut lock(&self.state).is_watched, true);
        if was_watched {
            return;
        }
        let inner = Arc::downgrade(self);
        let claim = copies.claim();
        let watched = copies.when_stopped(move |reason| {
            let Some(inner) = inner.upgrade() else { return };
            if !matches!(reason, StopReason::Replaced(_)) {
                return (inner.plan.end)(reason);
            }
            if inner.let_go(&lock(&inner.changing_hands), claim).is_some() {
                log::warn!("{reason}: this process is on standby");
            }
        });
        if let Err(error) = watched {
            log::error!("cannot start a thread that notices a new writer: {error}");
        }
    }

    /// Ends a claim at once, so that its guest gets no more answers. Returns `None` if it had already ended.
    pub(super) fn let_go(&self, _: &ChangingHands, claim: Uuid) -> Option<GivenUp> {
        let mut state = lock(&self.state);
        let attachment = state.claimed.take_if(|claimed| claimed.claim() == claim)?;
        if state.in_use {
            // This fails only when the counter is full, and then the descriptor is readable.
            let _ = self.lost.write(1);
        }
        drop(state);
        let incarnation = attachment.copies().and_then(ReplicatedVolume::release);
        // Drop the attachment on another thread: the writer's last threads may wait for a store of views that does not
        // answer, and the new owner need not wait with them.
        if let Err(error) = thread::Builder::new().name("release".to_owned()).spawn(move || drop(attachment)) {
            log::warn!("cannot start a thread: {error}");
        }
        Some(GivenUp { incarnation })
    }

    /// Returns true if `attachment` is this process's present claim.
    pub(super) fn is_claim(&self, state: &State, attachment: &Arc<Attachment>) -> bool {
        state.claimed.as_ref().is_some_and(|claimed| Arc::ptr_eq(claimed, attachment))
    }
}
