//! Reads the key that a source on the command line names, and makes new ones.
//!
//! A source is a file with 64 raw bytes, a file with a Kubernetes Secret manifest in the format of StorageOS
//! ([`secret`]), either of them [`locked`], or a Secret in a cluster, read through the API server ([`cluster`]). All memory that the key passes
//! through is wiped when it is freed ([`alloc`](process::alloc)); one copy remains, in the locked pages of the
//! [`XtsKey`].
//!
//! Invariant: no error and no log line contains a byte of a key, encoded or not. Errors name the file, the Secret and
//! the field, and say what to do.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

#[cfg_attr(not(feature = "cluster"), path = "without_cluster.rs")]
pub mod cluster;
mod error;
#[cfg(any(test, feature = "testing"))]
#[path = "../../../../fuzz/harness/keys.rs"]
pub mod fuzz;
pub mod generate;
pub mod locked;
pub mod manifest;
pub mod names;
pub mod protection;
pub mod ring;
pub mod saved;
pub mod secret;
pub mod wrapped;

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::BorrowedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use zeroize::Zeroizing;

use cluster_names::Access;
use crypto::xts::XtsKey;
use process::alloc::Wiping;

pub use error::{KeyError, KeyOrigin, SourceError};
pub use names::{Namespace, ObjectName};
pub use secret::{NamespaceKey, NamespaceKeys};

/// Where to read a key from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeySource {
    /// `file:PATH`: a Secret manifest in YAML or JSON, or the raw bytes.
    File(PathBuf),
    /// `kubernetes:NAMESPACE/NAME`: a Secret of the cluster.
    Kubernetes { namespace: Namespace, name: ObjectName },
    /// `pvc:NAMESPACE/NAME`: the Secret that a PVC's annotations name.
    Pvc { namespace: Namespace, name: ObjectName },
}

impl KeySource {
    /// Reads the volume key.
    ///
    /// If the Secret has the key only in wrapped form, the namespace key opens it: the one from `namespace_key`, or,
    /// for a Secret in a cluster, the one of its own namespace. A key in the clear is checked against `namespace_key`
    /// if there is one.
    ///
    /// # Errors
    ///
    /// [`KeyError`] when the source cannot be read or does not have exactly one valid key.
    pub fn load(&self, namespace_key: Option<&KeySource>, cluster: &Cluster<'_>) -> Result<XtsKey, KeyError> {
        if self.is_file() && namespace_key.is_none_or(KeySource::is_file) {
            let _wiping = Wiping::start();
            let namespace_keys = namespace_key.map(KeySource::read_namespace_keys).transpose()?;
            return self.read_volume_key(namespace_keys.as_ref());
        }
        cluster::load_volume_key(self, namespace_key, cluster)
    }

    /// Reads a namespace's keys, which open wrapped volume keys.
    ///
    /// # Errors
    ///
    /// [`KeyError`] when the source cannot be read or does not have exactly one valid key.
    pub fn load_namespace_keys(&self, cluster: &Cluster<'_>) -> Result<NamespaceKeys, KeyError> {
        if self.is_file() {
            let _wiping = Wiping::start();
            return self.read_namespace_keys();
        }
        cluster::load_namespace_keys(self, cluster)
    }

    fn is_file(&self) -> bool {
        matches!(self, KeySource::File(_))
    }

    /// The volume key of a file. The caller holds a [`Wiping`] guard.
    fn read_volume_key(&self, namespace_keys: Option<&NamespaceKeys>) -> Result<XtsKey, KeyError> {
        let KeySource::File(path) = self else { return Err(SourceError::NoPath.into()) };
        volume_key(path, &read_plain(path)?, namespace_keys)
    }

    /// The namespace's keys of a file. The caller holds a [`Wiping`] guard.
    fn read_namespace_keys(&self) -> Result<NamespaceKeys, KeyError> {
        let KeySource::File(path) = self else { return Err(SourceError::NoPath.into()) };
        self::namespace_keys(path, &read_plain(path)?)
    }
}

impl FromStr for KeySource {
    type Err = SourceError;

    fn from_str(text: &str) -> Result<KeySource, SourceError> {
        match text.split_once(':') {
            Some(("file", "")) => Err(SourceError::NoPath),
            Some(("file", path)) => Ok(KeySource::File(path.into())),
            Some(("kubernetes", object)) => {
                let (namespace, name) = cluster::parse_object(object)?;
                Ok(KeySource::Kubernetes { namespace, name })
            }
            Some(("pvc", object)) => {
                let (namespace, name) = cluster::parse_object(object)?;
                Ok(KeySource::Pvc { namespace, name })
            }
            _ => Err(SourceError::UnknownScheme),
        }
    }
}

/// Which cluster keys are read from, and how long to try.
#[derive(Clone, Debug)]
pub struct Cluster<'stop> {
    pub access: Access,
    /// How long to retry while the API server cannot be reached or is busy.
    pub patience: Duration,
    /// Becomes readable when the process has to end, which stops the wait.
    pub stop: Option<BorrowedFd<'stop>>,
}

