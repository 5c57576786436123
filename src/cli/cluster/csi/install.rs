//! `sealblk csi install`: makes the driver a service of a node, from the init container of the driver's pod.
//!
//! Disks outlive every pod, so the driver that starts them cannot run in one.

use std::env;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;

use crate::cli::cluster::CommandError;
use crate::cli::{CliError, kubelet, one_line, usage};
use process::durable::{Access, ReplaceError, replace_with};
use process::program;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct InstallArgs {
    #[command(flatten)]
    node: NodeArg,
    /// Directory of the node into which the program is copied. It has to be writable, and to allow programs
    #[arg(long, value_name = "DIR", default_value = PROGRAM_DIR, value_parser = node_path)]
    program_dir: String,
    /// Root directory of the node's kubelet
    #[arg(long, value_name = "DIR", default_value = KUBELET_DIR, value_parser = node_path)]
    kubelet_dir: String,
    /// The kubelet's kubeconfig on the node [default: that of kubeadm, RKE2, K3s, k0s, MicroK8s, GKE, EKS or AKS]
    #[arg(long, value_name = "FILE", value_parser = node_path)]
    kubelet_kubeconfig: Option<String>,
}

#[derive(Args)]
pub struct NodeArg {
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
    #[error(
        "this node cannot run sealblk, because its {TLS_DIR} cannot be made, as on Talos and other immutable systems: {0}"
    )]
    ReadOnly(#[source] io::Error),
    #[error("this node cannot run the driver, which is a service of systemd: the node has no systemd")]
    NoSystemd,
    #[error("cannot copy this program to the node's directory {dir}: {source}: {OTHER_DIR}")]
    Dir { dir: String, source: io::Error },
    #[error("the node runs no programs from its directory {dir}: {reason}: {OTHER_DIR}")]
    NoExec { dir: String, reason: String },
    #[error("cannot change the node's file {path}: {source}")]
    Unit { path: String, source: io::Error },
    #[error(transparent)]
    File(#[from] ReplaceError),
    #[error("the node cannot run this program, which needs glibc 2.34 or newer: {0}")]
    Program(String),
    #[error("on the node, `systemctl {command}` failed: {reason}")]
    Systemctl { command: String, reason: String },
}

pub fn run(args: &InstallArgs) -> Result<(), CliError> {
    Ok(install(args).map_err(CommandError::InstallCsi)?)
}

/// Runs `csi prepare`. A kubelet could make the folder, but would not say what its failure means.
pub fn prepare(node: &NodeArg) -> Result<(), CliError> {
    let make = || {
        node.enter()?;
        fs::create_dir_all(TLS_DIR).map_err(InstallError::ReadOnly)
    };
    Ok(make().map_err(CommandError::InstallCsi)?)
}

impl NodeArg {
    /// Changes the root folder, so that this process sees only the node's files. Returns this program.
    fn enter(&self) -> Result<File, InstallError> {
        let enter = || {
            let program = File::open(env::current_exe()?)?;
            rustix::process::chroot(&self.host)?;
            env::set_current_dir("/")?;
            Ok(program)
        };
        enter().map_err(|source| InstallError::Host { host: self.host.clone(), source })
    }
}

/// Installs and starts the driver's service.
fn install(args: &InstallArgs) -> Result<(), InstallError> {
    let program = args.node.enter()?;
    if !Path::new("/run/systemd/system").is_dir() {
        return Err(InstallError::NoSystemd);
    }
    let earlier = earlier_program();
    let owner = if Path::new(UNIT_OF_PACKAGE).exists() {
        if let Some(earlier) = &earlier {
            // Both would hide those of the package.
            remove(&format!("{UNITS}/{UNIT}"))?;
            remove_link_to(earlier);
        }
        "the package sealblk, which the node has"
    } else {
        let path = install_program(&program, &args.program_dir)?;
        if let Some(earlier) = earlier.filter(|earlier| *earlier != path) {
            remove_link_to(&earlier);
        }
        link_program(&path);
        let unit = include_str!("../../../../deploy/package/sealblk-csi.service").replace(PROGRAM_OF_PACKAGE, &path);
        write(UNITS, UNIT, 0o644, |file| write!(file, "{HEADING}{unit}"))?;
        "this image"
    };
    write_paths(args)?;
    systemctl(&["daemon-reload"])?;
    systemctl(&["reenable", UNIT])?;
    // The new driver has a new process take over each disk of an older version.
    systemctl(&["restart", UNIT])?;
    println!("the node runs the driver of {owner}");
    Ok(())
}

/// The program in the unit that an earlier image has written.
fn earlier_program() -> Option<String> {
    let unit = fs::read_to_string(Path::new(UNITS).join(UNIT)).ok()?;
    let program = unit.lines().find_map(|line| line.strip_prefix("ExecStart="))?.split(' ').next()?;
    // Images up to 0.7 wrote no heading.
    let is_ours = unit.starts_with(HEADING) || program == format!("{PROGRAM_DIR}/{PROGRAM}");
    if is_ours { Some(program.to_owned()) } else { None }
}

/// Gives the service those paths of this node that are not the unit's. What `systemctl edit` has set counts more.
fn write_paths(args: &InstallArgs) -> Result<(), InstallError> {
    let found = kubelet::kubeconfig();
    let mut settings = String::new();
    if let Some(kubeconfig) =
        args.kubelet_kubeconfig.as_deref().or(found.filter(|path| *path != kubelet::KUBECONFIG_OF_KUBEADM))
    {
        settings += &format!("Environment=KUBECONFIG_OF_NODE={kubeconfig}\n");
    }
    if args.kubelet_dir != KUBELET_DIR {
        settings += &format!("Environment=KUBELET_DIR={}\n", args.kubelet_dir);
    }
    let dir = format!("{UNITS}/{UNIT}.d");
    if settings.is_empty() {
        return remove(&format!("{dir}/{PATHS}"));
    }
    fs::create_dir_all(&dir).map_err(|source| InstallError::Unit { path: dir.clone(), source })?;
    write(&dir, PATHS, 0o644, |file| write!(file, "{HEADING}[Service]\n{settings}"))
}

fn remove(path: &str) -> Result<(), InstallError> {
    match fs::remove_file(path) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(InstallError::Unit { path: path.into(), source })
        }
        _ => Ok(()),
    }
}

