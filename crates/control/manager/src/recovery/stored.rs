//! Reads and stores the view of a volume that is being recovered, and keeps the volume's parent and clones in step.

use std::sync::{Arc, Weak};
use std::time::Instant;

use uuid::Uuid;

use super::findings::{ANSWER_TIME, Findings};
use super::plan::{Action, Plan};
use crate::catalog::{Catalog, Need, ViewCatalog};
use crate::copies::origin::views_of;
use crate::deeds::{KeyedViews, Registry, is_deletion_denied};
use crate::holds::{is_garbage, status_of};
use crate::site::Site;
use crate::{ManagerError, Replicated, Views, VolumeOptions, wrapped_keys};
use crypto::derive::{WriterKey, key_check};
use disk_format::Superblock;
use disk_format::holds::Hold;
use model::{DiskName, Member, Parent, View};
use replication_io::growth_check::{self, GrowthObstacle};
use replication_io::measure::Measuring;
use replication_io::transport;
use tls::Configs;
use view_store::{Swap, ViewStore, ViewStoreError};
use volume::snapshot::unfilled;

/// The state of the parent that a recovered view names.
pub enum ParentState<'a> {
    /// The volume needs no parent.
    NotNeeded,
    /// The parent has the snapshot.
    Present(&'a Parent),
    /// The parent no longer has the snapshot.
    WithoutSnapshot(&'a Parent),
    /// The parent's view is lost, too.
    WithoutView(&'a Parent),
}

/// Looks for the snapshot that a volume with this view reads.
pub fn parent_state<'a>(views: &Views, view: &'a View) -> Result<ParentState<'a>, ManagerError> {
    let parent = unfilled(view.origin.as_deref()).and_then(|origin| origin.parent());
    let Some(parent) = parent else { return Ok(ParentState::NotNeeded) };
    if view.is_kept {
        return Ok(ParentState::NotNeeded);
    }
    let parent_view = match views_of(&*views(), parent).and_then(|theirs| theirs().read()) {
        Err(ViewStoreError::NotFound { .. }) => return Ok(ParentState::WithoutView(parent)),
        read => read?,
    };
    if parent_view.snapshots.iter().any(|snapshot| parent.is(snapshot)) {
        Ok(ParentState::Present(parent))
    } else {
        Ok(ParentState::WithoutSnapshot(parent))
    }
}

/// Replaces the `stored` view, which is `None` if it is lost, by the recovered one.
pub(super) fn store(views: &Views, stored: Option<&View>, next: &View) -> Result<(), ManagerError> {
    rejoin_parent(views, next)?;
    if stored.is_none() && may_be_forged(&mut *views(), next.volume)? {
        views().discard()?;
    }
    let mut store = views();
    let Some(stored) = stored else { return Ok(store.create(next)?) };
    match store.swap(stored.number, next)? {
        Swap::Stored => Ok(()),
        Swap::Conflict(view) => Err(ManagerError::ViewReplaced { volume: next.volume, number: view.number }),
    }
}

/// Whether a site has a view of the volume that is damaged, that the volume's key has not signed, or whose deletion the deed denies.
fn may_be_forged(store: &mut dyn ViewStore, volume: Uuid) -> Result<bool, ManagerError> {
    let Some(mut registry) = Registry::of_store(store)? else { return Ok(false) };
    match store.read() {
        Ok(view) if (view.is_kept || view.is_deleted()) && is_deletion_denied(store)? => Ok(true),
        Ok(view) => Ok(registry.witnesses(volume)?.is_some_and(|witnesses| !witnesses.have_signed(&view))),
        Err(error) => Ok(matches!(error, ViewStoreError::Damaged { .. })),
    }
}

/// The store that signs the plan of a recovery, if this host has the volume's key. Otherwise the copies have to confirm that plan.
pub fn signing_views(options: &VolumeOptions, volume: Uuid, views: Views) -> Views {
    if views().site().is_none() {
        return views;
    }
    let key = wrapped_keys::load(options, volume).ok().flatten().or_else(|| options.load_key(None).ok().flatten());
    let Some(signer) = key.and_then(|key| WriterKey::derive(&key, volume).ok()) else { return views };
    let keyed = KeyedViews::of_recovery(views, signer);
    Arc::new(move || keyed.store())
}

/// Fails if a `Volume` is to get the view of copies that its key does not open. A key that cannot be loaded proves nothing.
pub fn check_key_of_object(volume: &Replicated, findings: &Findings, configs: &Configs) -> Result<(), ManagerError> {
    let Some(object) = volume.object() else { return Ok(()) };
    let Some(found) = object.find()? else { return Ok(()) };
    let Ok(Some(key)) = volume.options().key_of_spec(&object.name, &found.spec, None) else { return Ok(()) };
    for answer in findings.answers.iter().filter(|answer| answer.result.is_ok()) {
        let Some(node) = findings.site.nodes.get(&answer.node) else { continue };
        let described =
            transport::describe(&node.address, &answer.node, configs, volume.id, Instant::now() + ANSWER_TIME);
        let Some(superblock) = described.ok().and_then(|content| Superblock::parse(&content).ok()) else { continue };
        if superblock.key_check != Some(key_check(&key, volume.id)) {
            let what =
                format!("its key does not open volume {}. `sealblk site recover` pairs them by their keys", volume.id);
            return Err(ManagerError::Spec { volume: object.name, what });
        }
    }
    Ok(())
}

