//! `sealblk drive`: lists the drives of a site, and changes those of this node through its replica.
//!
//! The copies are moved by `sealblk upkeep`.

mod add;
mod drain;
pub(super) mod list;
pub(super) mod recall;
mod remove;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};

use super::site_args::{self, ListAccess, SiteArgs};
use super::{CliError, replica};
use admin::client::{AskError, change_drive};
use admin::messages::DriveChange;
use disk_format::holds::HoldFolder;
use disk_format::node_root::{drive_dir, drives_of_copies, former_copies_in};
use manager::catalog::FolderCatalog;
use manager::installed::{self, DISKS, DiskFile};
use manager::local_drives;
use manager::site::Site;
use manager::words::copies;
use model::{DriveName, DriveReport, DriveState, NodeName};

#[derive(Subcommand)]
pub enum DriveCommand {
    /// List the drives of all nodes, with their copies and their free space
    List(Box<list::ListArgs>),
    /// Check that a mounted drive of this node takes copies. This ends a drain, or undoes a removal
    Add(Box<add::AddArgs>),
    /// Move all copies off a drive of this node, and place no new copies there
    Drain(Box<drain::DrainArgs>),
    /// Give up a drive of this node that is drained or has failed, so that its copies are made anew at once
    Remove(Box<remove::RemoveArgs>),
    /// Make a former copy of a disk this node's copy again, if the other copies are lost or lack its writes
    Recall(Box<recall::RecallArgs>),
}

/// Runs a subcommand of `sealblk drive`.
pub fn run(command: DriveCommand) -> Result<(), CliError> {
    match command {
        DriveCommand::List(args) => list::run(&args),
        DriveCommand::Add(args) => add::run(&args),
        DriveCommand::Drain(args) => drain::run(&args),
        DriveCommand::Remove(args) => remove::run(&args),
        DriveCommand::Recall(args) => recall::run(&args),
    }
}

/// Why a command has not done its work on a drive.
#[derive(Debug, thiserror::Error)]
pub enum DriveRefusal {
    #[error("this node has no such drive, as none is mounted at {}: see `sealblk drive list`", .0.display())]
    Unknown(PathBuf),
    #[error("the replica is of an earlier release, which knows no drives: restart it")]
    OldReplica,
    #[error("it {0}. If it is lost for good, run `sealblk drive remove`")]
    Faulty(String),
    #[error("it works, and still has copies or former copies: run `sealblk drive drain` first")]
    HasCopies,
    #[error("it has disks without copies: {}. `sealblk drive drain` moves those of this host. Attach or delete any other", .0.join(", "))]
    HasDisks(Vec<String>),
    #[error("it keeps a deleted disk for its clones. Run `sealblk disk fill` for each, and try again: {}", .0.join(", "))]
    HasOrigin(Vec<String>),
    #[error("it has the links to all drives, and can only be drained")]
    IsRoot,
    #[error("another command has ended its drain")]
    DrainEnded,
    #[error(transparent)]
    Replica(AskError),
}

/// The root of this node.
#[derive(Args)]
struct RootArg {
    /// Directory of the copies: the --root of the replica [default: that of the service sealblk-replica]
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
}

impl RootArg {
    fn dir(&self) -> PathBuf {
        self.root.clone().unwrap_or_else(installed::replica_root)
    }
}

/// A drive of this node, as the command line names it.
#[derive(Args)]
struct DriveArg {
    /// Name of the drive: CLASS/NAME for the one that is mounted at ROOT/_drives/CLASS/NAME, or `root`
    name: DriveName,
    #[command(flatten)]
    root: RootArg,
}

/// Which drive a name means, if a drive that is away has a successor at its place.
#[derive(Clone, Copy)]
enum Namesake {
    Sound,
    Faulty,
}

impl DriveArg {
    /// Asks the replica for the drive.
    fn find(&self, wanted: Namesake) -> Result<OwnDrive, CliError> {
        let refused = |reason| CliError::Drive { drive: self.name.clone(), reason };
        let root = self.root.dir();
        let status = replica::ask(&root)?;
        if status.drives.is_empty() {
            return Err(refused(DriveRefusal::OldReplica));
        }
        let is_wanted = |drive: &DriveReport| match wanted {
            Namesake::Sound => drive.fault.is_none(),
            Namesake::Faulty => drive.fault.is_some(),
        };
        let named = status.drives.into_iter().filter(|drive| drive.name == self.name);
        match named.max_by_key(|drive| (is_wanted(drive), drive.state != DriveState::Removed)) {
            Some(report) => Ok(OwnDrive { root, node_names: status.nodes, report }),
            None => Err(refused(DriveRefusal::Unknown(drive_dir(&root, &self.name)))),
        }
    }
}

