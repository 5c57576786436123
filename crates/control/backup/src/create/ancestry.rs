//! Finds the earlier backups that a new backup continues, and so its [line](crate::line).
//!
//! A volume continues the line whose last snapshot it has, or else the line of its own home. Nothing else proves that it
//! may take the place of a line's backups.

use super::NewBackup;
use crate::line::Succeeded;
use crate::snapshot_name::is_of_backup;
use crate::{Archive, BackupError, BackupId, Backups, Manifest, Provenance};
use model::Snapshot;

/// The place of a new backup among the lines of its archive.
pub struct Ancestry {
    pub provenance: Provenance,
    /// The backup that the new one continues.
    pub predecessor: Option<BackupId>,
    /// The newest backup of the archive, if that is not the predecessor.
    pub parted_from: Option<Box<Manifest>>,
}

/// The newest backup of a line.
struct Tip {
    manifest: Manifest,
    standing: Standing,
}

/// What a volume's snapshots say of a backup.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    /// The volume has the backup's snapshot.
    Present,
    /// The volume still has an older snapshot, which the backup would have deleted.
    Foreign,
    /// The user may have deleted the snapshot, or the drives of the target may take turns.
    Unknown,
}

/// Finds the ancestry of the backup `id`.
pub fn find(
    archive: Archive<'_>,
    backups: &Backups,
    id: BackupId,
    new: &NewBackup<'_>,
) -> Result<Ancestry, BackupError> {
    let tips = tips_up_to_present(archive, backups, new)?;
    let mut provenance = new.provenance.clone();
    let is_own = |tip: &Tip| tip.manifest.provenance.home_id() == new.provenance.home_id();
    let predecessor = choose_predecessor(&tips, is_own);
    match predecessor {
        Some(tip) if is_own(tip) => {
            provenance.branch = tip.manifest.provenance.branch;
            provenance.succeeds.clone_from(&tip.manifest.provenance.succeeds);
        }
        Some(tip) => provenance.succeeds = succession_of(&tip.manifest),
        None if tips.iter().any(is_own) => provenance.branch = Some(id),
        None => {}
    }
    provenance.has_rival = predecessor.is_some_and(|tip| tip.manifest.provenance.has_rival);

    let predecessor = predecessor.map(|tip| tip.manifest.id);
    let other = tips.into_iter().next().filter(|newest| Some(newest.manifest.id) != predecessor);
    provenance.has_rival |=
        other.as_ref().is_some_and(|tip| predecessor.is_some() || tip.standing == Standing::Foreign);
    Ok(Ancestry { provenance, predecessor, parted_from: other.map(|tip| Box::new(tip.manifest)) })
}

fn choose_predecessor(tips: &[Tip], is_own: impl Fn(&Tip) -> bool) -> Option<&Tip> {
    if let Some(present) = tips.iter().find(|tip| tip.standing == Standing::Present) {
        return Some(present);
    }
    if let Some(own) = tips.iter().find(|tip| is_own(tip) && tip.standing != Standing::Foreign) {
        return Some(own);
    }
    // Release 0.7.0 has recorded no home.
    tips.first().filter(|newest| newest.standing == Standing::Unknown && newest.manifest.provenance.home.is_none())
}

/// The tips of the lines, newest first, up to the first one whose snapshot the volume has.
fn tips_up_to_present(archive: Archive<'_>, backups: &Backups, new: &NewBackup<'_>) -> Result<Vec<Tip>, BackupError> {
    // This comes after the list of backups, so that the volume is never older than the list.
    let snapshots = (new.look_at_volume)()?.snapshots;
    let mut tips: Vec<Tip> = Vec::new();
    for manifest in archive.usable_manifests(backups) {
        let manifest = manifest?;
        let is_known = tips.iter().any(|tip| tip.manifest.line_name() == manifest.line_name());
        if is_known || manifest.disk.writer_public_key != new.disk.writer_public_key {
            continue;
        }
        let standing = standing_of(&manifest.snapshot, &snapshots, new);
        tips.push(Tip { manifest, standing });
        if standing == Standing::Present {
            break;
        }
    }
    Ok(tips)
}

fn standing_of(backed_up: &Snapshot, snapshots: &[Snapshot], new: &NewBackup<'_>) -> Standing {
    if snapshots.iter().any(|snapshot| snapshot.is(backed_up) && snapshot.name == backed_up.name) {
        return Standing::Present;
    }
    let is_earlier_backup =
        |snapshot: &&Snapshot| (new.is_of_target)(&snapshot.name) && snapshot.name != new.source.snapshot().name;
    let Some(oldest) = snapshots.iter().find(is_earlier_backup) else { return Standing::Unknown };
    // A clock may have been wrong, and the number of a layer may be used again. So both have to agree.
    let is_older = oldest.layer <= backed_up.layer && oldest.taken_s <= backed_up.taken_s;
    // The backup of a user's snapshot deletes no other snapshot.
    if is_older && is_of_backup(&backed_up.name) { Standing::Foreign } else { Standing::Unknown }
}

/// The lines that a backup succeeds if it continues this one from another home.
fn succession_of(predecessor: &Manifest) -> Vec<Succeeded> {
    let own = Succeeded { line: predecessor.line_name(), last: predecessor.id };
    [own].into_iter().chain(predecessor.provenance.succeeds.iter().cloned()).take(SUCCEEDED_MAX).collect()
}

/// The backups from before so many moves count as a line of their own.
const SUCCEEDED_MAX: usize = 1000;
