//! Moves bytes between memory and one file.
//!
//! A [`request_queue::RequestQueue`] takes requests of any length and alignment, and cuts them into [`Operation`]s of
//! an [`Engine`]. An engine belongs to one thread and returns one [`Completion`] for each operation, in any order. An
//! operation is done whole or has failed: the engine continues short transfers itself.
//!
//! Three engines do the same work: [`uring`] where the kernel allows `io_uring`; [`threads`], a pool
//! of plain `preadv`/`pwritev`, where it does not (Kubernetes' default seccomp profile forbids it);
//! and [`inline`] for files in memory, where nothing waits.
//!
//! [`mod@file`] decides between direct and buffered I/O, and [`disk`] on what a failed sync means. [`buffer`] has
//! aligned buffers, and [`holes`] finds blocks that need not be stored. [`event_queue`] and [`adaptive_poll`] serve
//! threads that poll. [`statistics`] counts without locks what a disk's queues have done, [`throttle`] limits it, and
//! [`pause`] holds it up. [`pass`] takes a job over a whole volume.
//! [`sums`] turns damage into errors. [`size`] writes sizes for messages.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod adaptive_poll;
pub mod blocking;
pub mod buffer;
pub mod cache_seal;
pub mod disk;
pub mod event_queue;
pub mod extent;
pub mod file;
pub mod full_disk;
pub mod holes;
pub mod inline;
pub mod pass;
pub mod pause;
pub mod request_queue;
pub mod segments;
pub mod sigbus;
pub mod size;
pub mod statistics;
pub mod sums;
pub mod threads;
pub mod throttle;
mod timer;
pub mod uring;
pub mod zeroing;

use std::fmt;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::str::FromStr;
use std::sync::{Arc, Mutex};

use file::BlockFile;
use process::locks::lock;
use segments::Segment;
use sums::ring::CheckedRing;
use threads::{ThreadEngine, ThreadPool};

/// An operation of an engine. Offsets and lengths are in bytes of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Fill the segments from `offset` on.
    Read {
        /// First byte of the file to read.
        offset: u64,
    },
    /// Store the segments from `offset` on.
    Write {
        /// First byte of the file to write.
        offset: u64,
        /// Complete only when the bytes would survive a power loss (`RWF_DSYNC`).
        durable: bool,
    },
    /// Make every write that has completed durable (`fdatasync`).
    Sync,
    /// Make a range read as zeros and give its space back, or only make it read as zeros.
    Zero {
        /// First byte of the range.
        offset: u64,
        /// Length of the range.
        len: u64,
        /// The method.
        method: ZeroMethod,
    },
    /// Use one layer of a disk that has several. The engine of a single file fails with `EINVAL`.
    Layer {
        /// The number of the layer.
        layer: u64,
        /// First byte of the range.
        offset: u64,
        /// Length of the range.
        len: u32,
        access: LayerAccess,
    },
}

/// What an [`Operation::Layer`] does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LayerAccess {
    /// Read the layer's content into the segments.
    Read,
    /// Replace the layer's content with exactly what the segments hold.
    Write,
    /// Remove the range from the layer.
    Remove,
    /// Make the range read as zeros, and hide the lower layers.
    Hide,
}

/// The `fallocate` mode by which a range is made to read as zeros.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ZeroMethod {
    /// `FALLOC_FL_PUNCH_HOLE`: the space is given back.
    PunchHole,
    /// `FALLOC_FL_ZERO_RANGE`: for devices that can zero but not discard.
    ZeroRange,
}

impl ZeroMethod {
    /// The mode bits of fallocate(2).
    pub fn fallocate_mode(self) -> i32 {
        match self {
            Self::PunchHole => libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE,
            Self::ZeroRange => libc::FALLOC_FL_ZERO_RANGE | libc::FALLOC_FL_KEEP_SIZE,
        }
    }
}

/// How an operation or a request ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Completion<T = u64> {
    /// The token that the operation was submitted with.
    pub token: T,
    /// Done whole, or the error that stopped it.
    pub result: Result<(), Errno>,
}

/// An error number of errno(3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Errno(pub i32);

