//! The problems of nightly backups: those of a host's disks, and those of a cluster's PVCs.

use std::path::Path;

use super::ReadError;
use super::findings::Findings;
use super::report::{Kind, Report};
use crate::metrics::UnreachedDisk;
use crate::survey::duties::BACKUP_AGE_MAX_S;
use admin::snapshots::now_s;
use manager::installed::DiskFile;
use manager::operations::backup::{NightlyJob, ScheduledDisk, unfinished_restores};
use manager::shared_settings::{self, UNCONFIRMED};
use manager::words::{counted, shell_word};
use manager::{defaults, times};

/// Remarks on the restores in a directory that have not ended, as they take space and are no disks yet.
pub fn remark_on_restores(dir: &Path, findings: &mut Findings) {
    for restore in unfinished_restores(dir) {
        let remedy = format!("unless it runs, give the same command again; or give up with `{}`", restore.removal);
        findings.remark(format!("disk {}", restore.name), "its restore has not ended", remedy);
    }
}

/// Judges the record of this host's last nightly run, and the disks that no run has reached yet.
pub fn judge_disks(recorded: &[ScheduledDisk], unreached: &[UnreachedDisk], findings: &mut Findings) {
    for disk in recorded {
        findings.backups.count(disk.checked_s);
        if let Some(description) = trouble_of(disk) {
            findings.add(Kind::Backup, format!("disk {}", disk.name), description, RUN_AGAIN);
        }
        for surplus in &disk.surplus {
            findings.add(Kind::Backup, format!("disk {}", disk.name), &surplus.description, &surplus.remedy);
        }
    }
    for disk in unreached {
        findings.backups.count(0);
        if disk.is_overdue {
            let remedy = "systemctl enable --now sealblk-backup.timer; systemctl start sealblk-backup";
            findings.add(Kind::Backup, format!("disk {}", disk.name), "no nightly run has backed it up", remedy);
        }
    }
}

/// Reports the disks that have had nightly backups on another host, and get none on this one.
pub fn judge_vanished(disks: &[DiskFile], findings: &mut Findings) {
    if defaults::of_host().is_ok_and(|defaults| defaults.contains_key("backup")) {
        return;
    }
    for disk in disks.iter().filter(|disk| !disk.settings.contains_key("backup")) {
        let Some(target) = shared_settings::proposed_target(disk) else { continue };
        let description = format!("has had nightly backups to {target} on another host, and gets none");
        let file = shell_word(&disk.file.display().to_string());
        let remedy = format!("sed -i 's/^# {UNCONFIRMED}//' {file}    # if that target is right; or add `backup: off`");
        findings.add(Kind::Backup, format!("disk {}", disk.name), description, remedy);
    }
}

fn trouble_of(disk: &ScheduledDisk) -> Option<String> {
    let age_s = now_s().abs_diff(disk.newest_s);
    let unchecked_s = now_s().abs_diff(disk.checked_s);
    Some(if disk.damaged > 0 {
        format!("{} cannot be restored", counted(disk.damaged as usize, "backup"))
    } else if disk.has_failed {
        "its last nightly backup, or the check of its backups, has failed".to_owned()
    } else if disk.newest_s == 0 {
        "has no backup yet".to_owned()
    } else if disk.newest_s > now_s() && age_s > BACKUP_AGE_MAX_S {
        "its newest backup is from the future, so a clock was wrong".to_owned()
    } else if age_s > BACKUP_AGE_MAX_S {
        format!("its newest backup is {} old", times::rounded(age_s))
    } else if disk.checked_s == 0 {
        "its backups were never checked".to_owned()
    } else if unchecked_s > UNCHECKED_MAX_S {
        format!("its backups were not checked for {}", times::rounded(unchecked_s))
    } else {
        return None;
    })
}

