//! The content of a volume in plaintext, as imports and exports see it: in whole sectors.

use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::sync::Arc;

use rustix::fs::{Advice, AtFlags, CWD, SeekFrom, Timespec, Timestamps, UTIME_NOW};
use rustix::io::Errno;

use super::sparse_write::SparseWrite;
use super::{BUFFER_BYTES, ImageError, pieces};
use crate::attachment::Attachment;
use crate::queue_io::{Extent, QueueIo};
use crate::{Volume, origin};
use block_io::blocking::Blocking;
use block_io::buffer::{BUFFER_ALIGN, Scratch};
use block_io::file::BlockFile;
use block_io::segments::Segment;
use block_io::{Operation, ZeroMethod};
use disk_format::layers::{Inspection, Stack, may_be_loss};
use replication_io::snapshot::{LostBlock, ReadError};

/// Whole sectors that are to be written. They may be encrypted in place.
pub struct Plaintext<'a> {
    pub at: u64,
    pub bytes: &'a mut [u8],
}

impl<'a> Plaintext<'a> {
    /// The parts at `runs`, which are ranges of the bytes in ascending order.
    pub(super) fn parts(mut self, runs: Vec<Range<usize>>) -> impl Iterator<Item = Plaintext<'a>> {
        let mut cut = 0;
        runs.into_iter().map(move |run| {
            let (front, rest) = std::mem::take(&mut self.bytes).split_at_mut(run.end - cut);
            let bytes = &mut front[run.start - cut..];
            self.bytes = rest;
            cut = run.end;
            Plaintext { at: self.at + run.start as u64, bytes }
        })
    }
}

/// Blocking access to the plaintext of a volume or a snapshot.
pub trait VolumeContent {
    fn volume(&self) -> &Volume;

    /// Reads whole sectors. Holes are zeros.
    fn read(&mut self, at: u64, plain: &mut [u8]) -> io::Result<()>;

    /// Writes whole sectors, and turns blocks of zeros into holes where possible. `plain` may be encrypted in place.
    ///
    /// After an error or a crash, a sector of the range may be zeros in place of its old or its new content.
    fn write(&mut self, at: u64, plain: &mut [u8]) -> io::Result<()> {
        let SparseWrite { zeroed, data } = SparseWrite::plan(at, plain);
        if let Some(range) = zeroed {
            self.zero(range)?;
        }
        self.write_runs(Plaintext { at, bytes: plain }.parts(data).collect())
    }

    /// Does what [`write_data`](Self::write_data) does for each run, in any order.
    fn write_runs(&mut self, runs: Vec<Plaintext<'_>>) -> io::Result<()> {
        for run in runs {
            self.write_data(run.at, run.bytes)?;
        }
        Ok(())
    }

    /// Writes whole sectors, even if they are zeros. `plain` may be encrypted in place.
    fn write_data(&mut self, at: u64, plain: &mut [u8]) -> io::Result<()>;

    /// Makes a range read as zeros, without taking space where that is possible.
    fn zero(&mut self, range: Range<u64>) -> io::Result<()>;

    /// Makes everything that was written durable.
    fn sync(&mut self) -> io::Result<()>;

    /// Starts writing a range back to the disk, so that the disk works while the caller prepares the next range.
    fn start_write_back(&mut self, _range: Range<u64>) -> io::Result<()> {
        Ok(())
    }

    /// The start of the next sector from `at` on that may have data, or `end` if there is none before it.
    fn next_data(&mut self, at: u64, end: u64) -> io::Result<u64>;
}

/// Direct access to the files of a volume without copies, which this process has locked.
pub struct DataFile<'a> {
    volume: &'a Volume,
    files: Files,
}

enum Files {
    /// The whole volume is in `data`, which is used through the page cache.
    Data(BlockFile),
    /// The volume has snapshots or an origin. The buffer is aligned for direct I/O.
    Stack(Box<Stack>, Scratch),
}

