//! The permissions and the owner of a new file.

use std::fs::{File, Metadata, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};

/// Who may use a new file. It applies before the file gets any content.
#[derive(Clone, Copy, Debug)]
pub enum Access {
    /// These permissions, less those that the umask forbids.
    AtMost(u32),
    /// These permissions, whatever the umask is.
    Exactly(u32),
    /// This owner with these permissions. Until the file has its owner, it is private.
    Owned(Ownership),
}

impl Access {
    /// Only the user of this process may read the file.
    pub const PRIVATE: Access = Access::AtMost(OWNER_ONLY);

    /// The options for writing, with the permissions that the file is created with.
    pub(super) fn options(self) -> OpenOptions {
        let mode = match self {
            Access::AtMost(mode) | Access::Exactly(mode) => mode,
            Access::Owned(_) => OWNER_ONLY,
        };
        let mut options = OpenOptions::new();
        options.write(true).mode(mode);
        options
    }

    /// Gives a new file what [`options`](Self::options) cannot give it.
    pub(super) fn give_to(self, file: &File) -> io::Result<()> {
        match self {
            Access::AtMost(_) => Ok(()),
            Access::Exactly(mode) => file.set_permissions(Permissions::from_mode(mode)),
            Access::Owned(Ownership { user, group, mode }) => {
                fchown(file, Some(user), Some(group))?;
                file.set_permissions(Permissions::from_mode(mode))
            }
        }
    }
}

/// The owner, the group and the permissions of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ownership {
    pub user: u32,
    pub group: u32,
    pub mode: u32,
}

impl Ownership {
    /// The ownership of an existing file.
    pub fn of(status: &Metadata) -> Ownership {
        Ownership { user: status.uid(), group: status.gid(), mode: status.mode() & 0o7777 }
    }

    /// Whether the file is meant for another user than root.
    pub fn lets_others_read(&self) -> bool {
        let group_may_read = self.mode & 0o040 != 0;
        let all_may_read = self.mode & 0o004 != 0;
        self.user != 0 || (self.group != 0 && group_may_read) || all_may_read
    }
}

/// The permissions of a file that only its owner may read.
pub const OWNER_ONLY: u32 = 0o600;
