//! The result of `sealblk status`: a few figures, and each problem with its remedy.

use std::fmt::Display;

use serde::{Deserialize, Serialize};

use crate::cli::volume::activity::counted;
use crate::cli::{duration, one_line, size, table};
use crate::metrics::Finding;
use admin::snapshots::now_s;

/// All that the command has seen.
#[derive(Default, Serialize)]
pub struct Report {
    /// True if there is no problem.
    ok: bool,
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
    problems: Vec<Problem>,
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
    scheduled_disks: usize,
    /// The earliest among the last checks of these disks' backups. `None` before the first check.
    oldest_check_s: Option<u64>,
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

    fn for_people(&self) -> String {
        let age = |time_s| duration::rounded(now_s().saturating_sub(time_s));
        let disks = counted(self.scheduled_disks, "disk");
        match (self.job_succeeded_s, self.oldest_check_s) {
            (Some(0), _) => "of PVCs each night, and no job has succeeded yet".to_owned(),
            (Some(time_s), _) => format!("of PVCs each night, last made and checked {} ago", age(time_s)),
            (None, Some(time_s)) => format!("of {disks} each night, last checked {} ago", age(time_s)),
            (None, None) if self.scheduled_disks > 0 => format!("of {disks} each night, not checked yet"),
            (None, None) if self.is_job_unseen => "not seen".to_owned(),
            (None, None) => "none are scheduled".to_owned(),
        }
    }
}

/// Something that is wrong, or that could not be seen.
#[derive(Serialize)]
struct Problem {
    kind: Kind,
    /// What has the problem, such as `disk vm-7`.
    subject: String,
    description: String,
    /// The command that mends the problem, or that leads to its cause.
    remedy: String,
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

    /// The problems as the exporter reports them.
    pub fn findings(&self) -> Vec<Finding> {
        let finding = |problem: &Problem| Finding { kind: problem.kind.name(), subject: problem.subject.clone() };
        self.problems.iter().map(finding).collect()
    }

    pub fn for_people(&self) -> String {
        let mut text = self.node_table();
        text += &table::format(&self.summary());
        text += "\n";
        text += &self.remark_list();
        if self.ok {
            text += "All is well.\n";
        }
        text + &self.problem_list()
    }

    /// A line for each node, unless there are too many for one screen.
    fn node_table(&self) -> String {
        if self.nodes.is_empty() || self.nodes.len() > NODE_LINES_MAX {
            return String::new();
        }
        let mut rows = vec![["NODE", "STATE", "ANSWERS", "USED", "FREE", "PROVISIONED"].map(str::to_owned)];
        for node in &self.nodes {
            rows.push([
                node.node.clone(),
                node.state.to_owned(),
                if node.answers { "yes" } else { "no" }.to_owned(),
                size::rounded_or(node.used_bytes, "?"),
                size::rounded_or(node.free_bytes, "?"),
                size::rounded(node.promised_bytes),
            ]);
        }
        table::format(&rows) + "\n"
    }

    fn summary(&self) -> Vec<[String; 2]> {
        let mut rows = Vec::new();
        let mut add = |name: &str, text: String| rows.push([name.to_owned(), text]);
        if self.nodes.len() > NODE_LINES_MAX {
            add("nodes", self.sum_of_nodes());
        }
        let voters: Vec<&MemberRow> = self.etcd_members.iter().filter(|member| member.votes).collect();
        if !voters.is_empty() {
            let answering = voters.iter().filter(|member| member.responds).count();
            add("etcd", format!("{answering} of {} answering", counted(voters.len(), "voting member")));
        }
        let DiskCounts { in_site, complete, on_no_host, on_this_host, on_other_hosts, copies_to_move } = self.disks;
        if !self.nodes.is_empty() {
            let unattached = if on_no_host > 0 { format!(", {on_no_host} on no host") } else { String::new() };
            add("site", format!("{}, {complete} with all copies in sync{unattached}", counted(in_site, "disk")));
        }
        if copies_to_move > 0 {
            add("rebalance", format!("{} to go", counted(copies_to_move, "move")));
        }
        add("this host", counted(on_this_host, "disk"));
        if self.other_hosts > 0 {
            add("other hosts", format!("{} on {}", counted(on_other_hosts, "disk"), counted(self.other_hosts, "host")));
        }
        add("backups", self.backups.for_people());
        for DriveRow { mount_point, total_bytes, available_bytes } in &self.drives {
            let [free, total] = [*available_bytes, *total_bytes].map(size::rounded);
            add("drive", format!("{mount_point} has {free} free of {total}"));
        }
        if let Some(seconds) = self.certificate_seconds {
            add("certificates", format!("valid for {}", duration::rounded(seconds)));
        }
        rows
    }

    fn sum_of_nodes(&self) -> String {
        let sum = |bytes: fn(&NodeRow) -> Option<u64>| {
            size::rounded(self.nodes.iter().filter_map(bytes).fold(0, u64::saturating_add))
        };
        format!(
            "{} of {} answering, with {} used, {} free and {} provisioned",
            self.nodes.iter().filter(|node| node.answers).count(),
            self.nodes.len(),
            sum(|node| node.used_bytes),
            sum(|node| node.free_bytes),
            sum(|node| Some(node.promised_bytes))
        )
    }

