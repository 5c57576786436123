//! Stores the view of each volume: one place outside of all copies, which changes by compare-and-swap.
//!
//! A process that wants to become the writer, or to change which copies are in sync, reads the [`View`], makes the next
//! one, and asks the store to replace the view that it has read. If several processes do so at the same time, one
//! succeeds, and the others get the view that is current now. So no view number is ever given twice. Every guarantee of
//! replication depends on that.
//!
//! | module | views are kept in |
//! | --- | --- |
//! | [`mod@file`] | a folder, for volumes whose processes all run on one machine |
//! | [`mod@etcd`] | etcd, each under its own key |
//! | [`mod@kubernetes`] | a Kubernetes cluster, each in the status of a custom resource |
//!
//! The last two need the feature `cluster`. Without it, the modules in the folder `without_cluster` take their place,
//! and refuse every request.
//!
//! [`record`] is a view as the content of a file or an etcd key. Beside a view are the [holds](ViewStore::holds) of its
//! clones. [`site`] lists the views of a folder or an etcd, and keeps the records of nodes and keys there. A
//! [`dump`] has all of that at one time.
//!
//! A store can be unreachable, and it can fail in the middle of a change. The errors say whether nothing has changed
//! ([`ViewStoreError::Unavailable`]), or the change may have happened ([`ViewStoreError::Unknown`]).

pub mod dump;
mod error;
#[cfg_attr(not(feature = "cluster"), path = "without_cluster/etcd.rs")]
pub mod etcd;
pub mod file;
#[cfg(any(test, feature = "testing"))]
#[path = "../../../../fuzz/harness/view_store.rs"]
pub mod fuzz;
#[cfg_attr(not(feature = "cluster"), path = "without_cluster/kubernetes.rs")]
pub mod kubernetes;
pub mod membership;
pub mod record;
pub mod site;
mod spec;

use std::path::Path;

use uuid::Uuid;

pub use error::{RecordDamage, ViewStoreError};
pub use file::FileViews;
pub use kubernetes::ClusterVolume;
#[cfg(feature = "cluster")]
pub use {etcd::EtcdViews, kubernetes::KubernetesViews};

use disk_format::holds::Hold;
use model::{NodeName, View, ViewNumber};

/// Stores the view of one volume.
pub trait ViewStore: Send {
    /// Stores the first view of the volume.
    ///
    /// # Errors
    ///
    /// [`ViewStoreError::Exists`] if there is a view already, and otherwise as those of [`swap`](Self::swap).
    fn create(&mut self, first: &View) -> Result<(), ViewStoreError>;

    /// Reads the current view, which is durable: no crash brings back an earlier one. The view of a deleted volume
    /// [says so](View::is_deleted).
    ///
    /// # Errors
    ///
    /// [`ViewStoreError::NotFound`], [`ViewStoreError::NoFolder`], [`ViewStoreError::Damaged`] and
    /// [`ViewStoreError::Unavailable`].
    fn read(&mut self) -> Result<View, ViewStoreError>;

    /// Reads the current view of a volume that is to be used, so not of a deleted one.
    ///
    /// # Errors
    ///
    /// [`ViewStoreError::Deleted`], [`ViewStoreError::Kept`], and those of [`read`](Self::read).
    fn load(&mut self) -> Result<View, ViewStoreError> {
        let view = self.read()?;
        check_usable(&view)?;
        Ok(view)
    }

    /// Reads the current view as a swap would, so that it waits or fails while no swap could begin.
    ///
    /// # Errors
    ///
    /// Those of [`read`](Self::read).
    fn read_before_swap(&mut self) -> Result<View, ViewStoreError> {
        self.read()
    }

    /// Replaces the view numbered `current` by `next`, durably, if it is still the current one.
    ///
    /// # Errors
    ///
    /// After [`ViewStoreError::Unknown`], `next` may have been stored, and only a load can tell. After all others it
    /// has not: those of [`read`](Self::read), and [`ViewStoreError::NotNext`], [`ViewStoreError::OtherVolume`] and
    /// [`ViewStoreError::Impossible`], after which it never can be.
    fn swap(&mut self, current: ViewNumber, next: &View) -> Result<Swap, ViewStoreError>;

    /// Returns the store of another volume in the same place. In a cluster, `object` names that volume's object.
    ///
    /// # Errors
    ///
    /// [`ViewStoreError::NotFound`] if no object can have that name.
    fn relative(&self, volume: Uuid, object: Option<&str>) -> Result<Box<dyn ViewStore>, ViewStoreError>;

    /// In a cluster, the name of the object.
    fn object(&self) -> Option<String> {
        None
    }

    /// The holds of the volume's clones. Each that was added before is among them.
    ///
    /// # Errors
    ///
    /// [`ViewStoreError::Unavailable`], also if one is damaged.
    fn holds(&mut self) -> Result<Vec<Hold>, ViewStoreError>;

    /// Stores a hold durably.
    ///
    /// # Errors
    ///
    /// It may be stored or not.
    fn add_hold(&mut self, hold: &Hold) -> Result<(), ViewStoreError>;

    /// Removes the hold of a clone, if it has one. False if this process has no right to, as on a node of a cluster.
    ///
    /// # Errors
    ///
    /// It may still be there.
    fn remove_hold(&mut self, clone: Uuid) -> Result<bool, ViewStoreError>;

