//! Claims a replicated volume: for a guest, or when the process starts.
//!
//! The view alone cannot tell whether its writer's guest still runs, so a claim asks the copies first (see
//! [`presence`]).

use std::sync::Arc;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::lender::{Lender, RECONNECTION_TIME};
use super::loan::is_lent;
use super::own_copy::{Uptake, is_closed_to_user};
use super::{Begun, Copies, CopyPlace, Inner, Sharing};
use crate::contract::{ClaimError, Guest};
use admin::messages::Successor;
use model::{ClaimKind, NodeName, Since, Ticket, View};
use process::locks::lock;
use process::wait::{self, poll_while};
use replication::presence::Availability;
use replication::writer::StopReason;
use replication_io::presence::{self, Heard};
use replication_io::writer::{AttachError, AttachOptions, OwnCopy, ReplicatedVolume, Setup, take_copy};
use view_store::{ViewStore, ViewStoreError};
use volume::attachment::Attachment;

/// The stored view, with the store from which it was read.
pub(super) struct Stored {
    pub(super) views: Box<dyn ViewStore>,
    pub(super) view: View,
    /// The answers of the copies that were asked after this view was read.
    pub(super) heard: Vec<Heard>,
}

impl Copies {
    /// Claims the volume at the start of the process, unless its writer is alive. With `take_over`, claims it in any
    /// case.
    ///
    /// It waits as long as that takes. From time to time it calls `wait` with the nodes whose copies are in sync but do
    /// not answer, and stops if that returns false.
    pub fn begin(&self, take_over: bool, mut wait: impl FnMut(Vec<String>) -> bool) -> Result<Begun, AttachError> {
        let deadline = Instant::now() + CLAIM_TIME_MAX;
        let begun = loop {
            let begun = self.claim_at_start(take_over, &mut wait);
            // A repair may have begun, ended or added this node at the same moment.
            let has_lost_race = match &begun {
                Ok(None) | Err(AttachError::Stopped(StopReason::MembersChanged)) => true,
                Err(error) => matches!(error, AttachError::Copy(_)) && error.is_in_use(),
                Ok(Some(_)) => false,
            };
            if has_lost_race && Instant::now() < deadline && self.0.has_met_loan() {
                continue;
            }
            match begun? {
                Some(begun) => break begun,
                None => break Begun::Standby(self.0.load()?.1.holder().map(|writer| writer.node.clone())),
            }
        };
        match begun {
            Begun::Standby(Some(node)) if self.0.plan.sharing == Sharing::Taken && node != self.0.plan.setup.node => {
                Err(AttachError::Held { node })
            }
            begun => Ok(begun),
        }
    }

    /// See [`Ownership::claim_back`](crate::contract::Ownership::claim_back).
    pub(super) fn claim_after_command(&self) -> Result<(), ClaimError> {
        let (_, view) = self.0.load().map_err(|error| failed(error.into()))?;
        if self.0.is_mark_of_snapshot() {
            self.0.end_claim().map_err(|error| ClaimError::Failed(error.into()))?;
        } else if !self.0.is_displaced_by_command(&view) {
            return Ok(());
        }
        self.0.check_fence(&view).map_err(failed)?;
        let deadline = Instant::now() + CLAIM_TIME_MAX;
        match self.begin(false, |_| Instant::now() < deadline).map_err(failed)? {
            Begun::Serving(_) => {
                log::info!("this process has claimed the volume anew, after a command");
                Ok(())
            }
            Begun::Standby(_) => Err(ClaimError::Failed("another command has the volume: wait for its end".into())),
            Begun::Stopped => Err(failed(AttachError::Waiting { nodes: in_sync(&view).join(", ") })),
        }
    }

