//! The content of the file: maps reads and writes of any byte range to the sectors of the volume.

use std::fs;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, SyncSender};
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;

use fuser::{Errno, LockOwner, Request};

use super::metadata::Metadata;
use super::read_ahead::ReadAhead;
use super::small_writes::{Added, SmallWrites};
use crate::Disk;
use block_io::buffer::Scratch;
use block_io::holes::is_zero;
use ownership::contract::ClaimError;
use process::locks::{lock, unpoisoned};
use process::log_limit::LogLimit;
use volume::Volume;
use volume::image::content::{Served, VolumeContent as _};
use volume::workers::Task;

pub struct FileContent {
    disk: Arc<Disk>,
    /// How many times the file is open.
    opened: Mutex<usize>,
    /// The length of a file that was recreated and is still open. None otherwise: the file then has the volume's size.
    length: Mutex<Option<Length>>,
    pub metadata: Metadata,
    /// True if nothing was written since the whole volume was zeroed.
    is_blank: AtomicBool,
    /// Writes hold this lock shared. A write to part of a sector holds it exclusively, for its read-modify-write.
    sectors: RwLock<()>,
    small_writes: Arc<SmallWrites>,
    pub read_ahead: Arc<ReadAhead>,
    log_limit: LogLimit,
}

struct Length {
    bytes: u64,
    /// The program that wrote last. The kernel gives each program its own lock owner, even a program that only inherits
    /// the file.
    writer: Option<LockOwner>,
    /// True once the writer has closed the file. The kernel's release request may come a moment later.
    is_closed: bool,
}

/// Sends a job to the volume's workers.
pub struct Jobs {
    jobs: SyncSender<Task>,
    small_writes: Arc<SmallWrites>,
}

impl Jobs {
    /// Sends a job, which begins after all earlier small writes. The job is dropped if no worker is left to take it.
    pub fn send(self, job: impl FnOnce(&mut Served, &mut Scratch) + Send + 'static) {
        let Jobs { jobs, small_writes } = self;
        let pending = small_writes.pending();
        let _ = jobs.send(Box::new(move |served, scratch| {
            if let Some(number) = pending {
                small_writes.wait(number);
            }
            job(served, scratch);
        }));
    }
}

impl FileContent {
    pub fn new(disk: Arc<Disk>) -> Arc<FileContent> {
        Arc::new(FileContent {
            metadata: Metadata::new(disk.clone()),
            disk,
            opened: Mutex::default(),
            length: Mutex::default(),
            is_blank: AtomicBool::default(),
            sectors: RwLock::default(),
            small_writes: Arc::default(),
            read_ahead: Arc::default(),
            log_limit: LogLimit::new(5, Duration::from_secs(60)),
        })
    }

    pub fn volume(&self) -> &Volume {
        self.disk.service().volume()
    }

    /// The size of the file in bytes.
    pub fn length(&self) -> u64 {
        let length = lock(&self.length).as_ref().filter(|length| !length.is_closed).map(|length| length.bytes);
        length.unwrap_or_else(|| self.volume().size_bytes())
    }

    /// Refreshes the volume's size if a request that ends at `end` would be cut short. Another process may have grown
    /// the volume.
    pub fn learn_size_for(&self, end: u64) {
        if end > self.volume().size_bytes() {
            self.disk.service().learn_size();
        }
    }

    /// Starts tracking the length of a recreated file, from zero.
    pub fn begin_length(&self) {
        *lock(&self.length) = Some(Length { bytes: 0, writer: None, is_closed: false });
    }

    /// Changes the length of a recreated file. Does nothing for any other file.
    pub fn set_length(&self, change: impl FnOnce(u64) -> u64) {
        if let Some(length) = &mut *lock(&self.length) {
            length.bytes = change(length.bytes);
            length.is_closed = false;
        }
    }

    /// Records that `writer` has written up to byte `end`, which may extend a recreated file.
    pub fn note_written(&self, end: u64, writer: Option<LockOwner>) {
        if let Some(length) = &mut *lock(&self.length) {
            *length = Length { bytes: length.bytes.max(end), writer, is_closed: false };
        }
    }

    /// Records that `program` closes a descriptor. The file returns to the volume's size, unless the last writer is
    /// another program: a writer's child processes inherit its descriptors and soon close them.
    pub fn end_length(&self, program: LockOwner) {
        if let Some(length) = &mut *lock(&self.length) {
            length.is_closed |= length.writer.is_none_or(|writer| writer == program);
        }
    }

    pub fn is_read_only(&self) -> bool {
        self.disk.service().read_only()
    }

