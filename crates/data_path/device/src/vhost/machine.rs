//! Which virtual machine a front end belongs to, as far as this host shows it.

use std::fs;
use std::os::fd::AsFd;

use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;

use super::parking::process_of_stand_in;
use block_io::statistics::Machine;

/// The virtual machine behind a connection.
pub fn behind(connection: &impl AsFd) -> Machine {
    let process = process_behind(connection);
    let read = |file: &str| fs::read(format!("/proc/{process}/{file}")).unwrap_or_default();
    let name = name_of(&read("cmdline")).unwrap_or_else(|| String::from_utf8_lossy(&read("comm")).trim().to_owned());
    Machine { name, process, ..Machine::default() }
}

/// The id of the peer's process; 0 if that process is not visible from here.
pub fn process_behind(connection: &impl AsFd) -> i32 {
    process_of_stand_in(connection)
        .unwrap_or_else(|| getsockopt(connection, PeerCredentials).map_or(0, |peer| peer.pid()))
}

/// Whether a process runs QEMU, which some distributions call `kvm`.
pub fn is_qemu(process: i32) -> bool {
    let arguments = fs::read(format!("/proc/{process}/cmdline")).unwrap_or_default();
    let path = arguments.split(|&byte| byte == 0).next().unwrap_or_default();
    let program = path.rsplit(|&byte| byte == b'/').next().unwrap_or_default();
    program.starts_with(b"qemu-system-") || matches!(program, b"qemu-kvm" | b"kvm")
}

/// The name that QEMU was given: `-name vm-1,...` or `-name guest=vm-1,...`.
fn name_of(arguments: &[u8]) -> Option<String> {
    let mut arguments = arguments.split(|&byte| byte == 0).skip_while(|argument| *argument != b"-name").skip(1);
    let value = String::from_utf8_lossy(arguments.next()?).into_owned();
    let name = value.split(',').find_map(|part| match part.split_once('=') {
        Some(("guest", name)) => Some(name),
        Some(_) => None,
        None => Some(part),
    });
    name.filter(|name| !name.is_empty()).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_is_that_of_the_virtual_machine() {
        let name = |arguments: &str| name_of(arguments.replace(' ', "\0").as_bytes());
        assert_eq!(name("qemu -name guest=vm-1,debug-threads=on -S").as_deref(), Some("vm-1"));
        assert_eq!(name("qemu -m 1G -name vm-2").as_deref(), Some("vm-2"));
        assert_eq!(name("qemu -name debug-threads=on"), None);
        assert_eq!(name("cloud-hypervisor --disk x"), None);
    }
}
