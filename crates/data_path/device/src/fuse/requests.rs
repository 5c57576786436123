//! The kernel's requests about the folder.

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::time::Duration;

use fuser::{
    Errno, FallocateFlags, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, LockOwner, Mode,
    OpenAccMode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty,
    ReplyEntry, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyWrite, Request, SecurityContext, SetAttr, Whence, WriteFlags,
};
use rustix::fs::SeekFrom;

use super::directory::{BLOCK_BYTES, Directory, FILE_NODE, Permissions, SOCKET_NODE};
use super::read_ahead::{self, Read};
use process::locks::lock;
use volume::image::content::VolumeContent as _;

impl Filesystem for Directory {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        match self.node(parent, name) {
            Some(node) => reply.entry(&UNCACHED, &self.attributes(node), GENERATION),
            None => reply.error(Errno::ENOENT),
        }
    }

    /// The kernel sends this request for each `stat`, as no attributes are cached. So other replies may carry older
    /// attributes.
    fn getattr(&self, request: &Request, node: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        if node != FILE_NODE {
            return reply.attr(&UNCACHED, &self.attributes(node));
        }
        match self.content.metadata.describe(request.pid(), self.content.is_open()) {
            Ok(description) => reply.attr(&UNCACHED, &self.file_attributes(description)),
            Err(error) => {
                self.content.warn(|| format!("the size of disk.img is not known: {error}"));
                reply.error(Errno::EIO);
            }
        }
    }

    fn setattr(
        &self,
        request: &Request,
        node: INodeNo,
        changes: SetAttr,
        handle: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        self.permissions(node, |present| {
            present.mode = changes.mode.map_or(present.mode, |mode| mode.bits());
            present.user = changes.uid.unwrap_or(present.user);
            present.group = changes.gid.unwrap_or(present.group);
        });
        let Some(length) = changes.size.filter(|_| node == FILE_NODE) else {
            return reply.attr(&UNCACHED, &self.attributes(node));
        };
        // A program may truncate a file that it has not opened.
        self.content.open();
        match handle.map_or(Ok(()), |handle| self.check(handle)).and_then(|()| self.set_size(request, length)) {
            Ok(()) => reply.attr(&UNCACHED, &self.attributes(node)),
            Err(error) => reply.error(error),
        }
        self.content.close();
    }

    fn mknod(
        &self,
        request: &Request,
        _: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        _: Mode,
        _: u32,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        if kind == FileType::Socket {
            let is_own = is_of_this_process(request);
            let mut names = lock(&self.names);
            if !is_own || names.is_socket_fixed || names.socket.is_some() {
                drop(names);
                return reply.error(self.refuse(name));
            }
            names.socket = Some(name.to_owned());
            drop(names);
            self.permissions(SOCKET_NODE, |present| present.mode = mode.bits());
            return reply.entry(&UNCACHED, &self.attributes(SOCKET_NODE), GENERATION);
        }
        if kind != FileType::RegularFile {
            return reply.error(self.refuse(name));
        }
        self.content.open();
        match self.make(request, name) {
            Ok(()) => reply.entry(&UNCACHED, &self.attributes(FILE_NODE), GENERATION),
            Err(error) => reply.error(error),
        }
        self.content.close();
    }

    fn mkdir(
        &self,
        _: &Request,
        _: INodeNo,
        name: &OsStr,
        _: Mode,
        _: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        reply.error(self.refuse(name));
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        match self.node(parent, name) {
            None => reply.error(Errno::ENOENT),
            Some(FILE_NODE) => {
                // Claim the volume, so that this fails while a guest uses it: programs would create an empty file in
                // its place.
                self.content.open();
                let names = self.names.clone();
                let deleted = self.content.wait_for(request, move |_, _, _| {
                    lock(&names).file = None;
                    Ok(())
                });
                finish(reply, deleted);
                self.content.close();
            }
            Some(_) => {
                let is_own = is_of_this_process(request);
                let mut names = lock(&self.names);
                if !is_own || names.is_socket_fixed {
                    return reply.error(Errno::EPERM);
                }
                names.socket = None;
                reply.ok();
            }
        }
    }

    fn rename(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        _: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        if !(flags - RenameFlags::RENAME_NOREPLACE).is_empty() {
            return reply.error(Errno::EINVAL);
        }
        let node = self.node(parent, name);
        let present = self.node(parent, new_name);
        let is_own = is_of_this_process(request);
        let mut names = lock(&self.names);
        match node {
            None => reply.error(Errno::ENOENT),
            _ if present.is_some() => reply.error(Errno::EEXIST),
            Some(FILE_NODE) => {
                names.file = Some(new_name.to_owned());
                reply.ok();
            }
            Some(_) if !is_own || names.is_socket_fixed => reply.error(Errno::EPERM),
            Some(_) => {
                // This process has given its socket the final name, and listens.
                names.socket = Some(new_name.to_owned());
                names.is_socket_fixed = true;
                reply.ok();
            }
        }
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        self.content.open();
        reply.opened(self.handle(), OPENED);
    }

    fn create(
        &self,
        request: &Request,
        _: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        _: OpenFlags,
        _: bool,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        self.content.open();
        if let Err(error) = self.make(request, name) {
            reply.error(error);
            return self.content.close();
        }
        let mode = mode.difference(umask).bits();
        self.permissions(FILE_NODE, |present| *present = Permissions { user: owner.uid, group: owner.gid, mode });
        reply.created(&UNCACHED, &self.attributes(FILE_NODE), GENERATION, self.handle(), OPENED);
    }

    fn read(
        &self,
        request: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        flags: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        self.content.learn_size_for(offset + u64::from(size));
        let end = (offset + u64::from(size)).min(self.content.length());
        if offset >= end {
            return reply.data(&[]);
        }
        if flags.acc_mode() == OpenAccMode::O_RDONLY {
            self.content.metadata.before_read(end - offset);
        }
        // A program that may write needs a claim for writing, so take that claim at its first read.
        let writes = flags.acc_mode() != OpenAccMode::O_RDONLY && !self.content.is_read_only();
        let is_small = end - offset < SMALL_BYTES as u64 && !writes && flags.0 & libc::O_DIRECT == 0;
        let ahead = match self.check(handle) {
            Err(error) => return reply.error(error),
            Ok(()) if !is_small => None,
            Ok(()) => match self.content.read_ahead.read(offset..end) {
                Read::Known(bytes) => return reply.data(&bytes),
                Read::Ahead(number) => Some((number, (offset + read_ahead::BYTES).min(self.content.length()))),
                Read::Alone => None,
            },
        };
        match self.content.jobs(request, writes) {
            Err(error) => reply.error(error),
            Ok(jobs) => {
                let content = self.content.clone();
                jobs.send(move |served, scratch| {
                    if let Some((number, end_ahead)) = ahead
                        && let Ok(bytes) = content.read(served, scratch, offset..end_ahead)
                    {
                        content.read_ahead.keep(number, offset, bytes);
                        return reply.data(&bytes[..(end - offset) as usize]);
                    }
                    match content.read(served, scratch, offset..end) {
                        Ok(bytes) => reply.data(bytes),
                        Err(error) => reply.error(error.into()),
                    }
                });
            }
        }
    }

    fn write(
        &self,
        request: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        flags: OpenFlags,
        writer: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        self.content.learn_size_for(offset + data.len() as u64);
        let room = self.content.volume().size_bytes().saturating_sub(offset);
        let len = room.min(data.len() as u64) as usize;
        if len == 0 && !data.is_empty() {
            self.too_large(offset + data.len() as u64);
            return reply.error(Errno::ENOSPC);
        }
        let end = offset + len as u64;
        let is_durable = flags.0 & libc::O_DSYNC != 0;
        if len < SMALL_BYTES && !is_durable && flags.0 & libc::O_DIRECT == 0 {
            match self.check(handle).and_then(|()| self.content.write_later(request, offset, &data[..len])) {
                Ok(true) => {
                    self.content.note_written(end, writer);
                    return reply.written(len as u32);
                }
                Ok(false) => {}
                Err(error) => return reply.error(error),
            }
        }
        match self.check(handle).and_then(|()| self.content.jobs(request, true)) {
            Err(error) => reply.error(error),
            Ok(jobs) => {
                let content = self.content.clone();
                let mut data = data[..len].to_vec();
                jobs.send(move |served, scratch| {
                    let written = content.write(served, scratch, offset, &mut data);
                    match written.and_then(|()| if is_durable { served.sync() } else { Ok(()) }) {
                        Ok(()) => {
                            content.note_written(end, writer);
                            reply.written(len as u32);
                        }
                        Err(error) => reply.error(error.into()),
                    }
                });
            }
        }
    }

    /// Handles a close, and reports whether the small writes have reached the volume.
    fn flush(&self, _: &Request, _: INodeNo, handle: FileHandle, program: LockOwner, reply: ReplyEmpty) {
        let content = self.content.clone();
        content.end_length(program);
        let jobs = self.check(handle).and_then(|()| match content.has_small_writes() {
            true => content.jobs_to_sync(),
            false => Ok(None),
        });
        match jobs {
            Err(error) => reply.error(error),
            Ok(None) => finish(reply, content.small_writes_result()),
            Ok(Some(jobs)) => jobs.send(move |_, _| finish(reply, content.small_writes_result())),
        }
    }

    fn fsync(&self, _: &Request, _: INodeNo, handle: FileHandle, _: bool, reply: ReplyEmpty) {
        match self.check(handle).and_then(|()| self.content.jobs_to_sync()) {
            Err(error) => reply.error(error),
            Ok(None) => finish(reply, self.content.small_writes_result()),
            Ok(Some(jobs)) => {
                let content = self.content.clone();
                jobs.send(move |served, _| {
                    let synced = content.small_writes_result().and_then(|()| served.sync().map_err(Errno::from));
                    finish(reply, synced);
                });
            }
        }
    }

    fn fallocate(
        &self,
        request: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let mode = mode.bits();
        let end = offset.saturating_add(length);
        self.content.learn_size_for(end);
        let size_bytes = self.content.volume().size_bytes();
        let zeroes = match mode & !libc::FALLOC_FL_KEEP_SIZE {
            // Space is allocated when it is written, as on every thin disk.
            0 => false,
            libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE => true,
            _ => return reply.error(Errno::EOPNOTSUPP),
        };
        if end > size_bytes && mode & libc::FALLOC_FL_KEEP_SIZE == 0 {
            return reply.error(self.too_large(end));
        }
        let end = end.min(size_bytes);
        if mode & libc::FALLOC_FL_KEEP_SIZE == 0 {
            self.content.set_length(|length| length.max(end));
        }
        if !zeroes || offset >= end {
            return reply.ok();
        }
        let zeroed = self.check(handle).and_then(|()| {
            self.content.wait_for(request, move |content, served, scratch| content.zero(served, scratch, offset..end))
        });
        finish(reply, zeroed);
    }

    fn lseek(&self, request: &Request, _: INodeNo, handle: FileHandle, offset: u64, whence: Whence, reply: ReplyLseek) {
        self.content.learn_size_for(offset + 1);
        if offset >= self.content.length() {
            return reply.error(Errno::ENXIO);
        }
        let place = match whence {
            Whence::Data => SeekFrom::Data(offset),
            Whence::Hole => SeekFrom::Hole(offset),
        };
        match self.check(handle).and_then(|()| self.content.jobs(request, false)) {
            Err(error) => reply.error(error),
            Ok(jobs) => {
                // The claim may have found a larger volume.
                let length = self.content.length();
                jobs.send(move |served, _| match served.seek(place) {
                    Ok(offset) => reply.offset(offset.min(length)),
                    Err(error) => reply.error(error.into()),
                });
            }
        }
    }

    fn release(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        if self.is_known(handle) {
            self.content.close();
        }
        reply.ok();
    }

    fn readdir(&self, _: &Request, node: INodeNo, _: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let file = lock(&self.names).file.clone();
        let dots = [".", ".."].map(|name| (node, FileType::Directory, OsString::from(name)));
        let entries = dots.into_iter().chain(file.map(|name| (FILE_NODE, FileType::RegularFile, name)));
        for (next, (node, kind, name)) in (1..).zip(entries).skip(offset as usize) {
            if reply.add(node, next, kind, name) {
                break;
            }
        }
        reply.ok();
    }

    /// Reports the volume's whole size as free, because a newly written image replaces the present one.
    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let blocks = self.content.volume().size_bytes() / u64::from(BLOCK_BYTES);
        reply.statfs(blocks, blocks, blocks, 1, 0, BLOCK_BYTES, 255, BLOCK_BYTES);
    }
}

/// Whether a request comes from this process. Only this process may create, rename and remove the socket: the folder is
/// served a moment before the socket exists, and a pod could put its own socket there. The kernel identifies the caller
/// by its thread id.
fn is_of_this_process(request: &Request) -> bool {
    Path::new("/proc/self/task").join(request.pid().to_string()).exists()
}

fn finish(reply: ReplyEmpty, result: Result<(), Errno>) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error),
    }
}

/// Reads and writes below this size are small, and may be joined. Larger ones cover whole blocks.
const SMALL_BYTES: usize = BLOCK_BYTES as usize;
const GENERATION: Generation = Generation(0);
/// How long the kernel may cache a reply: not at all, as another process may answer the next request.
const UNCACHED: Duration = Duration::ZERO;
/// Flags of an open file. It bypasses the page cache, which would not see a guest's writes.
const OPENED: FopenFlags = FopenFlags::FOPEN_DIRECT_IO.union(FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES);
