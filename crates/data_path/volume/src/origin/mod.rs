//! Reads the [origin](model::Origin) of a clone: the parent's snapshot or the image that the clone was made from.
//!
//! A copy of a clone returns a [pattern](disk_format::layers::LACKING) for each sector that only the origin contains.
//! This process reads those sectors from the origin, and decrypts them with the parent's key. A guest gets that
//! plaintext, and the fill encrypts it with the clone's key.
//!
//! | file | job |
//! | --- | --- |
//! | `new` | the origin of a new clone, and how its secret is wrapped |
//! | `engine` | completes the reads of one queue |
//! | `parent` | an open parent, and its files if they are on this node |
//! | `direct_reads` | reads those files without blocking |
//! | `read_thread` | keeps those reads out of the thread of a queue, if the parent has copies |
//! | `merged` | puts the plaintext of a read together from the clone's sectors and the origin's |
//! | `fill` | copies the origin into the clone |
//! | `filler` | runs the fill in the background while a machine uses the clone |
//!
//! Invariant: the pattern never reaches a caller. If the origin fails, the read fails or waits.

mod direct_reads;
mod engine;
mod fill;
mod filler;
mod merged;
mod new;
mod parent;
mod read_thread;
#[cfg(test)]
mod tests;

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use rustix::fs::SeekFrom;
use rustix::io::Errno;
use uuid::Uuid;

use super::image::file::FileDisk;
use super::loss::Loss;
use super::snapshot::SnapshotContent;
use super::storage::Storage;
use block_io::holes;
use block_io::pass::JobMeter;
use block_io::statistics::OriginStatus;
use crypto::xts::XtsKey;
use disk_format::StoreError;
use disk_format::layers::is_lacking;
pub(crate) use engine::CloneEngines;
pub use fill::{FillError, fill, fill_around_damage, give_up};
pub use filler::{FillSettings, Filler};
use model::{Origin, OriginSource, Parent};
pub use new::NewOrigin;
use new::Secret;
use parent::{OpenedParent, ParentFiles};
use process::locks::{lock, try_lock};
use replication_io::snapshot::Sought;

/// Reads the origin of one clone. Thread-safe. It opens the origin at the first read, and again after a failure.
pub struct OriginReader {
    source: OriginSource,
    size_bytes: u64,
    /// The clone's storage, whose key encrypts what is read.
    storage: Arc<Storage>,
    way: Way,
    /// The parent's key or the image's digest. `None` once the clone has dropped its origin.
    secret: Mutex<Option<Arc<Secret>>>,
    opened: Mutex<Option<Opened>>,
    state: Mutex<State>,
    release: OnceLock<Release>,
}

/// How this process can reach an origin.
pub enum Way {
    /// At this path: the image file, or the folder of a parent without copies.
    Path(PathBuf),
    /// Through the copies that the parent's view names.
    Copies(OpenParent),
    /// The origin is out of reach, for the given reason.
    Closed(String),
}

/// A function that opens the snapshot of a replicated parent, given the parent's key.
pub type OpenParent = Box<dyn Fn(&Parent, &XtsKey) -> Result<SnapshotContent, OriginError> + Send + Sync>;

/// A function that tells a parent, given its key, that the clone no longer needs it. It is called again after an error.
pub type Release = Box<dyn Fn(&Parent, &XtsKey) -> io::Result<()> + Send + Sync>;

/// The reason why an origin could not be read.
#[derive(Clone, Debug, thiserror::Error)]
pub enum OriginError {
    /// The origin is unreachable, and may come back.
    #[error("{0}")]
    Away(String),
    /// The origin is gone or unusable, and waiting will not help.
    #[error("{0}")]
    Lost(String),
    /// Some block of the range cannot be read. The rest of the origin is not affected.
    #[error("{0}")]
    Damaged(String),
    /// Some block of the range is lost. The rest of the origin is not affected.
    #[error("{reason}")]
    LostBlock { reason: String, loss: Loss },
}

/// An open origin.
#[derive(Clone)]
enum Opened {
    Parent(Arc<OpenedParent>),
    Image(Arc<FileDisk>),
}

