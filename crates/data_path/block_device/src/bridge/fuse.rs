//! A FUSE file system with one file, for a loop device: see fuse(4) and `linux/fuse.h`.
//!
//! The file system is mounted in no folder. The loop device is its only user, so it ends with that device.
//!
//! The kernel writes each request straight into the memory that is shared with the disk, which a library for FUSE
//! cannot do. The kernel keeps attributes for ever, so `losetup --list` does not wait for a disk that is away.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_string, fsmount, fsopen};
use vm_memory::{ReadVolatile, VolatileMemoryError, VolatileSlice, WriteVolatile};

use super::queue::{Command, DATA_BYTES_MAX, SLOTS};

/// The connection with the kernel.
pub struct Fuse {
    device: File,
    size_bytes: AtomicU64,
    /// This process's mount namespace, which has to outlast `device`.
    ///
    /// A killed process leaves its namespace before its files are closed. If it is the last one there, as on a node in a
    /// container, the kernel would unmount the device's file system first, and wait for ever for this process to write it.
    _namespace: File,
}

/// The root folder of the file system.
pub struct Mount(OwnedFd);

/// A request of the kernel for the disk.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    id: u64,
    pub command: Command,
}

/// What the kernel has sent.
pub enum Received {
    Request(Request),
    /// A request that needs no disk, and is answered.
    Answered,
    Nothing,
    /// The loop device has ended.
    End,
}

/// The bytes that a buffer needs before its data: the headers of a write request.
pub const HEAD_BYTES: usize = 80;

impl Fuse {
    /// Makes the file system. Nothing in it can be opened until a thread [receives](Self::receive) requests.
    pub fn mount() -> io::Result<(Fuse, Mount)> {
        let device = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/fuse")?;
        let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
        for (option, value) in [
            ("source", "sealblk".to_owned()),
            ("fd", device.as_raw_fd().to_string()),
            ("rootmode", "40700".to_owned()),
            ("user_id", "0".to_owned()),
            ("group_id", "0".to_owned()),
            ("max_read", DATA_BYTES_MAX.to_string()),
        ] {
            fsconfig_set_string(&context, option, value)?;
        }
        // Every user of the loop device makes the kernel ask for the attributes.
        rustix::mount::fsconfig_set_flag(&context, "allow_other")?;
        fsconfig_create(&context)?;
        let root = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
        let namespace = File::open("/proc/self/ns/mnt")?;
        Ok((Fuse { device, size_bytes: AtomicU64::new(0), _namespace: namespace }, Mount(root)))
    }

    pub fn size_bytes(&self) -> u64 {
        self.size_bytes.load(Ordering::Acquire)
    }

    /// Enlarges the file.
    ///
    /// The kernel ignores the size in an answer that a write has overtaken, so under load it might never learn the size
    /// by asking. It always believes a notice that stores the last byte.
    pub fn set_size(&self, size_bytes: u64) {
        self.size_bytes.store(size_bytes, Ordering::Release);
        let last_byte = size_bytes.saturating_sub(1);
        let store = Message::new(0, NOTIFY_STORE).u64(FILE).u64(last_byte).u32(1).u32(0).zeros(1);
        // This drops that byte from the page cache, which no request reads.
        let forget = Message::new(0, NOTIFY_INVAL_INODE).u64(FILE).u64(0).u64(0);
        for notice in [store, forget] {
            // This fails if the kernel does not know the file yet.
            let _ = self.send(notice);
        }
    }

