//! `sealblk disk attach`: serves an existing replicated volume of the site on this host.

use std::str::FromStr;

use clap::Args;
use uuid::Uuid;

use super::host::this_host;
use super::install::SocketGroupArg;
use crate::cli::{CliError, output, usage};
use admin::client::volume_status;
use admin::volume_status::StatusSource;
use host_disks::attach::{AttachRequest, Wanted, attach};
use manager::ManagerError;
use manager::installed::DiskFile;
use model::DiskName;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct AttachArgs {
    /// Name or id of a replicated volume, as in `sealblk volume list --all`
    #[arg(value_name = "DISK", value_parser = wanted)]
    volume: Wanted,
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
  sealblk disk attach vm-7 --key file:/etc/sealblk/keys/backup/vm-7.yaml";

/// Parses the name or the id of a volume.
fn wanted(text: &str) -> Result<Wanted, <DiskName as FromStr>::Err> {
    match Uuid::try_parse(text) {
        Ok(id) => Ok(Wanted::Id(id)),
        Err(_) => text.parse().map(Wanted::Name),
    }
}

pub fn run(args: &AttachArgs) -> Result<(), CliError> {
    let request = AttachRequest {
        volume: args.volume.clone(),
        name: args.name.clone(),
        key: args.key.clone(),
        no_encryption: args.no_encryption,
        socket_group: args.socket.given().map(str::to_owned),
    };
    let attached = attach(&this_host(), &request)?;
    output::show(&report(&attached.disk, attached.is_key_wrapped)?)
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
        let wrapped = if is_wrapped { ", and wrapped beside the view" } else { "" };
        text += &format!("key       {key}{wrapped}\n");
    }
    Ok(text)
}
