//! `sealblk drive list`: the drives of a site's nodes, or those of this host.

use std::path::Path;

use clap::Args;
use serde::Serialize;

use super::{RootArg, open_site};
use crate::cli::site_args::{ListAccess, SiteArgs};
use crate::cli::{CliError, output, size, table, usage};
use admin::client::replica_status;
use manager::local_drives;
use manager::site::is_nearly_full;
use model::{DriveReport, DriveState};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct ListArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    root: RootArg,
    #[command(flatten)]
    site: SiteArgs,
}

const EXAMPLES: &str = "  \
  sealblk drive list
  sealblk drive list --json
  sealblk drive list --root /var/lib/sealblk    # only those of this node";

/// The drives of one node.
#[derive(Serialize)]
struct Listed {
    /// `None` on a host whose replica does not run. Its copies are not counted then.
    node: Option<String>,
    /// Empty if the node has not listed its drives.
    drives: Vec<DriveReport>,
}

/// Runs `drive list`.
pub fn run(args: &ListArgs) -> Result<(), CliError> {
    let site = if args.root.root.is_some() { None } else { open_site(&args.site)? };
    let nodes = match site {
        Some(access) => of_site(access)?,
        None => vec![of_this_host(&args.root.dir())?],
    };
    if args.json { output::print(&output::json(&nodes)) } else { output::show(&for_people(&nodes)) }
}

fn of_site(mut access: ListAccess) -> Result<Vec<Listed>, CliError> {
    let mut reading = access.read()?;
    reading.survey(&access.tls.current(), &[]);
    let nodes = reading.site.nodes.iter();
    Ok(nodes.map(|(name, node)| Listed { node: Some(name.to_string()), drives: node.drives().to_vec() }).collect())
}

fn of_this_host(root: &Path) -> Result<Listed, CliError> {
    match replica_status(root) {
        Ok(Some(status)) => Ok(Listed { node: status.nodes.into_iter().next(), drives: status.drives }),
        Ok(None) => Ok(Listed { node: None, drives: local_drives::measured(root)? }),
        Err(source) => Err(CliError::ReplicaStatus { root: root.to_owned(), source }),
    }
}

fn for_people(nodes: &[Listed]) -> String {
    let mut rows = vec![["NODE", "DRIVE", "STATE", "COPIES", "SIZE", "FREE", "REMARKS"].map(str::to_owned)];
    for Listed { node, drives } in nodes {
        let name = node.as_deref().unwrap_or("-");
        if drives.is_empty() {
            rows.push([name, "?", "?", "?", "?", "?", "the node does not list its drives"].map(str::to_owned));
        }
        for drive in drives {
            let bytes = |bytes| if drive.fault.is_none() { size::rounded(bytes) } else { "?".to_owned() };
            rows.push([
                name.to_owned(),
                drive.name.to_string(),
                state_of(drive).to_owned(),
                if node.is_some() { drive.copies.to_string() } else { "-".to_owned() },
                bytes(drive.total_bytes),
                bytes(drive.free_bytes),
                remarks(drive).join("; "),
            ]);
        }
    }
    table::format(&rows)
}

/// The word for the state of a drive.
pub fn state_of(drive: &DriveReport) -> &'static str {
    match drive.state {
        DriveState::Removed => "removed",
        _ if drive.fault.is_some() => "FAULTY",
        DriveState::Active => "active",
        DriveState::Draining | DriveState::ForceDraining => "draining",
        DriveState::Closed => "closed",
    }
}

/// What is special about a drive, as ends of sentences that begin with its name.
pub fn remarks(drive: &DriveReport) -> Vec<String> {
    let mut remarks = Vec::from_iter(drive.fault.clone());
    if is_nearly_full(drive) {
        remarks.push("is full".to_owned());
    }
    if drive.is_rotting {
        remarks.push("keeps rotting".to_owned());
    }
    match drive.former_copies {
        0 => {}
        1 => remarks.push("keeps 1 former copy".to_owned()),
        count => remarks.push(format!("keeps {count} former copies")),
    }
    remarks
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// All that `drive list --json` can print.
    pub fn json() -> serde_json::Value {
        serde_json::to_value([Listed { node: Some("a".to_owned()), drives: example_drives() }]).unwrap()
    }

    /// A drive in each state.
    pub fn example_drives() -> Vec<DriveReport> {
        use DriveState::*;
        let drive =
            |state| DriveReport { state, fault: Some("a".to_owned()), is_rotting: true, ..DriveReport::default() };
        [Active, Draining, ForceDraining, Removed, Closed].map(drive).into()
    }
}
