//! Keeps the record of the nightly run true while other commands change disks and targets.
//!
//! A run takes hours, so no command waits for it. The run takes their changes over when it [stores](store) its outcome.

use std::io;
use std::path::Path;

use uuid::Uuid;

use crate::error::not_changed;
use crate::files::is_taken;
use crate::{DiskError, Root};
use backup::Target;
use manager::defaults;
use manager::installed::{self, DiskFile};
use manager::operations::backup::{BackupKey, Schedule, ScheduledDisk, is_place_of};
use model::DiskName;

/// Stores the outcome of a run in `dir`. The run has begun with the record `earlier`, and the settings in `disks`.
pub fn store(dir: &Path, disks: &Path, earlier: &[ScheduledDisk], outcome: &[ScheduledDisk]) -> io::Result<()> {
    if outcome.is_empty() && earlier.is_empty() {
        return Ok(());
    }
    ScheduledDisk::change_all(dir, |record| {
        let meanwhile = std::mem::replace(record, outcome.to_vec());
        for state in record.iter_mut() {
            take_over_news(state, earlier, &meanwhile);
        }
        follow(record, disks, |_| true);
    })
}

/// Keeps what other commands have found out during a run.
fn take_over_news(state: &mut ScheduledDisk, earlier: &[ScheduledDisk], meanwhile: &[ScheduledDisk]) {
    let Some(before) = earlier.iter().find(|other| other.name == state.name) else { return };
    let Some(now) = meanwhile.iter().find(|other| other.volume == state.volume && other.target == state.target) else {
        return;
    };
    if now.key != before.key {
        state.key = now.key;
    }
    if now.damaged > before.damaged {
        state.damaged = state.damaged.max(now.damaged);
    }
}

/// Corrects the entry of a disk that is gone, renamed, or has another volume. A full drive must not fail the caller.
pub(crate) fn follow_settings(root: &Root, name: &DiskName) {
    let is_meant = |state: &ScheduledDisk| state.name == name.as_str();
    let dir = root.volumes();
    if ScheduledDisk::read_all(&dir).iter().any(is_meant)
        && let Err(error) = ScheduledDisk::change_all(&dir, |record| follow(record, &root.disks(), is_meant))
    {
        log::warn!("the metrics show the earlier backups of {name} until the next nightly run: {error}");
    }
}

/// Gives entries the name of the disk that has their volume now, or removes them.
fn follow(record: &mut Vec<ScheduledDisk>, disks: &Path, is_meant: impl Fn(&ScheduledDisk) -> bool) {
    let outdated: Vec<_> = record.extract_if(.., |state| is_meant(state) && is_outdated(state, disks)).collect();
    for state in outdated {
        if let Some(name) = state.volume.and_then(|volume| name_of_writer(volume, disks)) {
            record.retain(|other| other.name != name || other.volume == state.volume);
            if record.iter().all(|other| other.name != name) {
                record.push(ScheduledDisk { name, ..state });
            }
        } else if state.has_failed && is_taken(&disks.join(format!("{}.yaml", state.name))) {
            // A new key mends no target.
            record.push(ScheduledDisk {
                name: state.name,
                target: state.target,
                has_failed: true,
                ..ScheduledDisk::default()
            });
        }
    }
    record.sort_by(|one, other| one.name.cmp(&other.name));
}

/// Whether an entry's disk is seen to be gone, or to have another volume.
pub(super) fn is_outdated(state: &ScheduledDisk, disks: &Path) -> bool {
    let file = disks.join(format!("{}.yaml", state.name));
    let present = DiskFile::read_absolute(&file).ok().and_then(|disk| volume_of(&disk));
    !is_taken(&file) || (present.is_some() && state.volume.is_some() && present != state.volume)
}

fn name_of_writer(volume: Uuid, disks: &Path) -> Option<String> {
    let files = installed::disk_files(disks).ok()?;
    let mut all = files.iter().filter_map(|file| DiskFile::read(file).ok());
    all.find(|disk| !disk.is_read_only && volume_of(disk) == Some(volume)).map(|disk| disk.name)
}

/// The volume of a disk, if it can be told without asking another host.
fn volume_of(disk: &DiskFile) -> Option<Uuid> {
    match &disk.dir {
        Some(dir) => disk_format::read_superblock(dir).ok().map(|superblock| superblock.id),
        None => disk.id,
    }
}

/// The entries of the record that hold for one target.
pub(crate) struct EntriesOfTarget<'a> {
    root: &'a Root,
    entries: Vec<ScheduledDisk>,
}

impl<'a> EntriesOfTarget<'a> {
    /// Finds the entries. One of release 0.9.0 names no target, and holds for that of its disk's schedule.
    pub fn find(root: &'a Root, target: &Target) -> EntriesOfTarget<'a> {
        let mut entries = ScheduledDisk::read_all(&root.volumes());
        for state in entries.iter_mut().filter(|state| state.target.is_none()) {
            state.target = scheduled_target(root, &state.name);
        }
        entries.retain(|state| state.target.as_deref().is_some_and(|place| is_place_of(place, target)));
        EntriesOfTarget { root, entries }
    }

    pub fn volumes(&self) -> impl Iterator<Item = Uuid> {
        self.entries.iter().filter_map(|state| state.volume)
    }

    /// The time of a volume's newest checked backup. 0 if none is known.
    pub fn newest_s(&self, volume: Uuid) -> u64 {
        self.entries.iter().find(|state| state.volume == Some(volume)).map_or(0, |state| state.newest_s)
    }

    /// What is known of the wrapped key beside a volume's backups.
    pub fn key(&self, volume: Uuid) -> Option<BackupKey> {
        self.entries.iter().find(|state| state.volume == Some(volume)).map(|state| state.key)
    }

    pub fn has(&self, volume: Uuid) -> bool {
        self.entries.iter().any(|state| state.volume == Some(volume))
    }

    /// Changes each entry, unless a run has given it another volume or target meanwhile.
    pub fn change(&self, mut edit: impl FnMut(Uuid, &mut ScheduledDisk)) -> Result<(), DiskError> {
        if self.entries.is_empty() {
            return Ok(());
        }
        let edit_all = |record: &mut Vec<ScheduledDisk>| {
            for state in record {
                let is_same = |found: &ScheduledDisk| {
                    found.volume == state.volume && (state.target.is_none() || found.target == state.target)
                };
                if let Some(volume) = state.volume
                    && self.entries.iter().any(is_same)
                {
                    edit(volume, state);
                }
            }
        };
        let dir = self.root.volumes();
        ScheduledDisk::change_all(&dir, edit_all).map_err(not_changed(&dir))
    }
}

fn scheduled_target(root: &Root, name: &str) -> Option<String> {
    let disk = DiskFile::read(&root.disks().join(format!("{name}.yaml"))).ok()?;
    let defaults = defaults::read(&root.defaults()).unwrap_or_default();
    let schedule = Schedule::of(&disk, &defaults).ok()??;
    Some(schedule.target.to_string())
}
