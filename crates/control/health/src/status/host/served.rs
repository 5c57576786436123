//! Proves that this host serves a disk, and that its guest gets it.

use std::collections::{BTreeMap, HashMap};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::local_disk::LocalDisk;
use super::lock::are_keys_shut;
use super::unseen;
use crate::metrics::Answer;
use crate::problem::Problem;
use crate::problem::remedies::UNLOCK;
use crate::proof::Proof;
use crate::status::host_report::{Guest, HostReport, Role};
use crate::survey::{Look, Survey};
use admin::discovery::SERVED;
use admin::volume_status::{ReplicationStatus, StatusSource, VolumeStatus};
use host_disks::libvirt::autostart::{self, LeftBehind, Waiting};
use host_disks::libvirt::{DiskUsage, Domain, DomainDisk};
use host_disks::{Host, Root, sockets};
use manager::installed::{DiskFile, all_files};
use manager::words::shell_word;

/// The VMs and the block devices that use this host's disks.
pub struct Vms<'a> {
    look: &'a Look,
    /// The VMs of libvirt that name each socket.
    users: HashMap<PathBuf, Vec<User>>,
}

/// A VM of libvirt, with one of its disks.
struct User {
    vm: String,
    id: Uuid,
    disk: DomainDisk,
}

impl<'a> Vms<'a> {
    pub fn read(look: &'a Look) -> Vms<'a> {
        let root = Root::new("/");
        let mut domains = Domain::all(&root);
        // A disk most likely belongs to the VM that runs, or else to the one that was defined first.
        domains.sort_by_cached_key(|domain| (!domain.is_active, domain.defined_at(&root)));
        let mut users: HashMap<PathBuf, Vec<User>> = HashMap::new();
        for Domain { name, id, disks, .. } in domains {
            for disk in disks {
                let Some(socket) = &disk.socket else { continue };
                let of_socket = users.entry(without_links(socket)).or_default();
                if of_socket.iter().all(|user| user.vm != name) {
                    of_socket.push(User { vm: name.clone(), id, disk });
                }
            }
        }
        Vms { look, users }
    }

    pub fn prove(&self, disk: &LocalDisk<'_>) -> Proof {
        let mut proof = match &disk.seen.answer {
            Answer::Status(status) => prove_process(disk, status),
            Answer::NoProcess if disk.role() == Role::Stored => return self.prove_unattached(disk),
            Answer::NoProcess => Problem::NoProcess { remedy: start_of(disk) }.into(),
            Answer::Unknown(obstacle) => {
                return unseen("its process ", *obstacle, &format!("sealblk disk status {}", disk.argument())).into();
            }
        };
        if let Some(file) = disk.file.filter(|file| disk.status().is_some() && file.socket == disk.seen.socket) {
            proof = proof.and(problems_of_service(file));
        }
        let users = self.users_of(disk);
        if disk.file.is_some_and(sockets::is_disowned) {
            proof.add(Problem::SocketDisowned);
        } else if disk.status().is_none_or(|status| status.device.machine.is_none()) {
            for user in users.iter().filter(|user| user.disk.usage == DiskUsage::Running) {
                proof.add(Problem::VmWithoutDisk { disk: disk.argument(), vm: user.vm.clone() });
            }
        }
        for other in users.iter().skip(1).filter(|_| !disk.is_read_only) {
            let target = shell_word(&other.disk.target);
            proof.add(Problem::VmsShareDisk { first: users[0].vm.clone(), other: shell_word(&other.vm), target });
        }
        if self.look.host.failed_devices.iter().any(|device| device.is_present && device.name == disk.name()) {
            proof.add(Proof::failed("its block device has failed"));
        }
        proof
    }

    pub fn guest_of(&self, disk: &LocalDisk<'_>) -> Guest {
        let machine =
            disk.status().and_then(|status| status.device.machine.as_ref()).filter(|machine| !machine.has_left);
        match self.users_of(disk).iter().find(|user| user.disk.usage != DiskUsage::Defined) {
            _ if machine.is_some_and(|machine| machine.is_migrating) => Guest::Migrating,
            Some(user) if user.disk.usage == DiskUsage::Migrating => Guest::Migrating,
            Some(user) => Guest::Active(user.vm.clone()),
            None if machine.is_some() => Guest::Connected,
            None => Guest::None,
        }
    }

    /// The names of the VMs that run with one of these disks, by their ids.
    pub fn running_with(&self, disks: &[LocalDisk<'_>]) -> BTreeMap<Uuid, String> {
        let users = disks.iter().flat_map(|disk| self.users_of(disk));
        users.filter(|user| user.disk.usage == DiskUsage::Running).map(|user| (user.id, user.vm.clone())).collect()
    }

    /// Reports the VMs that run with a socket of sealblk, which no disk has.
    pub fn judge_missing_disks(&self, survey: &Survey, disks: &[LocalDisk<'_>], report: &mut HostReport) {
        for (socket, users) in self.users.iter().filter(|_| survey.is_of_package()) {
            let Ok(name) = socket.strip_prefix(SERVED) else { continue };
            if socket.exists() || disks.iter().any(|disk| disk.seen.socket.as_ref() == Some(socket)) {
                continue;
            }
            let name = name.display().to_string();
            for user in users.iter().filter(|user| user.disk.usage == DiskUsage::Running) {
                report.add(
                    Problem::VmWithoutDisk { disk: shell_word(&name), vm: user.vm.clone() }.of(format!("disk {name}")),
                );
            }
        }
    }

    /// Reports the VMs that sealblk has yet to start, and those that the next boot would start on the wrong host.
    pub fn judge_autostarts(survey: &Survey, host: &Host, report: &mut HostReport) {
        if !survey.is_of_package() {
            return;
        }
        for Waiting { vm, reason, .. } in autostart::waiting(&host.root) {
            report.add(Problem::VmNotStarted { vm: shell_word(&vm), reason }.of(format!("the VM {vm}")));
        }
        for LeftBehind { vm, home } in autostart::left_behind(host) {
            report.add(Problem::VmLeftBehind { vm: shell_word(&vm), home }.of(format!("the VM {vm}")));
        }
    }

    fn users_of(&self, disk: &LocalDisk<'_>) -> &[User] {
        // The socket of a process that was started by hand may be a link into a mount that hangs.
        let users = disk.seen.socket.as_ref().and_then(|socket| match disk.file {
            Some(_) => self.users.get(&without_links(socket)),
            None => self.users.get(socket),
        });
        users.map_or(&[], Vec::as_slice)
    }

    /// Judges a directory that has neither settings nor a process.
    fn prove_unattached(&self, disk: &LocalDisk<'_>) -> Proof {
        if disk.is_kept() {
            return Proof::unneeded("it is deleted, and stays for its clones");
        }
        // The record of the nightly run lies on the drive, and so outlasts the host's settings.
        let record = self.look.host.backups.iter().find(|record| record.volume == disk.volume);
        if let (Some(record), Some(dir)) = (record, &self.look.settings_dir) {
            let files = all_files(&dir.join("disks")).unwrap_or_default();
            let start = format!("{}.yaml", record.name);
            if !files.iter().filter_map(|file| file.file_name()?.to_str()).any(|name| name.starts_with(&start)) {
                return Problem::SettingsLost { dir: disk.argument() }.into();
            }
        }
        Problem::NoHost { disk: disk.argument() }.into()
    }
}

fn prove_process(disk: &LocalDisk<'_>, status: &VolumeStatus) -> Proof {
    let proof = Proof::proven(match &status.device.machine {
        Some(machine) if machine.name.is_empty() => "its process answers, and a VM is connected".to_owned(),
        Some(machine) => format!("its process answers, and {} is connected", machine.name),
        None => "its process answers, and waits for a VM".to_owned(),
    });
    proof.and(problems_of_process(&disk.argument(), status))
}

/// What keeps a guest from the process of a `disk`, which is the word for commands.
pub fn problems_of_process(disk: &str, status: &VolumeStatus) -> Vec<Problem> {
    let device = &status.device;
    let mut problems = Vec::new();
    if let Some(reason) = device.origin.as_ref().and_then(|origin| origin.trouble.clone()) {
        problems.push(Problem::OriginFails { disk: disk.to_owned(), reason });
    }
    if status.integrity.as_ref().is_some_and(|integrity| integrity.has_unlinked_files) {
        problems.push(Problem::FilesUnlinked { disk: disk.to_owned() });
    }
    let standby = status.copies.as_ref().filter(|copies| copies.source == StatusSource::Standby);
    if let Some(writes) = standby.and_then(|copies| copies.writes.as_ref()) {
        let reason = format!("has lost it, and all reads and writes {writes}");
        problems.push(Problem::GuestHindered { disk: disk.to_owned(), reason });
    } else if status.copies.as_ref().is_some_and(do_writes_wait) {
        problems.push(Problem::WritesWait { disk: disk.to_owned() });
    } else if let Some(hindrance) = device.hindrance.as_ref().filter(|hindrance| !has_ended(hindrance.process)) {
        problems.push(Problem::GuestHindered { disk: disk.to_owned(), reason: hindrance.reason.clone() });
    }
    problems
}

/// Whether a writer cannot write. Each new guest makes it store a view, which takes a moment.
fn do_writes_wait(copies: &ReplicationStatus) -> bool {
    let has_new_view = copies.next_view.as_ref().is_some_and(|next| next.seconds < VIEW_TIME_S);
    let is_brief = has_new_view && copies.oldest_write_seconds < VIEW_TIME_S;
    copies.source == StatusSource::Writer && !copies.writable && !is_brief
}

/// What keeps the next VM from a service that runs.
fn problems_of_service(file: &DiskFile) -> Vec<Problem> {
    let root = Root::new("/");
    let is_missing = |path: &Path| path.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound);
    let mut problems = Vec::new();
    if file.socket.as_deref().is_some_and(is_missing) {
        problems.push(Problem::SocketLost { disk: shell_word(&file.name) });
    }
    if file.file.starts_with(root.disks()) && is_missing(&root.at_boot(&format!("sealblk@{}", file.name))) {
        problems.push(Problem::NotAtBoot { disk: shell_word(&file.name) });
    }
    problems
}

/// Whether a process is seen to be gone. Upkeep may send no signal, and `hidepid` hides the first process, too.
fn has_ended(process: i32) -> bool {
    let is_listed = |process: i32| Path::new(&format!("/proc/{process}")).try_exists().ok();
    process > 0 && is_listed(1) == Some(true) && is_listed(process) == Some(false)
}

/// The command that gives a disk a process.
fn start_of(disk: &LocalDisk<'_>) -> String {
    match disk.file {
        Some(_) if are_keys_shut() => UNLOCK.to_owned(),
        Some(file) => format!("systemctl start sealblk@{}", file.name),
        None => "sealblk disk list    # then serve it again, or remove its sockets".to_owned(),
    }
}

fn without_links(socket: &Path) -> PathBuf {
    socket.canonicalize().unwrap_or_else(|_| socket.to_owned())
}

const VIEW_TIME_S: u64 = 3;
