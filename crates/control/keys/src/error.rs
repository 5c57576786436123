//! Errors of reading, checking and making keys. No message contains the value of a field.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

use super::cluster::ClusterError;
use super::locked::Shut;
use super::names::{NameError, Namespace, ObjectName};
use cluster_names::WithoutCluster;
use crypto::LockedError;

/// The text after `--key` is not a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    /// The message does not repeat the text, which may be a key that was pasted.
    #[error(
        "--key needs a prefix: for a file write --key file:PATH, for a Secret kubernetes:NAMESPACE/NAME, for a PVC pvc:NAMESPACE/NAME"
    )]
    UnknownScheme,
    #[error("--key names no file: write file:PATH")]
    NoPath,
    #[error("--key lacks the namespace or the name: write kubernetes:NAMESPACE/NAME or pvc:NAMESPACE/NAME")]
    NoObject,
    #[error("--key has a name that is {0}")]
    Name(#[from] NameError),
    #[error(
        "--namespace-key cannot be a PVC, which has the key of a volume: write file:PATH or kubernetes:NAMESPACE/NAME"
    )]
    NotOfNamespace,
    #[error(transparent)]
    WithoutCluster(#[from] WithoutCluster),
}

/// A key could not be read, checked or made.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error("cannot read key file {}: {source}: check its path and permissions", .path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("key file {} is locked, and {reason}", .path.display())]
    Locked { path: PathBuf, reason: Shut },
    #[error("{} is the unlock file of a locked host, which only `sealblk key unlock --from` takes", .path.display())]
    RecoveryFile { path: PathBuf },
    #[error("the wrapping key in {} is mistyped or cut short: compare it with the original", .path.display())]
    Mistyped { path: PathBuf },
    #[error("{} has {found} wrapping keys: leave one in it", .path.display())]
    SeveralKeys { path: PathBuf, found: usize },
    #[error("{} has the key of a disk, and no wrapping key: give the file of `sealblk key save`", .path.display())]
    OfDisk { path: PathBuf },
    #[error("key file {} is larger than a Secret can be: check its path", .path.display())]
    TooLarge { path: PathBuf },
    #[error(
        "key file {} has {length_bytes} bytes and is not a Secret manifest: use a manifest in YAML or JSON, or exactly {expected_bytes} raw bytes",
        .path.display()
    )]
    NotAKey {
        path: PathBuf,
        length_bytes: usize,
        /// The length that would make it a raw key.
        expected_bytes: usize,
    },
    #[error(
        "key file {} ({length_bytes} bytes) is not a valid manifest at line {line}, column {column}: {remedy}, or use exactly {expected_bytes} raw bytes",
        .path.display()
    )]
    Syntax {
        path: PathBuf,
        length_bytes: usize,
        /// The length that would make it a raw key.
        expected_bytes: usize,
        /// Line, from 1.
        line: u64,
        /// Column, from 1.
        column: u64,
        remedy: &'static str,
    },
    #[error("key file {} is a manifest of kind {kind}: use one of kind Secret", .path.display())]
    WrongKind { path: PathBuf, kind: String },
    #[error("key file {} is an empty list: check the namespace and the selector of `kubectl get`", .path.display())]
    EmptyList { path: PathBuf },
    #[error(
        "key file {} has {found} Secrets that could hold the {wanted} key: leave exactly one in it",
        .path.display()
    )]
    NotOne {
        path: PathBuf,
        found: usize,
        /// `volume` or `namespace`.
        wanted: &'static str,
    },
    #[error("{origin} has no field `{field}`: restore the Secret from a backup")]
    MissingField { origin: KeyOrigin, field: &'static str },
    #[error(
        "{origin} holds the key of a namespace, not of a volume: give the volume's own Secret, with `kind: Secret`"
    )]
    OfNamespace { origin: KeyOrigin },
    #[error("{origin} holds its key only wrapped (no field `key`): give the key of its namespace with --namespace-key")]
    Wrapped { origin: KeyOrigin },
    #[error(
        "field `{field}` of {origin} has {length_bytes} bytes and must have {expected_bytes}: restore the Secret from a backup"
    )]
    FieldLength {
        origin: KeyOrigin,
        field: &'static str,
        /// Bytes found, after decoding.
        length_bytes: usize,
        /// Bytes that the format asks for.
        expected_bytes: usize,
    },
    #[error("field `{field}` of {origin} is not valid base64: encode it again, or restore the Secret from a backup")]
    Base64 { origin: KeyOrigin, field: &'static str },
    #[error("field `{field}` of {origin} is not text: write it in quotes")]
    NotText { origin: KeyOrigin, field: &'static str },
    #[error(
        "field `key` of {origin} does not match its `hmac`, so one of them is damaged: restore the Secret from a backup"
    )]
    HmacMismatch { origin: KeyOrigin },
    #[error(
        "field `vuk` of {origin} cannot be decrypted with this namespace key: give the key of the Secret's own namespace, or restore the Secret from a backup"
    )]
    UnwrapMismatch { origin: KeyOrigin },
    /// The two halves of the key are equal, which weakens XTS (FIPS 140-3 IG C.I).
    #[error("{origin} holds a key whose halves are equal, which is unsafe with XTS: create another key")]
    EqualHalves { origin: KeyOrigin },
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error("cannot start a thread that reads the key: {0}: check the limit of processes")]
    Thread(#[source] io::Error),
    #[error("stopped before the key was read")]
    Stopped,
    #[error(transparent)]
    Memory(#[from] LockedError),
    #[error("cannot draw random bytes for a key: {0}: check that getrandom(2) is allowed in this sandbox")]
    Random(#[source] getrandom::Error),
}

/// The file or Secret that a key is from, as errors name it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyOrigin(Place);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Place {
    File(PathBuf),
    Manifest { path: PathBuf, secret: String },
    Cluster { secret: String },
}

impl KeyOrigin {
    /// A file of raw bytes.
    pub(super) fn raw(path: &Path) -> KeyOrigin {
        KeyOrigin(Place::File(path.to_owned()))
    }

    /// A Secret in a manifest.
    pub(super) fn secret(path: &Path, namespace: Option<&str>, name: Option<&str>) -> KeyOrigin {
        let name = name.unwrap_or("(unnamed)");
        let secret = match namespace {
            Some(namespace) => format!("{namespace}/{name}"),
            None => name.to_owned(),
        };
        KeyOrigin(Place::Manifest { path: path.to_owned(), secret })
    }

    /// A Secret of a cluster.
    pub fn cluster(namespace: &Namespace, name: &ObjectName) -> KeyOrigin {
        KeyOrigin(Place::Cluster { secret: format!("{namespace}/{name}") })
    }
}

impl fmt::Display for KeyOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Place::File(path) => write!(f, "key file {}", path.display()),
            Place::Manifest { path, secret } => write!(f, "Secret {secret} in {}", path.display()),
            Place::Cluster { secret } => write!(f, "Secret {secret} of the cluster"),
        }
    }
}
