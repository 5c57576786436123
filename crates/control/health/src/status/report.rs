//! The result of `sealblk status`: a few figures, and each problem with its remedy.

use std::fmt::Display;

use serde::{Deserialize, Serialize};

use crate::metrics::Finding;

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
    pub problems: Vec<Problem>,
    pub remarks: Vec<Remark>,
}

/// A node of the site.
#[derive(Serialize)]
pub struct NodeRow {
    pub node: String,
    pub state: &'static str,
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
#[derive(Serialize, Deserialize)]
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

/// Something that is wrong, or that could not be seen.
#[derive(Serialize)]
pub struct Problem {
    pub kind: Kind,
    /// What has the problem, such as `disk vm-7`.
    pub subject: String,
    pub description: String,
    /// The command that mends the problem, or that leads to its cause.
    pub remedy: String,
}

/// A risk that the user may have chosen.
#[derive(Serialize, Deserialize)]
pub struct Remark {
    pub subject: String,
    pub description: String,
    /// The command or the step that ends the risk.
    pub remedy: String,
}

/// The kinds of problems, in the order in which a person should look at them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    Etcd,
    Unseen,
    Node,
    Service,
    NotServed,
    Damage,
    Copies,
    Space,
    Certificate,
    Backup,
}

impl Kind {
    /// The kind as the JSON has it.
    fn name(self) -> String {
        serde_json::to_value(self).and_then(serde_json::from_value).expect("a kind is a string")
    }
}

impl Report {
    /// Adds a problem.
    pub fn add(&mut self, kind: Kind, subject: impl Display, description: impl Display, remedy: impl Display) {
        let problem = Problem {
            kind,
            subject: subject.to_string(),
            description: description.to_string(),
            remedy: remedy.to_string(),
        };
        self.problems.push(problem);
    }

    /// Sorts the problems, and returns their number.
    pub fn finish(&mut self) -> usize {
        self.problems.sort_by_key(|problem| problem.kind);
        self.ok = self.problems.is_empty();
        self.problems.len()
    }

    /// Each problem as its subject and its remedy.
    #[cfg(test)]
    pub fn remedies(&self) -> Vec<String> {
        self.problems.iter().map(|problem| format!("{}: {}", problem.subject, problem.remedy)).collect()
    }

    /// The problems as the exporter reports them.
    pub fn findings(&self) -> Vec<Finding> {
        let finding = |problem: &Problem| Finding { kind: problem.kind.name(), subject: problem.subject.clone() };
        self.problems.iter().map(finding).collect()
    }
}

impl Problem {
    pub fn is_like(&self, other: &Problem) -> bool {
        self.description == other.description && self.remedy == other.remedy
    }
}

/// Whether a file system is so full that the alert `SealblkSpaceLow` fires.
pub fn is_space_low(free_bytes: u64, total_bytes: u64) -> bool {
    u128::from(free_bytes) * 100 < u128::from(total_bytes) * FREE_PERCENT_MIN
}

const FREE_PERCENT_MIN: u128 = 15;
