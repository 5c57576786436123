//! A `sealblk map` process with its block device, and a file system on that device. Needs root.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};

use block_device::loop_device::LoopDevice;
use block_device::mapping::{Mapping, MappingState};
use rustix::mount::{UnmountFlags, unmount};
use tempfile::TempDir;

use super::loopback::run;
use super::pattern::pattern;
use super::process::Process;
use super::wait_until;
use crate::paths::sealblk_program;

/// A running bridge. Dropping it unmounts its folder, and ends its device.
pub struct Mapped {
    pub bridge: Process,
    pub mapping: Mapping,
    pub device: LoopDevice,
    folder: TempDir,
}

impl Mapped {
    /// Maps the disk that is served on a socket.
    pub fn start(socket: &Path) -> Mapped {
        Mapped::start_by(Command::new(sealblk_program()), socket)
    }

    /// The same by a command that runs sealblk with the further arguments.
    pub fn start_by(mut command: Command, socket: &Path) -> Mapped {
        let folder = TempDir::new().expect("a directory for the link");
        let mapping = Mapping::new(folder.path().join("device"));
        command.arg("map").arg(socket).arg("--link").arg(mapping.link());
        let mut bridge = Process::start("map", folder.path(), &mut command);
        bridge.await_line("ready: ");
        let MappingState::Working(device) = mapping.state() else { panic!("the bridge has no device") };
        fs::create_dir(folder.path().join("mount")).expect("a mount point");
        Mapped { bridge, mapping, device, folder }
    }

    /// The folder at which the device's file system can be mounted.
    pub fn dir(&self) -> PathBuf {
        self.folder.path().join("mount")
    }

    /// Makes an ext4, and mounts it so that any error makes it read-only.
    pub fn mount_new_ext4(&self) -> PathBuf {
        run(Command::new("mkfs.ext4").args(["-q", "-b", "4096"]).arg(self.device.path()));
        run(Command::new("mount").args(["-o", "errors=remount-ro"]).arg(self.device.path()).arg(self.dir()));
        self.dir()
    }

    /// Unmounts the file system, also from the mount namespaces that other tests have begun meanwhile.
    pub fn unmount(&self) {
        // A process that another thread has just started may have a file open for a moment.
        wait_until("the unmount", || unmount(self.dir(), UnmountFlags::empty()).is_ok());
        // The removal of a mount point ends its mounts in all other namespaces.
        fs::remove_dir(self.dir()).expect("the mount point");
        fs::create_dir(self.dir()).expect("a mount point");
        wait_until("a free device", || !self.device.is_mounted());
    }

    pub fn open(&self) -> File {
        File::options().read(true).write(true).open(self.device.path()).expect("the device")
    }
}

impl Drop for Mapped {
    fn drop(&mut self) {
        // The disk may be gone, and the unmount would wait for it.
        let _ = self.mapping.abandon();
        let _ = Command::new("fsfreeze").arg("--unfreeze").arg(self.dir()).output();
        let _ = unmount(self.dir(), UnmountFlags::DETACH);
    }
}

/// A thread that writes and flushes one file after another, and stops at the first error.
pub struct Application {
    dir: PathBuf,
    flushed: Arc<AtomicU64>,
    is_over: Arc<AtomicBool>,
    thread: JoinHandle<io::Result<()>>,
}

impl Application {
    pub fn start(dir: &Path) -> Application {
        let flushed = Arc::new(AtomicU64::new(0));
        let is_over = Arc::new(AtomicBool::new(false));
        let (count, stop, folder) = (flushed.clone(), is_over.clone(), dir.to_owned());
        let thread = thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                let number = count.load(Ordering::Relaxed);
                let mut file = File::create(file_of(&folder, number))?;
                file.write_all(&pattern(number, FILE_BYTES))?;
                file.sync_all()?;
                count.store(number + 1, Ordering::Relaxed);
            }
            Ok(())
        });
        Application { dir: dir.to_owned(), flushed, is_over, thread }
    }

    /// How many files it has flushed.
    pub fn flushed(&self) -> u64 {
        self.flushed.load(Ordering::Relaxed)
    }

    /// Waits until it has flushed some more files.
    pub fn await_progress(&self) {
        let before = self.flushed();
        wait_until("more files", || {
            assert!(!self.thread.is_finished(), "the application in {} has had an error", self.dir.display());
            self.flushed() > before + 3
        });
    }

    /// Ends the application, which must have had no error.
    pub fn finish(self) -> Flushed {
        self.is_over.store(true, Ordering::Relaxed);
        self.thread.join().expect("the application").expect("no I/O error");
        Flushed(self.flushed.load(Ordering::Relaxed))
    }
}

/// The number of files that an [`Application`] has flushed.
#[derive(Clone, Copy)]
pub struct Flushed(u64);

impl Flushed {
    /// Checks that a folder has the last content of each file.
    pub fn assert_in(self, dir: &Path) {
        assert!(self.0 > 0, "nothing was written");
        for number in self.0.saturating_sub(FILES)..self.0 {
            let content = fs::read(file_of(dir, number)).expect("a flushed file");
            assert!(content == pattern(number, FILE_BYTES), "file {number} has other content");
        }
    }
}

fn file_of(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("file-{}", number % FILES))
}

/// The application overwrites its oldest file when it has so many.
const FILES: u64 = 32;
/// More than the largest request of a bridge, and no whole number of blocks.
const FILE_BYTES: usize = 300_000;
