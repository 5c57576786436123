//! Keeps the key of each PVC with its backups, under the cluster's wrapping key.

use std::collections::BTreeSet;

use super::create::object_of;
use super::{PvcBackupError, PvcBackups};
use crate::controller::wrapping::ClusterKey;
use backup::{Archive, Manifest, Target};
use crypto::xts::XtsKey;
use health::status::site::cluster::BackupKey;
use keys::Cluster;
use keys::cluster::wrapping_key;
use keys::names::namespace_key_secret;
use keys::ring::{KeyId, KeyRing};
use keys::{KeyError, KeySource};
use manager::in_cluster;
use manager::operations::backup::unwrap_any_key;
use manager::wrapped_keys::archive::{self, StoredKey};
use view_store::kubernetes::{Mark, VolumeName};

/// What a wrapping key opens in one target.
#[derive(Default)]
pub struct WrappedArchives {
    pub opened: usize,
    /// The PVCs whose backups need their namespace key, or their own.
    pub with_own_key: Vec<String>,
    /// The other wrapping keys that some backups need.
    pub other_keys: BTreeSet<KeyId>,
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
            if archive::wrapping_keys(found)?.iter().all(|id| *id != ring.id())
                && let Some(newest) = found.newest_usable_manifest()?
                && newest.provenance.schedule.as_deref() == Some(schedule)
            {
                wrap_archive(found, &newest, &ring, cluster)?;
            }
        }
        Ok(())
    }
}

/// Notes in the cluster that a target has wrapped keys, so that a rotation reaches it.
pub fn note_target(target: &Target, cluster: &Cluster<'static>) -> Result<(), PvcBackupError> {
    let place = target.place().to_string();
    Ok(ClusterKey { cluster: cluster.clone() }.note(|saved| _ = saved.targets.insert(place.clone()))?)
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
    note_target(target, cluster)?;
    let mut wrapped = WrappedArchives::default();
    for found in Archive::all(target)? {
        let Some(newest) = found.newest_usable_manifest()?.filter(|newest| newest.disk.pvc.is_some()) else { continue };
        if wrap_archive(found, &newest, ring, cluster)? {
            wrapped.opened += 1;
            if let Some(object) = object_of(&newest).filter(|_| is_nightly) {
                note_backup_key(&object, BackupKey::Wrapping(ring.id()), cluster);
            }
            continue;
        }
        let needed = archive::wrapping_keys(found)?;
        if needed.is_empty() {
            wrapped.with_own_key.push(newest.disk.name);
        }
        wrapped.other_keys.extend(needed);
    }
    Ok(wrapped)
}

/// Tells the status what opens the newest backup of a volume, which may be deleted.
pub(super) fn note_backup_key(object: &VolumeName, key: BackupKey, cluster: &Cluster<'_>) {
    let text = serde_json::json!(key).to_string();
    if let Err(error) = in_cluster(object, cluster).mark(Mark::BackupKey, Some(&text)) {
        log::debug!("`sealblk status` does not learn what opens the backups of volume {object}: {error}");
    }
}

/// Returns whether the present key opens the archive afterwards.
fn wrap_archive(
    found: Archive<'_>,
    newest: &Manifest,
    ring: &KeyRing,
    cluster: &Cluster<'_>,
) -> Result<bool, PvcBackupError> {
    let mut key = archive::get(ring, found)?.filter(|key| newest.check_key(key).is_ok());
    if key.is_none() && !found.are_keys_withdrawn()? {
        key = open_by_namespace(found, newest, cluster)?;
    }
    let Some(key) = key else { return Ok(false) };
    archive::put(ring, found, &key)?;
    Ok(matches!(archive::examine(Some(ring), found, newest)?, StoredKey::Opens(id) if id == ring.id()))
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
