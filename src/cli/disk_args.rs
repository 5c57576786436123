//! The arguments that name a disk or a snapshot, and the options by which a command reaches its volume.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};

use super::etcd_args::EtcdArgs;
use super::{CliError, KeyArgs, TlsArgs, cluster, config_check, serve, wording};
use cluster_names::name::system_namespace;
use manager::options::Hooks;
use manager::{DiskRef, Handle, SnapshotRef, ViewPlace, VolumeOptions, defaults};
use model::SnapshotName;

/// The argument that names a disk.
#[derive(Args)]
pub struct DiskArg {
    #[arg(value_name = "DISK", value_parser = disk_parser(), help = DISK_HELP)]
    pub disk: DiskRef,
}

impl DiskArg {
    /// Finds the volume of the disk.
    pub fn resolve(&self, volume: &VolumeArgs) -> Result<Handle, CliError> {
        volume.resolve(&self.disk)
    }
}

/// The arguments that name a snapshot: `DISK@NAME`, or `DISK NAME`.
#[derive(Args)]
pub struct SnapshotArg {
    #[arg(value_name = "DISK", value_parser = disk_parser(), help = DISK_HELP)]
    disk: DiskRef,
    /// Name of the snapshot. DISK@NAME says the same in one word
    name: Option<SnapshotName>,
}

impl SnapshotArg {
    /// The first of the arguments, as it was written.
    pub fn first_word(&self) -> &DiskRef {
        &self.disk
    }

    /// The snapshot, in whichever way it was written.
    pub fn get(&self) -> Result<SnapshotRef, CliError> {
        if let Some(name) = &self.name {
            return Ok(SnapshotRef { disk: self.disk.clone(), name: name.clone() });
        }
        let snapshot = snapshot_in(&self.disk)?;
        snapshot.ok_or_else(|| CliError::Usage("missing <NAME>: name the snapshot as DISK@NAME".to_owned()))
    }
}

/// Fails if two arguments name the same volume.
pub fn check_are_distinct(volumes: &[Handle]) -> Result<(), CliError> {
    let mut ids = Vec::new();
    for volume in volumes {
        let id = volume.id()?;
        if ids.contains(&id) {
            return Err(CliError::Usage(format!("{volume} is named twice")));
        }
        ids.push(id);
    }
    Ok(())
}

/// The snapshot that an argument names as `DISK@NAME`. `None` if it names a disk as it is now.
pub fn snapshot_in(argument: &DiskRef) -> Result<Option<SnapshotRef>, CliError> {
    SnapshotRef::in_argument(argument).map_err(|why| CliError::Usage(format!("{argument}: {why}")))
}

/// The options of a command that opens a volume: its key and, for a replicated volume, its view and this node's
/// certificate.
#[derive(Args)]
pub struct VolumeArgs {
    #[command(flatten)]
    key: KeyArgs,
    /// For a replicated volume: where the list of copies is kept, file:DIR, etcd:URL,... or kubernetes:NAMESPACE/NAME
    #[arg(long, value_name = "PLACE", help_heading = "Replication")]
    view: Option<ViewPlace>,
    /// For a volume that is not named by a directory: where the replica of this node keeps its copies [default:
    /// /var/lib/sealblk]
    #[arg(long, value_name = "DIR", help_heading = "Replication")]
    root: Option<PathBuf>,
    #[command(flatten)]
    tls: TlsArgs,
    #[command(flatten)]
    etcd: EtcdArgs,
}

impl VolumeArgs {
    /// The options as the manager takes them.
    pub fn options(&self) -> VolumeOptions {
        VolumeOptions {
            key: self.key.options(),
            cluster: self.key.cluster_options(),
            view: self.view.clone(),
            tls: self.tls.paths(),
            etcd: self.etcd.options(),
            root: self.root.clone(),
            ..options()
        }
    }

    /// Finds the volume of a disk.
    pub fn resolve(&self, disk: &DiskRef) -> Result<Handle, CliError> {
        let volume = Handle::resolve(disk, self.options())?;
        warn_of_settings(&volume);
        Ok(volume)
    }

    /// Finds the volume of a disk on any host of a site, for a command that reads or writes its data.
    pub fn resolve_content(&self, disk: &DiskRef) -> Result<Handle, CliError> {
        let volume = Handle::resolve_content(disk, self.options())?;
        warn_of_settings(&volume);
        Ok(volume)
    }

    /// Finds the volume of a disk, for a command that works on any host of a site.
    pub fn resolve_in_site(&self, disk: &DiskRef) -> Result<Handle, CliError> {
        let volume = Handle::resolve_in_site(disk, self.options())?;
        warn_of_settings(&volume);
        Ok(volume)
    }
}

/// Warns of a mistake in the settings of the disk that an argument has named.
fn warn_of_settings(volume: &Handle) {
    if let Some(disk) = volume.disk() {
        config_check::warn_of_mistake(&disk.file);
    }
}

/// The options of a command line that gives none: only the host's defaults apply.
pub fn options() -> VolumeOptions {
    let hooks = Hooks {
        writer_stopped: serve::copies::end,
        // Only a writer notes new addresses in a view, and a deleted parent never has a writer. So in a cluster this
        // process follows the notices of the CSI driver.
        found_in_cluster: |access| cluster::follow_noted_moves(access, &system_namespace()),
        found_by_name: wording::note_name,
    };
    VolumeOptions { defaults: defaults::file(), hooks, ..VolumeOptions::default() }
}

/// The parser of an argument that names a disk. An argument that is not UTF-8 can only be a path.
pub fn disk_parser() -> impl TypedValueParser<Value = DiskRef> {
    OsStringValueParser::new().try_map(|word: OsString| match word.to_str() {
        Some(text) => text.parse(),
        None => Ok(PathBuf::from(word).into()),
    })
}

/// The help of every argument that names a disk.
pub const DISK_HELP: &str = "Name of the disk. Or the disk's directory, socket or id, its PVC as NAMESPACE/NAME, or its \
                             Volume object as kubernetes:NAMESPACE/NAME";
