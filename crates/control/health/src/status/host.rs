//! The figures and the problems of this host, from the state that its exporter reports to Prometheus.

use std::path::Path;

use super::findings::{Excuse, Findings};
use super::lock::{UNLOCK, are_keys_shut};
use super::report::{DriveRow, Kind, is_space_low};
use super::{backups, keys, site, vms};
use crate::metrics::{Answer, Disk, Duty, Host, Obstacle, Replica, UnitState};
use crate::survey::{Survey, duties};
use admin::discovery::drive_dirs;
use admin::snapshots::now_s;
use admin::volume_status::{StatusSource, VolumeStatus};
use block_io::size;
use host_disks::mounts::guard::{self, Exposed};
use host_disks::{Root, rekey};
use manager::VolumeOptions;
use manager::installed::DiskFile;
use manager::words::{one_line, shell_word};
use model::DriveState;

/// Looks at this host's disks, drives, backups and certificate. `options` are those of the command line. `has_site`
/// says whether options with the host's defaults lead to a site or a cluster.
pub fn findings(
    survey: &Survey,
    options: &VolumeOptions,
    this_host: &host_disks::Host,
    has_site: fn(&VolumeOptions) -> bool,
) -> Findings {
    let mut findings = Findings::default();
    let host = survey.host();
    let files = survey.disk_files();
    judge(&host, &files, &mut findings);
    let duties = duties::observe(survey, &host.backups, &files);
    backups::judge_disks(&host.backups, &duties.unreached, &mut findings);
    backups::judge_vanished(&files, &mut findings);
    for dir in survey.dirs() {
        backups::remark_on_restores(dir, &mut findings);
        // A drive may have begun to hang.
        if host.unread.is_empty() {
            drive_dirs(dir).iter().for_each(|drive| backups::remark_on_restores(drive, &mut findings));
        }
    }
    if !options.clone().with_defaults().is_ok_and(|options| has_site(&options)) {
        host.replicas.iter().for_each(|replica| judge_drives(replica, &mut findings));
    }
    site::judge_certificate(options, &mut findings);
    keys::judge(options, &files, &mut findings);
    vms::judge(&files, &idle_disks(&host, &files), &mut findings);
    judge_mount_points(&mut findings);
    note_unfinished_changes(this_host, &files, &mut findings);
    for unit in &duties.units {
        judge_unit(unit, &mut findings);
    }
    findings
}

fn judge(host: &Host, files: &[DiskFile], findings: &mut Findings) {
    for (path, obstacle) in &host.unread {
        // The drive of such a copy has a finding of its own.
        if matches!(obstacle, Obstacle::Error) && !disk_format::node_root::drive_of(path).is_root() {
            continue;
        }
        let description = match obstacle {
            Obstacle::Error => "cannot be read, or has a mistake",
            _ => words_for(*obstacle),
        };
        findings.add(Kind::Unseen, path.display(), description, remedy_for(*obstacle, "sealblk check-config"));
    }
    for disk in host.disks.iter().filter(|disk| disk.is_expected) {
        findings.disks.push(disk.name.volume.clone());
        judge_disk(disk, service_of(disk, files), findings);
    }
    for device in host.failed_devices.iter().filter(|device| device.is_present) {
        let remedy = format!("sealblk disk map {}    # after you have unmounted it", device.name);
        findings.add(Kind::NotServed, format!("disk {}", device.name), "its block device has failed", remedy);
    }
    for replica in &host.replicas {
        judge_replica(replica, findings);
    }
    for (path, file_system) in &host.file_systems {
        let mount_point = path.display().to_string();
        if is_space_low(file_system.free_bytes, file_system.size_bytes) {
            let description = format!("has only {} free", size::rounded(file_system.free_bytes));
            let remedy = "fstrim --all    # in the guests; or delete snapshots";
            findings.add(Kind::Space, format!("drive {mount_point}"), description, remedy);
        }
        findings.drives.push(DriveRow {
            mount_point,
            total_bytes: file_system.size_bytes,
            available_bytes: file_system.free_bytes,
        });
    }
    let has_upkeep = host.upkeep.as_ref().is_some_and(|summary| now_s().abs_diff(summary.time_s) <= ROUND_AGE_MAX_S);
    if !host.replicas.is_empty() && !has_upkeep {
        let description = "has not looked at the nodes lately, so the host repairs no copy";
        findings
            .add(Kind::Service, "upkeep", description, "systemctl restart sealblk-upkeep")
            .unless(Excuse::NoSiteOfHosts);
    }
}

