//! `sealblk replica status`: the state of this node's replica, for people and for probes.

use std::fmt::Write;
use std::path::PathBuf;

use clap::Args;
use serde::Serialize;
use uuid::Uuid;

use super::clean::{self, ViewsArgs};
use crate::cli::{CliError, duration, output, size, usage};
use admin::replica_status::{CopyStatus, LocalCopyState, ReplicaStatus};
use manager::copies::leftovers::{Judged, Verdict};
use model::DiskName;
use replication_io::replica::leftover::Leftover;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct ReplicaStatusArgs {
    /// Folder of the copies: the --root of the replica
    #[arg(value_name = "DIR", default_value = "/var/lib/sealblk")]
    root: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Fail while a copy in use is not in sync, or if the certificate has expired
    #[arg(long)]
    ready: bool,
    #[command(flatten)]
    views: ViewsArgs,
}

const EXAMPLES: &str = "  \
  sealblk replica status /var/lib/sealblk
  sealblk replica status /var/lib/sealblk --ready    # for a readiness probe
  sealblk replica status /var/lib/sealblk --view file:views    # leftovers, too";

/// Runs `replica status`.
pub fn run(args: &ReplicaStatusArgs) -> Result<(), CliError> {
    let status = super::ask(&args.root)?;
    let judged = judge_copies(args, &status)?;
    let text = match &judged {
        _ if args.json => as_json(&status, judged.as_deref()),
        Some(judged) => for_people(&status) + &leftovers(judged),
        None => for_people(&status),
    };
    output::print(&text)?;
    if args.ready
        && let Some(what) = status.obstacle()
    {
        return Err(CliError::NotReady { root: args.root.clone(), what });
    }
    Ok(())
}

/// Compares the replica's copies with the stored views. `None` if the place of the views is not known.
fn judge_copies(args: &ReplicaStatusArgs, status: &ReplicaStatus) -> Result<Option<Vec<Judged>>, CliError> {
    // Probes and scripts must not depend on the store of the views, unless they name it.
    if args.views.view.is_none() && (args.json || args.ready) {
        return Ok(None);
    }
    let options = args.views.with_defaults()?;
    if options.view.is_none() {
        return Ok(None);
    }
    clean::judge_copies(&args.root, &status.nodes, &options).map(Some)
}

/// What `replica status --json` prints.
#[derive(Serialize)]
struct Report<'a> {
    #[serde(flatten)]
    status: &'a ReplicaStatus,
    /// The copies that are not needed. Only listed with `--view`.
    #[serde(skip_serializing_if = "Option::is_none")]
    leftovers: Option<Vec<LeftoverCopy<'a>>>,
}

/// A copy that no volume needs, or of which that is not known.
#[derive(Serialize)]
struct LeftoverCopy<'a> {
    volume: Uuid,
    name: Option<&'a DiskName>,
    allocated_bytes: Option<u64>,
    state: &'static str,
    /// Why the state is `unknown`.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'a str>,
}

impl LeftoverCopy<'_> {
    /// Describes a judged copy. `None` for a copy that is needed.
    fn of(copy: &Judged) -> Option<LeftoverCopy<'_>> {
        let state = match copy.verdict {
            Verdict::Needed => return None,
            Verdict::Leftover(Leftover::Deleted) => "deleted",
            Verdict::Leftover(Leftover::Removed) => "removed",
            Verdict::Empty => "empty",
            Verdict::Unknown(_) => "unknown",
        };
        let reason = if let Verdict::Unknown(reason) = &copy.verdict { Some(reason.as_str()) } else { None };
        let name = copy.name.as_ref();
        Some(LeftoverCopy { volume: copy.volume, name, allocated_bytes: copy.allocated_bytes, state, reason })
    }
}

/// The text that `replica status --json` prints.
pub fn as_json(status: &ReplicaStatus, judged: Option<&[Judged]>) -> String {
    let leftovers = judged.map(|copies| copies.iter().filter_map(LeftoverCopy::of).collect());
    serde_json::to_string_pretty(&Report { status, leftovers }).expect("a record of strings and numbers") + "\n"
}

fn for_people(status: &ReplicaStatus) -> String {
    let mut text = format!("node          {}\n", status.nodes.join(", "));
    let _ = writeln!(text, "certificate   {}", time_left(status.certificate_seconds));
    if let Some(bytes) = status.free_bytes {
        let _ = writeln!(text, "free space    {}", size::rounded(bytes));
    }
    if let Some(refused) = &status.refused_version {
        let _ = writeln!(text, "versions      {refused}");
    }
    let _ = writeln!(text, "copies        {} in use", status.copies.len());
    for copy in &status.copies {
        let state = state_name(copy);
        let connections = copy.connections;
        let name = clean::name_before(copy.name.as_ref());
        let _ = writeln!(text, "  {}   {name}{state}, view {}, {connections} connections", copy.volume, copy.view);
    }
    text
}

fn leftovers(copies: &[Judged]) -> String {
    let text = clean::for_people(copies);
    format!("leftover      {}\n{text}", if text.is_empty() { "none" } else { "see `sealblk replica clean`" })
}

/// Says when a certificate expires.
pub fn time_left(seconds: u64) -> String {
    match seconds {
        0 => "expired".to_owned(),
        _ => format!("expires in {}", duration::rounded(seconds)),
    }
}

fn state_name(copy: &CopyStatus) -> &'static str {
    match copy.state {
        LocalCopyState::InSync => "in sync",
        LocalCopyState::Behind if copy.connections > 0 => "syncing",
        LocalCopyState::Behind => "not in sync",
        LocalCopyState::Removed => "removed",
        LocalCopyState::Unknown => "not a copy of this node",
        LocalCopyState::Failed => "failed",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_shows_certificate_and_copies_in_use() {
        let volume = Uuid::nil();
        let state = LocalCopyState::Behind;
        let copies = vec![CopyStatus { volume, name: "vm-7".parse().ok(), view: 7, state, connections: 5 }];
        let status = ReplicaStatus {
            nodes: vec!["node-a".to_owned()],
            certificate_seconds: 3 * 86_400 + 5,
            free_bytes: Some(120 << 30),
            refused_version: None,
            copies,
        };
        let text = for_people(&status);
        let lines: Vec<&str> = text.lines().collect();
        let expected = [
            "node          node-a",
            "certificate   expires in 3 days",
            "free space    120 GiB",
            "copies        1 in use",
        ];
        assert_eq!(lines[..4], expected);
        assert_eq!(lines[4], format!("  {volume}   vm-7: syncing, view 7, 5 connections"));
        assert_eq!([0, 59 * 60].map(time_left), ["expired", "expires in 59 minutes"]);
    }
}
