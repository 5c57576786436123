//! What snapshots need of a `Volume`: an API server that keeps their list, and the notes of the CSI driver.

use k8s_openapi::jiff::Timestamp;
use serde_json::json;

use super::object::{AccessError, Conversation, VolumeObject};
use super::{ClusterVolume, SnapshotRefusal, Status, TRIES_MAX};
use crate::{ViewStoreError, block_on};
use kubernetes::RequestError;
use model::{Checkpoint, Layer, Snapshot, View};

impl ClusterVolume {
    /// See [`ViewStore::check_snapshots`](crate::ViewStore::check_snapshots). The definitions of version 0.1 drop unknown fields of a
    /// view.
    pub(super) fn check_snapshots(&self) -> Result<(), ViewStoreError> {
        for _ in 0..TRIES_MAX {
            let tried = self.run(async {
                let conversation = Conversation::open(&self.access, &self.name).await?;
                let object = conversation.get().await?;
                // A view that cannot be read is refused when it is to be replaced.
                let view = self.parts(&object).ok().and_then(|(spec, view)| Some(view?.sized(spec.size.0)));
                let Some(view) = view.filter(|view| view.snapshots.is_empty()) else { return Ok(Some(true)) };
                let trial = Status::default().next(&with_snapshot(view), object.generation, Timestamp::now());
                match would_keep(&conversation, &object, &trial).await {
                    Err(error) if matches!(error.request(), Some(RequestError::Conflict { .. })) => Ok(None),
                    is_kept => is_kept.map(Some),
                }
            });
            match tried? {
                Some(true) => return Ok(()),
                Some(false) => return Err(ViewStoreError::DropsSnapshots { place: self.place() }),
                None => {}
            }
        }
        Err(self.busy())
    }

    /// Tells the CSI driver's controller why its request was not carried out. Nodes may do this.
    pub fn refuse_snapshot(&self, refusal: &SnapshotRefusal) -> Result<(), ViewStoreError> {
        self.changed(block_on(async {
            Conversation::open(&self.access, &self.name).await?.refuse_snapshot(refusal).await
        }))
    }

    /// Notes that the volume stays only for its snapshots. This needs an administrator's rights.
    pub fn keep_for_snapshots(&self) -> Result<(), ViewStoreError> {
        self.change_spec(|spec, _| Ok((!spec.kept_for_snapshots).then(|| json!({"keptForSnapshots": true}))))
    }
}

/// Whether the API server would store all of the view in this status. It changes nothing.
pub(super) async fn would_keep(
    conversation: &Conversation<'_>,
    object: &VolumeObject,
    status: &Status,
) -> Result<bool, AccessError> {
    Ok(conversation.try_status(object, status).await?.status().is_ok_and(|tried| tried.view == status.view))
}

/// A next view, with every field of a snapshot.
fn with_snapshot(view: View) -> View {
    let (number, name) = (view.number.next(), "trial".parse().expect("a name"));
    let (layer, size_bytes) = (Layer(number.0), view.size_bytes);
    let snapshots = vec![Snapshot { layer, name, taken_s: 1, size_bytes, committed: Some(Checkpoint(1)) }];
    View { number, snapshots, ..view }
}
