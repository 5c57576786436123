//! The Secrets that keep the key of a `Volume` object.
//!
//! A volume of the CSI driver has a Secret beside its object, with the same name. A volume of version 0.3 or earlier
//! has none, and finds its key by its PVC. When such a volume is [retired](super::Life::Retired), the PVC goes, so the
//! driver copies the key to the Secret `snapshots-of-ID` in its own namespace.

use uuid::Uuid;

use crate::ManagerError;
use crypto::xts::XtsKey;
use keys::cluster::secret_of_volume;
use keys::{Cluster, KeyError, KeySource, Namespace, ObjectName};
use view_store::kubernetes::{KeyPlace, Spec, VolumeName};

/// The places of the key of one `Volume` object.
pub struct ObjectKey<'a> {
    pub name: &'a VolumeName,
    pub spec: &'a Spec,
    pub id: Uuid,
    pub cluster: &'a Cluster<'static>,
    /// The namespace of the CSI driver, if this process is the driver.
    pub driver_namespace: Option<&'a Namespace>,
}

impl ObjectKey<'_> {
    /// Loads the key. Returns `None` if no Secret has it.
    pub fn find(&self) -> Result<Option<XtsKey>, ManagerError> {
        if let Some(key) = self.find_retired()? {
            return Ok(Some(key));
        }
        match self.source_in_spec() {
            Some(source) => Ok(self.load(&source)?),
            None => Ok(None),
        }
    }

    /// Loads the key from the Secret `snapshots-of-ID`, if the volume is retired and has that Secret.
    pub(crate) fn find_retired(&self) -> Result<Option<XtsKey>, ManagerError> {
        if !self.spec.kept_for_snapshots {
            return Ok(None);
        }
        let (namespace, name) = self.secret_of_retired();
        match self.load(&KeySource::Kubernetes { namespace, name }) {
            Err(error) if self.may_pass_over(&error) => Ok(None),
            loaded => Ok(loaded?),
        }
    }

    /// The Secret in which the driver has to store the key before it retires the volume. Returns `None` if the volume
    /// has a Secret of its own.
    pub fn secret_to_make(&self) -> Option<(Namespace, ObjectName)> {
        if self.has_own_secret() { None } else { Some(self.secret_of_retired()) }
    }

    /// Deletes the Secrets that exist only for this volume.
    pub(super) fn remove(&self) -> Result<(), ManagerError> {
        if self.driver_namespace.is_some() || self.spec.kept_for_snapshots {
            let (namespace, name) = self.secret_of_retired();
            let place = format!("{namespace}/{name}");
            match secret_of_volume::remove((namespace, name), self.cluster) {
                Err(error) if self.may_pass_over(&error) => log::warn!("a Secret {place} may be left: {error}"),
                removed => removed?,
            }
        }
        if self.has_own_secret() {
            secret_of_volume::remove(self.name.parts(), self.cluster)?;
        }
        Ok(())
    }

    fn has_own_secret(&self) -> bool {
        let is_of_driver = self.spec.pvc.is_some();
        match self.driver_namespace {
            Some(namespace) => is_of_driver && self.name.namespace() == namespace.as_str(),
            None => is_of_driver,
        }
    }

    fn secret_of_retired(&self) -> (Namespace, ObjectName) {
        let namespace = self.driver_namespace.cloned().unwrap_or_else(cluster_names::name::system_namespace);
        let name = format!("snapshots-of-{}", self.id).parse().expect("the name has letters, digits and hyphens");
        (namespace, name)
    }

    fn source_in_spec(&self) -> Option<KeySource> {
        let (namespace, _) = self.name.parts();
        match self.spec.key.as_ref()? {
            KeyPlace::SecretName(name) => Some(KeySource::Kubernetes { namespace, name: name.parse().ok()? }),
            // Another PVC may have the name of a retired volume's PVC by now.
            KeyPlace::PvcName(_) if self.spec.kept_for_snapshots => None,
            KeyPlace::PvcName(name) => Some(KeySource::Pvc { namespace, name: name.parse().ok()? }),
        }
    }

    fn load(&self, source: &KeySource) -> Result<Option<XtsKey>, KeyError> {
        match source.load(None, self.cluster) {
            Ok(key) => Ok(Some(key)),
            Err(KeyError::Cluster(error)) if error.is_no_secret() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether to go on after an error in the driver's namespace. A user may have rights only in the volume's.
    fn may_pass_over(&self, error: &KeyError) -> bool {
        self.driver_namespace.is_none() && matches!(error, KeyError::Cluster(error) if error.is_forbidden())
    }
}
