//! The result of `sealblk status`, as a text for people.

use crate::cli::{duration, one_line, size, table};
use admin::snapshots::now_s;
use health::status::report::{BackupCounts, DiskCounts, DriveRow, MemberRow, NodeRow, Problem, Remark, Report};
use manager::words::counted;

pub fn for_people(report: &Report) -> String {
    let mut text = node_table(report);
    text += &table::format(&summary(report));
    text += "\n";
    text += &remark_list(report);
    if report.ok {
        text += "All is well.\n";
    }
    text + &problem_list(report)
}

/// A line for each node, unless there are too many for one screen.
fn node_table(report: &Report) -> String {
    if report.nodes.is_empty() || report.nodes.len() > NODE_LINES_MAX {
        return String::new();
    }
    let mut rows = vec![["NODE", "STATE", "ANSWERS", "USED", "FREE", "PROVISIONED"].map(str::to_owned)];
    for node in &report.nodes {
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

fn summary(report: &Report) -> Vec<[String; 2]> {
    let mut rows = Vec::new();
    let mut add = |name: &str, text: String| rows.push([name.to_owned(), text]);
    if report.nodes.len() > NODE_LINES_MAX {
        add("nodes", sum_of_nodes(report));
    }
    let voters: Vec<&MemberRow> = report.etcd_members.iter().filter(|member| member.votes).collect();
    if !voters.is_empty() {
        let answering = voters.iter().filter(|member| member.responds).count();
        add("etcd", format!("{answering} of {} answering", counted(voters.len(), "voting member")));
    }
    let DiskCounts { in_site, complete, on_no_host, on_this_host, on_other_hosts, copies_to_move } = report.disks;
    if !report.nodes.is_empty() {
        let unattached = if on_no_host > 0 { format!(", {on_no_host} on no host") } else { String::new() };
        add("site", format!("{}, {complete} with all copies in sync{unattached}", counted(in_site, "disk")));
    }
    if copies_to_move > 0 {
        add("rebalance", format!("{} to go", counted(copies_to_move, "move")));
    }
    add("this host", counted(on_this_host, "disk"));
    if report.other_hosts > 0 {
        add("other hosts", format!("{} on {}", counted(on_other_hosts, "disk"), counted(report.other_hosts, "host")));
    }
    add("backups", backups(&report.backups));
    for DriveRow { mount_point, total_bytes, available_bytes } in &report.drives {
        let [free, total] = [*available_bytes, *total_bytes].map(size::rounded);
        add("drive", format!("{mount_point} has {free} free of {total}"));
    }
    if let Some(seconds) = report.certificate_seconds {
        add("certificates", format!("valid for {}", duration::rounded(seconds)));
    }
    rows
}

fn sum_of_nodes(report: &Report) -> String {
    let sum = |bytes: fn(&NodeRow) -> Option<u64>| {
        size::rounded(report.nodes.iter().filter_map(bytes).fold(0, u64::saturating_add))
    };
    format!(
        "{} of {} answering, with {} used, {} free and {} provisioned",
        report.nodes.iter().filter(|node| node.answers).count(),
        report.nodes.len(),
        sum(|node| node.used_bytes),
        sum(|node| node.free_bytes),
        sum(|node| Some(node.promised_bytes))
    )
}

/// Two lines for each remark. Subjects with the same remark share them. Only the remedies of problems are indented.
fn remark_list(report: &Report) -> String {
    let mut groups: Vec<Vec<&Remark>> = Vec::new();
    for remark in &report.remarks {
        match groups.iter_mut().find(|group| group[0].description == remark.description) {
            Some(group) => group.push(remark),
            None => groups.push(vec![remark]),
        }
    }
    let mut text = String::new();
    for group in groups {
        let subjects: Vec<&str> = group.iter().map(|remark| remark.subject.as_str()).collect();
        let Remark { description, remedy, .. } = group[0];
        let place = if subjects.iter().any(|subject| subject.contains(" on ")) { ", on each such host" } else { "" };
        let line = one_line(&format!("Note: {}: {description}", subjects.join(", ")));
        text += &format!("{line}\nTo change that{place}: {}\n", one_line(remedy));
    }
    if text.is_empty() { text } else { text + "\n" }
}

/// Two lines for each problem. A dead host gives many disks the same problem, which is listed once.
fn problem_list(report: &Report) -> String {
    let mut groups: Vec<Vec<&Problem>> = Vec::new();
    for problem in &report.problems {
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

fn backups(counts: &BackupCounts) -> String {
    let age = |time_s| duration::rounded(now_s().saturating_sub(time_s));
    let disks = counted(counts.scheduled_disks, "disk");
    match (counts.job_succeeded_s, counts.oldest_check_s) {
        (Some(0), _) => "of PVCs each night, and no job has succeeded yet".to_owned(),
        (Some(time_s), _) => format!("of PVCs each night, last made and checked {} ago", age(time_s)),
        (None, Some(time_s)) => format!("of {disks} each night, last checked {} ago", age(time_s)),
        (None, None) if counts.scheduled_disks > 0 => format!("of {disks} each night, not checked yet"),
        (None, None) if counts.is_job_unseen => "not seen".to_owned(),
        (None, None) => "none are scheduled".to_owned(),
    }
}

const NODE_LINES_MAX: usize = 12;
const PROBLEMS_MAX: usize = 12;
const SUBJECTS_MAX: usize = 3;

#[cfg(test)]
pub mod tests {
    use super::*;
    use health::status::report::Kind;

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

    #[test]
    fn problems_of_a_thousand_disks_fit_one_screen() {
        let mut report = Report::default();
        for number in 0..1000 {
            report.add(Kind::Copies, format!("disk vm-{number}"), "node-a does not answer", "wait");
            report.add(Kind::Backup, format!("disk vm-{number}"), "no backup", format!("back up {number}"));
        }
        assert_eq!(report.finish(), 2000);
        let text = for_people(&report);
        assert!(text.contains("disk vm-0, disk vm-1, disk vm-2 and 997 more: node-a does not answer\n"), "{text}");
        assert!(text.lines().count() < 30 && !text.contains("All is well"), "{text}");
    }
}
