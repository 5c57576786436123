//! What only a cluster has: the pods that wait on its lost nodes, its nightly job, and the proofs of its PVCs.

use crate::limits::BACKUP_AGE_MAX_S;
use crate::problem::{Problem, Seconds};
use crate::proof::{DiskProofs, Proof};
use crate::status::ReadError;
use crate::status::disks::data::Scrubs;
use crate::status::disks::{SiteDisk, copies, data};
use crate::status::report::Report;
use admin::snapshots::now_s;
use manager::operations::backup::NightlyJob;
use upkeep::{Waiting, WaitingWorkload};

/// What the API server has answered beside nodes and views.
pub struct ClusterFacts {
    pub nightly_job: Result<Option<NightlyJob>, ReadError>,
    pub waiting: Result<Waiting, ReadError>,
}

pub(super) fn judge(facts: &ClusterFacts, report: &mut Report) {
    report.is_cluster = true;
    judge_workloads(facts.waiting.as_ref(), report);
    match &facts.nightly_job {
        Ok(Some(job)) => judge_job(job, report),
        Ok(None) => {}
        Err(error) => {
            report.backups.is_job_unseen = true;
            report.add(
                Problem::unseen(error, "kubectl -n sealblk-system auth can-i get cronjob/sealblk-backup").of(OF_PVCS),
            );
        }
    }
}

/// Proves a volume of a cluster.
pub fn prove_disk(disk: SiteDisk<'_>, _: &ClusterFacts) -> DiskProofs {
    DiskProofs {
        copies: copies::prove(disk),
        data: data::prove(disk, Scrubs::Unscheduled, |node| Proof::unknown(format!("{node} has its image"))),
        ..DiskProofs::all(Proof::unneeded("the status does not judge this for a PVC"))
    }
}

/// Adds a problem for each workload that waits, and for each lost node whose workloads are not known.
fn judge_workloads(waiting: Result<&Waiting, &ReadError>, report: &mut Report) {
    let waiting = match waiting {
        Ok(waiting) => waiting,
        Err(error) => {
            let remedy = "kubectl -n sealblk-system auth can-i get configmap/sealblk-waiting";
            return report.add(Problem::unseen(error, remedy).of("the pods of lost nodes"));
        }
    };
    for WaitingWorkload { subject, description, remedy } in waiting.workloads.iter().cloned() {
        report.add(Problem::WorkloadWaits { reason: description, remedy }.of(subject));
    }
    for node in &waiting.unseen_nodes {
        let reason = "is not ready, and sealblk-csi has not reported which pods wait there";
        let remedy = "kubectl -n sealblk-system logs -l app.kubernetes.io/component=csi -c csi";
        report.add(Problem::unseen(reason, remedy).of(format!("node {node}")));
    }
}

/// Judges the CronJob that backs a cluster's PVCs up, and checks their backups.
fn judge_job(job: &NightlyJob, report: &mut Report) {
    report.backups.job_succeeded_s = Some(job.succeeded_s.unwrap_or(0));
    let age_s = now_s().saturating_sub(job.succeeded_s.unwrap_or(job.created_s));
    let reason = if job.scheduled_s > job.succeeded_s && !job.is_running {
        "the last job has failed, or has found damaged backups".to_owned()
    } else if age_s > BACKUP_AGE_MAX_S {
        format!("no job has succeeded for {}", Seconds(age_s))
    } else {
        return;
    };
    report.add(Problem::BackupJobFails { reason }.of(OF_PVCS));
}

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
