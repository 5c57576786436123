//! The `Volume`s without a readable view, and the PVCs without a `Volume`. Nothing of them is proven.

use std::collections::HashSet;

use kube::Client;

use super::super::labels::{BoundPvc, PvcPhase};
use super::super::watched::Objects;
use super::super::{Failure, Round};
use health::status::site::cluster::ViewlessVolume;
use kubernetes::name::system_namespace;
use manager::in_cluster;
use view_store::kubernetes::Viewless;

/// A bound PVC of the driver whose `Volume` was not seen with a view.
pub struct StrandedPvc {
    /// The PVC, as `NAMESPACE/NAME`.
    pub pvc: String,
    /// The `Volume` that its PersistentVolume names, in the same form.
    volume: String,
}

impl StrandedPvc {
    /// Finds all such PVCs. Only its PersistentVolume tells which `Volume` a pod would get.
    pub async fn find(objects: &Objects, client: Client) -> Result<Vec<StrandedPvc>, kube::Error> {
        let Some(bindings) = &objects.bindings else { return Ok(Vec::new()) };
        let mut stranded = Vec::new();
        for (name, pvc) in bindings.pvcs.iter().filter(|(_, pvc)| !pvc.is_terminating) {
            let volume = match (pvc.phase, bindings.source_of(pvc)) {
                (PvcPhase::Bound | PvcPhase::Lost, Some(source)) => source.volume.clone(),
                (PvcPhase::Lost, None) if pvc.is_of_driver && !has_volume(objects, pvc) => {
                    format!("{}/{}", system_namespace(), pvc.volume)
                }
                _ => continue,
            };
            stranded.push(StrandedPvc { pvc: name.clone(), volume });
        }
        StrandedPvc::drop_those_with_a_view(&mut stranded, objects);
        if !stranded.is_empty() {
            // The volume may have been made since the volumes were read.
            let later = Objects::read(client).await?;
            StrandedPvc::drop_those_with_a_view(&mut stranded, &later);
        }
        Ok(stranded)
    }

    fn drop_those_with_a_view(pvcs: &mut Vec<StrandedPvc>, objects: &Objects) {
        let with_view: HashSet<String> = objects.volumes.iter().map(|volume| volume.name.to_string()).collect();
        pvcs.retain(|pvc| !with_view.contains(&pvc.volume));
    }

    fn is_of(&self, volume: &Viewless) -> bool {
        volume.name.to_string() == self.volume
    }
}

fn has_volume(objects: &Objects, pvc: &BoundPvc) -> bool {
    objects.volumes.iter().flat_map(|volume| objects.pvcs_of(volume)).any(|holder| holder.name == pvc.name)
}

/// The facts for the status.
pub fn facts(objects: &Objects, stranded: &[StrandedPvc]) -> Vec<ViewlessVolume> {
    let of = |volume: &Viewless| ViewlessVolume { object: volume.name.to_string(), loss: loss(volume, stranded) };
    objects.viewless.iter().map(|volume| of(volume)).collect()
}

/// The PVCs for which there is no `Volume` at all.
pub fn pvcs_without_volume(objects: &Objects, stranded: &[StrandedPvc]) -> Vec<String> {
    let lacks_object = |pvc: &&StrandedPvc| !objects.viewless.iter().any(|volume| pvc.is_of(volume));
    stranded.iter().filter(lacks_object).map(|stranded| stranded.pvc.clone()).collect()
}

/// Removes the conditions that were proven with a view that is gone, or that upkeep takes from another object.
pub fn withdraw_verdicts(round: &Round<'_>) -> Result<(), Failure> {
    let withdraw = |name, view| in_cluster(name, &round.service.cluster).withdraw_verdicts(view);
    let mut result = Ok(());
    for volume in round.objects.viewless.iter().filter(|volume| volume.has_verdicts) {
        result = result.and(withdraw(&volume.name, None));
    }
    let proven = round.objects.volumes.iter().filter(|volume| !volume.verdicts.is_empty());
    for twin in proven.filter(|volume| round.volumes[&volume.view.volume].name != volume.name) {
        result = result.and(withdraw(&twin.name, Some(twin.view.number)));
    }
    Ok(result?)
}

fn loss(volume: &Viewless, stranded: &[StrandedPvc]) -> Option<String> {
    if let Some(damage) = &volume.damage {
        return Some(format!("its list of copies cannot be read: {damage}"));
    }
    match stranded.iter().find(|pvc| pvc.is_of(volume)) {
        Some(StrandedPvc { pvc, .. }) => {
            Some(format!("has lost its list of copies, so the PVC {pvc} cannot be mounted"))
        }
        None => volume.has_had_view.then(|| "has lost its list of copies".to_owned()),
    }
}
