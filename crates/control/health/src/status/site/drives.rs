//! The problems of the drives that the nodes of a site have listed.

use crate::limits::is_space_low;
use crate::problem::remedies::on_host;
use crate::problem::{Bytes, Finding, Problem};
use manager::words::copies;
use model::{DriveReport, DriveState, NodeName};

/// Finds the problems of a node's drives. `drain_node` is the command that moves all copies off the node.
pub fn judge(node: &NodeName, drives: &[DriveReport], drain_node: String) -> Vec<Finding> {
    match drives {
        [root] if root.state == DriveState::Active => {
            let rot = root.is_rotting.then_some(Problem::DriveRots { drain: drain_node });
            rot.into_iter().chain(lack_of_space(root)).map(|problem| problem.of(format!("node {node}"))).collect()
        }
        _ => drives.iter().flat_map(|drive| judge_named(node, drive)).collect(),
    }
}

fn judge_named(node: &NodeName, drive: &DriveReport) -> Vec<Finding> {
    let name = &drive.name;
    let subject = format!("drive {name} of {node}");
    let on_its_host = |problem: Problem| {
        let finding = problem.of(&subject);
        Finding { remedy: on_host(&finding.remedy, node), ..finding }
    };
    let mut findings = Vec::new();
    match drive.fault.clone() {
        // The disks that lack a copy are problems of their own.
        Some(_) if drive.state == DriveState::Removed => {}
        Some(reason) => {
            let remedy = format!("sealblk drive remove {name}    # only if it is gone for good");
            return vec![on_its_host(Problem::DriveFails { reason, remedy })];
        }
        None if drive.state == DriveState::Active || drive.copies > 0 => {
            if drive.is_rotting {
                findings.push(on_its_host(Problem::DriveRots { drain: format!("sealblk drive drain {name}") }));
            }
            findings.extend(lack_of_space(drive).map(|problem| problem.of(&subject)));
        }
        None => {}
    }
    if drive.former_copies > 0 {
        findings.push(Problem::FormerCopies.of(&subject));
    }
    findings.extend(warning_for_state(drive).map(|warning| warning.of(&subject)));
    findings
}

fn warning_for_state(drive: &DriveReport) -> Option<Problem> {
    let leaves = |state: &str, remedy| Some(Problem::DriveLeaves { state: state.to_owned(), remedy });
    match drive.state {
        DriveState::Active if drive.id.is_root() => Some(Problem::RootIsDrive),
        DriveState::Active | DriveState::Closed => None,
        _ if drive.copies > 0 => {
            leaves(&format!("has {} to give up", copies(drive.copies)), "wait for upkeep, and see `sealblk drive list`")
        }
        _ if drive.former_copies > 0 || drive.id.is_root() => None,
        DriveState::Removed => leaves("is removed", "unmount it"),
        DriveState::Draining | DriveState::ForceDraining => {
            leaves("is drained", "run `sealblk drive remove` or `sealblk drive add` on that node")
        }
    }
}

fn lack_of_space(drive: &DriveReport) -> Option<Problem> {
    is_space_low(drive.free_bytes, drive.total_bytes).then_some(Problem::SpaceLow { free: Bytes(drive.free_bytes) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::report::Report;
    use model::DriveId;

    #[test]
    fn each_drive_with_a_problem_is_named() {
        let drive = |name: &str| DriveReport {
            id: DriveId(uuid::Uuid::new_v4()),
            name: name.parse().unwrap(),
            free_bytes: 50,
            total_bytes: 100,
            ..DriveReport::default()
        };
        let hangs = || Some("hangs".to_owned());
        let drives = [
            DriveReport { id: DriveId::ROOT, ..drive("root") },
            drive("hdd/sound"),
            DriveReport { fault: hangs(), ..drive("hdd/hung") },
            DriveReport { is_rotting: true, ..drive("hdd/rotting") },
            DriveReport { free_bytes: 1, ..drive("hdd/full") },
            DriveReport { fault: hangs(), state: DriveState::Removed, ..drive("hdd/removed") },
        ];
        let mut report = Report::default();
        judge(&"a".parse().unwrap(), &drives, String::new()).into_iter().for_each(|finding| report.add(finding));
        let noted: Vec<&str> = report.remarks.iter().map(|remark| remark.subject.as_str()).collect();
        assert_eq!(noted, ["drive root of a", "drive hdd/removed of a"]);
        let remedies = report.remedies();
        let named: Vec<&str> = remedies.iter().filter_map(|line| line.split(' ').nth(1)).collect();
        assert_eq!(named, ["hdd/hung", "hdd/rotting", "hdd/full"]);
    }
}