/// The progress of the fill and the last failures, shared between the readers, the fill and status requests.
#[derive(Default)]
struct State {
    filled_bytes: u64,
    /// The time and the cause of the last failed read, unless a read has succeeded since.
    failure: Option<(Instant, OriginError)>,
    /// The start of the last read that has met a damaged block.
    damaged_at: Option<u64>,
    /// Why the fill is stuck, if the cause is not the origin.
    obstacle: Option<String>,
    /// When a machine first used the clone in this process.
    first_use: Option<Instant>,
    /// True if a user has asked for the fill to start without its delay.
    is_asked: bool,
    /// The number of [`Filler`]s that exist for this clone.
    fillers: usize,
    is_filling: bool,
    meter: JobMeter,
    /// True once a fill in this process has recorded that the whole origin is copied.
    is_filled: bool,
    tolerance: Tolerance,
}

/// Which unreadable origins count as empty, in a fill that may give its origin up.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Tolerance {
    #[default]
    None,
    /// Those of the ancestors. What the parent has written itself is still read then.
    OfAncestors,
    /// This one, too.
    OfOrigin,
    /// This origin has failed, and is empty from now on.
    GivenUp,
}

impl OriginReader {
    /// Creates the reader for the clone `id`. Returns `None` if `record` was made for another volume or key, or was
    /// altered.
    pub(super) fn new(record: &Origin, id: Uuid, key: &XtsKey, storage: Arc<Storage>, way: Way) -> Option<Self> {
        Some(OriginReader {
            secret: Mutex::new(Some(Arc::new(Secret::unwrap(record, id, key)?))),
            source: record.source.clone(),
            size_bytes: record.size_bytes,
            storage,
            way,
            opened: Mutex::default(),
            state: Mutex::new(State { filled_bytes: record.filled_bytes, ..State::default() }),
            release: OnceLock::new(),
        })
    }

    pub fn source(&self) -> &OriginSource {
        &self.source
    }

    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// The path of the image, or of the folder of a parent without copies.
    pub fn path(&self) -> Option<&Path> {
        match &self.way {
            Way::Path(path) => Some(path),
            Way::Copies(_) | Way::Closed(_) => None,
        }
    }

    /// Sets the function that releases the parent once the clone is filled. Only the first call has an effect.
    pub fn set_release(&self, release: Release) {
        let _ = self.release.set(release);
    }

    /// Accepts the file at the image's path as the origin, although it cannot be recognized.
    ///
    /// That happens if version 0.6 made the clone, and the image's modification time was rounded since. Only the size
    /// can be checked then: another size fails with [`OriginError::Lost`]. Does nothing for other origins.
    pub fn trust_image(&self) -> Result<(), OriginError> {
        let (OriginSource::Image(record), Way::Path(path)) = (&self.source, &self.way) else { return Ok(()) };
        let opened = FileDisk::open_unrecognizable(path, record);
        let Some(image) = opened.map_err(|error| OriginError::lost(error).of(&self.source))? else { return Ok(()) };
        if image.size_bytes().next_multiple_of(self.storage.unit() as u64) != self.size_bytes {
            return Err(OriginError::lost("it has another size, and so is another image").of(&self.source));
        }
        if let Some(secret) = lock(&self.secret).as_mut() {
            *secret = Arc::new(Secret::Digest(image.digest()));
        }
        Ok(())
    }

    /// Opens an origin on this host now, and returns the files and folders that its reads need access to.
    pub fn open_paths(&self) -> Result<Vec<PathBuf>, OriginError> {
        if lock(&self.state).filled_bytes >= self.size_bytes {
            return Ok(Vec::new());
        }
        let path = match &self.way {
            Way::Copies(_) => return Ok(Vec::new()),
            Way::Closed(reason) => return Err(OriginError::lost(reason).of(&self.source)),
            Way::Path(path) => path,
        };
        match self.with_opened(|opened| Ok(opened.clone()))? {
            Opened::Image(_) => Ok(vec![path.clone()]),
            Opened::Parent(parent) => parent.sectors.open_paths(),
        }
    }

