//! Exports a volume to a file name, in such a way that an interrupted export leaves the old file intact.
//!
//! The export goes into a [`Draft`], which is renamed when it is complete. Devices, pipes, empty files, and files that
//! a draft cannot replace are written in place; [`export`] then ensures that a partial image does not look complete. An
//! old file is never overwritten by an export that cannot fit.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::mem;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use super::content::VolumeContent;
use super::draft::{Draft, NoDraft};
use super::export::{check, export, fits};
use super::{ExportError, Image, ImageError, Remains};
use block_io::pass::Watcher;
use process::durable::OWNER_ONLY;
use process::locks::lock;

/// The target of one export. One thread writes it, and another one may [abandon](Self::abandon) it.
#[derive(Debug)]
pub struct ExportFile {
    name: PathBuf,
    stage: Mutex<Stage>,
}

/// How far an export has changed its target.
#[derive(Debug)]
enum Stage {
    Untouched,
    Drafting(Draft),
    InPlace,
    /// The export is complete, or its error says what remains.
    Ended,
}

impl ExportFile {
    pub fn new(name: &Path) -> ExportFile {
        ExportFile { name: name.to_owned(), stage: Mutex::new(Stage::Untouched) }
    }

    /// Writes the whole content of a volume under the name, and makes it durable. Without `overwrite`, the name must be
    /// new, or that of a pipe, an empty file, or an earlier export.
    pub fn write(
        &self,
        content: &mut dyn VolumeContent,
        overwrite: bool,
        watcher: &mut dyn Watcher,
    ) -> Result<(), ExportError> {
        let present = match OpenOptions::new().write(true).open(&self.name) {
            Ok(file) => Some(Image::new(file, &self.name)),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => return Err(self.open_error(error).into()),
        };
        if let Some(image) = &present {
            check(content.volume(), image, overwrite)?;
        }
        let earlier = present.as_ref().map(|image| &image.file);
        let wants_draft = match earlier {
            Some(file) => file.metadata().is_ok_and(|file| file.is_file() && file.len() > 0),
            None => true,
        };
        if wants_draft {
            match self.write_draft(content, earlier, watcher) {
                Ok(written) => return self.end(written),
                Err(NoDraft::Busy) => return Err(ImageError::Busy { path: self.name.clone() }.into()),
                Err(why) => {
                    if let Some(earlier) = earlier {
                        self.check_room(content, earlier)?;
                        let name = self.name.display();
                        log::warn!(
                            "overwriting {name} in place, so its old content is lost even if the export fails: {why}"
                        );
                    }
                }
            }
        }
        let file = match present {
            Some(image) => image.file,
            None => {
                let created =
                    OpenOptions::new().write(true).create(true).truncate(false).mode(OWNER_ONLY).open(&self.name);
                created.map_err(|error| self.open_error(error))?
            }
        };
        self.write_into(content, file, overwrite, watcher)
    }

    /// Writes the whole content of a volume in place into an open file, such as standard output.
    pub fn write_into(
        &self,
        content: &mut dyn VolumeContent,
        file: File,
        overwrite: bool,
        watcher: &mut dyn Watcher,
    ) -> Result<(), ExportError> {
        let image = Image::new(file, &self.name);
        check(content.volume(), &image, overwrite)?;
        *lock(&self.stage) = Stage::InPlace;
        self.end(export(content, image, overwrite, watcher))
    }

    /// Removes the draft, because the process is about to exit. Returns what is left under the name, or `None` if the
    /// export has already ended.
    ///
    /// It keeps the lock forever, so the writing thread never returns.
    pub fn abandon(&self) -> Option<Remains> {
        let mut stage = lock(&self.stage);
        let remains = self.remains(mem::replace(&mut *stage, Stage::Ended));
        mem::forget(stage);
        remains
    }

