//! The note by which a replica tells a drive that is not mounted from one that is new.
//!
//! In both cases the folder of the copies lacks the drive's id. But without the drive, the folder is part of the file
//! system *beneath* the mount point. So the replica notes on the system's drive how the folder was mounted. A node that
//! is installed anew has no note, and a new drive is mounted as the old one was. Both take copies at once.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use process::durable;

/// The place of a replica's note, and what the note would say now.
pub(super) struct NotePlace {
    pub file: PathBuf,
    root: PathBuf,
    mounting: Option<Mounting>,
    has_state_dir: bool,
}

/// The content of the note, as JSON.
#[derive(PartialEq, Serialize, Deserialize)]
struct Note {
    root: PathBuf,
    drive: Uuid,
    #[serde(flatten)]
    mounting: Mounting,
}

/// How a folder is mounted.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Mounting {
    /// The number of folders from the top of the file system down to this one. A container sees the same as its host.
    depth: usize,
    /// How many mounts lie on top of each other at the folder's mount point.
    stacked: usize,
}

impl NotePlace {
    /// The note for the copies in `root`. It is in `state_dir`, or else beside `root`.
    pub fn of(root: &Path, state_dir: Option<&Path>) -> io::Result<NotePlace> {
        let root = root.canonicalize()?;
        let file = match state_dir {
            Some(dir) => dir.join("drive.json"),
            None => root.with_file_name(format!(".{}.drive.json", root.file_name().unwrap_or_default().display())),
        };
        let mounts = fs::read("/proc/self/mountinfo").unwrap_or_default();
        let mounting = Mounting::of(&root, &String::from_utf8_lossy(&mounts));
        Ok(NotePlace { file, root, mounting, has_state_dir: state_dir.is_some() })
    }

    /// Whether the folder, which has the id `drive`, lies where the noted drive should be mounted over it.
    pub fn is_drive_missing(&self, drive: Uuid) -> bool {
        let Some(note) = self.read() else { return false };
        let is_beneath = self.mounting.is_some_and(|now| now.is_beneath(note.mounting));
        note.root == self.root && note.drive != drive && is_beneath
    }

    /// Whether the folder is a whole file system.
    pub fn is_top_of_file_system(&self) -> bool {
        self.mounting.is_some_and(|mounting| mounting.depth == 0)
    }

    /// Notes durably that the folder has the id `drive`, and how the folder is mounted.
    pub fn write(&self, drive: Uuid) -> io::Result<()> {
        let Some(mounting) = self.mounting else { return Ok(()) };
        let note = Note { root: self.root.clone(), drive, mounting };
        let earlier = self.read();
        // A note beside a folder that is no mount point would go missing with the drive.
        let is_useless = !self.has_state_dir && mounting.depth > 0 && earlier.is_none();
        if is_useless || earlier.as_ref() == Some(&note) {
            return Ok(());
        }
        let draft = self.file.with_extension("new");
        let mut file =
            File::options().write(true).create(true).truncate(true).custom_flags(libc::O_NOFOLLOW).open(&draft)?;
        file.write_all(&serde_json::to_vec(&note)?)?;
        file.sync_all()?;
        let renamed = durable::rename(&draft, &self.file)?;
        renamed.sync(&File::open(self.file.with_file_name("."))?)
    }

    fn read(&self) -> Option<Note> {
        serde_json::from_slice(&fs::read(&self.file).ok()?).ok()
    }
}

impl Mounting {
    /// Finds the mounting of `folder` in the text of `/proc/self/mountinfo`: see proc_pid_mountinfo(5).
    fn of(folder: &Path, mounts: &str) -> Option<Mounting> {
        for (below, point) in folder.ancestors().enumerate() {
            let escaped = point.to_string_lossy().replace('\\', "\\134").replace(' ', "\\040").replace('\t', "\\011");
            let stack: Vec<&str> = mounts.lines().filter(|line| line.split(' ').nth(4) == Some(&escaped)).collect();
            let Some(top) = stack.last() else { continue };
            let mounted_folder = top.split(' ').nth(3)?;
            let above = mounted_folder.split('/').filter(|name| !name.is_empty()).count();
            return Some(Mounting { depth: above + below, stacked: stack.len() });
        }
        None
    }

    fn is_beneath(self, noted: Mounting) -> bool {
        self.depth > noted.depth || (self.depth == noted.depth && self.stacked < noted.stacked)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The mounting of `/var/lib/my disks`. Each mount is the mounted folder and its mount point.
    fn mounting(mounts: &[&str]) -> Mounting {
        let lines: Vec<String> = mounts.iter().map(|mount| format!("2 1 8:1 {mount} rw - ext4 /dev/sda1 rw")).collect();
        Mounting::of(Path::new("/var/lib/my disks"), &lines.join("\n")).unwrap()
    }

    #[test]
    fn folder_without_its_mount_is_beneath_and_a_new_drive_is_not() {
        let drive = r"/ /var/lib/my\040disks";
        let with_drive = mounting(&["/ /", drive]);
        let without = mounting(&["/ /"]);
        let in_container_without = mounting(&["/ /", r"/var/lib/sealblk /var/lib/my\040disks"]);
        assert!(without.is_beneath(with_drive));
        assert!(in_container_without.is_beneath(with_drive));
        assert!(without.is_beneath(mounting(&["/ /", "/ /var/lib"])));
        assert!(with_drive.is_beneath(mounting(&["/ /", drive, drive])));
        assert!(!with_drive.is_beneath(with_drive));
        assert!(!with_drive.is_beneath(without));
    }
}
