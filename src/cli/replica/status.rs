//! `sealblk replica status`: the state of this node's replica, for people and for probes.

use std::fmt::Write;
use std::path::{Path, PathBuf};

use clap::Args;
use serde::Serialize;
use uuid::Uuid;

use super::clean::ViewsArgs;
use super::leftovers::{self, OwnCopies};
use crate::cli::{CliError, drive, duration, output, size, usage};
use admin::replica_status::{CopyStatus, LocalCopyState, ReplicaStatus};
use manager::copies::deletable::{Consent, may_delete};
use manager::copies::leftovers::{Judged, Verdict};
use model::DiskName;
use replication_io::copy::recorded_view;
use replication_io::replica::leftover::copies_in;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct ReplicaStatusArgs {
    /// Directory of the copies: the --root of the replica
    #[arg(value_name = "DIR", default_value = "/var/lib/sealblk")]
    root: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Fail while a copy in use is not in sync, the drive is missing or fails, or the certificate has expired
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
    // This comes first, as a drive may have begun to hang.
    if !args.json {
        output::print(&for_people(&status))?;
    }
    let judged = judge_copies(args, &status)?;
    let text = match &judged {
        _ if args.json => as_json(&status, judged.as_deref()),
        Some(judged) => idle_lines(&needed_idle(&status, judged)) + &leftovers(judged),
        // A probe must not wait for a disk that hangs.
        None if args.ready || status.drive_fault.is_some() => String::new(),
        None => idle_lines(&all_idle(&args.root, &status)?),
    };
    output::print(&text)?;
    if !args.json && !args.ready && status.drives.iter().any(|drive| drive.former_copies > 0) {
        let own = OwnCopies::new(&args.root, &status, args.views.with_defaults()?);
        output::print(&own.former_for_people(&own.judge_former()?))?;
    }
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
    if args.views.view.is_none() && (args.json || args.ready || status.drive_fault.is_some()) {
        return Ok(None);
    }
    let options = args.views.with_defaults()?;
    if options.view.is_none() {
        return Ok(None);
    }
    OwnCopies::new(&args.root, status, options).judge_present().map(Some)
}

/// What `replica status --json` prints.
#[derive(Serialize)]
struct Report<'a> {
    #[serde(flatten)]
    status: &'a ReplicaStatus,
    /// The copies that are not needed. Only listed with `--view`.
    #[serde(skip_serializing_if = "Option::is_none")]
    leftovers: Option<Vec<LeftoverCopy<'a>>>,
    /// The copies that are needed, and that no writer uses. Only listed with `--view`.
    #[serde(skip_serializing_if = "Option::is_none")]
    idle: Option<Vec<IdleCopy>>,
}

/// A copy that this node keeps while no writer uses it.
#[derive(Serialize)]
struct IdleCopy {
    volume: Uuid,
    name: Option<DiskName>,
}

/// The idle copies that their volumes need.
fn needed_idle(status: &ReplicaStatus, judged: &[Judged]) -> Vec<IdleCopy> {
    let mut idle = Vec::new();
    for copy in judged {
        if LeftoverCopy::of(copy).is_none() && !is_in_use(status, copy.volume) {
            idle.push(IdleCopy { volume: copy.volume, name: copy.name.clone() });
        }
    }
    idle
}

/// All idle copies in `root`, for a command that does not know where the views are.
fn all_idle(root: &Path, status: &ReplicaStatus) -> Result<Vec<IdleCopy>, CliError> {
    let mut idle = Vec::new();
    for (volume, dir) in copies_in(root).map_err(|source| CliError::Open { path: root.to_owned(), source })? {
        if !is_in_use(status, volume) {
            let view = recorded_view(&dir, volume).unwrap_or_default();
            idle.push(IdleCopy { volume, name: view.and_then(|view| view.name) });
        }
    }
    Ok(idle)
}

fn is_in_use(status: &ReplicaStatus, volume: Uuid) -> bool {
    status.copies.iter().any(|copy| copy.volume == volume)
}

fn idle_lines(copies: &[IdleCopy]) -> String {
    if copies.is_empty() {
        return String::new();
    }
    let mut text = format!("idle copies   {} kept for volumes without a writer\n", copies.len());
    for copy in copies {
        let _ = match &copy.name {
            Some(name) => writeln!(text, "  {}   {name}", copy.volume),
            None => writeln!(text, "  {}", copy.volume),
        };
    }
    text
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
        let (state, reason) = match &copy.verdict {
            Verdict::Needed => return None,
            Verdict::Old { copy, members } => match may_delete(*copy, *members, Consent::Nothing) {
                Ok(proof) if proof.is_of_deleted_volume() => ("deleted", None),
                Ok(_) => ("removed", None),
                Err(_) if copy.state == model::CopyState::Unreadable => ("unknown", Some("its records are damaged")),
                Err(_) => return None,
            },
            Verdict::Empty => ("empty", None),
            Verdict::Unknown(reason) => ("unknown", Some(reason.as_str())),
        };
        let name = copy.name.as_ref();
        Some(LeftoverCopy { volume: copy.volume, name, allocated_bytes: copy.allocated_bytes, state, reason })
    }
}

/// The text that `replica status --json` prints.
pub fn as_json(status: &ReplicaStatus, judged: Option<&[Judged]>) -> String {
    let leftovers = judged.map(|copies| copies.iter().filter_map(LeftoverCopy::of).collect());
    let idle = judged.map(|copies| needed_idle(status, copies));
    let status = &ReplicaStatus { certificate_files: None, ..status.clone() };
    output::json(&Report { status, leftovers, idle })
}

fn for_people(status: &ReplicaStatus) -> String {
    let mut text = format!("node          {}\n", status.nodes.join(", "));
    let _ = writeln!(text, "certificate   {}", time_left(status.certificate_seconds));
    if let Some(bytes) = status.free_bytes {
        let _ = writeln!(text, "free space    {}", size::rounded(bytes));
    }
    if let Some(fault) = &status.drive_fault {
        let _ = writeln!(text, "NO COPIES     {fault}");
    }
    if status.drives.len() > 1 {
        for report in &status.drives {
            let mut facts = vec![drive::list::state_of(report).to_owned(), manager::words::copies(report.copies)];
            facts.extend(drive::list::remarks(report));
            let _ = writeln!(text, "drive         {}: {}", report.name, facts.join(", "));
        }
    }
    for mount_point in &status.unused_mounts {
        let _ = writeln!(text, "NOT USED      {}", output::printable(mount_point));
    }
    if let Some(refused) = &status.refused_version {
        let _ = writeln!(text, "versions      {refused}");
    }
    let _ = writeln!(text, "copies        {} in use", status.copies.len());
    for copy in &status.copies {
        let state = state_name(copy);
        let connections = copy.connections;
        let name = leftovers::name_before(copy.name.as_ref());
        let _ = writeln!(text, "  {}   {name}{state}, view {}, {connections} connections", copy.volume, copy.view);
    }
    text
}

fn leftovers(copies: &[Judged]) -> String {
    let text = leftovers::for_people(copies);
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
            certificate_files: None,
            drives: Vec::new(),
            unused_mounts: Vec::new(),
            drive_fault: None,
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
