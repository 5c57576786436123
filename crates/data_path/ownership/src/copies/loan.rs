//! Borrows a volume for one operation, here called an order: taking or deleting a snapshot, growing, or a fill.
//!
//! Only the writer can carry out an order, and no order may cost a virtual machine its disk. Two rules ensure that:
//!
//! 1. The order waits, or is refused, while the present writer (the [`Lender`]) may be in use.
//! 2. Afterwards the process **hands the volume back**: it stores a view that names the previous writer again. So a
//!    machine that has only waited for its process can resume, and a ReadWriteOnce volume stays with its node.
//!
//! If the process is killed in between, the history still shows that its claim was a [loan](ClaimKind::Loan), and the
//! machine can resume, too.

use std::sync::Arc;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::claim::{CLAIM_TIME_MAX, REST_PATIENCE, Stored, failed, in_sync, owner, waiting};
use super::lender::Lender;
use super::{Copies, Inner, Sharing};
use crate::contract::{ClaimError, Guest};
use model::{ClaimKind, Since, View, WriterId};
use process::backoff::Backoff;
use process::locks::lock;
use process::wait::{self, poll_while};
use replication::writer::StopReason;
use replication_io::presence::{self, Heard};
use replication_io::writer::{AttachError, Setup};
use view_store::{Swap, ViewStore, ViewStoreError};
use volume::attachment::Attachment;

/// A loan of this process that has to be handed back.
pub(super) struct Loan {
    /// `None` leaves the volume without a writer.
    pub(super) lender: Option<WriterId>,
    /// The attachment ids by which views may name this loan: that of its reservation, and that of its claim.
    pub(super) names: Vec<Uuid>,
}

impl Copies {
    /// Borrows the volume for an order that needs a queue, such as a fill. [`close`](crate::contract::Ownership::close)
    /// hands it back.
    ///
    /// After an error nothing was taken from the writer.
    pub fn borrow(&self) -> Result<Arc<Attachment>, ClaimError> {
        let attachment = self.0.borrow()?;
        lock(&self.0.state).in_use = true;
        Ok(attachment)
    }
}

impl Inner {
    /// Returns true if the stored view names this process's own last claim, so that an order needs no loan.
    pub(super) fn is_last_writer(&self) -> Result<bool, ClaimError> {
        let Some(last_claim) = lock(&self.state).last_claim else { return Ok(false) };
        let (_, view) = self.load().map_err(|error| failed(error.into()))?;
        Ok(view.writer.is_some_and(|writer| writer.attachment == last_claim))
    }

    /// Waits for this order's turn, and claims the volume. The caller ends the claim, which hands the volume back.
    pub(super) fn borrow(self: &Arc<Self>) -> Result<Arc<Attachment>, ClaimError> {
        self.borrow_with(Ok)
    }

    /// Borrows the volume as [`borrow`](Self::borrow) does. `prepare` runs before each attempt, and may change the view
    /// that the claim begins with.
    pub(super) fn borrow_with<E: From<ClaimError>>(
        self: &Arc<Self>,
        prepare: impl Fn(Stored) -> Result<Stored, E>,
    ) -> Result<Arc<Attachment>, E> {
        // This process may not have noticed yet that it was replaced.
        let replaced = lock(&self.state).claimed.clone();
        if let Some(replaced) = replaced {
            self.give_up(&replaced);
        }
        let deadline = Instant::now() + TURN_TIME_MAX;
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        while Instant::now() < deadline {
            let (stored, lender) = self.await_lender(deadline)?;
            let attempt = self.try_to_borrow(stored, lender, &prepare);
            if let Ok(Some(attachment)) = attempt {
                return Ok(attachment);
            }
            self.hand_back();
            attempt?;
            wait::pause(backoff.pause());
        }
        Err(ClaimError::Busy.into())
    }

