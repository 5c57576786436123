//! Frees what a parent has kept for clones that are filled or deleted.
//!
//! Nodes have no right to remove a hold. So the controller looks at the volumes with [`HELD_LABEL`], at the deletion of a clone and
//! from time to time.

use std::thread;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tonic::Status;
use uuid::Uuid;

use super::ControllerService;
use crate::request::of_store;
use admin::snapshots::SnapshotEdit;
use manager::in_cluster;
use model::{Parent, Snapshot, View};
use process::alloc::Wiping;
use view_store::holds::{Need, is_held, unneeded};
use view_store::kubernetes::{Found, HELD_LABEL, VolumeName, list_labelled};
use view_store::{KubernetesViews, ViewStore};

impl ControllerService {
    /// Never returns. The thread may wait for the current runtime.
    pub fn look_after_parents(&self) {
        let _wiping = Wiping::start();
        for round in 0_u64.. {
            thread::sleep(ROUND);
            let mut from = String::new();
            loop {
                let listed = Handle::current().block_on(list_labelled(&self.cluster.access, HELD_LABEL, &from));
                let (parents, next) = listed.inspect_err(|error| log::debug!("{error}")).unwrap_or_default();
                parents.iter().for_each(|parent| self.collect_or_warn(parent, round % PRUNING_ROUNDS == 0));
                if next.is_empty() {
                    break;
                }
                from = next;
            }
        }
    }

    /// Lets the parent of a deleted clone go. What fails is done later.
    pub(super) fn release(&self, clone: Uuid, parent: &Parent) {
        let Some(name) = parent.object.as_ref().and_then(|object| object.parse().ok()) else { return };
        if self.views(&name, parent.volume).remove_hold(clone).is_ok() {
            self.collect_or_warn(&name, false);
        }
    }

    fn collect_or_warn(&self, name: &VolumeName, prunes: bool) {
        if let Err(error) = self.collect(name, prunes) {
            log::warn!("volume {name} may keep space that no clone needs: {}", error.message());
        }
    }

    /// If it `prunes`, it removes the holds that do not count. That costs a request for each hold.
    fn collect(&self, name: &VolumeName, prunes: bool) -> Result<(), Status> {
        let object = in_cluster(name, &self.cluster);
        let Some(Found { spec, view: Some(view), .. }) = object.find().map_err(of_store)? else { return Ok(()) };
        let mut views = self.views(name, view.volume);
        let is_deleted = view.is_kept || view.is_deleted();
        if is_deleted && (view.is_deleted() || !is_held(&mut views, &view).map_err(of_store)?) {
            let Some(_turn) = self.pending.try_enter(&name.to_string()) else { return Ok(()) };
            return self.destroy_kept(name, &spec, view);
        }
        if let Some(snapshot) = unneeded(&mut views, &view).map_err(of_store)?.first().filter(|_| !is_deleted) {
            let Some(_turn) = self.pending.try_enter(&name.to_string()) else { return Ok(()) };
            let edit = SnapshotEdit::DeleteHeld(snapshot.name.clone());
            return self.edit_snapshots(name, (&spec, view.clone().sized(spec.size.0)), edit, Instant::now()).map(drop);
        }
        if prunes {
            for hold in views.holds().map_err(of_store)? {
                if views.need(&hold) == Need::Over {
                    views.remove_hold(hold.clone).map_err(of_store)?;
                }
            }
            // The label lets a later round find this parent again.
            let is_plain = |view: View| !view.snapshots.iter().any(Snapshot::is_hidden);
            if views.holds().map_err(of_store)?.is_empty() && views.read().is_ok_and(is_plain) {
                object.unlabel().map_err(of_store)?;
            }
        }
        Ok(())
    }

    pub(super) fn views(&self, name: &VolumeName, id: Uuid) -> KubernetesViews {
        KubernetesViews::new(in_cluster(name, &self.cluster), id)
    }
}

const ROUND: Duration = Duration::from_secs(10);
const PRUNING_ROUNDS: u64 = 30;
