//! `sealblk volume list`: the volumes that are served on this host, and those that are in its folders.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::Args;
use serde::Serialize;

use super::list_all;
use crate::cli::site_args::SiteArgs;
use crate::cli::{CliError, disk_args, output, size, unseen, usage, wording};
use admin::client::replica_status;
use admin::discovery::{SERVED, search};
use admin::volume_status::VolumeStatus;
use health::stored_volume::StoredVolume;
use host_disks::Root;
use host_disks::libvirt::Domain;
use manager::catalog::FolderCatalog;
use manager::handle::{DeletedVolumes, is_name_of_other_volume};
use manager::installed::{DISKS, DiskFile, VOLUMES, disk_files};
use manager::options::EtcdOptions;
use manager::words::counted;
use model::NodeName;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct ListArgs {
    /// Where to look for the volumes and for sockets of `sealblk serve`, including subdirectories
    #[arg(value_name = "DIR", default_values = [SERVED, VOLUMES])]
    dirs: Vec<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// List the replicated volumes of all hosts with their VMs, and ask the nodes which of their copies answer
    #[arg(long, conflicts_with = "dirs")]
    all: bool,
    #[command(flatten)]
    site: SiteArgs,
}

const EXAMPLES: &str = "  \
  sealblk volume list
  sealblk volume list ~/sealblk
  sealblk volume list --all";

/// One line of the list.
#[derive(Serialize)]
struct Listed {
    volume: String,
    name: String,
    size_bytes: u64,
    encrypted: bool,
    /// The folder of the volume, or of its copy, if that was found. JSON cannot have every path, so this is text.
    dir: Option<String>,
    /// The socket, if a process serves it.
    socket: Option<String>,
    /// The name of the connected virtual machine.
    machine: Option<String>,
    /// The names of libvirt's VMs on this host that have the socket as a disk, whether or not they run.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    libvirt_vms: Vec<String>,
    /// The image that the volume reads until it is filled.
    #[serde(skip_serializing_if = "Option::is_none")]
    needed_image: Option<String>,
    /// True if the volume stays only for its clones. For a copy, the store of the views is asked only if another volume
    /// has the same name.
    deleted: bool,
    /// True for a copy, whose volume another host may serve.
    #[serde(skip)]
    is_copy: bool,
    /// The node whose writer is connected to the copy.
    #[serde(skip)]
    writer: Option<NodeName>,
}

impl Listed {
    fn of_stored(stored: StoredVolume) -> Listed {
        Listed {
            deleted: FolderCatalog::is_kept(&stored.dir),
            volume: stored.id.to_string(),
            name: stored.name,
            size_bytes: stored.size_bytes,
            encrypted: stored.is_encrypted,
            dir: Some(stored.dir.display().to_string()),
            socket: None,
            machine: None,
            libvirt_vms: Vec::new(),
            needed_image: stored.needed_image,
            is_copy: stored.is_copy,
            writer: stored.last_writer,
        }
    }

    fn of_served(socket: &Path, status: VolumeStatus, domains: &[Domain]) -> Listed {
        let naming = domains.iter().filter(|domain| domain.disk_at(socket).is_some());
        let device = status.device;
        Listed {
            volume: device.volume,
            name: device.name,
            size_bytes: device.size_bytes,
            encrypted: device.encrypted,
            dir: None,
            socket: Some(socket.display().to_string()),
            machine: device.machine.map(|machine| machine.name),
            libvirt_vms: naming.map(|domain| domain.name.clone()).collect(),
            needed_image: None,
            deleted: false,
            is_copy: false,
            writer: None,
        }
    }
}

/// Runs `volume list`.
pub fn run(args: &ListArgs) -> Result<(), CliError> {
    if args.all {
        return list_all::run(&args.site, args.json);
    }
    let options = args.site.options();
    if options.view.is_some() || options.tls.is_some() || options.etcd != EtcdOptions::default() {
        return Err(CliError::usage("--view and the options for certificates and etcd need --all"));
    }
    let mut found = search(&args.dirs);
    let mut by_id = BTreeMap::new();
    for stored in StoredVolume::read_all(&found.volumes, &mut found.unread) {
        by_id.insert(stored.id.to_string(), Listed::of_stored(stored));
    }
    let domains = Domain::all(&Root::new("/"));
    for (socket, status) in found.served {
        let has_origin = status.device.origin.is_some();
        let mut listed = Listed::of_served(&socket, status, &domains);
        if let Some(stored) = by_id.remove(&listed.volume) {
            listed.dir = stored.dir;
            listed.needed_image = stored.needed_image.filter(|_| has_origin);
        }
        by_id.insert(listed.volume.clone(), listed);
    }
    let mut volumes: Vec<Listed> = by_id.into_values().collect();
    take_names_from_deleted(&mut volumes);
    forget_absent_writers(&mut volumes);
    if wording::says_disk() && !args.json {
        name_by_settings(&mut volumes);
    }
    volumes.sort_by(|one, other| one.name.cmp(&other.name));

    unseen::report(&args.dirs, volumes.len(), unseen::sentence(&found.unread, &found.unanswered))?;
    if args.json {
        return output::print(&output::json(&volumes));
    }
    let table = table(&volumes, found.unanswered.is_empty());
    let count = counted(volumes.len(), wording::noun());
    // Names and paths stay as they are.
    output::print(&output::printable(&format!("{table}\n{count} in {}\n", unseen::searched(&args.dirs))))
}

