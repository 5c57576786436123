//! Loads the key of a volume from the source that the options name, or that the spec of its `Volume` object names.

use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::Arc;

use super::VolumeOptions;
use crate::ManagerError;
use crate::installed::DiskFile;
use cluster_names::Access;
use crypto::xts::XtsKey;
use keys::{Cluster, KeyError, KeySource, SourceError};
use view_store::kubernetes::{KeyPlace, Spec, VolumeName};

/// The options for a volume's key.
///
/// The sources stay text until they are loaded. A parser of command lines repeats wrong text in its error, and that
/// text may be a key that was pasted by mistake.
#[derive(Clone, Default)]
pub struct KeyOptions {
    /// The value of `--key`.
    pub source: Option<String>,
    pub no_encryption: bool,
    /// The source of the namespace's key, which unwraps the volume's key.
    pub namespace_key: Option<String>,
    /// True if the command uses the keys of two volumes. `namespace_key` may then belong to the other one alone.
    pub is_one_of_two: bool,
    /// The key itself, if the command has it already.
    pub loaded: Option<Arc<XtsKey>>,
}

impl KeyOptions {
    /// Whether a settings file may supply the key.
    pub(crate) fn is_missing(&self) -> bool {
        if self.loaded.is_some() {
            return false;
        }
        if self.is_one_of_two {
            return self.source.is_none();
        }
        self.source.is_none() && !self.no_encryption && self.namespace_key.is_none()
    }
}

impl VolumeOptions {
    /// Loads the key. `None` with `--no-encryption`. Gives up with [`KeyError::Stopped`] once `stop` is readable.
    pub fn load_key(&self, stop: Option<BorrowedFd<'_>>) -> Result<Option<XtsKey>, ManagerError> {
        if let Some(key) = &self.key.loaded {
            return Ok(Some(key.try_clone()?));
        }
        match self.key_source()? {
            Some(source) => self.load_key_from(&source, stop).map(Some),
            None if self.key.no_encryption => Ok(None),
            None => Err(ManagerError::usage("give --key SOURCE or --no-encryption")),
        }
    }

    /// Loads the key of a cluster's volume: from `--key`, or else from the place in its spec.
    pub fn key_of_spec(
        &self,
        volume: &VolumeName,
        spec: &Spec,
        stop: Option<BorrowedFd<'_>>,
    ) -> Result<Option<XtsKey>, ManagerError> {
        let wrong = |what: &str| Err(ManagerError::Spec { volume: volume.clone(), what: what.to_owned() });
        let is_key_given = self.key.source.is_some();
        if !spec.encrypted {
            return if is_key_given { wrong("it is not encrypted: leave --key out") } else { Ok(None) };
        }
        if self.key.no_encryption {
            return wrong("it is encrypted: leave --no-encryption out");
        }
        if is_key_given {
            return self.load_key(stop);
        }
        let namespace = volume.namespace();
        let source = match &spec.key {
            Some(KeyPlace::SecretName(name)) => format!("kubernetes:{namespace}/{name}"),
            Some(KeyPlace::PvcName(name)) => format!("pvc:{namespace}/{name}"),
            None => return wrong("it is encrypted, but its spec names no key: add `spec.key`, or give --key"),
        };
        self.load_key_from(&source.parse()?, stop).map(Some)
    }

    /// Loads the keys that `--namespace-key` names. Returns `None` without that option.
    pub fn load_namespace_keys(&self) -> Result<Option<keys::NamespaceKeys>, ManagerError> {
        let Some(text) = &self.key.namespace_key else { return Ok(None) };
        let source = namespace_source(text).map_err(keys::KeyError::from)?;
        Ok(Some(source.load_namespace_keys(&self.cluster.cluster())?))
    }

    /// Parses the value of `--key`.
    pub fn key_source(&self) -> Result<Option<KeySource>, ManagerError> {
        let Some(text) = &self.key.source else { return Ok(None) };
        Ok(Some(text.parse()?))
    }

    /// The place of the key, for the spec of a new `Volume` object. `None` for a key outside the volume's namespace,
    /// which each command line has to name.
    pub fn key_place(&self, volume: &VolumeName) -> Result<Option<KeyPlace>, ManagerError> {
        Ok(match self.key_source()? {
            Some(KeySource::Kubernetes { namespace, name }) if namespace.as_str() == volume.namespace() => {
                Some(KeyPlace::SecretName(name.as_str().to_owned()))
            }
            Some(KeySource::Pvc { namespace, name }) if namespace.as_str() == volume.namespace() => {
                Some(KeyPlace::PvcName(name.as_str().to_owned()))
            }
            _ => None,
        })
    }

    /// The same options with `source` in place of `--key`, for a command that uses the keys of two volumes.
    pub fn with_other_key(&self, source: Option<String>) -> VolumeOptions {
        let namespace_key = self.key.namespace_key.clone();
        let key = KeyOptions { source, no_encryption: false, namespace_key, is_one_of_two: true, loaded: None };
        VolumeOptions { key, ..self.clone() }
    }

    /// The way to the cluster from which the key of a disk is read. `None` for a key in another place.
    pub fn cluster_with_key_of(&self, disk: &DiskFile) -> Option<Access> {
        let mut options = self.clone();
        options.fill_key(&disk.settings);
        options.is_key_in_cluster().ok()?.then_some(options.cluster.access)
    }

    /// Whether the volume's key, or the namespace's key, is read from a cluster.
    pub(super) fn is_key_in_cluster(&self) -> Result<bool, ManagerError> {
        let namespace_key = self.namespace_key_source()?;
        let key = self.key_source()?;
        Ok([key, namespace_key].iter().flatten().any(is_in_cluster))
    }

    fn namespace_key_source(&self) -> Result<Option<KeySource>, ManagerError> {
        let Some(text) = &self.key.namespace_key else { return Ok(None) };
        Ok(Some(namespace_source(text)?))
    }

    fn load_key_from(&self, source: &KeySource, stop: Option<BorrowedFd<'_>>) -> Result<XtsKey, ManagerError> {
        let namespace_key = self.namespace_key_source()?;
        let cluster = Cluster { stop, ..self.cluster() };
        match source.load(namespace_key.as_ref(), &cluster) {
            Err(mismatch @ KeyError::UnwrapMismatch { .. }) if self.key.is_one_of_two => {
                source.load(None, &cluster).map_err(|_| mismatch.into())
            }
            loaded => Ok(loaded?),
        }
    }
}

/// Whether a key is read from a cluster.
pub fn is_in_cluster(source: &KeySource) -> bool {
    matches!(source, KeySource::Kubernetes { .. } | KeySource::Pvc { .. })
}

/// Parses the source of a namespace's key.
///
/// The path of an existing file needs no `file:`. Other text may be a key that was pasted by mistake, so it is not
/// taken for a path, which errors would repeat.
pub fn namespace_source(text: &str) -> Result<KeySource, SourceError> {
    match text.parse() {
        Err(SourceError::UnknownScheme) if Path::new(text).exists() => Ok(KeySource::File(text.into())),
        Ok(KeySource::Pvc { .. }) => Err(SourceError::NotOfNamespace),
        source => source,
    }
}
