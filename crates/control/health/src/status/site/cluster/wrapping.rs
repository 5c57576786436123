//! Judges the keys of a cluster that belong to no single volume, and proves that the saved file opens a volume on its drives.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::VolumeFacts;
use crate::problem::{Finding, Problem};
use crate::status::disks::SiteDisk;
use keys::ring::KeyId;
use model::NodeName;
use upkeep::Condition;

/// The state of the wrapping key, the CA and the KMS. An error says why something was not seen.
#[derive(Clone)]
pub struct KeyFacts {
    pub wrapping: Result<WrappingFacts, String>,
    /// The name of the Secret with the CA, if that Secret is missing.
    pub lost_authority: Result<Option<String>, String>,
    pub is_kms_failing: bool,
}

/// The wrapping keys of a cluster.
#[derive(Clone, Default)]
pub struct WrappingFacts {
    /// The keys in the Secret, the present one first.
    pub keys: Vec<KeyId>,
    /// The key of the file that a person has saved or loaded last.
    pub saved: Option<KeyId>,
    /// The keys that a person has replaced.
    pub replaced: BTreeSet<KeyId>,
}

/// What the controller has last seen of the recovery records on all nodes.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct RecordFacts {
    /// The last request for a report that the controller had seen before it asked the nodes.
    pub request: Option<Uuid>,
    /// The wrapping keys that the controller had, the present one first.
    pub keys: Vec<KeyId>,
    /// How many volumes have their key on a copy in sync, under the present key.
    pub covered: usize,
    /// How many volumes lack that key on some copy. Copies on deleted nodes do not count.
    pub lacking: usize,
    /// How many volumes have a key that is not wrapped.
    pub with_own_key: usize,
    /// How many copies and former copies have a record under an earlier key.
    pub under_earlier_keys: usize,
    /// The keys of records that the cluster neither has nor has replaced.
    pub foreign_keys: Vec<KeyId>,
    /// All keys that copies need and the cluster lacks, also those that a person has replaced.
    pub lacking_keys: BTreeSet<KeyId>,
    /// The nodes that are silent, have a faulty drive, or run release 0.9.0.
    pub unseen_nodes: Vec<String>,
}

/// Whether the key of a volume goes to its drives and backups in wrapped form.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum KeyWrapping {
    Wanted,
    /// A user has brought the key, and nobody has asked for that.
    OnRequest,
    /// A person or release 0.3 has made the volume.
    Impossible,
}

/// What opens the newest backup of a PVC without its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BackupKey {
    Wrapping(KeyId),
    /// A key of the namespace, which `backup verify` has read from a file.
    Saved,
    /// A key of the namespace or of the volume, which counts as saved by `--key-is-saved`.
    Declared,
    /// Such a key, of which nobody has said that.
    Unconfirmed,
    /// Nothing that is known: a person has saved a key of the namespace, and the namespace has another one now, or none.
    Changed,
}

impl BackupKey {
    /// Whether the job reminds of no key.
    pub fn counts_as_saved(self) -> bool {
        matches!(self, BackupKey::Wrapping(_) | BackupKey::Saved | BackupKey::Declared)
    }
}

impl KeyFacts {
    /// Whether nothing needs a person, and everything was seen.
    pub fn is_sound(&self) -> bool {
        self.findings().iter().all(|finding| finding.is_warning() || finding.code == "rotation-unfinished")
    }

    pub fn findings(&self) -> Vec<Finding> {
        let remedy = "check the API server's log and its KMS provider, and apply the manifests of this release";
        let unseen = |reason| Problem::unseen(reason, remedy);
        let of_wrapping = match &self.wrapping {
            Ok(wrapping) => wrapping.problem(),
            Err(reason) => Some(unseen(reason)),
        };
        let of_authority = match &self.lost_authority {
            Ok(lost) => lost.clone().map(|secret| Problem::AuthoritySecretLost { secret }),
            Err(reason) => Some(unseen(reason)),
        };
        let findings = [
            of_wrapping.map(|problem| problem.of("the cluster's wrapping key")),
            of_authority.map(|problem| problem.of("the cluster's CA")),
            self.is_kms_failing.then(|| Problem::KmsFails.of("the API server")),
        ];
        findings.into_iter().flatten().collect()
    }
}

impl WrappingFacts {
    pub fn present(&self) -> Option<KeyId> {
        self.keys.first().copied()
    }

    /// Whether a record under this key may be newer than all that the cluster knows.
    pub fn is_foreign(&self, id: KeyId) -> bool {
        !self.keys.contains(&id) && !self.replaced.contains(&id)
    }

    fn problem(&self) -> Option<Problem> {
        match (self.present(), self.saved) {
            (present, Some(saved)) if present != Some(saved) => Some(Problem::ClusterKeyLost { saved }),
            (_, None) => Some(Problem::ClusterKeyUnsaved),
            _ if self.keys.len() > 1 => Some(Problem::RotationUnfinished),
            _ => None,
        }
    }
}

/// Finds what keeps the saved file from opening a volume on its drives.
pub(super) fn judge_records(disk: SiteDisk<'_>, volume: &VolumeFacts, wrapping: &WrappingFacts) -> Option<Problem> {
    if let Some((_, needed)) = wrapped_keys(disk).find(|(_, id)| wrapping.is_foreign(*id)) {
        return Some(Problem::OtherWrappingKey { needed });
    }
    let present = wrapping.present()?;
    let object = format!("-n {} volumes.sealblk.io {}", volume.namespace, volume.name);
    match volume.wrapping {
        KeyWrapping::Wanted => {}
        KeyWrapping::OnRequest => {
            return Some(Problem::PvcOwnKey {
                remedy: format!("kubectl annotate {object} sealblk.io/wrap-key=true    # or save its Secret"),
            });
        }
        KeyWrapping::Impossible if !volume.is_of_driver => return None,
        KeyWrapping::Impossible => {
            return Some(Problem::PvcOwnKey { remedy: "save its Secret, or clone the PVC".to_owned() });
        }
    }
    let has_key = |node: &NodeName| key_on(disk, node) == Some(present);
    let lacking = disk.health.nodes_with(Condition::InSync).find(|node| !has_key(node))?;
    if disk.health.nodes_with(Condition::InSync).any(has_key) {
        return Some(Problem::KeyNotOnCopy { node: lacking.clone() });
    }
    let remedy = "kubectl -n sealblk-system logs -l app.kubernetes.io/component=csi -c csi    # if this stays; the replicas need this release";
    Some(Problem::KeyNotWrapped { remedy: remedy.to_owned() })
}

/// The nodes that have listed a wrapped key of a volume, each with the key that opens it.
pub(super) fn wrapped_keys(disk: SiteDisk<'_>) -> impl Iterator<Item = (&NodeName, KeyId)> {
    disk.site.nodes.keys().filter_map(move |node| Some((node, key_on(disk, node)?)))
}

fn key_on(disk: SiteDisk<'_>, node: &NodeName) -> Option<KeyId> {
    Some(disk.site.listed(node, disk.view.volume)?.record?.wrapping_key?.into())
}
