//! Finds out whether the backups of an archive are whole.

use std::collections::{BTreeSet, HashMap};
use std::iter;

use uuid::Uuid;

use super::{CheckRecord, KnownList};
use crate::archive::WRONG_DIGEST;
use crate::blob::BlobName;
use crate::group::GroupState;
use crate::inventory::{Condition, Inventory};
use crate::part::Part;
use crate::{Archive, BackupError, BackupId, Backups, BlobList, Groups, Manifest};

/// What a review has found out about one backup.
pub struct Verdict {
    pub id: BackupId,
    /// `None` if the manifest cannot be used.
    pub manifest: Option<Manifest>,
    /// Why the backup cannot be restored. `None` for a whole backup.
    pub problem: Option<BackupError>,
    /// All blobs have been read back since this time, in seconds since 1970. `None` if some never were.
    pub read_s: Option<u64>,
}

/// A verdict, and the list from which it comes.
pub struct Judged {
    pub verdict: Verdict,
    /// `None` if the manifest or the list cannot be used.
    pub list: Option<BlobList>,
    /// What the other volumes of the backup's group have. `None` for a backup without a group.
    pub group: Option<GroupState>,
    /// See [`Groups::keeps`].
    pub is_kept_by_group: bool,
}

/// The blobs of an archive, and which of them the backups that stay need.
pub struct Survey<'a> {
    pub archive: Archive<'a>,
    pub inventory: Inventory,
    /// The backups whose blobs are counted in the inventory.
    pub counted: BTreeSet<BackupId>,
    /// The backups that a sweep has found [unowned](super::sweep).
    pub unowned: BTreeSet<BackupId>,
    /// For some blobs that were not listed, whether the target has given them nonetheless.
    unlisted: HashMap<BlobName, bool>,
    known_list: Option<KnownList>,
    pub groups: Groups<'a>,
    /// The other volumes whose archives have failed. They are not asked again for each group.
    unreadable: BTreeSet<Uuid>,
}

