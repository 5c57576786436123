//! What a run needs from a site. The model and the judge know a site only by this trait.

use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::model::Model;
use crate::step::{Fault, HostId, Name, Step};

pub trait Site {
    /// Begins the commands of an administrator's step. The model is the one before the step.
    fn begin(&mut self, step: &Step, model: &Model);
    /// Goes on with those commands, and gives a command again that has failed. Does not wait.
    fn advance(&mut self) -> Progress;
    /// The socket by which a VM on this host gets a disk.
    fn socket(&self, host: HostId, disk: &str) -> PathBuf;
    /// The file that an import reads and an export writes.
    fn image(&self) -> PathBuf;

    /// Lets a fault strike. Returns false if it has found nothing to strike.
    fn inject(&mut self, fault: &Fault) -> bool;
    /// Ends all faults, except that dead drives stay dead.
    fn mend(&mut self);
    /// Gives the hosts new drives for the dead ones, as the manual says.
    fn replace_dead_drives(&mut self);

    /// What the status finds wrong.
    fn problems(&mut self) -> Vec<Problem>;
    /// The disks that the status on a host has proven, in order. `None` unless that status is well.
    fn proven_disks(&mut self, host: HostId) -> Option<Vec<Name>>;
    /// Pastes the remedy of a problem. Returns false for a remedy that only shows something, or that gives data up.
    fn paste(&mut self, problem: &Problem) -> bool;
    /// The replicated disks, or `None` if the site does not answer.
    fn disks(&mut self) -> Option<Vec<ListedDisk>>;
    /// The snapshots of a disk that the administrator has taken, or `None` if the site does not answer.
    fn snapshots(&mut self, host: HostId, disk: &str) -> Option<Vec<Name>>;
    /// Whether the log of a disk's present process says that its guest has to restart, as unflushed writes may be lost.
    fn reports_lost_writes(&mut self, host: HostId, disk: &str) -> bool;
    /// How the stored bytes of an idle disk's copies differ.
    fn difference_of_copies(&mut self, disk: &str) -> Option<String>;
    /// Deletes each backup that the target lists.
    fn delete_all_backups(&mut self, host: HostId);
    /// The directories, processes and space that a site without disks and backups should not have.
    fn leftovers(&mut self) -> Vec<String>;
    /// Writes the logs of all hosts into a folder.
    fn save_logs(&mut self, folder: &Path);
}

/// How far the commands of a step are.
pub enum Progress {
    Done,
    /// This command runs for the first time.
    Running(String),
    /// A command has failed in this way, and is given again.
    Failing(String),
}

/// A finding of the status.
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Problem {
    pub subject: String,
    pub description: String,
    pub remedy: String,
}

/// A replicated disk, as the site lists it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListedDisk {
    pub name: Name,
    pub copies_in_sync: usize,
    /// The nodes whose copies are not in sync.
    pub lagging: Vec<String>,
}
