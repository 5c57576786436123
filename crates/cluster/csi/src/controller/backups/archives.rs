//! Keeps the key of each PVC with its backups, under the cluster's wrapping key.

use std::collections::BTreeSet;

use uuid::Uuid;

use super::create::is_of_host_disk;
use super::{PvcBackupError, PvcBackups};
use crate::controller::records::may_wrap;
use crate::controller::records::saved_key::SavedKey;
use crate::controller::wrapping::ClusterKey;
use backup::{Archive, BackupError, Manifest, Target, key_objects};
use crypto::xts::XtsKey;
use health::status::site::cluster::BackupKey;
use keys::Cluster;
use keys::cluster::wrapping_key;
use keys::names::namespace_key_secret;
use keys::ring::{KeyId, KeyRing};
use keys::{KeyError, KeySource};
use manager::operations::backup::{object_of, unwrap_any_key};
use manager::wrapped_keys::archive;
use manager::{ManagerError, in_cluster};
use view_store::kubernetes::{Found, Mark, VolumeName};

/// What a wrapping key opens in one target.
#[derive(Default)]
pub struct WrappedArchives {
    pub opened: usize,
    /// The PVCs whose backups need their namespace key, or their own.
    pub with_own_key: Vec<String>,
    /// The other wrapping keys that some backups need.
    pub other_keys: BTreeSet<KeyId>,
    /// The other wrapping keys that open some of this cluster's backups, too.
    pub further_keys: BTreeSet<KeyId>,
    /// True for a target without backups, which may be a bare mount point.
    pub is_empty: bool,
    /// How many of the opened archives another cluster may have made. They keep their keys under its wrapping key, too.
    pub of_other_clusters: usize,
    /// True if the cluster has known another target at this place, such as a drive that is not mounted now.
    pub has_had_other_content: bool,
}

/// Who has made the newest backup of an archive. Another cluster may still run, and rely on its own wrapping key.
#[derive(Clone, Copy)]
enum Maker {
    ThisCluster,
    OtherCluster,
}

impl PvcBackups {
    /// Reads the cluster's wrapping keys.
    pub fn ring(&self) -> Result<Option<KeyRing>, KeyError> {
        wrapping_key::load(&self.service.namespace, &self.service.cluster)
    }

    /// Gives the backups that this cluster has made earlier their wrapped keys, also those of deleted PVCs.
    pub fn wrap_earlier_backups(&self, target: &Target, schedule: &str) -> Result<(), PvcBackupError> {
        let Some(ring) = self.ring()? else { return Ok(()) };
        let cluster = &self.service.cluster;
        for found in Archive::all(target)? {
            let needed = archive::wrapping_keys(found)?;
            if needed.contains(&ring.id()) {
                continue;
            }
            let Some(newest) = newest_manifest(found)? else { continue };
            if newest.provenance.schedule.as_deref() == Some(schedule)
                && !wrap_archive(found, Some(&newest), Maker::ThisCluster, &ring, cluster)?
                && let Some(id) = needed.first()
            {
                log::warn!("the backups of {} need the file with the wrapping key {id}", newest.disk.name);
            }
        }
        Ok(())
    }
}

/// Notes in the cluster that a target has wrapped keys, so that a rotation reaches it.
pub fn note_target(target: &Target, cluster: &Cluster<'static>) -> Result<(), PvcBackupError> {
    let mut labels = key_objects::labels(target)?;
    if labels.is_empty() {
        let label = Uuid::new_v4();
        // A restore may have no right to write.
        labels.extend(key_objects::add_label(target, label).ok().map(|()| label));
    }
    let place = target.place().to_string();
    let note = |saved: &mut SavedKey| {
        let known = saved.targets.entry(place.clone()).or_default();
        if known.is_disjoint(&labels) {
            known.extend(labels.first());
        }
    };
    Ok(ClusterKey { cluster: cluster.clone() }.note(note)?)
}

/// Stores the keys of all PVCs in a target under the present wrapping key, as far as any key of the cluster opens them.
///
/// `is_nightly` is true for the target of the CronJob, on which the status reports.
pub fn wrap_target(
    target: &Target,
    is_nightly: bool,
    ring: &KeyRing,
    cluster: &Cluster<'static>,
) -> Result<WrappedArchives, PvcBackupError> {
    let cluster_key = ClusterKey { cluster: cluster.clone() };
    let schedule = cluster_key.schedule()?;
    let mut saved = cluster_key.saved()?;
    let known_labels = saved.targets.remove(&target.place().to_string()).unwrap_or_default();
    let has_had_other_content = !known_labels.is_subset(&key_objects::labels(target)?);
    if !has_had_other_content {
        note_target(target, cluster)?;
    }
    let mut wrapped = WrappedArchives { has_had_other_content, ..WrappedArchives::default() };
    let archives = Archive::all(target)?;
    wrapped.is_empty = archives.is_empty();
    for found in archives {
        let newest = newest_manifest(found)?;
        let is_own = match &newest {
            Some(newest) => newest.provenance.schedule == schedule || find_volume(found, newest, cluster)?.is_some(),
            None => false,
        };
        let maker = if is_own { Maker::ThisCluster } else { Maker::OtherCluster };
        if wrap_archive(found, newest.as_ref(), maker, ring, cluster)? {
            wrapped.opened += 1;
            let mut others = archive::wrapping_keys(found)?;
            others.retain(|id| *id != ring.id());
            if is_own {
                wrapped.further_keys.extend(delete_replaced_keys(found, others, &saved.replaced));
            } else if !others.is_empty() {
                wrapped.of_other_clusters += 1;
            }
            if is_nightly
                && is_own
                && let Some(object) = newest.as_ref().and_then(object_of)
            {
                note_backup_key(&object, BackupKey::Wrapping(ring.id()), cluster);
            }
            continue;
        }
        let needed = archive::wrapping_keys(found)?;
        match newest {
            Some(newest) if is_of_host_disk(&newest) => {
                // The disk of a host matters only if it needs a file of this cluster.
                wrapped.other_keys.extend(needed.into_iter().filter(|id| ring.has(*id) || saved.replaced.contains(id)));
            }
            Some(newest) if needed.is_empty() => wrapped.with_own_key.push(newest.disk.name),
            _ => wrapped.other_keys.extend(needed),
        }
    }
    Ok(wrapped)
}

