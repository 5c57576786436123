//! Takes the snapshots of several volumes at one instant.
//!
//! 1. The volumes that no process of this host writes get their snapshots first. No guest may be using them.
//! 2. The others get their turns, and their mounted file systems are frozen.
//! 3. All their processes pause, and only then each takes its snapshot.
//!
//! A write in any snapshot began before its disk's pause. So each write that the guest had waited for is in the other snapshots.

use super::executor::{Addressee, execute, local_writer};
use super::process::Process;
use super::turn::Turn;
use super::{Answer, Order, Refusal, SnapshotOutcome, Terms, give};
use crate::{Handle, ManagerError};
use admin::client::{AskError, Paused};
use admin::snapshots::SnapshotEdit;
use block_device::freeze::Frozen;
use model::SnapshotName;

/// A snapshot that is to be taken.
pub struct WantedSnapshot<'a> {
    pub volume: &'a Handle,
    pub name: &'a SnapshotName,
}

/// The result of [`take_together`].
pub struct TakenTogether {
    /// One for each wanted snapshot.
    pub outcomes: Vec<Result<SnapshotOutcome, ManagerError>>,
    /// Why the snapshots that were taken may be of different instants.
    pub flaw: Option<Flaw>,
}

/// Why a volume was not paused for its snapshot. Each variant has the volume, as the user has named it.
#[derive(Debug, thiserror::Error)]
pub enum Flaw {
    #[error("{0} is in use on another host: give the command there")]
    Elsewhere(String),
    #[error("the process of {0} is of an earlier release: reload its service")]
    EarlierRelease(String),
    /// Another attempt may succeed.
    #[error("{0} has not stood still until its snapshot was taken")]
    Interrupted(String),
}

/// One volume during an attempt.
struct Member<'a> {
    volume: &'a Handle,
    edit: SnapshotEdit,
    /// `None` until the snapshot is taken, or has failed.
    outcome: Option<Result<SnapshotOutcome, ManagerError>>,
    /// True if the snapshot was taken without a process of this host.
    was_borrowed: bool,
    flaw: Option<Flaw>,
}

/// A member whose process is about to pause.
struct Served<'a, 'b> {
    member: &'b mut Member<'a>,
    process: Process,
    frozen: Option<Frozen>,
}