    /// Two lines for each remark. Subjects with the same remark share them. Only the remedies of problems are indented.
    fn remark_list(&self) -> String {
        let mut groups: Vec<Vec<&Remark>> = Vec::new();
        for remark in &self.remarks {
            match groups.iter_mut().find(|group| group[0].description == remark.description) {
                Some(group) => group.push(remark),
                None => groups.push(vec![remark]),
            }
        }
        let mut text = String::new();
        for group in groups {
            let subjects: Vec<&str> = group.iter().map(|remark| remark.subject.as_str()).collect();
            let Remark { description, remedy, .. } = group[0];
            let place =
                if subjects.iter().any(|subject| subject.contains(" on ")) { ", on each such host" } else { "" };
            let line = one_line(&format!("Note: {}: {description}", subjects.join(", ")));
            text += &format!("{line}\nTo change that{place}: {}\n", one_line(remedy));
        }
        if text.is_empty() { text } else { text + "\n" }
    }

    /// Two lines for each problem. A dead host gives many disks the same problem, which is listed once.
    fn problem_list(&self) -> String {
        let mut groups: Vec<Vec<&Problem>> = Vec::new();
        for problem in &self.problems {
            match groups.iter_mut().find(|group| group[0].is_like(problem)) {
                Some(group) => group.push(problem),
                None => groups.push(vec![problem]),
            }
        }
        let mut text = String::new();
        for group in groups.iter().take(PROBLEMS_MAX) {
            let subjects: Vec<&str> = group.iter().take(SUBJECTS_MAX).map(|one| one.subject.as_str()).collect();
            text += &subjects.join(", ");
            if group.len() > SUBJECTS_MAX {
                text += &format!(" and {} more", group.len() - SUBJECTS_MAX);
            }
            text += &format!(": {}\n    {}\n", group[0].description, group[0].remedy);
        }
        if groups.len() > PROBLEMS_MAX {
            text += "There are more problems, which --json lists.\n";
        }
        text
    }
}

impl Problem {
    fn is_like(&self, other: &Problem) -> bool {
        self.description == other.description && self.remedy == other.remedy
    }
}

/// Whether a file system is so full that the alert `SealblkSpaceLow` fires.
pub fn is_space_low(free_bytes: u64, total_bytes: u64) -> bool {
    u128::from(free_bytes) * 100 < u128::from(total_bytes) * FREE_PERCENT_MIN
}

const FREE_PERCENT_MIN: u128 = 15;
const NODE_LINES_MAX: usize = 12;
const PROBLEMS_MAX: usize = 12;
const SUBJECTS_MAX: usize = 3;

#[cfg(test)]
pub mod tests {
    use super::*;

    /// All that `status --json` can print, with a problem of each kind.
    pub fn json() -> serde_json::Value {
        let a = || "a".to_owned();
        let node = |state| NodeRow {
            node: a(),
            state,
            answers: true,
            used_bytes: Some(1),
            free_bytes: Some(1),
            promised_bytes: 1,
        };
        let mut report = Report {
            nodes: ["active", "draining", "removed", "unlisted"].map(node).into(),
            etcd_members: vec![MemberRow { member: a(), votes: true, responds: true }],
            drives: vec![DriveRow { mount_point: a(), total_bytes: 1, available_bytes: 1 }],
            remarks: vec![Remark { subject: a(), description: a(), remedy: a() }],
            backups: BackupCounts {
                scheduled_disks: 1,
                oldest_check_s: Some(1),
                job_succeeded_s: Some(1),
                is_job_unseen: false,
            },
            certificate_seconds: Some(1),
            ..Report::default()
        };
        use Kind::*;
        for kind in [Etcd, Unseen, Node, Service, NotServed, Damage, Copies, Space, Certificate, Backup] {
            report.add(kind, a(), a(), a());
        }
        serde_json::to_value(report).unwrap()
    }

    impl Report {
        /// Each problem as its subject and its remedy.
        pub fn remedies(&self) -> Vec<String> {
            self.problems.iter().map(|problem| format!("{}: {}", problem.subject, problem.remedy)).collect()
        }
    }

    #[test]
    fn problems_of_a_thousand_disks_fit_one_screen() {
        let mut report = Report::default();
        for number in 0..1000 {
            report.add(Kind::Copies, format!("disk vm-{number}"), "node-a does not answer", "wait");
            report.add(Kind::Backup, format!("disk vm-{number}"), "no backup", format!("back up {number}"));
        }
        assert_eq!(report.finish(), 2000);
        let text = report.for_people();
        assert!(text.contains("disk vm-0, disk vm-1, disk vm-2 and 997 more: node-a does not answer\n"), "{text}");
        assert!(text.lines().count() < 30 && !text.contains("All is well"), "{text}");
    }
}
