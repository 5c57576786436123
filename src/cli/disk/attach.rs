//! `sealblk disk attach`: serves an existing volume on this host.

use std::path::PathBuf;
use std::str::FromStr;

use clap::Args;
use uuid::Uuid;

use super::add::wrapped_at;
use super::host::this_host;
use super::install::SocketGroupArg;
use crate::cli::{CliError, output, usage};
use admin::client::volume_status;
use admin::volume_status::StatusSource;
use backup::snapshot_name::is_of_backup;
use host_disks::attach::{AttachRequest, Wanted, attach, served_by};
use manager::installed::DiskFile;
use manager::site::hosts::label;
use manager::{Handle, Kind, ManagerError, defaults};
use model::{DiskName, NodeName};
use replication_io::each;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct AttachArgs {
    /// Name or id of a replicated volume, as in `sealblk disk list --all`; or the directory of a volume without copies
    #[arg(value_name = "DISK", value_parser = wanted, required_unless_present = "from")]
    volume: Option<Wanted>,
    /// Attach all disks that this node serves, or has served last
    #[arg(long, value_name = "NODE", conflicts_with_all = ["volume", "name", "key", "no_encryption"])]
    from: Option<NodeName>,
    /// Name of the disk on this host [default: the volume's name]
    #[arg(long, value_name = "NAME")]
    name: Option<DiskName>,
    /// Key of the volume: file:PATH, kubernetes:NAMESPACE/NAME or pvc:NAMESPACE/NAME [default: its wrapped key, or
    /// /etc/sealblk/keys/NAME.yaml]
    #[arg(long, value_name = "SOURCE")]
    key: Option<String>,
    /// The volume is not encrypted
    #[arg(long, conflicts_with = "key")]
    no_encryption: bool,
    #[command(flatten)]
    socket: SocketGroupArg,
}

const EXAMPLES: &str = "  \
  sealblk disk attach vm-7
  sealblk disk attach --from node-a
  sealblk disk attach /mnt/old-drive/vm-1
  sealblk disk attach vm-7 --key file:/etc/sealblk/keys/backup/vm-7.yaml";

/// Parses the name, the id or the directory of a volume.
fn wanted(text: &str) -> Result<Wanted, <DiskName as FromStr>::Err> {
    match Uuid::try_parse(text) {
        Ok(id) => Ok(Wanted::Id(id)),
        Err(_) if text.contains('/') => Ok(Wanted::Folder(text.into())),
        Err(_) => text.parse().map(Wanted::Name),
    }
}

pub fn run(args: &AttachArgs) -> Result<(), CliError> {
    match (&args.volume, &args.from) {
        (Some(volume), _) => attach_one(volume.clone(), args),
        (None, Some(node)) => attach_all(node, args),
        (None, None) => Err(CliError::usage("name the disk, or give --from")),
    }
}

/// Attaches the disks of a node.
fn attach_all(node: &NodeName, args: &AttachArgs) -> Result<(), CliError> {
    let views = served_by(&this_host(), node)?;
    if views.is_empty() {
        return Err(CliError::Usage(format!("no disk was served by {node} last: see `sealblk disk list --all`")));
    }
    let volumes: Vec<_> = views.iter().map(|view| (view.volume, label(view))).collect();
    attach_volumes(&volumes, args.socket.given())
}

/// Attaches volumes, each with its label, several at once, as each may wait for a node. A disk that fails stops no other.
pub(in crate::cli) fn attach_volumes(volumes: &[(Uuid, String)], socket_group: Option<&str>) -> Result<(), CliError> {
    let mut attached = 0;
    for batch in volumes.chunks(ATTACHED_AT_ONCE) {
        let results = each(batch.iter().collect(), |(volume, label): &(Uuid, String)| {
            let socket_group = socket_group.map(str::to_owned);
            let request = AttachRequest {
                volume: Wanted::Id(*volume),
                name: None,
                key: None,
                no_encryption: false,
                socket_group,
            };
            attach_and_report(&request).map_err(|error| log::warn!("{label}: {error}"))
        });
        attached += results.iter().flatten().count();
    }
    if attached < volumes.len() {
        return Err(CliError::NotAllAttached { failed: volumes.len() - attached, disks: volumes.len() });
    }
    Ok(())
}

/// Attaches volumes without copies. A disk that fails stops no other.
pub(in crate::cli) fn attach_folders(folders: &[PathBuf]) -> Result<(), CliError> {
    let mut failed = 0;
    for dir in folders {
        let volume = Wanted::Folder(dir.clone());
        let request = AttachRequest { volume, name: None, key: None, no_encryption: false, socket_group: None };
        if let Err(error) = attach_and_report(&request) {
            log::warn!("{}: {error}", dir.display());
            failed += 1;
        }
    }
    if failed > 0 { Err(CliError::NotAllAttached { failed, disks: folders.len() }) } else { Ok(()) }
}

const ATTACHED_AT_ONCE: usize = 16;

fn attach_one(volume: Wanted, args: &AttachArgs) -> Result<(), CliError> {
    let request = AttachRequest {
        volume,
        name: args.name.clone(),
        key: args.key.clone(),
        no_encryption: args.no_encryption,
        socket_group: args.socket.given().map(str::to_owned),
    };
    attach_and_report(&request)
}

fn attach_and_report(request: &AttachRequest) -> Result<(), CliError> {
    let attached = attach(&this_host(), request)?;
    output::show(&report(&attached.disk, attached.is_key_wrapped)?)?;
    // The disk is attached, whether or not this can be found out.
    if has_lost_its_backups(&attached.disk).unwrap_or(false) {
        let DiskFile { name, file, .. } = &attached.disk;
        log::warn!(
            "disk {name} has had backups, and this host makes none at night: add `backup: TARGET` to {}",
            file.display()
        );
    }
    Ok(())
}

/// Whether a disk has the snapshot of a backup, and neither its settings nor this host's defaults speak of backups.
fn has_lost_its_backups(disk: &DiskFile) -> Result<bool, CliError> {
    if disk.settings.contains_key("backup") || defaults::of_host()?.contains_key("backup") {
        return Ok(false);
    }
    let handle = Handle::of_disk_by_id(disk.clone(), this_host().options)?;
    let Kind::Copies(volume) = handle.kind()? else { return Ok(false) };
    Ok(volume.view()?.snapshots.iter().any(|snapshot| is_of_backup(&snapshot.name)))
}

/// Asks the disk's service whether it has the volume, and describes the disk.
fn report(disk: &DiskFile, is_wrapped: bool) -> Result<String, CliError> {
    let name = &disk.name;
    let socket = disk.socket.clone().unwrap_or_default();
    let status = volume_status(&socket).map_err(|source| ManagerError::Silent { place: socket.clone(), source })?;
    let Some(status) = status else { return Err(ManagerError::NoneServed { socket }.into()) };
    let socket = socket.display();
    let mut text = match status.copies {
        Some(copies) if copies.source == StatusSource::Standby => {
            let writer = copies.writer.map_or("no node".to_owned(), |node| format!("node {node}"));
            format!(
                "disk {name} is on standby on {socket}: {writer} had it last. A VM here gets the disk once no \
                 other VM uses it\n"
            )
        }
        _ => format!("disk {name} is served on {socket}\n"),
    };
    text += &format!("settings  {}\n", disk.file.display());
    if let Some(source) = &disk.key {
        let key = source.trim_start_matches("file:");
        let wrapped = if is_wrapped { wrapped_at(disk.is_replicated()) } else { "" };
        text += &format!("key       {key}{wrapped}\n");
    }
    Ok(text)
}