impl DataFile<'_> {
    /// Opens a volume's files for reading. Fails with [`ImageError::Data`].
    pub fn read_only(volume: &Volume) -> Result<DataFile<'_>, ImageError> {
        Self::open(volume, true)
    }

    /// Opens a volume's files for writing. Fails with [`ImageError::Data`].
    ///
    /// The volume must have been opened with [`LockMode::Exclusive`](disk_format::LockMode::Exclusive).
    pub fn writable(volume: &Volume) -> Result<DataFile<'_>, ImageError> {
        Self::open(volume, false)
    }

    fn open(volume: &Volume, read_only: bool) -> Result<DataFile<'_>, ImageError> {
        let files = volume.stack(read_only, None).and_then(|stack| match stack {
            Some(stack) => Ok(Files::Stack(Box::new(stack), Scratch::default())),
            None => volume.storage.file.open_buffered(read_only).map(Files::Data),
        });
        Ok(DataFile { volume, files: files.map_err(|error| data_error(volume, error))? })
    }

    /// The stack of files, or `None` if the whole volume is in `data`.
    pub(super) fn stack(&self) -> Option<&Stack> {
        match &self.files {
            Files::Data(_) => None,
            Files::Stack(stack, _) => Some(stack),
        }
    }

    /// Whether the file that takes the writes has checksums.
    pub(super) fn has_checksums(&self) -> bool {
        match &self.files {
            Files::Data(data) => data.sums_writes(),
            Files::Stack(stack, _) => stack.top_has_checksums(),
        }
    }

    /// Reads ciphertext, including that of an origin.
    fn read_sealed(&mut self, at: u64, sealed: &mut [u8]) -> io::Result<()> {
        match &mut self.files {
            Files::Stack(stack, _) if is_aligned(sealed) => {
                stack.read(at, sealed)?;
                Ok(origin::complete(self.volume.origin().as_deref(), self.volume.storage.unit(), at, sealed)?)
            }
            Files::Stack(stack, aligned) => {
                let aligned = aligned.bytes(sealed.len());
                stack.read(at, aligned)?;
                origin::complete(self.volume.origin().as_deref(), self.volume.storage.unit(), at, aligned)?;
                sealed.copy_from_slice(aligned);
                Ok(())
            }
            Files::Data(data) => perform(data, Operation::Read { offset: at }, sealed),
        }
    }

    /// Touches the volume's folder if the data is on a block device, which keeps no modification time of its own.
    fn note_time_of_device(&self) -> io::Result<()> {
        let Some(dir) = self.volume.location().folder() else { return Ok(()) };
        if self.volume.storage.file.path().is_file() {
            return Ok(());
        }
        let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
        let times = Timestamps { last_access: now, last_modification: now };
        Ok(rustix::fs::utimensat(CWD, dir, &times, AtFlags::empty())?)
    }
}