impl<'a> Survey<'a> {
    pub fn begin(archive: Archive<'a>, known_list: Option<KnownList>) -> Result<Survey<'a>, BackupError> {
        let inventory = Inventory::take(archive)?;
        Ok(Survey {
            archive,
            inventory,
            counted: BTreeSet::new(),
            unowned: BTreeSet::new(),
            unlisted: HashMap::new(),
            known_list,
            groups: Groups::of(archive.objects),
            unreadable: BTreeSet::new(),
        })
    }

    /// Checks one backup. Returns `None` if it has been deleted.
    pub fn judge(
        &mut self,
        id: BackupId,
        backups: &Backups,
        record: &CheckRecord,
    ) -> Result<Option<Judged>, BackupError> {
        let mut verdict = Verdict { id, manifest: None, problem: None, read_s: None };
        let opened = self.archive.manifest(id).and_then(|manifest| self.list(verdict.manifest.insert(manifest)));
        let list = match opened {
            Ok(list) => list,
            Err(BackupError::Missing { .. }) if verdict.manifest.is_none() => return Ok(None),
            Err(error) if error.is_of_one_object() => {
                verdict.problem = Some(error);
                return Ok(Some(self.with_group(verdict, None, backups)));
            }
            Err(error) => return Err(error),
        };
        let mut lost = 0;
        let mut example = None;
        verdict.read_s = Some(record.checked_s);
        for part in list.parts() {
            let part = part?;
            for entry in part.entries() {
                verdict.read_s = verdict.read_s.min(record.read_s(entry.name));
            }
            for problem in self.problems_of(&part)? {
                lost += 1;
                // One lasting damage says more than a failure that may pass.
                if example.as_ref().is_none_or(|example: &BackupError| !example.is_damage()) {
                    example = Some(problem);
                }
            }
        }
        verdict.problem = example.map(|example| BackupError::Incomplete { pieces: lost, example: Box::new(example) });
        Ok(Some(self.with_group(verdict, Some(list), backups)))
    }

    fn with_group(&mut self, verdict: Verdict, list: Option<BlobList>, backups: &Backups) -> Judged {
        let group = self.state_of_others(&verdict);
        let is_kept_by_group = verdict.manifest.as_ref().is_some_and(|manifest| self.group_keeps(manifest, backups));
        Judged { verdict, list, group, is_kept_by_group }
    }

    /// An archive that cannot be read may have a backup of each group that has been complete.
    fn group_keeps(&mut self, manifest: &Manifest, backups: &Backups) -> bool {
        let mut volumes = manifest.provenance.group.iter().flat_map(|group| &group.volumes);
        if volumes.any(|volume| self.unreadable.contains(volume)) {
            return backups.was_group_complete(manifest.id) || backups.is_companion(manifest.id);
        }
        self.groups.keeps(manifest, backups).unwrap_or(true)
    }

    /// An archive that cannot be read counts as empty, and is an error of its own review.
    fn state_of_others(&mut self, verdict: &Verdict) -> Option<GroupState> {
        let group = verdict.manifest.as_ref()?.provenance.group.as_ref()?;
        let mut state = GroupState::Complete;
        // With other targets, the mark on this very backup has to say that the group was complete.
        let counts = |volume: &&Uuid| **volume != self.archive.volume || group.has_other_targets();
        let volumes: Vec<Uuid> = group.volumes.iter().filter(counts).copied().collect();
        for volume in volumes {
            if self.unreadable.contains(&volume) {
                state = GroupState::Lacking;
                continue;
            }
            state = state.min(self.groups.state_of(group, iter::once(volume)).unwrap_or_else(|_| {
                self.unreadable.insert(volume);
                GroupState::Lacking
            }));
        }
        Some(state)
    }

    /// Notes that the blobs of a backup are needed.
    pub fn count(&mut self, judged: &Judged) -> Result<(), BackupError> {
        match &judged.list {
            Some(list) => self.count_list(judged.verdict.id, list),
            None => Ok(()),
        }
    }

    pub fn count_list(&mut self, id: BackupId, list: &BlobList) -> Result<(), BackupError> {
        for blob in list.blobs() {
            self.inventory.count(blob?);
        }
        self.counted.insert(id);
        Ok(())
    }

    fn list(&mut self, manifest: &Manifest) -> Result<BlobList, BackupError> {
        let is_still_listed = self.inventory.lists.contains(&manifest.id);
        match self.known_list.take_if(|known| known.backup == manifest.id && is_still_listed) {
            Some(known) => Ok(known.list),
            None => self.archive.list(manifest),
        }
    }

    /// What keeps a part from being restored. One twin of its map is enough.
    fn problems_of(&mut self, part: &Part) -> Result<Vec<BackupError>, BackupError> {
        let mut problems = Vec::new();
        for map in &part.maps {
            problems.extend(self.problem_of(map.name)?);
        }
        if let [problem] = &problems[..] {
            log::warn!("{problem}, but its twin is whole");
            problems.clear();
        }
        for source in &part.sources {
            problems.extend(self.problem_of(source.name)?);
        }
        Ok(problems)
    }

    fn problem_of(&mut self, blob: BlobName) -> Result<Option<BackupError>, BackupError> {
        let condition = self.inventory.condition(blob);
        if condition == Some(Condition::Good) || (condition.is_none() && self.is_whole_though_unlisted(blob)?) {
            return Ok(None);
        }
        let object = self.archive.blob_name(blob);
        Ok(Some(match condition {
            None => BackupError::Missing { object },
            Some(Condition::Unreadable) => BackupError::Unreadable { object, source: "the target fails at it".into() },
            Some(_) => BackupError::damaged(&object, WRONG_DIGEST),
        }))
    }

    /// Asks for a blob that the list of the target has left out. After many such blobs, the list is believed.
    fn is_whole_though_unlisted(&mut self, blob: BlobName) -> Result<bool, BackupError> {
        if let Some(&is_whole) = self.unlisted.get(&blob) {
            return Ok(is_whole);
        }
        if self.unlisted.len() >= UNLISTED_MAX {
            return Ok(false);
        }
        let is_whole = match self.archive.blob(blob) {
            Ok(_) => true,
            Err(error) if error.is_of_one_object() => false,
            Err(error) => return Err(error),
        };
        self.unlisted.insert(blob, is_whole);
        Ok(is_whole)
    }
}

/// One page of a list of S3.
const UNLISTED_MAX: usize = 1000;
