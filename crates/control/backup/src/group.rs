//! The backups of several disks from one instant.

use std::collections::BTreeSet;
use std::collections::hash_map::{Entry, HashMap};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::inventory::Inventory;
use crate::review::CheckRecord;
use crate::{Archive, BackupError, BackupId, Backups, DAY_S, Manifest, Objects};

/// What the manifests of a group have in common.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    pub id: Uuid,
    /// When the snapshots were taken, in seconds since 1970.
    pub taken_s: u64,
    /// The volumes that were to be backed up to this target.
    pub volumes: Vec<Uuid>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub in_other_targets: Vec<Uuid>,
}

impl Group {
    pub(crate) fn has_other_targets(&self) -> bool {
        !self.in_other_targets.is_empty()
    }

    /// Whether each volume of the group, in any target, has its backup among these.
    pub fn is_complete_with(&self, manifests: &[&Manifest]) -> bool {
        let is_member =
            |manifest: &Manifest| manifest.provenance.group.as_ref().is_some_and(|group| group.id == self.id);
        let has_backup =
            |volume: &Uuid| manifests.iter().any(|manifest| manifest.disk.volume == *volume && is_member(manifest));
        self.volumes.iter().chain(&self.in_other_targets).all(has_backup)
    }
}

/// Whether a target can restore all disks of a group. A better state is greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GroupState {
    /// A volume has no backup of the group, or none that is known, as it would be in another target.
    Lacking,
    /// Each volume has its backup, and a check has found one of them damaged. That may have been mended since.
    Damaged,
    Complete,
}

/// The backups of groups in one target. Each archive is read once, when a group first names it.
pub struct Groups<'a> {
    objects: &'a dyn Objects,
    archives: HashMap<Uuid, Members>,
    /// The backups that are known to be damaged, whatever the records of checks say.
    pub(crate) damaged: BTreeSet<BackupId>,
}

/// The backup of another volume in a backup's group.
pub(crate) struct Companion<'a> {
    pub archive: Archive<'a>,
    pub id: BackupId,
}

/// What one archive has of groups.
struct Members {
    by_group: HashMap<Uuid, Member>,
    /// The backups whose manifests are away, or cannot be read.
    unread: BTreeSet<BackupId>,
    /// True if the archive has lists, and no trace of their backups.
    is_hidden: bool,
}

/// The backup that one volume has of a group.
#[derive(Clone, Copy)]
struct Member {
    id: BackupId,
    is_damaged: bool,
    /// Whether a command has seen all backups of the group.
    was_complete: bool,
    is_protected: bool,
}

impl<'a> Groups<'a> {
    pub fn of(objects: &'a dyn Objects) -> Groups<'a> {
        Groups { objects, archives: HashMap::new(), damaged: BTreeSet::new() }
    }

    /// The backup that a volume has of a group.
    pub fn backup_of(&mut self, volume: Uuid, group: &Group) -> Result<Option<BackupId>, BackupError> {
        Ok(self.member(volume, group)?.map(|member| member.id))
    }

    /// The state of a group, as far as these of its `volumes` are concerned.
    pub(crate) fn state_of(
        &mut self,
        group: &Group,
        volumes: impl Iterator<Item = Uuid>,
    ) -> Result<GroupState, BackupError> {
        let mut state = GroupState::Complete;
        for volume in volumes {
            match self.member(volume, group)? {
                None => return Ok(GroupState::Lacking),
                Some(member) if group.has_other_targets() && !member.was_complete => return Ok(GroupState::Lacking),
                Some(member) if member.is_damaged || self.damaged.contains(&member.id) => state = GroupState::Damaged,
                Some(_) => {}
            }
        }
        Ok(state)
    }

    /// The other backups of a backup's group that this target shows.
    pub(crate) fn companions_of(&mut self, manifest: &Manifest) -> Result<Vec<Companion<'a>>, BackupError> {
        let Some(group) = &manifest.provenance.group else { return Ok(Vec::new()) };
        let mut companions = Vec::new();
        for &volume in group.volumes.iter().filter(|&&volume| volume != manifest.disk.volume) {
            let archive = Archive::new(self.objects, volume);
            companions.extend(self.backup_of(volume, group)?.map(|id| Companion { archive, id }));
        }
        Ok(companions)
    }

