//! Follows the labels by which a bound PVC asks for another number of copies, or for a copy beside its pod.
//!
//! Only a change of `storageos.com/replicas` counts. Releases up to 0.8.0 ignored that label once the volume was made, so
//! it may name any number. The spec therefore notes the label of each PVC when the driver first sees that PVC.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;
use uuid::Uuid;

use super::proofs::seconds;
use super::{Failure, Round};
use crate::controller::backups::is_exempt;
use crate::controller::records::PvcRecord;
use crate::controller::redundancy::{
    DATA_LOCALITY, FAILURE_MODE, REPLICAS, TooFewCopies, check_copies, copies_of_storageos, means_mode, parse_bool,
};
use block_io::statistics::PvcRef;
use keys::names::CSI_DRIVER;
use manager::in_cluster;
use model::FailureMode;
use process::wait::Wait;
use view_store::kubernetes::{ReplicasLabel, Spec, WatchedVolume};

/// What upkeep needs to know of a PVC that has a volume.
#[derive(Clone, PartialEq)]
pub struct BoundPvc {
    pub name: PvcRef,
    /// The name of the PersistentVolume.
    pub volume: String,
    pub phase: PvcPhase,
    /// True if the driver has provisioned the PVC.
    pub is_of_driver: bool,
    pub is_terminating: bool,
    pub replicas: ReplicasLabel,
    /// The value of the label [`DATA_LOCALITY`].
    data_locality: Option<String>,
    /// The value of the label [`FAILURE_MODE`].
    failure_mode: Option<String>,
    /// When the PVC was made, in seconds since 1970.
    pub made_s: u64,
    /// True if the PVC's label turns its backups off.
    pub is_exempt: bool,
    /// The reason of the operator's condition on the PVC's key.
    pub key_ready: Option<String>,
    pub record: PvcRecord,
}

/// Whether a PVC has the PersistentVolume that it names.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum PvcPhase {
    Pending,
    Bound,
    Lost,
}

impl BoundPvc {
    pub fn read(pvc: &PersistentVolumeClaim) -> Option<BoundPvc> {
        let mut conditions = pvc.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let key_ready = conditions.find(|condition| condition.type_ == "sealblk.io/KeyReady");
        let phase = match pvc.status.as_ref().and_then(|status| status.phase.as_deref()) {
            Some("Bound") => PvcPhase::Bound,
            Some("Lost") => PvcPhase::Lost,
            _ => PvcPhase::Pending,
        };
        Some(BoundPvc {
            name: PvcRef { namespace: pvc.namespace()?, name: pvc.name_any() },
            phase,
            is_of_driver: is_of_driver(pvc),
            is_terminating: pvc.metadata.deletion_timestamp.is_some(),
            volume: pvc.spec.as_ref()?.volume_name.clone()?,
            replicas: replicas_label(pvc)?,
            data_locality: pvc.labels().get(DATA_LOCALITY).cloned(),
            failure_mode: pvc.labels().get(FAILURE_MODE).cloned(),
            made_s: pvc.metadata.creation_timestamp.as_ref().map_or(0, seconds),
            is_exempt: is_exempt(pvc),
            key_ready: key_ready.and_then(|condition| condition.reason.clone()),
            record: PvcRecord::of(pvc),
        })
    }

    fn asks_the_same(&self, other: &BoundPvc) -> bool {
        self.replicas == other.replicas
            && self.data_locality == other.data_locality
            && self.failure_mode == other.failure_mode
    }

    /// How long a node has to serve the PVC's volume until a copy follows. `None` if no copy is to follow.
    pub fn follow_after(&self, spec: &Spec) -> Option<Duration> {
        let by_label = self.data_locality.as_deref().and_then(parse_bool);
        by_label.unwrap_or(spec.data_locality).then(|| FOLLOW_AFTER.duration())
    }
}

/// Whether Kubernetes has asked the driver to provision a PVC.
pub fn is_of_driver(pvc: &PersistentVolumeClaim) -> bool {
    pvc.annotations().get("volume.kubernetes.io/storage-provisioner").is_some_and(|name| name == CSI_DRIVER)
}

/// The label [`REPLICAS`] of a PVC, as a spec notes it.
pub fn replicas_label(pvc: &PersistentVolumeClaim) -> Option<ReplicasLabel> {
    Some(ReplicasLabel { pvc_uid: pvc.uid()?, value: pvc.labels().get(REPLICAS).cloned().unwrap_or_default() })
}

/// The PVC of each volume, as this process has dealt with it last.
#[derive(Default)]
pub struct Labels(HashMap<Uuid, BoundPvc>);