    /// The progress of the fill and its last trouble. `None` once the clone has dropped its origin.
    pub fn status(&self) -> Option<OriginStatus> {
        if !self.is_needed() {
            return None;
        }
        let state = lock(&self.state);
        let failure = state.failure.as_ref().map(|(_, error)| error.to_string());
        Some(OriginStatus {
            name: self.source.to_string(),
            size_bytes: self.size_bytes,
            filled_bytes: state.filled_bytes,
            filling: state.is_filling,
            trouble: failure.or_else(|| state.obstacle.clone()),
            damaged_at: state.damaged_at.filter(|at| *at >= state.filled_bytes),
        })
    }

    /// The error of the last read of the origin, or `None` if that read succeeded.
    pub(super) fn failure(&self) -> Option<OriginError> {
        lock(&self.state).failure.as_ref().map(|(_, error)| error.clone())
    }

    /// Asks the background fill to skip its delay. Returns false if no machine uses the clone in this process.
    pub(super) fn fill_now(&self) -> bool {
        let mut state = lock(&self.state);
        if state.fillers == 0 {
            return false;
        }
        state.is_asked = true;
        true
    }

    /// Reads zeros from now on where an ancestor cannot read its own origin.
    pub(super) fn tolerate_lost_ancestors(&self) {
        let mut state = lock(&self.state);
        state.tolerance = Tolerance::OfAncestors;
        state.failure = None;
        drop(state);
        *lock(&self.opened) = None;
    }

    /// Does what [`with_opened`](Self::with_opened) does, but returns `None` for an origin that counts as empty.
    fn unless_given_up<T>(
        &self,
        work: impl FnMut(&Opened) -> Result<T, OriginError>,
    ) -> Result<Option<T>, OriginError> {
        let tolerance = lock(&self.state).tolerance;
        if tolerance == Tolerance::GivenUp {
            return Ok(None);
        }
        match self.with_opened(work) {
            Err(OriginError::Away(_) | OriginError::Lost(_)) if tolerance == Tolerance::OfOrigin => {
                let before = std::mem::replace(&mut lock(&self.state).tolerance, Tolerance::GivenUp);
                if before != Tolerance::GivenUp {
                    log::warn!("the data that only {} has is lost", self.source);
                }
                Ok(None)
            }
            done => done.map(Some),
        }
    }

    /// Returns true until the clone has dropped its origin.
    pub(super) fn is_needed(&self) -> bool {
        lock(&self.secret).is_some()
    }

    fn is_filled(&self) -> bool {
        lock(&self.state).is_filled || !self.is_needed()
    }

    /// Updates the progress from the stored record. If there is no record any more, closes the origin and forgets its
    /// key.
    pub(super) fn follow(&self, record: Option<&Origin>) {
        match record {
            Some(record) => lock(&self.state).filled_bytes = record.filled_bytes,
            None => {
                *lock(&self.secret) = None;
                *lock(&self.opened) = None;
            }
        }
    }

    /// Replaces each sector of `sealed` that has the pattern by the origin's sector, encrypted with the clone's key.
    fn complete(&self, at: u64, sealed: &mut [u8]) -> Result<(), OriginError> {
        let unit = self.storage.unit();
        let lacking: Vec<bool> = sealed.chunks(unit).map(is_lacking).collect();
        let Some(first) = lacking.iter().position(|is_lacking| *is_lacking) else { return Ok(()) };
        let last = lacking.iter().rposition(|is_lacking| *is_lacking).unwrap_or(first);
        // One read of the whole span costs less than one for each run of missing sectors.
        let mut scratch = block_io::buffer::Scratch::default();
        let theirs = scratch.bytes((last + 1 - first) * unit);
        self.read_sealed(at + (first * unit) as u64, theirs)?;
        for sector in (first..=last).filter(|sector| lacking[*sector]) {
            sealed[sector * unit..][..unit].copy_from_slice(&theirs[(sector - first) * unit..][..unit]);
        }
        Ok(())
    }

    /// Reads whole sectors of the origin, and encrypts all that are not zeros with the clone's key.
    ///
    /// `bytes` must be aligned for direct I/O.
    fn read_sealed(&self, at: u64, bytes: &mut [u8]) -> Result<(), OriginError> {
        self.read_plain(at, bytes)?;
        let runs: Vec<holes::Run> = holes::runs(bytes, self.storage.unit()).filter(|run| !run.hole).collect();
        for run in runs {
            self.storage.seal(at + run.range.start as u64, &mut bytes[run.range]);
        }
        Ok(())
    }

