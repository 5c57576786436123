//! The backups that `sealblk disk recover` weighs against the copies, and their restore.

use std::path::Path;

use clap::{Args, Command, FromArgMatches};
use uuid::Uuid;

use super::guided::Unrecovered;
use super::plan_text::time;
use crate::cli::backup::restore::{self, RestoreArgs, RestoredWish};
use crate::cli::confirm::confirm;
use crate::cli::disk::host::this_host;
use crate::cli::{CliError, copy_wishes, output};
use backup::TargetPlace;
use backup::snapshot_name::is_of_backup;
use host_disks::lost::{LastBackup, Loss, last_backups};
use manager::local_drives;
use manager::recovery::FoundCopy;
use manager::site::Site;
use manager::site::placement::Openings;
use manager::site::wishes::CopyWish;
use model::{DiskName, DriveClass, FailureMode, View};

/// The last backup of a disk in each target, the newest one first.
#[derive(Default)]
pub struct Backups {
    name: Option<DiskName>,
    found: Vec<LastBackup>,
}

/// How a restored disk is stored.
pub enum Shape {
    /// As a new disk of this host.
    Usual,
    /// On a drive of this class, or else in the root.
    Folder(Option<DriveClass>),
    Copies {
        class: DriveClass,
        count: usize,
        failure_mode: Option<FailureMode>,
        wish: Option<CopyWish>,
    },
}

impl Shape {
    /// The shape of a lost volume, as far as the site has nodes for it.
    pub fn of(view: Option<&View>, site: &Site) -> Shape {
        let Some(view) = view else { return Shape::Usual };
        let nodes_for = |class| Openings::of(site, class).candidates.len();
        let class = if nodes_for(view.class()) > 0 { view.class() } else { DriveClass::DEFAULT };
        let count = nodes_for(class).min(view.wanted_copies()).max(1);
        Shape::Copies {
            class: class.clone(),
            count,
            failure_mode: (count == view.wanted_copies()).then_some(view.failure_mode),
            wish: CopyWish::of_successor(copy_wishes::of(view.volume), view.wanted_copies(), count),
        }
    }

    /// The shape of a lost disk without copies, as far as the host has drives for it.
    pub fn of_folder(dir: &Path, root: &Path) -> Shape {
        let Some(drive) = local_drives::drive_in_path(dir) else { return Shape::Folder(None) };
        let mut classes = [drive.class(), DriveClass::DEFAULT].into_iter();
        Shape::Folder(classes.find(|class| local_drives::choose(root, class).is_ok()).cloned())
    }

    /// The options of `backup restore` for this shape.
    fn options(&self) -> Vec<String> {
        let mut options = Vec::new();
        match self {
            Shape::Usual => {}
            Shape::Folder(class) => {
                options.push("--no-copies".to_owned());
                options.extend(class.iter().map(|class| format!("--class={class}")));
            }
            Shape::Copies { class, count, failure_mode, .. } => {
                options.extend([format!("--copies={count}"), format!("--class={class}")]);
                options.extend(failure_mode.map(|mode| format!("--failure-mode={mode}")));
            }
        }
        options
    }
}

impl Backups {
    pub fn find(volume: Option<Uuid>, name: Option<DiskName>, targets: &[TargetPlace]) -> Backups {
        Backups { found: last_backups(&this_host(), volume, name.as_ref(), targets), name }
    }

    pub fn newest_s(&self) -> Option<u64> {
        self.newest().ok().map(|backup| backup.taken_s)
    }

    pub fn is_empty(&self) -> bool {
        self.found.is_empty()
    }

    /// The newest backup that is surely of this disk.
    fn newest(&self) -> Result<&LastBackup, Unrecovered> {
        let if_none = if self.is_empty() { Unrecovered::NothingLeft } else { Unrecovered::WhichBackup };
        self.found.iter().find(|backup| backup.is_of_disk).ok_or(if_none)
    }

    /// Describes each backup in one line.
    pub fn describe(&self) -> String {
        let line = |backup: &LastBackup| {
            let LastBackup { target, volume, id, taken_s, is_of_disk } = backup;
            let doubt = if *is_of_disk { "" } else { ": may be of ANOTHER disk with this name or key" };
            format!("backup {id} of volume {volume} in {target}, taken {}{doubt}\n", time(*taken_s))
        };
        self.found.iter().map(line).collect()
    }

    /// Warns if a snapshot in the view shows a backup that is later than the `chosen` copy, and than all that were found.
    pub fn describe_unseen(&self, view: &View, chosen: &FoundCopy) -> String {
        let complete_s = chosen.records.as_ref().ok().and_then(|records| records.complete_s);
        let of_backups = view.committed_snapshots().filter(|snapshot| is_of_backup(&snapshot.name));
        match of_backups.map(|snapshot| snapshot.taken_s).max() {
            Some(begun_s) if Some(begun_s) > complete_s.max(self.newest_s()) => format!(
                "A backup was begun at {}, and was not found. It may have LATER writes than the copy on {}: name its target \
                 with --target.\n",
                time(begun_s),
                chosen.node
            ),
            _ => String::new(),
        }
    }

    /// Describes the backups of a disk that works, and how the newest one becomes a second disk.
    pub fn describe_beside_disk(&self, was_recovered: bool) -> String {
        let Ok(LastBackup { target, volume, id, .. }) = self.newest() else { return String::new() };
        let mut text = self.describe();
        if was_recovered {
            text += "A backup from before the disk's recovery may have writes that the recovery has given up.\n";
        }
        let name = self.name.as_ref().map_or("disk", DiskName::as_str);
        let target = target.to_string();
        let target = manager::words::shell_word(&target);
        text + &format!(
            "To get the backup as a second disk: sealblk backup restore {volume}@{id} {target} --name {name}-backup\n"
        )
    }

    /// Asks, and restores the newest backup in the place of the disk.
    pub fn restore(&self, shape: Shape, yes: bool) -> Result<(), CliError> {
        let LastBackup { target, volume, id, taken_s, .. } = self.newest()?;
        let mut words = vec!["restore".to_owned(), format!("{volume}@{id}"), target.to_string()];
        let Some(name) = &self.name else {
            return Err(CliError::Usage(format!(
                "the backup is the best that is left: see `sealblk backup restore {volume}@{id}`, or `backup restore-pvcs` for a PVC. \
                 To go on from a copy all the same, add --node"
            )));
        };
        words.push(format!("--name={name}"));
        words.extend(shape.options());
        output::show(&format!(
            "{name} will be restored from backup {id}, on this host. Its snapshots, and the writes after {}, are LOST.\n\
             Nothing is deleted: what is left of the old volume stays under another name, and any clones go on reading that.\n\
             The restore is `sealblk backup {}`.\n",
            time(*taken_s),
            words.join(" ")
        ))?;
        confirm(yes, "Restore it?")?;
        let parsed = RestoreArgs::augment_args(Command::new("restore")).try_get_matches_from(&words);
        let args = parsed.and_then(|matches| RestoreArgs::from_arg_matches(&matches));
        let mut args = args.map_err(|error| CliError::Usage(error.to_string()))?;
        args.ignores_class_of_backup = !matches!(shape, Shape::Usual);
        if let Shape::Copies { wish, .. } = shape {
            args.wish = RestoredWish::Inherited(wish);
        }
        restore::run(&args, Loss::Declared).inspect_err(|_| {
            log::info!("to add an option or to name another backup, give the restore's command with that change")
        })
    }
}
