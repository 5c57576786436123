//! The [origin](model::Origin) of a clone, as its process reads it.
//!
//! A copy answers with a [pattern](disk_format::layers::LACKING) for each sector that only the origin has. This process reads those
//! there, opens them with the parent's key, and seals them with the clone's. From then on they are sectors like any other.
//!
//! | file | job |
//! | --- | --- |
//! | `new` | the origin of a new clone, and how its secret is wrapped |
//! | `engine` | completes the reads of one queue |
//! | `fill` | copies the origin into the clone |
//! | `filler` | does that beside a machine |
//!
//! Invariant: no caller gets the pattern. A read whose origin fails, fails or waits.

mod engine;
mod fill;
mod filler;
mod new;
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
use super::snapshot::{SnapshotContent, SnapshotSectors};
use super::storage::Storage;
use block_io::holes;
use block_io::statistics::OriginStatus;
use crypto::xts::XtsKey;
use disk_format::StoreError;
use disk_format::layers::is_lacking;
pub(crate) use engine::CloneEngines;
pub use fill::{FillError, fill, give_up};
pub use filler::{FillSettings, Filler};
use model::{Origin, OriginSource, Parent};
pub use new::NewOrigin;
use new::Secret;
use process::locks::lock;
use replication_io::snapshot::Sought;

/// Reads the origin of one clone, for any thread. It opens that at the first read, and again after a failure.
pub struct OriginReader {
    source: OriginSource,
    size_bytes: u64,
    /// Has the clone's key.
    storage: Arc<Storage>,
    way: Way,
    /// None once the clone is filled.
    secret: Mutex<Option<Arc<Secret>>>,
    opened: Mutex<Option<Opened>>,
    state: Mutex<State>,
    release: OnceLock<Release>,
}

/// How a process gets to an origin.
pub enum Way {
    /// By the path of the image, or of the parent's folder.
    Path(PathBuf),
    /// By the parent's view.
    Copies(OpenParent),
    /// Not at all, for this reason.
    Closed(String),
}

/// Opens the snapshot of a replicated parent with its key.
pub type OpenParent = Box<dyn Fn(&Parent, &XtsKey) -> Result<SnapshotContent, OriginError> + Send + Sync>;

/// Tells a parent, with its key, that the clone needs it no more. It is called again after an error.
pub type Release = Box<dyn Fn(&Parent, &XtsKey) -> io::Result<()> + Send + Sync>;

/// Why an origin was not read.
#[derive(Clone, Debug, thiserror::Error)]
pub enum OriginError {
    /// It may come back.
    #[error("{0}")]
    Away(String),
    #[error("{0}")]
    Lost(String),
}

#[derive(Clone)]
enum Opened {
    Parent(Arc<SnapshotSectors>),
    Image(Arc<FileDisk>),
}

#[derive(Default)]
struct State {
    filled_bytes: u64,
    /// The last failure to read it, unless a read has succeeded since.
    failure: Option<(Instant, OriginError)>,
    /// Why the fill does not get on, if the origin is not the reason.
    obstacle: Option<String>,
    /// When a machine has first used the clone in this process.
    first_use: Option<Instant>,
    /// Whether the fill is not to wait.
    is_asked: bool,
    fillers: usize,
    is_filling: bool,
    /// The record has said that the origin is filled.
    is_filled: bool,
}

