//! Tells a change of a volume's PVC from a cluster whose objects have gone back in time.
//!
//! Each change gets a number in the `Volume` first, and then in the records. So a record with another number knows more than etcd.

use k8s_openapi::api::core::v1::PersistentVolume;
use kube::Api;
use kube::api::{Patch, PatchParams};
use serde_json::json;

use super::keeper::Task;
use super::{Failure, request};
use crate::controller::records::{Binding, BindingHistory, Record};
use manager::in_cluster;
use view_store::kubernetes::{Holder, Mark};

/// Compares the binding in the cluster with the latest one in the records. Returns true if the records may get the cluster's.
///
/// Otherwise this changes the objects, and a later round compares them again.
pub fn is_settled(task: &Task<'_>, present: &Binding, records: &[Record]) -> Result<bool, Failure> {
    let known = BindingHistory::of(&task.volume.marks);
    let Some(recorded) = known.deciding(records) else { return Ok(true) };
    let object = in_cluster(&task.volume.name, &task.cluster());
    let is_behind = !known.knows(recorded.number);
    // The later PVC may be deleted, too. Its data is then still not for the earlier one.
    let holder = recorded.last_holder(records);
    let name_of_holder = holder.map(|holder| format!("{}/{}", holder.namespace, holder.name));
    let is_bound = present.pvc.is_some();
    let last_pvc = if is_bound { recorded.pvc_name().or(name_of_holder) } else { recorded.pvc_name() };
    let moved_to = last_pvc.filter(|name| is_behind && Some(name) != present.pvc_name().as_ref());
    if is_behind && !present.is_retained() && (recorded.is_retained() || moved_to.is_some()) {
        retain(task, present)?;
        return Ok(false);
    }
    if task.volume.marks.get(Mark::MovedTo) != moved_to.as_deref() {
        object.mark(Mark::MovedTo, moved_to.as_deref())?;
    }
    if moved_to.is_some() {
        return Ok(false);
    }
    // A PVC may have come and gone between two rounds.
    let noted = if is_bound { None } else { task.volume.spec.pvc.as_ref() };
    let other_holder = holder.filter(|holder| noted.is_some_and(|noted| !is_same_pvc(noted, holder)));
    if is_behind && let Some(holder) = other_holder {
        // Only the Secret of the last PVC shreds a retained volume.
        if task.volume.marks.is_set(Mark::Shredded) && !records.iter().any(|record| record.description.is_shredded) {
            object.mark(Mark::Shredded, Some("false"))?;
        }
        object.replace_holder(holder)?;
        return Ok(false);
    }
    let has_other_pvc = present.pvc_name() != recorded.pvc_name() || other_holder.is_some();
    let has_changed = has_other_pvc || present.is_retained() != recorded.is_retained();
    let mut history = known.clone();
    history.adopt(recorded.number);
    if has_changed && history.present() == recorded.number {
        history.advance();
    }
    if history != known {
        object.mark(Mark::Binding, Some(&history.to_string()))?;
    }
    Ok(history == known)
}

/// Whether two holders are one PVC. The records have no UIDs, but each PVC has a Secret of its own.
fn is_same_pvc(one: &Holder, other: &Holder) -> bool {
    one.pvc() == other.pvc() && one.secret_name == other.secret_name
}

/// Keeps the deletion of a PVC from destroying the volume.
fn retain(task: &Task<'_>, binding: &Binding) -> Result<(), Failure> {
    let name = &binding.persistent_volume.name;
    let patch = Patch::Merge(json!({"spec": {"persistentVolumeReclaimPolicy": "Retain"}}));
    request(Api::<PersistentVolume>::all(task.round.client.clone()).patch(name, &PatchParams::default(), &patch))?;
    log::warn!("the PersistentVolume {name} is retained, as its copies know of later changes than etcd");
    Ok(())
}