    /// Reads the next request into `buffer`, without waiting. The data of a write begins at [`HEAD_BYTES`].
    pub fn receive(&self, mut buffer: VolatileSlice<'_>) -> io::Result<Received> {
        if let Err(error) = self.device.as_fd().read_volatile(&mut buffer) {
            let error = io_error(error);
            return match Errno::from_io_error(&error) {
                Some(Errno::AGAIN) => Ok(Received::Nothing),
                Some(Errno::INTR | Errno::NOENT) => Ok(Received::Answered),
                // Linux says ECONNABORTED if the file system ends while it takes a request from its queue.
                Some(Errno::NODEV | Errno::CONNABORTED) => Ok(Received::End),
                _ => Err(error),
            };
        }
        let mut head = Head([0; HEAD_BYTES]);
        buffer.copy_to(&mut head.0);
        let id = head.u64(8);
        let command = match head.u32(4) {
            READ => Command::Read { offset: head.u64(48), len: head.u32(56) },
            WRITE => Command::Write { offset: head.u64(48), len: head.u32(56) },
            FSYNC => Command::Flush,
            // The loop device uses both of its modes for ranges that have to read as zeros.
            FALLOCATE => Command::Zero { offset: head.u64(48), len: head.u64(56) },
            FORGET | BATCH_FORGET | INTERRUPT => return Ok(Received::Answered),
            opcode => {
                self.send(self.describe(opcode, &head))?;
                return Ok(Received::Answered);
            }
        };
        Ok(Received::Request(Request { id, command }))
    }

    /// Answers a request. `buffer` is the one in which it was received, with the data of a read at [`HEAD_BYTES`].
    pub fn answer(&self, request: Request, result: Result<(), Errno>, buffer: VolatileSlice<'_>) -> io::Result<()> {
        match (result, request.command) {
            (Err(error), _) => self.send(Message::new(request.id, -error.raw_os_error())),
            (Ok(()), Command::Read { len, .. }) => self.send_data(request.id, buffer, len as usize),
            (Ok(()), Command::Write { len, .. }) => self.send(Message::new(request.id, 0).u32(len).u32(0)),
            (Ok(()), Command::Flush | Command::Zero { .. }) => self.send(Message::new(request.id, 0)),
        }
    }

    /// The answer to a request that needs no disk.
    fn describe(&self, opcode: u32, head: &Head) -> Message {
        let answer = Message::new(head.u64(8), 0);
        match opcode {
            INIT => greeting(answer),
            // Every name leads to the file.
            LOOKUP => self.with_attributes(answer.u64(FILE).u64(0).u64(FOR_EVER_S).u64(FOR_EVER_S).zeros(8), FILE),
            GETATTR => self.with_attributes(answer.u64(FOR_EVER_S).zeros(8), head.u64(16)),
            OPEN => answer.u64(0).u32(FOPEN_DIRECT_IO | FOPEN_NOFLUSH | FOPEN_PARALLEL_DIRECT_WRITES).u32(0),
            // The block size becomes the granularity of discards.
            STATFS => answer.zeros(40).u32(BLOCK_BYTES).u32(255).u32(BLOCK_BYTES).zeros(28),
            RELEASE | DESTROY => answer,
            _ => Message::new(head.u64(8), -libc::ENOSYS),
        }
    }

    /// Appends `struct fuse_attr`.
    fn with_attributes(&self, message: Message, node: u64) -> Message {
        let (mode, size_bytes) = match node {
            FILE => (libc::S_IFREG | 0o600, self.size_bytes()),
            _ => (libc::S_IFDIR | 0o700, 0),
        };
        let with_size = message.u64(node).u64(size_bytes).u64(size_bytes / 512);
        let with_times = with_size.zeros(36);
        let with_owner = with_times.u32(mode).u32(1).zeros(12);
        with_owner.u32(BLOCK_BYTES).u32(0)
    }

    fn send(&self, message: Message) -> io::Result<()> {
        let len = message.len;
        unless_withdrawn((&self.device).write(&message.finish(0)[..len]))
    }

    /// Sends the data of a read from where it lies, with the header right before it.
    fn send_data(&self, id: u64, buffer: VolatileSlice<'_>, len: usize) -> io::Result<()> {
        let whole = buffer.subslice(HEAD_BYTES - HEADER_BYTES, HEADER_BYTES + len).map_err(io_error)?;
        whole.copy_from(&Message::new(id, 0).finish(len)[..HEADER_BYTES]);
        unless_withdrawn(self.device.as_fd().write_volatile(&whole).map_err(io_error))
    }
}

impl AsFd for Fuse {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.device.as_fd()
    }
}

impl Mount {
    /// Opens the file under a name. From then on only the file keeps the file system alive.
    pub fn open(self, name: &str) -> io::Result<File> {
        let flags = OFlags::RDWR | OFlags::DIRECT | OFlags::CLOEXEC;
        Ok(rustix::fs::openat(&self.0, name, flags, Mode::empty())?.into())
    }
}

