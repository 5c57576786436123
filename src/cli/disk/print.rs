//! `sealblk disk print`: prints what a hypervisor needs to use disks.
//!
//! Nothing is printed unless all sockets answer, because QEMU freezes its VM while it waits for a socket.

use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};

use super::host::{host_of, this_host};
use crate::cli::{CliError, output, shell_word, size, usage};
use admin::discovery::SERVED;
use host_disks::libvirt::{Domain, VmRefusal};
use host_disks::users::InUse;
use host_disks::{DiskError, sockets};
use manager::installed::DiskFile;
use manager::settings;
use process::program;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct PrintArgs {
    /// Name of a disk of this host, or the path of a socket, such as ./disk.sock
    #[arg(value_name = "DISK", required = true)]
    disks: Vec<String>,
    /// The program that gets the output: XML for libvirt, and arguments for the others
    #[arg(long = "for", value_name = "PROGRAM")]
    program: Program,
    /// With libvirt: the VM that gets the disk. Chooses a free target, and checks that this VM can use the disk
    #[arg(long, value_name = "NAME")]
    vm: Option<String>,
    /// With qemu and cloud-hypervisor: also print the arguments for shared memory of this size, which the disk needs
    #[arg(long, value_name = "SIZE", value_parser = memory_size)]
    memory: Option<u64>,
}

/// A program that starts VMs.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Program {
    Libvirt,
    VirtInstall,
    Qemu,
    CloudHypervisor,
}

const EXAMPLES: &str = "  \
  sealblk disk print vm-1 --for virt-install
  sealblk disk print data --for libvirt --vm vm-1
  sealblk disk print vm-1 data --for qemu --memory 2G";

/// A disk whose socket answers.
struct Served {
    socket: String,
    /// The first digits of the volume's id.
    id: String,
    /// The limit in the disk's settings. QEMU would otherwise ask for a queue for each processor.
    queues: Option<u16>,
}

pub fn run(args: &PrintArgs) -> Result<(), CliError> {
    args.check()?;
    let domain = args.vm.as_deref().map(find_domain).transpose()?;
    let mut disks: Vec<Served> = Vec::new();
    for name in &args.disks {
        let disk = Served::find(name, domain.as_ref())?;
        if disks.iter().any(|other| other.socket == disk.socket) {
            return Err(CliError::Usage(format!("{name} is named twice")));
        }
        disks.push(disk);
    }
    let memory_mib = args.memory.map(|bytes| bytes.div_ceil(1 << 20));
    let lines = match args.program {
        Program::Libvirt => for_libvirt(&disks, domain.as_ref()),
        Program::VirtInstall => for_virt_install(&disks),
        Program::Qemu => for_qemu(&disks, memory_mib, reconnect_option(&qemu_version())),
        Program::CloudHypervisor => for_cloud_hypervisor(&disks, memory_mib),
    };
    output::print(&(lines.join("\n") + "\n"))
}

impl PrintArgs {
    fn check(&self) -> Result<(), CliError> {
        if self.vm.is_some() && self.program != Program::Libvirt {
            return Err(CliError::usage("--vm needs --for libvirt"));
        }
        if self.memory.is_some() && matches!(self.program, Program::Libvirt | Program::VirtInstall) {
            return Err(CliError::usage("--memory needs --for qemu or --for cloud-hypervisor"));
        }
        Ok(())
    }
}

/// Parses the size of a VM's memory. Other programs take a bare number for MiB.
fn memory_size(text: &str) -> Result<u64, String> {
    let bytes = size::parse(text).map_err(|error| error.to_string())?;
    if bytes < 16 << 20 { Err("give at least 16M, with a unit, as in 2G".to_owned()) } else { Ok(bytes) }
}

fn find_domain(name: &str) -> Result<Domain, CliError> {
    let found = Domain::all(&this_host().root).into_iter().find(|domain| domain.name == name);
    found.ok_or_else(|| CliError::NoDomain { name: name.to_owned() })
}

impl Served {
    fn find(name: &str, domain: Option<&Domain>) -> Result<Served, CliError> {
        let disk = if name.contains('/') { None } else { Some(attached_disk(name)?) };
        let mut socket = std::path::absolute(name).unwrap_or_else(|_| PathBuf::from(name));
        let mut queues = None;
        if let Some(disk) = &disk {
            sockets::mend(disk)?;
            socket = disk.socket.clone().unwrap_or_else(|| Path::new(SERVED).join(name));
            queues = settings::value(&disk.settings, "queues").and_then(|queues| queues.parse().ok());
        }
        if let Some(present) = domain.and_then(|domain| domain.disk_at(&socket)) {
            let reason = VmRefusal::Twice { target: present.target.clone() };
            return Err(DiskError::NotForVm { socket, reason }.into());
        }
        let device = sockets::check(&socket, domain.and_then(|domain| domain.account))?.device;
        let rival = match (device.machine, &disk) {
            (Some(machine), _) if !machine.has_left => Some(VmRefusal::InUse(InUse::from(machine))),
            (_, Some(disk)) if domain.is_some() => host_disks::libvirt::find_rival(&this_host(), disk)?,
            _ => None,
        };
        if let Some(reason) = rival {
            let refusal = DiskError::NotForVm { socket: socket.clone(), reason };
            if domain.is_some() {
                return Err(refusal.into());
            }
            log::warn!("{refusal}");
        }
        Ok(Served { socket: plain_text(&socket)?, id: device.volume.chars().take(8).collect(), queues })
    }
}

fn attached_disk(name: &str) -> Result<DiskFile, CliError> {
    let parsed = name.parse().map_err(|error| CliError::Usage(format!("'{name}': {error}")))?;
    match host_of(&parsed).read_disk(&parsed) {
        Err(DiskError::NoDisk { name, .. }) => Err(CliError::NotOfThisHost { name }),
        read => Ok(read?),
    }
}