    /// Exports into a draft, and installs it. The inner result is that of the export. The outer error says why it must
    /// be written in place instead.
    fn write_draft(
        &self,
        content: &mut dyn VolumeContent,
        earlier: Option<&File>,
        watcher: &mut dyn Watcher,
    ) -> Result<Result<(), ImageError>, NoDraft> {
        let needed_bytes = needed_bytes_max(content);
        let mut stage = lock(&self.stage);
        let draft = Draft::create(&self.name, earlier, needed_bytes)?;
        let image = draft.file().map(|file| Image::new(file, &self.name)).map_err(|error| self.open_error(error));
        *stage = Stage::Drafting(draft);
        drop(stage);

        let written = image.and_then(|image| export(content, image, true, watcher)).and_then(|()| self.install());
        let why = match &written {
            Err(ImageError::Write { source, .. }) if earlier.is_some() => match source.kind() {
                // The free space says nothing of quotas.
                ErrorKind::StorageFull | ErrorKind::QuotaExceeded => NoDraft::Room,
                // A file that is mounted from the same file system.
                ErrorKind::ResourceBusy => NoDraft::Shared,
                _ => return Ok(written),
            },
            _ => return Ok(written),
        };
        *lock(&self.stage) = Stage::Untouched;
        Err(why)
    }

    /// Fails if the export does not fit, even with the space that the `earlier` file takes.
    fn check_room(&self, content: &mut dyn VolumeContent, earlier: &File) -> Result<(), ExportError> {
        // Some file systems report no size.
        let Some(space) = rustix::fs::fstatvfs(earlier).ok().filter(|space| space.f_blocks > 0) else { return Ok(()) };
        let free_blocks = if rustix::process::geteuid().is_root() { space.f_bfree } else { space.f_bavail };
        let earlier_bytes = earlier.metadata().map_or(u64::MAX, |file| file.blocks() * STAT_BLOCK_BYTES);
        let room_bytes = free_blocks.saturating_mul(space.f_frsize).saturating_add(earlier_bytes);
        if needed_bytes_max(content) <= room_bytes {
            return Ok(());
        }
        log::info!("reading the volume to see whether its export fits into {}", self.name.display());
        let source = match fits(content, room_bytes) {
            Ok(true) => return Ok(()),
            Ok(false) => ImageError::NoRoom { path: self.name.clone(), room_bytes },
            Err(source) => ImageError::of_data(content.volume().location(), source),
        };
        self.end(Err(source))
    }

    fn install(&self) -> Result<(), ImageError> {
        let mut stage = lock(&self.stage);
        let Stage::Drafting(draft) = &mut *stage else { unreachable!("only this thread changes the stage") };
        let installed = draft.install();
        match (&installed, draft.is_installed()) {
            (Ok(()), _) => *stage = Stage::Ended,
            // The new name may not be durable.
            (Err(_), true) => *stage = Stage::InPlace,
            (Err(_), false) => {}
        }
        installed.map_err(|source| ImageError::Write { path: self.name.clone(), source })
    }

    fn end(&self, written: Result<(), ImageError>) -> Result<(), ExportError> {
        let stage = mem::replace(&mut *lock(&self.stage), Stage::Ended);
        written.map_err(|source| match self.remains(stage) {
            Some(remains) => ExportError::Failed { source, remains },
            None => source.into(),
        })
    }

    /// Returns what an export that ended at `stage` leaves behind. Dropping the stage removes its draft.
    fn remains(&self, stage: Stage) -> Option<Remains> {
        let name = self.name.clone();
        match stage {
            Stage::Untouched | Stage::Drafting(_) if name.exists() => Some(Remains::Earlier(name)),
            Stage::Untouched | Stage::Drafting(_) => Some(Remains::Nothing(name)),
            Stage::InPlace => Some(Remains::Part(name)),
            Stage::Ended => None,
        }
    }

    fn open_error(&self, source: io::Error) -> ImageError {
        ImageError::Open { path: self.name.clone(), source }
    }
}

/// An upper bound on the space that an export takes. It may take far less, because zeros become holes.
fn needed_bytes_max(content: &dyn VolumeContent) -> u64 {
    content.volume().allocated_bytes().unwrap_or(u64::MAX).min(content.volume().size_bytes())
}

/// The unit of `st_blocks`.
const STAT_BLOCK_BYTES: u64 = 512;
