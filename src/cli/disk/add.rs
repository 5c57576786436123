//! `sealblk disk add`: creates a disk's key, volume, settings and service at once.

use std::path::{Path, PathBuf};

use clap::Args;

use super::host::{Terminal, this_host};
use super::install::SocketGroupArg;
use crate::cli::copy_wishes;
use crate::cli::member_arg::{self, MEMBER, MemberArg};
use crate::cli::volume::create::sector_size_parser;
use crate::cli::volume::set::Switch;
use crate::cli::{CliError, output, size, usage};
use disk_format::SectorSize;
use host_disks::add::{AddRequest, Added, Origin, add};
use host_disks::error::{DiskError, UsageError};
use host_disks::{Host, Root};
use manager::SnapshotRef;
use manager::site::hosts::HostSite;
use manager::site::placement::USUAL_COPIES;
use model::{DiskName, DriveClass, DriveName, FailureMode, MEMBERS_MAX};
use site_setup::SiteFiles;
use site_setup::record::HostRecord;
use view_store::site::NodeState;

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
    /// Key of the snapshot's disk, in the same forms as --key [default: from the settings of that disk]
    #[arg(long, value_name = "SOURCE", requires = "origin")]
    source_key: Option<String>,
    /// Size of a sector in bytes: 512 or 4096 [default: 512]
    #[arg(long, value_name = "BYTES", value_parser = sector_size_parser(), hide_possible_values = true)]
    sector_size: Option<SectorSize>,
    /// Whether the disk has checksums [default: on, but off for a device]
    #[arg(long, value_name = "STATE")]
    checksums: Option<Switch>,
    /// Block device to store the disk on, instead of a sparse file
    #[arg(long, value_name = "PATH", conflicts_with = "nodes")]
    device: Option<PathBuf>,
    /// Use the device even if it contains a file system, another disk or other data, which the guest can overwrite
    #[arg(long, requires = "device", conflicts_with_all = ["nodes", "from", "class"])]
    force: bool,
    /// Use this key instead of a new one: file:PATH, kubernetes:NAMESPACE/NAME or pvc:NAMESPACE/NAME
    #[arg(long, value_name = "SOURCE")]
    key: Option<String>,
    #[command(flatten)]
    socket: SocketGroupArg,
    /// Keep this many copies, on nodes of `sealblk node list`: this host first, then by zone and free space [default: 3
    /// on a site that `sealblk site init` has made, or one for each of its nodes]
    #[arg(long, value_name = "COUNT", value_parser = copy_count, group = "nodes")]
    copies: Option<usize>,
    /// Node that keeps a copy, with the address of its replica unless the site knows it; repeat it for each copy. Needs
    /// /etc/sealblk/defaults.yaml
    #[arg(long = "member", id = "members", value_name = MEMBER, group = "nodes")]
    members: Vec<MemberArg>,
    /// Keep the disk in one directory of this host, also on a site. A clone of a disk with copies always gets copies
    #[arg(long, conflicts_with = "nodes")]
    no_copies: bool,
    /// Keep the disk on drives of this class, such as nvme: see `sealblk drive list`. A clone gets its parent's class
    #[arg(long, conflicts_with = "device")]
    class: Option<DriveClass>,
    /// How many copies must be in sync for writes: all (hard), all but one (soft), one (alwayson), or a number
    /// [default: soft]
    #[arg(long, value_name = "MODE", requires = "nodes")]
    failure_mode: Option<FailureMode>,
}

const EXAMPLES: &str = "  \
  sealblk disk add vm-7 --size 10G
  sealblk disk add vm-9 --from golden@v1
  sealblk disk add vm-6 --size 10G --copies 3
  sealblk disk add vm-8 --size 10G --member node-a --member node-b";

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
    let host = this_host();
    if let Some(parent) = args.disk_named_as_image(&host) {
        return Err(DiskError::from(UsageError::ParentWithoutSnapshot { parent }).into());
    }
    let request = AddRequest {
        name: args.name.clone(),
        size_bytes: args.size,
        origin: args.from.clone(),
        source_key: args.source_key.clone(),
        sector_size: args.sector_size,
        has_checksums: args.checksums.map(|state| state == Switch::On),
        device: args.device.clone(),
        may_overwrite_device: args.force,
        key: args.key.clone(),
        socket_group: args.socket.group().map(str::to_owned),
        copies: args.copies_on(&host)?,
        members: member_arg::resolve(&args.members, &host.options)?,
        failure_mode: args.failure_mode,
        class: args.class.clone(),
    };
    let added = add(&host, &request, &Terminal)?;
    if (request.copies.is_some() || !args.members.is_empty())
        && let Some(volume) = host.read_disk(&args.name)?.replicated_id()
    {
        copy_wishes::note_new(volume, added.members.len(), args.copies.is_some() || !args.members.is_empty());
    } else if let Some(Origin::Snapshot(_)) = &args.from
        && let Some(volume) = host.read_disk(&args.name)?.replicated_id()
    {
        copy_wishes::inherit_debt(volume);
    }
    if let Some(Origin::Snapshot(snapshot)) = &args.from {
        warn_of_parents_key(&host, &snapshot.disk.to_string(), &args.name);
    }
    output::show(&report(&request, &added, &host.root))
}

