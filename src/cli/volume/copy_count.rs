//! `volume set --copies`: gives a volume more or fewer copies, on nodes that the command chooses.

use uuid::Uuid;

use super::members::{self, SpecArgs};
use super::{comparison, copy_watch};
use crate::cli::{CliError, copy_wishes, output, site_args};
use admin::volume_status::MemberStatus;
use manager::site::wishes::CopyWish;
use manager::{Handle, Kind, VolumeOptions};
use model::{DriveClass, NewMember, NodeName};
use upkeep::hosts::Judge;
use upkeep::{Condition, choose_more, choose_surplus};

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
    let Some((view, health)) = reading.view_of(id).zip(plan.health.get(&id)) else {
        return Err(members::refused(volume, "it is not a volume of this host's site"));
    };
    if health.copies.len() != health.wanted {
        return Err(members::refused(volume, "one of its copies is being replaced: wait for the end of that"));
    }
    let present: Vec<NewMember> = status.present().filter_map(as_member).collect();

    if count >= present.len() {
        let known = present.len();
        let chosen = choose_more(&reading.site, present, id, view.class(), count);
        let chosen = enough(chosen, count)?;
        copy_wishes::withdraw(id);
        for new in &chosen[known..] {
            // Upkeep may have added a copy that the volume was owed.
            if copy_watch::status(volume)?.present().count() >= count {
                break;
            }
            members::add_member(volume, object.as_ref(), new)?;
            // Otherwise upkeep would remove this copy again if the next one fails.
            copy_wishes::note_in_spec(volume, Some(count), None);
            output::print(&format!("node {} gets a copy, which syncs in the background\n", new.node))?;
        }
    } else {
        let mut staying: Vec<NodeName> = present.iter().map(|member| member.node.clone()).collect();
        let Some(surplus) = choose_surplus(&reading.site, view, health, count) else {
            let reason = format!("fewer than {count} of its copies are in sync and answer: see `sealblk status`");
            return Err(members::refused(volume, reason));
        };
        staying.retain(|node| !surplus.contains(node));
        if surplus.iter().any(|node| health.condition_of(node) == Some(Condition::InSync)) {
            let checked = comparison::check_staying(volume, &staying, comparison::OnDamage::Repair);
            checked.map_err(|doubt| {
                members::refused(volume, format!("all of them stay, as {doubt}: see `sealblk disk scrub`"))
            })?;
        }
        for node in &surplus {
            members::remove_member(volume, object.as_ref(), node)?;
            output::print(&format!("node {node} gives its copy up\n"))?;
        }
    }
    copy_wishes::note(id, CopyWish::Chosen(count));
    copy_wishes::note_in_spec(volume, Some(count), None);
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
    class: &DriveClass,
    count: usize,
) -> Result<Vec<NewMember>, CliError> {
    let mut access = site_args::open_to_list(options.clone())?;
    let mut reading = access.read()?;
    reading.survey(&access.tls.current(), &[]);
    let mut nodes = reading.site.nodes.iter();
    let Some((name, node)) = nodes.find(|(name, _)| own.iter().any(|own| own == name.as_str())) else {
        return Err(CliError::usage("this host is not a node of the site: see `sealblk node add`, or give --member"));
    };
    let chosen = choose_more(&reading.site, vec![node.as_member(name)], volume, class, count);
    enough(chosen, count)
}

/// Fails if fewer than `count` nodes were found.
fn enough(chosen: Vec<NewMember>, count: usize) -> Result<Vec<NewMember>, CliError> {
    if chosen.len() < count {
        return Err(CliError::TooFewNodes { fit: chosen.len(), wanted: count });
    }
    Ok(chosen)
}

fn as_member(status: &MemberStatus) -> Option<NewMember> {
    Some(NewMember { node: status.node.parse().ok()?, address: status.address.clone(), zone: status.zone.clone() })
}
