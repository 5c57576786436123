//! The backups of several disks from one instant.

use std::collections::BTreeSet;
use std::collections::hash_map::{Entry, HashMap};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::review::CheckRecord;
use crate::{Archive, BackupError, BackupId, Manifest, Objects};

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
    /// For each volume, its backups by the ids of their groups.
    archives: HashMap<Uuid, HashMap<Uuid, Member>>,
    /// The backups that are known to be damaged, whatever the records of checks say.
    pub(crate) damaged: BTreeSet<BackupId>,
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

    /// Whether a volume's backup of a group is protected. Asks only what [`Groups::state_of`] has read.
    pub(crate) fn is_protected(&self, volume: Uuid, group: &Group) -> bool {
        let member = self.archives.get(&volume).and_then(|backups| backups.get(&group.id));
        member.is_some_and(|member| member.is_protected)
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
        let backups = match self.archives.entry(volume) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(backups_by_group(Archive::new(self.objects, volume))?),
        };
        Ok(backups.get(&group.id).copied())
    }
}

fn backups_by_group(archive: Archive<'_>) -> Result<HashMap<Uuid, Member>, BackupError> {
    let checked = CheckRecord::read(archive)?.map(|record| record.backups).unwrap_or_default();
    let mut by_group = HashMap::new();
    let backups = archive.backups()?;
    for manifest in archive.usable_manifests(&backups) {
        let Manifest { id, provenance, .. } = manifest?;
        let is_damaged = checked.get(&id).is_some_and(|checked| checked.problem.is_some());
        let was_complete = backups.was_group_complete(id);
        let member = Member { id, is_damaged, was_complete, is_protected: backups.is_protected(id) };
        by_group.extend(provenance.group.map(|group| (group.id, member)));
    }
    Ok(by_group)
}