    /// Makes one attempt to claim the volume. Returns `None` if another process has claimed it at the same time.
    fn claim_at_start(
        &self,
        take_over: bool,
        mut wait: impl FnMut(Vec<String>) -> bool,
    ) -> Result<Option<Begun>, AttachError> {
        let mut free_since = None;
        let (stored, previous) = loop {
            let (views, view) = self.0.load_between_loans()?;
            let previous = view.holder().map(|writer| writer.node.clone());
            if self.0.plan.sharing == Sharing::Kept && self.0.check_fence(&view).is_err() {
                return Ok(Some(Begun::Standby(previous)));
            }
            let (availability, heard) =
                if take_over { (Availability::Free, Vec::new()) } else { self.0.settled(&view) };
            // Copies that have just restarted know no writer, and that writer may have the only record of its last writes.
            let may_return = Lender::judge(&view, &heard) == Lender::Unsettled
                && !heard.iter().any(|heard| heard.is_intact)
                && previous.as_ref() != Some(&self.0.plan.setup.node)
                && free_since.get_or_insert_with(Instant::now).elapsed() < RECONNECTION_TIME.duration();
            match availability {
                Availability::Free if may_return => wait::pause(LOOK),
                Availability::Free if self.0.has_machine_at_home(&view, &heard) => {
                    return Ok(Some(Begun::Standby(previous)));
                }
                Availability::Free => break (Stored { views, view, heard }, previous),
                Availability::AtRest | Availability::Running => return Ok(Some(Begun::Standby(previous))),
                Availability::Unknown if wait(in_sync(&view)) => wait::pause(LOOK),
                Availability::Unknown => return Ok(Some(Begun::Stopped)),
            }
        };
        let attachment = self.0.attach(stored, Guest::default(), ClaimKind::Service, take_over)?;
        loop {
            match self.0.is_served(&attachment, LOOK) {
                Ok(true) => break,
                Ok(false) if attachment.copies().is_some_and(|copies| wait(copies.missing())) => {}
                Ok(false) => return Ok(Some(Begun::Stopped)),
                Err(StopReason::Replaced(_)) => return Ok(None),
                Err(reason) => return Err(AttachError::Stopped(reason)),
            }
        }
        Ok(Some(Begun::Serving(previous.filter(|node| *node != self.0.plan.setup.node))))
    }
}

impl Inner {
    /// Claims the volume for `guest`: see [`Ownership::claim`](crate::contract::Ownership::claim).
    pub(super) fn claim(
        self: &Arc<Self>,
        guest: Guest,
        kind: ClaimKind,
        is_there: &dyn Fn() -> bool,
    ) -> Result<Arc<Attachment>, ClaimError> {
        let deadline = Instant::now() + CLAIM_TIME_MAX;
        let last = guest.last_served();
        if last.is_some() && last == lock(&self.state).overtaken {
            return Err(ClaimError::Changed);
        }
        loop {
            let claimed = lock(&self.state).claimed.clone();
            let was_here = claimed.is_some();
            let attachment = match claimed {
                Some(attachment) if self.may_go_on(&attachment, last) => attachment,
                _ => self.claim_from_others(guest, kind, deadline, is_there)?,
            };
            match self.await_served(&attachment, deadline, is_there) {
                Ok(true) if self.use_claim(&attachment) => return Ok(attachment),
                // The claim of this process was lost before its guest came.
                Ok(true) => {}
                Err(StopReason::Replaced(_)) if was_here => {}
                Err(StopReason::Replaced(_) | StopReason::MembersChanged)
                    if Instant::now() < deadline && self.has_met_loan() => {}
                Err(StopReason::Changed) => {
                    lock(&self.state).overtaken = last;
                    return Err(ClaimError::Changed);
                }
                Err(reason) => return Err(failed(AttachError::Stopped(reason))),
                Ok(false) if !is_there() => return Err(ClaimError::Left),
                Ok(false) => return Err(waiting(&attachment)),
            }
        }
    }

    /// Whether this process is on standby because of a command that has run on this node, or has taken the volume from it.
    pub(super) fn is_displaced_by_command(&self, view: &View) -> bool {
        let Some(holder) = view.holder() else { return false };
        let own = &self.plan.setup.node;
        let is_on_standby = self.plan.sharing != Sharing::Unserved && lock(&self.state).claimed.is_none();
        let is_here = holder.node == *own || view.home_node() == Some(own);
        is_on_standby && is_here && ClaimKind::of(holder.attachment) == ClaimKind::Command
    }

    /// Returns true if a guest that resumes from the claim `last` may use the present claim.
    ///
    /// Otherwise this gives the present claim up. It may have been replaced unnoticed, so only a new claim can tell.
    fn may_go_on(&self, attachment: &Attachment, last: Option<Uuid>) -> bool {
        let Some(last) = last else { return true };
        let Some(copies) = attachment.copies() else { return true };
        let is_valid = copies.tickets().contains(Ticket::of_claim(last));
        if !is_valid {
            self.let_go(&lock(&self.changing_hands), copies.claim());
        }
        is_valid
    }

