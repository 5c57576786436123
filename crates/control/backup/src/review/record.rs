//! The record of an archive's last check. It is stored in the target, so that any host can list it and go on with it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Check, Verdict};
use crate::archive::CHECKS;
use crate::blob::BlobName;
use crate::inventory::{SLICES, slice_of};
use crate::{Archive, BackupError, BackupId, DAY_S};

/// What the checks of an archive have read and found. Times are in seconds since 1970.
#[derive(Serialize, Deserialize)]
pub struct CheckRecord {
    /// When the last check began.
    pub checked_s: u64,
    /// When the first check began.
    first_s: u64,
    /// For each slice of the blobs, its last reading.
    slices: Vec<Option<SliceReading>>,
    /// The backups that the last check has seen.
    pub backups: BTreeMap<BackupId, Checked>,
}

/// What the last check has found for one backup.
#[derive(Clone, Serialize, Deserialize)]
pub struct Checked {
    /// See [`Verdict::read_s`].
    pub read_s: Option<u64>,
    /// Why the backup cannot be restored. `None` for a whole backup.
    pub problem: Option<String>,
}

impl Checked {
    /// Whether an earlier release has failed at the backup's format, and so has checked nothing.
    fn is_void(&self) -> bool {
        self.problem.as_ref().is_some_and(|problem| problem.ends_with("format version 3: upgrade sealblk on this host"))
    }
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct SliceReading {
    read_s: u64,
    /// The newest backup at that time. The blobs of later backups were not read.
    newest: BackupId,
}

/// For each slice of the blobs, whether it is read.
pub type Slices = [bool; SLICES];

impl CheckRecord {
    /// A record that stands for a check one day ago, which has read nothing.
    pub(super) fn new(now_s: u64) -> CheckRecord {
        let checked_s = now_s.saturating_sub(DAY_S);
        CheckRecord { checked_s, first_s: now_s, slices: vec![None; SLICES], backups: BTreeMap::new() }
    }

    /// Reads the newest record that can be used. `None` if there is none.
    pub fn read(archive: Archive<'_>) -> Result<Option<CheckRecord>, BackupError> {
        for id in stored_ids(archive)?.into_iter().rev() {
            let name = name_of(archive, id);
            match archive.objects.get(&name, BYTES_MAX).and_then(|stored| Self::decode(&name, &stored.to_bytes()?)) {
                Ok(record) => return Ok(Some(record)),
                Err(error) if error.is_of_one_object() => log::debug!("{error}"),
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Parses the stored record `object`.
    pub(crate) fn decode(object: &str, stored: &[u8]) -> Result<CheckRecord, BackupError> {
        let mut record: CheckRecord =
            serde_json::from_slice(stored).map_err(|error| BackupError::damaged(object, error))?;
        if record.slices.len() != SLICES {
            return Err(BackupError::damaged(object, "it has another number of slices"));
        }
        record.backups.retain(|_, checked| !checked.is_void());
        Ok(record)
    }

    /// Stores the record with these verdicts, and deletes the earlier records.
    pub(super) fn store(mut self, archive: Archive<'_>, verdicts: &[Verdict], now_s: u64) -> Result<(), BackupError> {
        self.backups.clear();
        for verdict in verdicts {
            let problem = verdict.problem.as_ref().map(BackupError::to_string);
            self.backups.insert(verdict.id, Checked { read_s: verdict.read_s, problem });
        }
        let earlier = stored_ids(archive)?;
        let id = BackupId::after(earlier.last().copied(), now_s)?;
        let content = serde_json::to_vec(&self).expect("a record of strings and numbers");
        archive.objects.put(&name_of(archive, id), &content.into())?;
        for id in earlier {
            // Credentials that may only add objects are enough for a check.
            if let Err(error) = archive.objects.delete(&name_of(archive, id)) {
                log::debug!("{error}");
                break;
            }
        }
        Ok(())
    }

    /// Deletes all records of an archive.
    pub(super) fn delete_all(archive: Archive<'_>) -> Result<(), BackupError> {
        stored_ids(archive)?.into_iter().try_for_each(|id| archive.objects.delete(&name_of(archive, id)))
    }

    /// Chooses the slices that a check reads now, and notes them as read.
    pub(crate) fn take_turn(&mut self, check: Check, finished: &BTreeSet<BackupId>, now_s: u64) -> Slices {
        self.forget_future(now_s);
        let mut due = [false; SLICES];
        // After a backup with a wrong date was deleted, new backups have smaller ids than those that were read.
        if let Some(&new) = finished.iter().rev().take_while(|id| !self.backups.contains_key(id)).last() {
            for reading in &mut self.slices {
                reading.take_if(|reading| reading.newest >= new);
            }
        }
        if let Some(&newest) = finished.last() {
            match check {
                Check::Unrecorded | Check::Presence => {}
                Check::InTurns { period_s } => due = self.due_slices(period_s.max(1), now_s),
                Check::Everything => due = [true; SLICES],
            }
            for slice in (0..SLICES).filter(|&slice| due[slice]) {
                self.slices[slice] = Some(SliceReading { read_s: now_s, newest });
            }
        }
        self.checked_s = now_s;
        due
    }

    /// Since when a blob has been read. `None` if it never was.
    pub(super) fn read_s(&self, blob: BlobName) -> Option<u64> {
        let reading = self.slices[slice_of(blob.digest)]?;
        (blob.owner <= reading.newest).then_some(reading.read_s)
    }

    /// Takes the times of a clock that was ahead for those of yesterday, so that they put no reading off.
    fn forget_future(&mut self, now_s: u64) {
        let readings = self.slices.iter_mut().flatten().map(|reading| &mut reading.read_s);
        for time_s in readings.chain([&mut self.checked_s, &mut self.first_s]) {
            if *time_s > now_s {
                *time_s = now_s.saturating_sub(DAY_S);
            }
        }
    }

    /// The share of the slices that falls to the time since the last check, and the slices that cannot wait.
    fn due_slices(&self, period_s: u64, now_s: u64) -> Slices {
        let pause_s = (now_s - self.checked_s).clamp(1, period_s);
        let share = (SLICES as u64 * pause_s).div_ceil(period_s) as usize;
        let last_read_s = |slice: usize| self.slices[slice].map(|reading| reading.read_s);
        let mut oldest_first: Vec<usize> = (0..SLICES).collect();
        oldest_first.sort_by_key(|&slice| last_read_s(slice));
        let mut due = [false; SLICES];
        for (rank, slice) in oldest_first.into_iter().enumerate() {
            let age_s = now_s - last_read_s(slice).unwrap_or(self.first_s);
            due[slice] = rank < share || age_s + pause_s.min(DAY_S) > period_s;
        }
        due
    }
}

fn stored_ids(archive: Archive<'_>) -> Result<BTreeSet<BackupId>, BackupError> {
    let directory = archive.directory(CHECKS);
    let mut ids = BTreeSet::new();
    archive.objects.list(&directory, &mut |listed| {
        ids.extend(listed.name.strip_prefix(&directory).and_then(|file| file.parse::<BackupId>().ok()));
        Ok(())
    })?;
    Ok(ids)
}

fn name_of(archive: Archive<'_>, id: BackupId) -> String {
    format!("{}{id}", archive.directory(CHECKS))
}

const BYTES_MAX: u64 = 16 << 20;