/// Takes the snapshots. After an interruption, it deletes them and tries again.
pub fn take_together(wanted: &[WantedSnapshot<'_>], terms: Terms<'_>) -> TakenTogether {
    for _ in 1..ATTEMPTS {
        let taken = attempt(wanted, terms);
        let Some(flaw @ Flaw::Interrupted(_)) = &taken.flaw else { return taken };
        log::warn!("{flaw}. Trying again");
        for (WantedSnapshot { volume, name }, outcome) in wanted.iter().zip(&taken.outcomes) {
            let deletion = Order::EditSnapshots(SnapshotEdit::Delete((*name).clone()));
            if outcome.is_ok()
                && let Err(error) = give::<SnapshotOutcome>(volume, &deletion, terms)
            {
                log::warn!("{error}");
                return taken;
            }
        }
    }
    attempt(wanted, terms)
}

fn attempt(wanted: &[WantedSnapshot<'_>], terms: Terms<'_>) -> TakenTogether {
    let mut members: Vec<Member<'_>> = wanted.iter().map(Member::new).collect();
    for member in &mut members {
        member.take_unless_served(terms);
    }
    take_paused(&mut members, terms);
    let mut taken = TakenTogether { outcomes: Vec::new(), flaw: None };
    for mut member in members {
        let order = member.order();
        let outcome = member.outcome.take().unwrap_or_else(|| give(member.volume, &order, terms));
        if outcome.is_ok() && !matches!(taken.flaw, Some(Flaw::Interrupted(_))) {
            taken.flaw = member.flaw.or(taken.flaw);
        }
        taken.outcomes.push(outcome);
    }
    taken
}

/// Has the processes take the snapshots that are still due. A member that is left without an outcome has a flaw.
fn take_paused(members: &mut [Member<'_>], terms: Terms<'_>) {
    let (borrowed, others): (Vec<_>, Vec<_>) = members.iter_mut().partition(|member| member.was_borrowed);
    let mut due: Vec<_> =
        others.into_iter().filter(|member| member.outcome.is_none() && member.flaw.is_none()).collect();
    // Two commands that take their turns in the same order cannot block each other.
    due.sort_by_cached_key(|member| member.volume.id().ok());
    let _turns: Vec<_> = due.iter().map(|member| Turn::of_volume(member.volume, terms.deadline)).collect();
    let mut served: Vec<Served<'_, '_>> = due.into_iter().filter_map(|member| Served::freeze(member, terms)).collect();

    let mut pauses: Vec<_> = served.iter().map(|one| Paused::begin(&one.process.place)).collect();
    for (one, pause) in served.iter().zip(&mut pauses) {
        if let Ok(paused) = pause
            && let Err(error) = paused.order(&one.member.edit)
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
    for member in borrowed {
        if member.is_in_use_here(terms) {
            member.flaw = Some(member.interruption());
        }
    }
}

impl<'a> Member<'a> {
    fn new(wanted: &WantedSnapshot<'a>) -> Member<'a> {
        let edit = SnapshotEdit::Take(wanted.name.clone());
        Member { volume: wanted.volume, edit, outcome: None, was_borrowed: false, flaw: None }
    }

    fn order(&self) -> Order {
        Order::EditSnapshots(self.edit.clone())
    }

    fn interruption(&self) -> Flaw {
        Flaw::Interrupted(self.volume.to_string())
    }

    fn writer(&self, terms: Terms<'_>) -> Result<Option<Process>, ManagerError> {
        let _turn = Turn::of_volume(self.volume, terms.deadline)?;
        local_writer(self.volume, &self.order())
    }

    fn is_in_use_here(&self, terms: Terms<'_>) -> bool {
        self.writer(terms).map_or(true, |writer| writer.is_some_and(|process| process.front_end().is_some()))
    }

    fn take_unless_served(&mut self, terms: Terms<'_>) {
        let order = self.order();
        let taken = match self.writer(terms) {
            Ok(Some(_)) => return,
            Ok(None) => execute(Addressee::Any(self.volume), &order, terms),
            Err(error) => Err(error),
        };
        match taken {
            Ok(outcome) => {
                let wrong = || Refusal::WrongAnswer.of(&order, self.volume);
                self.outcome = Some(SnapshotOutcome::of(outcome).ok_or_else(wrong));
                self.was_borrowed = true;
            }
            Err(error) if error.refusal().is_some_and(Refusal::is_for_lack_of_the_writer) => {
                self.flaw = Some(Flaw::Elsewhere(self.volume.to_string()));
            }
            Err(error) => self.outcome = Some(Err(error)),
        }
    }

    fn await_snapshot(&mut self, pause: Result<Paused, AskError>) {
        match pause.and_then(Paused::await_edit) {
            Ok(answer) => {
                self.flaw = (!answer.has_pause_lasted).then(|| self.interruption());
                self.outcome = Some(Ok(SnapshotOutcome { edited: answer.edited, warnings: Vec::new() }));
            }
            Err(AskError::UnknownRequest) => self.flaw = Some(Flaw::EarlierRelease(self.volume.to_string())),
            // The ordinary order that follows gets the snapshot, or the reason why there is none.
            Err(error) => {
                log::debug!("{}: {error}", self.volume);
                self.flaw = Some(self.interruption());
            }
        }
    }
}

impl<'a, 'b> Served<'a, 'b> {
    /// Finds the member's process, and freezes its file systems. The caller has the volume's turn.
    fn freeze(member: &'b mut Member<'a>, terms: Terms<'_>) -> Option<Served<'a, 'b>> {
        let order = member.order();
        let Ok(Some(process)) = local_writer(member.volume, &order) else {
            member.flaw = Some(member.interruption());
            return None;
        };
        match terms.device.freeze(&process, terms.deadline) {
            Ok(frozen) => Some(Served { member, process, frozen }),
            Err(refusal) => {
                member.outcome = Some(Err(refusal.of(&order, member.volume)));
                None
            }
        }
    }
}

const ATTEMPTS: usize = 3;
