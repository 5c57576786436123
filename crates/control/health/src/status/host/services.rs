//! The problems of this host's services, files and drives.

use std::io::ErrorKind;

use super::unseen;
use crate::limits::{ROUND_AGE_MAX_S, TENDING_AGE_MAX_S, is_space_low};
use crate::metrics::{Answer, Duty, Host, Obstacle, Replica, UnitState};
use crate::problem::remedies::{CHECK_CONFIG, own_node};
use crate::problem::{Bytes, Problem};
use crate::status::host_report::{Excuse, HostProblem, HostReport};
use crate::status::report::DriveRow;
use crate::survey::{Look, Survey, duties};
use admin::discovery::drive_dirs;
use admin::snapshots::now_s;
use host_disks::mounts::guard::{self, Exposed};
use host_disks::{Root, rekey, relocate};
use manager::operations::backup::unfinished_restores;
use manager::words::shell_word;
use model::DriveState;
use site_setup::SiteFiles;

pub fn judge(survey: &Survey, look: &Look, has_site: bool, report: &mut HostReport) {
    let host = &look.host;
    judge_files(host, report);
    judge_space(host, report);
    for device in host.failed_devices.iter().filter(|device| device.is_present) {
        report.add(Problem::DeviceFailed { disk: shell_word(&device.name) }.of(format!("disk {}", device.name)));
    }
    for replica in &host.replicas {
        judge_replica(replica, has_site, report);
    }
    let has_upkeep = host.upkeep.as_ref().is_some_and(|summary| now_s().abs_diff(summary.time_s) <= ROUND_AGE_MAX_S);
    if !host.replicas.is_empty() && !has_upkeep {
        let finding = Problem::UpkeepStalls.of("upkeep");
        report.problems.push(HostProblem { finding, unless: Some(Excuse::NoSiteOfHosts), is_repeated: false });
    }
    for Exposed { disk, mount_point, entry } in guard::exposed(&Root::new("/")).unwrap_or_default() {
        let entry = mount_point.join(entry).display().to_string();
        let dir = shell_word(&mount_point.display().to_string());
        report.add(Problem::MountPointExposed { entry, dir }.of(format!("disk {disk}")));
    }
    for unit in duties::observe(survey, &host.backups, &look.files).units {
        judge_unit(&unit, report);
    }
    if survey.is_of_package() && own_node().is_some() {
        judge_boot(report);
    }
}

/// Warns of the services of a site's host that are not enabled.
fn judge_boot(report: &mut HostReport) {
    for unit in ["sealblk-replica", "sealblk-site"] {
        let link = Root::new("/").at_boot(unit).symlink_metadata();
        if link.is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            report.add(Problem::UnitNotAtBoot { unit }.of(unit));
        }
    }
}

fn judge_files(host: &Host, report: &mut HostReport) {
    for (path, obstacle) in &host.unread {
        let problem = match obstacle {
            // The drive of such a copy has a finding of its own.
            Obstacle::Error if !disk_format::node_root::drive_of(path).is_root() => continue,
            Obstacle::Error => Problem::unseen("cannot be read, or has a mistake", CHECK_CONFIG),
            _ => unseen("", *obstacle, CHECK_CONFIG),
        };
        report.add(problem.of(path.display()));
    }
}

fn judge_space(host: &Host, report: &mut HostReport) {
    for (path, file_system) in &host.file_systems {
        let mount_point = path.display().to_string();
        if is_space_low(file_system.free_bytes, file_system.size_bytes) {
            report.add(Problem::SpaceLow { free: Bytes(file_system.free_bytes) }.of(format!("drive {mount_point}")));
        }
        report.drives.push(DriveRow {
            mount_point,
            total_bytes: file_system.size_bytes,
            available_bytes: file_system.free_bytes,
        });
    }
}

