//! The result of `sealblk status`, as a text for people.

use crate::cli::{duration, one_line, size, table};
use admin::snapshots::now_s;
use health::metrics::StatusSummary;
use health::problem::Finding;
use health::proof::{Guarantee, Proof, State};
use health::status::report::{DiskCounts, DriveRow, NodeRow, ProofRow, Report};
use manager::words::counted;

pub fn for_people(report: &Report) -> String {
    let mut parts = vec![node_table(report), table::format(&summary(report)), table::format(&proofs(report))];
    parts.push(warning_list(report));
    parts.push(if report.ok { verdict(report) } else { problem_list(report) });
    parts.retain(|part| !part.is_empty());
    parts.join("\n")
}

fn verdict(report: &Report) -> String {
    let warnings = counted(report.remarks.len(), "warning");
    match report.remarks.len() {
        0 => "All is well.\n".to_owned(),
        _ => format!("All is well, with {warnings}. `sealblk status --accept WARNING` accepts one for good.\n"),
    }
}

/// A line for each guarantee. The lines of the disks have the worst state, and how many disks have each.
fn proofs(report: &Report) -> Vec<[String; 3]> {
    let mut rows = Vec::new();
    for (guarantee, states) in StatusSummary::of(report).proofs {
        let Some(worst) = states.keys().max() else { continue };
        let text = match report.proofs.iter().find(|row| row.guarantee == guarantee) {
            Some(row) if guarantee >= Guarantee::Etcd => {
                let finding = row.proof.findings().iter().min_by_key(|finding| finding.is_warning());
                let of_finding = finding.map(|finding| format!("{}: {}", finding.subject, finding.description));
                evidence(&row.proof).or(of_finding).unwrap_or_default()
            }
            _ => {
                let others = states.iter().rev().skip(1).map(|(state, count)| format!("; {count} {state}"));
                counted(states[worst] as usize, "disk") + &others.collect::<String>()
            }
        };
        rows.push([guarantee.to_string(), state_word(*worst), text]);
    }
    rows
}

pub(super) fn state_word(state: State) -> String {
    if state.is_well() { state.to_string() } else { state.to_string().to_uppercase() }
}

/// The evidence of a proof, with its age.
pub(super) fn evidence(proof: &Proof) -> Option<String> {
    let age = proof.age_s().map(|age_s| format!(" {} ago", duration::rounded(age_s))).unwrap_or_default();
    (!proof.evidence().is_empty()).then(|| one_line(proof.evidence()) + &age)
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
            if node.is_cordoned { "cordoned" } else { node.state }.to_owned(),
            if node.answers { "yes" } else { "no" }.to_owned(),
            size::rounded_or(node.used_bytes, "?"),
            size::rounded_or(node.free_bytes, "?"),
            size::rounded(node.promised_bytes),
        ]);
    }
    table::format(&rows)
}

