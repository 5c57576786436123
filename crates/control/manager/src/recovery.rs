//! Reads and stores the view of a volume that is being recovered, and keeps the volume's parent and clones in step.

use crate::catalog::{Catalog, Need, ViewCatalog};
use crate::copies::origin::views_of;
use crate::holds::{is_garbage, status_of};
use crate::site::{Node, Site, Standing};
use crate::{ManagerError, Views};
use disk_format::holds::Hold;
use model::{Kinship, NodeName, Parent, View};
use replication::message::Examination;
use replication_io::recovery::RecoveryError;
use tls::Configs;
use view_store::{Swap, ViewStoreError};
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
pub fn store(views: &Views, stored: Option<&View>, next: &View) -> Result<(), ManagerError> {
    rejoin_parent(views, next)?;
    let mut store = views();
    let Some(stored) = stored else { return Ok(store.create(next)?) };
    match store.swap(stored.number, next)? {
        Swap::Stored => Ok(()),
        Swap::Conflict(view) => Err(ManagerError::ViewReplaced { volume: next.volume, number: view.number }),
    }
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

/// Reads the view that a recovery starts from. Returns `None` if the view is lost. A deleted volume is refused, unless
/// clones need it.
pub fn view_to_recover(views: &Views) -> Result<Option<View>, ManagerError> {
    let mut store = views();
    match store.load() {
        Ok(view) => Ok(Some(view)),
        Err(ViewStoreError::NotFound { .. }) => Ok(None),
        Err(ViewStoreError::Kept { .. }) if !is_garbage(&mut ViewCatalog::for_reading(views.clone()))? => {
            Ok(Some(store.read()?))
        }
        Err(error) => Err(error.into()),
    }
}

/// Asks the members of a view for all their copies.
pub fn survey(view: &View, configs: &Configs) -> Site {
    let mut site = Site::default();
    for member in view.present() {
        site.nodes.insert(member.node.clone(), Node::new(member.address.clone(), None, Standing::Unlisted));
    }
    site.survey(configs);
    site
}

/// Fails if a member of `view` says that a writer uses its copy.
pub fn check_unused(view: &View, configs: &Configs) -> Result<(), RecoveryError> {
    let site = survey(view, configs);
    match site.nodes.keys().find(|node| site.listed(node, view.volume).is_some_and(|copy| copy.is_in_use)) {
        Some(node) => Err(RecoveryError::InUse { node: node.clone() }),
        None => Ok(()),
    }
}

/// Stores that the copy on `node` has diverged. No writer and no repair then touches a copy until a person has chosen one.
pub fn store_divergence(views: &Views, stored: &View, node: &NodeName) -> Result<(), ManagerError> {
    let mut next = View { number: stored.number.next(), ..stored.clone() };
    next.history.evidence.diverged = Some(node.clone());
    store(views, Some(stored), &next)
}

/// Fails if a member of `view` keeps a former copy that is newer than the `chosen` one, from which a salvage would continue.
/// The chosen copy may be the almost empty one that a node was making anew. `site` is surveyed.
pub fn check_no_newer_former(site: &Site, view: &View, chosen: &Examination) -> Result<(), RecoveryError> {
    for member in view.present() {
        let Some(inventory) = site.nodes.get(&member.node).and_then(|node| node.inventory()) else { continue };
        let former = inventory.former.iter().filter(|copy| copy.volume == view.volume);
        let mut positions = former.filter_map(|copy| copy.position);
        if positions
            .any(|former| former.checkpoint > chosen.checkpoint && view.history.kinship(former.shown) == Kinship::Same)
        {
            return Err(RecoveryError::FormerIsNewer { node: member.node.clone() });
        }
    }
    Ok(())
}
