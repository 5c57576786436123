//! `sealblk disk recover` for a disk without copies.

use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use super::{GuidedArgs, Unrecovered};
use crate::cli::confirm::confirm;
use crate::cli::disk::host::this_host;
use crate::cli::volume::recover::backups::Shape;
use crate::cli::volume::recover::plan_text::time;
use crate::cli::{CliError, output};
use host_disks::relocate;
use manager::local_drives::{self, FolderFault};
use manager::recovery::lost_origin_of_folder;
use model::DiskName;

/// The folder that an unfinished move of a disk has left on another drive.
struct OtherFolder {
    disk: DiskName,
    dir: PathBuf,
    /// In seconds since 1970.
    written_s: u64,
}

impl GuidedArgs {
    pub(super) fn recover_folder(&self, dir: &Path, name: Option<DiskName>) -> Result<(), CliError> {
        let Err(fault) = local_drives::inspect(dir) else {
            if let Some(origin) = lost_origin_of_folder(dir) {
                let backups = self.backups(Some(disk_format::read_superblock(dir)?.id), name);
                return self.recover_orphan(origin, &backups, Shape::of_folder(dir, &self.root()));
            }
            return output::show(&format!(
                "Nothing to recover: {} opens. `sealblk disk scrub` checks its blocks.\n",
                dir.display()
            ));
        };
        let volume = match fault {
            FolderFault::Drive(_) => None,
            FolderFault::Files(_) => disk_format::read_superblock(dir).ok().map(|superblock| superblock.id),
        };
        let backups = self.backups(volume, name.clone());
        output::show(&format!("The disk has no copies, and does not open: {fault}\n{}", backups.describe()))?;
        let other = name.as_ref().and_then(OtherFolder::of);
        if let Some(OtherFolder { dir, written_s, .. }) = &other {
            output::show(&format!("an unfinished move has left {}, last write {}\n", dir.display(), time(*written_s)))?;
        }
        if (backups.newest_s().is_some() || other.is_some()) && !self.give_up {
            return Err(Unrecovered::Wait(dir.display().to_string()).into());
        }
        if let Some(other) = other.filter(|other| Some(other.written_s) >= backups.newest_s()) {
            return other.go_on(self.common.yes);
        }
        // The record of a move would keep `disk remove` from working.
        if let Some(name) = name
            && self.give_up
            && backups.is_empty()
        {
            relocate::forget(&this_host(), &name)?;
        }
        backups.restore(Shape::of_folder(dir, &self.root()), self.common.yes)
    }
}

impl OtherFolder {
    fn of(disk: &DiskName) -> Option<OtherFolder> {
        let dir = relocate::other_folder(&this_host(), disk)?;
        let written = local_drives::inspect(&dir).ok()?.modified().unwrap_or(UNIX_EPOCH);
        Some(OtherFolder {
            disk: disk.clone(),
            dir,
            written_s: written.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs(),
        })
    }

    fn go_on(&self, yes: bool) -> Result<(), CliError> {
        let OtherFolder { disk, dir, written_s } = self;
        output::show(&format!(
            "{disk} will continue from {}. Writes after {} are LOST.\n",
            dir.display(),
            time(*written_s)
        ))?;
        confirm(yes, "Stop the disk, and continue without the lost writes?")?;
        relocate::use_other_folder(&this_host(), disk)?;
        output::show(&format!("{disk} is served from {} now\n", dir.display()))
    }
}