    /// Makes one attempt to borrow the volume. Returns `None` if another process has claimed it at the same time.
    fn try_to_borrow<E: From<ClaimError>>(
        self: &Arc<Self>,
        mut stored: Stored,
        lender: Lender,
        prepare: impl Fn(Stored) -> Result<Stored, E>,
    ) -> Result<Option<Arc<Attachment>>, E> {
        // A volume that has never had a writer is left as after any other command.
        let last_writer = stored.view.holder().cloned().unwrap_or_else(|| self.new_writer(ClaimKind::Command));
        lock(&self.state).loan = Some(Loan { lender: Some(last_writer), names: Vec::new() });
        // A writer at rest may still refuse to give its copy up, and then has to find its view unchanged.
        if lender != Lender::AtRest && !self.reserve(&mut stored).map_err(|error| failed(error.into()))? {
            return Ok(None);
        }
        let attachment = self.attach(prepare(stored)?, Guest::default(), ClaimKind::Loan, false).map_err(failed)?;
        self.name_loan(attachment.claim());
        match self.await_served(&attachment, Instant::now() + CLAIM_TIME_MAX, &|| true) {
            Ok(true) => Ok(Some(attachment)),
            Ok(false) => Err(waiting(&attachment).into()),
            Err(StopReason::Replaced(_)) => Ok(None),
            Err(reason) => Err(failed(AttachError::Stopped(reason)).into()),
        }
    }

    /// Wins the turn among the orders of all nodes, by storing a view that no copy hears of. Returns false if another
    /// order was faster.
    ///
    /// A claim opens the copy on its node before it stores a view. So if all orders claimed at once, the losers would
    /// keep their copies from the winner.
    fn reserve(&self, stored: &mut Stored) -> Result<bool, ViewStoreError> {
        let writer = self.new_writer(ClaimKind::Loan);
        self.name_loan(writer.attachment);
        let reserved = stored.view.claimed_by(writer);
        match stored.views.swap(stored.view.number, &reserved)? {
            Swap::Conflict(actual) if actual != reserved => Ok(false),
            Swap::Stored | Swap::Conflict(_) => {
                stored.view = reserved;
                Ok(true)
            }
        }
    }

    fn new_writer(&self, kind: ClaimKind) -> WriterId {
        WriterId { node: self.plan.setup.node.clone(), attachment: kind.attachment(Uuid::new_v4()) }
    }

    /// Records one more attachment id under which views may name this process's loan.
    fn name_loan(&self, attachment: Uuid) {
        if let Some(loan) = &mut lock(&self.state).loan {
            loan.names.push(attachment);
        }
    }

    /// Watches the writer until the volume may be borrowed. Waits until `deadline` for other orders.
    fn await_lender(&self, deadline: Instant) -> Result<(Stored, Lender), ClaimError> {
        let Setup { node, tls, .. } = &self.plan.setup;
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        let mut watch: Option<Watch> = None;
        loop {
            let (mut views, view) = self.load().map_err(|error| failed(error.into()))?;
            self.check_fence(&view).map_err(failed)?;
            check_not_diverged(&view)?;
            let heard = presence::hear_all(&view, node, self.plan.copy.dir(), &tls.current(), ANSWER_TIME);
            check_not_outdated(&mut *views, &view, &heard)?;
            let mut lender = Lender::judge(&view, &heard);
            if matches!(lender, Lender::Silent | Lender::Unsettled)
                && view.writer.as_ref().is_some_and(|writer| views.is_gone(&writer.node))
            {
                lender = Lender::Absent(Duration::ZERO);
            }
            watch.take_if(|watch| watch.writer != view.writer);
            let watch = watch.get_or_insert_with(|| Watch::new(&view));
            let unchanged_for = watch.note(lender);
            let refusal = match lender {
                Lender::AtRest | Lender::Busy if self.plan.sharing == Sharing::Unserved => {
                    Some(ClaimError::InUse { owner: owner(&view) })
                }
                Lender::AtRest if unchanged_for < REST_TIME => None,
                Lender::Absent(time) if unchanged_for < time => None,
                Lender::AtRest | Lender::Absent(_) => {
                    return Ok((Stored { views, view, heard }, lender));
                }
                Lender::Busy => None,
                Lender::Unknown if unchanged_for < CLAIM_TIME_MAX => None,
                Lender::Unknown => Some(failed(AttachError::Waiting { nodes: in_sync(&view).join(", ") })),
                Lender::Running => Some(ClaimError::InUse { owner: owner(&view) }),
                Lender::Silent => Some(ClaimError::Silent { node: writer_node(&view) }),
                Lender::Unsettled => Some(ClaimError::Unsettled { node: writer_node(&view) }),
            };
            // The copies need a moment to notice that a guest or a writer has just stopped.
            if let Some(refusal) = refusal
                && watch.began.elapsed() >= REST_PATIENCE
            {
                return Err(refusal);
            }
            if Instant::now() >= deadline {
                return Err(ClaimError::Busy);
            }
            wait::pause(backoff.pause());
        }
    }

