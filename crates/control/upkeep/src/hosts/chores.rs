//! The work that a host does now and then, beside the tasks of a plan: it keeps the wrapped keys complete, and frees
//! what no clone needs.

use super::work::Workshop;
use crate::{Condition, Plan};
use manager::catalog::{Key, ViewCatalog};
use manager::collect::{Asking, collect};
use manager::site::Site;
use manager::site::hosts::label;
use manager::{ManagerError, wrapped_keys};
use model::View;

/// Does all chores once. Returns a sentence for each chore that has failed.
pub(super) fn run(workshop: &Workshop, site: &Site, plan: &Plan) -> Vec<String> {
    let mut failures = Vec::new();
    for volume in &site.volumes {
        let view = &*volume.view;
        let Some(health) = plan.health.get(&view.volume) else { continue };
        if let Err(error) = workshop.keys.store_wrapped(view.volume) {
            failures.push(format!("cannot store the wrapped key of volume {}: {error}", label(view)));
        }
        // All hosts may have the wrapped key, and one of them is enough.
        let first_source = health.nodes_with(Condition::InSync).next();
        let is_first = first_source.is_some_and(|node| workshop.names.contains(node));
        if is_kept_for_clones(view)
            && (is_first || workshop.keys.has_disk_for(view.volume))
            && let Err(error) = free_unneeded(workshop, view)
        {
            failures.push(format!("cannot free what no clone needs of volume {}: {error}", label(view)));
        }
    }
    if let Err(error) = wrapped_keys::remove_of_destroyed(&workshop.options) {
        failures.push(format!("cannot remove the wrapped keys of deleted volumes: {error}"));
    }
    failures
}

/// Whether the volume, or one of its snapshots, is deleted and stays for clones.
fn is_kept_for_clones(view: &View) -> bool {
    view.is_kept || view.snapshots.iter().any(|snapshot| snapshot.is_hidden())
}

/// Does for one volume what `sealblk volume gc` does.
fn free_unneeded(workshop: &Workshop, view: &View) -> Result<(), ManagerError> {
    let Some(key) = workshop.keys.load(view.volume)? else { return Ok(()) };
    let mut catalog = ViewCatalog::new(workshop.views(view.volume), workshop.host.clone(), Key::Owned(key));
    if !collect(&mut catalog, Asking::AsNeeded)?.done.is_empty() {
        log::info!("volume {}: freed what no clone needs", label(view));
    }
    Ok(())
}
