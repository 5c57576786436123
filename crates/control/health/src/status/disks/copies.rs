//! Proves that as many copies of a volume as wanted are in sync, on sound drives, and apart from each other.

use super::SiteDisk;
use crate::problem::Problem;
use crate::problem::remedies::{ADD_HOSTS, clean_up, further_node, recall_in_cluster, uncordon};
use crate::proof::Proof;
use manager::recovery::has_given_name_up;
use manager::site::Standing;
use manager::site::placement::{USUAL_COPIES, is_same_host};
use manager::site::wishes::CopyWish;
use model::{FailureMode, NewMember, NodeName, Placement, Spread};
use upkeep::{Condition, CopyCount, CountObstacle, Health, Outlook, disputed_leftovers, unproven_leftovers};

pub fn prove(disk: SiteDisk<'_>) -> Proof {
    let SiteDisk { site, view, health, .. } = disk;
    let count = health.count();
    let remarks = Health { wrong_bytes: 0, ..health.clone() }.remarks();
    let mut proof = if count.is_complete() && (remarks.is_empty() || is_only_moving(disk)) {
        let nodes: Vec<&str> = health.nodes_with(Condition::InSync).map(NodeName::as_str).collect();
        Proof::proven(format!("{} of {} are in sync, on {}", count.in_sync, count.wanted, nodes.join(", ")))
    } else {
        let degraded = if count.is_complete() { "" } else { "degraded, with " };
        let cordon = cordoned_node_in_the_way(disk).map(|node| format!("; {node} is cordoned")).unwrap_or_default();
        let state = format!("{degraded}{count} copies in sync: {remarks}{cordon}");
        Problem::Degraded { state, remedy: remedy(disk) }.into()
    };
    for node in health.nodes_with(Condition::InSync) {
        if site.listed(node, view.volume).is_some_and(|copy| copy.lacks_files) {
            proof.add(Problem::CopyLacksFiles { disk: disk.argument(), node: node.clone() });
        }
        match site.drive_of(node, view.volume) {
            Some(drive) if drive.is_rotting => proof.add(Proof::failed(format!("its drive on {node} keeps rotting"))),
            Some(_) => {}
            None => proof.add(Problem::EarlierRelease.of(format!("node {node}"))),
        }
    }
    proof.and(judge_spread(disk)).and(judge_writer(disk)).and(old_copies(disk))
}

/// Judges a volume of a site of hosts that has fewer copies than usual.
pub(super) fn judge_number(disk: SiteDisk<'_>, wish: Option<CopyWish>) -> Option<Problem> {
    let present = disk.health.wanted;
    let nodes = disk.site.open_nodes();
    let possible = nodes.min(USUAL_COPIES);
    let name = disk.argument();
    match wish {
        Some(CopyWish::Owed(owed) | CopyWish::OwedAsChosen(owed)) if present < owed.min(nodes) => {
            Some(Problem::CopiesOwed { disk: name, present, wanted: owed.min(nodes) })
        }
        Some(CopyWish::Chosen(chosen) | CopyWish::OwedAsChosen(chosen)) if present >= chosen => None,
        _ if disk.view.is_kept || disk.view.is_draft() => None,
        _ if present == 1 && possible > 1 => {
            Some(Problem::OneCopy { remedy: format!("sealblk disk set {name} --copies {possible}") })
        }
        _ if present == 1 => Some(Problem::OneCopy { remedy: ADD_HOSTS.to_owned() }),
        _ if present < possible => Some(Problem::TwoCopies { disk: name }),
        _ => None,
    }
}