fn summary(report: &Report) -> Vec<[String; 2]> {
    let mut rows = Vec::new();
    let mut add = |name: &str, text: String| rows.push([name.to_owned(), text]);
    if report.nodes.len() > NODE_LINES_MAX {
        add("nodes", sum_of_nodes(report));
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
    add("backups", backups(report));
    for DriveRow { mount_point, total_bytes, available_bytes } in &report.drives {
        let [free, total] = [*available_bytes, *total_bytes].map(size::rounded);
        add("drive", format!("{mount_point} has {free} free of {total}"));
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

/// Two lines for each warning, with the remedy of its first subject. Only the remedies of problems are indented.
fn warning_list(report: &Report) -> String {
    let groups = grouped(&report.remarks, |one, other| one.description == other.description);
    let mut text = String::new();
    for group in groups.iter().take(GROUPS_MAX) {
        let Finding { description, remedy, .. } = group[0];
        let code = group.iter().map(|warning| &warning.code).max().expect("a group has a warning");
        let line = format!("{}: {}: {description}", format!("Warning {code}").trim_end(), subjects(group));
        let scope = if group.iter().all(|warning| warning.remedy == *remedy) { "" } else { " for the first" };
        text += &format!("{}\nTo change that{scope}: {}\n", one_line(&line), one_line(remedy));
    }
    if groups.len() > GROUPS_MAX {
        text += "There are more warnings, which --json lists.\n";
    }
    text
}

/// Two lines for each problem. A dead host gives many disks the same problem, which is listed once.
fn problem_list(report: &Report) -> String {
    let groups =
        grouped(&report.problems, |one, other| one.description == other.description && one.remedy == other.remedy);
    let mut text = String::new();
    for group in groups.iter().take(GROUPS_MAX) {
        text += &format!("{}: {}\n    {}\n", subjects(group), group[0].description, group[0].remedy);
    }
    if groups.len() > GROUPS_MAX {
        text += "There are more problems, which --json lists.\n";
    }
    text
}

fn grouped(findings: &[Finding], are_alike: fn(&Finding, &Finding) -> bool) -> Vec<Vec<&Finding>> {
    let mut groups: Vec<Vec<&Finding>> = Vec::new();
    for finding in findings {
        match groups.iter_mut().find(|group| are_alike(group[0], finding)) {
            Some(group) => group.push(finding),
            None => groups.push(vec![finding]),
        }
    }
    groups
}

fn subjects(group: &[&Finding]) -> String {
    let named: Vec<&str> = group.iter().take(SUBJECTS_MAX).map(|one| one.subject.as_str()).collect();
    match group.len() - named.len() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}

fn backups(report: &Report) -> String {
    let counts = &report.backups;
    let is_unseen =
        |row: &ProofRow| matches!(row.guarantee, Guarantee::Backup | Guarantee::Hosts) && !row.proof.state().is_well();
    let age = |time_s| duration::rounded(now_s().saturating_sub(time_s));
    let disks = counted(counts.scheduled_disks, "disk");
    match (counts.job_succeeded_s, counts.oldest_check_s) {
        (Some(0), _) => "of PVCs each night, and no job has succeeded yet".to_owned(),
        (Some(time_s), _) => format!("of PVCs each night, last made and checked {} ago", age(time_s)),
        (None, Some(time_s)) => format!("of {disks} each night, last checked {} ago", age(time_s)),
        (None, None) if counts.scheduled_disks > 0 => format!("of {disks} each night, not checked yet"),
        (None, None) if counts.is_job_unseen => "not seen".to_owned(),
        (None, None) if !report.is_cluster && report.proofs.iter().any(is_unseen) => "none are seen".to_owned(),
        (None, None) => "none are scheduled".to_owned(),
    }
}

const NODE_LINES_MAX: usize = 12;
const GROUPS_MAX: usize = 12;
const SUBJECTS_MAX: usize = 3;

#[cfg(test)]
pub mod tests {
    use super::*;
    use health::problem::{CATALOG, Problem};
    use health::proof::DiskProofs;
    use health::status::acceptance::Accepted;
    use health::status::report::{BackupCounts, MemberRow};

    /// All that `status --json` can print, with a problem of each kind.
    pub fn json() -> serde_json::Value {
        let a = || "a".to_owned();
        let node = |state| NodeRow {
            node: a(),
            state,
            is_cordoned: false,
            answers: true,
            used_bytes: Some(1),
            free_bytes: Some(1),
            promised_bytes: 1,
        };
        let mut report = Report {
            nodes: ["active", "draining", "removed", "unlisted"].map(node).into(),
            etcd_members: vec![MemberRow { member: a(), votes: true, responds: true }],
            drives: vec![DriveRow { mount_point: a(), total_bytes: 1, available_bytes: 1 }],
            accepted: vec![Problem::PlainKeys.of(a())],
            backups: BackupCounts {
                scheduled_disks: 1,
                oldest_check_s: Some(1),
                job_succeeded_s: Some(1),
                is_job_unseen: false,
            },
            certificate_seconds: Some(1),
            ..Report::default()
        };
        for entry in CATALOG {
            let mut finding = Problem::PlainKeys.of(a());
            finding.kind = entry.kind;
            report.add_disk(a(), Some(uuid::Uuid::nil()), DiskProofs::all(finding.into()));
        }
        let accepted = serde_json::from_str(r#"{"state": "accepted"}"#).unwrap();
        report.add_site_proof(Guarantee::Etcd, accepted);
        report.add_site_proof(Guarantee::Hosts, Proof::proven(a()).at(1));
        report.add_site_proof(Guarantee::Certificates, Proof::unneeded(a()));
        report.add_site_proof(Guarantee::Invitations, Proof::unknown(a()));
        serde_json::to_value(report).unwrap()
    }

    #[test]
    fn problems_of_a_thousand_disks_fit_one_screen() {
        let mut report = Report::default();
        for number in 0..1000 {
            let disk = format!("disk vm-{number}");
            report.add(Problem::Degraded { state: "node-a does not answer".into(), remedy: "wait".into() }.of(&disk));
            report.add(
                Problem::BackupSurplus { reason: "no backup".into(), remedy: format!("back up {number}") }.of(&disk),
            );
        }
        report.finish(&Accepted::default());
        assert_eq!(report.problems.len(), 2000);
        let text = for_people(&report);
        assert!(text.contains("disk vm-0, disk vm-1, disk vm-2 and 997 more: node-a does not answer\n"), "{text}");
        assert!(text.lines().count() < 30 && !text.contains("All is well"), "{text}");
    }
}