/// Judges the CronJob that backs a cluster's PVCs up, and checks their backups.
pub fn judge_job(job: &NightlyJob, report: &mut Report) {
    report.backups.job_succeeded_s = Some(job.succeeded_s.unwrap_or(0));
    let age_s = now_s().saturating_sub(job.succeeded_s.unwrap_or(job.created_s));
    let description = if job.scheduled_s > job.succeeded_s && !job.is_running {
        "the last job has failed, or has found damaged backups".to_owned()
    } else if age_s > BACKUP_AGE_MAX_S {
        format!("no job has succeeded for {}", times::rounded(age_s))
    } else {
        return;
    };
    let remedy = "kubectl -n sealblk-system logs -l app.kubernetes.io/component=backup --tail=-1";
    report.add(Kind::Backup, OF_PVCS, description, remedy);
}

/// Reports that it is not known whether a cluster has that CronJob.
pub fn judge_unread_job(error: &ReadError, report: &mut Report) {
    report.backups.is_job_unseen = true;
    report.add(Kind::Unseen, OF_PVCS, error, "kubectl -n sealblk-system auth can-i get cronjob/sealblk-backup");
}

const OF_PVCS: &str = "backups of PVCs";
const RUN_AGAIN: &str = "systemctl start sealblk-backup; journalctl -u sealblk-backup";
/// The limit of the alert `SealblkBackupUnchecked`. A host that leaves a backup to another host knows of the night before.
const UNCHECKED_MAX_S: u64 = 54 * 3600;

#[cfg(test)]
mod tests {
    use super::*;
    use manager::operations::backup::Surplus;

    fn remedies(recorded: &[ScheduledDisk], unreached: &[UnreachedDisk]) -> Vec<String> {
        let mut findings = Findings::default();
        judge_disks(recorded, unreached, &mut findings);
        let mut report = Report::default();
        findings.add_to(&mut report, None, None);
        report.remedies()
    }

    #[test]
    fn backup_that_is_old_unchecked_failed_damaged_or_from_the_future_is_a_problem() {
        let problems = |change: fn(&mut ScheduledDisk)| {
            let mut disk = ScheduledDisk { newest_s: now_s() - 3600, checked_s: now_s(), ..ScheduledDisk::default() };
            change(&mut disk);
            remedies(&[disk], &[]).len()
        };
        assert_eq!(problems(|_| {}), 0);
        assert_eq!(problems(|disk| disk.newest_s -= BACKUP_AGE_MAX_S), 1);
        assert_eq!(problems(|disk| disk.newest_s += 2 * BACKUP_AGE_MAX_S), 1);
        assert_eq!(problems(|disk| disk.newest_s = 0), 1);
        assert_eq!(problems(|disk| disk.checked_s -= 2 * UNCHECKED_MAX_S), 1);
        assert_eq!(problems(|disk| disk.checked_s = 0), 1);
        assert_eq!(problems(|disk| disk.has_failed = true), 1);
        assert_eq!(problems(|disk| disk.damaged = 1), 1);
        assert_eq!(problems(|disk| disk.surplus.push(Surplus { description: "a".into(), remedy: "b".into() })), 1);
    }

    #[test]
    fn disk_that_no_run_has_reached_is_a_problem_once_it_is_overdue() {
        let disk = |is_overdue| UnreachedDisk { name: "vm-1".to_owned(), volume: None, is_overdue };
        assert!(remedies(&[], &[disk(false)]).is_empty());
        assert!(remedies(&[], &[disk(true)])[0].starts_with("disk vm-1: systemctl enable"));
    }

    #[test]
    fn job_that_has_failed_or_not_succeeded_lately_is_a_problem() {
        let problems = |created_h: u64, scheduled_h: Option<u64>, succeeded_h: Option<u64>, is_running| {
            let ago = |hours| now_s() - hours * 3600;
            let scheduled_s = scheduled_h.map(ago);
            let succeeded_s = succeeded_h.map(ago);
            let mut report = Report::default();
            judge_job(&NightlyJob { created_s: ago(created_h), scheduled_s, succeeded_s, is_running }, &mut report);
            report.remedies().len()
        };
        assert_eq!(problems(1, None, None, false), 0);
        assert_eq!(problems(99, None, None, false), 1);
        assert_eq!(problems(99, Some(3), Some(2), false), 0);
        assert_eq!(problems(99, Some(3), Some(26), true), 0);
        assert_eq!(problems(99, Some(3), Some(26), false), 1);
        assert_eq!(problems(99, Some(3), Some(50), true), 1);
    }
}