/// Makes a recovered clone known to its parent again. The clone's hold may have been lost with the views.
pub fn rejoin_parent(views: &Views, view: &View) -> Result<(), ManagerError> {
    let ParentState::Present(parent) = parent_state(views, view)? else { return Ok(()) };
    let store = views();
    let hold = Hold { clone: view.volume, layer: parent.layer, place: store.object() };
    let mut catalog = ViewCatalog::for_reading(views_of(&*store, parent)?);
    if !catalog.holds()?.contains(&hold) {
        catalog.add_hold(&hold)?;
    }
    Ok(())
}

/// The names of the clones that need a snapshot which the view `next` lacks.
pub fn orphans(views: &Views, next: &View) -> Result<Vec<String>, ManagerError> {
    let mut catalog = ViewCatalog::for_reading(views.clone());
    let mut names = Vec::new();
    for hold in catalog.holds()? {
        if next.snapshots.iter().any(|snapshot| snapshot.layer == hold.layer) {
            continue;
        }
        let need = catalog.need(&hold);
        if need != Need::Over {
            names.push(status_of(&hold, &need).name);
        }
    }
    Ok(names)
}

/// The names of the clones whose snapshot only a given-up copy can still have.
pub fn waiting_clones(views: &Views, stored: &View) -> Result<Vec<String>, ManagerError> {
    if stored.may_get_snapshots_back() { orphans(views, stored) } else { Ok(Vec::new()) }
}

/// Fails if the plan goes on from a copy that has missed a growth, and cannot make up for it.
pub fn check_size_of_copy(plan: &Plan, findings: &Findings, configs: &Arc<Configs>) -> Result<(), ManagerError> {
    if !matches!(plan.action, Action::Salvage(_) | Action::ChooseSide) {
        return Ok(());
    }
    let View { volume, size_bytes, .. } = plan.next;
    for member in plan.next.present().filter(|member| plan.next.is_in_sync(&member.node)) {
        let Some(copy) = findings.copy_on(&member.node) else { continue };
        if copy.view.size_bytes >= size_bytes {
            continue;
        }
        let address = findings.site.nodes.get(&member.node).map_or(&member.address, |node| &node.address).clone();
        let alone = View { members: vec![Member { address, ..member.clone() }], ..View::clone(&copy.view) };
        let measuring =
            Measuring { volume, node: &member.node, dir: None, open: Weak::new(), configs, timeout: ANSWER_TIME };
        match growth_check::check(&measuring, &alone, size_bytes) {
            Ok(()) | Err(GrowthObstacle::Silent { .. }) => {}
            Err(obstacle) => return Err(ManagerError::MissedGrowth { size_bytes, obstacle }),
        }
    }
    Ok(())
}

/// Reads the view that a recovery starts from. Returns `None` if the view is lost. A deletion that the volume's deed denies
/// counts as the loss of the view.
pub(super) fn view_to_recover(views: &Views) -> Result<Option<View>, ManagerError> {
    let mut store = views();
    match store.load() {
        Ok(view) => Ok(Some(view)),
        Err(ViewStoreError::Deleted { .. } | ViewStoreError::Kept { .. }) if is_deletion_denied(&mut *store)? => {
            Ok(None)
        }
        Err(ViewStoreError::NotFound { .. }) => Ok(None),
        // No command moves a key of a site's etcd away.
        Err(ViewStoreError::Damaged { .. }) if Registry::of_store(&*store)?.is_some() => Ok(None),
        Err(ViewStoreError::Deleted { .. } | ViewStoreError::Kept { .. }) => Ok(Some(store.read()?)),
        Err(error) => Err(error.into()),
    }
}

/// Fails for a deleted volume, unless clones need it, or the surveyed `site` has a copy of which the deletion has not known.
pub(super) fn check_may_return(views: &Views, stored: &View, site: &Site) -> Result<(), ManagerError> {
    let volume = stored.volume;
    if site.nodes_contradicting(stored).next().is_some() {
        return Ok(());
    }
    if stored.is_deleted() {
        return Err(ViewStoreError::Deleted { volume }.into());
    }
    if stored.is_kept && is_garbage(&mut ViewCatalog::for_reading(views.clone()))? {
        return Err(ViewStoreError::Kept { volume }.into());
    }
    Ok(())
}

/// Gives a volume that has lost its copies another name, so that a restore can have its name. Returns the new name.
///
/// The view stays otherwise, as a node may yet return with a copy.
pub fn give_name_up(views: &Views, stored: &View, name: &DiskName) -> Result<DiskName, ManagerError> {
    let lost = lost_name(stored, name);
    let next = View { number: stored.number.next(), name: Some(lost.clone()), ..stored.clone() };
    store(views, Some(stored), &next)?;
    Ok(lost)
}

/// Whether a volume has [given its name up](give_name_up).
pub fn has_given_name_up(view: &View) -> bool {
    view.name.as_ref().is_some_and(|name| is_lost_name(view.volume, name))
}

/// Whether a volume gets such a name when it [gives its own up](give_name_up).
pub(crate) fn is_lost_name(volume: Uuid, name: &DiskName) -> bool {
    name.as_str().ends_with(&lost_suffix(volume))
}

/// The name that a volume gets when it gives `name` up.
pub fn lost_name(view: &View, name: &DiskName) -> DiskName {
    let stem: String = name.as_str().chars().take(LOST_STEM_CHARACTERS_MAX).collect();
    (stem + &lost_suffix(view.volume)).parse().expect("a short name with more letters and digits")
}

fn lost_suffix(volume: Uuid) -> String {
    format!("-lost-{:08x}", volume.as_fields().0)
}

const LOST_STEM_CHARACTERS_MAX: usize = 48;