/// A path that needs no quotes in a shell, in a list of options, or in XML.
fn plain_text(socket: &Path) -> Result<String, CliError> {
    match socket.to_str() {
        Some(text) if shell_word(text) == text && !text.contains([',', '=']) => Ok(text.to_owned()),
        _ => Err(CliError::OddSocket { socket: socket.to_owned() }),
    }
}

fn for_libvirt(disks: &[Served], domain: Option<&Domain>) -> Vec<String> {
    let is_taken = |target: &String| domain.is_some_and(|vm| vm.disks.iter().any(|disk| disk.target == *target));
    let free_targets = (0..).map(|index| format!("vd{}", letters(index))).filter(|target| !is_taken(target));
    let mut lines = Vec::new();
    for (Served { socket, queues, .. }, target) in disks.iter().zip(free_targets) {
        let queues = queues.map_or(String::new(), |queues| format!(" queues='{queues}'"));
        lines.extend([
            "<disk type='vhostuser' device='disk'>".to_owned(),
            format!("  <driver name='qemu' type='raw'{queues}/>"),
            format!("  <source type='unix' path='{socket}'><reconnect enabled='yes' timeout='1'/></source>"),
            format!("  <target dev='{target}' bus='virtio'/>"),
            "</disk>".to_owned(),
        ]);
    }
    lines
}

/// Counts as the names of disks do: a to z, then aa.
fn letters(index: usize) -> String {
    let mut text = if index < 26 { String::new() } else { letters(index / 26 - 1) };
    text.push(char::from(b'a' + (index % 26) as u8));
    text
}

fn for_virt_install(disks: &[Served]) -> Vec<String> {
    let mut lines = vec!["--memorybacking source.type=memfd,access.mode=shared".to_owned()];
    for Served { socket, queues, .. } in disks {
        let queues = queues.map_or(String::new(), |queues| format!(",driver.queues={queues}"));
        // virt-install has no options for the last three attributes.
        lines.push(format!(
            "--disk type=vhostuser,target.bus=virtio,driver.name=qemu,driver.type=raw{queues},source.type=unix,\
             xpath1.set=./source/@path={socket},xpath2.set=./source/reconnect/@enabled=yes,\
             xpath3.set=./source/reconnect/@timeout=1"
        ));
    }
    lines
}

fn for_qemu(disks: &[Served], memory_mib: Option<u64>, reconnect: &str) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(mib) = memory_mib {
        lines.push(format!("-m {mib}M -machine memory-backend=mem"));
        lines.push(format!("-object memory-backend-memfd,id=mem,size={mib}M,share=on"));
    }
    for (index, Served { socket, id, queues }) in disks.iter().enumerate() {
        let queues = queues.map_or(String::new(), |queues| format!(",num-queues={queues}"));
        lines.push(format!("-chardev socket,id=disk{index}-{id},path={socket},{reconnect}"));
        lines.push(format!("-device vhost-user-blk-pci,chardev=disk{index}-{id}{queues}"));
    }
    lines
}

/// What this host's QEMU says of its version. Empty without a QEMU.
fn qemu_version() -> String {
    let programs = [format!("qemu-system-{}", std::env::consts::ARCH), "/usr/libexec/qemu-kvm".to_owned()];
    let output = programs.iter().find_map(|program| program::ask_version(program).ok());
    output.map_or(String::new(), |output| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// QEMU 9.2 has added `reconnect-ms`, and 10.2 has dropped `reconnect`.
fn reconnect_option(version: &str) -> &'static str {
    let numbers = version.split(|c: char| !c.is_ascii_digit()).filter_map(|number| number.parse().ok());
    let release: Vec<u32> = numbers.take(2).collect();
    if !release.is_empty() && release < vec![9, 2] { "reconnect=1" } else { "reconnect-ms=1000" }
}

fn for_cloud_hypervisor(disks: &[Served], memory_mib: Option<u64>) -> Vec<String> {
    let mut lines = Vec::from_iter(memory_mib.map(|mib| format!("--memory size={mib}M,shared=on")));
    let values: Vec<String> = disks.iter().map(|disk| format!("vhost_user=true,socket={}", disk.socket)).collect();
    lines.push(format!("--disk {}", values.join(" ")));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn qemu_gets_the_option_that_its_release_knows() {
        let of = |release| reconnect_option(&format!("QEMU emulator version {release} (Debian 1:7)"));
        assert_eq!([of("7.2.22"), of("9.1.3")], ["reconnect=1"; 2]);
        assert_eq!([of("9.2.0"), of("10.0.2"), reconnect_option("")], ["reconnect-ms=1000"; 3]);
    }

    #[test]
    fn memory_needs_a_unit() {
        assert!(memory_size("2048").is_err());
        assert_eq!(memory_size("2G"), Ok(2 << 30));
    }

    #[test]
    fn targets_go_on_after_z() {
        assert_eq!([0, 25, 26, 52].map(letters), ["a", "z", "aa", "ba"]);
    }

    #[test]
    fn path_cannot_add_options() {
        for path in ["/a,server=on", "/a b", "/a'/>", "/a*"] {
            assert!(plain_text(Path::new(path)).is_err(), "{path}");
        }
    }

    #[test]
    fn cloud_hypervisor_gets_all_disks_after_one_option() {
        let disks = ["/a", "/b"].map(|socket| Served { socket: socket.to_owned(), id: String::new(), queues: None });
        let expected = ["--memory size=64M,shared=on", "--disk vhost_user=true,socket=/a vhost_user=true,socket=/b"];
        assert_eq!(for_cloud_hypervisor(&disks, Some(64)), expected);
    }
}
