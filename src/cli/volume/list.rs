//! `sealblk volume list`: the volumes that are served on this host, and those that are in its folders.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Args;
use serde::Serialize;

use super::activity::counted;
use crate::cli::installed::VOLUMES;
use crate::cli::stored_volume::StoredVolume;
use crate::cli::{CliError, by_name, output, size, unseen, usage};
use admin::discovery::{SERVED, search};
use manager::catalog::FolderCatalog;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct ListArgs {
    /// Where to look for volumes and for sockets of `sealblk serve`, with the folders below
    #[arg(value_name = "DIR", default_values = [SERVED, VOLUMES])]
    dirs: Vec<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

const EXAMPLES: &str = "  \
  sealblk volume list
  sealblk volume list ~/sealblk";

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
    /// The name of its virtual machine.
    machine: Option<String>,
    /// It stays only for its clones. Of a copy that is found out only once another volume has its name.
    deleted: bool,
}

pub fn run(args: &ListArgs) -> Result<(), CliError> {
    let mut found = search(&args.dirs);
    let mut volumes = BTreeMap::new();
    for stored in StoredVolume::read_all(&found.volumes, &mut found.unread) {
        let listed = Listed {
            deleted: FolderCatalog::is_kept(&stored.dir),
            volume: stored.id.to_string(),
            name: stored.name,
            size_bytes: stored.size_bytes,
            encrypted: stored.is_encrypted,
            dir: Some(stored.dir.display().to_string()),
            socket: None,
            machine: None,
        };
        volumes.insert(listed.volume.clone(), listed);
    }
    for (socket, status) in found.served {
        let device = status.device;
        let listed = Listed {
            dir: volumes.get(&device.volume).and_then(|stored: &Listed| stored.dir.clone()),
            volume: device.volume,
            name: device.name,
            size_bytes: device.size_bytes,
            encrypted: device.encrypted,
            socket: Some(socket.display().to_string()),
            machine: device.machine.map(|machine| machine.name),
            deleted: false,
        };
        volumes.insert(listed.volume.clone(), listed);
    }
    let mut volumes: Vec<Listed> = volumes.into_values().collect();
    let names: Vec<String> = volumes.iter().map(|listed| listed.name.clone()).collect();
    let is_shared = |name: &String| names.iter().filter(|other| *other == name).count() > 1;
    for listed in volumes.iter_mut().filter(|listed| listed.socket.is_none()) {
        let is_taken = |id| is_shared(&listed.name) || by_name::is_of_other_volume(&listed.name, id);
        if listed.volume.parse().is_ok_and(|id| is_taken(id) && by_name::is_deleted(id)) {
            (listed.name, listed.deleted) = (listed.volume.clone(), true);
        }
    }
    volumes.sort_by(|one, other| one.name.cmp(&other.name));
    unseen::report(&args.dirs, volumes.len(), unseen::sentence(&found.unread, &found.unanswered))?;
    if args.json {
        return output::print(
            &(serde_json::to_string_pretty(&volumes).expect("a record of strings and numbers") + "\n"),
        );
    }
    let table = table(&volumes, found.unanswered.is_empty());
    output::show(&format!("{table}\n{} in {}\n", counted(volumes.len(), "volume"), unseen::searched(&args.dirs)))
}

/// A process that has not answered may serve any of the volumes without a socket.
fn table(volumes: &[Listed], all_have_answered: bool) -> String {
    let width = volumes.iter().map(|listed| listed.name.chars().count()).max().unwrap_or(0).max(6);
    let mut text = format!("{:width$}  {:>8}  {:16}  SOCKET\n", "VOLUME", "SIZE", "MACHINE");
    for listed in volumes {
        let machine = match (&listed.socket, &listed.machine) {
            _ if listed.deleted => "deleted",
            (None, _) if all_have_answered => "not served",
            (None, _) => "not served?",
            (Some(_), None) => "none",
            (Some(_), Some(name)) if name.is_empty() => "unknown",
            (Some(_), Some(name)) => name,
        };
        let socket = listed.socket.as_deref().unwrap_or("-");
        let size = size::rounded(listed.size_bytes);
        text += &format!("{:width$}  {size:>8}  {machine:16}  {socket}\n", listed.name);
    }
    text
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
            deleted: false,
        };
        serde_json::to_value([listed]).unwrap()
    }
}