/// The names of the disks whose processes say that no VM is connected.
fn idle_disks<'a>(host: &Host, files: &'a [DiskFile]) -> Vec<&'a str> {
    let names_where = |has_machine: bool| -> Vec<&'a str> {
        let fits = |disk: &&Disk| matches!(&disk.answer, Answer::Status(status) if status.device.machine.is_some() == has_machine);
        host.disks.iter().filter(fits).filter_map(|disk| service_of(disk, files)).collect()
    };
    // A second process may serve a snapshot of a disk, or stand by for it.
    let used = names_where(true);
    names_where(false).into_iter().filter(|name| !used.contains(name)).collect()
}

fn judge_mount_points(findings: &mut Findings) {
    for Exposed { disk, mount_point, entry } in guard::exposed(&Root::new("/")).unwrap_or_default() {
        let description = format!(
            "{} is on the host's own drive, and takes unencrypted data while the disk is not mounted",
            mount_point.join(entry).display()
        );
        let dir = shell_word(&mount_point.display().to_string());
        let remedy = format!("umount {dir}; chattr -i {dir}    # then empty it, run chattr +i, and mount it again");
        findings.add(Kind::Space, format!("disk {disk}"), one_line(&description), remedy);
    }
}

fn note_unfinished_changes(host: &host_disks::Host, files: &[DiskFile], findings: &mut Findings) {
    for name in files.iter().filter_map(|file| file.name.parse().ok()) {
        if rekey::is_unfinished(host, &name) {
            let description = "its change of key has not ended, so the old key may still open its data";
            findings.remark(format!("disk {name}"), description, format!("sealblk disk rekey {name}"));
        }
        if let Some(command) = host_disks::relocate::unfinished_command(host, &name) {
            findings.remark(format!("disk {name}"), "its move to another drive has not ended", command.to_string());
        }
    }
}

fn judge_unit(state: &UnitState, findings: &mut Findings) {
    let unit = state.duty.unit();
    let description = match state.duty {
        Duty::EtcdMembers => "does not run, so the host does not look after etcd",
        Duty::NightlyBackups => "does not run, so the host makes no nightly backups",
    };
    match state.is_running {
        Some(true) => {}
        Some(false) => {
            findings.add(Kind::Service, unit, description, format!("systemctl start {unit}"));
        }
        None => {
            findings.add(
                Kind::Unseen,
                unit,
                "systemd does not say whether it runs",
                format!("systemctl status {unit}"),
            );
        }
    }
}

/// The name of a disk's settings file and service. `None` for a process that was started by hand.
fn service_of<'a>(disk: &Disk, files: &'a [DiskFile]) -> Option<&'a str> {
    let has_folder = |file: &&DiskFile| file.folder().as_deref() == Some(Path::new(&disk.name.name));
    let has_id = |file: &&DiskFile| file.replicated_id().is_some_and(|id| id.to_string() == disk.name.volume);
    let file = files.iter().find(has_folder).or_else(|| files.iter().find(has_id))?;
    Some(&file.name)
}

fn judge_disk(disk: &Disk, service: Option<&str>, findings: &mut Findings) {
    let name = service.unwrap_or(&disk.name.name);
    let subject = format!("disk {name}");
    let volume = &disk.name.volume;
    match &disk.answer {
        Answer::Status(status) => {
            findings.served.push(volume.clone());
            judge_process(status, name, volume, findings);
        }
        Answer::NoProcess => {
            let remedy = match service {
                Some(_) if are_keys_shut() => UNLOCK.to_owned(),
                Some(name) => format!("systemctl start sealblk@{name}"),
                None => "sealblk disk list    # then serve it again, or remove its sockets".to_owned(),
            };
            // A disk may have settings on several hosts.
            findings
                .add(Kind::NotServed, subject, "no process serves it", remedy)
                .unless(Excuse::InUse(volume.clone()));
        }
        Answer::Unknown(obstacle) => {
            let remedy = remedy_for(*obstacle, &format!("sealblk disk status {name}"));
            findings.add(Kind::Unseen, subject, format!("its process {}", words_for(*obstacle)), remedy);
        }
    }
}

/// Judges what a disk's process says.
fn judge_process(status: &VolumeStatus, name: &str, volume: &str, findings: &mut Findings) {
    let subject = &format!("disk {name}");
    let remedy = &format!("sealblk disk status {name}");
    let in_site = || Excuse::InSite(volume.to_owned());
    if let Some(trouble) = status.device.origin.as_ref().and_then(|origin| origin.trouble.as_ref()) {
        findings.add(Kind::NotServed, subject, format!("its origin fails: {trouble}"), remedy);
    }
    if let Some(copies) = status.copies.as_ref().filter(|copies| copies.source == StatusSource::Writer) {
        let wanted = copies.present().count();
        if !copies.writable {
            findings.add(Kind::NotServed, subject, "its writes wait for copies", remedy);
        } else if copies.in_sync < wanted {
            let description = format!("degraded, with {}/{wanted} copies in sync", copies.in_sync);
            findings.add(Kind::Copies, subject, description, remedy).unless(in_site());
        }
    }
    if let Some(integrity) = &status.integrity
        && (integrity.lost_blocks > 0 || integrity.unrepaired_bytes > 0)
    {
        let description = "some of its blocks are damaged, and were not healed";
        findings.add(Kind::Damage, subject, description, remedy).unless(in_site());
    }
}

