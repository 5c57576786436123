//! Lists what `upkeep` needs after its start. The [sandbox](process::sandbox) forbids everything else.
//!
//! The needs follow from settings that may change. The process then makes way for one with another sandbox.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::cli::{CliError, cluster};
use block_device::freeze;
use health::survey::duties;
use manager::installed::{self, DiskFile, disk_files};
use manager::{ViewPlace, VolumeOptions};
use process::sandbox::helper::{self, Grants};
use process::sandbox::{self, Needs, Network};

/// Starts the helper, which asks systemd, has sockets mended, and freezes file systems.
/// This process must have only one thread.
pub fn start_helper() {
    let mut programs = duties::commands();
    programs.push(freeze::helper_command(Path::new(freeze::THIS_PROGRAM)));
    programs.push(host_disks::sockets::mend_command());
    helper::start(Grants { programs, ..Grants::default() });
}

/// The arguments that decide what upkeep has to reach.
pub(super) struct Reach {
    /// The options of the command line.
    pub options: VolumeOptions,
    pub settings_dir: PathBuf,
    pub metrics_dir: PathBuf,
}

/// What upkeep has to reach at one time.
#[derive(Default)]
pub(super) struct Places {
    /// The folders in which upkeep changes files.
    folders: BTreeSet<Folder>,
    /// True if the key of a disk is fetched with the help of a program.
    runs_programs: bool,
}

/// A folder that exists. Landlock grants an inode, so a folder over which a drive is mounted becomes another one.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Folder {
    path: PathBuf,
    device: u64,
    inode: u64,
}

impl Reach {
    /// Restricts this process, which has no connection yet. Returns what is left to it, or `None` if all is.
    pub fn confine(&self, no_sandbox: bool) -> Result<Option<Places>, CliError> {
        if no_sandbox {
            log::warn!("this process keeps all privileges: --no-sandbox");
            return Ok(None);
        }
        if !helper::has_started() {
            log::warn!("this process keeps all privileges, as it may not start another one, which would help it later");
            return Ok(None);
        }
        let places = self.places();
        let needs = Needs {
            writes: places.folders.iter().map(|folder| folder.path.clone()).collect(),
            runs_programs: places.runs_programs,
            looks_after_others: true,
            ..Needs::of(Network::Connecting)
        };
        // The work that needs a closed folder fails by itself, and the other work goes on.
        if let Err(error) = sandbox::enter(&needs) {
            log::warn!("{error}");
        }
        Ok(Some(places))
    }

    /// Reads the settings. One that has a mistake adds nothing, and the rounds report it.
    pub fn places(&self) -> Places {
        let mut places = Places::default();
        places.add(&self.metrics_dir);
        let Ok(options) = self.options.clone().with_late_defaults().with_defaults() else { return places };
        if let Some(ViewPlace::Folder(dir)) = &options.view {
            places.add(dir);
        }
        let replica = self.settings_dir.join("replica.yaml");
        places.add(&options.root.clone().unwrap_or_else(|| installed::replica_root_by(&replica)));
        let files = disk_files(&self.settings_dir.join("disks")).unwrap_or_default();
        for disk in files.iter().filter_map(|file| DiskFile::read(file).ok()) {
            let access = options.cluster_with_key_of(&disk);
            places.runs_programs |= access.is_some_and(|access| cluster::runs_programs(&access));
        }
        places
    }
}

impl Places {
    /// Whether a sandbox for these places allows all that the `needed` ones do.
    pub fn covers(&self, needed: &Places) -> bool {
        self.runs_programs || (!needed.runs_programs && self.folders.is_superset(&needed.folders))
    }

    fn add(&mut self, path: &Path) {
        if let Ok(found) = path.metadata() {
            self.folders.insert(Folder { path: path.to_owned(), device: found.dev(), inode: found.ino() });
        }
    }
}
