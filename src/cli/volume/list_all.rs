//! `sealblk volume list --all`: the replicated volumes of the whole site, with their VMs and the copies that answer now.

use std::collections::HashSet;
use std::path::Path;

use serde::Serialize;
use uuid::Uuid;

use super::machines::Machines;
use crate::cli::site_args::{SiteArgs, check_complete, pvc_name};
use crate::cli::{CliError, output, size, table, wording};
use admin::discovery::SERVED;
use health::survey::upkeep as summary_file;
use manager::site::Site;
use manager::words::counted;
use model::{DiskName, NodeName, Origin, View};
use upkeep::hosts::Judge;
use upkeep::{Condition, CopyCount, CopyHealth, Health, VolumeLabel};

/// One line of the list.
#[derive(Serialize)]
struct Listed<'a> {
    #[serde(skip)]
    label: String,
    /// The cell `VM`.
    #[serde(skip)]
    machine: String,
    volume: Uuid,
    name: Option<&'a DiskName>,
    /// In a cluster, the PVC as `NAMESPACE/NAME`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pvc: Option<String>,
    /// `None` for a view of an old version, which has no size.
    size_bytes: Option<u64>,
    /// True if the volume stays only for its clones.
    deleted: bool,
    #[serde(flatten)]
    count: CopyCount,
    copies: &'a [CopyHealth],
    /// The copies of the parent, for a clone that is not filled yet.
    origin: Option<CopyCount>,
    /// The image that the volume reads until it is filled.
    #[serde(skip_serializing_if = "Option::is_none")]
    needed_image: Option<&'a str>,
    /// The node whose `sealblk serve` has the volume, or had it last. `None` after a command such as an import.
    writer: Option<&'a NodeName>,
    /// What is wrong with the volume. Empty if all is well.
    remarks: String,
    /// The nodes whose copies answer and are in sync.
    #[serde(skip)]
    nodes: Vec<&'a str>,
}

/// Runs `volume list --all`.
pub fn run(site: &SiteArgs, json: bool) -> Result<(), CliError> {
    let mut access = site.open_to_list()?;
    let mut reading = access.read()?;
    reading.survey(&access.tls.current(), &[]);
    access.find_stale_views(&mut reading.site)?;
    let plan = reading.judge_repairs(&overdue());
    let machines = if json { Machines::default() } else { Machines::ask(&mut access, &reading.site)? };
    let mut volumes = Vec::new();
    for volume in &reading.site.volumes {
        if let Some(health) = plan.health.get(&volume.view.volume) {
            let mut listed = Listed::of(&volume.view, health, access.label(&volume.view));
            listed.note_lost_origin(&volume.view, &reading.site);
            listed.machine = machines.cell(&volume.view, &reading.site);
            volumes.push(listed);
        }
    }
    volumes.sort_by(|one, other| one.label.cmp(&other.label));
    if json {
        output::print(&output::json(&volumes))?;
    } else {
        output::print(&output::printable(&for_people(&volumes)))?;
    }
    // A view that cannot be read is not lost, and has its own error.
    if !json && reading.unreadable.is_empty() {
        warn_of_lost_views(&reading.site);
    }
    check_complete(reading)
}

/// Names the volumes that the nodes have and the store lacks, as after a restore of the store from a backup.
fn warn_of_lost_views(site: &Site) {
    for (volume, nodes) in site.without_view() {
        let names: Vec<&str> = nodes.iter().map(|node| node.as_str()).collect();
        log::warn!(
            "volume {volume} has copies on {}, and no list of copies here: see `sealblk disk recover`",
            names.join(", ")
        );
    }
}

/// The volumes of which this host's upkeep has given a copy up.
pub fn overdue() -> HashSet<Uuid> {
    let summary = summary_file::read(Path::new(SERVED)).unwrap_or_default();
    summary.volumes.iter().filter(|volume| volume.awaits_repair()).map(|volume| volume.volume).collect()
}

impl<'a> Listed<'a> {
    fn of(view: &'a View, health: &'a Health, label: VolumeLabel) -> Listed<'a> {
        let pvc = pvc_name(&label, view);
        Listed {
            label: pvc.clone().unwrap_or(label.name),
            machine: String::new(),
            pvc,
            volume: view.volume,
            name: view.name.as_ref(),
            size_bytes: if view.size_bytes == 0 { None } else { Some(view.size_bytes) },
            deleted: view.is_kept,
            count: health.count(),
            copies: &health.copies,
            origin: health.origin,
            needed_image: view.origin.as_deref().and_then(Origin::needed_image),
            writer: view.home_node(),
            remarks: health.remarks(),
            nodes: health.nodes_with(Condition::InSync).map(NodeName::as_str).collect(),
        }
    }

    /// Says so if the snapshot that this clone reads is lost. No copy of the parent counts then.
    fn note_lost_origin(&mut self, view: &View, site: &Site) {
        let Some(parent) = site.lost_origin_of(view) else { return };
        if let Some(count) = &mut self.origin {
            count.in_sync = 0;
        }
        let separator = if self.remarks.is_empty() { "" } else { "; " };
        self.remarks += &format!("{separator}its origin {} is lost", parent.name);
    }
}

fn for_people(volumes: &[Listed<'_>]) -> String {
    let heading = wording::noun().to_uppercase();
    let mut rows =
        vec![[&heading, "SIZE", "VM", "COPIES", "ORIGIN", "IN SYNC ON", "WRITER", "REMARKS"].map(str::to_owned)];
    for listed in volumes {
        rows.push([
            listed.label.clone(),
            size::rounded_or(listed.size_bytes, "?"),
            listed.machine.clone(),
            listed.count.to_string(),
            match (listed.origin, listed.needed_image) {
                (Some(count), _) => count.to_string(),
                (None, Some(image)) => format!("needs {image}"),
                (None, None) => "-".to_owned(),
            },
            if listed.nodes.is_empty() { "-".to_owned() } else { listed.nodes.join(",") },
            listed.writer.map_or("-".to_owned(), NodeName::to_string),
            wording::apply(&listed.remarks),
        ]);
    }
    let incomplete = volumes.iter().filter(|listed| !listed.count.is_complete()).count();
    format!("{}\n{}, {incomplete} incomplete\n", table::format(&rows), counted(volumes.len(), wording::noun()))
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// All that `volume list --all --json` can print, with a copy in each condition.
    pub fn json() -> serde_json::Value {
        let conditions = [
            Condition::InSync,
            Condition::Behind,
            Condition::Missing,
            Condition::Damaged,
            Condition::Away,
            Condition::Lost,
        ];
        let copies = conditions.map(|condition| CopyHealth { node: "a".parse().unwrap(), condition });
        let name = "a".parse().unwrap();
        let count = CopyCount { in_sync: 1, wanted: 1 };
        let listed = Listed {
            label: String::new(),
            machine: String::new(),
            volume: Uuid::nil(),
            name: Some(&name),
            pvc: Some("a/a".to_owned()),
            size_bytes: Some(1),
            deleted: false,
            count,
            copies: &copies,
            origin: Some(count),
            needed_image: Some("a"),
            writer: Some(&copies[0].node),
            remarks: String::new(),
            nodes: Vec::new(),
        };
        serde_json::to_value([listed]).unwrap()
    }
}
