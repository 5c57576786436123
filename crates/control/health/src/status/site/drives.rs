//! The problems of the drives that the nodes of a site have listed.

use crate::limits::is_space_low;
use crate::problem::remedies::AtReplica;
use crate::problem::{Bytes, Finding, Problem};
use manager::words::copies;
use model::{DriveReport, DriveState};
use replication_io::drive_choice::best;

/// Finds the problems of a node's drives.
pub fn judge(replica: AtReplica<'_>, drives: &[DriveReport]) -> Vec<Finding> {
    let node = replica.node;
    match drives {
        [root] if root.state == DriveState::Active => {
            let drain = if replica.is_cluster {
                format!("kubectl annotate node {node} sealblk.io/evacuate=true")
            } else {
                format!("sealblk node drain {node}")
            };
            let rot = root.is_rotting.then_some(Problem::DriveRots { drain });
            rot.into_iter().chain(lack_of_space(root)).map(|problem| problem.of(format!("node {node}"))).collect()
        }
        _ => {
            let mut findings: Vec<Finding> = drives.iter().flat_map(|drive| judge_named(replica, drive)).collect();
            findings.extend(copies_in_root(replica, drives));
            findings
        }
    }
}

fn judge_named(replica: AtReplica<'_>, drive: &DriveReport) -> Vec<Finding> {
    let name = &drive.name;
    let subject = format!("drive {name} of {}", replica.node);
    let mut findings = Vec::new();
    match drive.fault.clone() {
        // The disks that lack a copy are problems of their own.
        Some(_) if drive.state == DriveState::Removed => {}
        Some(reason) => {
            let remedy = replica.run(&format!("drive remove {name}    # only if it is gone for good"));
            return vec![Problem::DriveFails { reason, remedy }.of(&subject)];
        }
        None if drive.state == DriveState::Active || drive.copies > 0 => {
            if drive.is_rotting {
                let rot = Problem::DriveRots { drain: format!("drive drain {name}") }.of(&subject);
                findings.push(Finding { remedy: replica.run(&rot.remedy), ..rot });
            }
            findings.extend(lack_of_space(drive).map(|problem| problem.of(&subject)));
        }
        None => {}
    }
    if drive.former_copies > 0 {
        let remedy = if replica.is_cluster {
            "wait for upkeep; the status names each former copy that upkeep does not delete"
        } else {
            "wait for upkeep, or see `sealblk replica clean` on that node"
        };
        findings.push(Problem::FormerCopies { remedy: remedy.to_owned() }.of(&subject));
    }
    findings.extend(warning_for_state(replica, drive).map(|warning| warning.of(&subject)));
    findings
}

/// Finds copies that have come to the root while the node had no other drive.
fn copies_in_root(replica: AtReplica<'_>, drives: &[DriveReport]) -> Option<Finding> {
    let root = drives.iter().find(|drive| drive.state == DriveState::Closed && drive.copies > 0)?;
    let remedy = match best(drives, root.name.class()) {
        Some(_) => replica.run("drive drain root"),
        // The root is the place for the class that no drive has.
        None if drives.iter().any(|drive| drive.state == DriveState::Active) => return None,
        None => format!("mount a drive with room below `_drives/{}`", root.name.class()),
    };
    let problem = Problem::CopiesInRoot { copies: copies(root.copies), remedy };
    Some(problem.of(format!("drive {} of {}", root.name, replica.node)))
}

fn warning_for_state(replica: AtReplica<'_>, drive: &DriveReport) -> Option<Problem> {
    let leaves =
        |state: &str, remedy: &str| Some(Problem::DriveLeaves { state: state.to_owned(), remedy: remedy.to_owned() });
    match drive.state {
        DriveState::Active if drive.id.is_root() => Some(Problem::RootIsDrive),
        DriveState::Active | DriveState::Closed => None,
        _ if drive.copies > 0 => {
            leaves(&format!("has {} to give up", copies(drive.copies)), "wait for upkeep, and see `sealblk drive list`")
        }
        _ if drive.former_copies > 0 || drive.id.is_root() => None,
        DriveState::Removed => leaves("is removed", "unmount it"),
        DriveState::Draining | DriveState::ForceDraining => leaves(
            "is drained",
            &replica.run(&format!("drive remove {}    # or `drive add`, to use it again", drive.name)),
        ),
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
        let replica = AtReplica { node: &"a".parse().unwrap(), is_cluster: false };
        judge(replica, &drives).into_iter().for_each(|finding| report.add(finding));
        let noted: Vec<&str> = report.remarks.iter().map(|remark| remark.subject.as_str()).collect();
        assert_eq!(noted, ["drive root of a", "drive hdd/removed of a"]);
        let remedies = report.remedies();
        let named: Vec<&str> = remedies.iter().filter_map(|line| line.split(' ').nth(1)).collect();
        assert_eq!(named, ["hdd/hung", "hdd/rotting", "hdd/full"]);

        let root = DriveReport { id: DriveId::ROOT, state: DriveState::Closed, copies: 2, ..drive("root") };
        assert_eq!(judge(replica, &[root.clone(), drive("hdd/a")]), []);
        assert!(judge(replica, std::slice::from_ref(&root))[0].remedy.starts_with("mount a drive"));
        let in_cluster = judge(AtReplica { is_cluster: true, ..replica }, &[root, drive("default/a")]);
        assert!(in_cluster[0].remedy.ends_with("spec.nodeName=a) -- sealblk drive drain root"), "{in_cluster:?}");
    }
}
