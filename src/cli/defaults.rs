//! Options that a command line may leave out, because a file has them.
//!
//! `/etc/sealblk/defaults.yaml` has this node's certificate and the place of its views. A command that names a disk by its
//! settings file also gets the key, and those options, from there.
//!
//! An option is added only where it has an effect: a command for a volume in one folder gets no certificate, and does not read
//! the defaults. Nor does one for a backup of a copy, which a view would turn into the live volume.
//!
//! Options that belong together come from one place, so that no certificate meets another one's key.
#![allow(dead_code)]

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{ArgMatches, Args, Command, CommandFactory, FromArgMatches, parser::ValueSource};
use uuid::Uuid;

use super::config::{self, Settings};
use super::installed::{DiskFile, is_live_copy};
use super::view_args::{EtcdArgs, OfPlace};
use super::volume::at_snapshot::{NamedState, split};
use super::volume::named::{Named, id_in, named};
use super::{Cli, CliError, ViewPlace, by_name};
use keys::Cluster;
pub use manager::defaults::{DEFAULTS, file, read};
use view_store::ViewStore;

/// Adds to a command line what it leaves out.
///
/// # Errors
///
/// [`CliError::Config`] for a file that is needed and cannot be used.
pub fn complete(words: &mut Vec<OsString>) -> Result<(), CliError> {
    complete_from(words, file().as_deref())
}

/// The store of a volume's view by a disk's settings and the defaults, for a question that must not take long.
pub fn views(volume: Uuid, disk: &Settings) -> Option<Box<dyn ViewStore>> {
    let defaults = file().and_then(|file| read(&file).ok()).unwrap_or_default();
    let with = |group: &[&str]| if group.iter().any(|name| disk.contains_key(*name)) { disk } else { &defaults };
    let words = [ETCD, PREFIX].into_iter().flat_map(|group| arguments(with(group), group));
    let matches = EtcdArgs::augment_args(Command::new("defaults").no_binary_name(true)).try_get_matches_from(words);
    let etcd = EtcdArgs::from_arg_matches(&matches.ok()?).ok()?;
    let cluster = Cluster { access: Default::default(), patience: VIEW_PATIENCE, stop: None };
    Some(with(VIEW).get(VIEW[0])?.value.parse::<ViewPlace>().ok()?.of(volume, &cluster, &etcd))
}

/// The settings of a disk that commands for its volume have, too, as arguments.
pub fn of_disk(settings: &Settings, is_replicated: bool) -> Vec<OsString> {
    let copies = [VIEW, TLS, ETCD, PREFIX].into_iter().filter(|_| is_replicated);
    [KEY, CLUSTER].into_iter().chain(copies).flat_map(|group| arguments(settings, group)).collect()
}

fn complete_from(words: &mut Vec<OsString>, defaults: Option<&Path>) -> Result<(), CliError> {
    let root = Cli::command().ignore_errors(true);
    // The parser reports mistakes later, and prints the help.
    let Ok(matches) = root.clone().try_get_matches_from(&*words) else { return Ok(()) };
    let mut line = Line { path: Vec::new(), command: &root, matches: &matches, disk: None, added: Vec::new() };
    while let Some((name, matches)) = line.matches.subcommand() {
        let Some(command) = line.command.find_subcommand(name) else { return Ok(()) };
        (line.command, line.matches) = (command, matches);
        line.path.push(name);
    }
    if !matches!(
        line.path[..],
        ["volume", "create" | "clone" | "delete" | "fill" | "resize" | "snapshot" | "snapshots" | "delete-snapshot"]
    ) {
        return Ok(());
    }
    if let Some(file) = line.disk_name().and_then(by_name::settings_file) {
        line.disk = Some(DiskFile::read_absolute(&file)?);
        line.add_of_disk(&config::read(&file)?);
    } else if let Some(file) =
        line.disk_name().filter(|_| line.lacks(line.key())).and_then(by_name::settings_file_of_folder)
    {
        line.add_key(&config::read(&file)?);
    }
    if let Some(file) = defaults.filter(|_| line.is_replicated() && line.lacks_any()) {
        line.add_of_copies(&read(file)?);
    }
    let end = 1 + line.path.len();
    words.splice(end..end, line.added);
    Ok(())
}

/// A command line, as far as it can be parsed, and what is added to it.
struct Line<'a> {
    /// Such as `volume`, `create`.
    path: Vec<&'a str>,
    command: &'a Command,
    matches: &'a ArgMatches,
    /// The disk that it names by its settings file.
    disk: Option<DiskFile>,
    added: Vec<OsString>,
}

