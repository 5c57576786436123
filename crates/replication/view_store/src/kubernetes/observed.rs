//! What the CSI driver's controller has seen of a volume's copies, which the view alone cannot tell.
//!
//! The view of an idle volume does not change when a node is lost. So the controller stores what the nodes have answered
//! in the status, and the summary for people counts only the copies that answer. A whole volume has no such record.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::status::Status;
use super::{BackupNote, ClusterVolume, Spec, Verdict, VolumeName};
use crate::{RecordDamage, ViewStoreError};
use kubernetes::RequestError;
use model::{NodeName, View, ViewNumber};

/// The field `observed` of a `Volume`'s status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Observed {
    /// The members that do not answer, or have no usable copy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub absent: Vec<NodeName>,
    /// The copies of an unfilled clone's origin, as `2/3`, if some are lacking.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
    /// What upkeep does about the volume, in one word.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub upkeep: Option<String>,
    /// What is wrong, for people. Empty from a change of the members until the controller has looked again.
    pub message: String,
}

impl Observed {
    /// What still holds when the view changes from `before` to `after`.
    pub(super) fn following(&self, before: &View, after: &View) -> Observed {
        let states = |view: &View| -> Vec<(NodeName, bool)> {
            view.present().map(|member| (member.node.clone(), view.is_in_sync(&member.node))).collect()
        };
        if states(before) == states(after) {
            return self.clone();
        }
        let has_returned = |node: &NodeName| after.is_in_sync(node) && !before.is_in_sync(node);
        let mut absent = self.absent.clone();
        absent.retain(|node| after.member_on(node).is_some() && !has_returned(node));
        Observed { absent, message: String::new(), ..self.clone() }
    }

    /// Whether no copy of the origin answers.
    pub(super) fn is_origin_absent(&self) -> bool {
        self.origin.as_ref().is_some_and(|count| count.starts_with("0/"))
    }
}

/// A `Volume` with a view, as a watch of all volumes has shown it.
#[derive(Clone, Debug)]
pub struct WatchedVolume {
    pub name: VolumeName,
    pub spec: Spec,
    pub view: Arc<View>,
    pub observed: Option<Observed>,
    pub verdicts: Vec<Verdict>,
    pub backup: Option<BackupNote>,
    /// See [`VolumeName::is_of_driver`].
    pub is_of_driver: bool,
}

impl WatchedVolume {
    /// Parses the fields `spec` and `status` of the object with this name and UID. `None` if the object has no view yet,
    /// or cannot be read.
    pub fn parse(
        name: VolumeName,
        uid: &str,
        annotations: &BTreeMap<String, String>,
        fields: &Value,
    ) -> Option<WatchedVolume> {
        let spec = Spec::deserialize(&fields["spec"]).ok()?;
        let status = Status::deserialize(&fields["status"]).ok()?;
        let view = status.checked_view().ok()??.sized(spec.size.0);
        let is_of_driver = name.is_of_driver(uid, view.volume);
        let verdicts = status.conditions.iter().filter_map(Verdict::of).collect();
        let backup = BackupNote::among(annotations);
        Some(WatchedVolume {
            name,
            spec,
            view: Arc::new(view),
            observed: status.observed,
            verdicts,
            backup,
            is_of_driver,
        })
    }
}

impl ClusterVolume {
    /// Stores what was observed and proven of the view with this number, and updates the summary. The view stays as it is.
    ///
    /// Returns false, and stores nothing, if the object has changed since.
    pub fn observe(
        &self,
        number: ViewNumber,
        observed: Option<Observed>,
        verdicts: &[Verdict],
    ) -> Result<bool, ViewStoreError> {
        let object = self.get()?;
        let status = object.status().map_err(|what| self.damaged(RecordDamage::Field { what }))?;
        let Some(view) = self.view_of(&status)? else { return Ok(false) };
        if view.number != number {
            return Ok(false);
        }
        let now = Timestamp::now();
        let before = Status { observed, ..status };
        let plain = before.next(&view, object.generation, now);
        let mut judged = plain.clone();
        judged.conditions.extend(verdicts.iter().map(|verdict| verdict.condition(&before, object.generation, now)));
        let outcome = self.send(async |conversation| match conversation.replace_summary(&object, &judged).await {
            // The definition of a `Volume` up to 0.9.0 has no room for the verdicts beside `Snapshots` or `Origin`.
            Err(error) if matches!(error.request(), Some(RequestError::Refused { .. })) => {
                conversation.replace_summary(&object, &plain).await
            }
            replaced => replaced,
        });
        match outcome {
            Ok(Err(error)) if error.is_conflict() => Ok(false),
            outcome => self.changed(outcome).map(|()| true),
        }
    }
}
