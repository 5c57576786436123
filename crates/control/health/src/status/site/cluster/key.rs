//! Proves that the Secret of a cluster's volume is there, and has the volume's key.

use super::{KeyState, PodSecret, VolumeFacts, served};
use crate::problem::Problem;
use crate::proof::Proof;
use crate::status::disks::SiteDisk;

pub(super) fn prove(disk: SiteDisk<'_>, volume: &VolumeFacts) -> Proof {
    if disk.view.is_kept {
        return Proof::unneeded("its clones have its key");
    }
    if !volume.is_encrypted {
        return Proof::unneeded("it has no encryption");
    }
    let describe = format!("kubectl -n {} describe volumes.sealblk.io {}", volume.namespace, volume.name);
    match &volume.key {
        KeyState::Fits => Proof::proven("the key in its Secret fits a copy in sync"),
        KeyState::FitsForController => Proof::proven(
            "the key in its Secret fitted when sealblk-csi last tried it, which it does every ten minutes",
        ),
        KeyState::Missing if volume.is_given_up && !volume.is_retired && served::server(disk).is_none() => {
            Problem::Shredded { handle: format!("{}/{}", volume.namespace, volume.name) }.into()
        }
        KeyState::Missing => Problem::SecretLost { describe }.into(),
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

/// Finds a PersistentVolume that does not give a pod the key which was tried.
pub(super) fn judge_pod_secret(volume: &VolumeFacts) -> Option<Problem> {
    let own = volume.secret_for_pods();
    match &volume.pod_secret {
        PodSecret::Own => None,
        PodSecret::Absent => Some(Problem::PodSecretMissing { own }),
        PodSecret::Other(secret) => Some(Problem::PodSecretUntried { secret: secret.clone(), own }),
    }
}
