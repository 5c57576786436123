//! Ends the [recovery](crate::controller::recovery) of a volume: makes its Secret and its PersistentVolume.
//!
//! The account of the command may create neither, as a Secret could be the token of another account, and a PersistentVolume could give
//! a pod a node's files. The controller makes both from the volume's signed record.

use k8s_openapi::api::core::v1::PersistentVolume;
use kube::Api;
use kube::api::PostParams;
use uuid::Uuid;

use super::keeper::Task;
use super::{Failure, request};
use crate::controller::records::{Record, RecoveryRequest, latest_binding};
use keys::cluster::secret_of_volume;
use keys::generate::fields_of_key;
use manager::in_cluster;
use view_store::kubernetes::{Holder, Mark, Size, Spec};

/// Carries out the request in the mark of a `Volume`, and removes the mark.
pub fn complete(task: &Task<'_>, mark: &str) -> Result<(), Failure> {
    let wanted: RecoveryRequest = serde_json::from_str(mark)?;
    let name = &task.volume.name;
    let mut records = task.read_records()?;
    records.retain(|record| record.description.object == name.to_string());
    if wanted.needs_secret && !task.volume.marks.is_set(Mark::Shredded) && task.key_in_secret()?.is_none() {
        make_secret(task, &records)?;
    }
    if let Some(claim) = &wanted.claim {
        make_persistent_volume(task, &records, claim)?;
    }
    Ok(in_cluster(name, &task.cluster()).mark(Mark::Recovery, None)?)
}

fn make_secret(task: &Task<'_>, records: &[Record]) -> Result<(), Failure> {
    let name = &task.volume.name;
    for record in records {
        if let Some(key) = record.find_key(task.ring, &task.cluster())? {
            secret_of_volume::keep(name.parts(), fields_of_key(&key)?, &task.cluster())?;
            log::info!("made the Secret {name} again");
            return Ok(());
        }
    }
    Err("no key of this cluster opens it".into())
}

fn make_persistent_volume(task: &Task<'_>, records: &[Record], claim: &Holder) -> Result<(), Failure> {
    let volume = task.volume;
    let binding = latest_binding(records);
    let binding = binding.as_ref();
    let recorded = &binding.ok_or("its copies know no PersistentVolume")?.persistent_volume;
    // Without any UID, the next PVC of that name would get the volume.
    let reference = Holder { uid: claim.uid.clone().or(Some(Uuid::nil().to_string())), ..claim.clone() };
    let spec = Spec { size: Size(volume.view.size_bytes), ..volume.spec.clone() };
    let manifest = serde_json::from_value(recorded.manifest(&volume.name, &spec, &reference, claim.uid.is_some()))?;
    let all = Api::<PersistentVolume>::all(task.round.client.clone());
    if request(all.get_metadata_opt(&recorded.name))?.is_none() {
        request(all.create(&PostParams::default(), &manifest))?;
        log::info!("made the PersistentVolume {} again", recorded.name);
    }
    Ok(())
}