    /// Reads whole sectors of the origin as plaintext. `bytes` must be aligned for direct I/O.
    fn read_plain(&self, at: u64, bytes: &mut [u8]) -> Result<(), OriginError> {
        let read = self.unless_given_up(|opened| {
            if at + bytes.len() as u64 > self.size_bytes {
                return Err(OriginError::Lost("it ends before".to_owned()));
            }
            match opened {
                Opened::Parent(parent) => parent.sectors.read_plain(at, bytes),
                Opened::Image(image) => image.read(at, bytes).map_err(OriginError::lost),
            }
        });
        if matches!(read, Err(OriginError::Damaged(_) | OriginError::LostBlock { .. })) {
            lock(&self.state).damaged_at = Some(at);
        }
        if read?.is_none() {
            bytes.fill(0);
        }
        Ok(())
    }

    /// The open parent. Never waits: returns `None` while another thread opens the origin.
    fn opened_parent(&self) -> Option<Arc<OpenedParent>> {
        match try_lock(&self.opened)?.as_ref()? {
            Opened::Parent(parent) => Some(parent.clone()),
            Opened::Image(_) => None,
        }
    }

    /// Closes a parent whose copy on this node no longer serves it. Its open files would keep their space and their drive.
    pub fn close_if_outdated(&self) {
        let local = self.opened_parent().and_then(|parent| parent.sectors.direct());
        if local.is_some_and(|files| !files.confirms_reads()) {
            *lock(&self.opened) = None;
        }
    }

    /// The files of the open parent, if they are on this node and have been read before. Never waits.
    fn parent_files(&self) -> Option<Arc<ParentFiles>> {
        self.opened_parent()?.files()
    }

    /// Finds the next data or hole in the origin, from `at` on. Returns the origin's size if there is none.
    pub(super) fn seek(&self, at: u64, sought: Sought) -> Result<u64, OriginError> {
        let found = self.unless_given_up(|opened| match opened {
            Opened::Parent(parent) => parent.sectors.find(at, sought),
            Opened::Image(image) => image.seek(at, sought).map_err(OriginError::lost),
        });
        let in_empty_origin = if sought == Sought::Data { self.size_bytes } else { at };
        Ok(found?.unwrap_or(in_empty_origin).clamp(at.min(self.size_bytes), self.size_bytes))
    }

    /// Finds the next data or hole in a clone, from `at` on. Returns `u64::MAX` if there is none.
    ///
    /// `own` does the same search in the clone's own storage. Within `unfilled`, the origin's data counts, too.
    pub(super) fn seek_with<E: From<OriginError>>(
        &self,
        unfilled: Range<u64>,
        mut at: u64,
        sought: Sought,
        own: impl Fn(u64) -> Result<u64, E>,
    ) -> Result<u64, E> {
        if sought == Sought::Data {
            let start = at.max(unfilled.start);
            let mut in_origin = u64::MAX;
            if start < unfilled.end {
                let found = self.seek(start, sought)?;
                if found < unfilled.end {
                    in_origin = found;
                }
            }
            return Ok(own(at)?.min(in_origin));
        }
        loop {
            let hole = own(at)?;
            at = if unfilled.contains(&hole) { self.seek(hole, sought)? } else { hole };
            if at == hole {
                return Ok(at);
            }
        }
    }

    /// Does what [`seek_with`](Self::seek_with) does, with the arguments and results of `lseek`.
    ///
    /// Fails with `EINVAL` while the origin is unreadable, so that callers treat the whole disk as data.
    pub(super) fn lseek_with(
        &self,
        unfilled: Range<u64>,
        place: SeekFrom,
        own: impl Fn(SeekFrom) -> Result<u64, Errno>,
    ) -> Result<u64, Errno> {
        let found = match place {
            SeekFrom::Data(at) => self.seek_with(unfilled, at, Sought::Data, |at| match own(SeekFrom::Data(at)) {
                Err(Errno::NXIO) => Ok(u64::MAX),
                found => found,
            })?,
            SeekFrom::Hole(at) => self.seek_with(unfilled, at, Sought::Hole, |at| match own(SeekFrom::Hole(at)) {
                Err(Errno::NXIO) => Ok(at),
                found => found,
            })?,
            _ => return Err(Errno::INVAL),
        };
        if found == u64::MAX { Err(Errno::NXIO) } else { Ok(found) }
    }

