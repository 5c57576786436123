//! Proves that the Secret of a cluster's volume is there and has the volume's key, and that the saved file opens the volume.

use super::wrapping::{judge_records, wrapped_keys};
use super::{KeyState, PodSecret, VolumeFacts, WrappingFacts, served};
use crate::problem::Problem;
use crate::proof::Proof;
use crate::status::disks::SiteDisk;
use model::NodeName;

pub(super) fn prove(disk: SiteDisk<'_>, volume: &VolumeFacts, wrapping: Option<&WrappingFacts>) -> Proof {
    if disk.view.is_kept {
        // A recovery needs the key of the parent itself.
        let of_records = wrapping.and_then(|wrapping| judge_records(disk, volume, wrapping));
        let own_key = of_records.filter(|problem| matches!(problem, Problem::PvcOwnKey { .. }));
        return Proof::unneeded("its clones have its key").and(own_key);
    }
    if !volume.is_encrypted {
        return Proof::unneeded("it has no encryption");
    }
    let describe = format!("kubectl -n {} describe volumes.sealblk.io {}", volume.namespace, volume.name);
    let of_records = || judge_records(disk, volume, wrapping?);
    match &volume.key {
        KeyState::Fits => Proof::proven("the key in its Secret fits a copy in sync").and(of_records()),
        KeyState::FitsForController => Proof::proven(
            "the key in its Secret fitted when sealblk-csi last tried it, which it does every ten minutes",
        )
        .and(of_records()),
        KeyState::Missing if volume.is_given_up && !volume.is_retired && served::server(disk).is_none() => {
            judge_shredding(disk, volume, wrapping).into()
        }
        KeyState::Missing if wrapped_keys(disk).next().is_some() => {
            Problem::SecretLost { remedy: "sealblk site recover    # makes it again from the copies".to_owned() }.into()
        }
        KeyState::Missing => {
            let advice =
                "unless sealblk remakes that from the PVC's, restore it, or copy the data out while its pod still runs";
            Problem::SecretLost { remedy: format!("{describe}    # names the Secret: {advice}") }.into()
        }
        KeyState::Wrong => Problem::SecretWrong { describe }.into(),
        KeyState::OutOfReach(reason) => Problem::KeyOutOfReach { reason }.into(),
        KeyState::Unseen(_) if disk.has_no_copy() => Proof::unknown("no copy in sync answers"),
        KeyState::Unseen(reason) => Problem::unseen(format!("its key was not tried: {reason}"), describe).into(),
        KeyState::Untried => {
            let remedy = format!("sealblk disk status {}    # tries that key", disk.argument());
            Problem::unseen("its key was not tried yet", remedy).into()
        }
    }
}

/// Judges a retained volume without a Secret. A node that is away may still have the wrapped key.
fn judge_shredding(disk: SiteDisk<'_>, volume: &VolumeFacts, wrapping: Option<&WrappingFacts>) -> Problem {
    let mut nodes: Vec<&str> = wrapped_keys(disk).map(|(node, _)| node.as_str()).collect();
    if wrapping.is_none_or(|wrapping| wrapping.present().or(wrapping.saved).is_some()) {
        let members = disk.view.present().map(|member| &member.node);
        let is_unseen = |node: &&NodeName| {
            let inventory = disk.site.nodes.get(node).and_then(|node| node.inventory());
            let lists_records = inventory.is_some_and(|inventory| inventory.keeps_records);
            !lists_records || disk.site.listed(node, disk.view.volume).is_none_or(|copy| copy.is_damaged)
        };
        nodes.extend(members.filter(is_unseen).map(NodeName::as_str));
    }
    if nodes.is_empty() {
        return Problem::Shredded { handle: format!("{}/{}", volume.namespace, volume.name) };
    }
    let object = format!("-n {} volumes.sealblk.io {}", volume.namespace, volume.name);
    let remedy = if volume.is_shredded {
        "bring those nodes back with this release, and load a wrapping key that is lost. A node that is gone needs `sealblk key rotate`"
            .to_owned()
    } else {
        format!(
            "kubectl annotate --overwrite {object} sealblk.io/shredded=false    # keeps it, for `sealblk site recover`; =true shreds it"
        )
    };
    Problem::KeyOnDrives { nodes: nodes.join(", "), remedy }
}

/// Finds a PersistentVolume that does not give a pod the key which was tried.
pub(super) fn judge_pod_secret(volume: &VolumeFacts) -> Option<Problem> {
    let own = volume.secret_for_pods();
    match &volume.pod_secret {
        PodSecret::Own => None,
        PodSecret::Absent => Some(Problem::PodSecretMissing { own }),
        PodSecret::Other(secret) => Some(Problem::PodSecretUntried { secret: secret.clone(), own }),
    }
}