fn judge_replica(replica: &Replica, findings: &mut Findings) {
    let subject = format!("the replica of {}", replica.root.display());
    let look = format!("sealblk replica status {}", replica.root.display());
    match &replica.answer {
        Answer::NoProcess => {
            findings.add(Kind::Service, subject, "does not run", "systemctl start sealblk-replica");
        }
        Answer::Unknown(obstacle) => {
            findings.add(Kind::Unseen, subject, words_for(*obstacle), remedy_for(*obstacle, &look));
        }
        Answer::Status(status) => {
            if let Some(trouble) = status.drive_fault.as_ref().or(status.refused_version.as_ref()) {
                findings.add(Kind::Service, subject, trouble, look);
            }
            for mount_point in &status.unused_mounts {
                let description = "is not used: a node has up to 128 drives, each at _drives/CLASS/NAME, with names of letters, digits, '-', '_' and '.'";
                let remedy = format!("umount {}    # then mount it at such a place", shell_word(mount_point));
                findings.add(Kind::Space, format!("the mount at {mount_point}"), description, remedy);
            }
        }
    }
}

/// Names the faulty drives of a host that has no site to report them.
fn judge_drives(replica: &Replica, findings: &mut Findings) {
    let Answer::Status(status) = &replica.answer else { return };
    for drive in status.drives.iter().filter(|drive| !drive.id.is_root() && drive.state != DriveState::Removed) {
        if let Some(fault) = &drive.fault {
            let remedy = format!("sealblk drive list --root {}", replica.root.display());
            findings.add(Kind::Node, format!("drive {}", drive.name), fault, remedy);
        }
    }
}

/// Completes a sentence about something that could not be asked or read.
fn words_for(obstacle: Obstacle) -> &'static str {
    match obstacle {
        Obstacle::Timeout => "does not answer",
        Obstacle::Permission => "is closed to this user",
        Obstacle::Error => "answers with an error",
    }
}

fn remedy_for(obstacle: Obstacle, otherwise: &str) -> String {
    if matches!(obstacle, Obstacle::Permission) { "sudo sealblk status".to_owned() } else { otherwise.to_owned() }
}

/// The limit of the alert `SealblkUpkeepStalls`.
const ROUND_AGE_MAX_S: u64 = 120;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::{DiskName, FileSystem};
    use crate::status::report::Report;
    use admin::integrity::Integrity;
    use admin::testing::device;

    fn remedies(host: Host) -> Vec<String> {
        let mut findings = Findings::default();
        judge(&host, &[], &mut findings);
        let mut report = Report::default();
        findings.add_to(&mut report, None, None);
        report.remedies()
    }

    fn with_disk(answer: Answer<VolumeStatus>) -> Host {
        let name = DiskName { volume: String::new(), name: "vm-1".to_owned(), pvc: None };
        Host { disks: vec![Disk { name, is_expected: true, answer }], ..Host::default() }
    }

    #[test]
    fn disk_is_well_only_if_its_process_has_said_so() {
        let status = |lost_blocks| {
            let integrity = Some(Integrity { lost_blocks, ..Integrity::default() });
            Answer::Status(VolumeStatus { device: device(), jobs: Vec::new(), copies: None, integrity })
        };
        assert!(remedies(with_disk(status(0))).is_empty());
        assert_eq!(remedies(with_disk(status(1))), ["disk vm-1: sealblk disk status vm-1"]);
        assert_eq!(remedies(with_disk(Answer::Unknown(Obstacle::Permission))), ["disk vm-1: sudo sealblk status"]);
        assert_eq!(remedies(with_disk(Answer::Unknown(Obstacle::Timeout))).len(), 1);
        assert_eq!(remedies(with_disk(Answer::NoProcess)).len(), 1);
    }

    #[test]
    fn drive_with_less_than_15_percent_free_is_a_problem() {
        let problems = |free_bytes| {
            let file_systems = [("/".into(), FileSystem { size_bytes: 100, free_bytes })].into();
            remedies(Host { file_systems, ..Host::default() }).len()
        };
        assert_eq!([problems(15), problems(14)], [0, 1]);
    }
}
