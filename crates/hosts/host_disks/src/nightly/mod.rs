//! The disks of a nightly run, and what becomes of each.

pub mod group;
pub mod key;
pub mod need;
pub mod record;
mod vm;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use backup::{Target, TargetPlace};
use manager::installed::DiskFile;
use manager::operations::backup::{BackupKey, Schedule, ScheduledDisk, check_mounted};
use manager::settings::{self, Settings};
use manager::words::one_line;
use manager::{Handle, ManagerError, VolumeOptions, defaults};
use vm::Vm;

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
    vm: Vm,
}

/// The disks of one VM.
pub struct DiskGroup<'a> {
    pub disks: Vec<&'a mut NightlyDisk>,
    /// The volumes of its further disks, which cannot be used tonight.
    pub absent: Vec<Uuid>,
}

/// What the program knows about the settings of disks.
pub struct DiskReader {
    pub options: VolumeOptions,
    /// Fails if `sealblk serve` would refuse a file. Returns the error for an option that its command line may add.
    pub missing_partner: fn(&Path) -> Result<Option<ManagerError>, ManagerError>,
}

impl Disks {
    /// Reads the settings of all disks, and logs their mistakes. `earlier` is the outcome of the last run.
    pub fn read(files: &[PathBuf], defaults: &Settings, earlier: &[ScheduledDisk], reader: &DiskReader) -> Disks {
        let mut disks = Disks { scheduled: Vec::new(), unusable: Vec::new(), all_volumes: Some(BTreeSet::new()) };
        for file in files {
            let mut state = ScheduledDisk { has_failed: false, ..failed_state(earlier, file) };
            if let Err(error) = disks.add(file, defaults, &mut state, reader) {
                log_failure(&state.name, &error);
                disks.unusable.push(ScheduledDisk { has_failed: true, ..state });
                disks.all_volumes = None;
            }
        }
        disks
    }

    /// Adds one disk. `state` gets what is learned, also if a later step fails.
    fn add(
        &mut self,
        file: &Path,
        defaults: &Settings,
        state: &mut ScheduledDisk,
        reader: &DiskReader,
    ) -> Result<(), ManagerError> {
        let disk = DiskFile::read(file)?;
        let Some(mut schedule) = Schedule::of(&disk, defaults)? else {
            // A misspelt name may be that of the setting `backup`.
            if settings::value(&disk.settings, "backup").is_none() {
                (reader.missing_partner)(file)?;
            }
            if defaults.contains_key("backup-expire") {
                self.note_volume(handle_of(file, reader).and_then(|volume| volume.id()).ok());
            }
            return Ok(());
        };
        let target = schedule.target.to_string();
        match state.target.replace(target.clone()) {
            Some(earlier) if earlier == target => {}
            Some(_) => forget_figures(state),
            None => state.key = BackupKey::Untried,
        }
        let volume = handle_of(file, reader)?;
        let id = volume.id()?;
        self.note_volume(Some(id));
        if state.volume.replace(id) != Some(id) {
            forget_figures(state);
        }
        if let Err(error) = check_settings(&disk, defaults, reader) {
            log_reason(&state.name, format!("nothing is pruned: {error}"));
            state.has_failed = true;
            schedule.retention = None;
        }
        let vm = Vm::of(&volume);
        self.scheduled.push(NightlyDisk { volume, schedule, state: state.clone(), is_given_up: false, vm });
        Ok(())
    }

    fn note_volume(&mut self, id: Option<Uuid>) {
        match (&mut self.all_volumes, id) {
            (Some(volumes), Some(id)) => _ = volumes.insert(id),
            _ => self.all_volumes = None,
        }
    }

    /// The disks that are not given up, with those of one VM together. Labels each group for the next night.
    pub fn groups(&mut self) -> Vec<DiskGroup<'_>> {
        let mut absent: Vec<&mut ScheduledDisk> = self.unusable.iter_mut().collect();
        let mut groups: Vec<Vec<&mut NightlyDisk>> = Vec::new();
        for disk in &mut self.scheduled {
            if disk.is_given_up {
                absent.push(&mut disk.state);
                continue;
            }
            let is_its_group = |group: &mut Vec<&mut NightlyDisk>| group.iter().any(|member| member.belongs_to(disk));
            let mut joined: Vec<&mut NightlyDisk> = groups.extract_if(.., is_its_group).flatten().collect();
            joined.push(disk);
            groups.push(joined);
        }
        groups.into_iter().map(|disks| DiskGroup::label(disks, &mut absent)).collect()
    }

    pub fn states(&self) -> Vec<ScheduledDisk> {
        let mut states = self.unusable.clone();
        states.extend(self.scheduled.iter().map(|disk| disk.state.clone()));
        states.sort_by(|one, other| one.name.cmp(&other.name));
        states
    }
}

