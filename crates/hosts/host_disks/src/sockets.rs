//! Checks that a hypervisor can use the socket of a disk, and mends the socket's owner.
//!
//! `virsh attach-disk` takes a socket for an image. When that fails, libvirt gives the socket to `root:root`. The disk's
//! own process has no right to undo that.

use std::ffi::CString;
use std::fs::{File, Metadata};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use std::process::Command;
use std::{fmt, io, thread};

use nix::unistd::{Group, User, getgrouplist};
use rustix::fs::{Access, AtFlags, Gid, Mode, OFlags, Uid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

use crate::error::not_changed;
use crate::files::is_taken;
use crate::libvirt::VmRefusal;
use crate::systemd::systemctl_command;
use crate::users::status_at;
use crate::{DiskError, Host};
use admin::volume_status::VolumeStatus;
use manager::installed::DiskFile;
use manager::settings;

/// A user and a group, by their numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Account {
    pub user: u32,
    pub group: u32,
}

impl Account {
    const ROOT: Account = Account { user: 0, group: 0 };

    /// Parses `USER:GROUP`, as libvirt writes it. Each is a name, or a number with an optional `+`.
    pub(crate) fn of_label(label: &str) -> Option<Account> {
        let (user, group) = label.split_once(':')?;
        let user = user.parse().ok().or_else(|| Some(User::from_name(user).ok()??.uid.as_raw()))?;
        Some(Account { user, group: group_id(group)? })
    }

    fn of_file(file: &Metadata) -> Account {
        Account { user: file.uid(), group: file.gid() }
    }

    /// Has the kernel say whether this account may connect to a socket. A thread of its own becomes the account for that.
    fn try_socket(self, socket: &Path) -> io::Result<()> {
        let groups = self.groups();
        let user = Uid::from_raw(self.user);
        let group = Gid::from_raw(self.group);
        let try_it = || {
            set_thread_groups(&groups)?;
            set_thread_res_gid(group, Gid::ROOT, Gid::ROOT)?;
            // access(2) goes by the real user. A change of the effective one could make this process dumpable again.
            set_thread_res_uid(user, Uid::ROOT, Uid::ROOT)?;
            rustix::fs::access(socket, Access::WRITE_OK)
        };
        Ok(thread::scope(|scope| scope.spawn(try_it).join().expect("system calls do not panic"))?)
    }

    /// The groups that libvirt gives to a process of this user.
    fn groups(self) -> Vec<Gid> {
        let of_user = |user: User| getgrouplist(&CString::new(user.name).ok()?, user.gid).ok();
        let groups = self.entry().and_then(of_user).unwrap_or_default();
        groups.into_iter().map(|group| Gid::from_raw(group.as_raw())).collect()
    }

    fn entry(self) -> Option<User> {
        User::from_uid(self.user.into()).ok()?
    }
}

impl fmt::Display for Account {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.entry() {
            Some(user) => user.name.fmt(formatter),
            None => self.user.fmt(formatter),
        }
    }
}

/// Fails unless a disk answers on a socket, and `account` may connect to it. Only root can name an account.
pub fn check(socket: &Path, account: Option<Account>) -> Result<VolumeStatus, DiskError> {
    let refused = |reason| DiskError::NotForVm { socket: socket.to_owned(), reason };
    if !is_taken(socket) {
        return Err(refused(VmRefusal::NotServed));
    }
    let status = status_behind(socket)?.ok_or_else(|| refused(VmRefusal::NotServed))?;
    if let Some(account) = account {
        account.try_socket(socket).map_err(|source| refused(VmRefusal::Closed { account, source }))?;
    }
    Ok(status)
}

/// The status of the process behind a socket, or behind a link to one.
pub(crate) fn status_behind(socket: &Path) -> Result<Option<VolumeStatus>, DiskError> {
    match (status_at(socket)?, socket.canonicalize()) {
        (None, Ok(resolved)) if resolved != socket => status_at(&resolved),
        (status, _) => Ok(status),
    }
}

/// Whether the socket of a disk has been given to `root:root`, against the disk's settings.
pub fn is_disowned(disk: &DiskFile) -> bool {
    Disowned::find(disk).is_some()
}

/// Gives a [disowned](is_disowned) socket back to its owner and group.
pub fn mend(disk: &DiskFile) -> Result<(), DiskError> {
    let Some(Disowned { path, file, owner }) = Disowned::find(disk) else { return Ok(()) };
    let user = Uid::from_raw(owner.user);
    let group = Gid::from_raw(owner.group);
    let given = rustix::fs::chownat(&file, "", Some(user), Some(group), AtFlags::EMPTY_PATH);
    given.map_err(|error| not_changed(path)(error.into()))?;
    log::info!("{} had been given to root:root, and has its owner and group again", path.display());
    Ok(())
}

/// Mends the sockets of all disks.
pub fn mend_all(host: &Host) -> Result<(), DiskError> {
    let outcomes: Vec<_> = host.disks()?.iter().map(mend).collect();
    outcomes.into_iter().collect()
}

/// The command by which a process without privileges has [`mend_all`] run.
pub fn mend_command() -> Command {
    systemctl_command(&["start", "--no-block"], Some(MENDING_UNIT))
}

/// A socket that belongs to `root:root`, and should not.
struct Disowned<'a> {
    path: &'a Path,
    /// The socket's file. The user of a disk could make `path` lead to another file meanwhile.
    file: File,
    owner: Account,
}

impl Disowned<'_> {
    fn find(disk: &DiskFile) -> Option<Disowned<'_>> {
        let path = disk.socket.as_deref()?;
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open(path, flags, Mode::empty()).ok()?);
        let present = file.metadata().ok()?;
        if !present.file_type().is_socket() || present.nlink() != 1 || Account::of_file(&present) != Account::ROOT {
            return None;
        }
        // The disk's process has also made the admin socket, of which libvirt knows nothing.
        let mut owner = Account::of_file(&path.with_added_extension("writer").symlink_metadata().ok()?);
        if let Some(group) = settings::value(&disk.settings, "socket-group") {
            owner.group = group_id(group)?;
        }
        (owner != Account::ROOT).then_some(Disowned { path, file, owner })
    }
}

fn group_id(group: &str) -> Option<u32> {
    group.parse().ok().or_else(|| Some(Group::from_name(group).ok()??.gid.as_raw()))
}

/// The service that mends the sockets.
pub const MENDING_UNIT: &str = "sealblk-sockets.service";
