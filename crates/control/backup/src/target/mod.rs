//! The targets that users name: a directory, or a bucket of S3.

#[cfg_attr(not(feature = "s3"), path = "without_s3.rs")]
mod bucket;
mod directory;
pub mod variables;

use std::error::Error;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use object_store::path::Path;

use crate::objects::Visitor;
use crate::{BackupError, Objects, Spool};
use directory::Directory;

/// Where backups are stored, as a user has written it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TargetPlace {
    Directory(PathBuf),
    S3 { bucket: String, prefix: String },
}

impl FromStr for TargetPlace {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<TargetPlace, &'static str> {
        let Some(rest) = text.strip_prefix("s3://") else {
            if text.is_empty() || text.contains("://") {
                return Err(FORMS);
            }
            return Ok(TargetPlace::Directory(text.into()));
        };
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let is_bucket = bucket.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c));
        if bucket.is_empty() || !is_bucket {
            return Err(FORMS);
        }
        let prefix = Path::parse(prefix).map_err(|_| FORMS)?;
        Ok(TargetPlace::S3 { bucket: bucket.to_owned(), prefix: prefix.to_string() })
    }
}

impl fmt::Display for TargetPlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TargetPlace::Directory(dir) => dir.display().fmt(f),
            TargetPlace::S3 { bucket, prefix } if prefix.is_empty() => write!(f, "s3://{bucket}"),
            TargetPlace::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
}

/// An open target. Its methods block, and several threads may call them at once.
pub struct Target {
    /// A directory has its canonical path here.
    place: TargetPlace,
    store: Box<dyn Objects + Send>,
}

pub type AnyError = Box<dyn Error + Send + Sync>;

impl Target {
    /// Opens a target. A directory must exist: if a disk is not mounted, backups must not fill another one.
    ///
    /// The address and the credentials for S3 come from the environment variables that begin with `AWS_`.
    pub fn open(place: &TargetPlace) -> Result<Target, BackupError> {
        Target::connect(place).map_err(|source| BackupError::Target { target: place.to_string(), source })
    }

    fn connect(place: &TargetPlace) -> Result<Target, AnyError> {
        match place {
            TargetPlace::Directory(dir) => {
                if !dir.is_dir() {
                    return Err("there is no such directory: mount its disk, or create the directory".into());
                }
                let dir = dir.canonicalize()?;
                let store = Box::new(Directory::open(&dir)?);
                Ok(Target { place: TargetPlace::Directory(dir), store })
            }
            TargetPlace::S3 { bucket, prefix } => {
                Ok(Target { place: place.clone(), store: bucket::open(bucket, prefix)? })
            }
        }
    }

    /// The place of the target, in a form that does not depend on how the user has written it.
    pub fn place(&self) -> &TargetPlace {
        &self.place
    }

    /// Whether the target is a directory, in which one part can fail while the others work.
    pub fn is_directory(&self) -> bool {
        matches!(self.place, TargetPlace::Directory(_))
    }
}

impl Objects for Target {
    fn put(&self, name: &str, content: &Spool) -> Result<(), BackupError> {
        self.store.put(name, content)
    }

    fn get(&self, name: &str, bytes_max: u64) -> Result<Spool, BackupError> {
        self.store.get(name, bytes_max)
    }

    fn list(&self, directory: &str, visit: &mut Visitor<'_>) -> Result<(), BackupError> {
        self.store.list(directory, visit)
    }

    fn directories(&self) -> Result<Vec<String>, BackupError> {
        self.store.directories()
    }

    fn delete(&self, name: &str) -> Result<(), BackupError> {
        self.store.delete(name)
    }

    fn tidy(&self, directory: &str, end: &str) {
        self.store.tidy(directory, end);
    }

    fn concurrency(&self) -> usize {
        self.store.concurrency()
    }
}

const FORMS: &str = "write the path of a directory, or s3://BUCKET/PREFIX";
