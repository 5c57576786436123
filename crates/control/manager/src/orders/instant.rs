//! Takes the snapshots of several volumes at one instant.
//!
//! 1. The volumes that no process of this host writes get their snapshots first. No guest may be using them.
//! 2. The others get their turns, and their mounted file systems are frozen.
//! 3. All their processes pause, and only then each takes its snapshot.
//!
//! If those processes are all on another host, that host gets one order, and takes the last two steps.
//!
//! A write in any snapshot began before its disk's pause. So each write that the guest had waited for is in the other snapshots.

use std::ops::ControlFlow;

use serde::{Deserialize, Serialize};

use super::executor::{Addressee, execute, local_writer};
use super::process::Process;
use super::site::{GroupMiss, is_used_elsewhere, order_together};
use super::turn::Turn;
use super::{Answer, Order, Refusal, Route, SnapshotOutcome, Terms, give};
use crate::{Handle, Kind, ManagerError};
use admin::client::{AskError, Paused};
use admin::snapshots::SnapshotEdit;
use backup::snapshot_name::is_of_backup;
use block_device::freeze::Frozen;
use model::{ClaimKind, SnapshotName, WriterId};

/// A snapshot that is to be taken.
#[derive(Clone, Copy)]
pub struct WantedSnapshot<'a> {
    pub volume: &'a Handle,
    pub name: &'a SnapshotName,
    pub terms: Terms<'a>,
}

/// The result of [`take_together`].
pub struct TakenTogether {
    /// One for each wanted snapshot.
    pub outcomes: Vec<Result<SnapshotOutcome, ManagerError>>,
    /// Why the snapshots that were taken may be of different instants.
    pub flaw: Option<Flaw>,
}

/// Why a volume was not paused for its snapshot. A text is the volume, as the user has named it.
#[derive(Debug, thiserror::Error)]
pub enum Flaw {
    #[error("{0} is in use on another host than the others")]
    Elsewhere(String),
    #[error("the process of {0} is of an earlier release: reload its service")]
    EarlierRelease(String),
    /// Another attempt may succeed.
    #[error("{0} has not stood still until its snapshot was taken")]
    Interrupted(String),
    #[error(transparent)]
    Unordered(GroupMiss),
}

/// What the serving host has done for one volume of a group.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Taken {
    /// `None` if it is not known whether the volume has the snapshot.
    outcome: Option<Result<SnapshotOutcome, Refusal>>,
    pause: Pause,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Pause {
    Lasted,
    Interrupted,
    /// The process is of an earlier release.
    Unsupported,
}

/// One volume during an attempt.
struct Member<'a> {
    wanted: WantedSnapshot<'a>,
    /// `None` until the snapshot is taken, or has failed.
    outcome: Option<Result<SnapshotOutcome, ManagerError>>,
    role: Role,
    flaw: Option<Flaw>,
}

/// Who takes the snapshot of a member.
#[derive(PartialEq)]
enum Role {
    /// A process of this host.
    Served,
    /// This process. The volume had this last server.
    Borrowed(Option<WriterId>),
    Elsewhere,
}

/// A member whose process is about to pause.
struct Served<'a, 'b> {
    member: &'b mut Member<'a>,
    process: Process,
    frozen: Option<Frozen>,
}

impl Flaw {
    /// Whether only an upgrade can give the snapshots one instant.
    pub fn is_of_earlier_release(&self) -> bool {
        matches!(self, Flaw::EarlierRelease(_) | Flaw::Unordered(GroupMiss::EarlierRelease(_)))
    }

    /// Of several flaws, the heaviest is reported. A failed order explains why its volumes are left elsewhere.
    fn weight(&self) -> u8 {
        match self {
            Flaw::EarlierRelease(_) => 0,
            Flaw::Elsewhere(_) => 1,
            Flaw::Unordered(_) => 2,
            Flaw::Interrupted(_) => 3,
        }
    }
}

