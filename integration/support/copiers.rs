//! The programs with which users copy `disk.img`. Each decides by the file's blocks, holes, size or time what it need not read.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::mount::{UnmountFlags, unmount};
use tempfile::TempDir;

use super::nodes::succeed;
use crate::paths::scratch_folder;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Copier {
    Tar,
    Cp,
    CpUpdate,
    Rsync,
    QemuImg,
    Restic,
}

/// A folder to mount a disk on, and the copies that each program has made of its `disk.img` so far.
pub struct Backups {
    mount_point: TempDir,
    copies: TempDir,
}

impl Copier {
    pub const ALL: [Copier; 6] = [Self::Tar, Self::Cp, Self::CpUpdate, Self::Rsync, Self::QemuImg, Self::Restic];
}

impl Backups {
    pub fn create() -> Backups {
        let copies = TempDir::new_in(scratch_folder()).expect("a directory for copies");
        Backups { mount_point: TempDir::new().expect("a directory to mount"), copies }
    }

    /// The argument of `sealblk serve` that mounts the folder.
    pub fn mount_argument(&self) -> String {
        format!("--mount={}", self.mount_point.path().display())
    }

    pub fn image(&self) -> PathBuf {
        self.mount_point.path().join("disk.img")
    }

    /// Has every program bring its copy up to date, and checks the copies.
    pub fn assert_all_copy(&self, expected: &[u8]) {
        for copier in Copier::ALL {
            self.assert_copies(copier, expected);
        }
    }

    /// Has one program bring its copy up to date, and checks the copy.
    pub fn assert_copies(&self, copier: Copier, expected: &[u8]) {
        let copied = self.copy(copier);
        assert_eq!(copied.len(), expected.len(), "the length of the copy by {copier:?}");
        assert!(copied == expected, "the copy by {copier:?} has other content");
    }

    /// The length of the last archive that `tar` has made.
    pub fn archive_bytes(&self) -> u64 {
        self.copies.path().join("archive").metadata().expect("an archive").len()
    }

    /// Whether `rsync` would copy the file again.
    pub fn rsync_finds_change(&self) -> bool {
        let mut rsync = self.command("rsync --times --dry-run --itemize-changes");
        !succeed(rsync.arg(self.image()).arg("Rsync")).stdout.is_empty()
    }

    fn copy(&self, copier: Copier) -> Vec<u8> {
        let name = format!("{copier:?}");
        let words = match copier {
            Copier::Tar => return self.copy_by_tar(),
            Copier::Restic => return self.copy_by_restic(),
            Copier::Cp => "cp",
            Copier::CpUpdate => "cp --update",
            Copier::Rsync => "rsync --sparse --times",
            Copier::QemuImg => "qemu-img convert -f raw -O raw",
        };
        succeed(self.command(words).arg(self.image()).arg(&name));
        fs::read(self.copies.path().join(name)).expect("the copy")
    }

    /// As CDI clones a disk. `tar` also fails if the file seems to change while it is read.
    fn copy_by_tar(&self) -> Vec<u8> {
        succeed(self.command("tar --create --sparse --file archive -C").arg(self.mount_point.path()).arg("disk.img"));
        succeed(&mut self.command("tar --extract --file archive"));
        fs::read(self.copies.path().join("disk.img")).expect("the copy")
    }

    fn copy_by_restic(&self) -> Vec<u8> {
        let restic = |words: &str| {
            let mut command = self.command(&format!("restic --no-cache --repo restic {words}"));
            command.env("RESTIC_PASSWORD", "password");
            command
        };
        if !self.copies.path().join("restic").exists() {
            succeed(&mut restic("init"));
        }
        succeed(restic("backup").arg(self.image()));
        succeed(restic("dump latest").arg(self.image())).stdout
    }

    fn command(&self, words: &str) -> Command {
        let mut words = words.split(' ');
        let mut command = Command::new(words.next().expect("a program"));
        command.args(words).current_dir(self.copies.path());
        command
    }
}

impl Drop for Backups {
    fn drop(&mut self) {
        while unmount(self.mount_point.path(), UnmountFlags::DETACH).is_ok() {}
    }
}

/// Runs `cp --update` of an image from 1970 into `disk.img`, which copies only into a new disk.
pub fn restore_old_image(content: &[u8], target: &Path) {
    let image = tempfile::NamedTempFile::new().expect("a file for the image");
    fs::write(image.path(), content).expect("the image");
    succeed(Command::new("touch").arg("--date=1970-02-01").arg(image.path()));
    succeed(Command::new("cp").arg("--update").arg(image.path()).arg(target));
}
