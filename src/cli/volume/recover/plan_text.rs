//! The plan of a recovery in words.

use std::time::{SystemTime, UNIX_EPOCH};

use jiff::Timestamp;
use uuid::Uuid;

use crate::cli::{CliError, duration, size};
use manager::Views;
use manager::recovery::{Action, CopyFate, CopyRecords, FoundCopy, ParentState, Plan, Unusable, orphans, parent_state};
use model::{NodeName, Parent, Snapshot, SnapshotName, View};
use replication::region::Regions;

/// Says what a plan keeps and what it gives up.
pub fn describe(plan: &Plan, views: &Views) -> Result<String, CliError> {
    let consequences = match &plan.action {
        Action::RestoreView | Action::ChooseSide => describe_restore(plan, views)?,
        Action::Salvage(node) => describe_salvage(plan, node, views)?,
        Action::Recall { .. } => String::new(),
    };
    Ok(format!("volume {}\n{}{consequences}", plan.next.volume, copies(plan)))
}

/// Describes each copy of a plan in one line, with its fate.
pub fn copies(plan: &Plan) -> String {
    let mut text = String::new();
    for copy in &plan.copies {
        let fate = match copy.fate {
            CopyFate::GoesOn => "GOES ON",
            CopyFate::Overwritten => "is resynced",
            CopyFate::Removed => "leaves the volume",
            CopyFate::Abandoned => "is given up",
            CopyFate::Recalled => "is RECALLED",
            CopyFate::SetAside => "is set aside",
            CopyFate::Unchanged => "stays as it is",
        };
        text += &format!("{} => {fate}\n", describe_copy(&copy.found));
    }
    text
}

/// Describes a copy in an indented line without its end.
pub fn describe_copy(copy: &FoundCopy) -> String {
    let mut text = format!("  {:<20} ", copy.node.as_str());
    if let Some(former) = &copy.former {
        text += &format!("former copy on drive {}, ", former.drive);
    }
    let records = match &copy.records {
        Ok(records) => records,
        Err(reason) => return text + &reason.to_string(),
    };
    text += &format!("view {}", records.position.shown.accepted);
    if let Some(writer) = &records.writer {
        text += &format!(", written by {writer}");
    }
    text += &format!(", complete up to {}", complete_until(copy));
    if let Some(written_s) = records.written_s {
        text += &format!(", last write {}", time(written_s));
    }
    text
}

/// The time up to which a copy contains every write.
pub fn complete_until(copy: &FoundCopy) -> String {
    copy.records.as_ref().ok().and_then(|records| records.complete_s).map_or(UNKNOWN_TIME.to_owned(), time)
}

/// The time up to which a salvage keeps every write.
pub fn kept_until(plan: &Plan) -> String {
    plan.copies_with(CopyFate::GoesOn).next().map_or(UNKNOWN_TIME.to_owned(), complete_until)
}

fn describe_restore(plan: &Plan, views: &Views) -> Result<String, CliError> {
    let next = &plan.next;
    let mut text = match &plan.stored {
        Some(stored) => format!("now stored: view {}\n", stored.number),
        None => "now stored: none\n".to_owned(),
    };
    text += &format!("to store: view {}, with these copies in sync: {}\n", next.number, nodes_in_sync(next));
    if plan.action == Action::ChooseSide {
        let mut others = plan.copies.iter().filter(|copy| copy.fate != CopyFate::GoesOn);
        if others.any(|copy| !matches!(copy.found.records, Err(Unusable::Missing))) {
            text += "The copies have diverged. Writes that only the other copies have are LOST. To keep these writes, first \
                     save the directory of such a copy.\n";
        } else {
            text += &format!("Writes after {} are LOST.\n", kept_until(plan));
        }
    }
    text += &describe_lost_snapshots(plan, views)?;
    text += &describe_returning_snapshots(plan);
    if next.size_bytes < plan.before.size_bytes {
        text += &format!("The disk returns to its earlier size of {}.\n", size::rounded(next.size_bytes));
    }
    for FoundCopy { node, .. } in plan.copies_with(CopyFate::Abandoned) {
        text += &format!("The later writes on node {node} are given up. That copy is kept, and is not used.\n");
    }
    if plan
        .copies
        .iter()
        .any(|copy| copy.found.former.is_none() && matches!(copy.found.records, Err(Unusable::Unexamined(_))))
    {
        text += "A node that does not answer may know a later view. If you can, start its replica first. \
                 Otherwise the writes that only that node has are LOST.\n";
    }
    if !next.snapshots.is_empty() {
        text += "If it has clones, it may not know them any more: give this command for each before you delete a \
                 snapshot or the volume. Snapshots that were deleted and stayed for clones are back, as restored-…\n";
    }
    text += &about_origin(views, next)?;
    if plan.stored.as_ref().is_some_and(|stored| stored.is_kept) && !next.is_kept {
        text += &back_for_clones(views, plan.next.volume);
    }
    text +=
        "If the volume is still served, that process may lose it at any time. Stop its virtual machine or pod first.\n";
    Ok(text)
}