impl WantedSnapshot<'_> {
    /// Whether this command has certainly taken the snapshot of an outcome. The name of a backup's snapshot is unique.
    pub fn is_own(&self, outcome: &SnapshotOutcome) -> bool {
        outcome.edited.is_changed || is_of_backup(self.name)
    }
}

/// Takes the snapshots. After an interruption, it deletes them and tries again, unless another command may have taken one.
///
/// Each attempt calls `freeze_guest` after its first step, which may take seconds.
pub fn take_together(wanted: &[WantedSnapshot<'_>], freeze_guest: &dyn Fn()) -> TakenTogether {
    for _ in 1..ATTEMPTS {
        let taken = attempt(wanted, freeze_guest);
        let Some(flaw @ Flaw::Interrupted(_)) = &taken.flaw else { return taken };
        let existing =
            || wanted.iter().zip(&taken.outcomes).filter_map(|(one, taken)| Some((one, taken.as_ref().ok()?)));
        if !existing().all(|(snapshot, outcome)| snapshot.is_own(outcome)) {
            return taken;
        }
        log::warn!("{flaw}. Trying again");
        let delete = |WantedSnapshot { volume, name, terms }: WantedSnapshot<'_>| {
            give::<SnapshotOutcome>(volume, &Order::EditSnapshots(SnapshotEdit::Delete(name.clone())), terms).map(drop)
        };
        if let Err(error) = existing().try_for_each(|(snapshot, _)| delete(*snapshot)) {
            log::warn!("{error}");
            // This takes the deleted snapshots again, and finds the others.
            return TakenTogether { flaw: taken.flaw, ..attempt(wanted, freeze_guest) };
        }
    }
    attempt(wanted, freeze_guest)
}