    /// Reads the view of the clone that has a hold. Returns `None` if the store has no such view.
    fn view_of_clone(&self, hold: &Hold) -> Result<Option<View>, ViewStoreError> {
        match self.relative(hold.clone, hold.place.as_deref())?.read() {
            Ok(view) => Ok(Some(view)),
            Err(ViewStoreError::NotFound { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether a member's node is known not to exist any more, so that nothing has to wait for it.
    fn is_gone(&mut self, _node: &NodeName) -> bool {
        false
    }

    /// The other records of the site, in a store that every node can change.
    fn site(&self) -> Option<Box<dyn site::SiteStore>> {
        None
    }

    /// Removes a view that a node without the key has stored, in a store that has a [site](Self::site).
    fn discard(&mut self) -> Result<(), ViewStoreError> {
        Ok(())
    }

    /// Stores the present view again with its signature, unless a later one has followed, in a store that has a [site](Self::site).
    fn add_signature(&mut self, _signed: &View) -> Result<(), ViewStoreError> {
        Ok(())
    }

    /// The folder of this host's replica, whose dump remembers the records of the [site](Self::site).
    fn replica_root(&self) -> Option<&Path> {
        None
    }

    /// The check of new members, for a store in which not only administrators can change views.
    fn member_check(&self) -> Option<MemberCheck> {
        None
    }

    /// Checks that the store would keep the snapshots of a view, before a guest has to wait for one.
    ///
    /// # Errors
    ///
    /// [`ViewStoreError::DropsSnapshots`], and those of [`read`](Self::read).
    fn check_snapshots(&mut self) -> Result<(), ViewStoreError> {
        Ok(())
    }

    /// Whether the store keeps [`View::name`]. A cluster does not: there a volume has the name of its object.
    fn keeps_names(&self) -> bool {
        true
    }
}

/// Fails with [`ViewStoreError::NotInSpec`] for a node that may not become a member of a volume without encryption.
pub type MemberCheck = Box<dyn Fn(&NodeName) -> Result<(), ViewStoreError> + Send + Sync>;

/// The result of a [`ViewStore::swap`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "a result that is matched at once, after a request to the store")]
pub enum Swap {
    /// The new view is the current one.
    Stored,
    /// Nothing has changed, because this view is the current one.
    Conflict(View),
}

/// Runs a conversation with a store on this thread.
#[cfg(feature = "cluster")]
fn block_on<T>(conversation: impl Future<Output = T>) -> std::io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(conversation);
    // Does not wait for a name server that has not answered.
    runtime.shutdown_background();
    Ok(result)
}

/// Checks that a volume was not deleted.
fn check_usable(view: &View) -> Result<(), ViewStoreError> {
    if view.is_deleted() {
        return Err(ViewStoreError::Deleted { volume: view.volume });
    }
    if view.is_kept {
        return Err(ViewStoreError::Kept { volume: view.volume });
    }
    Ok(())
}

/// Checks that `next` may follow the view numbered `current` of a volume.
fn check_next(volume: Uuid, current: ViewNumber, next: &View) -> Result<(), ViewStoreError> {
    check_storable(volume, next)?;
    // A writer takes the next number. A recovery skips numbers that some copies may know already.
    if current < next.number { Ok(()) } else { Err(ViewStoreError::NotNext { volume, current, next: next.number }) }
}

/// Checks that this is a possible view of a volume.
fn check_storable(volume: Uuid, view: &View) -> Result<(), ViewStoreError> {
    if view.volume != volume {
        Err(ViewStoreError::OtherVolume { expected: volume, found: view.volume })
    } else if view.check_stored().is_err() {
        Err(ViewStoreError::Impossible { volume, number: view.number })
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{FailureMode, Incarnation, Member, MemberState};

    /// View 1 of a volume with two copies.
    pub(super) fn first_view(volume: Uuid) -> View {
        let member = |name: &str, state| Member {
            node: name.parse().unwrap(),
            address: format!("{name}.example:7000"),
            zone: None,
            state,
        };
        View {
            volume,
            name: None,
            number: ViewNumber(1),
            history: Default::default(),
            writer: None,
            members: vec![
                member("node-1", MemberState::InSync(Incarnation(Uuid::from_bytes([1; 16])))),
                member("node-2", MemberState::Behind),
            ],
            failure_mode: FailureMode::Soft,
            size_bytes: 1 << 30,
            lease_ms: 5000,
            snapshots: Vec::new(),
            origin: None,
            is_kept: false,
            signature: Default::default(),
            upkeep: Default::default(),
        }
    }

    #[test]
    fn only_a_later_view_of_the_same_volume_may_follow() {
        let volume = Uuid::from_bytes([7; 16]);
        let good = View { number: ViewNumber(5), ..first_view(volume) };
        check_next(volume, ViewNumber(4), &good).unwrap();

        check_next(volume, ViewNumber(2), &good).unwrap();
        for current in [5, 6, u64::MAX] {
            let error = check_next(volume, ViewNumber(current), &good).unwrap_err();
            assert!(matches!(error, ViewStoreError::NotNext { .. }), "{error}");
        }
        let error = check_next(Uuid::nil(), ViewNumber(4), &good).unwrap_err();
        assert!(matches!(error, ViewStoreError::OtherVolume { .. }), "{error}");
    }

    #[test]
    fn impossible_views_are_refused() {
        let volume = Uuid::from_bytes([7; 16]);
        let edits: [fn(&mut View); 6] = [
            |view| view.number = ViewNumber(0),
            |view| view.number = ViewNumber(1 << 63),
            |view| view.members.clear(),
            |view| view.members = vec![view.members[0].clone(); 2],
            |view| view.members[1].address.clear(),
            |view| view.members[1].address = "a".repeat(301),
        ];
        for edit in edits {
            let mut view = first_view(volume);
            check_storable(volume, &view).unwrap();
            edit(&mut view);
            let error = check_storable(volume, &view).unwrap_err();
            assert!(matches!(error, ViewStoreError::Impossible { .. }), "{error}");
        }
    }
}
