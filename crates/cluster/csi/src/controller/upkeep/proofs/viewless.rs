//! The `Volume`s without a readable view, and the PVCs without a `Volume`. Nothing of them is proven.

use std::collections::HashSet;

use futures::{StreamExt, TryStreamExt, stream};
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::{Api, Client};

use super::super::labels::PvcPhase;
use super::super::watched::Objects;
use super::super::{Failure, Round};
use health::status::site::cluster::ViewlessVolume;
use keys::names::CSI_DRIVER;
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
    /// Finds all such PVCs. Only the PersistentVolume tells the driver of a PVC that no driver has provisioned.
    pub async fn find(objects: &Objects, client: Client) -> Result<Vec<StrandedPvc>, kube::Error> {
        // A copy of a `Volume` names the same PVC, so only the name that the driver has given spares a look at the PersistentVolume.
        let namespace = system_namespace();
        let of_driver = objects.volumes.iter().filter(|volume| volume.name.namespace() == namespace.as_str());
        let held: HashSet<&str> =
            of_driver.filter_map(|volume| Some(objects.pvc_of(volume)?.volume.as_str())).collect();
        let bound = objects.pvcs.iter().flatten().filter(|(_, pvc)| pvc.phase == PvcPhase::Bound);
        let doubted = bound.filter(|(_, pvc)| pvc.may_be_of_driver && !held.contains(pvc.volume.as_str()));
        let api = &Api::<PersistentVolume>::all(client.clone());
        let readings = doubted.map(|(name, pvc)| async move {
            let source = api.get_opt(&pvc.volume).await?.and_then(|found| found.spec?.csi);
            let ours = source.filter(|source| source.driver == CSI_DRIVER);
            Ok::<_, kube::Error>(ours.map(|source| StrandedPvc { pvc: name.clone(), volume: source.volume_handle }))
        });
        let found: Vec<_> = stream::iter(readings).buffered(READ_AT_ONCE).try_collect().await?;
        let mut stranded: Vec<StrandedPvc> = found.into_iter().flatten().collect();
        stranded.retain(|pvc| !pvc.has_view_among(objects));
        if !stranded.is_empty() {
            // The volume may have been made since the volumes were read.
            let later = Objects::read(client).await?;
            stranded.retain(|pvc| !pvc.has_view_among(&later));
        }
        Ok(stranded)
    }

    fn has_view_among(&self, objects: &Objects) -> bool {
        objects.volumes.iter().any(|volume| volume.name.to_string() == self.volume)
    }

    fn is_of(&self, volume: &Viewless) -> bool {
        volume.name.to_string() == self.volume
    }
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

const READ_AT_ONCE: usize = 16;
