//! Tells this host's site, or the `Volume` of a PVC, how many copies a volume is meant to have. A site that was set up by hand keeps no such records.

use uuid::Uuid;

use super::disk::host::this_host;
use manager::site::hosts::HostSite;
use manager::site::placement::USUAL_COPIES;
use manager::site::wishes::CopyWish;
use manager::{Handle, Kind, ManagerError, Replicated};
use model::DriveClass;
use site_setup::SiteFiles;
use site_setup::record::HostRecord;
use view_store::site::SiteStore;
use view_store::{ClusterVolume, ViewStoreError};

/// Stores a wish. Returns whether the site has it.
pub fn note(volume: Uuid, wish: CopyWish) -> bool {
    change(|store| wish.store(store, volume))
}

/// Stores a person's choice in the `Volume` of a PVC, whose upkeep would otherwise undo the change. Does nothing for any other
/// volume.
pub fn note_in_spec(volume: &Handle, copies: Option<usize>, class: Option<DriveClass>) {
    if let Ok(Kind::Copies(replicated)) = volume.kind() {
        change_spec(replicated, |object| object.ask_for(copies, class));
    }
}

/// Stores that a recovery has left a volume with fewer copies. Returns whether upkeep will add the others.
pub fn note_debt(volume: &Replicated, wish: CopyWish) -> bool {
    if volume.object().is_none() {
        return note(volume.id, wish);
    }
    change_spec(volume, |object| object.ask_for(object.spec()?.copies.or(wish.owed()), None))
}

/// Edits the `Volume` of a PVC. Returns false for any other volume, and after a failure.
fn change_spec(volume: &Replicated, edit: impl FnOnce(&ClusterVolume) -> Result<(), ViewStoreError>) -> bool {
    let Some(object) = volume.object() else { return false };
    let changed = match object.is_of_driver(volume.id) {
        Ok(false) => return false,
        Ok(true) => edit(&object),
        Err(error) => Err(error),
    };
    changed
        .inspect_err(|error| log::warn!("the Volume has not noted which copies it is meant to have: {error}"))
        .is_ok()
}

/// Stores why a new volume has fewer copies than usual: a person has chosen that, or the site lacks hosts.
pub fn note_new(volume: Uuid, copies: usize, is_chosen: bool) {
    if copies < USUAL_COPIES {
        note(volume, if is_chosen { CopyWish::Chosen(copies) } else { CopyWish::Owed(USUAL_COPIES) });
    }
}

/// Gives a clone on the nodes of its parent the copies that the parent is owed.
pub fn inherit_debt(clone: Uuid) {
    change(|store| {
        let views = store.views()?.views;
        let parent = views.iter().find(|view| view.volume == clone).and_then(|view| view.parent());
        let wishes = CopyWish::read_all(store)?;
        match parent.and_then(|parent| wishes.get(&parent.volume)?.owed()) {
            Some(count) => CopyWish::Owed(count).store(store, clone),
            None => Ok(()),
        }
    });
}

/// Reads the wish of a volume.
pub fn of(volume: Uuid) -> Option<CopyWish> {
    let mut wish = None;
    change(|store| {
        wish = CopyWish::read_all(store)?.remove(&volume);
        Ok(())
    });
    wish
}

/// Keeps upkeep from adding copies to a volume whose members a person changes.
pub fn withdraw(volume: Uuid) {
    change(|store| CopyWish::remove(store, volume));
}

fn change(edit: impl FnOnce(&mut dyn SiteStore) -> Result<(), ViewStoreError>) -> bool {
    let host = this_host();
    if HostRecord::member(&SiteFiles::new(&host.root)).is_err() {
        return false;
    }
    let site = host.options.with_defaults().and_then(|options| HostSite::open(&options));
    let changed = site.and_then(|mut site| edit(site.store()).map_err(ManagerError::from));
    changed
        .inspect_err(|error| log::warn!("the site has not noted how many copies the disk is meant to have: {error}"))
        .is_ok()
}