    /// Whether a program has the file open.
    pub fn is_open(&self) -> bool {
        *lock(&self.opened) > 0
    }

    /// Counts an open of the file. Does not claim the volume yet, because some programs only inspect the file.
    pub fn open(&self) {
        let mut opened = lock(&self.opened);
        *opened += 1;
        lock(&self.length).take_if(|length| length.is_closed);
    }

    /// Counts a close of the file. The last close makes all writes durable and releases the claim on the volume.
    pub fn close(&self) {
        let mut opened = lock(&self.opened);
        *opened = opened.saturating_sub(1);
        if *opened > 0 {
            return;
        }
        self.metadata.note_closed();
        *lock(&self.length) = None;
        self.read_ahead.forget();
        drop(opened);
        let rested = self.disk.service().rest_file(|| {
            let is_unused = *lock(&self.opened) == 0;
            if is_unused {
                self.is_blank.store(false, Ordering::Relaxed);
                self.small_writes.forget_failure();
            }
            is_unused
        });
        if let Err(error) = rested {
            log::error!("disk.img is closed, and not everything that was written to it may be on disk: {error}");
        }
    }

    /// Returns the sender for a program's job. The first call claims the volume.
    ///
    /// # Errors
    ///
    /// `EBUSY` while others use the volume, `EROFS` for a write to a read-only volume, and `EIO` for other failures,
    /// which are logged.
    pub fn jobs(&self, request: &Request, writes: bool) -> Result<Jobs, Errno> {
        if writes && self.is_read_only() {
            return Err(Errno::EROFS);
        }
        let program = || program(request.pid());
        let jobs = self.disk.service().use_as_file(writes, &program).map_err(|error| match error {
            // KubeVirt reads the file on the target of every migration. That is no fault, and needs no advice.
            ClaimError::InUse { owner } => {
                if let Some(held_back) = self.log_limit.allow() {
                    log::info!("{} cannot use disk.img: the volume is in use by {owner}{held_back}", program());
                }
                Errno::EBUSY
            }
            error => {
                self.warn(|| format!("{} cannot use disk.img: {error}", program()));
                Errno::EIO
            }
        })?;
        self.metadata.note_use(request.pid());
        if writes {
            // Others may have used the volume between a claim for reading and this one.
            self.read_ahead.forget();
        }
        Ok(Jobs { jobs, small_writes: self.small_writes.clone() })
    }

    /// Returns the sender for a job that makes the programs' writes durable. None if they are durable already.
    ///
    /// # Errors
    ///
    /// `EIO` if making them durable has failed.
    pub fn jobs_to_sync(&self) -> Result<Option<Jobs>, Errno> {
        let jobs = self.disk.service().written_file().map_err(|_| Errno::EIO)?;
        Ok(jobs.map(|jobs| Jobs { jobs, small_writes: self.small_writes.clone() }))
    }

    /// Adds a small write to a batch, to be written together with the writes that follow. Returns false if the caller
    /// has to do the write itself.
    ///
    /// # Errors
    ///
    /// Those of [`jobs`](Self::jobs), and those of an earlier small write.
    pub fn write_later(self: &Arc<Self>, request: &Request, at: u64, data: &[u8]) -> Result<bool, Errno> {
        let Jobs { jobs, small_writes } = self.jobs(request, true)?;
        let batch = match small_writes.add(at, data)? {
            Added::Taken => {
                self.read_ahead.forget();
                return Ok(true);
            }
            Added::Refused => return Ok(false),
            Added::Begun(batch) => batch,
        };
        let content = self.clone();
        let number = batch.number;
        let job: Task = Box::new(move |served, scratch| {
            let (at, mut bytes) = batch.collect();
            let result = content.write(served, scratch, at, &mut bytes);
            batch.finish(result);
        });
        jobs.send(job).map_err(|_| Errno::EIO)?;
        small_writes.note_sent(number);
        self.read_ahead.forget();
        Ok(true)
    }

    /// The error of any small write that has failed since the file was first opened.
    pub fn small_writes_result(&self) -> Result<(), Errno> {
        self.small_writes.result()
    }

    /// Whether small writes are on their way to the volume.
    pub fn has_small_writes(&self) -> bool {
        self.small_writes.pending().is_some()
    }