impl Line<'_> {
    /// The argument that may be the name of a disk.
    fn disk_name(&self) -> Option<&str> {
        match self.path[..] {
            _ if let Some(disk) = self.disk_of_snapshot() => Some(disk),
            ["volume", "import" | "export" | "resize" | "status" | "replicate"]
            | ["volume", "snapshot" | "snapshots" | "delete-snapshot" | "fill"] => self.subject()?.to_str(),
            _ => None,
        }
    }

    /// What stands before the `@`, if the command names a snapshot.
    fn disk_of_snapshot(&self) -> Option<&str> {
        let reads_snapshots = matches!(self.path[..], ["serve"] | ["volume", "export" | "revert" | "clone"]);
        Some(split(self.subject().filter(|_| reads_snapshots)?.to_str()?)?.0)
    }

    /// The volume that the first argument names.
    fn volume(&self) -> Option<Named> {
        match (self.disk_of_snapshot(), self.parsed("volume")) {
            (Some(disk), _) => named(disk).ok(),
            (None, Some(NamedState::Present(volume))) => Some(volume.clone()),
            (None, _) => self.parsed("volume").cloned(),
        }
    }

    /// The options for the key of the volume that the first argument names.
    fn key(&self) -> &'static [&'static str] {
        if self.path == ["volume", "clone"] { SOURCE_KEY } else { KEY }
    }

    fn add_key(&mut self, settings: &Settings) {
        if self.key() == KEY {
            self.add(settings, KEY);
        } else if let Some(key) = settings.get(KEY[0]).filter(|_| self.lacks(SOURCE_KEY)) {
            self.added.push(format!("--{}={}", SOURCE_KEY[0], key.value).into());
            self.add(settings, &KEY[2..]);
        }
        self.add(settings, CLUSTER);
    }

    fn add_of_disk(&mut self, settings: &Settings) {
        self.add_key(settings);
        if self.is_replicated() {
            self.add(settings, &["root"]);
            self.add_of_copies(settings);
        }
    }

    fn add_of_copies(&mut self, settings: &Settings) {
        if !self.is_of_cluster() {
            self.add(settings, VIEW);
        }
        self.add(settings, TLS);
        if self.has_etcd() {
            self.add(settings, ETCD);
            self.add(settings, PREFIX);
        }
    }

    fn add(&mut self, settings: &Settings, group: &[&str]) {
        if self.lacks(group) {
            self.added.extend(arguments(settings, group));
        }
    }

    /// Whether the command is about a replicated volume, or about all copies of this node.
    fn is_replicated(&self) -> bool {
        let is_copy = |dir: &Path| match &self.disk {
            Some(disk) => dir.is_dir() && disk.is_replicated(),
            None => is_live_copy(dir),
        };
        match self.path[..] {
            ["replica"] | ["replica", "clean"] | ["volume", "replicate" | "restore-view" | "salvage"] => true,
            // Probes and scripts must not depend on the store of the views.
            ["replica", "status"] => self.has("view") || !(self.has("json") || self.has("ready")),
            _ if !matches!(self.path[..], ["serve"] | ["volume", _]) => false,
            _ if self.has("view") || self.has("id") || self.has("volume") => true,
            ["volume", "create"] => self.subject().is_none() && self.has("member"),
            // A copy can be read by itself.
            ["serve"] if self.disk_of_snapshot().is_none() => {
                !self.has("read-only") && self.subject().is_some_and(is_copy)
            }
            ["volume", "status"] => {
                self.parsed::<PathBuf>("place").is_some_and(|place| is_copy(place) || id_in(place).is_some())
            }
            _ => match self.volume() {
                Some(Named::Folder(dir)) => is_copy(&dir),
                Some(Named::Served(_)) | None => false,
                Some(_) => self.disk.as_ref().is_none_or(DiskFile::is_replicated),
            },
        }
    }

    /// Whether the command names a `Volume` object, which has the view.
    fn is_of_cluster(&self) -> bool {
        self.has("volume") || matches!(self.volume(), Some(Named::Cluster(_)))
    }

    fn has_etcd(&self) -> bool {
        let is_added = self.added.iter().any(|word| word.to_string_lossy().starts_with("--view=etcd:"));
        is_added || matches!(self.parsed("view"), Some(ViewPlace::Etcd(_)))
    }

    fn lacks_any(&self) -> bool {
        !self.is_of_cluster() && self.lacks(VIEW)
            || self.lacks(TLS)
            || self.has_etcd() && (self.lacks(ETCD) || self.lacks(PREFIX))
    }

    /// Whether the command takes these options, and has none of them.
    fn lacks(&self, group: &[&str]) -> bool {
        self.id_of(group[0]).is_some() && !group.iter().any(|name| self.has(name))
    }

    fn has(&self, option: &str) -> bool {
        let is_given =
            self.id_of(option).and_then(|id| self.matches.value_source(id)) == Some(ValueSource::CommandLine);
        let is_it = |word: &OsString| word.to_string_lossy().split('=').next() == Some(&format!("--{option}"));
        is_given || self.added.iter().any(is_it)
    }

    fn id_of(&self, option: &str) -> Option<&str> {
        self.command.get_arguments().find(|arg| arg.get_long() == Some(option)).map(|arg| arg.get_id().as_str())
    }

    /// The first argument that is no option, as it was written.
    fn subject(&self) -> Option<&Path> {
        let id = self.command.get_positionals().next()?.get_id();
        self.matches.get_raw(id.as_str())?.next().map(Path::new)
    }

    fn parsed<T: Clone + Send + Sync + 'static>(&self, id: &str) -> Option<&T> {
        self.matches.try_get_one(id).ok().flatten()
    }
}

/// The settings of a group, as arguments.
fn arguments(settings: &Settings, group: &[&str]) -> Vec<OsString> {
    let argument = |name: &&str| match (*name, settings.get(*name)?.value.as_str()) {
        ("no-encryption", value) => (config::boolean(value) == Some(true)).then(|| format!("--{name}").into()),
        (_, value) => Some(format!("--{name}={value}").into()),
    };
    group.iter().filter_map(argument).collect()
}

const VIEW_PATIENCE: Duration = Duration::from_secs(3);

const VIEW: &[&str] = &["view"];
const TLS: &[&str] = &["tls-cert", "tls-key", "tls-ca", "tls-crl"];
const ETCD: &[&str] = &["etcd-ca", "etcd-cert", "etcd-key"];
const PREFIX: &[&str] = &["etcd-prefix"];
const KEY: &[&str] = &["key", "no-encryption", "namespace-key"];
const SOURCE_KEY: &[&str] = &["source-key"];
const CLUSTER: &[&str] = &["kubeconfig", "context"];
