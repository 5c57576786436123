//! The life cycle of `Volume` objects, as the CSI driver's controller needs it.
//!
//! In Kubernetes a snapshot outlives its volume. So the driver only [retires](crate::catalog::Life::Retired) a volume
//! that has snapshots, and the volume goes with the last of them.

use std::collections::HashMap;
use std::sync::Arc;

use uuid::Uuid;

use crate::catalog::{Catalog, Driver, Key, ObjectAccess, ObjectCatalog, ObjectKey, ViewCatalog, offered_snapshots};
use crate::collect::{Asking, Outcome, collect};
use crate::copies::origin::Host;
use crate::delete::{Deleted, delete_snapshot, delete_volume};
use crate::{ManagerError, Views, in_cluster};
use crypto::xts::XtsKey;
use keys::Cluster;
use keys::cluster::secret_of_volume;
use model::{SnapshotName, View};
use view_store::kubernetes::{Spec, VolumeName};

/// A volume of a cluster on which one call of the CSI driver works, as that call has read it from its `Volume` object.
pub struct DriverVolume<'a> {
    pub name: &'a VolumeName,
    pub spec: &'a Spec,
    pub view: &'a View,
    pub cluster: &'a Cluster<'static>,
    pub host: Host,
    pub driver: &'a dyn Driver,
}

impl<'a> DriverVolume<'a> {
    /// Deletes the volume, or retires it if it has snapshots that Kubernetes knows. The caller has the volume's turn.
    ///
    /// `key` was parsed from `secrets`, the fields of the Secret with which the driver was called. Both are empty if
    /// that Secret is lost.
    pub fn delete(&self, key: Option<&'a XtsKey>, secrets: HashMap<String, String>) -> Result<(), ManagerError> {
        let may_stay = self.view.committed_snapshots().next().is_some() || self.view.may_get_snapshots_back();
        let key = match key {
            Some(key) => Key::Borrowed(key),
            // An earlier call may have put the key aside.
            None if may_stay => Key::Unknown,
            None => Key::Absent,
        };
        let mut catalog = self.catalog(key).in_callers_turn();
        if may_stay {
            catalog.check_deletable()?;
            if let Some(secret) = self.key_places().secret_to_make()
                && !secrets.is_empty()
            {
                secret_of_volume::keep(secret, secrets, self.cluster)?;
            }
            catalog.retire()?;
        }
        if offered_snapshots(self.view).next().is_some() {
            log::info!("volume {} is deleted, and its copies stay for its snapshots", self.name);
        } else if let Deleted::Kept { .. } = delete_volume(&mut catalog)? {
            log::info!("volume {} is deleted, and its copies stay for its clones", self.name);
        }
        Ok(())
    }

    /// Deletes a snapshot, if it exists. The caller has the volume's turn.
    pub fn delete_snapshot(&self, name: &SnapshotName) -> Result<(), ManagerError> {
        delete_snapshot(&mut self.catalog(Key::Unknown).in_callers_turn(), name)
    }

    /// Deletes a volume that the driver of version 0.5 has left half copied, so that it can be made anew. Its Secret
    /// stays for the new volume.
    pub fn discard_half_copied(&self, key: &'a XtsKey) -> Result<(), ManagerError> {
        delete_volume(&mut ViewCatalog::new(self.views(), self.host.clone(), Key::Borrowed(key)))?;
        Ok(in_cluster(self.name, self.cluster).delete(self.view.volume)?)
    }

    /// Frees what no clone needs. A volume on which another call is at work is left for the next time.
    ///
    /// `round` counts the driver's rounds through all parents.
    pub fn collect(&self, round: u64) -> Result<(), ManagerError> {
        let asking = if round.is_multiple_of(ROUNDS_BETWEEN_ASKING_ALL) { Asking::All } else { Asking::AsNeeded };
        let Outcome::Needed(state) = collect(&mut self.catalog(Key::Unknown), asking)?.outcome else { return Ok(()) };
        // The label stays while it may have to lead a later run to this volume.
        let has_hidden = state.record.snapshots.iter().any(|record| record.snapshot.is_hidden());
        if asking == Asking::All && state.holds.is_empty() && !has_hidden {
            in_cluster(self.name, self.cluster).unlabel()?;
        }
        Ok(())
    }

    /// Loads the volume's key from its Secrets. Returns `None` if the key is lost.
    pub fn find_key(&self) -> Result<Option<XtsKey>, ManagerError> {
        self.key_places().find()
    }

    fn catalog(&self, key: Key<'a>) -> ObjectCatalog<'a> {
        let views = ViewCatalog::new(self.views(), self.host.clone(), key);
        let access = ObjectAccess { cluster: self.cluster.clone(), driver: Some(self.driver) };
        ObjectCatalog::new(self.name, views, access)
    }

    fn views(&self) -> Views {
        views_of_object(self.name, self.view.volume, self.cluster)
    }

    fn key_places(&self) -> ObjectKey<'_> {
        let driver_namespace = Some(self.driver.namespace());
        ObjectKey { name: self.name, spec: self.spec, id: self.view.volume, cluster: self.cluster, driver_namespace }
    }
}

/// Whether an object without a view shows that it has had one, as after a restore of the object without its status.
pub fn has_had_view(name: &VolumeName, spec: &Spec, uid: Uuid, cluster: &Cluster<'_>) -> Result<bool, ManagerError> {
    let holds = ViewCatalog::for_reading(views_of_object(name, uid, cluster)).holds()?;
    Ok(spec.kept_for_snapshots || !holds.is_empty())
}

fn views_of_object(name: &VolumeName, id: Uuid, cluster: &Cluster<'_>) -> Views {
    let object = in_cluster(name, cluster);
    Arc::new(move || object.views(id))
}

/// Asking all clones costs a request for each.
const ROUNDS_BETWEEN_ASKING_ALL: u64 = 30;
