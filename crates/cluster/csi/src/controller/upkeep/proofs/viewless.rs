//! The `Volume`s without a readable view. Upkeep can do nothing for them, and nothing of them is proven.

use std::collections::HashSet;

use super::super::labels::PvcPhase;
use super::super::watched::Objects;
use super::super::{Failure, Round};
use health::status::site::cluster::ViewlessVolume;
use manager::in_cluster;
use view_store::kubernetes::Viewless;

/// The facts for the status.
pub fn facts(objects: &Objects) -> Vec<ViewlessVolume> {
    let of = |volume: &Viewless| ViewlessVolume { object: volume.name.to_string(), loss: loss(volume, objects) };
    objects.viewless.iter().map(|volume| of(volume)).collect()
}

/// The bound PVCs of the driver for which there is no `Volume` at all. `None` if the PVCs are not known.
pub fn pvcs_without_volume(objects: &Objects) -> Option<Vec<String>> {
    let mut known: HashSet<&str> = objects.viewless.iter().map(|volume| volume.name.name()).collect();
    for volume in &objects.volumes {
        known.insert(volume.name.name());
        known.extend(objects.holder_of(volume).map(|pvc| pvc.volume.as_str()));
    }
    let bound = objects.pvcs.as_ref()?.iter().filter(|(_, pvc)| pvc.is_of_driver && pvc.phase == PvcPhase::Bound);
    Some(bound.filter(|(_, pvc)| !known.contains(pvc.volume.as_str())).map(|(name, _)| name.clone()).collect())
}

/// Removes the conditions that were proven with a view that is gone.
pub fn withdraw_verdicts(round: &Round<'_>) -> Result<(), Failure> {
    let mut result = Ok(());
    for volume in round.objects.viewless.iter().filter(|volume| volume.has_verdicts) {
        result = result.and(in_cluster(&volume.name, &round.service.cluster).withdraw_verdicts());
    }
    Ok(result?)
}

fn loss(volume: &Viewless, objects: &Objects) -> Option<String> {
    if let Some(damage) = &volume.damage {
        return Some(format!("its list of copies cannot be read: {damage}"));
    }
    let mut pvcs = objects.pvcs.iter().flatten();
    let holder = pvcs.find(|(_, pvc)| pvc.volume == volume.name.name() && pvc.phase != PvcPhase::Pending);
    match holder {
        Some((pvc, _)) => Some(format!("has lost its list of copies, so the PVC {pvc} cannot be mounted")),
        None => volume.has_had_view.then(|| "has lost its list of copies".to_owned()),
    }
}
