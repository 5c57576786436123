//! Keeps the [record of the tickets](TicketRecord) true, so that the next writer knows which guests may go on.
//!
//! A writer knows exactly which tickets are valid. The next one has only the view and the stamps of the regions, and takes
//! each new stamp for a write of the last claim that may write. So this writer stores a view
//!
//! - **that makes its claim read-only**, before it repairs, fills or takes in a copy while it has no guest;
//! - **that lets its claim write**, when a write waits. A service does so as soon as no region has an intent, so that its
//!   next guest does not depend on the store;
//! - **that lists the valid tickets anew**, if stamps have hidden some while a guest was only reading.
//!
//! A guest that writes, pauses or migrates waits for none of these views. Only its mark waits briefly for a copy that is joining.

use super::{GuestOperation, LocalCache, MemberSet, Phase, Time, Writer};
use model::{CacheLoss, ClaimKind, LastWrite, MemberIndex, Stamp, Ticket, TicketRecord, Tickets, View, ViewNumber};

/// What a writer knows about tickets beyond its view.
#[derive(Debug, Default)]
pub struct TicketState {
    valid: Tickets,
    /// True if the claim begins as a read-only one.
    begins_read_only: bool,
    user: User,
    /// The view in which the content was last changed under this claim.
    changed_in: ViewNumber,
    maintenance: Option<Maintenance>,
    /// True if the content of the snapshots changes under this claim.
    voids_snapshot_marks: bool,
    /// What this writer has found at its claim. The view that records the new incarnations has to say so.
    cache_loss: Option<CacheLoss>,
    /// The copies whose replicas have seen that no write was lost.
    intact: MemberSet,
}

/// The guest, program or command that uses the claim.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum User {
    #[default]
    None,
    Reading,
    /// The user has asked for a write, and none has begun.
    AboutToWrite,
    /// The user has written, and its own ticket is the only valid one.
    Writing,
    /// A command has written all that it wanted to, and has named the tickets of the result.
    Finished,
}

/// A series of writes that leave the content as it is.
#[derive(Clone, Copy, Debug)]
struct Maintenance {
    first: Time,
    last: Time,
}

impl Writer {
    /// Declares that the copies may have intents. The claim gives those regions its own stamp, so it begins read-only.
    /// Must be called right after [`attach`](Self::attach).
    pub fn expect_intents(&mut self) {
        self.tickets.begins_read_only = true;
    }

    /// Declares which copies have lost no write since the view named their incarnations. Must be called right after
    /// [`attach`](Self::attach).
    pub fn set_intact(&mut self, members: &[MemberIndex]) {
        self.tickets.intact = members.iter().copied().collect();
    }

    /// The tickets of the guests that may go on. Empty until the writer has the region tables.
    pub fn tickets(&self) -> &Tickets {
        &self.tickets.valid
    }

    /// Reports that a guest or a program uses the claim until [`guest_stopped`](Self::guest_stopped).
    pub fn guest_started(&mut self, now: Time) {
        if self.enter(now) && self.tickets.user == User::None {
            self.tickets.user = User::Reading;
            self.consider_change();
        }
    }

    /// Whether a mark would get a stamp that the next writer knows. A copy that is joining may bring later stamps, and the view
    /// that takes the copy in was made without the mark.
    pub fn is_ready_for_mark(&self) -> bool {
        self.last_write().is_some() && !self.change.next().is_some_and(|next| self.takes_in_copy(next))
    }

    /// Makes the mark of a guest valid that has stopped, and returns its stamp. While some copy in sync has an intent, there
    /// is no stamp, and the mark is that [of the claim](Ticket::of_ended_claim).
    pub fn issue_mark(&mut self) -> Option<Stamp> {
        if self.tickets.user == User::Writing {
            self.tickets.user = User::Reading;
        }
        let stamp = self.last_write();
        let mark = match stamp {
            Some(stamp) => Ticket::of_stamp(self.view.volume, stamp),
            None => Ticket::of_ended_claim(self.me.attachment),
        };
        self.tickets.valid.add(mark);
        stamp
    }

    /// Declares which tickets name the content, after a command has changed it and has flushed.
    pub fn replace_tickets(&mut self, now: Time, tickets: Tickets) {
        if self.enter(now) {
            self.tickets.valid = tickets;
            self.tickets.user = User::Finished;
            self.consider_change();
        }
    }

    /// Declares that the next [replacement](Self::replace_tickets) also voids the marks of all snapshots.
    pub fn void_snapshot_marks(&mut self) {
        self.tickets.voids_snapshot_marks = true;
    }

    /// Whether the view in force says all that this writer has to say about tickets.
    pub fn are_tickets_stored(&self) -> bool {
        let mut wanted = self.view.clone();
        self.apply_tickets(&mut wanted);
        wanted == self.view && self.change.next().is_none_or(|next| record_of(next) == record_of(&self.view))
    }

