//! `volume set --copies`: gives a volume more or fewer copies, on nodes that the command chooses.

use uuid::Uuid;

use super::members::{self, SpecArgs};
use super::{comparison, copy_watch};
use crate::cli::{CliError, output, site, site_args};
use admin::volume_status::{MemberStatus, ReplicationStatus};
use manager::upkeep::placement::{Neighbours, Openings, complete};
use manager::upkeep::{Condition, Health, Node, Site};
use manager::{Handle, Kind, VolumeOptions};
use model::{NewMember, NodeName};

/// Adds or removes members until the volume has `count`.
pub fn set(volume: &Handle, count: usize, spec: &SpecArgs) -> Result<(), CliError> {
    if matches!(volume.kind(), Ok(Kind::Folder(dir)) if disk_format::is_volume(dir)) {
        return Err(members::refused(
            volume,
            format!("it has none: stop it, and use `sealblk disk replicate --copies {count}`"),
        ));
    }
    let status = copy_watch::status(volume)?;
    let object = spec.object(volume, &status)?;
    let mut access = site_args::open_to_list(spec.options())?;
    let mut reading = access.read()?;
    reading.survey(&access.tls.current(), &[]);
    access.find_stale_views(&mut reading.site)?;
    let id = volume.id()?;
    let plan = reading.judge();
    let Some(health) = plan.health.get(&id) else {
        return Err(members::refused(volume, "it is not a volume of this host's site"));
    };
    if health.copies.len() != health.wanted {
        return Err(members::refused(volume, "one of its copies is being replaced: wait for the end of that"));
    }
    let present: Vec<NewMember> = status.present().filter_map(as_member).collect();

    if count >= present.len() {
        let known = present.len();
        for new in &choose_more(&reading.site, present, id, count)?[known..] {
            members::add_member(volume, object.as_ref(), new)?;
            output::print(&format!("node {} gets a copy, which syncs in the background\n", new.node))?;
        }
    } else {
        let mut staying: Vec<NodeName> = present.iter().map(|member| member.node.clone()).collect();
        let Some(surplus) = choose_surplus(&reading.site, present, health, &status, count) else {
            let reason = format!("fewer than {count} of its copies are in sync and answer: see `sealblk status`");
            return Err(members::refused(volume, reason));
        };
        staying.retain(|node| !surplus.contains(node));
        if surplus.iter().any(|node| health.condition_of(node) == Some(Condition::InSync)) {
            let checked = comparison::check_staying(volume, &staying);
            checked.map_err(|doubt| {
                members::refused(volume, format!("all of them stay, as {doubt}: see `sealblk disk scrub`"))
            })?;
        }
        for node in &surplus {
            members::remove_member(volume, object.as_ref(), node)?;
            output::print(&format!("node {node} gives its copy up\n"))?;
        }
    }
    site::note_single_copy(id, count == 1);
    if count == 1 {
        log::warn!("with one copy, the disk is lost with its node");
    }
    output::print(&format!("copies: {count}\n"))
}

/// The nodes for `count` copies of a volume that has its only copy on the node with the name `own`.
pub fn choose_with(
    own: &[String],
    options: &VolumeOptions,
    volume: Uuid,
    count: usize,
) -> Result<Vec<NewMember>, CliError> {
    let mut access = site_args::open_to_list(options.clone())?;
    let mut reading = access.read()?;
    reading.survey(&access.tls.current(), &[]);
    let mut nodes = reading.site.nodes.iter();
    let Some((name, node)) = nodes.find(|(name, _)| own.iter().any(|own| own == name.as_str())) else {
        return Err(CliError::usage("this host is not a node of the site: see `sealblk node add`, or give --member"));
    };
    choose_more(&reading.site, vec![node.as_member(name)], volume, count)
}

/// Adds nodes of a surveyed site to the `present` members, by zone and free space, until there are `count`.
fn choose_more(site: &Site, present: Vec<NewMember>, volume: Uuid, count: usize) -> Result<Vec<NewMember>, CliError> {
    let mut candidates = Openings::of(site, model::DriveClass::DEFAULT).candidates;
    candidates.retain(|candidate| present.iter().all(|member| member.node != candidate.member.node));
    let chosen = complete(present, candidates, volume, count);
    if chosen.len() < count {
        return Err(CliError::TooFewNodes { fit: chosen.len(), wanted: count });
    }
    Ok(chosen)
}

/// The members to remove, so that `count` stay. `None` unless all that stay are in sync and answer.
fn choose_surplus(
    site: &Site,
    mut staying: Vec<NewMember>,
    health: &Health,
    status: &ReplicationStatus,
    count: usize,
) -> Option<Vec<NodeName>> {
    let is_good = |member: &NewMember| health.condition_of(&member.node) == Some(Condition::InSync);
    let mut surplus = Vec::new();
    while staying.len() > count {
        let rank = |index: &usize| {
            let member = &staying[*index];
            Dispensability {
                is_lacking: !is_good(member),
                is_leaving: site.nodes.get(&member.node).is_some_and(Node::is_leaving),
                is_remote: status.writer.as_deref() != Some(member.node.as_str()),
                neighbours: Neighbours::of(member, &staying),
            }
        };
        let next = (0..staying.len()).max_by_key(rank)?;
        surplus.push(staying.remove(next).node);
    }
    staying.iter().all(is_good).then_some(surplus)
}

/// How well a volume can do without a copy. The fields are in the order of their weight.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Dispensability {
    is_lacking: bool,
    is_leaving: bool,
    /// False on the node that serves the volume.
    is_remote: bool,
    neighbours: Neighbours,
}

fn as_member(status: &MemberStatus) -> Option<NewMember> {
    Some(NewMember { node: status.node.parse().ok()?, address: status.address.clone(), zone: status.zone.clone() })
}