/// A drive of this node, as its replica has reported it.
struct OwnDrive {
    root: PathBuf,
    /// The names in the replica's certificate.
    node_names: Vec<String>,
    report: DriveReport,
}

impl OwnDrive {
    fn dir(&self) -> PathBuf {
        drive_dir(&self.root, &self.report.name)
    }

    fn set_state(&self, state: DriveState) -> Result<(), CliError> {
        let change = DriveChange::Set { drive: self.report.id, state };
        change_drive(&self.root, change).map_err(|error| self.refused(DriveRefusal::Replica(error)))
    }

    fn check_sound(&self) -> Result<(), CliError> {
        match &self.report.fault {
            Some(fault) => Err(self.refused(DriveRefusal::Faulty(fault.clone()))),
            None => Ok(()),
        }
    }

    /// Whether a sound drive has a present or a former copy. The report may not count a copy that was just set aside.
    fn has_copies(&self) -> Result<bool, CliError> {
        if self.report.copies + self.report.former_copies > 0 {
            return Ok(true);
        }
        let unread = |source| CliError::Open { path: self.dir(), source };
        // The other entries are links to other drives.
        let has_folder = drives_of_copies(&self.dir()).map_err(unread)?.values().any(|linked| linked.is_root());
        Ok(has_folder || !former_copies_in(&self.dir(), self.report.id).map_err(unread)?.is_empty())
    }

    /// Names the volumes without copies on the drive. Those of a faulty drive are known only by the settings of their disks.
    fn disks_without_copies(&self) -> Result<Vec<String>, CliError> {
        let mut names = BTreeSet::new();
        if self.report.fault.is_none() {
            let dirs = local_drives::volumes_without_copies(&self.root, &self.report.name);
            names.extend(dirs.iter().filter_map(|dir| dir.file_name()).map(|name| name.display().to_string()));
        } else {
            let disks = installed::disk_files(Path::new(DISKS))?.into_iter().flat_map(|file| DiskFile::read(&file));
            let is_on_drive = |disk: &DiskFile| disk.dir.as_ref().is_some_and(|dir| dir.starts_with(self.dir()));
            names.extend(disks.filter(is_on_drive).map(|disk| disk.name));
        }
        Ok(names.into_iter().collect())
    }

    /// The names or folders of the clones for which the drive keeps a deleted volume.
    fn clones_of_deleted(&self) -> Vec<String> {
        if self.report.fault.is_some() {
            return Vec::new();
        }
        let mut dirs = local_drives::volumes_without_copies(&self.root, &self.report.name);
        dirs.retain(|dir| FolderCatalog::is_kept(dir));
        let holds = dirs.iter().flat_map(|dir| HoldFolder::of(dir).list()).flatten();
        let folders = holds.filter_map(|hold| hold.place).filter(|place| disk_format::is_volume(Path::new(place)));
        folders.map(|place| disk_in(Path::new(&place)).unwrap_or(place)).collect()
    }

    fn check_no_disks(&self) -> Result<(), CliError> {
        let clones = self.clones_of_deleted();
        if !clones.is_empty() {
            return Err(self.refused(DriveRefusal::HasOrigin(clones)));
        }
        let disks = self.disks_without_copies()?;
        if disks.is_empty() { Ok(()) } else { Err(self.refused(DriveRefusal::HasDisks(disks))) }
    }

    /// The name by which a site knows this node.
    fn node_in<'a>(&self, site: &'a Site) -> Option<&'a NodeName> {
        site.nodes.keys().find(|node| self.node_names.iter().any(|name| name == node.as_str()))
    }

    fn refused(&self, reason: DriveRefusal) -> CliError {
        CliError::Drive { drive: self.report.name.clone(), reason }
    }
}

/// Opens the site of this host. `None` where there is none, as in the pod of a replica.
fn open_site(args: &SiteArgs) -> Result<Option<ListAccess>, CliError> {
    if site_args::has_site(&args.options().with_defaults()?) { args.open_to_list().map(Some) } else { Ok(None) }
}

/// The name of this host's disk that has this folder.
fn disk_in(dir: &Path) -> Option<String> {
    let mut disks = installed::disk_files(Path::new(DISKS)).ok()?.into_iter().flat_map(|file| DiskFile::read(&file));
    disks.find(|disk| disk.reads_folder(dir)).map(|disk| disk.name)
}