/// Has the processes of this host take snapshots that another host has ordered. Borrows no volume.
pub(super) fn take_for_other_host(wanted: &[WantedSnapshot<'_>]) -> Vec<Taken> {
    let mut members: Vec<Member<'_>> = wanted.iter().copied().map(Member::new).collect();
    take_paused(members.iter_mut().collect());
    members.into_iter().map(Member::into_answer).collect()
}

fn attempt(wanted: &[WantedSnapshot<'_>], freeze_guest: &dyn Fn()) -> TakenTogether {
    let mut members: Vec<Member<'_>> = wanted.iter().copied().map(Member::new).collect();
    let mut remaining = members.iter_mut();
    if remaining.try_for_each(Member::take_unless_served).is_break() {
        remaining.for_each(Member::give_up);
    }
    freeze_guest();
    if members.iter().any(|member| member.is_due_as(&Role::Served)) {
        take_paused(members.iter_mut().filter(|member| member.is_due_as(&Role::Served)).collect());
    } else {
        take_elsewhere(members.iter_mut().filter(|member| member.is_due_as(&Role::Elsewhere)).collect());
    }
    members.iter_mut().for_each(Member::check_has_rested);
    let mut taken = TakenTogether { outcomes: Vec::new(), flaw: None };
    for mut member in members {
        let WantedSnapshot { volume, terms, .. } = member.wanted;
        let outcome = member.outcome.take().unwrap_or_else(|| give(volume, &member.order(), terms));
        if outcome.as_ref().is_ok_and(|outcome| !member.wanted.is_own(outcome)) {
            member.flaw.get_or_insert(Flaw::Interrupted(volume.to_string()));
        }
        let flaws = [member.flaw.filter(|_| outcome.is_ok()), taken.flaw];
        taken.flaw = flaws.into_iter().flatten().max_by_key(Flaw::weight);
        taken.outcomes.push(outcome);
    }
    taken
}

/// Has another host take the snapshots, if it serves all these members. A member that is left without an outcome has a flaw.
fn take_elsewhere(mut due: Vec<&mut Member<'_>>) {
    if due.is_empty() || !due.iter().all(|member| member.wanted.terms.courier.carries_groups()) {
        return;
    }
    match order_together(&due.iter().map(|member| member.wanted).collect::<Vec<_>>()) {
        Ok(answers) => due.into_iter().zip(answers).for_each(|(member, answer)| member.accept(answer)),
        Err(GroupMiss::NoCommonNode) => {}
        // The guest has just stopped, or is moving to another host.
        Err(GroupMiss::Refused { refusal: Refusal::NotServed, .. }) => {
            due.into_iter().for_each(|member| member.flaw = Some(member.interruption()));
        }
        Err(miss) => due[0].flaw = Some(Flaw::Unordered(miss)),
    }
}

/// Has the processes of this host take the snapshots. A member that is left without an outcome has a flaw.
fn take_paused(mut due: Vec<&mut Member<'_>>) {
    // Two commands that take their turns in the same order cannot block each other.
    due.sort_by_cached_key(|member| member.wanted.volume.id().ok());
    let _turns: Vec<_> = due.iter().map(|member| member.take_turn()).collect();
    let mut served: Vec<Served<'_, '_>> = due.into_iter().filter_map(Served::freeze).collect();

    let mut pauses: Vec<_> = served.iter().map(|one| Paused::begin(&one.process.place)).collect();
    for (one, pause) in served.iter().zip(&mut pauses) {
        if let Ok(paused) = pause
            && let Err(error) = paused.order(&one.member.edit())
        {
            *pause = Err(error);
        }
    }
    for (one, pause) in served.iter_mut().zip(pauses) {
        one.member.await_snapshot(pause);
    }
    for Served { member, frozen, .. } in served {
        let warnings = frozen.map(Frozen::thaw).unwrap_or_default();
        if let Some(Ok(outcome)) = &mut member.outcome {
            outcome.warnings = warnings;
        }
    }
}

impl<'a> Member<'a> {
    fn new(wanted: WantedSnapshot<'a>) -> Member<'a> {
        Member { wanted, outcome: None, role: Role::Served, flaw: None }
    }

    fn edit(&self) -> SnapshotEdit {
        SnapshotEdit::Take(self.wanted.name.clone())
    }

    fn order(&self) -> Order {
        Order::EditSnapshots(self.edit())
    }

    fn is_due_as(&self, role: &Role) -> bool {
        self.outcome.is_none() && self.role == *role
    }

    fn interruption(&self) -> Flaw {
        Flaw::Interrupted(self.wanted.volume.to_string())
    }

    fn take_turn(&self) -> Result<Option<Turn>, ManagerError> {
        Turn::of_volume(self.wanted.volume, self.wanted.terms.deadline)
    }

    fn writer(&self) -> Result<Option<Process>, ManagerError> {
        let _turn = self.take_turn()?;
        local_writer(self.wanted.volume, &self.order())
    }

    /// The process that has served a volume with copies last, on any host.
    fn last_server(&self) -> Option<WriterId> {
        let Ok(Kind::Copies(replicated)) = self.wanted.volume.kind() else { return None };
        let holder = replicated.view().ok()?.holder()?.clone();
        (ClaimKind::of(holder.attachment) == ClaimKind::Service).then_some(holder)
    }

    /// Breaks if the volume is in use on a host that no order reaches. Each further attempt would keep a frozen guest waiting.
    fn take_unless_served(&mut self) -> ControlFlow<()> {
        let WantedSnapshot { volume, terms, .. } = self.wanted;
        match self.writer() {
            Ok(Some(_)) => return ControlFlow::Continue(()),
            Ok(None) => {}
            Err(error) => {
                self.outcome = Some(Err(error));
                return ControlFlow::Continue(());
            }
        }
        // An attempt to borrow a volume in use would wait two seconds for its guest to stop.
        let is_used = if terms.courier.carries_groups() { is_used_elsewhere(volume) } else { Ok(false) };
        if matches!(is_used, Ok(true)) {
            self.leave_to_other_host();
            return ControlFlow::Continue(());
        }
        match (self.take_borrowed(), is_used) {
            (Err(ManagerError::Refused(mut refused)), is_used) if refused.refusal.is_for_lack_of_the_writer() => {
                log::debug!("{volume} cannot be borrowed: {}", refused.refusal);
                self.leave_to_other_host();
                // A persistent courier has another way to that host.
                if let Err(missed) = is_used
                    && !terms.courier.is_persistent()
                {
                    refused.route = Route::Missed(missed);
                    self.outcome = Some(Err(ManagerError::Refused(refused)));
                    return ControlFlow::Break(());
                }
            }
            (taken, _) => self.outcome = Some(taken),
        }
        ControlFlow::Continue(())
    }

    fn take_borrowed(&mut self) -> Result<SnapshotOutcome, ManagerError> {
        let WantedSnapshot { volume, terms, .. } = self.wanted;
        let order = self.order();
        self.role = Role::Borrowed(self.last_server());
        let outcome = execute(Addressee::Any(volume), &order, terms)?;
        SnapshotOutcome::of(outcome).ok_or_else(|| Refusal::WrongAnswer.of(&order, volume))
    }

    fn give_up(&mut self) {
        let refusal = Refusal::Unfit("another disk of its group is out of reach".to_owned());
        self.outcome = Some(Err(refusal.of(&self.order(), self.wanted.volume)));
    }

    fn leave_to_other_host(&mut self) {
        self.role = Role::Elsewhere;
        self.flaw = Some(Flaw::Elsewhere(self.wanted.volume.to_string()));
    }

    /// Notes a flaw if a guest may have begun to use a borrowed volume.
    fn check_has_rested(&mut self) {
        let Role::Borrowed(earlier_server) = &self.role else { return };
        let has_guest = |process: Process| process.front_end().is_some();
        let is_used_here = self.writer().map_or(true, |writer| writer.is_some_and(has_guest));
        if is_used_here || self.last_server().is_some_and(|server| Some(server) != *earlier_server) {
            self.flaw = Some(self.interruption());
        }
    }

    fn into_answer(self) -> Taken {
        let pause = match self.flaw {
            None => Pause::Lasted,
            Some(Flaw::EarlierRelease(_)) => Pause::Unsupported,
            Some(_) => Pause::Interrupted,
        };
        Taken { outcome: self.outcome.map(|outcome| outcome.map_err(Refusal::of_error)), pause }
    }

    /// Takes the answer of the host that serves the volume.
    fn accept(&mut self, answer: Taken) {
        let volume = self.wanted.volume;
        self.flaw = match answer.pause {
            Pause::Lasted if answer.outcome.is_some() => None,
            Pause::Unsupported => Some(Flaw::EarlierRelease(volume.to_string())),
            Pause::Lasted | Pause::Interrupted => Some(self.interruption()),
        };
        self.outcome = answer.outcome.map(|outcome| outcome.map_err(|refusal| refusal.of(&self.order(), volume)));
    }

    fn await_snapshot(&mut self, pause: Result<Paused, AskError>) {
        match pause.and_then(Paused::await_edit) {
            Ok(answer) => {
                self.flaw = (!answer.has_pause_lasted).then(|| self.interruption());
                self.outcome = Some(Ok(SnapshotOutcome { edited: answer.edited, warnings: Vec::new() }));
            }
            Err(AskError::UnknownRequest) => self.flaw = Some(Flaw::EarlierRelease(self.wanted.volume.to_string())),
            // The ordinary order that follows gets the snapshot, or the reason why there is none.
            Err(error) => {
                log::debug!("{}: {error}", self.wanted.volume);
                self.flaw = Some(self.interruption());
            }
        }
    }
}

impl<'a, 'b> Served<'a, 'b> {
    /// Finds the member's process, and freezes its file systems. The caller has the volume's turn.
    fn freeze(member: &'b mut Member<'a>) -> Option<Served<'a, 'b>> {
        let WantedSnapshot { volume, terms, .. } = member.wanted;
        let order = member.order();
        let Ok(Some(process)) = local_writer(volume, &order) else {
            member.flaw = Some(member.interruption());
            return None;
        };
        match terms.device.freeze(&process, terms.deadline) {
            Ok(frozen) => Some(Served { member, process, frozen }),
            Err(refusal) => {
                member.outcome = Some(Err(refusal.of(&order, volume)));
                None
            }
        }
    }
}

const ATTEMPTS: usize = 3;