    /// Runs `work` on the open origin, and records and logs whether the origin can be read.
    fn with_opened<T>(&self, work: impl FnMut(&Opened) -> Result<T, OriginError>) -> Result<T, OriginError> {
        let secret = lock(&self.secret).clone().ok_or_else(|| OriginError::Away("the clone is filled".to_owned()))?;
        // Repeat a recent failure at once, so that many requests do not each wait for the same unreachable nodes.
        if let Some((failed_at, error)) = &lock(&self.state).failure
            && failed_at.elapsed() < RETRY
        {
            return Err(error.clone());
        }
        let done = self.run_or_reopen(&secret, work).map_err(|error| error.of(&self.source));
        if matches!(done, Err(OriginError::Damaged(_) | OriginError::LostBlock { .. })) {
            return done;
        }
        let failure = done.as_ref().err().map(|error| (Instant::now(), error.clone()));
        let before = std::mem::replace(&mut lock(&self.state).failure, failure);
        match (before, &done) {
            (None, Err(error)) if !self.is_filled() => log::warn!("{error}"),
            (Some(_), Ok(_)) => log::info!("{} can be read again", self.source),
            _ => {}
        }
        done
    }

    /// Runs `work` on the open origin. If none is open or the work fails, opens the origin anew and runs it there.
    fn run_or_reopen<T>(
        &self,
        secret: &Secret,
        mut work: impl FnMut(&Opened) -> Result<T, OriginError>,
    ) -> Result<T, OriginError> {
        let opened = lock(&self.opened).clone();
        if let Some(opened) = &opened
            && let Ok(done) = work(opened)
        {
            return Ok(done);
        }
        // The open parent may have moved, or have been filled itself.
        let reopened = self.open_anew(opened.as_ref(), secret)?;
        work(&reopened)
    }

    /// Opens the origin in place of the `failed` handle. If another thread has just done so, returns its handle.
    fn open_anew(&self, failed: Option<&Opened>, secret: &Secret) -> Result<Opened, OriginError> {
        let mut opened = lock(&self.opened);
        if let Some(present) = &*opened {
            let has_failed = failed.is_some_and(|failed| failed.is(present));
            if !has_failed {
                return Ok(present.clone());
            }
        }
        *opened = None;
        let new = match (&self.source, secret, &self.way) {
            (.., Way::Closed(reason)) => return Err(OriginError::Lost(reason.clone())),
            (OriginSource::Parent(parent), Secret::Key(key), Way::Copies(open)) => Opened::parent(open(parent, key)?),
            (OriginSource::Parent(parent), Secret::Key(key), Way::Path(dir)) => {
                Opened::parent(in_folder(dir, parent, key)?)
            }
            (OriginSource::Image(image), Secret::Digest(digest), Way::Path(path)) => {
                Opened::Image(FileDisk::open_again(path, image, digest).map_err(OriginError::lost)?.into())
            }
            _ => return Err(OriginError::Lost("this kind of volume cannot have it as its origin".to_owned())),
        };
        if let Opened::Parent(parent) = &new
            && let Some(next) = parent.sectors.origin()
            && lock(&self.state).tolerance != Tolerance::None
        {
            lock(&next.state).tolerance = Tolerance::OfOrigin;
        }
        Ok(opened.insert(new).clone())
    }

    /// Closes the origin, and tells a parent that the clone no longer needs it.
    fn release(&self) -> io::Result<()> {
        let secret = lock(&self.secret).clone();
        *lock(&self.opened) = None;
        match (&self.source, secret.as_deref(), self.release.get()) {
            (OriginSource::Parent(parent), Some(Secret::Key(key)), Some(release)) => release(parent, key),
            _ => Ok(()),
        }
    }
}

impl Opened {
    fn parent(content: SnapshotContent) -> Opened {
        Opened::Parent(Arc::new(OpenedParent::new(content.sectors)))
    }

    fn is(&self, other: &Opened) -> bool {
        match (self, other) {
            (Opened::Parent(one), Opened::Parent(other)) => Arc::ptr_eq(one, other),
            (Opened::Image(one), Opened::Image(other)) => Arc::ptr_eq(one, other),
            _ => false,
        }
    }
}

