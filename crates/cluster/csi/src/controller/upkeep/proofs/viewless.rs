//! The `Volume`s without a readable view. Upkeep can do nothing for them, and nothing of them is proven.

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