    /// Stores a view that names the lender again, if this process has borrowed the volume and is still its writer. The
    /// claim must have ended.
    pub(super) fn hand_back(&self) {
        let Some(loan) = lock(&self.state).loan.take() else { return };
        if let Err(error) = loan.store_lender(&mut *(self.plan.views)()) {
            log::warn!("the list of copies names this node as the writer until the volume is served again: {error}");
        }
    }

    /// Records that a claim has ended with all its writes on the copies, although it has left intents, as happens on
    /// full disks.
    ///
    /// Later orders would otherwise take the writer for unsettled. The record is an empty loan that is handed back at
    /// once.
    pub(super) fn note_orderly_end(&self, claim: Uuid) {
        if ClaimKind::of(claim) == ClaimKind::Service
            && let Err(error) = self.store_empty_loan(claim)
        {
            log::warn!("snapshots cannot be taken or deleted until the volume is served again: {error}");
        }
    }

    fn store_empty_loan(&self, claim: Uuid) -> Result<(), ViewStoreError> {
        let (mut views, view) = self.load()?;
        let Some(lender) = view.writer.clone().filter(|writer| writer.attachment == claim) else { return Ok(()) };
        let borrower = self.new_writer(ClaimKind::Loan);
        let loan = Loan { lender: Some(lender), names: vec![borrower.attachment] };
        views.swap(view.number, &view.claimed_by(borrower))?;
        loan.store_lender(&mut *views)
    }

    /// Reads the stored view, and waits briefly while it names a loan. After that a guest takes the volume from the
    /// borrower. Nothing waits for a repair.
    pub(super) fn load_between_loans(&self) -> Result<(Box<dyn ViewStore>, View), ViewStoreError> {
        let is_lent = |view: &View| view.claim_kind() == Some(ClaimKind::Loan);
        poll_while(PAUSE_MIN, LOAN_PATIENCE, || self.load(), |loaded| matches!(loaded, Ok((_, view)) if is_lent(view)))
    }

    /// Whether the volume's writer is connected to the copies, and has no guest.
    pub(super) fn is_lender_at_rest(&self) -> bool {
        let Setup { node, tls, .. } = &self.plan.setup;
        let Ok((_, view)) = self.load() else { return false };
        let heard = presence::hear_all(&view, node, self.plan.copy.dir(), &tls.current(), ANSWER_TIME);
        Lender::judge(&view, &heard) == Lender::AtRest
    }

    /// Whether a claim was lost to loans and repairs alone, or the store of views cannot tell now.
    pub(super) fn may_be_only_lent(&self, claim: Uuid) -> bool {
        match self.load() {
            Ok((_, view)) => {
                view.history.since(claim) == Since::Nobody && (is_lent(&view) || view.history.is_handed_back())
            }
            Err(error) => matches!(error, ViewStoreError::Unavailable { .. }),
        }
    }

    /// Returns true if the last change of the writer has begun or ended a loan.
    pub(super) fn has_met_loan(&self) -> bool {
        self.load().is_ok_and(|(_, view)| is_lent(&view) || view.history.is_handed_back() || view.writer.is_none())
    }
}

