//! The metrics of upkeep: the copies that each volume of the site really has, served or not, and the site's nodes.

use std::fmt;
use std::iter::once;

use prometheus_client::registry::Unit;

use super::DiskName;
use super::family::{Families, Labels, Value};
use admin::integrity::Integrity;
use model::{DriveReport, DriveState};
use upkeep::{Condition, NodeSummary, Summary, VolumeSummary};

/// Writes the families of upkeep.
pub(super) fn encode(summary: &Summary, families: &mut Families<'_>) -> fmt::Result {
    let single = |value| once((Labels::new(), Value::Gauge(value)));
    let help = "When upkeep last asked the nodes, since 1970";
    families.gauge("upkeep_round_timestamp", help, Some(Unit::Seconds), single(summary.time_s))?;
    let help = "Whether so many nodes are silent that no copy is replaced";
    families.gauge("upkeep_halted", help, None, single(summary.is_halted.into()))?;
    encode_nodes(&summary.nodes, families)?;
    encode_drives(&summary.nodes, families)?;
    encode_volumes(&summary.volumes, families)?;
    encode_damage(&summary.volumes, families)
}

fn encode_nodes(nodes: &[NodeSummary], families: &mut Families<'_>) -> fmt::Result {
    let each = |value: fn(&NodeSummary) -> usize| {
        nodes.iter().map(move |node| (vec![("node", node.name.to_string())], Value::Gauge(value(node) as u64)))
    };
    let answers = each(|node| node.answers.into());
    families.gauge("upkeep_node_answers", "Whether the node's replica answers", None, answers)?;
    let expected = each(|node| node.is_expected.into());
    let help = "Whether the node should answer, as it is neither drained nor removed";
    families.gauge("upkeep_node_expected", help, None, expected)?;
    let faults = each(|node| node.has_drive_fault.into());
    families.gauge("upkeep_node_drive_fault", "Whether the node's drive is missing, fails or hangs", None, faults)?;
    families.gauge(
        "upkeep_node_copies",
        "Volumes that should have a copy on the node",
        None,
        each(|node| node.copies),
    )?;
    let waiting = each(|node| node.drain_waits_for);
    families.gauge("upkeep_node_drain_waits", "Volumes for which a drain of the node waits", None, waiting)
}

/// Writes the drives that are not removed. The id tells a drive that is away from its successor.
fn encode_drives(nodes: &[NodeSummary], families: &mut Families<'_>) -> fmt::Result {
    let mut drives = Vec::new();
    for node in nodes {
        for drive in node.drives.iter().filter(|drive| drive.state != DriveState::Removed) {
            let labels = vec![
                ("node", node.name.to_string()),
                ("drive", drive.name.to_string()),
                ("class", drive.name.class().to_string()),
                ("id", drive.id.0.to_string()),
            ];
            drives.push((labels, drive));
        }
    }
    let each = |value: fn(&DriveReport) -> Option<u64>| {
        drives.iter().filter_map(move |(labels, drive)| Some((labels.clone(), Value::Gauge(value(drive)?))))
    };
    let faults = each(|drive| Some(drive.fault.is_some().into()));
    families.gauge("upkeep_drive_fault", "Whether a drive is not mounted, fails or hangs", None, faults)?;
    families.gauge("upkeep_drive_copies", "Copies on a drive", None, each(|drive| Some(drive.copies as u64)))?;
    let sizes = each(|drive| drive.fault.is_none().then_some(drive.total_bytes));
    families.gauge("upkeep_drive_size", "Size of a sound drive", Some(Unit::Bytes), sizes)?;
    let free = each(|drive| drive.fault.is_none().then_some(drive.free_bytes));
    families.gauge("upkeep_drive_free", "Free space of a sound drive", Some(Unit::Bytes), free)
}

fn encode_volumes(volumes: &[VolumeSummary], families: &mut Families<'_>) -> fmt::Result {
    let each = |value: fn(&VolumeSummary) -> Option<u64>| {
        volumes.iter().filter_map(move |volume| Some((labels(volume), Value::Gauge(value(volume)?))))
    };
    let in_sync = each(|volume| Some(volume.count.in_sync as u64));
    families.gauge("upkeep_copies_in_sync", "Copies that are in sync and answer", None, in_sync)?;
    let wanted = each(|volume| Some(volume.count.wanted as u64));
    families.gauge("upkeep_copies_wanted", "Copies that the volume is meant to have", None, wanted)?;
    let origin = each(|volume| Some(volume.origin?.in_sync as u64));
    families.gauge("upkeep_origin_copies_in_sync", "Copies in sync of an unfilled clone's origin", None, origin)?;
    let wrong = each(|volume| Some(volume.wrong_bytes).filter(|bytes| *bytes > 0));
    families.gauge(
        "upkeep_unrepaired",
        "What a scrub has found wrong, and could not repair",
        Some(Unit::Bytes),
        wrong,
    )?;

    let mut outlooks = Vec::new();
    let mut copies = Vec::new();
    for volume in volumes {
        let Some(outlook) = &volume.outlook else { continue };
        outlooks.push(([labels(volume), vec![("outlook", outlook.clone())]].concat(), Value::Gauge(1)));
        for copy in &volume.copies {
            let of_copy = vec![("node", copy.node.to_string()), ("condition", name_of(copy.condition).to_owned())];
            copies.push(([labels(volume), of_copy].concat(), Value::Gauge(1)));
        }
    }
    families.gauge(
        "upkeep_outlook",
        "What upkeep does about a volume that needs repair",
        None,
        outlooks.into_iter(),
    )?;
    families.gauge("upkeep_copy", "The condition of each copy of a volume with an outlook", None, copies.into_iter())
}

/// Writes series only for the volumes and copies that have had damage.
fn encode_damage(volumes: &[VolumeSummary], families: &mut Families<'_>) -> fmt::Result {
    let each = |value: fn(&Integrity) -> Option<u64>| {
        volumes.iter().filter_map(move |volume| Some((labels(volume), Value::Gauge(value(&volume.integrity)?))))
    };
    let lost = each(|integrity| Some(integrity.lost_blocks).filter(|blocks| *blocks > 0));
    families.gauge("upkeep_lost_blocks", "Blocks of 4 KiB that no copy can read", None, lost)?;
    let first = each(|integrity| integrity.lost.iter().map(|place| place.offset).min());
    let help = "The place of the first lost block in the disk";
    families.gauge("upkeep_first_lost_block", help, Some(Unit::Bytes), first)?;

    let mut healed = Vec::new();
    for volume in volumes {
        for copy in volume.integrity.copies.iter().filter(|copy| copy.healed_blocks > 0) {
            let of_copy = vec![("node", copy.node.clone())];
            healed.push(([labels(volume), of_copy].concat(), Value::Gauge(copy.healed_blocks)));
        }
    }
    families.gauge("upkeep_copy_healed_blocks", "Blocks of 4 KiB that were healed on a copy", None, healed.into_iter())
}

fn labels(volume: &VolumeSummary) -> Labels {
    let pvc = volume.label.pvc.clone().map(|pvc| (pvc.namespace, pvc.name));
    DiskName { volume: volume.volume.to_string(), name: volume.label.name.clone(), pvc }.labels()
}

fn name_of(condition: Condition) -> &'static str {
    match condition {
        Condition::InSync => "in-sync",
        Condition::Behind => "behind",
        Condition::Missing => "missing",
        Condition::Damaged => "damaged",
        Condition::Away => "away",
        Condition::Lost => "lost",
    }
}
