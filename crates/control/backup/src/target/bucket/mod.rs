//! A target that is a prefix in a bucket of S3.
//!
//! The library `object_store` finds the credentials, and makes and signs the requests. It hides the server's error
//! codes, and fails on keys that are not paths. So the answers pass through [`transport`] before the library sees them.
//!
//! | file | what it does |
//! | --- | --- |
//! | `settings` | reads and checks the variables that begin with `AWS_` |
//! | `client` | sets the library up |
//! | `transport` | sends one request, and ends it if the server is silent |
//! | `flow` | tells whether the bytes of an upload still leave this host |
//! | `failure` | why a request has failed, and what follows from that |
//! | `repeat` | repeats a request after a passing failure |
//! | `upload`, `listing` | store an object, and read a list page by page |

mod client;
mod failure;
mod flow;
mod listing;
mod repeat;
mod settings;
mod transport;
mod upload;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::TryStreamExt;
use object_store::ObjectStoreExt;
use object_store::path::Path;
use tokio::runtime::Runtime;

use super::variables::{self, Finding, Severity, Variable};
use super::{AnyError, TargetPlace};
use crate::objects::{Listed, Visitor};
use crate::{BackupError, Objects, Spool, SpoolWriter};
use client::Client;
use failure::{Failure, Meaning};
use listing::Depth;
use repeat::PATIENCE;
use settings::Settings;

/// Opens a prefix in a bucket, with the variables of this process.
pub fn open(bucket: &str, prefix: &str) -> Result<Box<dyn Objects + Send>, AnyError> {
    open_with(bucket, prefix, &variables::of_process())
}

/// Opens a prefix in a bucket. The address and the credentials come from `variables`.
pub fn open_with(bucket: &str, prefix: &str, variables: &[Variable]) -> Result<Box<dyn Objects + Send>, AnyError> {
    let settings = Settings::new(variables);
    settings.check()?;
    settings.check_credentials()?;
    for doubt in settings.doubts() {
        log::warn!("{doubt}");
    }
    // Amazon's directory buckets know neither MD5 nor Object Lock.
    let is_directory_bucket = bucket.ends_with("--x-s3");
    Ok(Box::new(Bucket {
        place: TargetPlace::S3 { bucket: bucket.to_owned(), prefix: prefix.to_owned() },
        prefix: if prefix.is_empty() { String::new() } else { format!("{prefix}/") },
        client: Client::new(&settings, bucket)?,
        runtime: tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?,
        sends_md5: AtomicBool::new(!settings.names_checksum() && !is_directory_bucket),
        has_answered: AtomicBool::new(false),
    }))
}

/// Finds what is wrong with the variables for S3, without a request. Variables for other purposes are ignored.
pub fn check_variables(variables: &[Variable]) -> Vec<Finding> {
    let settings = Settings::new(variables);
    let mut findings = settings::unknown_names(variables);
    if settings.is_empty() {
        return findings;
    }
    if let Err(mistake) = settings.check() {
        findings.push(mistake);
    } else if let Some(mistake) = client::refused_variable(&settings) {
        findings.push(mistake);
    } else if let Err(missing) = settings.check_credentials() {
        // Possibly no disk has its backups in S3.
        findings.push(Finding { severity: Severity::Doubt, ..missing });
    }
    findings.extend(settings.doubts());
    findings
}

struct Bucket {
    place: TargetPlace,
    /// The beginning of all keys. It is empty, or ends with `/`.
    prefix: String,
    client: Client,
    runtime: Runtime,
    /// False if the user has chosen another checksum, or the server takes no MD5.
    sends_md5: AtomicBool,
    /// True once a request has succeeded, which shows that the address is right.
    has_answered: AtomicBool,
}

impl Bucket {
    fn key(&self, name: &str) -> Result<Path, BackupError> {
        Path::parse(format!("{}{name}", self.prefix)).map_err(|error| self.unusable(error))
    }

    /// Makes a request, and repeats it after passing failures.
    fn request<T, E>(&self, attempt: impl AsyncFn() -> Result<T, E>) -> Result<T, Failure>
    where
        Failure: From<E>,
    {
        let began = Instant::now();
        repeat::repeat(PATIENCE, || match self.runtime.block_on(attempt()).map_err(Failure::from) {
            Ok(answer) => {
                self.has_answered.store(true, Ordering::Relaxed);
                Ok(answer)
            }
            Err(failure) if failure.is_bare_404() && self.may_be_no_bucket(began) => {
                Err(Failure::NotS3("it answers 404 without a code"))
            }
            Err(failure) => Err(failure),
        })
    }

