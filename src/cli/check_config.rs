//! `sealblk check-config`: finds mistakes in settings files before a service is started or reloaded with them.

use std::ffi::OsString;
use std::fmt::Write;
use std::path::{Path, PathBuf, absolute};

use clap::Args;

use super::backup::environment;
use super::config::CommandLine;
use super::{CliError, Command, output, replica, serve, upkeep, usage};
use admin::discovery::{SERVED, search};
use host_disks::{Service, hidden};
use manager::installed::{DISKS, DiskFile, REPLICA, disk_files, is_same};
use manager::operations::backup::Schedule;
use manager::options::certificate_in;
use manager::{defaults, settings, wrapped_keys};
use tls::Reloading;

/// Which files to check.
#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct CheckConfigArgs {
    /// Files to check: settings of disks, replica.yaml, upkeep.yaml, defaults.yaml or backup.env [default: all in
    /// /etc/sealblk]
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
    let mut text = String::new();
    let mut problems = 0;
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
    for file in [REPLICA, upkeep::SETTINGS, environment::INSTALLED] {
        if Path::new(file).exists() {
            files.push(file.into());
        }
    }
    files.extend(defaults::file());
    files.sort();
    Ok(files)
}

/// Checks one file. For a file without a mistake, it may return a remark.
fn check(file: &Path) -> Result<Option<String>, CliError> {
    if file.extension().is_some_and(|extension| extension == "env") {
        return environment::check(file).map(|()| None);
    }
    if is_named(file, "defaults.yaml") || matches!(defaults::file(), Some(defaults) if is_same(&defaults, file)) {
        return check_defaults(file).map(|()| None);
    }
    let mut services = ["replica", "upkeep"].into_iter();
    let command = services.find(|name| is_named(file, &format!("{name}.yaml"))).unwrap_or("serve");
    let words = ["sealblk".into(), command.into(), "--config".into(), OsString::from(file)];
    let line = CommandLine::new(words)?;
    let command = line.parse().map_err(|error| line.complaint(&error))?.command;
    let service = service_of(file);
    if let Some(service) = &service {
        hidden::check(file, &settings::read(file)?, service)?;
    }
    match command {
        Command::Serve(args) => {
            serve::check(*args)?;
            Schedule::check_rules(file, &settings::read(file)?)?;
        }
        Command::Replica(args) => return replica::check(args).map(|()| None),
        Command::Upkeep(args) => return upkeep::check(&args).map(|()| None),
        _ => unreachable!("it is one of the three"),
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
    Schedule::check_rules(file, &settings)?;
    if is_same(file, Path::new(defaults::DEFAULTS)) {
        hidden::check(file, &settings, &Service::named("sealblk@any".to_owned()))?;
    }
    if let Some(paths) = certificate_in(&settings) {
        Reloading::open(paths)?;
    }
    if let Some(file) = defaults::wrapping_key_file(&settings) {
        wrapped_keys::load_ring(&file)?;
    }
    for name in ["etcd-ca", "etcd-cert", "etcd-key"] {
        if let Some(path) = settings::value(&settings, name) {
            std::fs::File::open(path).map_err(|source| CliError::Open { path: path.into(), source })?;
        }
    }
    Ok(())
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
    let wanted = disk.socket.as_ref()?;
    let id = match disk.id {
        Some(id) => id,
        None => disk_format::read_superblock(disk.dir.as_ref()?).ok()?.id,
    };
    let process = Service::named(format!("sealblk@{}", disk.name)).property("MainPID").ok()?;
    for (socket, status) in search(&[SERVED.into()]).served {
        let is_of_disk = status.device.volume == id.to_string() && status.device.process.to_string() == process;
        if is_of_disk && !is_same(wanted, &socket) {
            let socket = socket.display();
            return Some(format!("needs a restart: the disk is served on {socket}, and a reload cannot change that"));
        }
    }
    None
}

/// The service that reads a file, if it is one of the package's services.
fn service_of(file: &Path) -> Option<Service> {
    if is_same(file, Path::new(REPLICA)) {
        return Some(Service::named("sealblk-replica".to_owned()));
    }
    if !is_same(absolute(file).ok()?.parent()?, Path::new(DISKS)) {
        return None;
    }
    Some(Service::named(format!("sealblk@{}", file.file_stem().unwrap_or_default().display())))
}

/// Whether a file has this name, and is not the settings of a disk. A disk may be named `replica` or `defaults`, too.
fn is_named(file: &Path, name: &str) -> bool {
    let file = absolute(file).unwrap_or_else(|_| file.to_owned());
    file.ends_with(name) && !file.ends_with(Path::new("disks").join(name))
}