    /// Claims the volume unless another guest uses it.
    fn claim_from_others(
        self: &Arc<Self>,
        guest: Guest,
        kind: ClaimKind,
        deadline: Instant,
        is_there: &dyn Fn() -> bool,
    ) -> Result<Arc<Attachment>, ClaimError> {
        let rest = Instant::now() + REST_PATIENCE;
        loop {
            let stored = match self.await_rest(rest, deadline, is_there) {
                Err(ClaimError::InUse { owner }) if guest.last_served().is_some() => {
                    return Err(ClaimError::Superseded { owner });
                }
                stored => stored?,
            };
            if kind == ClaimKind::Service {
                match self.check_no_machine(&stored, guest) {
                    Err(_) if Instant::now() < rest => {
                        wait::pause(LOOK);
                        continue;
                    }
                    checked => checked?,
                }
            }
            if guest.last_served().is_some()
                && let Some(missing) = self.cut_off_from(&stored.view)
            {
                if Instant::now() >= deadline {
                    return Err(failed(AttachError::Waiting { nodes: missing.join(", ") }));
                }
                wait::pause(LOOK);
                continue;
            }
            match self.attach(stored, guest, kind, false) {
                Err(error) if error.is_in_use() && Instant::now() < rest => wait::pause(RETRY),
                attached => return attached.map_err(failed),
            }
        }
    }

    /// Fails if the other node that has served the volume last still has a virtual machine on it. A node that seems dead is not asked.
    fn check_no_machine(&self, Stored { view, heard, .. }: &Stored, guest: Guest) -> Result<(), ClaimError> {
        let Some(home) = view.home_node().filter(|home| **home != self.plan.setup.node) else { return Ok(()) };
        let is_at_rest =
            Availability::judge(view, heard.iter().map(|heard| (heard.member, heard.presence))) == Availability::AtRest;
        let has_answered = heard.iter().any(|heard| Some(heard.member) == view.member_on(home));
        if !is_at_rest && !has_answered {
            return Ok(());
        }
        let machines = &self.plan.machines;
        match (guest.goes_on, guest.last_claim) {
            (false, _) if machines.is_on(home) => Err(ClaimError::InUse { owner: machine_on(home) }),
            // The ticket of this guest is still valid if its successor has written nothing.
            (true, Some(_)) if machines.has_arrived_on(home) => Err(ClaimError::Superseded { owner: machine_on(home) }),
            // A guest that arrives here is the machine that was paused there, or its ticket is refused.
            _ => Ok(()),
        }
    }

    /// Whether the other node that has served the volume last is alive, and has a virtual machine that waits for its service.
    fn has_machine_at_home(&self, view: &View, heard: &[Heard]) -> bool {
        let Some(home) = view.home_node().filter(|home| **home != self.plan.setup.node) else { return false };
        heard.iter().any(|heard| Some(heard.member) == view.member_on(home)) && self.plan.machines.has_arrived_on(home)
    }

    /// The nodes in sync that do not answer, if another node has claimed the volume and this one reaches a single copy,
    /// with which no guest can write.
    ///
    /// A guest that resumes must not claim the volume back then. That claim would end the other node's, which would come
    /// again, and neither would be served.
    fn cut_off_from(&self, view: &View) -> Option<Vec<String>> {
        let Setup { node, tls, opening_time, .. } = &self.plan.setup;
        if view.in_sync_min() == 1 || view.holder().is_none_or(|holder| holder.node == *node) {
            return None;
        }
        let missing = presence::missing(view, node, self.plan.copy.dir(), &tls.current(), *opening_time);
        let is_alone = !missing.is_empty() && view.in_sync().count() - missing.len() <= 1;
        is_alone.then(|| missing.iter().map(ToString::to_string).collect())
    }

    /// Waits until no other guest uses the volume, and returns the stored view.
    ///
    /// It gives up at `rest` if a guest is still running, and at `deadline` if no copy has answered.
    pub(super) fn await_rest(
        &self,
        rest: Instant,
        deadline: Instant,
        is_there: &dyn Fn() -> bool,
    ) -> Result<Stored, ClaimError> {
        loop {
            let (views, view) = self.load_between_loans().map_err(|error| failed(error.into()))?;
            self.check_fence(&view).map_err(failed)?;
            let (availability, heard) = self.ask(&view);
            if !is_there() {
                return Err(ClaimError::Left);
            }
            let now = Instant::now();
            match availability {
                Availability::Free | Availability::AtRest => return Ok(Stored { views, view, heard }),
                Availability::Running if now >= rest => return Err(ClaimError::InUse { owner: owner(&view) }),
                Availability::Unknown if now >= deadline => {
                    return Err(failed(AttachError::Waiting { nodes: in_sync(&view).join(", ") }));
                }
                Availability::Running | Availability::Unknown => wait::pause(RETRY),
            }
        }
    }

