//! What snapshots need of a `Volume`: an API server that keeps their list, and the notes of the CSI driver.

use k8s_openapi::jiff::Timestamp;
use serde_json::json;

use super::object::{AccessError, Conversation, VolumeObject};
use super::{ClusterVolume, SnapshotRefusal, Status, TRIES_MAX};
use crate::ViewStoreError;
use model::{Checkpoint, Layer, Snapshot, View};

impl ClusterVolume {
    /// Checks that the API server would keep the snapshots of a view. The definition of a `Volume` from version 0.1
    /// drops them.
    pub(super) fn check_snapshots(&self) -> Result<(), ViewStoreError> {
        for _ in 0..TRIES_MAX {
            match self.send(async |conversation| self.would_keep_snapshot(&conversation).await) {
                Ok(Err(error)) if error.is_conflict() => {}
                Ok(Ok(false)) => return Err(ViewStoreError::DropsSnapshots { place: self.place() }),
                outcome => return self.unchanged(outcome).map(drop),
            }
        }
        Err(self.busy())
    }

    /// Tries, in a dry run, to store the present view with a snapshot.
    async fn would_keep_snapshot(&self, conversation: &Conversation<'_>) -> Result<bool, AccessError> {
        let object = conversation.get().await?;
        // A view that cannot be read is refused later, when it is to be replaced.
        let Ok((spec, Some(view))) = self.parts(&object) else { return Ok(true) };
        if !view.snapshots.is_empty() {
            return Ok(true);
        }
        let trial = with_snapshot(view.sized(spec.size.0));
        let status = Status::default().next(&trial, object.generation, Timestamp::now());
        would_keep(conversation, &object, &status).await
    }

    /// Tells the CSI driver's controller why its order was not carried out. Nodes may do this.
    pub fn refuse_snapshot(&self, refusal: &SnapshotRefusal) -> Result<(), ViewStoreError> {
        self.changed(self.send(async |conversation| conversation.refuse_snapshot(refusal).await))
    }

    /// Notes that the volume stays only for its snapshots. This needs an administrator's rights.
    pub fn keep_for_snapshots(&self) -> Result<(), ViewStoreError> {
        self.change_spec(|spec, _| {
            if spec.kept_for_snapshots {
                return Ok(None);
            }
            Ok(Some(json!({"keptForSnapshots": true})))
        })
    }
}

/// Whether the API server would store all of the view in this status. The request is a dry run.
pub(super) async fn would_keep(
    conversation: &Conversation<'_>,
    object: &VolumeObject,
    status: &Status,
) -> Result<bool, AccessError> {
    let tried = conversation.try_status(object, status).await?;
    Ok(tried.status().is_ok_and(|tried| tried.view == status.view))
}

/// The view that follows `view`, with a snapshot in which every field is set.
fn with_snapshot(view: View) -> View {
    let number = view.number.next();
    let snapshot = Snapshot {
        layer: Layer(number.0),
        name: "trial".parse().expect("a name"),
        taken_s: 1,
        size_bytes: view.size_bytes,
        committed: Some(Checkpoint(1)),
    };
    View { number, snapshots: vec![snapshot], ..view }
}
