//! Makes the objects of one volume.
//!
//! The PVC comes first, and the view after it. A PersistentVolume that was restored without its PVC is released, and Kubernetes would
//! have its volume deleted as soon as that has a view.

use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim};
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, Client, ResourceExt};
use serde_json::json;

use super::{PlannedPvc, RecoveredVolume, views_of};
use crate::controller::backups::BACKUP_LABEL;
use crate::controller::records::{Binding, BindingHistory, RecoveryRequest, claim_reference};
use crate::controller::requests::{SiteError, request};
use keys::Cluster;
use manager::in_cluster;
use manager::recovery::Plan;
use model::Member;
use view_store::kubernetes::{Holder, Mark, Size, Spec};

pub fn carry_out(volume: &RecoveredVolume, cluster: &Cluster<'static>) -> Result<(), SiteError> {
    let mut claim = volume.description.spec.pvc.clone();
    if let (Some(pvc), Some(binding)) = (&volume.pvc, &volume.description.binding) {
        let action = format!("make the {} again", volume.label());
        claim = Some(request(cluster, &action, async |client| provide_pvc(client, volume, pvc, binding).await)?);
    }
    let object = in_cluster(&volume.object, cluster);
    if let (true, Some(plan)) = (volume.lacks_object, &volume.view) {
        object.create(&spec_of(volume, plan))?;
    }
    // The PVC may have got another name, which upkeep is to take for a change.
    if let (Some(binding), true) = (&volume.description.binding, volume.pvc.is_some() || volume.lacks_object) {
        let marks = object.find()?.map(|found| found.marks).filter(|marks| marks.get(Mark::Binding).is_some());
        let mut history = marks.map_or_else(|| binding.history.clone(), |marks| BindingHistory::of(&marks));
        history.adopt(binding.number);
        object.mark(Mark::Binding, Some(&history.to_string()))?;
    }
    if volume.is_shredded() {
        object.mark(Mark::Shredded, Some("true"))?;
    } else if volume.lacks_object && !volume.description.spec.has_own_key && volume.was_wrapped {
        object.mark(Mark::WrapKey, Some("true"))?;
    }
    if volume.lacks_secret || volume.lacks_persistent_volume {
        let wanted = RecoveryRequest {
            claim: claim.filter(|_| volume.lacks_persistent_volume),
            needs_secret: volume.lacks_secret,
        };
        object.mark(Mark::Recovery, Some(&json!(wanted).to_string()))?;
    }
    if let Some(plan) = &volume.view {
        object.protect()?;
        plan.store(&views_of(&volume.object, volume.id, cluster)).map_err(Box::new)?;
    }
    Ok(())
}

/// Whether the controller has done its part, and the PVC is bound.
pub fn is_finished(volume: &RecoveredVolume, cluster: &Cluster<'static>) -> Result<bool, SiteError> {
    let found = in_cluster(&volume.object, cluster).find()?;
    if found.is_none_or(|found| found.marks.get(Mark::Recovery).or(found.marks.get(Mark::MovedTo)).is_some()) {
        return Ok(false);
    }
    let Some(PlannedPvc { record, .. }) = &volume.pvc else { return Ok(true) };
    let pvc = find_pvc(&format!("{}/{}", record.namespace, record.name), cluster)?;
    Ok(pvc.and_then(|pvc| pvc.status?.phase).as_deref() == Some("Bound"))
}

/// Reads the PVC `NAMESPACE/NAME`.
pub fn find_pvc(name: &str, cluster: &Cluster<'_>) -> Result<Option<PersistentVolumeClaim>, SiteError> {
    let (namespace, short_name) = name.split_once('/').unwrap_or_default();
    let read = async |client| Api::<PersistentVolumeClaim>::namespaced(client, namespace).get_opt(short_name).await;
    request(cluster, &format!("read the PVC {name}"), read)
}

/// Makes the PVC and its namespace unless they exist, and has an existing PersistentVolume name that PVC.
async fn provide_pvc(
    client: Client,
    volume: &RecoveredVolume,
    planned: &PlannedPvc,
    binding: &Binding,
) -> Result<Holder, kube::Error> {
    let record = &planned.record;
    let pvcs = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &record.namespace);
    let pvc = if planned.is_new {
        provide_namespace(client.clone(), &record.namespace, binding.has_backups).await?;
        let holder = volume.description.spec.pvc.as_ref().filter(|holder| holder.namespace == record.namespace);
        let secret = holder.and_then(|holder| holder.secret_name.as_deref());
        let manifest = record.manifest(&binding.persistent_volume, Size(volume.size_bytes), secret);
        pvcs.create(&PostParams::default(), &serde_json::from_value(manifest).map_err(kube::Error::SerdeError)?).await?
    } else {
        pvcs.get(&record.name).await?
    };
    let claim = Holder {
        namespace: record.namespace.clone(),
        name: record.name.clone(),
        uid: pvc.uid(),
        secret_name: None,
        namespace_uid: None,
    };
    if !volume.lacks_persistent_volume {
        let patch = Patch::Merge(json!({"spec": {"claimRef": claim_reference(&claim)}}));
        Api::<PersistentVolume>::all(client)
            .patch(&binding.persistent_volume.name, &PatchParams::default(), &patch)
            .await?;
    }
    Ok(claim)
}

async fn provide_namespace(client: Client, name: &str, has_backups: bool) -> Result<(), kube::Error> {
    let namespaces = Api::<Namespace>::all(client);
    if namespaces.get_metadata_opt(name).await?.is_none() {
        let mut namespace = Namespace::default();
        namespace.metadata.name = Some(name.to_owned());
        namespace.metadata.labels = has_backups.then(|| [(BACKUP_LABEL.to_owned(), "true".to_owned())].into());
        namespaces.create(&PostParams::default(), &namespace).await?;
    }
    Ok(())
}

/// The spec of the new `Volume`. It asks for the copies that the plan gives up.
fn spec_of(volume: &RecoveredVolume, plan: &Plan) -> Spec {
    let recorded = &volume.description.spec;
    let owed = plan.owed_copies().and_then(|wish| wish.owed());
    Spec {
        members: plan.next.present().map(Member::as_new).collect(),
        size: Size(recorded.size.0.max(volume.size_bytes)),
        failure_mode: plan.next.failure_mode,
        copies: recorded.copies.or(owed),
        ..recorded.clone()
    }
}
