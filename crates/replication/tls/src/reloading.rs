//! Reads the certificates again when their files change.
//!
//! [`Reloading::current`] looks at the files, at most once a second, and reads them if one has changed. If they cannot
//! be used, as in the middle of a renewal, the old certificates stay in force. The log says so once, and the files are
//! read again every second until they are valid. Open connections keep the certificates that they began with.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, Mutex, RwLock};
use std::time::{Duration, Instant, SystemTime};

use super::configs::Configs;
use super::expiry::Expiry;
use super::files::{FilesError, TlsPaths};
use process::locks::{try_lock, unpoisoned};

/// A node's configurations, always from the latest valid files.
#[derive(Debug)]
pub struct Reloading {
    paths: TlsPaths,
    shown: RwLock<Arc<Configs>>,
    watch: Mutex<Watch>,
}

#[derive(Debug)]
struct Watch {
    looked: Instant,
    /// The stamps of the files at the last attempt to load them.
    stamps: Stamps,
    /// The logged error of the last attempt, if that attempt failed.
    complaint: Option<String>,
    /// True once an overdue revocation list has been logged.
    is_overdue: bool,
    /// The expiry warnings already logged for the certificates in use.
    expiry: Expiry,
}

impl Reloading {
    /// Loads the files for the first time. Fails if they are unusable, as there are no older certificates to keep.
    pub fn open(paths: TlsPaths) -> Result<Reloading, FilesError> {
        let stamps = Stamps::of(&paths);
        let configs = Configs::load(&paths, SystemTime::now())?;
        let is_overdue = note_overdue(&paths, &configs, SystemTime::now());
        let mut expiry = Expiry::default();
        note_expiry(&mut expiry, &paths, &configs, SystemTime::now());
        let watch = Watch { looked: Instant::now(), stamps, complaint: None, is_overdue, expiry };
        Ok(Reloading { paths, shown: RwLock::new(Arc::new(configs)), watch: Mutex::new(watch) })
    }

    /// The latest valid configurations. Once a second, this looks at the files, and reads them if they have changed.
    pub fn current(&self) -> Arc<Configs> {
        self.current_at(Instant::now(), SystemTime::now())
    }

    fn current_at(&self, now: Instant, time: SystemTime) -> Arc<Configs> {
        // If another thread is checking the files, do not wait: return the configurations loaded earlier.
        if let Some(mut watch) = try_lock(&self.watch) {
            self.look(&mut watch, now, time);
        }
        unpoisoned(self.shown.read()).clone()
    }

    fn look(&self, watch: &mut Watch, now: Instant, time: SystemTime) {
        if now.saturating_duration_since(watch.looked) < INTERVAL {
            return;
        }
        watch.looked = now;
        let shown = unpoisoned(self.shown.read()).clone();
        note_expiry(&mut watch.expiry, &self.paths, &shown, time);
        if !watch.is_overdue {
            watch.is_overdue = note_overdue(&self.paths, &shown, time);
        }
        // The stamps are taken before the files are read. If a file changes meanwhile, the next look finds that.
        let stamps = Stamps::of(&self.paths);
        // Unchanged files can become valid: a certificate may not have been valid yet at the last attempt.
        if stamps == watch.stamps && watch.complaint.is_none() {
            return;
        }
        watch.stamps = stamps;
        match Configs::load(&self.paths, time) {
            Ok(configs) => {
                log::info!("reloaded the certificate in {}", self.paths.cert.display());
                watch.is_overdue = note_overdue(&self.paths, &configs, time);
                watch.complaint = None;
                watch.expiry = Expiry::default();
                *unpoisoned(self.shown.write()) = Arc::new(configs);
            }
            Err(error) => {
                let text = error.to_string();
                if watch.complaint.as_ref() != Some(&text) {
                    log::warn!("cannot reload the certificate, and continue with the previous one: {text}");
                }
                watch.complaint = Some(text);
            }
        }
    }

    pub fn paths(&self) -> &TlsPaths {
        &self.paths
    }
}

/// The metadata by which a change to each file is detected: device, inode, length, and mtime and ctime in nanoseconds.
/// `None` for a missing file.
#[derive(Debug, PartialEq, Eq)]
struct Stamps(Vec<Option<[i128; 5]>>);

impl Stamps {
    fn of(paths: &TlsPaths) -> Stamps {
        let TlsPaths { cert, key, ca, crl } = paths;
        let removed = paths.removed();
        let all = [cert, key, ca, &removed].into_iter().chain(crl);
        Stamps(all.map(|path| stamp(path)).collect())
    }
}

fn stamp(path: &Path) -> Option<[i128; 5]> {
    let data = fs::metadata(path).ok()?;
    let time = |seconds: i64, nanoseconds: i64| i128::from(seconds) * 1_000_000_000 + i128::from(nanoseconds);
    Some([
        data.dev().into(),
        data.ino().into(),
        data.len().into(),
        time(data.mtime(), data.mtime_nsec()),
        time(data.ctime(), data.ctime_nsec()),
    ])
}

/// Warns if a certificate is about to expire.
fn note_expiry(expiry: &mut Expiry, paths: &TlsPaths, configs: &Configs, time: SystemTime) {
    let [own, authority] = configs.lives;
    expiry.note((&paths.cert, own), (&paths.ca, authority), time);
}

/// Warns if a revocation list is overdue. Returns whether one is.
fn note_overdue(paths: &TlsPaths, configs: &Configs, time: SystemTime) -> bool {
    let (Some(path), Some(due)) = (&paths.crl, configs.crl_next_update) else { return false };
    if due <= time {
        log::warn!("a revocation list in {} is overdue: replace it with a newer one", path.display());
    }
    due <= time
}

