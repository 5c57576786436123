//! Finds out what the arguments of `sealblk serve` name, and checks that the options fit that.
//!
//! The parser cannot check these rules. Whether a folder is the copy of a replicated volume, for example, depends on
//! the host's defaults.

use std::path::Path;

use clap::{Args, Command, FromArgMatches};

use super::args::ServeArgs;
use crate::cli::CliError;
use crate::cli::disk_args::snapshot_in;
use manager::handle::{CopiesOf, Servable, Storage};
use manager::installed::{DiskFile, find_disk};
use manager::{Handle, SnapshotRef, VolumeOptions};

/// What this process is asked to serve.
pub struct Request {
    pub(super) args: ServeArgs,
    pub(super) subject: Subject,
    /// The options. For a volume, the disk's settings and the host's defaults are filled in.
    pub(super) options: VolumeOptions,
}

pub(super) enum Subject {
    Volume(Storage),
    Snapshot(SnapshotRef),
}

impl Request {
    /// Resolves and checks the arguments. `base` supplies the host's defaults. Opens no volume and reads no key.
    pub fn of(args: ServeArgs, base: VolumeOptions) -> Result<Request, CliError> {
        let options = args.options(base);
        let handle = if let Some(name) = &args.replication.volume {
            Handle::of_object_name(name.clone(), options)
        } else if let Some(id) = args.replication.id {
            Handle::of_id(id, options)
        } else {
            let Some(disk) = &args.dir else { return Err(CliError::usage("give the volume's directory, or --id")) };
            if let Some(snapshot) = snapshot_in(disk)? {
                check_snapshot(&args)?;
                return Ok(Request { args, subject: Subject::Snapshot(snapshot), options });
            }
            match disk_on_own_copy(disk.as_path(), &args) {
                Some(installed) => Handle::of_disk_by_id(installed, options)?,
                None => Handle::resolve(disk, options)?,
            }
        };
        let Servable { storage, options } = handle.into_servable(args.disk.read_only)?;
        match &storage {
            Storage::Folder(_) => check_folder(&args)?,
            Storage::Copies { volume, .. } => check_copies(&args, volume)?,
        }
        Ok(Request { args, subject: Subject::Volume(storage), options })
    }

    /// The request of another command to serve a snapshot, with the default settings.
    pub fn of_snapshot(snapshot: SnapshotRef, socket: &Path, options: VolumeOptions) -> Result<Request, CliError> {
        let words = ["serve".as_ref(), "DISK".as_ref(), "--socket".as_ref(), socket.as_os_str()];
        let matches = ServeArgs::augment_args(Command::new("serve")).try_get_matches_from(words);
        let args = matches.and_then(|matches| ServeArgs::from_arg_matches(&matches));
        let args = args.map_err(|error| CliError::Usage(error.to_string()))?;
        Ok(Request { args, subject: Subject::Snapshot(snapshot), options })
    }
}

/// The installed disk whose service this process is, if its settings name this node's copy by the folder. Upkeep may
/// move that copy to another node, and the service has to start all the same.
fn disk_on_own_copy(dir: &Path, args: &ServeArgs) -> Option<DiskFile> {
    if args.disk.read_only {
        return None;
    }
    find_disk(|disk| {
        let is_own = disk.dir.as_deref() == Some(dir) && disk.socket.as_ref() == Some(&args.disk.socket);
        is_own && disk.names_own_copy()
    })
}

fn check_snapshot(args: &ServeArgs) -> Result<(), CliError> {
    match args.option_of_writer() {
        Some(option) => Err(CliError::Usage(format!("{option} cannot be used with a snapshot, which is only read"))),
        None => Ok(()),
    }
}

fn check_folder(args: &ServeArgs) -> Result<(), CliError> {
    if let Some(option) = args.option_of_replicated_writer() {
        return Err(only_for_copies(option));
    }
    if args.replication.node.is_some() {
        return Err(only_for_copies("--node"));
    }
    check_no_root(args)
}

fn check_copies(args: &ServeArgs, volume: &CopiesOf) -> Result<(), CliError> {
    let refused = |option| Err(CliError::Usage(format!("{option} cannot be used with a replicated volume")));
    if args.disk.read_only && args.replication.id.is_none() {
        return refused("--read-only without --id");
    }
    if args.disk.on_full.is_some() {
        return refused("--on-full");
    }
    match volume {
        CopiesOf::Copy(_) => check_no_root(args),
        CopiesOf::Object(_) if args.replication.below_min.is_some() => {
            Err(CliError::usage("--below-min cannot be used with a Volume object, whose spec says that"))
        }
        CopiesOf::Id(_) | CopiesOf::Object(_) => Ok(()),
    }
}

fn check_no_root(args: &ServeArgs) -> Result<(), CliError> {
    match args.replication.root {
        Some(_) => Err(CliError::usage("--root cannot be used with a directory: missing --id or --volume")),
        None => Ok(()),
    }
}

fn only_for_copies(option: &str) -> CliError {
    CliError::Usage(format!("{option} is for a replicated volume: missing --view or --volume"))
}