fn judge_replica(replica: &Replica, has_site: bool, report: &mut HostReport) {
    let subject = format!("the replica of {}", replica.root.display());
    let root = shell_word(&replica.root.display().to_string());
    let status = match &replica.answer {
        Answer::Status(status) => status,
        Answer::NoProcess => {
            return report.add(Problem::UnitStopped { unit: "sealblk-replica", effect: "offers no copy" }.of(subject));
        }
        Answer::Unknown(obstacle) => {
            return report.add(unseen("", *obstacle, &format!("sealblk replica status {root}")).of(subject));
        }
    };
    if let Some(reason) = status.drive_fault.as_ref().or(status.refused_version.as_ref()) {
        report.add(Problem::ReplicaFails { reason: reason.clone(), root: root.clone() }.of(&subject));
    }
    for mount_point in &status.unused_mounts {
        report.add(Problem::MountUnused { dir: shell_word(mount_point) }.of(format!("the mount at {mount_point}")));
    }
    if has_site {
        return;
    }
    if !replica.names.is_empty() {
        report.add(Problem::NoStore.of(&subject));
    }
    for drive in status.drives.iter().filter(|drive| !drive.id.is_root() && drive.state != DriveState::Removed) {
        if let Some(reason) = drive.fault.clone() {
            let remedy = format!("sealblk drive list --root {root}");
            report.add(Problem::DriveFails { reason, remedy }.of(format!("drive {}", drive.name)));
        }
    }
}

fn judge_unit(state: &UnitState, report: &mut HostReport) {
    let unit = state.duty.unit();
    let effect = match state.duty {
        Duty::EtcdMembers => "does not look after etcd",
        Duty::NightlyBackups => "makes no nightly backups",
    };
    let problem = match state.is_running {
        Some(true) if matches!(state.duty, Duty::EtcdMembers) && has_tending_stalled() => Problem::TendingStalls,
        Some(true) => return,
        Some(false) => Problem::UnitStopped { unit, effect },
        None => Problem::unseen("systemd does not say whether it runs", format!("systemctl status {unit}")),
    };
    report.add(problem.of(unit));
}

fn has_tending_stalled() -> bool {
    let begun = SiteFiles::new(&Root::new("/")).round_mark().metadata().and_then(|file| file.modified());
    begun.is_ok_and(|time| time.elapsed().is_ok_and(|age| age.as_secs() > TENDING_AGE_MAX_S))
}

/// Warns of the restores, moves and changes of key that have not ended.
pub fn note_unfinished_work(survey: &Survey, look: &Look, host: &host_disks::Host, report: &mut HostReport) {
    let mut dirs = survey.dirs().to_vec();
    // A drive may have begun to hang.
    if look.host.unread.is_empty() {
        dirs.extend(survey.dirs().iter().flat_map(|dir| drive_dirs(dir)));
    }
    for restore in dirs.iter().flat_map(|dir| unfinished_restores(dir)) {
        let remedy = format!("unless it runs, give the same command again; or give up with `{}`", restore.removal);
        report.add(Problem::Unfinished { work: "restore has not ended", remedy }.of(format!("disk {}", restore.name)));
    }
    for name in look.files.iter().filter_map(|file| file.name.parse().ok()) {
        if rekey::is_unfinished(host, &name) {
            let work = "change of key has not ended, so the old key may still open its data";
            report.add(
                Problem::Unfinished { work, remedy: format!("sealblk disk rekey {name}") }.of(format!("disk {name}")),
            );
        }
        if let Some(command) = relocate::unfinished_command(host, &name) {
            let work = "move to another drive has not ended";
            report.add(Problem::Unfinished { work, remedy: command.to_string() }.of(format!("disk {name}")));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::FileSystem;

    #[test]
    fn drive_with_less_than_15_percent_free_is_a_problem() {
        let problems = |free_bytes| {
            let file_systems = [("/".into(), FileSystem { size_bytes: 100, free_bytes })].into();
            let mut report = HostReport::default();
            judge_space(&Host { file_systems, ..Host::default() }, &mut report);
            report.problems.len()
        };
        assert_eq!([problems(15), problems(14)], [0, 1]);
    }
}