const INTERVAL: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::super::authority::{Authority, Life};
    use super::super::fixture::{Fixture, HOUR, life, over_and_early};
    use super::*;

    /// Asks for the current configurations at later and later times.
    struct Reader {
        reloading: Reloading,
        now: Instant,
        time: SystemTime,
    }

    impl Reader {
        fn open(paths: &TlsPaths) -> Reader {
            Reader { reloading: Reloading::open(paths.clone()).unwrap(), now: Instant::now(), time: SystemTime::now() }
        }

        fn next(&mut self) -> Arc<Configs> {
            self.now += 2 * INTERVAL;
            self.reloading.current_at(self.now, self.time)
        }

        fn complaint(&self) -> Option<String> {
            self.reloading.watch.lock().unwrap().complaint.clone()
        }
    }

    #[test]
    fn changed_files_are_read_and_unchanged_ones_are_not() {
        let fixture = Fixture::create();
        let paths = fixture.node("node-a");
        let mut reader = Reader::open(&paths);
        let first = reader.next();
        assert!(first.names.has("node-a"));
        assert!(Arc::ptr_eq(&first, &reader.next()));

        let renewed = fixture.authority.issue(&["node-a".into(), "node-a.example".into()], life()).unwrap();
        assert_eq!(fixture.write_issued("node-a", &renewed), paths);
        let second = reader.next();
        assert!(second.names.has("node-a.example"));
        assert!(!Arc::ptr_eq(&first.server, &second.server) && !Arc::ptr_eq(&first.client, &second.client));
        assert!(Arc::ptr_eq(&second, &reader.next()));
    }

    #[test]
    fn files_are_looked_at_once_a_second() {
        let fixture = Fixture::create();
        let mut reader = Reader::open(&fixture.node("node-a"));
        let first = reader.next();
        fixture.node("node-a");
        let soon = reader.reloading.current_at(reader.now + INTERVAL - Duration::from_nanos(1), reader.time);
        assert!(Arc::ptr_eq(&first, &soon));
        let later = reader.reloading.current_at(reader.now + INTERVAL, reader.time);
        assert!(!Arc::ptr_eq(&first, &later));
    }

    #[test]
    fn invalid_files_leave_the_old_certificates_in_force() {
        let fixture = Fixture::create();
        let paths = fixture.node("node-a");
        let mut reader = Reader::open(&paths);
        let first = reader.next();

        fixture.write("node-a-cert", "nonsense");
        assert!(Arc::ptr_eq(&first, &reader.next()));
        let complaint = reader.complaint().unwrap();
        assert!(complaint.contains("node-a-cert"), "{complaint}");

        // A renewal replaces one file after the other.
        let renewed = fixture.issue("node-a");
        fixture.write("node-a-cert", &renewed.certificate);
        assert!(Arc::ptr_eq(&first, &reader.next()));
        assert_ne!(reader.complaint().unwrap(), complaint);
        fixture.write("node-a-key", renewed.key.as_bytes());
        assert!(!Arc::ptr_eq(&first, &reader.next()));
        assert_eq!(reader.complaint(), None);

        let second = reader.next();
        std::fs::remove_file(&paths.ca).unwrap();
        assert!(Arc::ptr_eq(&second, &reader.next()));
        assert!(reader.complaint().unwrap().contains("cannot read"));
        fixture.write("ca", fixture.authority.certificate());
        assert!(!Arc::ptr_eq(&second, &reader.next()));
    }

    #[test]
    fn an_early_certificate_comes_into_force_when_it_is_valid() {
        let fixture = Fixture::create();
        let mut reader = Reader::open(&fixture.node("node-a"));
        let first = reader.next();
        let (_, early) = over_and_early();
        fixture.write_issued("node-a", &fixture.authority.issue(&["node-a".to_owned()], early).unwrap());
        fixture.write("ca", Authority::create(Life { end: early.end, ..life() }).unwrap().certificate());
        assert!(Arc::ptr_eq(&first, &reader.next()));
        assert!(reader.complaint().unwrap().contains("not valid before"));
        reader.time = early.begin + HOUR / 2;
        assert!(reader.next().not_after > first.not_after);
        assert_eq!(reader.complaint(), None);
    }

    #[test]
    fn a_new_revocation_list_comes_into_force() {
        let fixture = Fixture::create();
        let crl = Some(fixture.write("crl", fixture.revoke(&[])));
        let mut reader = Reader::open(&TlsPaths { crl, ..fixture.node("node-a") });
        let first = reader.next();
        fixture.write("crl", fixture.revoke(&[&fixture.issue("node-b")]));
        assert!(!Arc::ptr_eq(&first, &reader.next()));
    }

    #[test]
    fn an_overdue_revocation_list_is_noticed_until_there_is_a_newer_one() {
        let fixture = Fixture::create();
        let crl = Some(fixture.write("crl", fixture.revoke(&[])));
        let mut reader = Reader::open(&TlsPaths { crl, ..fixture.node("node-a") });
        let due = reader.next().crl_next_update.unwrap();
        let is_overdue = |reader: &Reader| reader.reloading.watch.lock().unwrap().is_overdue;
        assert!(!is_overdue(&reader));
        reader.time = due;
        reader.next();
        assert!(is_overdue(&reader));
        reader.time = SystemTime::now();
        fixture.write("crl", fixture.revoke(&[&fixture.issue("node-b")]));
        reader.next();
        assert!(!is_overdue(&reader));
    }

    #[test]
    fn the_first_files_must_be_valid() {
        let fixture = Fixture::create();
        let paths = fixture.node("node-a");
        fixture.write("node-a-key", "nonsense");
        assert!(matches!(Reloading::open(paths), Err(FilesError::NoKey { .. })));
    }
}