impl Errno {
    /// The number of the calling thread's last failed system call.
    pub fn last() -> Self {
        Self(std::io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO))
    }

    /// Whether the file system does not support this kind of operation at all.
    pub fn is_unsupported(self) -> bool {
        matches!(self.0, libc::EOPNOTSUPP | libc::ENOSYS | libc::EINVAL | libc::ENODEV)
    }
}

impl From<std::io::Error> for Errno {
    fn from(error: std::io::Error) -> Errno {
        Errno(error.raw_os_error().unwrap_or(libc::EIO))
    }
}

impl fmt::Display for Errno {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        std::io::Error::from_raw_os_error(self.0).fmt(f)
    }
}

/// The error of an engine whose process has lost the volume, for example in a takeover. Requests in flight must not be
/// answered: neither a success nor an error would be true.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("this process no longer serves the volume")]
pub struct Detached;

impl Detached {
    pub fn is_reason_of(error: &std::io::Error) -> bool {
        error.get_ref().is_some_and(|reason| reason.is::<Detached>())
    }
}

/// Moves bytes between memory and one file, for one thread.
pub trait Engine {
    /// Takes one operation; its completion will carry `token`. `segments` is empty for operations
    /// that move no bytes, and holds at most [`SEGMENTS_MAX`] of them otherwise.
    ///
    /// More operations than `depth` (see [`Engines::engine`]) may be in flight; they only take longer.
    ///
    /// # Safety
    ///
    /// Every segment must stay valid, for writing if the operation is a read, until the completion
    /// has been reaped.
    unsafe fn submit(&mut self, operation: Operation, segments: &[Segment], token: u64);

    /// Passes submitted operations to the kernel or the pool, and appends the completions since the last call.
    /// Never waits for an operation.
    fn drive(&mut self, completions: &mut Vec<Completion>) -> std::io::Result<()>;

    /// How many operations to submit before [`drive`](Self::drive) is called. A larger burst only delays the first
    /// completions.
    fn burst_max(&self) -> usize {
        usize::MAX
    }

    /// Whether an [`Operation::Read`] of this engine returns plaintext, which the caller must not decrypt again.
    fn decrypts_reads(&self) -> bool {
        false
    }

    /// Whether an engine without a file can read into this memory as it lies, although a guest may change it meanwhile.
    fn reads_into(&self, _memory: Segment) -> bool {
        false
    }

    /// Operations that were submitted and not yet reaped.
    fn in_flight(&self) -> usize;

    /// Passes on submitted operations, then sleeps until a completion can be reaped or one of
    /// `wakers`, at most [`WAKERS_MAX`] and the same at every call, is readable. May return early.
    fn wait(&mut self, wakers: &[BorrowedFd<'_>]) -> std::io::Result<()>;
}

/// An engine that can read and write other files than its own.
pub trait FileEngine: Engine {
    /// As [`Engine::submit`], for a read or write of `file`.
    ///
    /// # Safety
    ///
    /// As for [`Engine::submit`]. The caller keeps the file open until the completion has been reaped.
    unsafe fn submit_to(&mut self, file: &Arc<BlockFile>, operation: Operation, segments: &[Segment], token: u64);
}

/// The most segments that one operation may have (`IOV_MAX` of Linux).
pub const SEGMENTS_MAX: usize = 1024;

/// The most descriptors that a caller may pass to [`Engine::wait`].
pub const WAKERS_MAX: usize = 6;
/// The most descriptors that an engine watches. The engines of a stack and of sums each add one to the caller's.
const WATCHED_MAX: usize = WAKERS_MAX + 2;

/// A kind of engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EngineKind {
    /// `io_uring`.
    Uring,
    /// A pool of threads.
    Threads,
    /// The queue's own thread.
    Inline,
}

impl EngineKind {
    /// Chooses the engine for the file at `path`: inline for a file in memory, otherwise `io_uring`. If no ring can be
    /// created, returns the thread pool and the reason. The probe runs with reduced privileges: the real rings are
    /// created after the process has dropped its privileges, and hardened kernels refuse unprivileged rings.
    pub fn detect(path: &Path) -> (Self, Option<std::io::Error>) {
        if file::is_in_memory(path) {
            return (Self::Inline, None);
        }
        match process::sandbox::with_last_privileges(uring::probe).flatten() {
            Ok(()) => (Self::Uring, None),
            Err(error) => (Self::Threads, Some(error)),
        }
    }
}

impl fmt::Display for EngineKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Uring => "io-uring",
            Self::Threads => "threads",
            Self::Inline => "inline",
        })
    }
}