    /// Fails if the volume is for one node at a time, and has moved to another node.
    ///
    /// A claim replaces only the writer of the view that it has read, so no claim can race past this check.
    pub(super) fn check_fence(&self, view: &View) -> Result<(), AttachError> {
        let Some(writer) = &view.writer else { return Ok(()) };
        if !self.plan.sharing.is_for_one_node() || writer.node == self.plan.setup.node {
            return Ok(());
        }
        // A borrower that was killed has not handed the volume back.
        let is_still_own = match lock(&self.state).last_claim {
            Some(claim) => view.history.since(claim) == Since::Nobody,
            None => true,
        };
        if is_lent(view) && is_still_own {
            return Ok(());
        }
        Err(AttachError::Fenced { node: writer.node.clone() })
    }

    /// Asks the copies whether the volume may be claimed, and repeats that briefly, because they need a moment to
    /// notice a killed writer.
    fn settled(&self, view: &View) -> (Availability, Vec<Heard>) {
        poll_while(RETRY, END_PATIENCE, || self.ask(view), |(availability, _)| *availability != Availability::Free)
    }

    /// Opens the store of views, and reads the volume's view.
    pub(super) fn load(&self) -> Result<(Box<dyn ViewStore>, View), ViewStoreError> {
        let mut views = (self.plan.views)();
        let view = views.load()?.sized(self.plan.setup.superblock.size_bytes);
        Ok((views, view))
    }

    fn ask(&self, view: &View) -> (Availability, Vec<Heard>) {
        let Setup { node, tls, opening_time, .. } = &self.plan.setup;
        presence::ask(view, node, self.plan.copy.dir(), &tls.current(), *opening_time)
    }

    /// Stores a view that names this process as the writer, and begins to connect to the copies.
    pub(super) fn attach(
        self: &Arc<Self>,
        stored: Stored,
        guest: Guest,
        kind: ClaimKind,
        take_over: bool,
    ) -> Result<Arc<Attachment>, AttachError> {
        let Stored { views, view, heard } = stored;
        // Until this is done, no other process can be told whether it may have the copy.
        let _claiming = lock(&self.changing_hands);
        let is_closed = matches!(&self.plan.copy, CopyPlace::IfMember(dir) if is_closed_to_user(dir));
        let taken = if is_closed { Ok(None) } else { self.take_copy(&view, take_over) };
        let copy = match taken {
            Err(error) if error.is_fault_of_copy() && view.is_in_sync_beside(&self.plan.setup.node) => {
                log::warn!("serving from the other copies, as the copy on this node does not open: {error}");
                None
            }
            Err(error) if self.may_leave_copy_to_replica(&error) => {
                log::warn!(
                    "reaching the copy on this node through its replica, as this process cannot open it: {error}"
                );
                None
            }
            Err(error) => return Err(error),
            Ok(copy) => {
                lock(&self.state).uptake = Uptake::NotDue;
                copy
            }
        };
        let size_bytes = view.size_bytes;
        let options = AttachOptions {
            views,
            view,
            shown: presence::shown(&heard),
            copy,
            kind,
            ticket: guest.last_served().map(Ticket::of_claim),
            expects_intents: presence::may_have_intents(&heard),
            intact: presence::intact(&heard),
            queues: guest.queues,
            admin: lock(&self.state).admin.clone(),
        };
        let replicated = ReplicatedVolume::attach(&self.plan.setup, options)?;
        let claim = replicated.claim();
        self.plan.volume.set_size(size_bytes);
        let attachment = Arc::new(Attachment::replicated(self.plan.volume.clone(), replicated)?);
        let mut state = lock(&self.state);
        state.claimed = Some(attachment.clone());
        state.is_watched = false;
        if kind != ClaimKind::Loan {
            state.last_claim = Some(claim);
        }
        Ok(attachment)
    }

    /// Whether a claim goes on although the copy on this node does not open. A denial at the start is a fault of the setup,
    /// and a later one comes from the sandbox, when the node has got a new drive.
    fn may_leave_copy_to_replica(&self, error: &AttachError) -> bool {
        let state = lock(&self.state);
        let is_denied = matches!(error, AttachError::Copy(error) if error.is_denied());
        state.uptake == Uptake::Tried || is_denied && state.last_claim.is_some()
    }

