//! What the CSI driver's controller has seen of a volume's copies, which the view alone cannot tell.
//!
//! The view of an idle volume does not change when a node is lost. So the controller stores what the nodes have answered
//! in the status, and the summary for people counts only the copies that answer. A whole volume has no such record.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use uuid::Uuid;

use super::status::Status;
use super::{BackupNote, ClusterVolume, Marks, Spec, Verdict, VolumeName};
use crate::{RecordDamage, ViewStoreError};
use disk_format::holds::Hold;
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
    /// True if the spec has changed since the conditions were written, so that `kubectl wait` does not believe them.
    pub has_old_conditions: bool,
    pub backup: Option<BackupNote>,
    pub marks: Marks,
    pub holds: Vec<Hold>,
    /// See [`VolumeName::is_of_driver`].
    pub is_of_driver: bool,
}

/// A `Volume` without a readable view, as a watch of all volumes has shown it.
#[derive(Clone, Debug)]
pub struct Viewless {
    pub name: VolumeName,
    /// The object's UID, which the driver takes for the volume's id.
    pub uid: Option<Uuid>,
    /// Why the object cannot be read. `None` if it only has no view.
    pub damage: Option<String>,
    /// True if the status still has the summary of a view.
    pub has_had_view: bool,
    pub has_verdicts: bool,
}

impl WatchedVolume {
    /// Parses the fields `spec` and `status` of the object with this name, UID and generation.
    pub fn parse(
        name: VolumeName,
        uid: &str,
        generation: Option<i64>,
        annotations: &BTreeMap<String, String>,
        fields: &Value,
    ) -> Result<WatchedVolume, Viewless> {
        let unread = |error: serde_json::Error| Viewless::of(&name, uid, &Status::default(), Some(error.to_string()));
        let spec = Spec::deserialize(&fields["spec"]).map_err(unread)?;
        let status = Option::<Status>::deserialize(&fields["status"]).map_err(unread)?.unwrap_or_default();
        let view = match status.checked_view() {
            Ok(Some(view)) => view.sized(spec.size.0),
            Ok(None) => return Err(Viewless::of(&name, uid, &status, None)),
            Err(damage) => return Err(Viewless::of(&name, uid, &status, Some(damage.to_string()))),
        };
        let is_of_driver = name.is_of_driver(uid, view.volume);
        let verdicts = status.conditions.iter().filter_map(Verdict::of).collect();
        let backup = BackupNote::among(annotations);
        Ok(WatchedVolume {
            name,
            spec,
            view: Arc::new(view),
            has_old_conditions: status.observed_generation < generation,
            observed: status.observed,
            verdicts,
            backup,
            marks: Marks::among(annotations),
            holds: super::holds::among(annotations),
            is_of_driver,
        })
    }
}

impl Viewless {
    fn of(name: &VolumeName, uid: &str, status: &Status, damage: Option<String>) -> Viewless {
        let has_verdicts = status.conditions.iter().any(|condition| Verdict::of(condition).is_some());
        Viewless {
            name: name.clone(),
            uid: uid.parse().ok(),
            damage,
            has_had_view: status.in_sync.is_some(),
            has_verdicts,
        }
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

    /// Removes the verdicts, unless the object has another view than that with this `number` by now. All else stays as it is.
    pub fn withdraw_verdicts(&self, number: Option<ViewNumber>) -> Result<(), ViewStoreError> {
        let object = self.get()?;
        let mut status = object.status().map_err(|what| self.damaged(RecordDamage::Field { what }))?;
        if status.checked_view().ok().flatten().map(|view| view.number) != number {
            return Ok(());
        }
        status.conditions.retain(|condition| Verdict::of(condition).is_none());
        match self.send(async |conversation| conversation.replace_summary(&object, &status).await) {
            Ok(Err(error)) if error.is_conflict() => Ok(()),
            outcome => self.changed(outcome),
        }
    }
}
