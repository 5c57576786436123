//! Judges the CronJob that backs a cluster's PVCs up, and proves that each PVC that it covers has a fresh backup.

use super::{BackupKey, Coverage, DiskFacts, KeyWrapping, VolumeFacts};
use crate::limits::BACKUP_AGE_MAX_S;
use crate::problem::{Finding, Problem, Seconds};
use crate::proof::Proof;
use crate::status::ReadError;
use crate::status::report::Report;
use admin::snapshots::now_s;
use manager::operations::backup::NightlyJob;

pub(super) fn judge(facts: &DiskFacts, report: &mut Report) {
    match &facts.nightly_job {
        Ok(Some(job)) => judge_job(job, report),
        Ok(None) => {}
        Err(error) => {
            report.backups.is_job_unseen = true;
            report.add(unseen_job(error));
        }
    }
}

pub(super) fn prove(volume: &VolumeFacts, facts: &DiskFacts) -> Proof {
    let job = match &facts.nightly_job {
        Ok(Some(job)) => job,
        Ok(None) if volume.backed_up_s.is_some() && !volume.is_retired => return Problem::BackupJobGone.into(),
        Ok(None) => return Proof::unneeded("the cluster has no nightly job"),
        Err(error) => return unseen_job(error).into(),
    };
    match &volume.coverage {
        Coverage::Since(made_s) => prove_fresh(volume, *made_s, job).and(judge_key(volume, facts)),
        Coverage::NamespaceLeftOut(namespace) if volume.backed_up_s.or(volume.backup_begun_s).is_some() => {
            Problem::BackupsEnded { namespace: namespace.clone() }.into()
        }
        Coverage::NamespaceLeftOut(_) => Proof::unneeded("the nightly job leaves its namespace out"),
        Coverage::Exempt => Proof::unneeded("the nightly job leaves its PVC out"),
        Coverage::NoPvc => Proof::unneeded("it names no PVC that is bound to it"),
        Coverage::Unseen => {
            let remedy = "kubectl get namespaces,pvc -A    # sealblk's accounts need the manifests of this release";
            Problem::unseen("the PVCs or the namespaces cannot be read", remedy).of(OF_PVCS).into()
        }
    }
}

/// Proves the backup of a PVC that the job covers, and that was made at `made_s`.
fn prove_fresh(volume: &VolumeFacts, made_s: u64, job: &NightlyJob) -> Proof {
    let is_old = |time_s: u64| now_s().saturating_sub(time_s) > BACKUP_AGE_MAX_S;
    // A backup has the time of its beginning, and the next one may take hours.
    let is_next_due = job.is_running && job.succeeded_s.is_some_and(|time_s| !is_old(time_s));
    let by_snapshot = volume.backup_begun_s.filter(|begun_s| Some(*begun_s) <= job.succeeded_s);
    let last_s = volume.backed_up_s.max(by_snapshot);
    if has_failed(job) && Some(last_s.unwrap_or(made_s)) < job.scheduled_s {
        return Problem::BackupJobFails { reason: JOB_FAILED.to_owned() }.of(OF_PVCS).into();
    }
    match last_s {
        _ if volume.is_backup_lost && by_snapshot.is_none() => Problem::PvcBackupLost.into(),
        Some(time_s) if time_s > now_s() + BACKUP_AGE_MAX_S => {
            Proof::unknown("its newest backup is from the future, so a clock was wrong")
        }
        Some(time_s) if is_old(time_s.saturating_add(if is_next_due { DAY_S } else { 0 })) => {
            Problem::PvcBackupOld.into()
        }
        Some(time_s) if last_s == volume.backed_up_s => Proof::proven("a job has backed it up").at(time_s),
        Some(time_s) => Proof::proven("the job has succeeded since its backup began").at(time_s),
        // Nothing says since when a namespace has its label. But a job that succeeds has passed over no PVC.
        None if is_old(made_s.max(job.succeeded_s.unwrap_or(job.created_s))) => Problem::PvcBackupOld.into(),
        None => Problem::FirstPvcBackup.into(),
    }
}

/// Finds a backup that the file which a person has saved does not open.
fn judge_key(volume: &VolumeFacts, facts: &DiskFacts) -> Option<Problem> {
    volume.backed_up_s.or(volume.backup_begun_s)?;
    let present = facts.keys.wrapping.as_ref().ok()?.present().filter(|_| volume.wrapping == KeyWrapping::Wanted);
    match (volume.backup_key, present) {
        (Some(BackupKey::Wrapping(id)), Some(present)) if id == present => None,
        (Some(BackupKey::Changed | BackupKey::Wrapping(_)), Some(_)) => Some(Problem::PvcBackupKeyOutdated),
        (_, Some(_)) => Some(Problem::PvcBackupKeyMissing),
        (Some(BackupKey::Changed), None) => Some(Problem::NamespaceKeyChanged),
        (Some(BackupKey::Declared | BackupKey::Unconfirmed) | None, None) => Some(Problem::PvcBackupKeyUnproven),
        (Some(BackupKey::Saved | BackupKey::Wrapping(_)), None) => None,
    }
}

fn judge_job(job: &NightlyJob, report: &mut Report) {
    report.backups.job_succeeded_s = Some(job.succeeded_s.unwrap_or(0));
    let age_s = now_s().saturating_sub(job.succeeded_s.unwrap_or(job.created_s));
    let reason = if has_failed(job) {
        JOB_FAILED.to_owned()
    } else if age_s > BACKUP_AGE_MAX_S {
        format!("no job has succeeded for {}", Seconds(age_s))
    } else {
        return;
    };
    report.add(Problem::BackupJobFails { reason }.of(OF_PVCS));
}

fn has_failed(job: &NightlyJob) -> bool {
    job.scheduled_s > job.succeeded_s && !job.is_running
}

fn unseen_job(error: &ReadError) -> Finding {
    Problem::unseen(error, "kubectl -n sealblk-system auth can-i get cronjob/sealblk-backup").of(OF_PVCS)
}

const DAY_S: u64 = 24 * 3600;
const JOB_FAILED: &str = "the last job has failed, or has found damaged backups";
const OF_PVCS: &str = "backups of PVCs";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_that_has_failed_or_not_succeeded_lately_is_a_problem() {
        let problems = |created_h: u64, scheduled_h: Option<u64>, succeeded_h: Option<u64>, is_running| {
            let ago = |hours| now_s() - hours * 3600;
            let scheduled_s = scheduled_h.map(ago);
            let succeeded_s = succeeded_h.map(ago);
            let mut report = Report::default();
            judge_job(&NightlyJob { created_s: ago(created_h), scheduled_s, succeeded_s, is_running }, &mut report);
            report.problems.len()
        };
        assert_eq!(problems(1, None, None, false), 0);
        assert_eq!(problems(99, None, None, false), 1);
        assert_eq!(problems(99, Some(3), Some(2), false), 0);
        assert_eq!(problems(99, Some(3), Some(26), true), 0);
        assert_eq!(problems(99, Some(3), Some(26), false), 1);
        assert_eq!(problems(99, Some(3), Some(50), true), 1);
    }
}