    /// Lists this writer in the view by which it claims the volume.
    pub(super) fn list_claim(&self, claim: &mut View) {
        let mut record = self.view.ticket_record();
        if !self.claim_kind().is_borrowed() {
            let writes_from = if self.tickets.begins_read_only { None } else { Some(claim.number.into()) };
            record.add_claim(self.me.attachment, writes_from);
        }
        *claim.ticket_record_mut() = record;
    }

    /// Finds the valid tickets, once the region tables are known.
    pub(super) fn learn_tickets(&mut self, last_write: LastWrite) {
        self.tickets.valid = self.view.ticket_record().tickets(self.view.volume, last_write);
    }

    /// Notes that all copies have restarted with unfinished writes, once the source of the reconciliation is chosen.
    pub(super) fn note_cache_loss(&mut self) {
        let Some(source) = self.reconcile.source() else { return };
        let own = Ticket::of_claim(self.me.attachment);
        let node_of = |member: MemberIndex| self.view.members[usize::from(member.0)].node.clone();
        let staying = self.in_sync().without(self.lost());
        let cached = self.local.filter(|_| self.local_cache != LocalCache::MaybeLost);
        // Any of them may become the source, if this one fails.
        let has_all_writes = |member| cached == Some(member) || self.tickets.intact.contains(member);
        if has_all_writes(source) && staying.iter().all(has_all_writes) {
            return;
        }
        let is_behind = |&member: &MemberIndex| {
            let last_flush = self.member(member).last_flush;
            staying.contains(member) && last_flush.is_some() && last_flush < self.member(source).last_flush
        };
        let mut loss = CacheLoss {
            tickets: self.tickets.valid.iter().filter(|ticket| !ticket.is_mark() && *ticket != own).collect(),
            behind: cached.filter(is_behind).map(node_of),
        };
        if let Some(earlier) = record_of(&self.view).and_then(|record| record.cache_loss.as_ref()) {
            loss.include(earlier);
        }
        self.tickets.cache_loss = Some(loss).filter(|loss| !loss.tickets.is_empty());
    }

    /// Notes that the claim has no user any more.
    pub(super) fn note_user_left(&mut self) {
        if self.tickets.user != User::Finished {
            self.tickets.user = User::None;
        }
    }

    /// Whether an operation may begin, as far as tickets are concerned. If not, a view is wanted that allows it.
    pub(super) fn ask_to_begin(&mut self, operation: GuestOperation) -> bool {
        if self.tickets.user == User::Writing {
            return true;
        }
        if matches!(operation, GuestOperation::Fill { .. }) {
            return self.ask_to_maintain();
        }
        if !operation.changes_content() {
            return true;
        }
        self.tickets.user = User::AboutToWrite;
        self.is_recorded_for_now(|record| record.lets_write(self.me.attachment))
    }

    /// Whether a write may begin that leaves the content as it is. If not, a view is wanted that allows it.
    ///
    /// A guest may be waiting for the write, and a repair must not depend on the store. Such a write begins all the same.
    pub(super) fn ask_to_maintain(&mut self) -> bool {
        if self.has_user() {
            return true;
        }
        let is_safe = self.is_recorded_for_now(TicketRecord::ignores_stamps);
        if !is_safe && !self.intents.is_clear() {
            // The intents hide all that this write would.
            return true;
        }
        let first = self.maintenance().map_or(self.now, |maintenance| maintenance.first);
        self.tickets.maintenance = Some(Maintenance { first, last: self.now });
        is_safe || self.now.since_us(first) > self.settings.peer_timeout_us
    }

    /// Voids the tickets of all other guests, because a write of the user begins.
    pub(super) fn note_change_of_content(&mut self) {
        self.tickets.changed_in = self.view.number;
        if self.tickets.user == User::Writing {
            return;
        }
        self.tickets.user = User::Writing;
        self.tickets.valid = Tickets::default();
        if self.claim_kind() == ClaimKind::Service {
            self.tickets.valid.add(Ticket::of_claim(self.me.attachment));
        }
    }

    /// Whether the claim of a service is read-only until its intents are cleared.
    pub(super) fn is_read_only_service(&self) -> bool {
        self.claim_kind() == ClaimKind::Service && !self.view_lets_write()
    }

    /// Whether `next` is needed only for its tickets.
    pub(super) fn only_changes_tickets(&self, next: &View) -> bool {
        let mut same = View { number: next.number, history: next.history.clone(), ..self.view.clone() };
        same.history.evidence = self.view.history.evidence.clone();
        same.history.evidence.set_tickets(record_of(next).cloned());
        same == *next && record_of(next) != record_of(&self.view) && !self.intents.needs_view()
    }

