//! Loop devices: a block device with the sector size that a test wants, which counts the flushes
//! that reach it, and a file system on it. Needs root.

use std::fs;
use std::fs::File;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use super::PATIENCE;

/// A loop device over a sparse file; detached on drop.
pub struct LoopDevice {
    /// The device node.
    pub path: PathBuf,
    /// The file with its content, which lies behind the caches of the device.
    pub backing: PathBuf,
}

impl LoopDevice {
    /// A device of `size` bytes whose backing file lies in `folder`.
    pub fn attach(folder: &Path, size: u64, sector_size: u32) -> Self {
        let backing = folder.join(format!("loop-{sector_size}"));
        let file = File::create(&backing).expect("a backing file");
        file.set_len(size).expect("sizing the backing file");
        let output = run(Command::new("losetup")
            .args(["--find", "--show", "--direct-io=off", "--sector-size"])
            .arg(sector_size.to_string())
            .arg(&backing));
        Self { path: PathBuf::from(output.trim()), backing }
    }

    /// The same disk as another host sees it, with a cache of its own.
    pub fn on_another_host(&self) -> Self {
        let output = run(Command::new("losetup")
            .args(["--find", "--show", "--direct-io=off", "--sector-size", "4096"])
            .arg(&self.backing));
        Self { path: PathBuf::from(output.trim()), backing: self.backing.clone() }
    }

    /// Bytes that its backing file takes.
    pub fn used_bytes(&self) -> u64 {
        run(Command::new("sync").arg(&self.backing));
        self.backing.metadata().expect("the backing file").blocks() * 512
    }

    /// Makes the last bytes unreadable until they are written again.
    pub fn lose_end(&self, bytes: u64) {
        // Not even the kernel knows them any more.
        run(Command::new("blockdev").arg("--flushbufs").arg(&self.path));
        let file = File::options().write(true).open(&self.backing).expect("the backing file");
        file.set_len(self.backing_bytes() - bytes).expect("cutting the backing file");
    }

    /// How many bytes it has.
    pub fn backing_bytes(&self) -> u64 {
        self.backing.metadata().expect("the backing file").len()
    }

    /// How many flush requests the device has completed.
    pub fn flushes(&self) -> u64 {
        let name = self.path.file_name().expect("a device name");
        let path = Path::new("/sys/block").join(name).join("stat");
        let stat = fs::read_to_string(path).expect("the device's statistics");
        // The sixteenth number, of the kernel's Documentation/block/stat.rst.
        let flushes = stat.split_whitespace().nth(15).expect("a flush counter");
        flushes.parse().expect("a number")
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let _ = Command::new("losetup").arg("-d").arg(&self.path).output();
        let _ = fs::remove_file(&self.backing);
    }
}

/// A mounted file system; unmounted on drop, before its device is detached.
pub struct Mount {
    /// Where it is mounted.
    pub path: PathBuf,
    /// The device it is on.
    pub device: LoopDevice,
}

impl Mount {
    /// Makes an ext4 on `device` and mounts it on a new folder in `folder`.
    pub fn ext4(device: LoopDevice, folder: &Path) -> Self {
        run(Command::new("mkfs.ext4").args(["-q", "-F", "-b", "4096"]).arg(&device.path));
        Self::of(device, folder)
    }

    /// The same with XFS, which needs a device of 300 MiB.
    pub fn xfs(device: LoopDevice, folder: &Path, block_bytes: u32) -> Self {
        run(Command::new("mkfs.xfs").args(["-q", "-f", "-b", &format!("size={block_bytes}")]).arg(&device.path));
        Self::of(device, folder)
    }

    fn of(device: LoopDevice, folder: &Path) -> Self {
        let path = folder.join("mount");
        fs::create_dir(&path).expect("a mount point");
        run(Command::new("mount").arg(&device.path).arg(&path));
        Self { path, device }
    }

    /// Ends the file system as the loss of its drive does. What it has not synced is gone.
    pub fn fail(&self) {
        run(Command::new("xfs_io").args(["-x", "-c", "shutdown"]).arg(&self.path));
    }

    pub fn mount_anew(&self) {
        self.unmount();
        run(Command::new("mount").arg(&self.device.path).arg(&self.path));
    }

    fn unmount(&self) {
        // The kernel closes the files of an io_uring process a moment after the process has ended.
        let deadline = Instant::now() + PATIENCE;
        while !Command::new("umount").arg(&self.path).output().is_ok_and(|output| output.status.success()) {
            if Instant::now() > deadline {
                eprintln!("{} could not be unmounted", self.path.display());
                break;
            }
            thread::sleep(Duration::from_millis(10));
        }
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        self.unmount();
    }
}

/// A small file system in memory; unmounted on drop.
pub struct SmallMemory {
    /// Where it is mounted.
    pub path: PathBuf,
}

impl SmallMemory {
    /// Mounts a tmpfs of `bytes` bytes at a folder.
    pub fn mount(at: PathBuf, bytes: u64) -> Self {
        let options = format!("size={bytes},mode=700");
        run(Command::new("mount").args(["-t", "tmpfs", "-o", &options, "tmpfs"]).arg(&at));
        Self { path: at }
    }

    /// Changes its size.
    pub fn resize(&self, bytes: u64) {
        run(Command::new("mount").args(["-o", &format!("remount,size={bytes}")]).arg(&self.path));
    }

    /// Fills it up.
    pub fn fill(&self) {
        fill(&self.path);
    }
}

impl Drop for SmallMemory {
    fn drop(&mut self) {
        // Processes may still be using it.
        run(Command::new("umount").arg("--lazy").arg(&self.path));
    }
}

/// A folder that is mounted over another one, as a disk is; unmounted on drop, also while processes use it.
pub struct BindMount {
    path: PathBuf,
}

impl BindMount {
    /// Mounts `folder` at another one.
    pub fn mount(folder: &Path, at: &Path) -> Self {
        run(Command::new("mount").arg("--bind").args([folder, at]));
        Self { path: at.to_owned() }
    }
}

impl Drop for BindMount {
    fn drop(&mut self) {
        run(Command::new("umount").arg("--lazy").arg(&self.path));
    }
}

/// Fills the file system that `folder` is on with a file, and returns its path.
pub fn fill(folder: &Path) -> PathBuf {
    let path = folder.join("filling");
    let mut file = File::create(&path).expect("a file");
    let error = loop {
        if let Err(error) = file.write_all(&[0; 4096]) {
            break error;
        }
    };
    assert_eq!(error.kind(), ErrorKind::StorageFull, "{error}");
    path
}

/// A frozen file system: writes hang until this is dropped.
pub struct Frozen<'a>(&'a Path);

impl Frozen<'_> {
    /// Freezes the file system that is mounted there.
    pub fn freeze(mount: &Path) -> Frozen<'_> {
        run(Command::new("fsfreeze").arg("--freeze").arg(mount));
        Frozen(mount)
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        run(Command::new("fsfreeze").arg("--unfreeze").arg(self.0));
    }
}

/// Runs a command that must succeed, and returns its stdout.
pub fn run(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?} cannot be run: {error}"));
    assert!(output.status.success(), "{command:?} failed: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}
