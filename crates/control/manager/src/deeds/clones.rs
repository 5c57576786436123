//! What the deeds of clones say against the holds and views in etcd. A parent frees a snapshot only if both agree.

use uuid::Uuid;

use super::{ParentLayer, Registry};
use crate::catalog::ViewCatalog;
use crate::holds::is_garbage;
use crate::{ManagerError, Views};
use crypto::derive::WriterKey;
use disk_format::holds::Hold;
use model::View;
use replication_io::view_signature::is_signed;
use view_store::{ViewStore, ViewStoreError};

/// Whether a clone's deed still names a parent, and its key has not signed the `view` that says otherwise.
pub(crate) fn is_release_denied(store: &dyn ViewStore, view: &View) -> Result<bool, ViewStoreError> {
    let Some(mut registry) = Registry::of_store(store)? else { return Ok(false) };
    let deed = registry.deed(view.volume, None)?;
    Ok(deed.is_some_and(|deed| deed.statement.parent.is_some() && !is_signed(view, &deed.public)))
}

/// The holds that the clones of a volume have by their deeds, apart from the `stored` ones.
pub(crate) fn lost_holds(views: &Views, volume: Uuid, stored: &[Hold]) -> Result<Vec<Hold>, ManagerError> {
    let store = views();
    let Some(mut registry) = Registry::of_store(&*store)? else { return Ok(Vec::new()) };
    let given_up = registry.statement(volume, None)?.map(|statement| statement.given_up_clones).unwrap_or_default();
    let mut lost = Vec::new();
    for clone in registry.naming_parent(volume)? {
        if given_up.contains(&clone) || stored.iter().any(|hold| hold.clone == clone) {
            continue;
        }
        let Some(deed) = registry.deed(clone, None)? else { continue };
        let Some(ParentLayer { layer, .. }) = deed.statement.parent.filter(|parent| parent.volume == volume) else {
            continue;
        };
        let hold = Hold { clone, layer, place: None };
        let signed = store.view_of_clone(&hold).ok().flatten().filter(|view| is_signed(view, &deed.public));
        let is_over = match signed {
            Some(view) if ParentLayer::of(&view).is_none() => true,
            // A deleted clone releases its parent before it is destroyed.
            Some(view) if view.is_kept => is_garbage(&mut ViewCatalog::for_reading(views_of_clone(views, clone)))?,
            _ => false,
        };
        if !is_over {
            lost.push(hold);
        }
    }
    Ok(lost)
}

/// Signs that a person has given a clone of the volume with this `view` up.
pub(crate) fn give_up_clone(
    store: &dyn ViewStore,
    view: &View,
    signer: &WriterKey,
    clone: Uuid,
) -> Result<(), ViewStoreError> {
    let Some(mut registry) = Registry::of_store(store)? else { return Ok(()) };
    registry.amend(view, signer, |statement| _ = statement.given_up_clones.insert(clone))
}

fn views_of_clone(parent: &Views, clone: Uuid) -> Views {
    let parent = parent.clone();
    std::sync::Arc::new(move || parent().relative(clone, None).expect("etcd has a key for each id"))
}
