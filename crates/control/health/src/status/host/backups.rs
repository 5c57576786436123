//! Proves a disk's backups by the record of the last nightly run. The status opens no target.

use super::keys::{Keys, Ring};
use super::local_disk::{LocalDisk, OF_CLUSTER};
use crate::limits::{BACKUP_AGE_MAX_S, UNCHECKED_MAX_S};
use crate::problem::remedies::CHECK_CONFIG;
use crate::problem::{Problem, Seconds};
use crate::proof::Proof;
use crate::status::host_report::HostReport;
use crate::status::report::BackupCounts;
use crate::survey::{Look, Survey, duties};
use admin::snapshots::now_s;
use host_disks::Root;
use host_disks::wrapping::ledger::Ledger;
use host_disks::wrapping::unopened_backups;
use manager::installed::DiskFile;
use manager::operations::backup::{BackupKey, Schedule, ScheduledDisk};
use manager::settings::Settings;
use manager::words::{counted, shell_word};
use manager::{defaults, shared_settings};

/// What this host knows of its backups.
pub struct Backups<'a> {
    pub look: &'a Look,
    pub defaults: &'a Settings,
    pub keys: &'a Keys<'a>,
}

impl Backups<'_> {
    /// Proves the backups of a disk, and counts the disk if it has a schedule.
    pub fn prove(&self, disk: &LocalDisk<'_>, counts: &mut BackupCounts) -> Proof {
        let Some(file) = disk.file else {
            if self.has_lost_schedule(disk) {
                return Problem::ScheduleLost.into();
            }
            return Proof::unneeded(if disk.has_object() { OF_CLUSTER } else { UNSCHEDULED });
        };
        let target = match Schedule::of(file, self.defaults) {
            Ok(Some(schedule)) => schedule.target.to_string(),
            Ok(None) => return self.prove_unscheduled(file),
            Err(error) => return Problem::unseen(error, CHECK_CONFIG).into(),
        };
        let is_its_record = |record: &&ScheduledDisk| {
            let has_its_volume = record.volume.zip(disk.volume).is_none_or(|(recorded, own)| recorded == own);
            record.name == file.name
                && has_its_volume
                && record.target.as_ref().is_none_or(|recorded| *recorded == target)
        };
        let record = self.look.host.backups.iter().find(is_its_record);
        counts.count(record.map_or(0, |record| record.checked_s));
        match record {
            Some(record) if failure_of(record).is_some() => prove_record(record),
            Some(record) => prove_record(record).and([self.prove_key(disk, record.key, target)]),
            None if duties::age_of_schedule_s(file) > BACKUP_AGE_MAX_S => Problem::BackupNeverRan.into(),
            None => Problem::FirstBackup.into(),
        }
    }

    /// Whether a process without settings serves a disk that the last nightly run has backed up.
    fn has_lost_schedule(&self, disk: &LocalDisk<'_>) -> bool {
        let is_its_record = |record: &ScheduledDisk| {
            record.volume == disk.volume && self.look.files.iter().all(|file| file.name != record.name)
        };
        let has_process = disk.status().is_some() && !disk.is_read_only;
        has_process && self.look.settings_dir.is_some() && self.look.host.backups.iter().any(is_its_record)
    }

    fn prove_unscheduled(&self, disk: &DiskFile) -> Proof {
        let is_decided = self.defaults.contains_key("backup") || disk.settings.contains_key("backup");
        match shared_settings::proposed_target(disk) {
            Some(target) if !is_decided => {
                Problem::BackupUnconfirmed { target, file: shell_word(&disk.file.display().to_string()) }.into()
            }
            _ => Proof::unneeded(UNSCHEDULED),
        }
    }

    fn prove_key(&self, disk: &LocalDisk<'_>, key: BackupKey, target: String) -> Proof {
        if disk.is_unencrypted() || disk.has_key_in_cluster() {
            return Proof::unneeded("its backups have no wrapped key");
        }
        let elsewhere = disk.file.filter(|file| file.has_key_elsewhere()).and_then(DiskFile::key_file);
        let place = elsewhere.unwrap_or_else(|| Root::new("/").keys());
        let own_key = Problem::BackupOwnKey { dir: shell_word(&place.display().to_string()) };
        match (&self.keys.ring, key) {
            (Ring::Unreadable, _) => self.keys.unreadable(),
            (Ring::Open(ring), BackupKey::Opens(id)) if ring.has(id) => {
                Proof::proven("the wrapping key opens its backups")
            }
            // The proof of the disk's key has the warning.
            (_, BackupKey::Absent) if self.keys.is_kept_elsewhere(disk) => Proof::unneeded("its key is kept elsewhere"),
            (Ring::Absent, _) => own_key.into(),
            _ if !defaults::allows_keys_in_backups(self.defaults) => own_key.into(),
            (_, BackupKey::Untried) => Problem::BackupKeyUntried.into(),
            _ => Problem::BackupKeyFails { target }.into(),
        }
    }

    /// Reports the backups that belong to no disk's proof.
    pub fn judge_others(&self, survey: &Survey, report: &mut HostReport) {
        // Without settings, only the record says which disks have a schedule.
        for record in self.look.host.backups.iter().filter(|_| self.look.settings_dir.is_none()) {
            report.backups.count(record.checked_s);
            problems_of(record).for_each(|problem| report.add(problem.of(format!("disk {}", record.name))));
        }
        let Ring::Open(ring) = &self.keys.ring else { return };
        if !survey.is_of_package() || !defaults::allows_keys_in_backups(self.defaults) {
            return;
        }
        let root = Root::new("/");
        for target in Ledger::of(&root).read().unwrap_or_default().targets_behind(ring.id()) {
            report.add(Problem::BackupKeyUntried.of(format!("backup target {}", target.place)));
        }
        for backup in unopened_backups(&root) {
            let problem = Problem::BackupKeyLost { target: shell_word(&backup.target), volume: backup.volume };
            report.add(problem.of(format!("disk {}", backup.disk)));
        }
    }
}

