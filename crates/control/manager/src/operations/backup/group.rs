//! Takes the snapshots for the backups of one VM's disks, and makes those backups a group.

use uuid::Uuid;

use super::BackupJob;
use crate::ManagerError;
use crate::orders::Refusal;
use crate::orders::instant::{Flaw, TakenTogether, WantedSnapshot, take_together};
use admin::snapshots::now_s;
use backup::{Group, TargetPlace};

/// A backup that is ready, or why it is not.
pub type Prepared<'a> = Result<BackupJob<'a>, ManagerError>;

/// A volume that belongs to a group, and the target of its backup.
pub(super) struct GroupMember<'a> {
    pub volume: Uuid,
    pub target: &'a TargetPlace,
}

/// What a group needs beside its jobs.
pub struct GroupRequest<'a> {
    /// The volumes of the VM that have no job. Without their backups the group is not complete.
    pub absent: Vec<Uuid>,
    /// True if the guest writes nothing meanwhile, so that its disks need no pause.
    pub is_guest_frozen: bool,
    /// Is called at the last moment before the snapshots of the disks in use, and perhaps again.
    pub freeze_guest: &'a dyn Fn(),
}

/// The result of [`take_snapshots`]. Drop it after the thaw: a failed job then tries to delete its snapshot, which may take seconds.
pub struct GroupSnapshots<'a> {
    flaw: Option<Flaw>,
    _failed: Vec<Prepared<'a>>,
}

impl GroupSnapshots<'_> {
    /// The reason if the snapshots may be of different instants. The backups are no group then.
    pub fn into_flaw(self) -> Option<Flaw> {
        self.flaw
    }
}

/// Takes the snapshots of the jobs that need one. A job whose snapshot fails becomes that error.
pub fn take_snapshots<'a>(jobs: &mut [Prepared<'a>], request: GroupRequest<'_>) -> GroupSnapshots<'a> {
    let mut due: Vec<&mut Prepared<'a>> =
        jobs.iter_mut().filter(|job| job.as_ref().is_ok_and(BackupJob::needs_snapshot)).collect();
    let taken_s = now_s();
    let (outcomes, flaw) = take_due(due.iter_mut().flat_map(|job| job.as_mut()).collect(), request.freeze_guest);
    let mut members = Vec::new();
    let mut failed = Vec::new();
    for (job, outcome) in due.iter_mut().zip(outcomes) {
        let is_left_to_other_host =
            matches!(&outcome, Err(error) if matches!(error.refusal(), Some(Refusal::Elsewhere(_))));
        if !is_left_to_other_host {
            members.extend(job.as_ref().map(BackupJob::as_member));
        }
        if let Err(error) = outcome {
            failed.push(std::mem::replace(*job, Err(error)));
        }
    }
    if flaw.is_some() && !request.is_guest_frozen {
        return GroupSnapshots { flaw, _failed: failed };
    }
    if members.len() + request.absent.len() < 2 {
        return GroupSnapshots { flaw: None, _failed: failed };
    }
    let id = Uuid::new_v4();
    for job in due.into_iter().flatten() {
        let mut group = Group { id, taken_s, volumes: request.absent.clone(), in_other_targets: Vec::new() };
        for GroupMember { volume, target } in &members {
            let list = if *target == job.as_member().target { &mut group.volumes } else { &mut group.in_other_targets };
            list.push(*volume);
        }
        job.join(group);
    }
    GroupSnapshots { flaw: None, _failed: failed }
}

fn take_due(
    mut jobs: Vec<&mut BackupJob<'_>>,
    freeze_guest: &dyn Fn(),
) -> (Vec<Result<(), ManagerError>>, Option<Flaw>) {
    if let [job] = &mut jobs[..] {
        freeze_guest();
        return (vec![job.take_snapshot()], None);
    }
    let wanted: Vec<WantedSnapshot<'_>> = jobs.iter_mut().map(|job| job.hand_snapshot_over()).collect();
    let TakenTogether { outcomes, flaw } = take_together(&wanted, freeze_guest);
    for (snapshot, outcome) in wanted.iter().zip(&outcomes) {
        outcome.iter().for_each(|taken| taken.log_warnings(snapshot.volume));
    }
    (outcomes.into_iter().map(|outcome| outcome.map(drop)).collect(), flaw)
}
