//! What this host can prove by itself, from the state that its exporter reports to Prometheus.
//!
//! | module | contents |
//! | --- | --- |
//! | `local_disk` | a disk with its settings, its directory and its process |
//! | `served`, `storage`, `keys`, `backups` | the proofs of such a disk |
//! | `store` | what the host reads from its site |
//! | `services`, `lock`, [`certificate`] | the host's other problems |

mod backups;
pub mod certificate;
mod keys;
mod local_disk;
mod lock;
pub(super) mod served;
mod services;
mod storage;
mod store;

use std::time::Instant;

use super::acceptance::Accepted;
use super::disks::data::Scrubs;
use super::gather::Access;
use super::host_report::{DiskReport, HostProofs, HostReport, Role};
use super::{answer_by, in_thread};
use crate::metrics::Obstacle;
use crate::problem::Problem;
use crate::problem::remedies::{AS_ROOT, own_node};
use crate::proof::{DiskProofs, Proof};
use crate::survey::Survey;
use backups::Backups;
use keys::Keys;
use local_disk::LocalDisk;
use manager::{VolumeOptions, defaults};
use served::Vms;
use store::Stored;

/// Who wants the report of a host.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Asker {
    Command,
    /// Another host asks this host's upkeep, from which some directories are hidden.
    OtherHost,
}

/// Looks at this host's disks, drives, keys, backups and certificate. `options` are those of the command line.
pub fn report(survey: &Survey, options: &VolumeOptions, access: Access, asker: Asker, deadline: Instant) -> HostReport {
    let for_store = options.clone();
    let stored = in_thread(move || Stored::read(&for_store));
    let look = survey.look();
    let stored = answer_by(&stored, deadline).flatten();
    // Defaults that cannot be read are a problem of their own.
    let defaults = options.defaults.as_deref().and_then(|file| defaults::read(file).ok()).unwrap_or_default();
    let has_site = options.clone().with_defaults().is_ok_and(|options| (access.has_site)(&options));

    let mut report = HostReport::default();
    services::judge(survey, &look, has_site, &mut report);
    services::note_unfinished_work(survey, &look, &(access.this_host)(), &mut report);
    certificate::judge(options, asker, &mut report);
    let keys = Keys::load(&defaults, &look, stored.as_ref(), &mut report);
    keys.judge_theft(&(access.this_host)(), &look, &mut report);
    let backups = Backups { look: &look, defaults: &defaults, keys: &keys };
    backups.judge_others(survey, &mut report);
    for file in look.files.iter().filter(|file| manager::shared_settings::has_proposed_command(file)) {
        let path = manager::words::shell_word(&file.file.display().to_string());
        report.add(crate::problem::Problem::FreezeUnconfirmed { file: path }.of(format!("disk {}", file.name)));
    }
    if let Some(stored) = &stored {
        stored.judge_names(&(access.this_host)(), &look.files, &mut report);
    }
    let vms = Vms::read(&look);
    let disks = LocalDisk::all(&look);
    vms.judge_missing_disks(survey, &disks, &mut report);
    Vms::judge_autostarts(survey, &(access.this_host)(), &mut report);

    let mut proofs = HostProofs {
        disks: Vec::new(),
        wrapping_key: keys.trial(),
        images: stored.as_ref().map(|stored| stored.prove_images(options, asker)).unwrap_or_default(),
        unreached: Vec::new(),
        idle_scrubs: Scrubs::of(look.host.upkeep.as_ref().and_then(|summary| summary.scrub_every_s)),
        accepted: Accepted::of_host(),
        running_vms: vms.running_with(&disks),
    };
    if let (Asker::OtherHost, Some(stored), Some(summary)) = (asker, &stored, &look.host.upkeep) {
        proofs.unreached = stored.unreached_nodes(summary, options);
    }
    if asker == Asker::Command && stored.is_none() && !look.is_late() && own_node().is_some() {
        proofs.accepted.merge(&Accepted::of_dump(), None);
    }
    for disk in &disks {
        let served = vms.prove(disk);
        let backup = backups.prove(disk, &mut report.backups);
        let of_disk = if disk.is_read_only {
            DiskProofs { served, backup, ..DiskProofs::all(Proof::unneeded("it only shows the data of another disk")) }
        } else {
            let copies = storage::prove_copies(disk, &look, stored.as_ref());
            DiskProofs { served, copies, data: storage::prove_data(disk, &look, asker), key: keys.prove(disk), backup }
        };
        proofs.disks.push(report_of(disk, of_disk, &vms));
        if disk.role() != Role::Stored {
            report.disks.push(disk.seen.name.volume.clone());
        }
        if disk.status().is_some() {
            report.served.push(disk.seen.name.volume.clone());
        }
    }
    HostReport { proofs: Some(proofs), ..report }
}

