//! The name of a `Volume` object: `NAMESPACE/NAME`.

use std::fmt;
use std::str::FromStr;

use uuid::Uuid;

use kubernetes::name::{Namespace, ObjectName};

/// The name of a `Volume` in a cluster. The volume's key is in the same namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeName {
    namespace: Namespace,
    name: ObjectName,
}

impl VolumeName {
    /// The namespace.
    pub fn namespace(&self) -> &str {
        self.namespace.as_str()
    }

    /// The namespace and the name.
    pub fn parts(&self) -> (Namespace, ObjectName) {
        (self.namespace.clone(), self.name.clone())
    }

    /// The name within the namespace.
    pub fn name(&self) -> &str {
        self.name.as_str()
    }

    /// Whether the CSI driver has made the object of this name, which has this UID and the view of `volume`.
    ///
    /// The driver takes the UID for the volume's id. An object that was restored from a backup has another UID, and
    /// still the name that Kubernetes has chosen.
    pub fn is_of_driver(&self, uid: &str, volume: Uuid) -> bool {
        uid.parse() == Ok(volume) || self.name().starts_with("pvc-")
    }
}

impl From<(Namespace, ObjectName)> for VolumeName {
    fn from(parts: (Namespace, ObjectName)) -> VolumeName {
        let (namespace, name) = parts;
        VolumeName { namespace, name }
    }
}

impl FromStr for VolumeName {
    type Err = VolumeNameError;

    fn from_str(text: &str) -> Result<Self, VolumeNameError> {
        let (namespace, name) = text.split_once('/').ok_or(VolumeNameError)?;
        let namespace = namespace.parse().map_err(|_| VolumeNameError)?;
        Ok(VolumeName { namespace, name: name.parse().map_err(|_| VolumeNameError)? })
    }
}

impl fmt::Display for VolumeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// A text that names no `Volume`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("write NAMESPACE/NAME, both as in Kubernetes")]
pub struct VolumeNameError;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_named_by_namespace_and_name() {
        for text in ["vms/disk-0", "a/b.c"] {
            assert_eq!(text.parse::<VolumeName>().unwrap().to_string(), text);
        }
        for text in ["", "vms", "/", "vms/", "/disk", "vms/a/b", "vms/../a", "vms/a?b", "VMS/a", "a.b/c", "vms/-a"] {
            assert_eq!(text.parse::<VolumeName>(), Err(VolumeNameError), "{text}");
        }
    }
}
