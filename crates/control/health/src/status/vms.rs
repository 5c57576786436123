//! The problems between this host's disks and libvirt's VMs.

use super::findings::Findings;
use super::report::Kind;
use host_disks::libvirt::Domain;
use host_disks::{Root, sockets};
use manager::installed::DiskFile;
use manager::words::shell_word;

/// Looks at the sockets of the disks, and at the VMs that name them. `idle` names the disks whose processes have no VM.
pub fn judge(disks: &[DiskFile], idle: &[&str], findings: &mut Findings) {
    let root = Root::new("/");
    let mut domains = Domain::all(&root);
    // A disk most likely belongs to the VM that runs, or else to the one that was defined first.
    domains.sort_by_cached_key(|domain| (!domain.is_active, domain.defined_at(&root)));
    for disk in disks {
        if sockets::is_disowned(disk) {
            let description = "its socket belongs to root:root, so QEMU cannot connect";
            let remedy = format!("systemctl start {}", sockets::MENDING_UNIT);
            findings.add(Kind::NotServed, format!("disk {}", disk.name), description, remedy);
        } else if idle.contains(&disk.name.as_str()) {
            judge_idle(disk, &domains, findings);
        }
        if !disk.is_read_only {
            judge_sharing(disk, &domains, findings);
        }
    }
}

/// Reports a VM that runs and has not got its disk, as after a refusal, or without `reconnect`.
fn judge_idle(disk: &DiskFile, domains: &[Domain], findings: &mut Findings) {
    let Some(socket) = &disk.socket else { return };
    for domain in domains.iter().filter(|domain| domain.disk_at(socket).is_some_and(|disk| disk.is_running)) {
        let description = format!("the VM {} runs, and is not connected to it", domain.name);
        let remedy = format!("journalctl --lines 20 --unit sealblk@{}    # the VM may need a new start", disk.name);
        findings.add(Kind::NotServed, format!("disk {}", disk.name), description, remedy);
    }
}

fn judge_sharing(disk: &DiskFile, domains: &[Domain], findings: &mut Findings) {
    let Some(socket) = &disk.socket else { return };
    let mut users = domains.iter().filter_map(|domain| Some((&domain.name, domain.disk_at(socket)?)));
    let Some((first, _)) = users.next() else { return };
    for (other, its_disk) in users {
        let description = format!("the VMs {first} and {other} both name it, as after virt-clone");
        let remedy = format!(
            "virsh detach-disk --config --domain {} {}    # if the disk is not that VM's",
            shell_word(other),
            shell_word(&its_disk.target)
        );
        findings.add(Kind::NotServed, format!("disk {}", disk.name), description, remedy);
    }
}
