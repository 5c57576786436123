//! The disks of a nightly run, and what becomes of each.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use crate::cli::config_check::{check_disk_file, missing_partner};
use crate::cli::{CliError, disk_args, one_line};
use manager::installed::DiskFile;
use manager::operations::backup::{Schedule, ScheduledDisk};
use manager::settings::{self, Settings};
use manager::{Handle, ManagerError};

/// The disks of this host.
pub struct Disks {
    pub scheduled: Vec<NightlyDisk>,
    /// The disks that may be meant to have backups, and whose settings or volumes cannot be used.
    unusable: Vec<ScheduledDisk>,
    /// The volumes of all disks, with a schedule or not. `None` if one of them is not known.
    pub all_volumes: Option<BTreeSet<Uuid>>,
}

/// A disk that has a schedule.
pub struct NightlyDisk {
    pub volume: Handle,
    /// It has no retention if the settings have a mistake.
    pub schedule: Schedule,
    /// What the run has learned so far.
    pub state: ScheduledDisk,
    /// True if the run does nothing more for this disk.
    pub is_given_up: bool,
}

impl Disks {
    /// Reads the settings of all disks, and logs their mistakes. `earlier` is the outcome of the last run.
    pub fn read(files: &[PathBuf], defaults: &Settings, earlier: &[ScheduledDisk]) -> Disks {
        let mut disks = Disks { scheduled: Vec::new(), unusable: Vec::new(), all_volumes: Some(BTreeSet::new()) };
        for file in files {
            let mut state = ScheduledDisk { has_failed: false, ..failed_state(earlier, file) };
            if let Err(error) = disks.add(file, defaults, &mut state) {
                log_failure(&state.name, &error);
                disks.unusable.push(ScheduledDisk { has_failed: true, ..state });
                disks.all_volumes = None;
            }
        }
        disks
    }

    /// Adds one disk. `state` gets what is learned, also if a later step fails.
    fn add(&mut self, file: &Path, defaults: &Settings, state: &mut ScheduledDisk) -> Result<(), CliError> {
        let disk = DiskFile::read(file)?;
        let Some(mut schedule) = Schedule::of(&disk, defaults)? else {
            // A misspelt name may be that of the setting `backup`.
            if settings::value(&disk.settings, "backup").is_none() {
                check_disk_file(file)?;
            }
            if defaults.contains_key("backup-expire") {
                self.note_volume(handle_of(file).and_then(|volume| volume.id()).ok());
            }
            return Ok(());
        };
        let volume = handle_of(file)?;
        let id = volume.id()?;
        self.note_volume(Some(id));
        if state.volume.replace(id) != Some(id) {
            state.newest_s = 0;
            state.checked_s = 0;
            state.damaged = 0;
        }
        if let Err(error) = check_settings(&disk, defaults) {
            log_failure(&state.name, &CliError::Backups(format!("nothing is pruned: {error}")));
            state.has_failed = true;
            schedule.retention = None;
        }
        self.scheduled.push(NightlyDisk { volume, schedule, state: state.clone(), is_given_up: false });
        Ok(())
    }

    fn note_volume(&mut self, id: Option<Uuid>) {
        match (&mut self.all_volumes, id) {
            (Some(volumes), Some(id)) => _ = volumes.insert(id),
            _ => self.all_volumes = None,
        }
    }

    /// The disks that are not given up, with those of one VM together.
    pub fn groups(&mut self) -> Vec<Vec<&mut NightlyDisk>> {
        let mut groups: Vec<Vec<&mut NightlyDisk>> = Vec::new();
        for disk in self.scheduled.iter_mut().filter(|disk| !disk.is_given_up) {
            let is_its_group = |group: &mut Vec<&mut NightlyDisk>| {
                group.iter().any(|member| member.schedule.is_grouped_with(&disk.schedule))
            };
            let mut joined: Vec<&mut NightlyDisk> = groups.extract_if(.., is_its_group).flatten().collect();
            joined.push(disk);
            groups.push(joined);
        }
        groups
    }

    pub fn states(&self) -> Vec<ScheduledDisk> {
        let mut states = self.unusable.clone();
        states.extend(self.scheduled.iter().map(|disk| disk.state.clone()));
        states.sort_by(|one, other| one.name.cmp(&other.name));
        states
    }
}

impl NightlyDisk {
    /// Logs a failure, and notes it for the metrics.
    pub fn fail(&mut self, error: CliError) {
        log_failure(&self.state.name, &error);
        self.state.has_failed = true;
    }
}

/// The state of a disk for which this run has done nothing.
pub fn failed_state(earlier: &[ScheduledDisk], file: &Path) -> ScheduledDisk {
    let name = file.file_stem().unwrap_or_default().display().to_string();
    match earlier.iter().find(|disk| disk.name == name) {
        Some(known) => ScheduledDisk { has_failed: true, mended_pieces: 0, ..known.clone() },
        None => ScheduledDisk { name, has_failed: true, ..ScheduledDisk::default() },
    }
}

fn handle_of(file: &Path) -> Result<Handle, ManagerError> {
    Handle::of_disk(DiskFile::read_absolute(file)?, disk_args::options())
}

/// Fails for any mistake because of which the disk's rules may not be those that the user has meant.
fn check_settings(disk: &DiskFile, defaults: &Settings) -> Result<(), CliError> {
    if let Some(doubt) = missing_partner(&disk.file)? {
        log::warn!("{doubt}, unless the command line of its service has that");
    }
    if disk.settings.contains_key("backup-keep") {
        return Ok(Schedule::check_rules(&disk.file, &disk.settings)?);
    }
    Ok(super::check_default_rules(defaults)?)
}

fn log_failure(disk: &str, error: &CliError) {
    let text = match error {
        CliError::Manager(ManagerError::NotBackedUp { .. }) => error.to_string(),
        _ => format!("{disk}: {error}"),
    };
    log::error!("{}", one_line(&text));
}