fn report_of(disk: &LocalDisk<'_>, mut proofs: DiskProofs, vms: &Vms<'_>) -> DiskReport {
    proofs.name(&format!("disk {}", disk.name()), None);
    let machine = disk.status().and_then(|status| status.device.machine.as_ref());
    DiskReport {
        name: disk.name().to_owned(),
        volume: disk.volume,
        is_replicated: disk.is_replicated,
        role: disk.role(),
        guest: vms.guest_of(disk),
        machine: machine.map(|machine| machine.name.clone()),
        scrubs: disk.scrubs(),
        lacks_checksums: disk.lacks_checksums(),
        proofs,
    }
}

/// The problem of something that could not be asked or read. The text begins with `what`, which is empty or ends with a space.
fn unseen(what: &str, obstacle: Obstacle, remedy: &str) -> Problem {
    match obstacle {
        Obstacle::Timeout => Problem::unseen(format!("{what}does not answer"), remedy),
        Obstacle::Permission => Problem::unseen(format!("{what}is closed to this user"), AS_ROOT),
        Obstacle::Error => Problem::unseen(format!("{what}answers with an error"), remedy),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::{Answer, Disk, DiskName, Host};
    use crate::survey::Look;
    use admin::integrity::Integrity;
    use admin::testing::device;
    use admin::volume_status::VolumeStatus;
    use block_io::statistics::{DeviceStatus, Hindrance};

    fn remedies(answer: Answer<VolumeStatus>) -> Vec<String> {
        let name = DiskName { volume: String::new(), name: "vm-1".to_owned(), pvc: None };
        let host = Host { disks: vec![Disk { name, is_expected: true, socket: None, answer }], ..Host::default() };
        let look = Look { host, ..Look::default() };
        let disk = &LocalDisk::all(&look)[0];
        let proof = Vms::read(&look).prove(disk).and([storage::prove_data(disk, &look, Asker::Command)]);
        assert_eq!(proof.state().is_well(), proof.findings().is_empty());
        proof.findings().iter().map(|finding| finding.remedy.clone()).collect()
    }

    #[test]
    fn disk_is_well_only_if_its_process_has_said_so() {
        let status = |lost_blocks, hindrance| {
            let integrity = Some(Integrity { lost_blocks, ..Integrity::default() });
            let device = DeviceStatus { hindrance, ..device() };
            Answer::Status(VolumeStatus { device, jobs: Vec::new(), copies: None, integrity })
        };
        let refusal = |process| Some(Hindrance { reason: "is refused".to_owned(), process });
        assert!(remedies(status(0, None)).is_empty());
        assert_eq!(remedies(status(1, None)), ["sealblk disk status vm-1"]);
        assert_eq!(remedies(status(0, refusal(1))), ["sealblk disk status vm-1"]);
        assert!(remedies(status(0, refusal(i32::MAX))).is_empty());
        assert_eq!(remedies(Answer::Unknown(Obstacle::Permission)), ["sudo sealblk status"]);
        assert_eq!(remedies(Answer::Unknown(Obstacle::Timeout)).len(), 1);
        assert_eq!(remedies(Answer::NoProcess).len(), 1);
    }
}