impl VolumeContent for DataFile<'_> {
    fn volume(&self) -> &Volume {
        self.volume
    }

    fn read(&mut self, at: u64, plain: &mut [u8]) -> io::Result<()> {
        if let Err(error) = self.read_sealed(at, plain) {
            if may_be_loss(&error)
                && let Some(dir) = self.volume.location().folder()
                && let Some(offset) = Inspection::first_lost(dir, at..at + plain.len() as u64)
            {
                return Err(ReadError::Lost(LostBlock { offset, undecided: None }).into());
            }
            return Err(error);
        }
        self.volume.storage.open(at, plain);
        Ok(())
    }

    fn write_data(&mut self, at: u64, plain: &mut [u8]) -> io::Result<()> {
        self.volume.storage.seal(at, plain);
        match &mut self.files {
            Files::Data(data) => perform(data, Operation::Write { offset: at, durable: false }, plain),
            Files::Stack(stack, aligned) => {
                let aligned = aligned.bytes(plain.len());
                aligned.copy_from_slice(plain);
                stack.write(at, aligned)
            }
        }
    }

    fn zero(&mut self, range: Range<u64>) -> io::Result<()> {
        let data = match &self.files {
            Files::Data(data) => data,
            Files::Stack(stack, _) => return stack.zero(range),
        };
        if range.is_empty() || punch(data, &range)? {
            return Ok(());
        }
        // A device with larger sectors than the volume's accepts only whole ones: write zeros around them.
        let middle =
            range.start.next_multiple_of(DEVICE_SECTOR_BYTES)..range.end / DEVICE_SECTOR_BYTES * DEVICE_SECTOR_BYTES;
        if middle != range && !middle.is_empty() && punch(data, &middle)? {
            write_zeros(data, range.start..middle.start)?;
            write_zeros(data, middle.end..range.end)
        } else {
            write_zeros(data, range)
        }
    }

    fn sync(&mut self) -> io::Result<()> {
        self.note_time_of_device()?;
        match &self.files {
            Files::Stack(stack, _) => stack.sync(),
            Files::Data(data) => Ok(rustix::fs::fsync(data).inspect_err(|_| data.note_failed_sync())?),
        }
    }

    fn start_write_back(&mut self, range: Range<u64>) -> io::Result<()> {
        let Files::Data(data) = &self.files else { return Ok(()) };
        let length = NonZeroU64::new(range.end - range.start);
        Ok(rustix::fs::fadvise(data, range.start, length, Advice::DontNeed)?)
    }

    fn next_data(&mut self, at: u64, end: u64) -> io::Result<u64> {
        let unit_bytes = u64::from(self.volume.sector_size_bytes());
        let found = match &self.files {
            Files::Stack(stack, _) => {
                if let Some(reader) = self.volume.origin()
                    && let Some(record) = stack.list().origin()
                {
                    reader.lseek_with(record.unfilled(), SeekFrom::Data(at), |own| stack.seek(own))
                } else {
                    stack.seek(SeekFrom::Data(at))
                }
            }
            Files::Data(data) => data.seek(SeekFrom::Data(at)),
        };
        match found {
            Ok(position) => Ok((position / unit_bytes * unit_bytes).clamp(at, end)),
            Err(Errno::NXIO) => Ok(end),
            // Block devices do not support SEEK_DATA.
            Err(Errno::INVAL) => Ok(at),
            Err(errno) => Err(errno.into()),
        }
    }
}

/// Blocking access to a volume in service, through a queue like a guest's. So writes reach every copy.
pub struct Served {
    attachment: Arc<Attachment>,
    /// `None` after its engine has failed.
    queue: Option<QueueIo>,
}

impl Served {
    /// Creates a queue for the calling thread. Fails if the volume has no queue left, or the process no file
    /// descriptors.
    pub fn new(attachment: Arc<Attachment>) -> io::Result<Served> {
        let queue = Some(attachment.queue(REQUESTS_MAX)?);
        Ok(Served { attachment, queue })
    }

    /// Creates a queue for a command: see [`Attachment::impatient_queue`].
    pub fn impatient(attachment: Arc<Attachment>) -> io::Result<Served> {
        let queue = Some(attachment.impatient_queue(REQUESTS_MAX)?);
        Ok(Served { attachment, queue })
    }

    /// Finds the next data or hole: see [`Attachment::seek`].
    pub fn seek(&self, place: SeekFrom) -> io::Result<u64> {
        self.attachment.seek(place)
    }

    pub(super) fn attachment(&self) -> &Attachment {
        &self.attachment
    }

    /// Drives the queue while it has no request. With copies, that reads late answers and closes connections that have
    /// ended.
    pub fn drive_idle(&mut self) {
        if let Some(queue) = &mut self.queue
            && let Err(error) = queue.drive(&mut Vec::new())
        {
            // The next request meets the error again, and reports it.
            log::debug!("an idle queue has failed: {error}");
        }
    }

    /// Calls `start` to submit requests, and waits until all have completed. Returns the last error among them.
    pub(super) fn finish(&mut self, start: impl FnOnce(&mut QueueIo)) -> io::Result<()> {
        let queue = self.queue.as_mut().ok_or_else(|| io::Error::other("an earlier request has failed"))?;
        start(queue);
        let mut ended = Vec::new();
        let mut result = Ok(());
        while queue.in_flight() > 0 {
            let mut progress = queue.drive(&mut ended);
            if progress.is_ok() && ended.is_empty() {
                progress = queue.wait(&[]);
            }
            if let Err(error) = progress {
                // Requests may still use the caller's memory until the queue is gone.
                self.queue = None;
                return Err(error);
            }
            for completion in ended.drain(..) {
                if let Err(errno) = completion.result {
                    result = Err(io::Error::from_raw_os_error(errno.0));
                }
            }
        }
        result
    }
}