/// Deletes those of an archive's `stored` keys that a person has replaced. Returns the ones that stay.
fn delete_replaced_keys(found: Archive<'_>, stored: Vec<KeyId>, replaced: &BTreeSet<KeyId>) -> Vec<KeyId> {
    let (outdated, mut staying): (Vec<KeyId>, Vec<KeyId>) = stored.into_iter().partition(|id| replaced.contains(id));
    for id in outdated {
        // A bucket may forbid deletions.
        if found.delete_wrapped_key(&id.to_string()).is_err() {
            staying.push(id);
        }
    }
    staying
}

/// The newest usable backup that records a PVC, or else the newest of all. `backup create` records none.
fn newest_manifest(found: Archive<'_>) -> Result<Option<Manifest>, BackupError> {
    let backups = found.backups()?;
    let mut newest = None;
    for manifest in found.usable_manifests(&backups) {
        let manifest = manifest?;
        if manifest.disk.pvc.is_some() || is_of_host_disk(&manifest) {
            return Ok(Some(manifest));
        }
        newest.get_or_insert(manifest);
    }
    Ok(newest)
}

/// Tells the status what opens the newest backup of a volume, which may be deleted.
pub(super) fn note_backup_key(object: &VolumeName, key: BackupKey, cluster: &Cluster<'_>) {
    let text = serde_json::json!(key).to_string();
    if let Err(error) = in_cluster(object, cluster).mark(Mark::BackupKey, Some(&text)) {
        log::debug!("`sealblk status` does not learn what opens the backups of volume {object}: {error}");
    }
}

/// Returns whether the present key opens the archive afterwards. A wrapped key is carried over also while no manifest can be read.
fn wrap_archive(
    found: Archive<'_>,
    newest: Option<&Manifest>,
    maker: Maker,
    ring: &KeyRing,
    cluster: &Cluster<'_>,
) -> Result<bool, PvcBackupError> {
    let mut key = archive::get(ring, found)?.filter(|key| newest.is_none_or(|newest| newest.check_key(key).is_ok()));
    if key.is_none()
        && let Some(newest) = newest
        && !found.are_keys_withdrawn()?
        && may_get_key(found, newest, cluster)?
    {
        key = match key_of_volume(newest, cluster)? {
            Some(key) => Some(key),
            None => open_by_namespace(found, newest, cluster)?,
        };
    }
    let Some(key) = key else { return Ok(false) };
    // Both read back what they have stored.
    match maker {
        Maker::ThisCluster => archive::put(ring, found, &key)?,
        Maker::OtherCluster => archive::add(ring, found, &key)?,
    }
    Ok(true)
}

/// Whether an archive may get its first wrapped key. For a deleted volume, its last backup says so.
fn may_get_key(found: Archive<'_>, newest: &Manifest, cluster: &Cluster<'_>) -> Result<bool, PvcBackupError> {
    Ok(match find_volume(found, newest, cluster)? {
        Some(volume) => may_wrap(&volume.spec, &volume.marks),
        None => newest.disk.pvc.as_ref().is_some_and(|pvc| !pvc.is_key_kept_apart),
    })
}

/// The `Volume` of an archive, if this cluster has it.
fn find_volume(found: Archive<'_>, newest: &Manifest, cluster: &Cluster<'_>) -> Result<Option<Found>, PvcBackupError> {
    let Some(object) = object_of(newest) else { return Ok(None) };
    let volume = in_cluster(&object, cluster).find().map_err(ManagerError::from)?;
    Ok(volume.filter(|volume| volume.view.as_ref().is_some_and(|view| view.volume == found.volume)))
}

/// Reads the key of a backup from the Secret of its `Volume`, if that still exists.
fn key_of_volume(newest: &Manifest, cluster: &Cluster<'_>) -> Result<Option<XtsKey>, PvcBackupError> {
    let Some(object) = object_of(newest) else { return Ok(None) };
    let Ok(source) = format!("kubernetes:{object}").parse::<KeySource>() else { return Ok(None) };
    let key = match source.load(None, cluster) {
        Err(KeyError::Cluster(error)) if error.is_no_secret() || error.is_forbidden() => return Ok(None),
        key => key?,
    };
    Ok(newest.check_key(&key).is_ok().then_some(key))
}

fn open_by_namespace(
    found: Archive<'_>,
    newest: &Manifest,
    cluster: &Cluster<'_>,
) -> Result<Option<XtsKey>, PvcBackupError> {
    let Some(Ok(namespace)) = newest.disk.name.split('/').next().map(str::parse) else { return Ok(None) };
    let keys = match (KeySource::Kubernetes { namespace, name: namespace_key_secret() }).load_namespace_keys(cluster) {
        Err(KeyError::Cluster(error)) if error.is_no_secret() || error.is_forbidden() => return Ok(None),
        keys => keys?,
    };
    Ok(unwrap_any_key(found, &keys)?.filter(|key| newest.check_key(key).is_ok()))
}
