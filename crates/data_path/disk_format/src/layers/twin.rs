//! The twin of a file of marks: a second file with the same bytes.
//!
//! A record of zeros has no marks and no checksum. So only a twin shows that a record was lost to zeros.
//!
//! | file in `layers` | what it is |
//! | --- | --- |
//! | `N.marks.twin` | the twin of `N.marks` |
//! | `N.marks.changing` | an empty **flag**: a crash may have left the two files different |
//! | `0.marks` | an empty **seal**: no release that ignores twins has opened the copy for writing |
//!
//! Releases up to 0.8.0 change marks without their twins. They delete the seal first, because they take it for the
//! remains of a layer. Only their merge of an idle volume deletes it last, so the twins of a merge's two files count
//! only while they are as new as their marks.
//!
//! Invariants:
//!
//! - The flag is durable before the first change, and is removed only when both files are durable and equal.
//! - A twin that cannot follow a change is durably deleted before the change is reported.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use super::folder::{self, marks_path};
use super::list::LayerList;
use super::mark_file::{MarkFile, PAGE_BYTES, Stored};
use super::mark_record::Record;
#[cfg(test)]
use super::tests::journal;
use crate::reserve::{Reserve, Share, allocate_whole};
use crate::{StoreError, give_to_owner};
use block_io::holes::is_zero;
use model::Layer;
use process::durable::{self, Access, Draft, OWNER_ONLY, ReplaceError};
use process::locks::lock;

/// The open twin of one file of marks.
pub(super) struct Twin {
    pub(super) file: MarkFile,
    dir: PathBuf,
    layer: Layer,
    /// The flag, while this process has it raised.
    flag: Mutex<Option<File>>,
    /// True once this process has deleted the twin after a failure.
    is_given_up: AtomicBool,
}

impl Twin {
    /// Opens the twin of `layer`, if there is one. For a reader it counts only while it [is current](Self::is_current).
    pub(super) fn open(dir: &Path, layer: Layer, read_only: bool) -> io::Result<Option<Twin>> {
        let file = MarkFile::open(dir, twin_path(dir, layer), read_only)?;
        if file.is_missing() {
            return Ok(None);
        }
        Ok(Some(Twin { file, dir: dir.to_owned(), layer, flag: Mutex::default(), is_given_up: AtomicBool::new(false) }))
    }

    /// Makes a twin of `marks` in place of a missing or outdated one, and opens it for writing. [`forget_outdated`]
    /// must have run.
    ///
    /// Returns `None` if there can be no twin now, as on a full disk.
    pub(super) fn create(dir: &Path, layer: Layer, marks: &MarkFile, length_bytes: u64) -> io::Result<Option<Twin>> {
        if let Err(error) = copy(dir, layer, marks, length_bytes) {
            delete_after(dir, layer, &error)?;
            return Ok(None);
        }
        Twin::open(dir, layer, false)
    }

    /// Whether the twin has followed all changes of the marks, as a reader can tell now.
    pub(super) fn is_current(&self) -> bool {
        !self.file.is_missing() && is_current(&self.dir, self.layer)
    }

    pub(super) fn is_given_up(&self) -> bool {
        self.is_given_up.load(Ordering::Acquire)
    }

    /// Whether the flag is raised, by a process that lives or by one that has crashed.
    pub(super) fn is_flagged(&self) -> bool {
        flag_path(&self.dir, self.layer).exists()
    }

    /// Durably raises the flag, unless this process has done that.
    pub(super) fn raise_flag(&self) -> io::Result<()> {
        let mut flag = lock(&self.flag);
        if flag.is_some() {
            return Ok(());
        }
        let path = flag_path(&self.dir, self.layer);
        let raised = Reserve::of(&self.dir).lend(Share::Half, || create_empty(&self.dir, &path));
        let raised = raised.and_then(|file| sync_folder(&self.dir).map(|()| file));
        match raised {
            Ok(file) => *flag = Some(file),
            Err(error) => return self.give_up(&error),
        }
        #[cfg(test)]
        journal::note_flag(&path, true);
        Ok(())
    }

    /// Whether this process has raised the flag that is there now.
    pub(super) fn has_own_flag(&self) -> bool {
        lock(&self.flag).as_ref().is_some_and(|flag| flag.metadata().is_ok_and(|flag| flag.nlink() > 0))
    }

    /// Removes the flag. Both files must be durable and equal.
    pub(super) fn lower_flag(&self) {
        let path = flag_path(&self.dir, self.layer);
        *lock(&self.flag) = None;
        // A flag that stays only makes the next process compare the files.
        let _ = fs::remove_file(&path);
        #[cfg(test)]
        journal::note_flag(&path, false);
    }

    /// Writes records without a sync, or else gives the twin up.
    pub(super) fn write(&self, first: u64, records: &[Record]) -> io::Result<()> {
        self.file.write(first, records).or_else(|error| self.give_up(&error))
    }

    /// Syncs the twin, or else gives it up.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync().or_else(|error| self.give_up(&error))
    }

    /// Durably deletes a twin that cannot follow its marks.
    fn give_up(&self, reason: &io::Error) -> io::Result<()> {
        delete_after(&self.dir, self.layer, reason)?;
        self.is_given_up.store(true, Ordering::Release);
        Ok(())
    }
}

/// Whether the marks of `layer` have a twin that has followed all their changes. Needs no lock.
pub(super) fn is_current(dir: &Path, layer: Layer) -> bool {
    let Some(twin_time) = modified(&twin_path(dir, layer)) else { return false };
    if !seal_path(dir).exists() {
        return false;
    }
    let is_behind = modified(&marks_path(dir, layer)).is_some_and(|marks_time| marks_time > twin_time);
    !is_behind || folder::read_list(dir).is_ok_and(|list| !list.takes_part_in_merge(layer))
}