fn remedy(disk: SiteDisk<'_>) -> String {
    let name = disk.argument();
    match &disk.health.outlook {
        Some(Outlook::StaleView) if disk.is_cluster() => {
            format!("sealblk site recover    # and if this problem stays: sealblk disk recover {name}")
        }
        Some(Outlook::Diverged(_) | Outlook::StaleView) => format!("sealblk disk recover {name}"),
        Some(Outlook::FormerAhead(node)) if let Some(object) = disk.object => {
            format!("{}    # on {node}; stop the pod first", recall_in_cluster(disk.view.volume, object))
        }
        Some(Outlook::FormerAhead(node)) => {
            format!("sealblk disk recover {}    # on {node}; stop the disk first", disk.view.volume)
        }
        Some(Outlook::NoConsent(node)) => format!(
            "sealblk node drain {node}    # on a host with the disk's key. If nobody has asked for a drain: sealblk node add {node} {}",
            disk.site.nodes[node].address
        ),
        Some(Outlook::DriveWaits(..)) => "sealblk drive list".to_owned(),
        Some(Outlook::NoSource) => format!("sealblk disk recover {name}    # shows what is left, and asks"),
        _ if let Some(node) = cordoned_node_in_the_way(disk) => uncordon(node),
        Some(Outlook::CountUnmet(CountObstacle::NoNode(_))) if disk.health.wanted < USUAL_COPIES => {
            further_node(disk.is_cluster())
        }
        Some(Outlook::CountUnmet(CountObstacle::Damage)) => {
            let present = disk.health.wanted;
            format!(
                "sealblk disk scrub {name} --repair    # if blocks stay lost, restore a backup, or `disk set --copies {present}`"
            )
        }
        Some(Outlook::CountUnmet(_)) => {
            let present = disk.health.wanted;
            format!("sealblk disk set {name} --copies {present}    # only if you want to keep the present number")
        }
        Some(Outlook::NoNode) if !disk.is_cluster() && disk.health.count().is_complete() => {
            "sealblk node list    # a node that is to go needs a successor; or lower `disk set --copies`".to_owned()
        }
        Some(Outlook::NoNode) if would_write_if_soft(disk) => {
            let further = further_node(disk.is_cluster());
            format!("{further}    # or let writes go on: sealblk disk set {name} --failure-mode soft")
        }
        Some(Outlook::NoNode) => further_node(disk.is_cluster()),
        Some(Outlook::Halted) => {
            "sealblk node list    # bring the silent nodes back, or remove and replace those that are lost".to_owned()
        }
        _ => "sealblk disk list --all    # shows how far the repair is".to_owned(),
    }
}

/// Whether a volume has too few copies for writes, and enough for the failure mode `soft`.
fn would_write_if_soft(disk: SiteDisk<'_>) -> bool {
    let CopyCount { in_sync, wanted } = disk.health.count();
    in_sync < disk.view.in_sync_min() && in_sync >= FailureMode::Soft.in_sync_min(wanted)
}

/// A cordoned node that could take the copy for which a volume finds no node.
fn cordoned_node_in_the_way<'a>(disk: SiteDisk<'a>) -> Option<&'a NodeName> {
    let needs_node =
        matches!(disk.health.outlook, Some(Outlook::NoNode | Outlook::CountUnmet(CountObstacle::NoNode(_))));
    cordoned_node_without_copy(disk).filter(|_| needs_node)
}

/// A cordoned node on which a volume has no copy in sync.
pub fn cordoned_node_without_copy<'a>(disk: SiteDisk<'a>) -> Option<&'a NodeName> {
    let SiteDisk { site, view, .. } = disk;
    let cordoned = site.nodes.iter().filter(|(_, node)| node.is_cordoned());
    cordoned.map(|(name, _)| name).find(|name| !view.is_in_sync(name))
}

/// Whether a command, a rebalance or a drain is moving a copy without any trouble.
fn is_only_moving(disk: SiteDisk<'_>) -> bool {
    let SiteDisk { site, view, health, .. } = disk;
    let is_drained = view.present().any(|member| site.nodes[&member.node].standing == Standing::Leaving);
    let mut drives = view.present().filter_map(|member| site.drive_of(&member.node, view.volume));
    let leaves_drive = drives.any(|drive| drive.state.is_leaving() || drive.name.class() != view.class());
    let is_ordered =
        site.moves.iter().any(|wish| wish.volume == view.volume) || view.replacements().any(|pair| pair.is_planned);
    let is_moved = is_drained || leaves_drive || is_ordered;
    let is_under_way = matches!(health.outlook, None | Some(Outlook::Due | Outlook::Repairing | Outlook::Queued));
    let has_trouble = !health.causes.is_empty() || !health.rotting.is_empty();
    is_moved && is_under_way && !has_trouble && health.origin.is_none_or(CopyCount::is_complete)
}