fn describe_salvage(plan: &Plan, node: &NodeName, views: &Views) -> Result<String, CliError> {
    let until = kept_until(plan);
    let mut text = format!("The volume will continue from the copy on node {node}. Writes after {until} are LOST.\n");
    // This holds without open regions, too: the copy may have been resynced in part.
    text += "Some of them may have reached this copy, so it can mix old and new data";
    let chosen = plan.copies_with(CopyFate::GoesOn).flat_map(|copy| &copy.records).next();
    if let Some(&CopyRecords { open_regions: open @ 1.., .. }) = chosen {
        let bytes = Regions::of(plan.next.size_bytes.max(1)).region_bytes() * u64::from(open);
        text += &format!("; {} were being written at that time", size::rounded(bytes));
    }
    text += ".\n";
    text += &describe_lost_snapshots(plan, views)?;
    text += &describe_returning_snapshots(plan);
    text += &describe_family(plan, views)?;
    for FoundCopy { node, records, .. } in plan.copies_with(CopyFate::Overwritten) {
        if records.as_ref().is_ok_and(|records| records.position.checkpoint > plan.next.history.checkpoint) {
            text += &format!(
                "The newer copy on node {node} will be OVERWRITTEN. To keep it, answer no, stop its replica, \
                 and run this command again.\n"
            );
        }
    }
    Ok(text + &describe_removed_nodes(&plan.before, &plan.next))
}

/// Lists the snapshots that a plan loses, and the clones that need them.
fn describe_lost_snapshots(plan: &Plan, views: &Views) -> Result<String, CliError> {
    if plan.lost_snapshots.is_empty() {
        return Ok(String::new());
    }
    let orphans = match orphans(views, &plan.next) {
        // The holds may be lost with the view.
        Err(_) if plan.stored.is_none() => Vec::new(),
        orphans => orphans?,
    };
    Ok(lost_snapshots(plan, &orphans))
}

/// Names the snapshots that a plan loses, and the `orphans` that are clones of them. Empty if there are none.
pub fn lost_snapshots(plan: &Plan, orphans: &[String]) -> String {
    let mut text = String::new();
    if !plan.lost_snapshots.is_empty() {
        let lost: Vec<&str> = plan.lost_snapshots.iter().map(|name| name.as_str()).collect();
        text += &format!("These snapshots are LOST, too: {}.\n", lost.join(", "));
    }
    if plan.lost_snapshots.iter().any(is_of_volume_snapshot) {
        text += "Their VolumeSnapshots stay ready, and no longer restore. Each name ends with the UID that this command shows: \
                 kubectl get volumesnapshots -A -o custom-columns=:.metadata.namespace,:.metadata.name,:.metadata.uid\n";
    }
    if !orphans.is_empty() {
        text += &format!("These clones LOSE all that they have not written or filled: {}.\n", orphans.join(", "));
    }
    text
}

/// Names the clones whose snapshot only a given-up copy can still have. Empty if there are none.
pub fn waiting_clones(views: &Views, stored: &View) -> Result<String, CliError> {
    let clones = manager::recovery::waiting_clones(views, stored)?;
    if clones.is_empty() {
        return Ok(String::new());
    }
    let volume = stored.volume;
    Ok(format!(
        "These clones need a snapshot that volume {volume} has lost, and that a given-up copy may still have: {}.\n",
        clones.join(", ")
    ))
}