/// Appends `struct fuse_init_out`.
fn greeting(message: Message) -> Message {
    let with_version = message.u32(7).u32(31);
    let with_features = with_version.u32(0).u32(FUSE_BIG_WRITES | FUSE_ASYNC_DIO | FUSE_MAX_PAGES);
    let with_depth = with_features.u16(SLOTS as u16).u16(SLOTS as u16);
    // With so many pages the kernel cuts a request only at the size limit, and so never within a sector.
    with_depth.u32(DATA_BYTES_MAX as u32).u32(1).u16(256).zeros(34)
}

/// The beginning of a request: `struct fuse_in_header`, and the first arguments.
struct Head([u8; HEAD_BYTES]);

impl Head {
    fn u32(&self, offset: usize) -> u32 {
        u32::from_ne_bytes(std::array::from_fn(|index| self.0[offset + index]))
    }

    fn u64(&self, offset: usize) -> u64 {
        u64::from_ne_bytes(std::array::from_fn(|index| self.0[offset + index]))
    }
}

/// A message to the kernel: `struct fuse_out_header`, and the fields that were appended.
struct Message {
    bytes: [u8; MESSAGE_BYTES_MAX],
    len: usize,
}

impl Message {
    /// Begins the answer to request `id`, with zero or a negative error number. A notice has the id zero, and its code.
    fn new(id: u64, code: i32) -> Message {
        Message { bytes: [0; MESSAGE_BYTES_MAX], len: 0 }.zeros(4).append(&code.to_ne_bytes()).u64(id)
    }

    fn u16(self, value: u16) -> Message {
        self.append(&value.to_ne_bytes())
    }

    fn u32(self, value: u32) -> Message {
        self.append(&value.to_ne_bytes())
    }

    fn u64(self, value: u64) -> Message {
        self.append(&value.to_ne_bytes())
    }

    fn zeros(self, count: usize) -> Message {
        Message { len: self.len + count, ..self }
    }

    fn append(mut self, bytes: &[u8]) -> Message {
        self.bytes[self.len..][..bytes.len()].copy_from_slice(bytes);
        self.zeros(bytes.len())
    }

    /// Fills in the length, for a message that `data_bytes` will follow.
    fn finish(mut self, data_bytes: usize) -> [u8; MESSAGE_BYTES_MAX] {
        self.bytes[..4].copy_from_slice(&((self.len + data_bytes) as u32).to_ne_bytes());
        self.bytes
    }
}

/// Ignores that the kernel no longer waits for an answer.
fn unless_withdrawn(written: io::Result<usize>) -> io::Result<()> {
    match written {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn io_error(error: VolatileMemoryError) -> io::Error {
    match error {
        VolatileMemoryError::IOError(error) => error,
        error => io::Error::other(error),
    }
}

/// The number of the file's inode.
const FILE: u64 = 2;
const BLOCK_BYTES: u32 = 4096;
const FOR_EVER_S: u64 = 1 << 32;
const HEADER_BYTES: usize = 16;
/// The longest message is the answer to LOOKUP.
const MESSAGE_BYTES_MAX: usize = 144;

// Requests.
const LOOKUP: u32 = 1;
const FORGET: u32 = 2;
const GETATTR: u32 = 3;
const OPEN: u32 = 14;
const READ: u32 = 15;
const WRITE: u32 = 16;
const STATFS: u32 = 17;
const RELEASE: u32 = 18;
const FSYNC: u32 = 20;
const INIT: u32 = 26;
const INTERRUPT: u32 = 36;
const DESTROY: u32 = 38;
const BATCH_FORGET: u32 = 42;
const FALLOCATE: u32 = 43;

const NOTIFY_INVAL_INODE: i32 = 2;
const NOTIFY_STORE: i32 = 4;
const FUSE_BIG_WRITES: u32 = 1 << 5;
const FUSE_ASYNC_DIO: u32 = 1 << 15;
const FUSE_MAX_PAGES: u32 = 1 << 22;
const FOPEN_DIRECT_IO: u32 = 1;
const FOPEN_NOFLUSH: u32 = 1 << 5;
const FOPEN_PARALLEL_DIRECT_WRITES: u32 = 1 << 6;