/// Warns if a clone brings the key of its parent to this host, although a user keeps that key elsewhere.
fn warn_of_parents_key(host: &host_disks::Host, parent: &str, clone: &DiskName) {
    if parent.parse().is_ok_and(|parent| host.read_disk(&parent).is_ok_and(|disk| disk.has_key_elsewhere())) {
        log::warn!("the key of {clone} also opens {parent} and its backups, until you run `sealblk disk fill {clone}`");
    }
}

impl AddArgs {
    /// The disk that `--from` names, if no image has that name.
    fn disk_named_as_image(&self, host: &Host) -> Option<DiskName> {
        let Some(Origin::Image(image)) = &self.from else { return None };
        let name = image.to_str()?.parse().ok()?;
        (!image.exists() && host.read_disk(&name).is_ok()).then_some(name)
    }

    /// The number of copies for which the command chooses nodes. A clone stays with its parent unless told otherwise.
    fn copies_on(&self, host: &Host) -> Result<Option<usize>, CliError> {
        let is_clone = matches!(self.from, Some(Origin::Snapshot(_)));
        let is_placed = self.no_copies || self.device.is_some() || !self.members.is_empty() || is_clone;
        if self.copies.is_some() || is_placed {
            return Ok(self.copies);
        }
        usual_copies(host, &self.name)
    }
}

/// The number of copies that a new disk gets by default. `None` unless `sealblk site init` has made the host's site.
pub(in crate::cli) fn usual_copies(host: &Host, name: &DiskName) -> Result<Option<usize>, CliError> {
    if HostRecord::read(&SiteFiles::new(&host.root))?.is_none() {
        return Ok(None);
    }
    let nodes = HostSite::open(&host.options.clone().with_defaults()?)?.nodes()?;
    let active = nodes.values().filter(|node| node.state == NodeState::Active).count();
    let count = active.clamp(1, USUAL_COPIES);
    if count < USUAL_COPIES {
        log::warn!("the site has too few nodes for 3 copies, so {name} gets the others as hosts join");
    }
    Ok(Some(count))
}

fn report(request: &AddRequest, added: &Added, root: &Root) -> String {
    let AddRequest { name, size_bytes, copies, .. } = request;
    let members = &added.members;
    let mut what = size_bytes.map_or("a clone".to_owned(), size::rounded);
    match members.len() {
        0 => {}
        1 => what += ", 1 copy",
        count => what += &format!(", {count} copies"),
    }
    let mut text = format!("disk {name} ({what}) is served on {}\n", root.socket(name).display());
    if copies.is_some() {
        let nodes: Vec<&str> = members.iter().map(|member| member.node.as_str()).collect();
        text += &format!("copies    {}\n", nodes.join(", "));
    }
    if let Some(Origin::Image(image)) = &request.origin {
        text += &format!(
            "image     KEEP {} until the disk is filled. The fill runs beside the VM, or now with `sealblk disk fill {name}`\n",
            image.display()
        );
    }
    if added.drive != DriveName::Root {
        text += &format!("drive     {}\n", added.drive);
    }
    text += &format!("settings  {}\n", root.disk_file(name).display());
    if let Some(key) = &added.new_key {
        let advice = if added.is_key_wrapped { wrapped_at(!members.is_empty()) } else { NOT_WRAPPED };
        text += &format!("key       {}{advice}\n", key.display());
    }
    if added.is_key_kept_elsewhere {
        text += &format!(
            "key       stays in its file alone. For the saved file and other hosts, run `sealblk key wrap {name}`\n"
        );
    }
    text
}

/// Completes the line with a disk's key file.
pub(super) fn wrapped_at(is_replicated: bool) -> &'static str {
    if is_replicated { ", and wrapped for the other hosts" } else { ", and wrapped with the volume" }
}

pub(super) const NOT_WRAPPED: &str =
    ". Back it up: without it the disk is lost\n          `sealblk key save FILE` does that once for all disks";