/// Whether a snapshot has the name that Kubernetes gives to the snapshot of a VolumeSnapshot.
fn is_of_volume_snapshot(name: &SnapshotName) -> bool {
    name.as_str().strip_prefix("snapshot-").is_some_and(|uid| Uuid::try_parse(uid).is_ok())
}

/// Names the snapshots that a plan brings back with an earlier copy. Empty if there are none.
fn describe_returning_snapshots(plan: &Plan) -> String {
    let is_known = |snapshot: &Snapshot| plan.before.snapshots.iter().any(|known| known.is(snapshot));
    let returning = plan.next.committed_snapshots().filter(|snapshot| !is_known(snapshot));
    let names: Vec<&str> = returning.map(|snapshot| snapshot.name.as_str()).collect();
    if names.is_empty() { String::new() } else { format!("These snapshots come back: {}.\n", names.join(", ")) }
}

/// Says what a salvage means for a volume that is a clone, or a deleted parent.
fn describe_family(plan: &Plan, views: &Views) -> Result<String, CliError> {
    let mut text = about_origin(views, &plan.next)?;
    let Some(stored) = &plan.stored else { return Ok(text) };
    if plan.next.origin.is_some() && stored.origin.is_none() {
        text += "The clone needs its origin again: restart its `sealblk serve`.\n";
    }
    if stored.is_kept {
        text += &back_for_clones(views, plan.next.volume);
    }
    Ok(text)
}

/// Names the nodes that a salvage removes from the view `before`.
fn describe_removed_nodes(before: &View, next: &View) -> String {
    let removed = before.present().map(|member| &member.node).filter(|node| next.member_on(node).is_none());
    let (in_sync, silent): (Vec<_>, Vec<_>) = removed.partition(|node| before.is_in_sync(node));
    let list = |nodes: &[&NodeName]| nodes.iter().map(|node| node.as_str()).collect::<Vec<_>>().join(", ");
    let mut text = String::new();
    if !in_sync.is_empty() {
        text += &format!(
            "Removed from the volume, as their copies were in sync: {}. If one of them comes back, it has the lost writes: \
             its copy is kept until `sealblk replica clean --given-up` runs there.\n",
            list(&in_sync)
        );
    }
    if !silent.is_empty() {
        text += &format!(
            "Removed from the volume, as their copies cannot be examined and may be newer: {}. These copies are kept. \
             If you can bring one back, answer no, and then run this command again.\n",
            list(&silent)
        );
    }
    text
}

fn nodes_in_sync(view: &View) -> String {
    let nodes = view.in_sync().map(|member| view.members[usize::from(member.0)].node.as_str());
    nodes.collect::<Vec<_>>().join(", ")
}

/// Formats a time in seconds since 1970, and says how long ago it was.
pub fn time(second: u64) -> String {
    if second == 0 {
        return "its creation".to_owned();
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let ago = duration::rounded(now.saturating_sub(second));
    match Timestamp::from_second(second as i64) {
        Ok(time) => format!("{time} ({ago} ago)"),
        Err(_) => format!("{ago} ago"),
    }
}

/// A remark if the origin of a clone is missing. The recovery goes on, as the clone stores sectors of its own.
pub fn about_origin(views: &Views, view: &View) -> Result<String, CliError> {
    Ok(match parent_state(views, view)? {
        ParentState::NotNeeded | ParentState::Present(_) => String::new(),
        ParentState::WithoutSnapshot(Parent { name, .. }) => format!(
            "Its origin {name} is gone, so what this clone has not written is LOST: see `sealblk disk fill --without-origin`.\n"
        ),
        ParentState::WithoutView(Parent { name, volume, .. }) => {
            format!("It is a clone of {name}: restore the view of volume {volume}, and then this one again.\n")
        }
    })
}

fn back_for_clones(views: &Views, id: Uuid) -> String {
    let volume = views().object().map_or(id.to_string(), |object| format!("kubernetes:{object}"));
    format!(
        "The volume was deleted, and comes back for its clones. If they cannot read it yet, serve it once. Then delete it again: \
         `sealblk volume delete {volume}`.\n"
    )
}

const UNKNOWN_TIME: &str = "an unknown time";
