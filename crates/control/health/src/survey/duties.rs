//! Observes a host's duties, for `sealblk status` and for the file in which `sealblk upkeep` leaves them for
//! `sealblk metrics`.
//!
//! The exporter cannot look itself, as it sees neither systemd nor the host's defaults.

use std::io;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::Survey;
use crate::limits::BACKUP_AGE_MAX_S;
use crate::metrics::{Duties, Duty, UnitState, UnreachedDisk};
use admin::snapshots::now_s;
use disk_format::{StateFile, StateKind};
use host_disks::systemd::property_command;
use host_disks::{Root, Service, Systemctl, Systemd};
use manager::defaults;
use manager::installed::DiskFile;
use manager::operations::backup::{Schedule, ScheduledDisk};
use process::wait::Wait;
use site_setup::SiteFiles;

/// Reads the duties in a folder, unless upkeep has stopped renewing them.
pub fn read(dir: &Path) -> Option<Duties> {
    let duties: Duties = file_in(dir).read()?;
    (now_s().abs_diff(duties.time_s) <= FILE_AGE_MAX_S).then_some(duties)
}

/// The commands by which the units are asked for.
pub fn commands() -> Vec<Command> {
    let units = [Duty::EtcdMembers, Duty::NightlyBackups].map(|duty| duty.unit());
    units.iter().flat_map(|unit| [ACTIVE_STATE, LOAD_STATE].map(|name| property_command(unit, name))).collect()
}

/// How often upkeep renews the file.
pub const INTERVAL: Wait = Wait { real: Duration::from_secs(30), short: Duration::from_secs(1) };

/// Renews the file.
pub fn renew(survey: &Survey, dir: &Path) -> io::Result<()> {
    let duties = observe(survey, &survey.recorded_backups(), &survey.disk_files());
    if duties.units.is_empty() && duties.unreached.is_empty() {
        return file_in(dir).remove();
    }
    file_in(dir).write(&duties)
}

/// Compares the disks' settings with the record of the last nightly run, and asks systemd for the units.
pub fn observe(survey: &Survey, recorded: &[ScheduledDisk], files: &[DiskFile]) -> Duties {
    let unreached = unreached_disks(recorded, files);
    let has_backups =
        recorded.iter().any(|disk| files.iter().any(|file| file.name == disk.name)) || !unreached.is_empty();
    let units = if survey.is_of_package() { needed_units(has_backups) } else { Vec::new() };
    Duties { time_s: now_s(), units, unreached }
}

fn unreached_disks(recorded: &[ScheduledDisk], files: &[DiskFile]) -> Vec<UnreachedDisk> {
    // Defaults that cannot be read are a problem of their own.
    let defaults = defaults::of_host().unwrap_or_default();
    let mut unreached = Vec::new();
    for file in files {
        let is_recorded = recorded.iter().any(|disk| disk.name == file.name);
        if !is_recorded && matches!(Schedule::of(file, &defaults), Ok(Some(_))) {
            unreached.push(UnreachedDisk {
                name: file.name.clone(),
                volume: file.replicated_id(),
                is_overdue: age_of_schedule_s(file) > BACKUP_AGE_MAX_S,
            });
        }
    }
    unreached
}

/// The time since the last change of the file that gives a disk its backups.
pub fn age_of_schedule_s(disk: &DiskFile) -> u64 {
    let mut files = vec![disk.file.clone()];
    if !disk.settings.contains_key("backup") {
        files.extend(defaults::file());
    }
    let changed = files.iter().filter_map(|file| file.metadata().ok()?.modified().ok()).max();
    changed.and_then(|time| SystemTime::now().duration_since(time).ok()).map_or(0, |age| age.as_secs())
}

/// The units that this host needs. A masked unit is off on purpose, and is left out.
fn needed_units(has_backups: bool) -> Vec<UnitState> {
    let systemd = Arc::new(Systemctl);
    if systemd.check_running().is_err() {
        return Vec::new();
    }
    let mut duties = Vec::new();
    if SiteFiles::new(&Root::new("/")).record().exists() {
        duties.push(Duty::EtcdMembers);
    }
    if has_backups {
        duties.push(Duty::NightlyBackups);
    }
    let mut units = Vec::new();
    for duty in duties {
        let service = Service::of_unit(systemd.clone(), duty.unit().to_owned());
        let is_running = service.property(ACTIVE_STATE).ok().map(|state| state != "inactive" && state != "failed");
        if is_running == Some(false) && service.property(LOAD_STATE).is_ok_and(|state| state != "loaded") {
            continue;
        }
        units.push(UnitState { duty, is_running });
    }
    units
}

fn file_in(dir: &Path) -> StateFile<Duties> {
    StateFile::new(dir.join(FILE), StateKind::Report)
}

const FILE: &str = ".duties";
const ACTIVE_STATE: &str = "ActiveState";
const LOAD_STATE: &str = "LoadState";
const FILE_AGE_MAX_S: u64 = 120;

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use super::*;

    #[test]
    fn disk_that_no_run_has_reached_is_overdue_after_a_night() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("vm-1.yaml");
        fs::write(&path, "dir: /srv/vm-1\nbackup: /mnt/backups\n").unwrap();
        let files = [DiskFile::read(&path).unwrap()];
        assert!(!unreached_disks(&[], &files)[0].is_overdue);
        let earlier = SystemTime::now() - Duration::from_secs(2 * BACKUP_AGE_MAX_S);
        File::open(&path).unwrap().set_modified(earlier).unwrap();
        assert!(unreached_disks(&[], &files)[0].is_overdue);
        let recorded = ScheduledDisk { name: "vm-1".to_owned(), ..ScheduledDisk::default() };
        assert!(unreached_disks(&[recorded], &files).is_empty());
    }
}