    /// Whether a request that has got nothing but bare 404s since `began` has probably gone to a wrong address.
    fn may_be_no_bucket(&self, began: Instant) -> bool {
        !self.has_answered.load(Ordering::Relaxed) && began.elapsed() > PATIENCE_WITH_STRANGER
    }

    /// Passes on the outcome of an attempt for one object. After a bare 404, the bucket's list decides whether the object
    /// is absent, because some servers give no code for that.
    async fn confirm<T>(&self, key: &Path, outcome: Result<T, Failure>) -> Result<T, Failure> {
        match outcome {
            Err(failure) if failure.is_bare_404() && !self.is_listed(key).await? => Err(Failure::Unlisted),
            outcome => outcome,
        }
    }

    /// One attempt to read an object. Another attempt would not mend the inner error.
    async fn download(&self, key: &Path, name: &str, bytes_max: u64) -> Result<Result<Spool, BackupError>, Failure> {
        let object = self.client.store().get(key).await?;
        if object.meta.size > bytes_max {
            return Ok(Err(BackupError::oversized(name, bytes_max)));
        }
        let mut body = object.into_stream();
        let mut content = SpoolWriter::default();
        while let Some(part) = body.try_next().await.map_err(Failure::broken)? {
            if content.length_bytes() + part.len() as u64 > bytes_max {
                return Ok(Err(BackupError::oversized(name, bytes_max)));
            }
            if let Err(error) = content.append(&part) {
                return Ok(Err(error));
            }
        }
        Ok(content.finish())
    }

    fn unusable(&self, source: impl Into<AnyError>) -> BackupError {
        BackupError::Target { target: self.place.to_string(), source: source.into() }
    }
}

impl Objects for Bucket {
    fn put(&self, name: &str, content: &Spool) -> Result<(), BackupError> {
        let target = self.place.to_string();
        match self.upload(&self.key(name)?, content) {
            Ok(()) => Ok(()),
            Err(upload::Error::Spool(error)) => Err(error),
            Err(upload::Error::Request(failure)) => match failure.meaning() {
                Meaning::Full => Err(BackupError::Full { target }),
                Meaning::Absent | Meaning::Refused => Err(BackupError::Refused { target, source: failure.into() }),
                Meaning::Unusable => Err(self.unusable(failure)),
            },
        }
    }

    fn get(&self, name: &str, bytes_max: u64) -> Result<Spool, BackupError> {
        let key = self.key(name)?;
        let failure = match self.request(async || self.confirm(&key, self.download(&key, name, bytes_max).await).await)
        {
            Ok(outcome) => return outcome,
            Err(failure) => failure,
        };
        let object = name.to_owned();
        match failure.meaning() {
            Meaning::Absent => Err(BackupError::Missing { object }),
            Meaning::Full | Meaning::Refused => Err(BackupError::Unreadable { object, source: failure.into() }),
            Meaning::Unusable => Err(self.unusable(failure)),
        }
    }

    fn list(&self, directory: &str, visit: &mut Visitor<'_>) -> Result<(), BackupError> {
        self.for_each_page(directory, Depth::All, |page| {
            for object in &page.objects {
                if let Some(name) = listing::name_of(&object.key, &self.prefix) {
                    visit(Listed { name, length_bytes: object.length_bytes })?;
                }
            }
            Ok(())
        })
    }

    fn directories(&self) -> Result<Vec<String>, BackupError> {
        let mut names = Vec::new();
        self.for_each_page("", Depth::Top, |page| {
            let keys = page.directories.iter().map(|directory| directory.key());
            names.extend(keys.filter_map(|key| listing::name_of(key, &self.prefix)).map(str::to_owned));
            Ok(())
        })?;
        // Some servers give a directory on each page that has one of its objects.
        names.sort();
        names.dedup();
        Ok(names)
    }

    fn delete(&self, name: &str) -> Result<(), BackupError> {
        let key = self.key(name)?;
        // It is safe to repeat a deletion that got no answer, because no name is used again.
        let delete = async || self.client.store().delete(&key).await.map_err(Failure::from);
        match self.request(async || self.confirm(&key, delete().await).await) {
            Err(failure) if failure.meaning() != Meaning::Absent => Err(self.unusable(failure)),
            _ => Ok(()),
        }
    }

    fn concurrency(&self) -> usize {
        CONCURRENCY
    }
}

const CONCURRENCY: usize = 8;
/// For how long a server that has never answered as S3 does is asked again.
const PATIENCE_WITH_STRANGER: Duration = Duration::from_secs(5);