impl<'a> DiskGroup<'a> {
    /// Gives these disks a new label, and also the `absent` ones that had the label of any of them.
    fn label(mut disks: Vec<&'a mut NightlyDisk>, absent: &mut Vec<&mut ScheduledDisk>) -> DiskGroup<'a> {
        let was_member = |state: &mut &mut ScheduledDisk| {
            state.group.is_some() && disks.iter().any(|disk| disk.state.group == state.group)
        };
        let mut missed: Vec<&mut ScheduledDisk> = absent.extract_if(.., was_member).collect();
        let label = (disks.len() + missed.len() > 1).then(Uuid::new_v4);
        disks.iter_mut().for_each(|disk| disk.state.group = label);
        missed.iter_mut().for_each(|state| state.group = label);
        DiskGroup { disks, absent: missed.iter().filter_map(|state| state.volume).collect() }
    }
}

impl NightlyDisk {
    /// Whether two disks are of one VM. They stay so while nothing shows their VMs, as during the restart of a service.
    fn belongs_to(&self, other: &NightlyDisk) -> bool {
        let was_grouped = self.state.group.is_some() && self.state.group == other.state.group;
        self.schedule.is_grouped_with(&other.schedule) || self.vm.is(&other.vm).unwrap_or(was_grouped)
    }

    /// Logs a failure, and notes it for the metrics.
    pub fn fail(&mut self, error: ManagerError) {
        log_failure(&self.state.name, &error);
        self.state.has_failed = true;
    }

    /// As [`fail`](Self::fail), for a failure that is not the manager's.
    pub fn fail_because(&mut self, reason: impl Display) {
        log_reason(&self.state.name, reason);
        self.state.has_failed = true;
    }
}

/// Gives up all disks of a target that one of them finds unmounted. A new disk would not notice that by itself.
pub fn fail_at_unmounted_targets(disks: &mut [NightlyDisk]) {
    let mut unmounted = Vec::new();
    for disk in disks.iter() {
        if let TargetPlace::Directory(_) = disk.schedule.target
            && let Ok(target) = Target::open(&disk.schedule.target)
            && let Err(ManagerError::Unmounted { mount_point, evidence }) = check_mounted(&disk.volume, &target)
        {
            unmounted.push((disk.schedule.target.clone(), mount_point, evidence));
        }
    }
    for disk in disks {
        if let Some((_, mount_point, evidence)) = unmounted.iter().find(|(place, ..)| *place == disk.schedule.target) {
            disk.fail(ManagerError::Unmounted { mount_point: mount_point.clone(), evidence: evidence.clone() });
            disk.is_given_up = true;
        }
    }
}

/// The state of a disk for which this run has done nothing.
pub fn failed_state(earlier: &[ScheduledDisk], file: &Path) -> ScheduledDisk {
    let name = file.file_stem().unwrap_or_default().display().to_string();
    let disks = file.parent().unwrap_or(file);
    match earlier.iter().find(|disk| disk.name == name && !record::is_outdated(disk, disks)) {
        Some(known) => ScheduledDisk { has_failed: true, mended_pieces: 0, ..known.clone() },
        None => ScheduledDisk { name, has_failed: true, ..ScheduledDisk::default() },
    }
}

/// Forgets what was learned of another volume, or in another target.
fn forget_figures(state: &mut ScheduledDisk) {
    let ScheduledDisk { name, volume, target, group, .. } = std::mem::take(state);
    *state = ScheduledDisk { name, volume, target, group, ..ScheduledDisk::default() };
}

fn handle_of(file: &Path, reader: &DiskReader) -> Result<Handle, ManagerError> {
    Handle::of_disk(DiskFile::read_absolute(file)?, reader.options.clone())
}

/// Fails for any mistake because of which the disk's rules may not be those that the user has meant.
fn check_settings(disk: &DiskFile, defaults: &Settings, reader: &DiskReader) -> Result<(), ManagerError> {
    if let Some(doubt) = (reader.missing_partner)(&disk.file)? {
        log::warn!("{doubt}, unless the command line of its service has that");
    }
    if disk.settings.contains_key("backup-keep") {
        return Schedule::check_rules(&disk.file, &disk.settings);
    }
    check_default_rules(defaults)
}

/// Fails if the defaults have rules by which nothing is pruned.
fn check_default_rules(defaults: &Settings) -> Result<(), ManagerError> {
    match defaults::file() {
        Some(file) => Schedule::check_rules(&file, defaults),
        None => Ok(()),
    }
}

fn log_failure(disk: &str, error: &ManagerError) {
    match error {
        ManagerError::NotBackedUp { .. } => log::error!("{}", one_line(&error.to_string())),
        _ => log_reason(disk, error),
    }
}

fn log_reason(disk: &str, reason: impl Display) {
    log::error!("{}", one_line(&format!("{disk}: {reason}")));
}
