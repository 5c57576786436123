//! The facts that one call of the hook leaves for later calls for the same VM. They last until the host's next boot.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use uuid::Uuid;

use crate::error::not_changed;
use crate::{DiskError, Root};
use manager::installed::all_files;

/// A kind of fact.
#[derive(Clone, Copy)]
pub(super) enum Note {
    /// The VM runs on another host, and is about to migrate here. The text is the time of its definition on this host.
    Incoming,
    /// libvirt has begun a start, and the VM has not got its disks.
    Starting,
    /// libvirt has tried to start the VM since the host's boot.
    Tried,
    /// The VM is about to use the volumes whose ids are in the text. Other hosts learn that before QEMU runs.
    Reserving,
    /// The VM is to start when its disks can be had. The text is a [`Waiting`](super::autostart::Waiting).
    Waiting,
}

/// The notes of one VM.
pub(super) struct Notes {
    dir: PathBuf,
    vm: Uuid,
}

impl Notes {
    pub fn of(root: &Root, vm: Uuid) -> Notes {
        Notes { dir: root.below(NOTES), vm }
    }

    #[expect(clippy::disallowed_methods, reason = "each process has its own draft, and no note outlasts a reboot")]
    pub fn leave(&self, note: Note, text: &str) -> Result<(), DiskError> {
        let file = self.file_of(note);
        let draft = file.with_added_extension(std::process::id().to_string());
        let write = || {
            fs::create_dir_all(&self.dir)?;
            fs::write(&draft, text)?;
            fs::rename(&draft, &file)
        };
        write().map_err(not_changed(&file))
    }

    /// The text of a note. `None` if there is none, or it has lapsed.
    pub fn read(&self, note: Note) -> Option<String> {
        read(&self.file_of(note), note)
    }

    /// As [`read`](Self::read), and removes the note.
    pub fn take(&self, note: Note) -> Option<String> {
        let text = self.read(note);
        let _ = fs::remove_file(self.file_of(note));
        text
    }

    fn file_of(&self, note: Note) -> PathBuf {
        self.dir.join(format!("{}.{}", self.vm, note.extension()))
    }
}

impl Note {
    fn extension(self) -> &'static str {
        match self {
            Note::Incoming => "incoming",
            Note::Starting => "starting",
            Note::Tried => "tried",
            Note::Reserving => "reserving",
            Note::Waiting => "waiting",
        }
    }

    /// How long the note holds if libvirt never calls the hook again.
    fn lifetime(self) -> Duration {
        match self {
            // libvirt may probe a new QEMU between two calls.
            Note::Incoming | Note::Reserving => Duration::from_secs(120),
            Note::Starting | Note::Tried | Note::Waiting => Duration::MAX,
        }
    }

    /// The texts of the notes of this kind of all VMs.
    pub fn of_all(self, root: &Root) -> Vec<String> {
        let mut files = all_files(&root.below(NOTES)).unwrap_or_default();
        files.retain(|file| file.extension().is_some_and(|extension| extension == self.extension()));
        files.iter().filter_map(|file| read(file, self)).collect()
    }
}

/// Whether a VM that starts on this host is about to use a volume.
pub(crate) fn is_reserved(root: &Root, volume: Uuid) -> bool {
    Note::Reserving.of_all(root).iter().any(|volumes| volumes.contains(&volume.to_string()))
}

fn read(file: &Path, note: Note) -> Option<String> {
    let age = file.metadata().ok()?.modified().ok()?.elapsed().unwrap_or_default();
    if age < note.lifetime() { fs::read_to_string(file).ok() } else { None }
}

const NOTES: &str = "/run/sealblk-libvirt";