    /// Runs a job on a worker and waits for its result.
    ///
    /// # Errors
    ///
    /// Those of [`jobs`](Self::jobs), and the disk's.
    pub fn wait_for(
        self: &Arc<Self>,
        request: &Request,
        job: impl FnOnce(&FileContent, &mut Served, &mut Scratch) -> io::Result<()> + Send + 'static,
    ) -> Result<(), Errno> {
        let (done, result) = mpsc::channel();
        let content = self.clone();
        self.jobs(request, true)?.send(move |served, scratch| _ = done.send(job(&content, served, scratch)));
        result.recv().map_err(|_| Errno::EIO)?.map_err(Errno::from)
    }

    /// Logs why a request was refused, a few times a minute.
    pub fn warn(&self, what: impl FnOnce() -> String) {
        if let Some(held_back) = self.log_limit.allow() {
            log::warn!("{}{held_back}", what());
        }
    }

    /// Writes within the volume. A write of at least 4 KiB of zeros becomes a hole, because some programs fill holes
    /// with zeros.
    pub fn write(&self, served: &mut Served, scratch: &mut Scratch, at: u64, data: &mut [u8]) -> io::Result<()> {
        if data.len() >= HOLE_BYTES_MIN && is_zero(data) {
            return self.zero(served, scratch, at..at + data.len() as u64);
        }
        self.write_data(served, scratch, at, data)
    }

    fn write_data(&self, served: &mut Served, scratch: &mut Scratch, at: u64, data: &mut [u8]) -> io::Result<()> {
        let _writing = self.read_ahead.begin_write();
        let end = at + data.len() as u64;
        let whole = self.sectors_around(&(at..end));
        if whole == (at..end) {
            let _shared = unpoisoned(self.sectors.read());
            self.note_write();
            return served.write_data(at, data);
        }
        let _alone = unpoisoned(self.sectors.write());
        self.note_write();
        let unit = self.volume().sector_size_bytes() as usize;
        let bytes = scratch.bytes((whole.end - whole.start) as usize);
        served.read(whole.start, &mut bytes[..unit])?;
        if bytes.len() > unit {
            let last = bytes.len() - unit;
            served.read(whole.end - unit as u64, &mut bytes[last..])?;
        }
        let start = (at - whole.start) as usize;
        bytes[start..start + data.len()].copy_from_slice(data);
        served.write_data(whole.start, bytes)
    }

    /// Makes a range within the volume read as zeros, and gives its space back.
    pub fn zero(&self, served: &mut Served, scratch: &mut Scratch, range: Range<u64>) -> io::Result<()> {
        let _writing = self.read_ahead.begin_write();
        let unit = u64::from(self.volume().sector_size_bytes());
        let size_bytes = self.volume().size_bytes();
        if range == (0..size_bytes) {
            let _alone = unpoisoned(self.sectors.write());
            if !self.is_blank.load(Ordering::Relaxed) {
                self.note_write();
                served.zero(range)?;
                self.is_blank.store(true, Ordering::Relaxed);
            }
            return Ok(());
        }
        let inner = range.start.next_multiple_of(unit)..range.end / unit * unit;
        if inner.is_empty() {
            return self.write_data(served, scratch, range.start, &mut vec![0; (range.end - range.start) as usize]);
        }
        for edge in [range.start..inner.start, inner.end..range.end].into_iter().filter(|edge| !edge.is_empty()) {
            self.write_data(served, scratch, edge.start, &mut vec![0; (edge.end - edge.start) as usize])?;
        }
        let _shared = unpoisoned(self.sectors.read());
        self.note_write();
        served.zero(inner)
    }

    /// Reads within the volume.
    pub fn read<'a>(&self, served: &mut Served, scratch: &'a mut Scratch, range: Range<u64>) -> io::Result<&'a [u8]> {
        let whole = self.sectors_around(&range);
        let bytes = scratch.bytes((whole.end - whole.start) as usize);
        served.read(whole.start, bytes)?;
        Ok(&bytes[(range.start - whole.start) as usize..(range.end - whole.start) as usize])
    }

    fn sectors_around(&self, range: &Range<u64>) -> Range<u64> {
        let unit = u64::from(self.volume().sector_size_bytes());
        range.start / unit * unit..range.end.next_multiple_of(unit)
    }

    fn note_write(&self) {
        self.is_blank.store(false, Ordering::Relaxed);
        self.metadata.note_write();
    }
}

/// The name of a process, for the log.
fn program(process: u32) -> String {
    match fs::read_to_string(format!("/proc/{process}/comm")) {
        Ok(name) => format!("{} (process {process})", name.trim()),
        Err(_) => format!("process {process}"),
    }
}

/// The smallest write of zeros that becomes a hole. Punching a hole takes about as long as a small write.
const HOLE_BYTES_MIN: usize = 4096;