    /// Records the tickets in the next view, whose members and snapshots are final.
    pub(super) fn apply_tickets(&self, next: &mut View) {
        if self.phase == Phase::Recording && self.tickets.cache_loss.is_some() {
            next.ticket_record_mut().cache_loss.clone_from(&self.tickets.cache_loss);
        }
        self.apply_snapshot_marks(next);
        let must_ignore_stamps = match self.tickets.user {
            // A copy that joins brings the intents of its resync.
            User::None => self.takes_in_copy(next) || self.maintenance().is_some(),
            User::Finished => true,
            User::Reading | User::AboutToWrite | User::Writing => false,
        };
        let settled = self.intents.last_write();
        let is_ready_service = self.claim_kind() == ClaimKind::Service && settled.is_some();
        let wants_to_write = self.view_lets_write() || is_ready_service || self.tickets.user == User::AboutToWrite;
        let may_write = wants_to_write && !must_ignore_stamps;
        if must_ignore_stamps || may_write != self.view_lets_write() || self.is_record_outdated() {
            let record = next.ticket_record_mut();
            record.begin_with(self.tickets.valid.clone());
            if may_write {
                // With intents, the claim was read-only until now, and so no write begins before the next view.
                let writes_from = settled.map_or(self.view.number.next().into(), Stamp::next);
                record.add_claim(self.me.attachment, Some(writes_from));
            }
        }
    }

    fn takes_in_copy(&self, next: &View) -> bool {
        next.in_sync().any(|member| !self.in_sync().contains(member))
    }

    /// Whether the record lacks a valid ticket or is long, and can be replaced now.
    fn is_record_outdated(&self) -> bool {
        if self.has_user() {
            return false;
        }
        let Some(record) = record_of(&self.view) else { return false };
        let last_write = match self.intents.last_write() {
            Some(stamp) => LastWrite::Settled(stamp),
            None if self.view_lets_write() => return false,
            None => LastWrite::Open(self.view.number),
        };
        let recorded = record.tickets(self.view.volume, last_write);
        record.is_long() || self.tickets.valid.iter().any(|ticket| !recorded.contains(ticket))
    }

    /// Gives a snapshot that `next` commits the present marks, unless the content has changed since its instant.
    fn apply_snapshot_marks(&self, next: &mut View) {
        if self.tickets.voids_snapshot_marks {
            return next.ticket_record_mut().snapshots.retain(&[]);
        }
        if next.snapshots == self.view.snapshots {
            return;
        }
        let snapshots = next.snapshots.clone();
        let record = next.ticket_record_mut();
        record.snapshots.retain(&snapshots);
        let Some(newest) = snapshots.last().filter(|newest| newest.committed.is_some()) else { return };
        let is_new = !self.view.committed_snapshots().any(|snapshot| snapshot.is(newest));
        if is_new && newest.is_after(self.tickets.changed_in) {
            // A guest that goes on under this claim could get the claim's mark again, for another content.
            let reusable = self.has_user().then(|| Ticket::of_ended_claim(self.me.attachment));
            let mut tickets: Tickets = self.tickets.valid.iter().filter(|&ticket| Some(ticket) != reusable).collect();
            // The guest that wrote last may have got no stamp, from a writer that could not store its mark.
            let last_writer = tickets.iter().find(|ticket| !ticket.is_mark());
            if let Some(claim) = last_writer
                && claim != Ticket::of_claim(self.me.attachment)
            {
                tickets.add(claim.to_mark());
            }
            // A guest that is saved before its next write gets this mark.
            tickets.extend(self.intents.last_write().map(|stamp| Ticket::of_stamp(self.view.volume, stamp)));
            if let Some(loss) = &mut record.cache_loss {
                tickets = loss.note_snapshot(&tickets, &record.snapshots);
            }
            record.snapshots.set(newest, &tickets);
        }
    }

    /// The maintenance that is under way, or likely to go on.
    fn maintenance(&self) -> Option<Maintenance> {
        let maintenance = self.tickets.maintenance?;
        let is_recent = self.now.since_us(maintenance.last) < MAINTENANCE_PAUSE_US;
        (is_recent || self.scrub.is_repairing_a_block()).then_some(maintenance)
    }

    fn has_user(&self) -> bool {
        !matches!(self.tickets.user, User::None | User::Finished)
    }

    fn view_lets_write(&self) -> bool {
        record_of(&self.view).is_some_and(|record| record.lets_write(self.me.attachment))
    }

    /// Whether something holds for the record in force, and for the one that may be stored by now.
    fn is_recorded_for_now(&self, holds: impl Fn(&TicketRecord) -> bool) -> bool {
        let holds_in = |view: &View| record_of(view).is_some_and(&holds);
        holds_in(&self.view) && self.change.next().is_none_or(holds_in)
    }

    fn claim_kind(&self) -> ClaimKind {
        ClaimKind::of(self.me.attachment)
    }
}

/// The record in a view of this writer. Each view from its claim on has one.
fn record_of(view: &View) -> Option<&TicketRecord> {
    view.history.evidence.tickets()
}

/// How long a claim stays read-only after a repair or a fill, so that the next one needs no view.
const MAINTENANCE_PAUSE_US: u64 = 2_000_000;
