//! A drive with a write cache: a loop device on a FUSE file, whose content is in this process's memory.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};
use std::{mem, thread};

use fuser::{
    Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, INodeNo, LockOwner, OpenFlags, ReplyAttr,
    ReplyData, ReplyEmpty, ReplyOpen, ReplyWrite, Request, Session, SessionACL, WriteFlags,
};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use support::loopback::run;
use tempfile::NamedTempFile;

use super::medium::Medium;

/// A drive that has power. After [`Drive::cut_power`] its device fails for good.
pub struct Drive {
    device: String,
    controller: Arc<Mutex<Controller>>,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Health {
    Sound,
    Hung,
    Unreadable,
}

struct Controller {
    /// The medium is gone when the power is off.
    medium: Option<Medium>,
    health: Health,
    /// The requests that wait while the drive hangs.
    held: Vec<Access>,
}

enum Access {
    Read { offset: u64, length: usize, reply: ReplyData },
    Write { offset: u64, data: Vec<u8>, reply: ReplyWrite },
    Flush(ReplyEmpty),
}

/// A file system whose root is the file behind the loop device.
struct DriveFile(Arc<Mutex<Controller>>);

impl Drive {
    pub fn power_up(medium: Medium) -> Drive {
        let controller = Controller { medium: Some(medium), health: Health::Sound, held: Vec::new() };
        let controller = Arc::new(Mutex::new(controller));
        let file = NamedTempFile::new().expect("a mount point");
        let fuse = File::options().read(true).write(true).open("/dev/fuse").expect("opening /dev/fuse");
        let options = format!("fd={},rootmode=100000,user_id=0,group_id=0,allow_other", fuse.as_raw_fd());
        let options = std::ffi::CString::new(options).expect("options");
        mount("drive", file.path(), "fuse", MountFlags::empty(), options.as_c_str()).expect("mounting a drive's file");
        let session = Session::from_fd(DriveFile(controller.clone()), fuse.into(), SessionACL::All, Config::default());
        // The session ends with the loop device.
        thread::spawn(move || session.expect("a session of FUSE").run());
        let mut attach = Command::new("losetup");
        attach.args(["--find", "--show", "--direct-io=on", "--sector-size=512"]).arg(file.path());
        let device = run(&mut attach).trim().to_owned();
        unmount(file.path(), UnmountFlags::DETACH).expect("unmounting a drive's file");
        Drive { device, controller }
    }

    /// The path of the loop device.
    pub fn device(&self) -> &str {
        &self.device
    }

    /// Lets the loop device end with its last mount, so that even a test that is killed leaves no device.
    pub fn bind_to_mount(&self) {
        run(Command::new("losetup").args(["--detach", &self.device]));
    }

    pub fn is_sound(&self) -> bool {
        self.controller.lock().unwrap().health == Health::Sound
    }

    pub fn set_health(&self, health: Health) {
        let mut controller = self.controller.lock().unwrap();
        controller.health = health;
        for access in mem::take(&mut controller.held) {
            controller.serve(access);
        }
    }

    /// Returns what is left on the drive.
    pub fn cut_power(self) -> Medium {
        let mut medium = self.controller.lock().unwrap().medium.take().expect("a medium");
        medium.lose_cache();
        medium
    }
}

impl Drop for Drive {
    /// Fails all requests, as a process that waits for a drive cannot be killed.
    fn drop(&mut self) {
        self.controller.lock().unwrap().medium = None;
        self.set_health(Health::Sound);
    }
}

impl Controller {
    fn serve(&mut self, access: Access) {
        let Some(medium) = &mut self.medium else { return access.fail() };
        match access {
            _ if self.health == Health::Hung => self.held.push(access),
            Access::Read { .. } if self.health == Health::Unreadable => access.fail(),
            Access::Read { offset, length, reply } => reply.data(&medium.read(offset, length)),
            Access::Write { offset, data, reply } => {
                medium.write(offset, &data);
                reply.written(data.len() as u32);
            }
            Access::Flush(reply) => {
                medium.flush();
                reply.ok();
            }
        }
    }
}

impl Access {
    fn fail(self) {
        match self {
            Access::Read { reply, .. } => reply.error(Errno::EIO),
            Access::Write { reply, .. } => reply.error(Errno::EIO),
            Access::Flush(reply) => reply.error(Errno::EIO),
        }
    }
}

impl Filesystem for DriveFile {
    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let attributes = FileAttr {
            ino,
            size: DRIVE_BYTES,
            blocks: 0,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: FileType::RegularFile,
            perm: 0o600,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        };
        reply.attr(&Duration::from_secs(3600), &attributes);
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        self.0.lock().unwrap().serve(Access::Read { offset, length: size as usize, reply });
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        self.0.lock().unwrap().serve(Access::Write { offset, data: data.to_vec(), reply });
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.0.lock().unwrap().serve(Access::Flush(reply));
    }
}

const DRIVE_BYTES: u64 = 2 << 30;
