//! The work that a host does now and then, beside the tasks of a plan: it keeps the wrapped keys and deeds complete, and frees
//! what no clone needs.

use super::work::Workshop;
use crate::{Condition, Plan};
use crypto::derive::WriterKey;
use manager::catalog::{Key, ViewCatalog};
use manager::collect::{Asking, collect};
use manager::deeds::Registry;
use manager::site::Site;
use manager::site::hosts::label;
use manager::wrapped_keys::WrappedKeys;
use manager::{ManagerError, wrapped_keys};
use model::View;

/// Does all chores once. Returns a sentence for each chore that has failed.
pub(super) fn run(workshop: &Workshop, site: &Site, plan: &Plan) -> Vec<String> {
    let mut failures = Vec::new();
    if let Err(error) = sign_deeds(workshop, site) {
        failures.push(format!("cannot sign the names and keys of the volumes: {error}"));
    }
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

/// Brings the deeds of the volumes up to date, as far as this host has their keys.
fn sign_deeds(workshop: &Workshop, site: &Site) -> Result<(), ManagerError> {
    let Some(mut registry) = Registry::of_host(&workshop.options)? else { return Ok(()) };
    let configs = workshop.host.tls.current();
    for volume in &site.volumes {
        let id = volume.view.volume;
        if volume.view.is_deleted() && site.nodes.keys().all(|node| site.listed(node, id).is_none()) {
            continue;
        }
        // The status names a key that cannot be read.
        let Ok(Some(key)) = workshop.keys.load(id) else { continue };
        let disk = workshop.keys.disk(id).map(|disk| disk.name.as_str());
        // A command may have renamed or deleted the volume since the round began.
        let mut store = workshop.views(id)();
        let view = store.read()?;
        let signer = WriterKey::derive(&key, id)?;
        registry.give_first_deed(&view, &signer, site, &configs)?;
        if volume.view.is_deleted() {
            continue;
        }
        registry.confirm(&view, &signer, disk)?;
        registry.adopt_settings(&view, &signer)?;
        registry.note_view(&mut *store, &view, &signer, &configs)?;
    }
    match WrappedKeys::open(&workshop.options) {
        Ok(Some(mut keys)) => keys.sign_records(),
        Ok(None) | Err(_) => Ok(()),
    }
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