impl Loan {
    /// Stores a view that names the lender, as long as the stored view still names this loan.
    pub(super) fn store_lender(&self, views: &mut dyn ViewStore) -> Result<(), ViewStoreError> {
        let mut view = views.read()?;
        // A conflict can only come from the last change of this claim, which may be stored late, or from another
        // writer.
        while view.writer.as_ref().is_some_and(|writer| self.names.contains(&writer.attachment)) {
            match views.swap(view.number, &self.handed_back(&view))? {
                Swap::Stored => break,
                Swap::Conflict(actual) => view = actual,
            }
        }
        Ok(())
    }

    /// Returns the next view, in which the lender has the volume again.
    fn handed_back(&self, view: &View) -> View {
        let mut next = match &self.lender {
            Some(lender) => view.claimed_by(lender.clone()),
            None => View { number: view.number.next(), writer: None, ..view.clone() },
        };
        next.upkeep.lender = None;
        next
    }
}

/// How long one writer has been watched, and how long it has been in its present state.
pub(super) struct Watch {
    writer: Option<WriterId>,
    began: Instant,
    last: Option<Lender>,
    changed: Instant,
}

impl Watch {
    pub(super) fn new(view: &View) -> Watch {
        Watch { writer: view.writer.clone(), began: Instant::now(), last: None, changed: Instant::now() }
    }

    /// Records the writer's state, and returns how long it has been in that state.
    pub(super) fn note(&mut self, lender: Lender) -> Duration {
        if self.last != Some(lender) {
            self.last = Some(lender);
            self.changed = Instant::now();
        }
        self.changed.elapsed()
    }
}

/// Fails if the copies have diverged. A borrower checks that before it reserves the volume.
pub(super) fn check_not_diverged(view: &View) -> Result<(), ClaimError> {
    match view.diverged().cloned() {
        Some(node) => Err(failed(AttachError::Stopped(StopReason::Diverged { node }))),
        None => Ok(()),
    }
}

/// Fails if a copy knows a later view than the stored one, as after a restore of the store. Each reservation would raise the number
/// of the outdated view, until the copies seemed to have diverged.
fn check_not_outdated(views: &mut dyn ViewStore, view: &View, heard: &[Heard]) -> Result<(), ClaimError> {
    let newest = presence::shown(heard).into_iter().max_by_key(|(_, shown)| shown.accepted);
    let Some((member, shown)) = newest.filter(|(_, shown)| shown.accepted > view.number) else { return Ok(()) };
    // A writer may have stored that view while the copies were asked.
    let stored = views.read().map_err(|error| failed(error.into()))?.number;
    if stored >= shown.accepted {
        return Ok(());
    }
    let node = view.members[usize::from(member.0)].node.clone();
    Err(failed(AttachError::Stopped(StopReason::WentBack { node, accepted: shown.accepted, stored })))
}

/// Whether the view's writer has only borrowed the volume.
pub(super) fn is_lent(view: &View) -> bool {
    view.claim_kind().is_some_and(ClaimKind::is_borrowed)
}

pub(super) fn writer_node(view: &View) -> String {
    view.writer.as_ref().map(|writer| writer.node.to_string()).unwrap_or_default()
}

/// How long an order waits for other orders.
const TURN_TIME_MAX: Duration = Duration::from_secs(300);
/// How long a copy may take to answer. A replica waits a second for a writer on its own node that hangs.
pub(super) const ANSWER_TIME: Duration = Duration::from_millis(2500);
/// How long a writer must stay at rest before it lends the volume. One that has just claimed it, or has reconnected,
/// has no queues yet.
const REST_TIME: Duration = Duration::from_millis(1200);
/// How long a guest waits for the end of a loan.
const LOAN_PATIENCE: Duration = Duration::from_secs(3);
const PAUSE_MIN: Duration = Duration::from_millis(25);
const PAUSE_MAX: Duration = Duration::from_millis(500);