impl VolumeContent for Served {
    fn volume(&self) -> &Volume {
        self.attachment.volume()
    }

    fn read(&mut self, at: u64, plain: &mut [u8]) -> io::Result<()> {
        let memory = Segment::new(plain.as_mut_ptr(), plain.len());
        // SAFETY: `plain` is borrowed until `finish` returns, and by then the request has ended or the queue is gone.
        let read = self.finish(|queue| unsafe { queue.read(0, at, &[memory]) });
        // The queue reports only an error number. If the origin has failed, its error says more.
        if read.is_err()
            && let Some(origin) = self.volume().origin()
            && let Some(failure) = origin.failure()
        {
            return Err(failure.into());
        }
        read
    }

    fn write_data(&mut self, at: u64, plain: &mut [u8]) -> io::Result<()> {
        let memory = Segment::new(plain.as_mut_ptr(), plain.len());
        // SAFETY: as in `read`.
        self.finish(|queue| unsafe { queue.write(0, at, &[memory], false) })
    }

    /// Has all runs in flight together, so that they take one round trip to the copies.
    fn write_runs(&mut self, runs: Vec<Plaintext<'_>>) -> io::Result<()> {
        self.finish(|queue| {
            for Plaintext { at, bytes } in runs {
                let memory = Segment::new(bytes.as_ptr().cast_mut(), bytes.len());
                // SAFETY: as in `read`. A write only reads its memory.
                unsafe { queue.write(0, at, &[memory], false) };
            }
        })
    }

    fn zero(&mut self, range: Range<u64>) -> io::Result<()> {
        for (offset, length) in pieces(range, ZEROED_BYTES_MAX) {
            self.finish(|queue| queue.zero(0, [Extent { offset, len: length as u64 }], false))?;
        }
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.finish(|queue| queue.flush(0))
    }

    fn next_data(&mut self, at: u64, end: u64) -> io::Result<u64> {
        let unit_bytes = u64::from(self.volume().sector_size_bytes());
        Ok((self.attachment.find_data(at..end)? / unit_bytes * unit_bytes).clamp(at, end))
    }
}

/// Whether memory is aligned for direct I/O.
pub(crate) fn is_aligned(bytes: &[u8]) -> bool {
    bytes.as_ptr().addr().is_multiple_of(BUFFER_ALIGN)
}

/// Wraps an I/O error of the volume's storage, and names the volume in it.
pub fn data_error(volume: &Volume, source: io::Error) -> ImageError {
    ImageError::of_data(volume.location(), source)
}

/// Carries out an operation with the file's sums. `bytes` is empty if the operation moves none.
fn perform(data: &BlockFile, operation: Operation, bytes: &mut [u8]) -> io::Result<()> {
    // SAFETY: the memory is borrowed for writing.
    let result = unsafe { data.perform(operation, &[Segment::new(bytes.as_mut_ptr(), bytes.len())]) };
    result.map_err(|errno| io::Error::from_raw_os_error(errno.0))
}

/// Punches a hole. Returns false if that is not supported.
fn punch(data: &BlockFile, range: &Range<u64>) -> io::Result<bool> {
    let operation =
        Operation::Zero { offset: range.start, len: range.end - range.start, method: ZeroMethod::PunchHole };
    match perform(data, operation, &mut []) {
        Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL)) => {
            Ok(false)
        }
        punched => punched.map(|()| true),
    }
}

fn write_zeros(data: &BlockFile, range: Range<u64>) -> io::Result<()> {
    let mut zeros = vec![0; BUFFER_BYTES];
    for (offset, length) in pieces(range, zeros.len()) {
        perform(data, Operation::Write { offset, durable: false }, &mut zeros[..length])?;
    }
    Ok(())
}

/// The largest sector size of disks.
const DEVICE_SECTOR_BYTES: u64 = 4096;
/// The depth of the queue. The requests of one call are cut into parts that are in flight together.
const REQUESTS_MAX: usize = 64;
/// The most that one request zeroes, so that a copy on a disk without holes still answers in time.
pub(super) const ZEROED_BYTES_MAX: usize = 64 << 20;
