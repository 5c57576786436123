//! `sealblk volume gc`: frees what no clone needs, and says what stays and why.

use clap::Args;
use serde::Serialize;
use uuid::Uuid;

use super::delete::Lineage;
use crate::cli::confirm::confirm;
use crate::cli::disk_args::{DISK_HELP, VolumeArgs, disk_parser};
use crate::cli::{CliError, config_check, output, site_args, usage};
use manager::gc::{self, CloneState, KeptSnapshot, Report};
use manager::{DiskRef, Handle, Kind, ManagerError, wrapped_keys};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct GcArgs {
    #[arg(value_name = "DISK", value_parser = disk_parser(), help = format!("{DISK_HELP} [default: all of this host]"))]
    disk: Option<DiskRef>,
    /// Remove the hold of the clone with this id, which is not found and is gone for good
    #[arg(long, value_name = "CLONE", requires = "disk")]
    drop_hold: Option<Uuid>,
    /// Also remove that hold if a node still has a copy of the clone
    #[arg(long, requires = "drop_hold")]
    give_up: bool,
    /// Delete the snapshots for-pvc-... that the CSI driver has left when it was killed
    #[arg(long, requires = "disk")]
    drop_temporary_snapshots: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    volume: VolumeArgs,
}

const EXAMPLES: &str = "  \
  sealblk volume gc
  sealblk volume gc golden --drop-hold 6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11";

/// What `volume gc --json` prints for one volume.
#[derive(Serialize)]
struct VolumeReport {
    /// The argument that names the volume in a further command.
    disk: String,
    #[serde(flatten)]
    report: Report,
}

pub fn run(args: &GcArgs) -> Result<(), CliError> {
    let mut reports = Vec::new();
    let mut failures = 0;
    match &args.disk {
        Some(disk) => {
            let report = collect(&args.volume.resolve(disk)?, args)?;
            reports.push(VolumeReport { disk: disk.to_string(), report });
        }
        None => {
            let host = gc::volumes_of_host(config_check::CHECKS)?;
            for mistake in host.mistakes {
                log::warn!("{mistake}");
                failures += 1;
            }
            for disk in host.volumes {
                match args.volume.resolve(&disk).and_then(|volume| collect(&volume, args)) {
                    Ok(report) => reports.push(VolumeReport { disk: disk.to_string(), report }),
                    // A deleted folder has gone with its last clone, which came earlier in the list.
                    Err(_) if disk.as_path().is_absolute() && !disk.as_path().exists() => {}
                    Err(error) => {
                        log::warn!("{disk}: {error}");
                        failures += 1;
                    }
                }
            }
        }
    }

    if args.json {
        output::print(&(serde_json::to_string_pretty(&reports).expect("a record of strings and numbers") + "\n"))?;
    } else {
        let text: String = reports.iter().map(VolumeReport::for_people).collect();
        output::show(if text.is_empty() && failures == 0 { "there is nothing to free\n" } else { &text })?;
    }
    if failures > 0 {
        return Err(CliError::NotCollected { volumes: failures });
    }
    Ok(())
}

/// Drops what the user has asked to drop, and then frees what no clone needs.
fn collect(volume: &Handle, args: &GcArgs) -> Result<Report, CliError> {
    let mut catalog = volume.catalog()?;
    if let Some(clone) = args.drop_hold {
        let name = output::printable(&gc::check_lost(&mut *catalog, clone)?);
        if !args.give_up {
            check_has_no_copy(volume, clone)?;
        }
        let question = format!(
            "If the clone {name} still exists in another place or comes back from a backup, it loses all that it has \
             not written. Drop its hold?"
        );
        confirm(args.yes, &question)?;
        gc::drop_hold(&mut *catalog, clone)?;
        if args.give_up {
            log::warn!(
                "the clone's copies stay: recover it and delete it, or delete the directory {clone} on each node's drive"
            );
        }
    }
    let lineage = Lineage::read(volume);
    let mut temporary = Vec::new();
    if args.drop_temporary_snapshots {
        temporary = gc::drop_temporary_snapshots(&mut *catalog)?;
    }
    let mut report = gc::gc(&mut *catalog)?;
    lineage.tell_controller(volume);
    wrapped_keys::remove_of_destroyed_or_warn(volume);
    report.removed_holds.extend(args.drop_hold);
    report.dropped_snapshots.extend(temporary);
    Ok(report)
}