impl OriginReader {
    /// None unless the record belongs to the volume `id` with this key, and unchanged.
    pub(super) fn new(record: &Origin, (id, key): (Uuid, &XtsKey), storage: Arc<Storage>, way: Way) -> Option<Self> {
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

    /// Of the image, or of the parent if that is in one folder.
    pub fn path(&self) -> Option<&Path> {
        if let Way::Path(path) = &self.way { Some(path) } else { None }
    }

    /// Says who tells the parent when the clone is filled. Only the first call counts.
    pub fn set_release(&self, release: Release) {
        let _ = self.release.set(release);
    }

    /// Takes the image that is there now for the clone's, if it cannot be recognized: version 0.6 has made the clone, and the
    /// image's time of change is rounded. Only its size can be checked. Does nothing for other origins.
    ///
    /// # Errors
    ///
    /// [`OriginError::Lost`].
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

    /// Opens an origin on this host now, and returns the files and folders that its reads need.
    pub fn open_paths(&self) -> Result<Vec<PathBuf>, OriginError> {
        let path = match &self.way {
            _ if lock(&self.state).filled_bytes >= self.size_bytes => return Ok(Vec::new()),
            Way::Copies(_) => return Ok(Vec::new()),
            Way::Closed(reason) => return Err(OriginError::lost(reason).of(&self.source)),
            Way::Path(path) => path,
        };
        match self.with_opened(|opened| Ok(opened.clone()))? {
            Opened::Image(_) => Ok(vec![path.clone()]),
            Opened::Parent(parent) => parent.open_paths(),
        }
    }

    /// None once the clone is filled.
    pub fn status(&self) -> Option<OriginStatus> {
        let state = self.is_needed().then(|| lock(&self.state))?;
        let failure = state.failure.as_ref().map(|(_, error)| error.to_string());
        Some(OriginStatus {
            name: self.source.to_string(),
            size_bytes: self.size_bytes,
            filled_bytes: state.filled_bytes,
            filling: state.is_filling,
            trouble: failure.or_else(|| state.obstacle.clone()),
        })
    }

    /// Why the last read has failed, if it has.
    pub(super) fn failure(&self) -> Option<OriginError> {
        lock(&self.state).failure.as_ref().map(|(_, error)| error.clone())
    }

    /// Has the fill begin without its delay. False if no machine uses the clone in this process.
    pub(super) fn fill_now(&self) -> bool {
        let mut state = lock(&self.state);
        state.is_asked |= state.fillers > 0;
        state.fillers > 0
    }

    pub(super) fn is_needed(&self) -> bool {
        lock(&self.secret).is_some()
    }

    fn is_filled(&self) -> bool {
        lock(&self.state).is_filled || !self.is_needed()
    }

    /// Follows the stored record. Without one, the parent's key leaves this process.
    pub(super) fn follow(&self, record: Option<&Origin>) {
        match record {
            Some(record) => lock(&self.state).filled_bytes = record.filled_bytes,
            None => {
                *lock(&self.secret) = None;
                *lock(&self.opened) = None;
            }
        }
    }

    /// Replaces the pattern by the origin's sectors, as the clone would have stored them.
    fn complete(&self, at: u64, sealed: &mut [u8]) -> Result<(), OriginError> {
        let unit = self.storage.unit();
        let lacking: Vec<bool> = sealed.chunks(unit).map(is_lacking).collect();
        let (Some(first), Some(last)) = (lacking.iter().position(|is| *is), lacking.iter().rposition(|is| *is)) else {
            return Ok(());
        };
        // One read costs less than one for each run.
        let mut scratch = block_io::buffer::Scratch::default();
        let theirs = scratch.bytes((last + 1 - first) * unit);
        self.read_sealed(at + (first * unit) as u64, theirs)?;
        for sector in (first..=last).filter(|sector| lacking[*sector]) {
            sealed[sector * unit..][..unit].copy_from_slice(&theirs[(sector - first) * unit..][..unit]);
        }
        Ok(())
    }

    /// Reads whole sectors into memory that is aligned for direct I/O, and seals all but zero sectors with the clone's key.
    fn read_sealed(&self, at: u64, bytes: &mut [u8]) -> Result<(), OriginError> {
        self.with_opened(|opened| match opened {
            _ if at + bytes.len() as u64 > self.size_bytes => Err(OriginError::Lost("it ends before".to_owned())),
            Opened::Parent(parent) => parent.read_plain(at, bytes),
            Opened::Image(image) => image.read(at, bytes).map_err(OriginError::lost),
        })?;
        let runs: Vec<holes::Run> = holes::runs(bytes, self.storage.unit()).filter(|run| !run.hole).collect();
        runs.into_iter().for_each(|run| self.storage.seal(at + run.range.start as u64, &mut bytes[run.range]));
        Ok(())
    }

    /// The first byte from `at` on that is in data, or in a hole. The origin's size if there is none.
    fn seek(&self, at: u64, sought: Sought) -> Result<u64, OriginError> {
        let found = self.with_opened(|opened| match opened {
            Opened::Parent(parent) => parent.find(at, sought),
            Opened::Image(image) => image.seek(at, sought).map_err(OriginError::lost),
        });
        Ok(found?.clamp(at.min(self.size_bytes), self.size_bytes))
    }

    /// Finds data or a hole in a disk that has what `own` finds, and the origin's data within `unfilled`. `u64::MAX` stands for none.
    pub(super) fn seek_with<E: From<OriginError>>(
        &self,
        unfilled: Range<u64>,
        (mut at, sought): (u64, Sought),
        own: impl Fn(u64) -> Result<u64, E>,
    ) -> Result<u64, E> {
        if sought == Sought::Data {
            let start = at.max(unfilled.start);
            let theirs = if start < unfilled.end { self.seek(start, sought)? } else { unfilled.end };
            return Ok(own(at)?.min(if theirs < unfilled.end { theirs } else { u64::MAX }));
        }
        loop {
            let hole = own(at)?;
            at = if unfilled.contains(&hole) { self.seek(hole, sought)? } else { hole };
            if at == hole {
                return Ok(at);
            }
        }
    }

    /// The same with the arguments and results of `lseek`. While the origin fails, all counts as data.
    pub(super) fn lseek_with(
        &self,
        unfilled: Range<u64>,
        place: SeekFrom,
        own: impl Fn(SeekFrom) -> Result<u64, Errno>,
    ) -> Result<u64, Errno> {
        let (at, sought, place): (_, _, fn(u64) -> SeekFrom) = match place {
            SeekFrom::Data(at) => (at, Sought::Data, SeekFrom::Data),
            SeekFrom::Hole(at) => (at, Sought::Hole, SeekFrom::Hole),
            _ => return Err(Errno::INVAL),
        };
        let own = |at| match own(place(at)) {
            Err(Errno::NXIO) => Ok(if sought == Sought::Data { u64::MAX } else { at }),
            found => found,
        };
        self.seek_with(unfilled, (at, sought), own)
            .and_then(|at| if at == u64::MAX { Err(Errno::NXIO) } else { Ok(at) })
    }

    fn with_opened<T>(&self, mut work: impl FnMut(&Opened) -> Result<T, OriginError>) -> Result<T, OriginError> {
        let secret = lock(&self.secret).clone().ok_or_else(|| OriginError::Away("the clone is filled".to_owned()))?;
        // Many requests must not wait for the same nodes one after the other.
        if let Some((_, error)) = lock(&self.state).failure.as_ref().filter(|(when, _)| when.elapsed() < RETRY) {
            return Err(error.clone());
        }
        let opened = lock(&self.opened).clone();
        // The open parent may have moved, or have been filled itself.
        let done = opened.as_ref().map(&mut work).filter(Result::is_ok);
        let done = done.unwrap_or_else(|| work(&self.open_anew(opened.as_ref(), &secret)?));
        let done = done.map_err(|error| error.of(&self.source));
        let failure = done.as_ref().err().map(|error| (Instant::now(), error.clone()));
        let before = std::mem::replace(&mut lock(&self.state).failure, failure);
        match (before, &done) {
            (None, Err(error)) if !self.is_filled() => log::warn!("{error}"),
            (Some(_), Ok(_)) => log::info!("{} can be read again", self.source),
            _ => {}
        }
        done
    }

    /// Opens the origin, unless another thread has just replaced the `failed` source.
    fn open_anew(&self, failed: Option<&Opened>, secret: &Secret) -> Result<Opened, OriginError> {
        let mut opened = lock(&self.opened);
        if let Some(other) = opened.clone().filter(|other| failed.is_none_or(|failed| !failed.is(other))) {
            return Ok(other);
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
        Ok(opened.insert(new).clone())
    }

    /// Tells the parent that the clone needs it no more.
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
        Opened::Parent(content.sectors)
    }

    fn is(&self, other: &Opened) -> bool {
        match (self, other) {
            (Opened::Parent(one), Opened::Parent(other)) => Arc::ptr_eq(one, other),
            (Opened::Image(one), Opened::Image(other)) => Arc::ptr_eq(one, other),
            _ => false,
        }
    }
}

/// Where the parent is that a clone was made of in the folder `dir`: still there, or deleted and kept.
pub fn parent_folder(dir: &Path, parent: Uuid) -> Option<PathBuf> {
    let has_it = |dir: &PathBuf| disk_format::read_superblock(dir).is_ok_and(|superblock| superblock.id == parent);
    [dir.to_owned(), disk_format::kept_folder(dir, parent)].into_iter().find(has_it)
}

/// The key of a clone's parent. None without one, or unless the record belongs to the volume `id` with this key.
pub fn parent_key(record: &Origin, id: Uuid, key: &XtsKey) -> Option<XtsKey> {
    if let Secret::Key(key) = Secret::unwrap(record, id, key)? { Some(key) } else { None }
}

fn in_folder(dir: &Path, parent: &Parent, key: &XtsKey) -> Result<SnapshotContent, OriginError> {
    let dir = parent_folder(dir, parent.volume).ok_or_else(|| OriginError::Away(why_missing(dir, parent.volume)))?;
    let content = SnapshotContent::of_layer(&dir, parent.layer, key).map_err(OriginError::away)?;
    content.filter(|content| content.is_of(parent)).ok_or_else(OriginError::gone)
}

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

/// Completes sectors that were read at byte `at`, for a caller that waits.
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

    /// The parent has the snapshot no more.
    pub fn gone() -> OriginError {
        OriginError::lost("it is gone for good: see `sealblk volume fill --without-origin`")
    }

    fn of(self, source: &OriginSource) -> OriginError {
        let reason = format!("cannot read the origin {source}: {self}");
        if matches!(self, OriginError::Away(_)) { OriginError::Away(reason) } else { OriginError::Lost(reason) }
    }
}

impl From<OriginError> for io::Error {
    fn from(error: OriginError) -> io::Error {
        io::Error::other(error)
    }
}

/// As for a device that does not tell where its data is.
impl From<OriginError> for Errno {
    fn from(_: OriginError) -> Errno {
        Errno::INVAL
    }
}

/// How long a failure answers for the origin.
pub(super) const RETRY: Duration = Duration::from_millis(250);
/// How long a command waits for an origin that is away. A machine waits for as long as it takes.
pub const PATIENCE: Duration = Duration::from_secs(15);