/// Finds the folder of the volume `parent`, which was in `dir` when the clone was made.
///
/// It is either still there, or was deleted and is kept for its clones beside `dir`.
pub fn parent_folder(dir: &Path, parent: Uuid) -> Option<PathBuf> {
    let has_it = |dir: &PathBuf| disk_format::read_superblock(dir).is_ok_and(|superblock| superblock.id == parent);
    [dir.to_owned(), disk_format::kept_folder(dir, parent)].into_iter().find(has_it)
}

/// Decrypts the parent's key from the record of the clone `id`, with the clone's `key`.
///
/// Returns `None` if the origin is an image, or if the record was made for another volume or key.
pub fn parent_key(record: &Origin, id: Uuid, key: &XtsKey) -> Option<XtsKey> {
    match Secret::unwrap(record, id, key)? {
        Secret::Key(key) => Some(key),
        Secret::Digest(_) => None,
    }
}

/// Opens the snapshot of a parent without copies.
fn in_folder(dir: &Path, parent: &Parent, key: &XtsKey) -> Result<SnapshotContent, OriginError> {
    let dir = parent_folder(dir, parent.volume).ok_or_else(|| OriginError::Away(why_missing(dir, parent.volume)))?;
    let content = SnapshotContent::of_layer(&dir, parent.layer, key).map_err(OriginError::away)?;
    match content {
        Some(content) if content.is_of(parent) => Ok(content),
        _ => Err(OriginError::gone()),
    }
}

/// Explains to a user why the parent was not found at `dir`.
fn why_missing(dir: &Path, parent: Uuid) -> String {
    for place in [dir.to_owned(), disk_format::kept_folder(dir, parent)] {
        if let Err(ref error @ StoreError::Io { ref source, .. }) = disk_format::read_superblock(&place)
            && source.kind() == io::ErrorKind::PermissionDenied
        {
            return format!("{error}. If the parent is another user's, fill the clone as root first");
        }
    }
    format!("{} is not its volume: if that was moved, correct the clone's link `origin`", dir.display())
}

/// Replaces the pattern in sectors that were read at offset `at`, blocking until the origin has answered.
///
/// Without an origin, it fails if any sector has the pattern.
pub(super) fn complete(
    origin: Option<&OriginReader>,
    unit: usize,
    at: u64,
    sealed: &mut [u8],
) -> Result<(), OriginError> {
    match origin {
        Some(origin) => origin.complete(at, sealed),
        None if sealed.chunks(unit).any(is_lacking) => {
            Err(OriginError::away("a copy is from before the end of the fill"))
        }
        None => Ok(()),
    }
}

impl OriginError {
    pub fn away(reason: impl ToString) -> OriginError {
        OriginError::Away(reason.to_string())
    }

    pub fn lost(reason: impl ToString) -> OriginError {
        OriginError::Lost(reason.to_string())
    }

    /// The error for a parent that no longer has the snapshot.
    pub fn gone() -> OriginError {
        OriginError::lost(
            "its volume no longer has that snapshot: see `sealblk disk recover` of that volume, or `sealblk disk fill --without-origin`",
        )
    }

    /// Adds the name of the origin to the message.
    fn of(self, source: &OriginSource) -> OriginError {
        let reason = format!("cannot read the origin {source}: {self}");
        match self {
            OriginError::Away(_) => OriginError::Away(reason),
            OriginError::Lost(_) => OriginError::Lost(reason),
            OriginError::Damaged(_) => OriginError::Damaged(reason),
            OriginError::LostBlock { loss, .. } => OriginError::LostBlock { reason, loss },
        }
    }
}

impl From<OriginError> for io::Error {
    fn from(error: OriginError) -> io::Error {
        io::Error::other(error)
    }
}

/// Converts to `EINVAL`, which `lseek` also returns for a device that cannot tell where its data is.
impl From<OriginError> for Errno {
    fn from(_: OriginError) -> Errno {
        Errno::INVAL
    }
}

/// How long after a failure other reads get the same error without trying the origin.
pub(super) const RETRY: Duration = Duration::from_millis(250);
/// How long a command waits for an unreachable origin. A machine waits without a limit.
pub const PATIENCE: Duration = Duration::from_secs(15);