/// Deletes the twins that an earlier release has outdated, before a process opens the files of `list` for writing.
pub(super) fn forget_outdated(dir: &Path, list: &LayerList) -> Result<(), StoreError> {
    let files = files_of_twins(dir)?;
    // The twin of a file that is not listed shows that a merge has ended, but has not tidied up.
    if seal_path(dir).exists() && files.iter().all(|file| list.has(file.layer)) {
        return Ok(());
    }
    for file in &files {
        folder::remove_file(&file.path)?;
    }
    if !files.is_empty() {
        sync_folder(dir).map_err(StoreError::io(dir, "sync the layers of"))?;
    }
    Ok(())
}

/// Removes the twin of one file, with its flag.
pub(super) fn remove(dir: &Path, layer: Layer) -> Result<(), StoreError> {
    folder::remove_file(&twin_path(dir, layer))?;
    folder::remove_file(&flag_path(dir, layer))
}

/// Removes all twins, and their seal.
pub(super) fn remove_all(dir: &Path) -> Result<(), StoreError> {
    remove_files(dir)?;
    folder::remove_file(&seal_path(dir))
}

/// Removes all twins, with their flags and drafts.
pub(super) fn remove_files(dir: &Path) -> Result<(), StoreError> {
    for file in files_of_twins(dir)? {
        folder::remove_file(&file.path)?;
    }
    Ok(())
}

/// Durably removes the seal, without which no twin counts.
pub(super) fn unseal(dir: &Path) -> Result<(), StoreError> {
    if !seal_path(dir).exists() {
        return Ok(());
    }
    folder::remove_file(&seal_path(dir))?;
    sync_folder(dir).map_err(StoreError::io(dir, "sync the layers of"))
}

pub(super) fn twin_path(dir: &Path, layer: Layer) -> PathBuf {
    marks_path(dir, layer).with_added_extension(TWIN)
}

/// Writes a twin with the content of `marks`, and the seal.
fn copy(dir: &Path, layer: Layer, marks: &MarkFile, length_bytes: u64) -> io::Result<()> {
    let mut has_marks = false;
    let fill = |file: &mut File| {
        give_to_owner(dir, file);
        file.set_len(length_bytes)?;
        for page in marks.stored_pages()? {
            let stored = marks.page(page)?;
            if stored.contains(&Stored::Unreadable) {
                return Err(io::Error::from_raw_os_error(libc::EIO));
            }
            let records: Vec<Record> = stored.iter().filter_map(Stored::bytes).copied().collect();
            if !is_zero(records.as_flattened()) {
                has_marks = true;
                file.write_all_at(records.as_flattened(), page * PAGE_BYTES)?;
            }
        }
        Ok(())
    };
    let cause = ReplaceError::into_source;
    let name = format!("{layer}{}.{TWIN}", folder::MARKS);
    let mut draft = Draft::write(&folder::path(dir), &name, Access::PRIVATE, fill).map_err(cause)?;
    // The twin of a new layer needs no sync, for which the guest would wait: the first flag makes its name durable.
    if has_marks || twin_path(dir, layer).exists() {
        marks.sync()?;
        draft.sync().map_err(cause)?;
    }
    draft.install().map_err(cause)?;
    allocate_whole(&twin_path(dir, layer));
    if !seal_path(dir).exists() {
        create_empty(dir, &seal_path(dir))?;
    }
    Ok(())
}

/// Durably deletes a twin after a failure.
fn delete_after(dir: &Path, layer: Layer, reason: &io::Error) -> io::Result<()> {
    let path = twin_path(dir, layer);
    log::warn!("{}: cannot keep this second file of the marks until the next start: {reason}", path.display());
    remove(dir, layer).map_err(io::Error::other)?;
    sync_folder(dir)
}

/// A twin, its flag or its draft.
struct FileOfTwin {
    layer: Layer,
    path: PathBuf,
}

fn files_of_twins(dir: &Path) -> Result<Vec<FileOfTwin>, StoreError> {
    let mut files = Vec::new();
    for (name, path) in folder::entries(dir)? {
        let Some((number, extension)) = name.split_once(folder::MARKS) else { continue };
        let is_of_twin = [TWIN, TWIN_DRAFT, FLAG].iter().any(|known| extension.strip_prefix('.') == Some(known));
        if is_of_twin && let Ok(number) = number.parse() {
            files.push(FileOfTwin { layer: Layer(number), path });
        }
    }
    Ok(files)
}

fn create_empty(dir: &Path, path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.write(true).create(true).truncate(false).mode(OWNER_ONLY).custom_flags(libc::O_NOFOLLOW);
    options.open(path).inspect(|file| give_to_owner(dir, file))
}

fn sync_folder(dir: &Path) -> io::Result<()> {
    durable::sync_folder(&folder::path(dir))
}

fn modified(path: &Path) -> Option<SystemTime> {
    path.metadata().and_then(|metadata| metadata.modified()).ok()
}

fn flag_path(dir: &Path, layer: Layer) -> PathBuf {
    marks_path(dir, layer).with_added_extension(FLAG)
}

fn seal_path(dir: &Path) -> PathBuf {
    marks_path(dir, Layer::LOWEST)
}

const TWIN: &str = "twin";
const TWIN_DRAFT: &str = "twin.new";
const FLAG: &str = "changing";
