//! The folder as programs see it.
//!
//! The folder holds one file, which is the volume. Programs replace an image by deleting and recreating it, possibly
//! under a temporary name, so both are allowed. Creating the file discards the volume's content. Deleting alone
//! discards nothing. After a restart of this process the file is back as `disk.img`.
//!
//! The file has the volume's size, and truncating it discards the data beyond the new length. A recreated file is the
//! exception: it starts empty and grows until all programs have closed it, because some programs check the size to see
//! how much they have written.
//!
//! The folder can also hold the virtual machine's socket. The socket can be looked up but is not listed, so that
//! programs that copy or empty the folder leave it alone. The subfolder [`FILE_ONLY`] is unlisted, too. It holds the
//! file without the socket, because a read-only mount does not keep a program from connecting.

use std::ffi::{OsStr, OsString};
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::UNIX_EPOCH;

use fuser::{Errno, FileAttr, FileHandle, FileType, INodeNo, Request};

use super::content::FileContent;
use super::metadata::FileDescription;
use crate::Disk;
use process::locks::lock;

pub struct Directory {
    pub(super) content: Arc<FileContent>,
    pub(super) names: Arc<Mutex<Names>>,
    /// The permissions of the folder, the file and the socket, in that order.
    permissions: Mutex<[Permissions; 3]>,
    /// The handle of the file when this process starts; each recreated file gets the next one. Random, so that a handle
    /// from before a restart does not match.
    first_handle: u64,
    files: Arc<AtomicU64>,
}

/// Owner and mode, which programs may change until this process ends.
#[derive(Clone, Copy, Debug)]
pub struct Permissions {
    pub user: u32,
    pub group: u32,
    pub mode: u16,
}

/// Whether the virtual machine's socket is in the folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SocketFile {
    /// The socket is not in the folder.
    Elsewhere,
    /// This process is about to create the socket in the folder.
    Expected,
    /// The socket is in the folder, as `blk`.
    Present,
}

/// The names in the folder.
pub(super) struct Names {
    /// None while the file is deleted.
    pub file: Option<OsString>,
    pub socket: Option<OsString>,
    /// True if the socket may no longer be created, renamed or removed.
    pub is_socket_fixed: bool,
}

impl Directory {
    /// Creates the folder for `disk`, whose file has the permissions `file`.
    ///
    /// # Errors
    ///
    /// Fails if the operating system provides no random numbers.
    pub fn new(disk: Arc<Disk>, file: Permissions, socket: SocketFile) -> io::Result<Directory> {
        let mut random = [0; 8];
        getrandom::fill(&mut random).map_err(io::Error::other)?;
        let folder = Permissions { mode: file.mode | (file.mode & 0o444) >> 2, ..file };
        let names = Names {
            file: Some(FILE.into()),
            socket: (socket == SocketFile::Present).then(|| SOCKET.into()),
            is_socket_fixed: socket != SocketFile::Expected,
        };
        Ok(Directory {
            content: FileContent::new(disk),
            names: Arc::new(Mutex::new(names)),
            permissions: Mutex::new([folder, file, file]),
            first_handle: u64::from_ne_bytes(random),
            files: Arc::default(),
        })
    }

    /// The attributes as far as they are known without asking the volume.
    pub(super) fn attributes(&self, node: INodeNo) -> FileAttr {
        match node {
            FILE_NODE => self.file_attributes(self.content.metadata.last_description()),
            INodeNo::ROOT | FILE_ONLY_NODE => self.empty_attributes(node, FileType::Directory),
            _ => self.empty_attributes(node, FileType::Socket),
        }
    }

    pub(super) fn file_attributes(&self, description: FileDescription) -> FileAttr {
        let FileDescription { blocks, modified, status_changed } = description;
        FileAttr {
            size: self.content.length(),
            blocks,
            atime: modified,
            mtime: modified,
            ctime: status_changed,
            crtime: modified,
            ..self.empty_attributes(FILE_NODE, FileType::RegularFile)
        }
    }

    fn empty_attributes(&self, node: INodeNo, kind: FileType) -> FileAttr {
        let Permissions { user, group, mode } = self.permissions(node, |_| {});
        FileAttr {
            ino: node,
            size: 0,
            blocks: 0,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind,
            perm: mode,
            nlink: 1,
            uid: user,
            gid: group,
            rdev: 0,
            blksize: BLOCK_BYTES,
            flags: 0,
        }
    }