fn prove_record(record: &ScheduledDisk) -> Proof {
    Proof::proven("the newest backup is checked and opens, and was made").at(record.newest_s).and(problems_of(record))
}

fn problems_of(record: &ScheduledDisk) -> impl Iterator<Item = Problem> {
    let failure = failure_of(record);
    let surplus = record.surplus.iter().cloned();
    failure.into_iter().chain(surplus.map(|one| Problem::BackupSurplus { reason: one.description, remedy: one.remedy }))
}

fn failure_of(disk: &ScheduledDisk) -> Option<Problem> {
    if disk.damaged > 0 {
        let target = disk.target.as_deref().map_or("TARGET".to_owned(), shell_word);
        return Some(Problem::BackupDamaged { backups: counted(disk.damaged as usize, "backup"), target });
    }
    let age_s = now_s().abs_diff(disk.newest_s);
    let unchecked_s = now_s().abs_diff(disk.checked_s);
    let reason = if disk.has_failed {
        "its last nightly backup, or the check of its backups, has failed".to_owned()
    } else if disk.newest_s == 0 {
        "has no backup in its target that was checked".to_owned()
    } else if disk.newest_s > now_s() && age_s > BACKUP_AGE_MAX_S {
        "its newest backup is from the future, so a clock was wrong".to_owned()
    } else if age_s > BACKUP_AGE_MAX_S {
        format!("its newest backup is {} old", Seconds(age_s))
    } else if disk.checked_s == 0 {
        "its backups were never checked".to_owned()
    } else if unchecked_s > UNCHECKED_MAX_S {
        format!("its backups were not checked for {}", Seconds(unchecked_s))
    } else {
        return None;
    };
    Some(Problem::BackupFails { reason })
}

const UNSCHEDULED: &str = "none is scheduled";

#[cfg(test)]
mod tests {
    use super::*;
    use manager::operations::backup::Surplus;

    #[test]
    fn backup_that_is_old_unchecked_failed_damaged_or_from_the_future_is_a_problem() {
        let problems = |change: fn(&mut ScheduledDisk)| {
            let mut disk = ScheduledDisk { newest_s: now_s() - 3600, checked_s: now_s(), ..ScheduledDisk::default() };
            change(&mut disk);
            prove_record(&disk).findings().iter().filter(|finding| !finding.is_warning()).count()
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
}
