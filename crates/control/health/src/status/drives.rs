//! The problems of the drives that the nodes of a site have listed.

use super::findings::on_host;
use super::report::{Kind, Remark, Report, is_space_low};
use block_io::size;
use manager::words::copies;
use model::{DriveReport, DriveState, NodeName};

/// Adds the problems of a node's drives to a report. `drain_node` is the command that moves all copies off the node.
pub fn judge(node: &NodeName, drives: &[DriveReport], drain_node: &str, report: &mut Report) {
    match drives {
        [root] if root.state == DriveState::Active => judge_only_drive(node, root, drain_node, report),
        _ => drives.iter().for_each(|drive| judge_named(node, drive, report)),
    }
}

fn judge_only_drive(node: &NodeName, root: &DriveReport, drain_node: &str, report: &mut Report) {
    let subject = format!("node {node}");
    if root.is_rotting {
        report.add(
            Kind::Node,
            &subject,
            "its drive keeps rotting",
            format!("{drain_node}    # then replace the drive"),
        );
    }
    judge_space(&subject, root, report);
}

fn judge_named(node: &NodeName, drive: &DriveReport, report: &mut Report) {
    let name = &drive.name;
    let subject = format!("drive {name} of {node}");
    let is_needed = drive.state == DriveState::Active || drive.copies > 0;
    match &drive.fault {
        // The disks that lack a copy are problems of their own.
        Some(_) if drive.state == DriveState::Removed => {}
        Some(fault) => {
            let remedy = format!("sealblk drive remove {name}    # only if it is gone for good");
            return report.add(Kind::Node, &subject, fault, on_host(&remedy, node));
        }
        None if is_needed => {
            if drive.is_rotting {
                let remedy = format!("sealblk drive drain {name}    # then replace the drive");
                report.add(Kind::Node, &subject, "keeps rotting", on_host(&remedy, node));
            }
            judge_space(&subject, drive, report);
        }
        None => {}
    }
    let mut remark = |description: &str, remedy: &str| {
        let description = description.to_owned();
        report.remarks.push(Remark { subject: subject.clone(), description, remedy: remedy.to_owned() });
    };
    if drive.former_copies > 0 {
        remark("keeps former copies", "wait for upkeep, or see `sealblk replica clean` on that node");
    }
    match drive.state {
        DriveState::Active if drive.id.is_root() => {
            remark(
                "has the links to all drives, so all copies of the node fail with it",
                "mount it below `_drives` instead",
            );
        }
        DriveState::Active | DriveState::Closed => {}
        _ if drive.copies > 0 => {
            remark(&format!("has {} to give up", copies(drive.copies)), "wait for upkeep, and see `sealblk drive list`")
        }
        _ if drive.former_copies > 0 || drive.id.is_root() => {}
        DriveState::Removed => remark("is removed", "unmount it"),
        DriveState::Draining | DriveState::ForceDraining => {
            remark("is drained", "run `sealblk drive remove` or `sealblk drive add` on that node");
        }
    }
}

fn judge_space(subject: &str, drive: &DriveReport, report: &mut Report) {
    if is_space_low(drive.free_bytes, drive.total_bytes) {
        let description = format!("has only {} free", size::rounded(drive.free_bytes));
        report.add(
            Kind::Space,
            subject,
            description,
            "fstrim --all    # in the guests; or delete snapshots, or add a drive or a node",
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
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
        judge(&"a".parse().unwrap(), &drives, "", &mut report);
        let noted: Vec<&str> = report.remarks.iter().map(|remark| remark.subject.as_str()).collect();
        assert_eq!(noted, ["drive root of a", "drive hdd/removed of a"]);
        let remedies = report.remedies();
        let named: Vec<&str> = remedies.iter().filter_map(|line| line.split(' ').nth(1)).collect();
        assert_eq!(named, ["hdd/hung", "hdd/rotting", "hdd/full"]);
    }
}