/// Lists a deleted volume by its id if another volume has taken its name. The record of its copy still has the name.
fn take_names_from_deleted(volumes: &mut [Listed]) {
    let names: Vec<String> = volumes.iter().map(|listed| listed.name.clone()).collect();
    let mut deleted = DeletedVolumes::new(&disk_args::options());
    for listed in volumes.iter_mut().filter(|listed| listed.socket.is_none()) {
        let Ok(id) = listed.volume.parse() else { continue };
        let is_shared = names.iter().filter(|name| **name == listed.name).count() > 1;
        let is_taken = is_shared || is_name_of_other_volume(&listed.name, id);
        if is_taken && deleted.contains(id) {
            listed.name = listed.volume.clone();
            listed.deleted = true;
        }
    }
}

/// Gives the name of its disk to each volume that has only its folder as a name.
fn name_by_settings(volumes: &mut [Listed]) {
    let mut names = BTreeMap::new();
    for file in disk_files(Path::new(DISKS)).unwrap_or_default() {
        if let Ok(DiskFile { dir: Some(dir), name, is_read_only: false, .. }) = DiskFile::read(&file) {
            names.insert(dir, name);
        }
    }
    for listed in volumes.iter_mut().filter(|listed| listed.name.contains('/')) {
        // Links are not followed, as their drives may hang.
        if let Ok(dir) = std::path::absolute(&listed.name)
            && let Some(name) = names.remove(&dir)
        {
            listed.name = name;
        }
    }
}

/// Keeps the last writer of a copy only if the copy's replica has a connection from it.
fn forget_absent_writers(volumes: &mut [Listed]) {
    let mut replicas = BTreeMap::new();
    for listed in volumes.iter_mut().filter(|listed| listed.writer.is_some()) {
        let root = listed.dir.as_deref().and_then(|dir| Path::new(dir).parent()).unwrap_or(Path::new(VOLUMES));
        let replica = replicas.entry(root.to_owned()).or_insert_with(|| replica_status(root).ok().flatten());
        let mut copies = replica.iter().flat_map(|replica| &replica.copies);
        if !copies.any(|copy| copy.volume.to_string() == listed.volume && copy.connections > 0) {
            listed.writer = None;
        }
    }
}

/// Formats the list.
fn table(volumes: &[Listed], all_have_answered: bool) -> String {
    let heading = wording::noun().to_uppercase();
    let width = volumes.iter().map(|listed| listed.name.chars().count()).fold(heading.len(), usize::max);
    let machines: Vec<String> = volumes.iter().map(|listed| vm_column(listed, all_have_answered)).collect();
    let vm_width = machines.iter().map(|machine| machine.chars().count()).fold(16, usize::max);
    let mut text = format!("{:width$}  {:>8}  {:vm_width$}  SOCKET\n", heading, "SIZE", "VM");
    for (listed, machine) in volumes.iter().zip(machines) {
        let socket = listed.socket.as_deref().unwrap_or("-");
        let size = size::rounded(listed.size_bytes);
        text += &format!("{:width$}  {size:>8}  {machine:vm_width$}  {socket}", listed.name);
        if let Some(image) = &listed.needed_image {
            text += &format!("  (not filled: needs {image})");
        }
        text += "\n";
    }
    text
}

/// Names the VMs of a volume. Unless all processes have answered, any volume without a socket may be served after all.
fn vm_column(listed: &Listed, all_have_answered: bool) -> String {
    let others = listed.libvirt_vms.iter().filter(|name| Some(*name) != listed.machine.as_ref());
    let mut names: Vec<String> = others.map(|name| format!("{name} (not connected)")).collect();
    let elsewhere = listed.writer.as_ref().map(|node| format!("on {node}"));
    let first = match (&listed.socket, &listed.machine) {
        _ if listed.deleted => "deleted",
        (None, _) if all_have_answered && listed.is_copy => elsewhere.as_deref().unwrap_or("not served here"),
        (None, _) if all_have_answered => "not served",
        (None, _) => "not served?",
        (Some(_), None) if names.is_empty() => "none",
        (Some(_), None) => return names.join(", "),
        (Some(_), Some(name)) if name.is_empty() => "unknown",
        (Some(_), Some(name)) => name,
    };
    names.insert(0, first.to_owned());
    names.join(", ")
}

#[cfg(test)]
pub mod tests {
    use super::*;

    pub fn json() -> serde_json::Value {
        let listed = Listed {
            volume: "a".to_owned(),
            name: "a".to_owned(),
            size_bytes: 1,
            encrypted: true,
            dir: Some("a".into()),
            socket: Some("a".into()),
            machine: Some("a".to_owned()),
            libvirt_vms: vec!["a".to_owned()],
            needed_image: Some("a".to_owned()),
            deleted: false,
            is_copy: false,
            writer: None,
        };
        serde_json::to_value([listed]).unwrap()
    }
}
