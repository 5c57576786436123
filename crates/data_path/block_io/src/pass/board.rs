//! The jobs that threads of this process run on the files of volumes, so that the status can list them.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::time::Instant;

use super::{JobMeter, JobStatus, Progress, Watcher};
use process::locks::lock;

/// The watcher of a job in the background. The job is listed until this is dropped, and runs while `goes_on` returns true.
pub struct ListedJob<F> {
    entry: Arc<Entry>,
    goes_on: F,
}

struct Entry {
    path: PathBuf,
    meter: Mutex<JobMeter>,
}

static ENTRIES: Mutex<Vec<Weak<Entry>>> = Mutex::new(Vec::new());

impl<F: FnMut() -> bool> ListedJob<F> {
    /// Lists a job on the folder of a volume, or on a file in that folder.
    pub fn on(path: &Path, goes_on: F) -> ListedJob<F> {
        let entry = Arc::new(Entry { path: path.to_owned(), meter: Mutex::default() });
        let mut entries = lock(&ENTRIES);
        entries.retain(|entry| entry.strong_count() > 0);
        entries.push(Arc::downgrade(&entry));
        ListedJob { entry, goes_on }
    }
}

impl<F: FnMut() -> bool> Watcher for ListedJob<F> {
    fn advanced(&mut self, progress: Progress) {
        lock(&self.entry.meter).note(progress, Instant::now());
    }

    fn goes_on(&mut self) -> bool {
        (self.goes_on)()
    }

    fn trouble(&mut self, reason: &str) {
        lock(&self.entry.meter).note_error(reason);
    }
}

/// The jobs on the folder of a volume.
pub fn jobs_in(dir: &Path) -> Vec<JobStatus> {
    let entries = lock(&ENTRIES);
    let describe = |entry: Arc<Entry>| {
        let file = entry.path.strip_prefix(dir).ok()?.display().to_string();
        let status = lock(&entry.meter).status(Instant::now())?;
        Some(JobStatus { file: (!file.is_empty()).then_some(file), ..status })
    };
    entries.iter().filter_map(Weak::upgrade).filter_map(describe).collect()
}
