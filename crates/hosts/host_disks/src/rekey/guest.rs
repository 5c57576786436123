//! Finds the guest of a disk that is to get a new key, and checks that the guest would go on after the switch.
//!
//! The bridge of a mapped disk is a guest, too.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::RekeyRefusal;
use crate::{DiskError, Host, Service};
use admin::client::volume_status;
use block_io::statistics::{DeviceStatus, Machine};
use manager::ManagerError;
use manager::installed::{DiskFile, is_same};
use manager::operations::rekey::Absence;
use model::DiskName;

/// The process that uses a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Guest {
    /// 0 if the process cannot be seen from here.
    pub process: i32,
    /// When the process began, in clock ticks since the boot. This tells it from a later process with the same id.
    pub began_ticks: Option<u64>,
}

/// Why a guest would not go on after the switch.
#[derive(Debug, thiserror::Error)]
pub enum GuestRefusal {
    #[error("its VM is paused or has stopped: let the VM run, or shut it down")]
    Stopped,
    #[error("its VM is moving to another host: try again there")]
    Migrating,
    #[error(
        "its VM cannot connect again after a restart of the service: shut the VM down first. After an upgrade, reload the \
         service first"
    )]
    KeepsNoRequests,
    #[error("QEMU has no `reconnect` for the disk's socket, and would lose the disk: shut the VM down first")]
    NoReconnect,
    #[error("QEMU's command line lacks the disk, so QEMU may have no `reconnect` for it: shut the VM down first")]
    PluggedIn,
    #[error("process {process} serves it, and not its service: shut the VM down first")]
    OtherProcess { process: u32 },
    #[error("its service does not start as the package's does: shut the VM down first")]
    OtherUnit,
    #[error("its key is in no file of the service's user, who thus could not read the new key: shut the VM down first")]
    KeyOfOtherUser,
}

impl Guest {
    fn of(process: i32) -> Guest {
        Guest { process, began_ticks: began_ticks(process) }
    }

    /// What it means if this guest does not use its disk now.
    pub(super) fn absence(self) -> Absence {
        match self.began_ticks {
            None => Absence::Unknown,
            Some(_) if Guest::of(self.process) == self => Absence::Temporary,
            Some(_) => Absence::Ended,
        }
    }
}

/// The [`FindGuest`](super::FindGuest) of a real host.
pub(super) fn find(host: &Host, disk: &DiskFile) -> Result<Option<Guest>, DiskError> {
    let (Some(socket), Ok(name)) = (&disk.socket, disk.name.parse::<DiskName>()) else { return Ok(None) };
    let status = volume_status(socket).map_err(|source| ManagerError::Silent { place: socket.clone(), source })?;
    let Some(device) = status.map(|status| status.device) else { return Ok(None) };
    let Some(machine) = &device.machine else { return Ok(None) };
    let refusal = match refusal_of_machine(&device, machine, socket) {
        Some(refusal) => Some(refusal),
        None => refusal_of_service(&host.service(&name), disk, device.process)?,
    };
    match refusal {
        Some(refusal) => Err(DiskError::NotRekeyed { name, reason: RekeyRefusal::Guest(refusal) }),
        None => Ok(Some(Guest::of(machine.process))),
    }
}

fn refusal_of_machine(device: &DeviceStatus, machine: &Machine, socket: &Path) -> Option<GuestRefusal> {
    if machine.has_left || device.activity.queues == 0 {
        return Some(GuestRefusal::Stopped);
    }
    refusal_to_reconnect(machine, socket)
}

/// Why the guest of a disk may lose the disk in a restart of its service, about which no person is asked.
pub(crate) fn refusal_of_restart(disk: &DiskFile) -> Result<Option<GuestRefusal>, ManagerError> {
    let Some(socket) = &disk.socket else { return Ok(None) };
    let status = volume_status(socket).map_err(|source| ManagerError::Silent { place: socket.clone(), source })?;
    let Some(machine) = status.and_then(|status| status.device.machine) else { return Ok(None) };
    let is_unseen = ask_command_line(&machine, socket, |line, is_socket| is_plugged_into_qemu(line, is_socket));
    Ok(refusal_to_reconnect(&machine, socket).or(is_unseen.then_some(GuestRefusal::PluggedIn)))
}

fn refusal_to_reconnect(machine: &Machine, socket: &Path) -> Option<GuestRefusal> {
    if machine.is_migrating {
        return Some(GuestRefusal::Migrating);
    }
    if !machine.keeps_requests {
        return Some(GuestRefusal::KeepsNoRequests);
    }
    ask_command_line(machine, socket, |line, is_socket| lacks_reconnect(line, is_socket))
        .then_some(GuestRefusal::NoReconnect)
}