impl FromStr for EngineKind {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "io-uring" => Ok(Self::Uring),
            "threads" => Ok(Self::Threads),
            "inline" => Ok(Self::Inline),
            _ => Err("write io-uring, threads or inline".to_owned()),
        }
    }
}

/// Makes the engines of one file: one for each thread that asks.
pub struct Engines {
    file: Arc<BlockFile>,
    backend: Backend,
    /// If set, the pool that takes the place of a ring that the kernel refuses. It is started when it is first needed.
    fallback: Option<Mutex<Option<ThreadPool>>>,
}

enum Backend {
    /// The pool takes the operations for which sums need more than the ring.
    Uring(ThreadPool),
    Threads(ThreadPool),
    Inline,
    /// For tests and measurements.
    Other(Box<MakeEngine>),
}

/// Makes an engine for the calling thread and a depth.
pub type MakeEngine = dyn Fn(usize) -> std::io::Result<Box<dyn Engine>> + Send + Sync;

impl Engines {
    /// Engines of `kind` over `file`.
    pub fn new(kind: EngineKind, file: Arc<BlockFile>) -> std::io::Result<Self> {
        let backend = match kind {
            EngineKind::Uring => {
                uring::probe()?;
                Backend::Uring(ThreadPool::on_demand())
            }
            EngineKind::Threads => Backend::Threads(ThreadPool::new()?),
            EngineKind::Inline => Backend::Inline,
        };
        Ok(Self { file, backend, fallback: None })
    }

    /// Lets threads do the work whenever the kernel refuses a further ring, as it does at `RLIMIT_MEMLOCK`.
    pub fn with_fallback(self) -> Self {
        Self { fallback: Some(Mutex::default()), ..self }
    }

    /// Engines that `make` makes, for tests and measurements. They need not use `file`.
    pub fn made_by(make: Box<MakeEngine>, file: Arc<BlockFile>) -> Self {
        Self { file, backend: Backend::Other(make), fallback: None }
    }

    /// An engine for the calling thread, with about `depth` operations in flight.
    pub fn engine(&self, depth: usize) -> std::io::Result<Box<dyn Engine>> {
        match &self.backend {
            Backend::Other(make) => make(depth),
            _ => Ok(self.file_engine(depth)?),
        }
    }

    /// Creates an engine for the calling thread that can access other files, too. Fails for engines of
    /// [`made_by`](Self::made_by).
    pub fn file_engine(&self, depth: usize) -> std::io::Result<Box<dyn FileEngine>> {
        let file = self.file.for_a_queue()?;
        Ok(match &self.backend {
            Backend::Uring(pool) => match uring::UringEngine::new(file.clone(), depth) {
                Ok(ring) => Box::new(CheckedRing::new(ring, file, pool)?),
                Err(refusal) => Box::new(self.fall_back(file, refusal)?),
            },
            Backend::Threads(pool) => Box::new(pool.engine(file)?),
            Backend::Inline => Box::new(inline::InlineEngine::new(file)),
            Backend::Other(_) => return Err(std::io::ErrorKind::Unsupported.into()),
        })
    }

    fn fall_back(&self, file: Arc<BlockFile>, refusal: std::io::Error) -> std::io::Result<ThreadEngine> {
        let Some(fallback) = &self.fallback else { return Err(refusal) };
        let mut slot = lock(fallback);
        let pool = match slot.take() {
            Some(pool) => pool,
            None => {
                log::warn!("{}: using the slower threads engine: {refusal}", file.path().display());
                ThreadPool::new()?
            }
        };
        slot.insert(pool).engine(file)
    }

    /// Their kind; none for engines of [`made_by`](Self::made_by).
    pub fn kind(&self) -> Option<EngineKind> {
        match self.backend {
            Backend::Uring(_) => Some(EngineKind::Uring),
            Backend::Threads(_) => Some(EngineKind::Threads),
            Backend::Inline => Some(EngineKind::Inline),
            Backend::Other(_) => None,
        }
    }

    /// The file that the engines work on.
    pub fn file(&self) -> &Arc<BlockFile> {
        &self.file
    }
}

#[cfg(test)]
mod tests;
