//! `sealblk disk add`: creates a disk's key, volume, settings and service at once.

use std::path::{Path, PathBuf};

use clap::Args;

use super::host::{Terminal, this_host};
use super::install::SocketGroupArg;
use crate::cli::volume::create::{MEMBER, member, sector_size_parser};
use crate::cli::{CliError, output, size, usage};
use disk_format::SectorSize;
use host_disks::Root;
use host_disks::add::{AddRequest, Added, Origin, add};
use host_disks::error::UsageError;
use manager::SnapshotRef;
use model::{DiskName, FailureMode, MEMBERS_MAX, NewMember};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct AddArgs {
    /// Name of the disk. The socket will be /run/sealblk/NAME, and the service sealblk@NAME
    name: DiskName,
    /// Size of the disk, such as 10G
    #[arg(long, value_parser = size::parse, required_unless_present = "from")]
    size: Option<u64>,
    /// Initial content: a snapshot of another disk as DISK@NAME, or a raw or qcow2 image. The new disk is usable at
    /// once
    #[arg(long, value_name = "ORIGIN", value_parser = origin, conflicts_with = "device", group = "origin")]
    from: Option<Origin>,
    /// Key of the snapshot's volume, in the same forms as --key [default: from the settings of its disk]
    #[arg(long, value_name = "SOURCE", requires = "origin")]
    source_key: Option<String>,
    /// Size of a sector in bytes: 512 or 4096 [default: 512]
    #[arg(long, value_name = "BYTES", value_parser = sector_size_parser(), hide_possible_values = true)]
    sector_size: Option<SectorSize>,
    /// Block device to store the disk on, instead of a sparse file
    #[arg(long, value_name = "PATH", conflicts_with = "nodes")]
    device: Option<PathBuf>,
    /// Use this key instead of a new one: file:PATH, kubernetes:NAMESPACE/NAME or pvc:NAMESPACE/NAME
    #[arg(long, value_name = "SOURCE")]
    key: Option<String>,
    #[command(flatten)]
    socket: SocketGroupArg,
    /// Keep this many copies, on nodes of `sealblk node list`: this host first, then by zone and free space
    #[arg(long, value_name = "COUNT", value_parser = copy_count, group = "nodes")]
    copies: Option<usize>,
    /// Node that keeps a copy, and the address of its replica; repeat it for each copy. Needs
    /// /etc/sealblk/defaults.yaml
    #[arg(long = "member", id = "members", value_name = MEMBER, value_parser = member, group = "nodes")]
    members: Vec<NewMember>,
    /// How many copies must be in sync for writes: all (hard), all but one (soft), one (alwayson), or a number
    /// [default: soft]
    #[arg(long, value_name = "MODE", requires = "nodes")]
    failure_mode: Option<FailureMode>,
}

const EXAMPLES: &str = "  \
  sealblk disk add vm-7 --size 10G
  sealblk disk add vm-9 --from golden@v1
  sealblk disk add vm-6 --size 10G --copies 3
  sealblk disk add vm-8 --size 10G --member node-a=10.0.0.1:7420 \\
      --member node-b=10.0.0.2:7420 --member node-c=10.0.0.3:7420";

/// Parses the value of `--from`.
fn origin(text: &str) -> Result<Origin, String> {
    if !SnapshotRef::is_meant(text) || Path::new(text).exists() {
        return Ok(Origin::Image(text.into()));
    }
    if text.starts_with("kubernetes:") {
        return Err(UsageError::ParentInCluster.to_string());
    }
    text.parse().map(Origin::Snapshot)
}

pub(in crate::cli) fn copy_count(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(count) if (1..=MEMBERS_MAX).contains(&count) => Ok(count),
        _ => Err(format!("write a number from 1 to {MEMBERS_MAX}")),
    }
}

pub fn run(args: &AddArgs) -> Result<(), CliError> {
    let request = AddRequest {
        name: args.name.clone(),
        size_bytes: args.size,
        origin: args.from.clone(),
        source_key: args.source_key.clone(),
        sector_size: args.sector_size,
        device: args.device.clone(),
        key: args.key.clone(),
        socket_group: args.socket.group().map(str::to_owned),
        copies: args.copies,
        members: args.members.clone(),
        failure_mode: args.failure_mode,
    };
    let host = this_host();
    let added = add(&host, &request, &Terminal)?;
    output::show(&report(args, &added, &host.root))
}

fn report(args: &AddArgs, added: &Added, root: &Root) -> String {
    let AddArgs { name, size, copies, .. } = args;
    let members = &added.members;
    let mut what = size.map_or("a clone".to_owned(), size::rounded);
    if !members.is_empty() {
        what += &format!(", {} copies", members.len());
    }
    let mut text = format!("disk {name} ({what}) is served on {}\n", root.socket(name).display());
    if copies.is_some() {
        let nodes: Vec<&str> = members.iter().map(|member| member.node.as_str()).collect();
        text += &format!("copies    {}\n", nodes.join(", "));
    }
    text += &format!("settings  {}\n", root.disk_file(name).display());
    if let Some(key) = &added.new_key {
        let advice = if added.is_key_wrapped { WRAPPED } else { ". Back it up: without it the disk is lost" };
        text += &format!("key       {}{advice}\n", key.display());
    }
    text
}

const WRAPPED: &str = ", and wrapped beside the view";