/// Finds copies that share a host or a zone, if the site has a node elsewhere. The nodes may have other zones than the view says.
fn judge_spread(disk: SiteDisk<'_>) -> Option<Problem> {
    let SiteDisk { site, view, health, .. } = disk;
    let copies = site.members_of(view);
    let free =
        site.nodes.iter().filter(|(name, node)| node.standing == Standing::Open && view.member_on(name).is_none());
    let free: Vec<NewMember> = free.map(|(name, node)| node.as_member(name)).collect();
    let together = |place, from: &NewMember, to: &NewMember| Problem::CopiesTogether {
        place,
        disk: disk.argument(),
        from: from.node.clone(),
        to: to.node.clone(),
    };
    for (index, one) in copies.iter().enumerate() {
        if let Some(other) = copies[index + 1..].iter().find(|other| is_same_host(&one.address, &other.address))
            && let Some(to) = free.iter().find(|node| !is_same_host(&node.address, &one.address))
        {
            return Some(together(format!("{} and {} are one host", one.node, other.node), other, to));
        }
    }
    let places = copies.iter().map(|copy| Placement { node: copy.node.as_str(), zone: copy.zone.as_ref() });
    let Spread::OneZone(zone) = Spread::of(places) else { return None };
    let to = free.iter().find(|node| node.zone.as_ref().is_some_and(|other| *other != zone))?;
    let from = copies.iter().rfind(|copy| Some(&copy.node) != view.home_node())?;
    (health.wanted > 1 && health.is_whole()).then(|| together(format!("all are in the zone {zone}"), from, to))
}

/// Finds a process that has outlived a recovery. The view does not name that writer, so any claim takes the volume from its guest.
fn judge_writer(disk: SiteDisk<'_>) -> Option<Problem> {
    let SiteDisk { site, view, health, .. } = disk;
    let is_used_unaware = |node: &NodeName| {
        let Some(copy) = site.listed(node, view.volume).filter(|copy| copy.is_in_use) else { return false };
        copy.position.is_some_and(|position| position.shown.accepted < view.history.recovered)
    };
    let has_outlived = view.writer.is_none() && health.nodes_with(Condition::InSync).any(is_used_unaware);
    has_outlived.then_some(Problem::WriterOutdated)
}

/// The copies that may have other data than those in sync.
fn old_copies(disk: SiteDisk<'_>) -> Vec<Problem> {
    let SiteDisk { site, view, health, .. } = disk;
    let disputed: Vec<&NodeName> = disputed_leftovers(site, view).collect();
    let mut problems: Vec<Problem> = disputed
        .iter()
        .map(|&node| Problem::DisputedCopy { node: node.clone(), remedy: clean_up(node, disk.object) })
        .collect();
    for node in unproven_leftovers(site, view, health).into_iter().filter(|node| !disputed.contains(node)) {
        problems.push(Problem::OldCopy { node: node.clone(), remedy: clean_up(node, disk.object) });
    }
    // Those problems advise a deletion, and an old copy may be all that is left of the volume, or of a clone's origin.
    if !problems.is_empty() && (disk.has_no_copy() || has_lost_origin_of_clone(disk)) {
        problems.clear();
    }
    for node in view.history.evidence.disputed().iter().filter(|node| view.member_on(node).is_some()) {
        problems.push(Problem::CopyAhead { node: node.clone() });
    }
    if has_given_name_up(view) {
        problems.push(Problem::ReturnedVolume { volume: view.volume });
    }
    problems
}

/// Whether a clone needs a snapshot that the volume has lost.
fn has_lost_origin_of_clone(disk: SiteDisk<'_>) -> bool {
    let mut lost = disk.site.volumes.iter().filter_map(|clone| disk.site.lost_origin_of(&clone.view));
    lost.any(|origin| origin.volume == disk.view.volume)
}
