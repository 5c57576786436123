//! What one host has found about itself. `sealblk upkeep` sends this to a `sealblk status` on another host, as JSON.
//!
//! Release 0.9.0 sends and reads all fields but `proofs`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::acceptance::Accepted;
use super::disks::data::Scrubs;
use super::report::{BackupCounts, DriveRow};
use crate::problem::Finding;
use crate::proof::{DiskProofs, Guarantee, Proof};
use keys::ring::KeyId;
use model::NodeName;

/// The figures, the proofs and the problems of a host, before they are compared with its site.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostReport {
    /// The ids of the volumes that the host should serve. An id that is not known is empty.
    pub disks: Vec<String>,
    /// The ids of the volumes that a process of the host serves, or stands by for.
    pub served: Vec<String>,
    /// The volumes with a copy on the host whose keys its wrapping key does not open.
    pub unopened: BTreeSet<Uuid>,
    pub backups: BackupCounts,
    pub drives: Vec<DriveRow>,
    /// How long the certificate is still valid. `None` for a host without one.
    pub certificate_seconds: Option<u64>,
    pub problems: Vec<HostProblem>,
    pub remarks: Vec<Finding>,
    /// How many problems and disks are left out, because there are too many to send.
    pub untold: usize,
    pub proofs: Option<HostProofs>,
}

/// A problem of a host.
#[derive(Serialize, Deserialize)]
pub struct HostProblem {
    #[serde(flatten)]
    pub finding: Finding,
    /// The state of the site in which this is no problem of the host.
    pub unless: Option<Excuse>,
    /// True if a proof has this problem, and it is repeated for release 0.9.0.
    #[serde(default)]
    pub is_repeated: bool,
}

/// A fact that only the site knows.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Excuse {
    /// The volume with this id is the site's, whose own proofs cover the problem.
    InSite(String),
    /// The volume with this id is served by another host.
    InUse(String),
    /// The host belongs to a cluster, or to no site.
    NoSiteOfHosts,
}

/// The evidence that only a host itself has.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostProofs {
    pub disks: Vec<DiskReport>,
    pub wrapping_key: WrappingKey,
    /// The images on the host that volumes of the site still need.
    pub images: BTreeMap<Uuid, Proof>,
    /// The nodes whose replicas do not answer the host.
    pub unreached: Vec<NodeName>,
    /// How the host's upkeep scrubs the volumes that nothing uses.
    pub idle_scrubs: Scrubs,
    /// The warnings that were accepted while the host had no site.
    pub accepted: Accepted,
    /// The names of libvirt's VMs that run with a disk of the host, by their ids.
    pub running_vms: BTreeMap<Uuid, String>,
}

/// A disk, as one host sees it. Its proofs of key and backup hold for the host's wrapping key, saved or not.
#[derive(Clone, Serialize, Deserialize)]
pub struct DiskReport {
    pub name: String,
    pub volume: Option<Uuid>,
    pub is_replicated: bool,
    pub role: Role,
    pub guest: Guest,
    /// The name that the connected VM has told the disk's process. Empty if it has told none.
    #[serde(default)]
    pub machine: Option<String>,
    pub scrubs: Scrubs,
    /// True if the disk's process misses the checksums of some data.
    pub lacks_checksums: bool,
    pub proofs: DiskProofs,
}

/// What a host does for a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    Writer,
    /// A process runs, and is not known to be the writer.
    Standby,
    /// A process should run, and does not.
    Stopped,
    /// The host only has the disk's directory.
    Stored,
}

/// The VM that has a disk on a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Guest {
    None,
    Migrating,
    /// A VM that libvirt does not know is connected.
    Connected,
    /// libvirt's VM of this name runs or is paused.
    Active(String),
}

/// What a host says of its wrapping key. Nothing here is secret.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WrappingKey {
    Absent,
    /// The key is locked, damaged, or closed to the user.
    #[default]
    Unreadable,
    Tried(KeyTrial),
}

/// A wrapping key, and what it has opened.
#[derive(Serialize, Deserialize)]
pub struct KeyTrial {
    pub present: KeyId,
    pub is_rotating: bool,
    /// When each key was saved, in seconds since 1970.
    pub saved: BTreeMap<KeyId, u64>,
    /// The volumes of the site whose wrapped keys it opens. `None` if the store has not answered.
    pub opened: Option<BTreeSet<Uuid>>,
}

impl HostReport {
    /// Adds a finding that belongs to no proof of a disk.
    pub fn add(&mut self, finding: Finding) {
        if finding.is_warning() {
            self.remarks.push(finding);
        } else {
            self.problems.push(HostProblem { finding, unless: None, is_repeated: false });
        }
    }

    /// Makes the message for another host of any release.
    pub fn into_message(mut self) -> serde_json::Value {
        let disks = self.proofs.iter().flat_map(|proofs| &proofs.disks);
        self.problems.extend(disks.flat_map(DiskReport::repeated_problems));
        self.problems.sort_by_key(|problem| (problem.is_repeated, problem.unless.is_some(), problem.finding.kind));
        self.untold = self.problems.len().saturating_sub(SENT_PROBLEMS_MAX);
        self.problems.truncate(SENT_PROBLEMS_MAX);
        self.remarks.truncate(SENT_PROBLEMS_MAX);
        loop {
            let message = serde_json::to_value(&self).expect("a record of strings and numbers");
            let is_too_long = message.to_string().len() > MESSAGE_BYTES_MAX;
            match &mut self.proofs {
                Some(HostProofs { disks, .. }) if is_too_long && !disks.is_empty() => {
                    self.untold += disks.drain(disks.len() * 3 / 4..).count();
                }
                _ => return message,
            }
        }
    }
}

impl DiskReport {
    /// Whether the host only keeps settings, for the day on which the VM comes back.
    pub fn is_dormant(&self) -> bool {
        self.role == Role::Stopped && self.guest == Guest::None
    }

    fn repeated_problems(&self) -> Vec<HostProblem> {
        let volume = self.volume.filter(|_| self.is_replicated).map(|volume| volume.to_string());
        let mut problems = Vec::new();
        for (guarantee, proof) in self.proofs.clone().into_list() {
            let unless = match guarantee {
                Guarantee::Served if self.is_dormant() => volume.clone().map(Excuse::InUse),
                Guarantee::Copies | Guarantee::Data => volume.clone().map(Excuse::InSite),
                _ => None,
            };
            for finding in proof.findings().iter().filter(|finding| !finding.is_warning()) {
                problems.push(HostProblem { finding: finding.clone(), unless: unless.clone(), is_repeated: true });
            }
        }
        problems
    }
}

const SENT_PROBLEMS_MAX: usize = 1000;
/// A little less than the 1 MiB that a message between hosts may have.
const MESSAGE_BYTES_MAX: usize = 1_000_000;