    /// Whether another backup of a backup's group is protected.
    pub(crate) fn is_protected(&mut self, manifest: &Manifest) -> Result<bool, BackupError> {
        self.keeps(manifest, &Backups::default())
    }

    /// Whether a backup among the `own` ones has to stay, whatever the rules say: another backup of its group is protected, or is
    /// out of sight for now.
    pub(crate) fn keeps(&mut self, manifest: &Manifest, own: &Backups) -> Result<bool, BackupError> {
        let Some(group) = &manifest.provenance.group else { return Ok(false) };
        for &volume in group.volumes.iter().filter(|&&volume| volume != manifest.disk.volume) {
            let members = self.members(volume)?;
            let id = manifest.id;
            match members.by_group.get(&group.id) {
                Some(member) if member.is_protected => return Ok(true),
                None if own.is_companion(id) || (own.was_group_complete(id) && members.may_hide(group)) => {
                    log::info!("backup {id} is kept while its group's backup of volume {volume} cannot be read");
                    return Ok(true);
                }
                _ => {}
            }
        }
        Ok(false)
    }

    /// The newest backup of a volume whose group is complete, or else the newest one whose group lacks no backup.
    pub fn best_of(&mut self, volume: Uuid) -> Result<Option<Manifest>, BackupError> {
        let archive = Archive::new(self.objects, volume);
        let mut damaged = None;
        for manifest in archive.usable_manifests(&archive.backups()?) {
            let manifest = manifest?;
            let Some(group) = &manifest.provenance.group else { continue };
            match self.state_of(group, group.volumes.iter().copied())? {
                GroupState::Complete => return Ok(Some(manifest)),
                GroupState::Damaged => damaged = damaged.or(Some(manifest)),
                GroupState::Lacking => {}
            }
        }
        Ok(damaged)
    }

    fn member(&mut self, volume: Uuid, group: &Group) -> Result<Option<Member>, BackupError> {
        Ok(self.members(volume)?.by_group.get(&group.id).copied())
    }

    fn members(&mut self, volume: Uuid) -> Result<&Members, BackupError> {
        Ok(match self.archives.entry(volume) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(Members::read(Archive::new(self.objects, volume))?),
        })
    }
}

impl Members {
    fn read(archive: Archive<'_>) -> Result<Members, BackupError> {
        let checked = CheckRecord::read(archive)?.map(|record| record.backups).unwrap_or_default();
        let backups = archive.backups()?;
        let mut unread = backups.finished.clone();
        let mut by_group = HashMap::new();
        for manifest in archive.usable_manifests(&backups) {
            let manifest = manifest?;
            let id = manifest.id;
            unread.remove(&id);
            let has_problem = checked.get(&id).is_some_and(|checked| checked.problem.is_some());
            let member = Member {
                id,
                is_damaged: has_problem || backups.has_lost_soundness(&manifest),
                was_complete: backups.was_group_complete(id),
                is_protected: backups.is_protected(id),
            };
            by_group.extend(manifest.provenance.group.map(|group| (group.id, member)));
        }
        let marked = backups.marks.iter().map(|mark| mark.backup).filter(|&id| backups.was_group_complete(id));
        unread.extend(marked.filter(|&id| !backups.finished.contains(&id) && !backups.is_marked_deleted(id)));
        let is_hidden = backups == Backups::default() && !Inventory::take(archive)?.lists.is_empty();
        Ok(Members { by_group, unread, is_hidden })
    }

    /// Whether a backup that is out of sight may belong to a group. The backups of a group begin within a day of its instant.
    fn may_hide(&self, group: &Group) -> bool {
        self.is_hidden || self.unread.iter().any(|id| id.begun_s().abs_diff(group.taken_s) < DAY_S)
    }
}
