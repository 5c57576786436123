//! `sealblk csi install`: makes the driver a service of a node, from the init container of the driver's pod.
//!
//! Disks outlive every pod, so the driver that starts them cannot run in one.

use std::env;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;

use crate::cli::cluster::CommandError;
use crate::cli::{CliError, one_line, usage};
use block_io::replace::{Draft, ReplaceError};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct InstallArgs {
    /// The node's root directory, as this container sees it
    #[arg(value_name = "DIR")]
    host: PathBuf,
}

const EXAMPLES: &str = "  \
  sealblk csi install /node     # in a privileged container
  sealblk csi install /         # on the node itself";

/// The driver was not installed, or not started.
#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    #[error("cannot use {} as the node's root directory: {source}: mount it there, in a privileged container", .host.display())]
    Host { host: PathBuf, source: io::Error },
    #[error("cannot copy this program to the node's directory {DIR}: {0}")]
    Dir(#[source] io::Error),
    #[error("cannot remove the node's file {UNITS}/{UNIT}, which hides that of its package: {0}")]
    Unit(#[source] io::Error),
    #[error(transparent)]
    File(#[from] ReplaceError),
    #[error("the node cannot run this program, which needs glibc 2.34 or newer: {0}")]
    Program(String),
    #[error("on the node, `systemctl {command}` failed: {reason}")]
    Systemctl { command: String, reason: String },
}

pub fn run(args: &InstallArgs) -> Result<(), CliError> {
    Ok(install(&args.host).map_err(CommandError::InstallCsi)?)
}

/// Installs and starts the driver's service. It changes the root folder, so this process then sees only the node's
/// files.
fn install(host: &Path) -> Result<(), InstallError> {
    let enter = || {
        let program = File::open(env::current_exe()?)?;
        rustix::process::chroot(host)?;
        env::set_current_dir("/")?;
        Ok(program)
    };
    let program = enter().map_err(|source| InstallError::Host { host: host.to_owned(), source })?;
    let owner = if Path::new(UNIT_OF_PACKAGE).exists() {
        remove_unit()?;
        remove_link();
        "the package sealblk, which the node has"
    } else {
        install_program(&program)?;
        link_program();
        write(UNITS, UNIT, 0o644, unit().as_bytes())?;
        "this image"
    };
    systemctl(&["daemon-reload"])?;
    systemctl(&["reenable", UNIT])?;
    // The new driver has a new process take over each disk of an older version.
    systemctl(&["restart", UNIT])?;
    println!("the node runs the driver of {owner}");
    Ok(())
}

/// The service's unit as in the package, with the paths of this node.
fn unit() -> String {
    let unit =
        include_str!("../../../../deploy/package/sealblk-csi.service").replace("/usr/bin/sealblk", &program_path());
    let kubeconfig = KUBECONFIGS.iter().find(|path| Path::new(path).exists());
    unit.replace(KUBECONFIGS[0], kubeconfig.unwrap_or(&KUBECONFIGS[0]))
}

/// Removes the unit of an earlier image, which would hide that of the package.
fn remove_unit() -> Result<(), InstallError> {
    let path = Path::new(UNITS).join(UNIT);
    let is_ours = matches!(fs::read_to_string(&path), Ok(unit) if unit.contains(&program_path()));
    if is_ours { fs::remove_file(path).map_err(InstallError::Unit) } else { Ok(()) }
}

/// Copies this program to the node. An equal program stays, as the disks would be handed over to a new file for
/// nothing.
fn install_program(program: &File) -> Result<(), InstallError> {
    // The program has to run with the node's libraries.
    let mut trial = Command::new(format!("/proc/self/fd/{}", program.as_raw_fd()));
    succeed(trial.arg("--version")).map_err(InstallError::Program)?;
    let mut content = Vec::new();
    let mut read = || {
        fs::create_dir_all(DIR)?;
        (&*program).read_to_end(&mut content)
    };
    read().map_err(InstallError::Dir)?;
    if let Ok(present) = fs::read(program_path())
        && present == content
    {
        return Ok(());
    }
    write(DIR, PROGRAM, 0o755, &content)
}

/// Puts the program on the administrators' path, unless another one is there or the node's `/usr` is read-only.
fn link_program() {
    match symlink(program_path(), LINK) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            println!("on this node the command is {}, as {LINK} cannot be made: {error}", program_path());
        }
        _ => {}
    }
}

/// Removes the link of an earlier image, which would hide the package's program.
fn remove_link() {
    if let Ok(target) = fs::read_link(LINK)
        && target == Path::new(&program_path())
        && let Err(error) = fs::remove_file(LINK)
    {
        println!("{LINK} leads to the program of an earlier image, and cannot be removed: {error}");
    }
}

fn program_path() -> String {
    format!("{DIR}/{PROGRAM}")
}

fn write(dir: &str, name: &str, mode: u32, content: &[u8]) -> Result<(), InstallError> {
    let mut draft = Draft::write(Path::new(dir), name, mode, |file| file.write_all(content))?;
    draft.sync()?;
    Ok(draft.install()?)
}

fn systemctl(arguments: &[&str]) -> Result<(), InstallError> {
    let mut command = Command::new("systemctl");
    command.args(arguments).env("PATH", "/usr/bin:/bin");
    // Otherwise systemctl would take this process for one that builds an image.
    command.env("SYSTEMD_IGNORE_CHROOT", "1");
    // Without the bus, systemctl talks only to a systemd whose process it can see. A container sees none of the node's.
    command.env("SYSTEMCTL_FORCE_BUS", "1");
    succeed(&mut command).map_err(|reason| InstallError::Systemctl { command: arguments.join(" "), reason })
}

/// Runs a command, and returns what it says if it fails.
fn succeed(command: &mut Command) -> Result<(), String> {
    match command.output() {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(format!("{}, {}", output.status, one_line(&String::from_utf8_lossy(&output.stderr)))),
        Err(error) => Err(error.to_string()),
    }
}

const PROGRAM: &str = "sealblk";
const DIR: &str = "/opt/sealblk/bin";
const LINK: &str = "/usr/local/bin/sealblk";
/// The kubelet's credentials: with kubeadm, RKE2 and K3s.
const KUBECONFIGS: [&str; 3] = [
    "/etc/kubernetes/kubelet.conf",
    "/var/lib/rancher/rke2/agent/kubelet.kubeconfig",
    "/var/lib/rancher/k3s/agent/kubelet.kubeconfig",
];
const UNIT: &str = "sealblk-csi.service";
const UNITS: &str = "/etc/systemd/system";
const UNIT_OF_PACKAGE: &str = "/usr/lib/systemd/system/sealblk-csi.service";