/// Fails if a clone has lost only its view, so that a recovery can bring it back.
fn check_has_no_copy(parent: &Handle, clone: Uuid) -> Result<(), CliError> {
    let Kind::Copies(replicated) = parent.kind()? else { return Ok(()) };
    let site = site_args::survey(replicated.options())?;
    let has_view = site.volumes.iter().any(|volume| volume.view.volume == clone);
    if has_view {
        return Ok(());
    }
    let Some(node) = site.node_with_copy(clone) else { return Ok(()) };
    let is_cluster = replicated.object().is_some();
    let recovery =
        if is_cluster { "site recover".to_owned() } else { format!("disk recover --id {clone} --member {node}") };
    let reason = format!(
        "{node} has a copy of that clone: run `sealblk {recovery}`, and then fill or delete the clone. If it cannot be recovered, add --give-up"
    );
    Err(ManagerError::HoldKept { clone, reason }.into())
}

impl VolumeReport {
    /// The report as a heading and indented lines. It is empty if nothing was done, and no snapshot is held.
    fn for_people(&self) -> String {
        let report = &self.report;
        let mut lines = Vec::new();
        for clone in &report.removed_holds {
            lines.push(format!("removed the hold of clone {clone}"));
        }
        for name in &report.dropped_snapshots {
            lines.push(format!("dropped snapshot {name}"));
        }
        if report.destroyed {
            lines.push("destroyed the volume, which was deleted and which no clone needs".to_owned());
        }
        for snapshot in &report.kept_snapshots {
            lines.extend(self.why_kept(snapshot));
        }
        for clone in &report.waiting_clones {
            lines.push(format!(
                "clone {} waits for a snapshot that a recovery has given up: see `sealblk disk recover {}`",
                clone.name, self.disk
            ));
        }
        lines.extend(report.obstacle.clone());
        if lines.is_empty() {
            return String::new();
        }
        let deleted = if report.deleted { " (deleted)" } else { "" };
        format!("{}{deleted}\n  {}\n", self.disk, lines.join("\n  "))
    }

    fn why_kept(&self, snapshot: &KeptSnapshot) -> Vec<String> {
        let disk = &self.disk;
        let what = format!("{} {}", if snapshot.deleted { "deleted snapshot" } else { "snapshot" }, snapshot.name);
        let mut lines = Vec::new();
        if snapshot.temporary {
            lines.push(format!("{what} was taken to clone a PVC. Unless that PVC is still pending, run"));
            lines.push(format!("  sealblk disk gc {disk} --drop-temporary-snapshots"));
        } else if snapshot.clones.is_empty() {
            lines.push(format!("{what} stays until its VolumeSnapshot is deleted. If it has none, run"));
            lines.push(format!("  sealblk disk delete-snapshot {disk} {}", snapshot.name));
        }
        for clone in &snapshot.clones {
            let stays = format!("{what} stays for clone {}", clone.name);
            match clone.state {
                CloneState::Unfilled => lines.push(format!("{stays}, which is not filled yet")),
                CloneState::Unreadable => lines.push(format!("{stays}, which cannot be read now")),
                CloneState::NotFound => {
                    lines.push(format!("{stays}, which is not found. If that clone is gone for good, run"));
                    lines.push(format!("  sealblk disk gc {disk} --drop-hold {}", clone.volume));
                }
            }
        }
        lines
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// All that `volume gc --json` can print, with a clone in each state.
    pub fn json() -> serde_json::Value {
        let states = [CloneState::Unfilled, CloneState::NotFound, CloneState::Unreadable];
        let clones = states.map(|state| gc::HoldingClone { volume: Uuid::nil(), name: "a".to_owned(), state });
        let kept = KeptSnapshot { name: "a".parse().unwrap(), deleted: true, temporary: true, clones: clones.into() };
        let report = Report {
            waiting_clones: Vec::new(),
            removed_holds: vec![Uuid::nil()],
            dropped_snapshots: vec!["a".parse().unwrap()],
            destroyed: false,
            deleted: true,
            kept_snapshots: vec![kept],
            obstacle: Some("a".to_owned()),
        };
        serde_json::to_value([VolumeReport { disk: "a".to_owned(), report }]).unwrap()
    }
}
