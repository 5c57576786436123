//! `sealblk check-config`: finds mistakes in settings files before a service is started or reloaded with them.

pub(super) mod hidden;

use std::ffi::OsString;
use std::fmt::Write;
use std::path::{Path, PathBuf, absolute};

use clap::Args;

use super::config::{self, CommandLine};
use super::installed::{DISKS, DiskFile, REPLICA, disk_files, is_same};
use super::systemd::Service;
use super::{CliError, Command, defaults, output, replica, serve, usage};
use admin::discovery::{SERVED, search};
use tls::{Reloading, TlsPaths};

/// Which files to check.
#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct CheckConfigArgs {
    /// Files to check: settings of disks, replica.yaml or defaults.yaml [default: all in /etc/sealblk]
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
}

const EXAMPLES: &str = "  \
  sealblk check-config
  sealblk check-config /etc/sealblk/disks/vm-1.yaml";

/// Checks all files, and fails if one has a mistake.
pub fn run(args: CheckConfigArgs) -> Result<(), CliError> {
    let files = if args.files.is_empty() { installed()? } else { args.files };
    if files.is_empty() {
        return output::print(&format!("no settings to check: {DISKS} has no .yaml files\n"));
    }
    let (mut text, mut problems) = (String::new(), 0);
    for file in &files {
        let result = match check(file) {
            Ok(None) => format!("{}: ok", file.display()),
            Ok(Some(remark)) => format!("{}: {remark}", file.display()),
            Err(error) => {
                problems += 1;
                match &error {
                    CliError::Config { file: named, .. } if named == file => error.to_string(),
                    _ => format!("{}: {error}", file.display()),
                }
            }
        };
        let _ = writeln!(text, "{result}");
    }
    output::show(&text)?;
    if problems > 0 { Err(CliError::BadConfig { problems, files: files.len() }) } else { Ok(()) }
}

/// The files that the services of the package use.
fn installed() -> Result<Vec<PathBuf>, CliError> {
    let mut files = disk_files(Path::new(DISKS))?;
    files.extend([PathBuf::from(REPLICA)].into_iter().filter(|file| file.exists()).chain(defaults::file()));
    files.sort();
    Ok(files)
}

/// Returns a remark on a file that is right.
fn check(file: &Path) -> Result<Option<String>, CliError> {
    if is_named(file, "defaults.yaml") || defaults::file().is_some_and(|defaults| is_same(&defaults, file)) {
        return check_defaults(file).map(|()| None);
    }
    let command = if is_named(file, "replica.yaml") { "replica" } else { "serve" };
    let words = ["sealblk".into(), command.into(), "--config".into(), OsString::from(file)];
    let line = CommandLine::new(words)?;
    let command = line.parse().map_err(|error| line.complaint(&error))?.command;
    let service = service_of(file);
    if let Some(service) = &service {
        hidden::check(file, &config::read(file)?, service)?;
    }
    match command {
        Command::Serve(args) => serve::check(*args)?,
        Command::Replica(args) => return replica::check(args).map(|()| None),
        _ => unreachable!("it is one of the two"),
    }
    if service.is_none() {
        return Ok(None);
    }
    let disk = DiskFile::read(file)?;
    check_alone(file, &disk)?;
    Ok(other_socket(&disk))
}

fn check_defaults(file: &Path) -> Result<(), CliError> {
    let settings = defaults::read(file)?;
    if is_same(file, Path::new(defaults::DEFAULTS)) {
        hidden::check(file, &settings, &Service::named("sealblk@any".to_owned()))?;
    }
    let path = |name: &str| settings.get(name).map(|setting| PathBuf::from(&setting.value));
    if let (Some(cert), Some(key), Some(ca)) = (path("tls-cert"), path("tls-key"), path("tls-ca")) {
        Reloading::open(TlsPaths { cert, key, ca, crl: path("tls-crl") })?;
    }
    let readable =
        |path: PathBuf| std::fs::File::open(&path).map(drop).map_err(|source| CliError::Open { path, source });
    ["etcd-ca", "etcd-cert", "etcd-key"].into_iter().filter_map(path).try_for_each(readable)
}

/// Fails if another disk of the host has the same socket, or the same volume and one of the two may write to it.
fn check_alone(file: &Path, disk: &DiskFile) -> Result<(), CliError> {
    let others = disk_files(Path::new(DISKS))?.into_iter().filter_map(|other| DiskFile::read(&other).ok());
    for other in others.filter(|other| other.name != disk.name) {
        let shared = match (&disk.socket, &other.socket) {
            _ if disk.has_volume_of(&other) && !(disk.is_read_only && other.is_read_only) => "volume",
            (Some(own), Some(others)) if is_same(own, others) => "socket",
            _ => continue,
        };
        let what = format!("{}.yaml has the same {shared}: give each disk its own", other.name);
        return Err(CliError::Config { file: file.to_owned(), line: None, what });
    }
    Ok(())
}

/// A remark if the disk is served on another socket than its file says.
fn other_socket(disk: &DiskFile) -> Option<String> {
    let id = disk.id.or_else(|| Some(disk_format::read_superblock(disk.dir.as_ref()?).ok()?.id))?.to_string();
    let served = search(&[SERVED.into()]).served.into_iter().filter(|(_, status)| status.device.volume == id);
    let process = Service::named(format!("sealblk@{}", disk.name)).property("MainPID").ok()?;
    let (socket, _) = served.into_iter().find(|(_, status)| status.device.process.to_string() == process)?;
    let is_other = disk.socket.as_ref().is_some_and(|wanted| !is_same(wanted, &socket));
    is_other.then(|| {
        format!("needs a restart: the disk is served on {}, and a reload cannot change that", socket.display())
    })
}

/// The service that reads a file, if it is one of the package's.
fn service_of(file: &Path) -> Option<Service> {
    if is_same(file, Path::new(REPLICA)) {
        return Some(Service::named("sealblk-replica".to_owned()));
    }
    let is_of_disk = is_same(absolute(file).ok()?.parent()?, Path::new(DISKS));
    is_of_disk.then(|| Service::named(format!("sealblk@{}", file.file_stem().unwrap_or_default().display())))
}

/// A disk may be named `replica` or `defaults`, too.
fn is_named(file: &Path, name: &str) -> bool {
    let file = absolute(file).unwrap_or_else(|_| file.to_owned());
    file.ends_with(name) && !file.ends_with(Path::new("disks").join(name))
}