    /// Opens the copy on this node, if the node is a member, and extends it to the view's size.
    fn take_copy(&self, view: &View, take_over: bool) -> Result<Option<OwnCopy>, AttachError> {
        let Setup { node, engine, .. } = &self.plan.setup;
        // Upkeep may have replaced the copy on this node, while a guest waited for this process.
        let has_served = lock(&self.state).last_claim.is_some();
        let dir = match &self.plan.copy {
            CopyPlace::IfMember(_) if view.member_on(node).is_none() => return Ok(None),
            CopyPlace::Always(_) if view.member_on(node).is_none() && has_served => return Ok(None),
            CopyPlace::Always(dir) if view.member_on(node).is_none() => {
                return Err(AttachError::NotAMember { node: node.clone(), dir: dir.clone() });
            }
            CopyPlace::Always(dir) | CopyPlace::IfMember(dir) => dir,
        };
        let successor = if take_over { Some(Successor { node: node.clone(), view: view.number.next() }) } else { None };
        take_copy(dir, *engine, successor, view, node).map(Some)
    }

    /// Waits until the guest can be served. Returns false if `deadline` comes first, or if the guest leaves.
    ///
    /// The claim is given up then, because it might later take the volume from a guest on another node.
    pub(super) fn await_served(
        self: &Arc<Self>,
        attachment: &Arc<Attachment>,
        deadline: Instant,
        is_there: &dyn Fn() -> bool,
    ) -> Result<bool, StopReason> {
        loop {
            let time = deadline.saturating_duration_since(Instant::now());
            if self.is_served(attachment, time.min(LOOK))? {
                return Ok(true);
            }
            if time.is_zero() || !is_there() {
                self.give_up(attachment);
                return Ok(false);
            }
        }
    }

    /// Waits up to `time` until the guest can be served. Gives the claim up if it has failed.
    fn is_served(self: &Arc<Self>, attachment: &Arc<Attachment>, time: Duration) -> Result<bool, StopReason> {
        let Some(copies) = attachment.copies() else { return Ok(true) };
        let served = copies.wait_until_served(time);
        match &served {
            Ok(true) => {
                self.watch(copies);
                self.watch_own_copy(copies);
                self.collect_later(copies);
            }
            Ok(false) => {}
            Err(_) => self.give_up(attachment),
        }
        served
    }

    /// Marks a claim as used by a guest. Returns false if the claim was lost.
    fn use_claim(&self, attachment: &Arc<Attachment>) -> bool {
        let mut state = lock(&self.state);
        let is_ours = self.is_claim(&state, attachment);
        if is_ours {
            state.in_use = true;
        }
        is_ours
    }
}

/// The error for a claim that was not served in time.
pub(super) fn waiting(attachment: &Attachment) -> ClaimError {
    let nodes = attachment.copies().map(ReplicatedVolume::missing).unwrap_or_default();
    failed(AttachError::Waiting { nodes: nodes.join(", ") })
}

/// The nodes of a view whose copies are in sync.
pub(super) fn in_sync(view: &View) -> Vec<String> {
    view.in_sync().map(|member| view.members[usize::from(member.0)].node.to_string()).collect()
}

pub(super) fn machine_on(node: &NodeName) -> String {
    format!("a virtual machine on node {node}")
}

/// Describes the user of a volume whose guest is running, for an error message.
pub(super) fn owner(view: &View) -> String {
    let node = match &view.writer {
        Some(writer) => format!(" on node {}", writer.node),
        None => String::new(),
    };
    format!("a virtual machine{node}")
}

pub(super) fn failed(error: AttachError) -> ClaimError {
    ClaimError::Failed(error.into())
}

/// How often a claim at the start of the process checks whether it is to stop.
const LOOK: Duration = Duration::from_millis(100);
/// The longest time that a VMM waits for its first ring. An unreachable copy in sync delays a claim by its lease.
pub(super) const CLAIM_TIME_MAX: Duration = Duration::from_secs(20);
/// How long a claim waits for another guest's rings to stop.
pub(super) const REST_PATIENCE: Duration = Duration::from_secs(2);
/// How long a process that starts waits for the end of a writer that was just stopped.
const END_PATIENCE: Duration = Duration::from_millis(500);
const RETRY: Duration = Duration::from_millis(10);