/// Copies this program to a folder of the node, and returns its path. An equal program stays, as the disks would be
/// handed over to a new file for nothing.
fn install_program(program: &File, dir: &str) -> Result<String, InstallError> {
    // The program has to run with the node's libraries.
    try_program(&format!("/proc/self/fd/{}", program.as_raw_fd())).map_err(InstallError::Program)?;
    let path = format!("{dir}/{PROGRAM}");
    // The container has little memory, so neither program is read as a whole.
    let copy = || {
        if File::open(&path).and_then(|present| is_equal(program, &present)).unwrap_or(false) {
            return Ok(());
        }
        fs::create_dir_all(dir)?;
        let fill = |file: &mut File| io::copy(&mut &*program, file).map(drop);
        write(dir, PROGRAM, 0o755, fill).map_err(io::Error::other)
    };
    copy().map_err(|source| InstallError::Dir { dir: dir.to_owned(), source })?;
    try_program(&path).map_err(|reason| InstallError::NoExec { dir: dir.to_owned(), reason })?;
    Ok(path)
}

fn is_equal(one: &File, other: &File) -> io::Result<bool> {
    let len = one.metadata()?.len();
    if other.metadata()?.len() != len {
        return Ok(false);
    }
    for offset in (0..len).step_by(PIECE_BYTES) {
        let read = |file: &File| {
            let mut piece = vec![0; (len - offset).min(PIECE_BYTES as u64) as usize];
            file.read_exact_at(&mut piece, offset).map(|()| piece)
        };
        if read(one)? != read(other)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn try_program(path: &str) -> Result<(), String> {
    succeed(program::command(path).arg("--version"))
}

/// Puts the program on the administrators' path, unless another one is there or the node's `/usr` is read-only.
fn link_program(path: &str) {
    match symlink(path, LINK) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            println!("on this node the command is {path}, as {LINK} cannot be made: {error}");
        }
        _ => {}
    }
}

/// Removes the link to the program of an earlier image.
fn remove_link_to(program: &str) {
    if let Ok(target) = fs::read_link(LINK)
        && target == Path::new(program)
        && let Err(error) = fs::remove_file(LINK)
    {
        println!("{LINK} leads to the program of an earlier image, and cannot be removed: {error}");
    }
}

/// Parses a path that goes into a unit of systemd, where many characters have a meaning.
fn node_path(text: &str) -> Result<String, String> {
    let path = text.trim_end_matches('/');
    if path.starts_with('/') && path.chars().all(|letter| letter.is_ascii_alphanumeric() || "/._+-".contains(letter)) {
        Ok(path.to_owned())
    } else {
        Err("write an absolute path of letters, digits and the characters / . _ + -".to_owned())
    }
}

fn write(dir: &str, name: &str, mode: u32, fill: impl FnOnce(&mut File) -> io::Result<()>) -> Result<(), InstallError> {
    Ok(replace_with(Path::new(dir), name, Access::AtMost(mode), fill)?)
}

fn systemctl(arguments: &[&str]) -> Result<(), InstallError> {
    let mut command = program::command("systemctl");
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

const PIECE_BYTES: usize = 1 << 20;
const PROGRAM: &str = "sealblk";
const PROGRAM_DIR: &str = "/opt/sealblk/bin";
const PROGRAM_OF_PACKAGE: &str = "/usr/bin/sealblk";
const OTHER_DIR: &str = "choose another with the Helm value programDir, or with --program-dir";
const LINK: &str = "/usr/local/bin/sealblk";
const TLS_DIR: &str = "/etc/sealblk/tls";
const KUBELET_DIR: &str = "/var/lib/kubelet";
const HEADING: &str = "# Written by `sealblk csi install`.\n";
/// systemd reads this file before `override.conf`.
const PATHS: &str = "10-paths.conf";
const UNIT: &str = "sealblk-csi.service";
const UNITS: &str = "/etc/systemd/system";
const UNIT_OF_PACKAGE: &str = "/usr/lib/systemd/system/sealblk-csi.service";
