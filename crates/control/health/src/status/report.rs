//! The result of `sealblk status`: a few figures, the proofs, and each problem with its remedy.
//!
//! Invariant: a finished report is `ok` only if each of its proofs is well.

use std::collections::HashSet;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::acceptance::Accepted;
use crate::problem::remedies::log_of_upkeep;
use crate::problem::{Finding, Kind, Problem};
use crate::proof::{DiskProofs, Guarantee, Proof};
use model::NodeName;

/// All that the command has seen.
#[derive(Default, Serialize)]
pub struct Report {
    /// True if there is no problem.
    pub ok: bool,
    pub nodes: Vec<NodeRow>,
    pub etcd_members: Vec<MemberRow>,
    /// The file systems of this host that have volumes.
    pub drives: Vec<DriveRow>,
    pub disks: DiskCounts,
    pub backups: BackupCounts,
    /// How many other hosts have reported on themselves.
    pub other_hosts: usize,
    /// How long the certificate that ends first is still valid.
    pub certificate_seconds: Option<u64>,
    pub problems: Vec<Finding>,
    /// The warnings.
    pub remarks: Vec<Finding>,
    /// The warnings that a user has accepted.
    pub accepted: Vec<Finding>,
    pub proofs: Vec<ProofRow>,
    /// The node that this host is in its site.
    #[serde(skip)]
    pub node: Option<NodeName>,
    #[serde(skip)]
    pub is_cluster: bool,
    /// True if this host has a site, and could not read it.
    #[serde(skip)]
    pub is_site_unseen: bool,
}

/// The proof of one guarantee, for a disk or for the site.
#[derive(Serialize)]
pub struct ProofRow {
    pub subject: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume: Option<Uuid>,
    pub guarantee: Guarantee,
    #[serde(flatten)]
    pub proof: Proof,
}

/// A node of the site.
#[derive(Serialize)]
pub struct NodeRow {
    pub node: String,
    pub state: &'static str,
    #[serde(skip)]
    pub is_cordoned: bool,
    pub answers: bool,
    /// The space that the node's copies take. `None` without an answer.
    pub used_bytes: Option<u64>,
    pub free_bytes: Option<u64>,
    /// The sizes of the volumes that have a copy on the node.
    pub promised_bytes: u64,
}

/// A member of etcd.
#[derive(Serialize)]
pub struct MemberRow {
    pub member: String,
    pub votes: bool,
    pub responds: bool,
}

/// A file system of this host.
#[derive(Clone, Serialize, Deserialize)]
pub struct DriveRow {
    pub mount_point: String,
    pub total_bytes: u64,
    pub available_bytes: u64,
}

/// How many disks there are.
#[derive(Default, Serialize)]
pub struct DiskCounts {
    /// The replicated volumes of the site.
    pub in_site: usize,
    /// Those of them that have all their copies.
    pub complete: usize,
    /// Those of them that nothing uses, and that no host has as a disk.
    pub on_no_host: usize,
    /// The disks that this host should serve.
    pub on_this_host: usize,
    /// The disks that the other hosts should serve.
    pub on_other_hosts: usize,
    /// The copies that a rebalance has still to move.
    pub copies_to_move: usize,
}

/// The nightly backups of all hosts that have reported. Times are in seconds since 1970.
#[derive(Default, Serialize, Deserialize)]
pub struct BackupCounts {
    /// A disk with settings on several hosts counts for each of them.
    pub scheduled_disks: usize,
    /// The earliest among the last checks of these disks' backups. `None` before the first check.
    pub oldest_check_s: Option<u64>,
    /// When a cluster's job has last succeeded, or 0 if it never has. `None` without such a job.
    pub job_succeeded_s: Option<u64>,
    /// Whether the cluster has not said if it has such a job. The report then has a problem for that.
    #[serde(skip)]
    pub is_job_unseen: bool,
}

impl BackupCounts {
    /// Counts a disk. `checked_s` is 0 if its backups were never checked.
    pub fn count(&mut self, checked_s: u64) {
        let oldest_check_s = Some(checked_s).filter(|time_s| *time_s > 0);
        self.add(&BackupCounts { scheduled_disks: 1, oldest_check_s, ..BackupCounts::default() });
    }

    pub fn add(&mut self, other: &BackupCounts) {
        self.scheduled_disks = self.scheduled_disks.saturating_add(other.scheduled_disks);
        self.oldest_check_s = self.oldest_check_s.into_iter().chain(other.oldest_check_s).min();
    }
}

impl Report {
    /// Adds a problem or a warning.
    pub fn add(&mut self, finding: Finding) {
        if finding.is_warning() {
            self.remarks.push(finding);
        } else {
            self.problems.push(finding);
        }
    }

    pub fn add_disk(&mut self, subject: String, volume: Option<Uuid>, mut proofs: DiskProofs) {
        proofs.name(&subject, volume.map(|volume| volume.to_string()));
        for (guarantee, proof) in proofs.into_list() {
            self.add_row(ProofRow { subject: subject.clone(), volume, guarantee, proof });
        }
    }

    pub fn add_site_proof(&mut self, guarantee: Guarantee, proof: Proof) {
        self.add_row(ProofRow { subject: "the site".to_owned(), volume: None, guarantee, proof });
    }

    fn add_row(&mut self, row: ProofRow) {
        row.proof.findings().iter().for_each(|finding| self.add(finding.clone()));
        self.proofs.push(row);
    }

    /// Sets the accepted warnings aside, sorts the problems, and decides whether all is well.
    pub fn finish(&mut self, accepted: &Accepted) {
        // A lack of space explains no missing proof.
        if self.problems.iter().all(|problem| problem.kind == Some(Kind::Space)) {
            for ProofRow { subject, guarantee, proof, .. } in &self.proofs {
                if !proof.state().is_well() && proof.findings().iter().all(Finding::is_warning) {
                    let reason = proof.evidence().to_owned();
                    let log = log_of_upkeep(self.is_cluster);
                    self.problems.push(Problem::Unproven { guarantee: *guarantee, reason, log }.of(subject));
                }
            }
        }
        // Several proofs may rest on one finding.
        let mut seen = HashSet::new();
        self.problems.retain(|problem| seen.insert(problem.clone()));
        self.remarks.retain(|warning| seen.insert(warning.clone()));
        self.accepted = self.remarks.extract_if(.., |warning| accepted.has(warning)).collect();
        self.proofs.iter_mut().for_each(|row| row.proof.accept(|warning| accepted.has(warning)));
        self.problems.sort_by_key(|problem| problem.kind);
        self.ok = self.problems.is_empty();
        assert!(!self.ok || self.proofs.iter().all(|row| row.proof.state().is_well()), "a failure has no problem");
    }

    /// Each problem as its subject and its remedy.
    #[cfg(test)]
    pub fn remedies(&self) -> Vec<String> {
        self.problems.iter().map(|problem| format!("{}: {}", problem.subject, problem.remedy)).collect()
    }
}
