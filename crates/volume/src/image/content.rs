//! The content of a volume in plaintext, as imports and exports see it: in whole sectors.

use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use rustix::fs::{Advice, AtFlags, CWD, FallocateFlags, SeekFrom, Timespec, Timestamps, UTIME_NOW};
use rustix::io::Errno;

use super::{BUFFER_BYTES, ImageError, pieces};
use crate::attachment::Attachment;
use crate::queue_io::{Extent, QueueIo};
use crate::{Volume, origin};
use block_io::buffer::Scratch;
use block_io::holes;
use block_io::segments::Segment;
use disk_format::layers::Stack;

/// Where the content of a volume is read and written.
pub trait VolumeContent {
    fn volume(&self) -> &Volume;

    /// Reads whole sectors. Holes are zeros.
    fn read(&mut self, at: u64, plain: &mut [u8]) -> io::Result<()>;

    /// Writes whole sectors. Those of zeros become holes where that is possible. `plain` holds other bytes afterwards.
    fn write(&mut self, at: u64, plain: &mut [u8]) -> io::Result<()> {
        let unit_bytes = self.volume().sector_size_bytes() as usize;
        let runs: Vec<holes::Run> = holes::runs(plain, unit_bytes).collect();
        for holes::Run { range, hole } in runs {
            let start = at + range.start as u64;
            let end = at + range.end as u64;
            if hole { self.zero(start..end)? } else { self.write_data(start, &mut plain[range])? }
        }
        Ok(())
    }

    /// Writes whole sectors as they are. `plain` holds other bytes afterwards.
    fn write_data(&mut self, at: u64, plain: &mut [u8]) -> io::Result<()>;

    /// Makes a range read as zeros, without taking space where that is possible.
    fn zero(&mut self, range: Range<u64>) -> io::Result<()>;

    /// Makes everything that was written durable.
    fn sync(&mut self) -> io::Result<()>;

    /// Has the disk begin with a range that was written, while the next one is prepared.
    fn start_write_back(&mut self, _range: Range<u64>) -> io::Result<()> {
        Ok(())
    }

    /// The start of the next sector from `at` on that may have data, or `end` if there is none before it.
    fn next_data(&mut self, at: u64, _end: u64) -> io::Result<u64> {
        Ok(at)
    }
}

/// The data of a volume in one folder, which this process has locked.
pub struct DataFile<'a> {
    volume: &'a Volume,
    data: File,
    /// With snapshots, all goes here in place of `data`.
    stack: Option<(Stack, Scratch)>,
}