/// Calls `question` with the command line of a hypervisor, and with a test of whether a path there is the `socket`.
fn ask_command_line(machine: &Machine, socket: &Path, question: impl Fn(&str, &dyn Fn(&str) -> bool) -> bool) -> bool {
    let command_line = fs::read(proc_file(machine.process, "cmdline")).unwrap_or_default();
    let working_dir = proc_file(machine.process, "cwd");
    let is_socket = |path: &str| is_same(&working_dir.join(path), socket);
    question(&String::from_utf8_lossy(&command_line), &is_socket)
}

/// Whether a command line is QEMU's, and lacks the disk's socket.
fn is_plugged_into_qemu(command_line: &str, is_socket: impl Fn(&str) -> bool) -> bool {
    let mut words = command_line.split(['\0', ',']);
    let program = words.next().and_then(|path| path.rsplit('/').next()).unwrap_or_default();
    let is_qemu = program.starts_with("qemu") || program == "kvm";
    is_qemu && !words.filter_map(|word| word.strip_prefix("path=")).any(is_socket)
}

/// Whether a command line of QEMU has the disk's socket without `reconnect`. A disk that was plugged in later does not
/// show there.
fn lacks_reconnect(command_line: &str, is_socket: impl Fn(&str) -> bool) -> bool {
    for argument in command_line.split('\0').filter(|argument| argument.starts_with("socket,")) {
        let mut options = argument.split(',').filter_map(|option| option.split_once('='));
        if options.clone().any(|(name, value)| name == "path" && is_socket(value)) {
            return !options.any(|(name, value)| name.starts_with("reconnect") && value != "0");
        }
    }
    false
}

/// Checks that a restart of the service ends `process`, switches the volume, and serves the new one.
fn refusal_of_service(service: &Service, disk: &DiskFile, process: u32) -> Result<Option<GuestRefusal>, DiskError> {
    if service.property("MainPID")? != process.to_string() {
        return Ok(Some(GuestRefusal::OtherProcess { process }));
    }
    let has_switch = service.property("ExecStartPre")?.contains("switch-volume");
    let reads_settings = service.property("ExecStart")?.contains(&format!("--config {}", disk.file.display()));
    if !has_switch || !reads_settings {
        return Ok(Some(GuestRefusal::OtherUnit));
    }
    // The new key gets the owner of the old one.
    let key_owner = disk.key_file().and_then(|file| file.metadata().ok()).map(|metadata| metadata.uid());
    let user = service.property("UID")?.parse::<u32>().ok().filter(|user| *user != 0);
    Ok((user.is_some() && user != key_owner).then_some(GuestRefusal::KeyOfOtherUser))
}

/// Reads field 22 of `/proc/PID/stat`. The name in field 2 may contain any character.
fn began_ticks(process: i32) -> Option<u64> {
    let stat = fs::read(proc_file(process, "stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    let (_, from_field_3) = stat.rsplit_once(") ")?;
    from_field_3.split(' ').nth(22 - 3)?.parse().ok()
}

fn proc_file(process: i32, name: &str) -> PathBuf {
    format!("/proc/{process}/{name}").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn qemu_without_reconnect_is_recognized() {
        let lacks = |line: &str| lacks_reconnect(&line.replace(' ', "\0"), |path| path == "/run/a");
        assert!(lacks("qemu -chardev socket,id=b,path=/run/b,reconnect=1 -chardev socket,id=a,path=/run/a"));
        assert!(lacks("qemu -chardev socket,id=a,path=/run/a,reconnect=0"));
        assert!(!lacks("qemu -chardev socket,id=a,path=/run/a,reconnect=1 -chardev socket,id=b,path=/run/b"));
        assert!(!lacks("qemu -chardev socket,id=a,reconnect-ms=100,path=/run/a"));
        assert!(!lacks("cloud-hypervisor --disk vhost_user=on,socket=/run/a"));
    }

    #[test]
    fn disk_that_was_plugged_into_qemu_is_recognized() {
        let is_plugged = |line: &str| is_plugged_into_qemu(&line.replace(' ', "\0"), |path| path == "/run/a");
        assert!(is_plugged("/usr/bin/qemu-system-x86_64 -chardev socket,id=b,path=/run/b,reconnect=1"));
        assert!(!is_plugged("/usr/bin/qemu-system-x86_64 -chardev socket,id=a,path=/run/a,reconnect=1"));
        assert!(!is_plugged("cloud-hypervisor --disk vhost_user=on,socket=/run/a"));
    }

    #[test]
    fn guest_has_ended_if_another_process_has_its_id() {
        let running = Guest::of(std::process::id() as i32);
        assert_eq!(running.absence(), Absence::Temporary);
        assert_eq!(Guest { began_ticks: Some(u64::MAX), ..running }.absence(), Absence::Ended);
        assert_eq!(Guest::of(0).absence(), Absence::Unknown);
    }
}