/// Why a label has no effect.
#[derive(Debug, thiserror::Error)]
enum LabelError {
    #[error("label {name} has no effect: it is {value:?}, and not {allowed}")]
    Value { name: &'static str, value: String, allowed: String },
    #[error("label {REPLICAS} has no effect: {0}")]
    TooFew(#[from] TooFewCopies),
    #[error("label {FAILURE_MODE} has no effect once the volume is made: its failure mode is {0}")]
    ModeIsFixed(FailureMode),
}

impl Labels {
    /// Sends no request while the labels stay the same.
    pub fn update(&mut self, round: &Round<'_>) -> Result<(), Failure> {
        self.0.retain(|id, _| round.volumes.contains_key(id));
        let began = Instant::now();
        for (id, volume) in round.volumes.iter().filter(|(_, volume)| volume.is_of_driver) {
            let Some(pvc) = round.objects.pvc_of(volume) else { continue };
            let is_done = self.0.get(id).is_some_and(|last| last.asks_the_same(pvc))
                && volume.spec.replicas_label.as_ref() == Some(&pvc.replicas);
            if !is_done && began.elapsed() < TIME_IN_A_ROUND {
                apply(round, volume, pvc)?;
                self.0.insert(*id, pvc.clone());
            }
        }
        Ok(())
    }
}

/// Stores what the labels of a PVC ask for, and warns of those that have no effect.
fn apply(round: &Round<'_>, volume: &WatchedVolume, pvc: &BoundPvc) -> Result<(), Failure> {
    let mut errors = Vec::new();
    if volume.spec.replicas_label.as_ref() != Some(&pvc.replicas) {
        let wanted = |spec: &Spec| copies_after(&pvc.replicas, spec, volume.view.failure_mode);
        let object = in_cluster(&volume.name, &round.service.cluster);
        object.note_replicas_label(&pvc.replicas, |spec| wanted(spec).unwrap_or(spec.copies))?;
        errors.extend(wanted(&volume.spec).err());
    }
    if let Some(value) = &pvc.data_locality
        && parse_bool(value).is_none()
    {
        errors.push(LabelError::Value {
            name: DATA_LOCALITY,
            value: value.clone(),
            allowed: "true or false".to_owned(),
        });
    }
    let view = &volume.view;
    if pvc.failure_mode.as_ref().is_some_and(|label| !means_mode(label, view.failure_mode, view.wanted_copies())) {
        errors.push(LabelError::ModeIsFixed(view.failure_mode));
    }
    for error in errors {
        round.warn_of(volume, "LabelRefused", &error.to_string());
    }
    Ok(())
}

/// The field `copies` for a spec that has not noted this label yet.
fn copies_after(label: &ReplicasLabel, spec: &Spec, mode: FailureMode) -> Result<Option<usize>, LabelError> {
    let Some(before) = spec.replicas_label.as_ref().filter(|before| before.pvc_uid == label.pvc_uid) else {
        return Ok(spec.copies);
    };
    if label.value.is_empty() {
        let is_by_label = spec.copies == copies_of_storageos(&before.value).ok();
        return Ok(if is_by_label { None } else { spec.copies });
    }
    let copies = copies_of_storageos(&label.value).map_err(|allowed| LabelError::Value {
        name: REPLICAS,
        value: label.value.clone(),
        allowed,
    })?;
    check_copies(copies, mode)?;
    Ok(Some(copies))
}

/// The real time outlasts the reboot of a node.
const FOLLOW_AFTER: Wait = Wait { real: Duration::from_secs(30 * 60), short: Duration::from_secs(2) };
/// After an upgrade the label of every PVC has to be noted, which must not hold repairs up.
const TIME_IN_A_ROUND: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_on_the_same_pvc_sets_the_number_of_copies() {
        let label = |uid: &str, value: &str| ReplicasLabel { pvc_uid: uid.to_owned(), value: value.to_owned() };
        for (before, copies, value, expected) in [
            (None, None, "0", None),
            (Some(label("earlier", "2")), Some(3), "0", Some(3)),
            (Some(label("own", "")), None, "1", Some(2)),
            (Some(label("own", "4")), Some(5), "2", Some(3)),
            (Some(label("own", "4")), Some(5), "", None),
            (Some(label("own", "4")), Some(2), "", Some(2)),
        ] {
            let spec = Spec { copies, replicas_label: before, ..Spec::new(1 << 20, 512, Vec::new()) };
            let after = copies_after(&label("own", value), &spec, FailureMode::Hard).unwrap();
            assert_eq!(after, expected, "{value:?} after {:?}", spec.replicas_label);
        }
    }
}
