//! The targets that users name: a directory, or a bucket of S3.

use std::error::Error;
use std::fmt;
use std::fs::{self, DirEntry};
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::{Duration, Instant};

use futures::TryStreamExt;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt};
use tokio::runtime::Runtime;

use crate::{BackupError, Objects};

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
    store: Box<dyn ObjectStore>,
    runtime: Runtime,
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
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
        match place {
            TargetPlace::Directory(dir) => {
                if !dir.is_dir() {
                    return Err("there is no such directory: mount its disk, or create the directory".into());
                }
                let store = LocalFileSystem::new_with_prefix(dir)?.with_fsync(true);
                Ok(Target { place: TargetPlace::Directory(dir.canonicalize()?), store: Box::new(store), runtime })
            }
            TargetPlace::S3 { bucket, prefix } => {
                let store = crate::bucket::open(bucket, prefix)?;
                Ok(Target { place: place.clone(), store, runtime })
            }
        }
    }

    /// The place of the target, in a form that does not depend on how the user has written it.
    pub fn place(&self) -> &TargetPlace {
        &self.place
    }

    fn failed(&self, error: object_store::Error) -> BackupError {
        let target = self.place.to_string();
        let is_directory = matches!(self.place, TargetPlace::Directory(_));
        match system_error(&error) {
            Some(cause) if matches!(cause.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                BackupError::Full { target }
            }
            // The library's own words only repeat the path.
            Some(cause) if is_directory => BackupError::Target { target, source: cause.to_string().into() },
            _ => BackupError::Target { target, source: Box::new(error) },
        }
    }
}

/// The error of the operating system that has caused an error of the library.
fn system_error(error: &object_store::Error) -> Option<&io::Error> {
    let mut causes = std::iter::successors(error.source(), |&cause| cause.source());
    causes.find_map(|cause| cause.downcast_ref())
}

impl Objects for Target {
    fn put(&self, name: &str, content: Vec<u8>) -> Result<(), BackupError> {
        let stored = self.runtime.block_on(self.store.put(&Path::from(name), content.into()));
        stored.map(drop).map_err(|error| self.failed(error))
    }

    fn get(&self, name: &str) -> Result<Vec<u8>, BackupError> {
        let fetched = self.runtime.block_on(async {
            let answer = self.store.get(&Path::from(name)).await?;
            answer.bytes().await
        });
        match fetched {
            Ok(content) => Ok(content.into()),
            Err(object_store::Error::NotFound { .. }) => Err(BackupError::Missing { object: name.to_owned() }),
            Err(error) => Err(self.failed(error)),
        }
    }

    fn list(&self, directory: &str) -> Result<Vec<String>, BackupError> {
        let listed = self.runtime.block_on(async {
            let objects = self.store.list(Some(&Path::from(directory)));
            objects.map_ok(|object: ObjectMeta| object.location.to_string()).try_collect().await
        });
        listed.map_err(|error| self.failed(error))
    }

    fn directories(&self) -> Result<Vec<String>, BackupError> {
        if let TargetPlace::Directory(dir) = &self.place {
            // The library would fail at a `lost+found` that this user may not read, and at names that are not UTF-8.
            let entries = fs::read_dir(dir).and_then(Iterator::collect::<Result<Vec<_>, _>>);
            let entries = entries
                .map_err(|error| BackupError::Target { target: self.place.to_string(), source: error.into() })?;
            return Ok(entries.iter().filter_map(|entry| entry.file_name().into_string().ok()).collect());
        }
        let listed = self.runtime.block_on(self.store.list_with_delimiter(None));
        let top = listed.map_err(|error| self.failed(error))?;
        Ok(top.common_prefixes.iter().map(Path::to_string).collect())
    }

    fn delete(&self, name: &str) -> Result<(), BackupError> {
        let began = Instant::now();
        let mut attempts = 1;
        loop {
            match self.runtime.block_on(self.store.delete(&Path::from(name))) {
                Ok(()) | Err(object_store::Error::NotFound { .. }) => return Ok(()),
                // The library does not repeat a deletion that got no answer. That is safe here: no name is used again.
                Err(object_store::Error::Generic { .. }) if attempts < DELETIONS_MAX && began.elapsed() < PATIENCE => {
                    attempts += 1;
                }
                Err(error) => return Err(self.failed(error)),
            }
        }
    }

    fn tidy(&self, directory: &str, end: &str) {
        let TargetPlace::Directory(top) = &self.place else { return };
        for entry in entries_of(&top.join(directory)).filter(|entry| entry.file_name().as_os_str() < end) {
            remove_if_draft(&entry);
            entries_of(&entry.path()).for_each(|inner| remove_if_draft(&inner));
            // This fails for a file, and for a directory with pieces.
            let _ = fs::remove_dir(entry.path());
        }
    }

    fn concurrency(&self) -> usize {
        CONCURRENCY
    }
}

/// The entries of a directory, as far as they can be read.
fn entries_of(directory: &std::path::Path) -> impl Iterator<Item = DirEntry> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

/// The library writes an object under the name `NAME#NUMBER` first, and does not list such files.
fn remove_if_draft(entry: &DirEntry) {
    if entry.file_name().to_string_lossy().contains('#') {
        let _ = fs::remove_file(entry.path());
    }
}

const FORMS: &str = "write the path of a directory, or s3://BUCKET/PREFIX";
const CONCURRENCY: usize = 8;
const DELETIONS_MAX: usize = 5;
/// As long as the library repeats other requests.
const PATIENCE: Duration = Duration::from_secs(180);