    /// Changes the permissions of the folder, the file or the socket, and returns them.
    pub(super) fn permissions(&self, node: INodeNo, change: impl FnOnce(&mut Permissions)) -> Permissions {
        let mut permissions = lock(&self.permissions);
        let permissions = &mut permissions[match node {
            FILE_NODE => 1,
            SOCKET_NODE => 2,
            _ => 0,
        }];
        change(permissions);
        *permissions
    }

    pub(super) fn node(&self, parent: INodeNo, name: &OsStr) -> Option<INodeNo> {
        let names = lock(&self.names);
        match parent {
            _ if names.file.as_deref() == Some(name) => Some(FILE_NODE),
            INodeNo::ROOT if names.socket.as_deref() == Some(name) => Some(SOCKET_NODE),
            INodeNo::ROOT if names.socket.is_some() && name == FILE_ONLY => Some(FILE_ONLY_NODE),
            _ => None,
        }
    }

    /// The handle of the present file.
    pub(super) fn handle(&self) -> FileHandle {
        FileHandle(self.first_handle.wrapping_add(self.files.load(Ordering::Relaxed)))
    }

    /// Rejects a stale handle with `ESTALE`. A handle is stale if the file was recreated since, or if it predates this
    /// process: others may have used the volume in between.
    pub(super) fn check(&self, handle: FileHandle) -> Result<(), Errno> {
        if handle == self.handle() { Ok(()) } else { Err(Errno::ESTALE) }
    }

    /// Whether this process has issued the handle.
    pub(super) fn is_known(&self, handle: FileHandle) -> bool {
        handle.0.wrapping_sub(self.first_handle) <= self.files.load(Ordering::Relaxed)
    }

    pub(super) fn set_size(&self, request: &Request, length: u64) -> Result<(), Errno> {
        // Even truncating to the old size cuts data off if the volume has grown.
        self.content.learn_size_for(length.saturating_add(1));
        if length > self.content.volume().size_bytes() {
            return Err(self.too_large(length));
        }
        if length < self.content.length() {
            // The claim may find a larger volume, so the job looks at the length again.
            self.content.wait_for(request, move |content, served, scratch| {
                content.zero(served, scratch, length..content.length().max(length))
            })?;
        }
        self.content.set_length(|_| length);
        Ok(())
    }

    pub(super) fn too_large(&self, length: u64) -> Errno {
        let size_bytes = self.content.volume().size_bytes();
        let exact = block_io::size::exact;
        self.content
            .warn(|| format!("disk.img has {} like its volume, and cannot have {}", exact(size_bytes), exact(length)));
        Errno::EFBIG
    }

    /// Logs and refuses an attempt to create a second file, or any other entry.
    pub(super) fn refuse(&self, name: &OsStr) -> Errno {
        self.content.warn(|| {
            format!("{} cannot be made: the directory of disk.img holds the volume and no other files", name.display())
        });
        Errno::EPERM
    }

    /// Recreates the file, empty.
    pub(super) fn make(&self, request: &Request, name: &OsStr) -> Result<(), Errno> {
        if lock(&self.names).file.is_some() {
            return Err(self.refuse(name));
        }
        let names = self.names.clone();
        let files = self.files.clone();
        let name = name.to_owned();
        self.content.wait_for(request, move |content, served, scratch| {
            content.zero(served, scratch, 0..content.volume().size_bytes())?;
            content.begin_length();
            files.fetch_add(1, Ordering::Relaxed);
            lock(&names).file = Some(name);
            Ok(())
        })
    }
}

/// The names after a start of this process.
const FILE: &str = "disk.img";
const SOCKET: &str = "blk";
pub(super) const FILE_NODE: INodeNo = INodeNo(2);
pub(super) const SOCKET_NODE: INodeNo = INodeNo(3);
const FILE_ONLY_NODE: INodeNo = INodeNo(4);
/// The name of the subfolder without the socket, for pods that may only read.
pub const FILE_ONLY: &str = ".file-only";
pub(super) const BLOCK_BYTES: u32 = 4096;
