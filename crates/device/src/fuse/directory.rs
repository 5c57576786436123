//! The folder as programs see it.
//!
//! It holds one file, which is the volume. That can be deleted and made anew, also under another name that it gets
//! first: so programs replace an image. A new file is empty, which discards what the volume holds. Deleting alone
//! discards nothing. After a restart of this process the file is there again, as `disk.img`.
//!
//! The file has the volume's size, and truncating it discards the rest. Only one that was made anew begins with no
//! bytes and grows, until all programs have closed it: some look at its size to see how much they have written.
//!
//! The folder can have the socket of the virtual machine as well. It is found by its name and not listed, so that
//! programs that copy or empty the folder leave it alone. So is the folder [`FILE_ONLY`] beside it, which has the file
//! without the socket: a mount that is read-only does not keep a program from connecting.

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
    /// Of the folder, the file and the socket.
    permissions: Mutex<[Permissions; 3]>,
    /// The kernel names open files by their handles. A file that was opened before a restart has none of these: this is
    /// the first one, and each file that is made anew has the next.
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

/// The socket of the virtual machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SocketFile {
    /// It is not in the folder.
    Elsewhere,
    /// This process is about to make it there.
    Expected,
    /// It is there, as `blk`.
    Present,
}

/// The names in the folder.
pub(super) struct Names {
    /// None while the file is deleted.
    pub file: Option<OsString>,
    pub socket: Option<OsString>,
    /// The socket stays as it is.
    pub is_socket_fixed: bool,
}

impl Directory {
    /// # Errors
    ///
    /// The operating system's, if it has no random numbers.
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

    /// Fails for a file that was opened before this process began, as others may have used the volume since, and for
    /// one that was deleted and made anew.
    pub(super) fn check(&self, handle: FileHandle) -> Result<(), Errno> {
        if handle == self.handle() { Ok(()) } else { Err(Errno::ESTALE) }
    }

    /// Whether this process has opened it.
    pub(super) fn is_known(&self, handle: FileHandle) -> bool {
        handle.0.wrapping_sub(self.first_handle) <= self.files.load(Ordering::Relaxed)
    }

    pub(super) fn set_size(&self, request: &Request, length: u64) -> Result<(), Errno> {
        // Even the old size cuts something off if the volume has grown.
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

    /// Refuses a second file, and anything else.
    pub(super) fn refuse(&self, name: &OsStr) -> Errno {
        self.content.warn(|| {
            format!("{} cannot be made: the folder of disk.img holds the volume and no other files", name.display())
        });
        Errno::EPERM
    }

    /// Makes the file anew, without content.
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
/// For pods that may only read.
pub const FILE_ONLY: &str = ".file-only";
pub(super) const BLOCK_BYTES: u32 = 4096;