impl Cluster<'_> {
    /// The default of [`patience`](Self::patience).
    pub const PATIENCE: Duration = Duration::from_secs(30);
}

impl Default for Cluster<'_> {
    fn default() -> Self {
        Self { access: Access::default(), patience: Self::PATIENCE, stop: None }
    }
}

/// The volume key in a Secret whose values are base64 as text, as Kubernetes passes it to a CSI driver; and the
/// manifest of that Secret, for a file. The caller holds a [`Wiping`] guard.
///
/// # Errors
///
/// [`KeyError`] if the fields are not those of a good key.
pub fn passed(
    fields: &HashMap<String, String>,
    namespace_keys: Option<&NamespaceKeys>,
) -> Result<(XtsKey, Zeroizing<Vec<u8>>), KeyError> {
    let manifest =
        serde_json::json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "key"}, "data": fields});
    let manifest = Zeroizing::new(manifest.to_string().into_bytes());
    let key = volume_key(Path::new("the request"), &manifest, namespace_keys)?;
    Ok((key, manifest))
}

/// The key in content that was a key file. `name` stands for that content in errors.
///
/// # Errors
///
/// [`KeyError`] if the content does not have exactly one valid key.
pub fn parse(name: &Path, content: &[u8]) -> Result<XtsKey, KeyError> {
    let _wiping = Wiping::start();
    volume_key(name, content, None)
}

/// Whether some content has the length of a raw key, of a volume or of a namespace.
pub fn has_length_of_key(content: &[u8]) -> bool {
    [secret::VOLUME_KEY_BYTES, secret::NAMESPACE_KEY_BYTES].contains(&content.len())
}

/// Whether some content is a manifest with the key of a volume or of a namespace in the clear.
pub fn has_plain_key(content: &[u8]) -> bool {
    const KIND: &[u8] = b"Secret";
    let _wiping = Wiping::start();
    // Most files are not worth parsing.
    if !process::small_file::as_utf8(content).windows(KIND.len()).any(|window| window == KIND) {
        return false;
    }
    let secrets = manifest::parse(Path::new(""), content, secret::VOLUME_KEY_BYTES).unwrap_or_default();
    secrets.iter().any(|secret| matches!(secret.field(names::KEY_FIELD), Ok(Some(key)) if has_length_of_key(&key)))
}

/// Reads a key file, and opens it if it is [locked].
///
/// # Errors
///
/// [`KeyError`] if the file cannot be read or opened.
pub fn read_plain(path: &Path) -> Result<Zeroizing<Vec<u8>>, KeyError> {
    locked::opened(path, read(path)?)
}

/// The volume key in the content of a file.
pub(crate) fn volume_key(
    path: &Path,
    content: &[u8],
    namespace_keys: Option<&NamespaceKeys>,
) -> Result<XtsKey, KeyError> {
    if content.len() == secret::VOLUME_KEY_BYTES {
        return secret::xts_key(content, || KeyOrigin::raw(path));
    }
    if process::small_file::as_utf8(content).starts_with(locked::RECOVERY_HEADING.as_bytes()) {
        return Err(KeyError::RecoveryFile { path: path.to_owned() });
    }
    let secrets = manifest::parse(path, content, secret::VOLUME_KEY_BYTES)?;
    secret::open_volume_key(&secret::pick_volume_secret(path, secrets)?, namespace_keys)
}

/// The namespace's keys in the content of a file.
fn namespace_keys(path: &Path, content: &[u8]) -> Result<NamespaceKeys, KeyError> {
    if content.len() == secret::NAMESPACE_KEY_BYTES {
        return Ok(NamespaceKey::new(content)?.into());
    }
    let secrets = manifest::parse(path, content, secret::NAMESPACE_KEY_BYTES)?;
    secret::open_namespace_keys(&secret::pick_namespace_secret(path, secrets)?)
}

/// Reads a whole key file into memory that is wiped when it is freed.
fn read(path: &Path) -> Result<Zeroizing<Vec<u8>>, KeyError> {
    let failed = |source: io::Error| KeyError::Read { path: path.to_owned(), source };
    let mut file = File::open(path).map_err(failed)?;
    let mode = file.metadata().map_err(failed)?.permissions().mode();
    if mode & OTHERS_MAY_READ != 0 {
        log::warn!("key file {} can be read by every user of this host: run `chmod o-rwx` on it", path.display());
    }
    // A buffer that never grows: growing would leave copies behind.
    let mut content = Zeroizing::new(vec![0; FILE_BYTES_MAX + 1]);
    let mut length = 0;
    while length < content.len() {
        match file.read(&mut content[length..]) {
            Ok(0) => break,
            Ok(count) => length += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(failed(error)),
        }
    }
    if length > FILE_BYTES_MAX {
        return Err(KeyError::TooLarge { path: path.to_owned() });
    }
    content.truncate(length);
    Ok(content)
}

/// Kubernetes' own limit for a Secret is 1 MiB.
const FILE_BYTES_MAX: usize = 2 << 20;

const OTHERS_MAY_READ: u32 = 0o004;

#[cfg(test)]
mod tests;