impl DataFile<'_> {
    /// To read a volume.
    ///
    /// # Errors
    ///
    /// [`ImageError::Data`].
    pub fn read_only(volume: &Volume) -> Result<DataFile<'_>, ImageError> {
        Self::open(volume, true)
    }

    /// To replace the content of a volume that was opened with [`Access::Exclusive`](disk_format::LockMode::Exclusive).
    ///
    /// # Errors
    ///
    /// [`ImageError::Data`].
    pub fn writable(volume: &Volume) -> Result<DataFile<'_>, ImageError> {
        Self::open(volume, false)
    }

    fn open(volume: &Volume, read_only: bool) -> Result<DataFile<'_>, ImageError> {
        let data = volume.storage.file.open_buffered(read_only).map_err(|error| data_error(volume, error))?;
        let stack = volume.stack(read_only).map_err(|error| data_error(volume, error))?;
        Ok(DataFile { volume, data, stack: stack.map(|stack| (stack, Scratch::default())) })
    }

    /// None if the volume is all in `data`.
    pub(super) fn stack(&self) -> Option<&Stack> {
        self.stack.as_ref().map(|(stack, _)| stack)
    }

    /// A block device does not keep the time of its last write. Other processes go by the time of the volume's folder.
    fn note_time_of_device(&self) -> io::Result<()> {
        let Some(dir) = self.volume.location().folder() else { return Ok(()) };
        if self.data.metadata()?.is_file() {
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
        match &mut self.stack {
            Some((stack, aligned)) => {
                let aligned = aligned.bytes(plain.len());
                stack.read(at, aligned)?;
                origin::complete(self.volume.origin().as_deref(), self.volume.storage.unit(), at, aligned)?;
                plain.copy_from_slice(aligned);
            }
            None => self.data.read_exact_at(plain, at)?,
        }
        self.volume.storage.open(at, plain);
        Ok(())
    }

    fn write_data(&mut self, at: u64, plain: &mut [u8]) -> io::Result<()> {
        self.volume.storage.seal(at, plain);
        let Some((stack, aligned)) = &mut self.stack else { return self.data.write_all_at(plain, at) };
        let aligned = aligned.bytes(plain.len());
        aligned.copy_from_slice(plain);
        stack.write(at, aligned)
    }

    fn zero(&mut self, range: Range<u64>) -> io::Result<()> {
        if let Some((stack, _)) = &self.stack {
            return stack.zero(range);
        }
        let data = &self.data;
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
        self.stack.as_ref().map_or_else(|| self.data.sync_all(), |(stack, _)| stack.sync())
    }

    fn start_write_back(&mut self, range: Range<u64>) -> io::Result<()> {
        let length = NonZeroU64::new(range.end - range.start);
        Ok(rustix::fs::fadvise(&self.data, range.start, length, Advice::DontNeed)?)
    }

    fn next_data(&mut self, at: u64, end: u64) -> io::Result<u64> {
        let unit_bytes = u64::from(self.volume.sector_size_bytes());
        let found = match &self.stack {
            Some((stack, _)) => match self.volume.origin().zip(stack.list().origin()) {
                Some((reader, record)) => {
                    reader.lseek_with(record.unfilled(), SeekFrom::Data(at), |own| stack.seek(own))
                }
                None => stack.seek(SeekFrom::Data(at)),
            },
            None => rustix::fs::seek(&self.data, SeekFrom::Data(at)),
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

/// A volume in service. Its sectors take the same way as those of a guest: to every copy, if there are several.
pub struct Served {
    attachment: Arc<Attachment>,
    /// `None` after its engine has failed.
    queue: Option<QueueIo>,
}

impl Served {
    /// For the calling thread.
    ///
    /// # Errors
    ///
    /// When there are no descriptors left.
    pub fn new(attachment: Arc<Attachment>) -> io::Result<Served> {
        let queue = Some(attachment.queue(REQUESTS_MAX)?);
        Ok(Served { attachment, queue })
    }

    /// The same for a command: see [`Attachment::impatient_queue`].
    pub fn impatient(attachment: Arc<Attachment>) -> io::Result<Served> {
        let queue = Some(attachment.impatient_queue(REQUESTS_MAX)?);
        Ok(Served { attachment, queue })
    }

    /// As [`Attachment::seek`].
    ///
    /// # Errors
    ///
    /// `ENXIO` if there is none.
    pub fn seek(&self, place: SeekFrom) -> io::Result<u64> {
        self.attachment.seek(place)
    }

    pub(super) fn attachment(&self) -> &Attachment {
        &self.attachment
    }

    /// Does what the queue has to do without a request. With copies it reads late answers, and closes connections that have ended.
    pub fn drive_idle(&mut self) {
        if let Some(queue) = &mut self.queue
            && let Err(error) = queue.drive(&mut Vec::new())
        {
            // The next request meets the error again, and reports it.
            log::debug!("an idle queue has failed: {error}");
        }
    }

    /// Starts requests, and waits until all have ended.
    pub(super) fn finish(&mut self, start: impl FnOnce(&mut QueueIo)) -> io::Result<()> {
        let queue = self.queue.as_mut().ok_or_else(|| io::Error::other("an earlier request has failed"))?;
        start(queue);
        let mut ended = Vec::new();
        let mut result = Ok(());
        while queue.in_flight() > 0 {
            let driven = queue.drive(&mut ended);
            let is_waiting = driven.is_ok() && ended.is_empty();
            if let Err(error) = driven.and_then(|()| if is_waiting { queue.wait(&[]) } else { Ok(()) }) {
                // Requests may still use the caller's memory until the queue is gone.
                self.queue = None;
                return Err(error);
            }
            let errors = ended.drain(..).filter_map(|completion| completion.result.err());
            result = errors.fold(result, |_, errno| Err(io::Error::from_raw_os_error(errno.0)));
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
        read.map_err(|error| self.volume().origin().and_then(|origin| origin.failure()).map_or(error, io::Error::from))
    }

    fn write_data(&mut self, at: u64, plain: &mut [u8]) -> io::Result<()> {
        let memory = Segment::new(plain.as_mut_ptr(), plain.len());
        // SAFETY: as in `read`.
        self.finish(|queue| unsafe { queue.write(0, at, &[memory], false) })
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
}

/// An error of the volume's disk.
pub fn data_error(volume: &Volume, source: io::Error) -> ImageError {
    ImageError::of_data(volume.location(), source)
}

/// Punches a hole. Returns false if that is not supported.
fn punch(data: &File, range: &Range<u64>) -> io::Result<bool> {
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    match rustix::fs::fallocate(data, flags, range.start, range.end - range.start) {
        Ok(()) => Ok(true),
        Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL) => Ok(false),
        Err(errno) => Err(errno.into()),
    }
}

fn write_zeros(data: &File, range: Range<u64>) -> io::Result<()> {
    let zeros = vec![0; BUFFER_BYTES];
    pieces(range, zeros.len()).try_for_each(|(at, length)| data.write_all_at(&zeros[..length], at))
}

/// The largest sector size of disks.
const DEVICE_SECTOR_BYTES: u64 = 4096;
/// Requests of one image are made one after the other. Each is cut into pieces that are in flight together.
const REQUESTS_MAX: usize = 16;
/// What one request zeroes, so that a copy on a disk without holes does not take too long to answer.
const ZEROED_BYTES_MAX: usize = 64 << 20;
