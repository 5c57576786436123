//! Completion for bash, zsh and fish, also of the names of disks, snapshots and nodes.
//!
//! At each TAB, the shell's script runs this program with the variable `SEALBLK_COMPLETE`, and with the words so far. What
//! cannot be read, or not in time, is left out without a message.

use std::any::TypeId;
use std::collections::BTreeSet;
use std::env;
use std::ffi::OsStr;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use clap::{Arg, Command, ValueHint};
use clap_complete::engine::{PathCompleter, ValueCompleter};
use clap_complete::env::{Bash, EnvCompleter, Fish, Zsh};
use clap_complete::{ArgValueCompleter, CompleteEnv, CompletionCandidate};

use super::member_arg::MemberArg;
use super::{Cli, disk_args};
use health::status::{answer_by, in_thread};
use manager::installed::{DISKS, DiskFile, disk_files};
use manager::site::hosts::HostSite;
use model::{NodeName, View};

/// Whether a shell has started this process to complete a word.
pub fn is_asked() -> bool {
    env::var_os(VARIABLE).is_some_and(|shell| !shell.is_empty())
}

/// Prints the candidates for the shell. The process must have only one thread, as this changes the environment.
pub fn answer() {
    let program = || with_completers(Cli::for_people());
    let current_dir = env::current_dir().ok();
    // A message would land in the middle of the user's command line.
    let _ = CompleteEnv::with_factory(program).var(VARIABLE).try_complete(env::args_os(), current_dir.as_deref());
}

/// The file that makes one shell ask this program.
pub struct Script {
    shell: &'static dyn EnvCompleter,
    /// The path below `/usr/share`.
    pub place: &'static str,
    /// Lines behind those of clap.
    ending: &'static str,
}

impl Script {
    pub const ALL: [Script; 3] = [
        Script {
            shell: &Bash,
            place: "bash-completion/completions/sealblk",
            // bash splits `file:PATH` at the colon, and then has to complete the path by itself.
            ending: "compopt -o default sealblk\n",
        },
        Script {
            shell: &Zsh,
            place: "zsh/vendor-completions/_sealblk",
            // zsh loads this file at the first TAB, which has to be answered, too.
            ending: "[[ $funcstack[1] != _sealblk ]] || $_comps[sealblk] \"$@\"\n",
        },
        Script { shell: &Fish, place: "fish/vendor_completions.d/sealblk.fish", ending: "" },
    ];

    pub fn text(&self) -> io::Result<Vec<u8>> {
        let mut text = Vec::new();
        self.shell.write_registration(VARIABLE, "sealblk", "sealblk", "sealblk", &mut text)?;
        text.write_all(self.ending.as_bytes())?;
        Ok(text)
    }
}

/// Tells clap what each argument of a command and of its subcommands can be.
fn with_completers(command: Command) -> Command {
    let needs_snapshot = matches!(command.get_name(), "revert" | "delete-snapshot");
    let command = command.mut_args(|argument| match Wanted::by(&argument) {
        Some(Wanted::Disk) if needs_snapshot && argument.is_positional() => {
            argument.add(ArgValueCompleter::new(Wanted::Snapshot))
        }
        Some(wanted) => argument.add(ArgValueCompleter::new(wanted)),
        // Targets of backups and the like are paths, too.
        None if argument.get_action().takes_values() => argument.value_hint(ValueHint::AnyPath),
        None => argument,
    });
    command.mut_subcommands(with_completers)
}

/// What an argument names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wanted {
    /// A disk, or behind an `@` one of its snapshots.
    Disk,
    /// A snapshot, as `DISK@NAME`.
    Snapshot,
    /// A snapshot, or the file of an image.
    Origin,
    Node,
}

impl Wanted {
    fn by(argument: &Arg) -> Option<Wanted> {
        let parsed_type = argument.get_value_parser().type_id();
        if parsed_type == TypeId::of::<NodeName>() || parsed_type == TypeId::of::<MemberArg>() {
            return Some(Wanted::Node);
        }
        match argument.get_value_names()?.first()?.as_str() {
            "DISK" => Some(Wanted::Disk),
            "DISK@NAME" => Some(Wanted::Snapshot),
            "ORIGIN" => Some(Wanted::Origin),
            _ => None,
        }
    }
}

impl ValueCompleter for Wanted {
    fn complete(&self, current: &OsStr) -> Vec<CompletionCandidate> {
        let start = current.to_string_lossy();
        let is_path = start.contains('/') || start.starts_with('.');
        let names = match self {
            _ if is_path => BTreeSet::new(),
            Wanted::Disk if !start.contains('@') => disks(),
            Wanted::Disk | Wanted::Snapshot | Wanted::Origin => snapshots(),
            Wanted::Node => nodes(),
        };
        let fitting = names.into_iter().filter(|name| name.starts_with(&*start));
        let mut candidates: Vec<CompletionCandidate> = fitting.map(CompletionCandidate::new).collect();
        if is_path || *self == Wanted::Origin {
            candidates.extend(PathCompleter::any().complete(current));
        }
        candidates
    }
}

/// The disks of this host and of its site.
fn disks() -> BTreeSet<String> {
    let of_site = in_thread(site_views);
    let deadline = Instant::now() + PATIENCE;
    let mut names = BTreeSet::new();
    // Any user may list this folder, but not read all its files.
    for file in disk_files(Path::new(DISKS)).unwrap_or_default() {
        names.extend(file.file_stem().map(|name| name.display().to_string()));
    }
    for view in answer_by(&of_site, deadline).unwrap_or_default() {
        names.extend(view.name.map(|name| name.to_string()));
    }
    names
}

/// The snapshots of those disks, as `DISK@NAME`.
fn snapshots() -> BTreeSet<String> {
    let of_site = in_thread(site_views);
    let of_host = in_thread(snapshots_in_folders);
    let deadline = Instant::now() + PATIENCE;
    let mut names = answer_by(&of_host, deadline).unwrap_or_default();
    for view in answer_by(&of_site, deadline).unwrap_or_default() {
        let Some(disk) = &view.name else { continue };
        let snapshots = view.committed_snapshots().filter(|snapshot| !snapshot.is_hidden());
        names.extend(snapshots.map(|snapshot| format!("{disk}@{}", snapshot.name)));
    }
    names
}

/// The snapshots in the folders of this host's disks. Their drives may hang.
fn snapshots_in_folders() -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for file in disk_files(Path::new(DISKS)).unwrap_or_default() {
        let Ok(disk) = DiskFile::read(&file) else { continue };
        let Some(dir) = disk.folder() else { continue };
        let layers = disk_format::layers::read_list(&dir).unwrap_or_default();
        let snapshots = layers.snapshots().into_iter().filter(|snapshot| !snapshot.is_hidden());
        names.extend(snapshots.map(|snapshot| format!("{}@{}", disk.name, snapshot.name)));
    }
    names
}

/// The nodes of this host's site.
fn nodes() -> BTreeSet<String> {
    let of_site = in_thread(|| open_site()?.nodes().ok());
    let nodes = answer_by(&of_site, Instant::now() + PATIENCE).flatten().unwrap_or_default();
    nodes.keys().map(NodeName::to_string).collect()
}

/// The views of the site's volumes that are not deleted.
fn site_views() -> Vec<View> {
    let Some(mut site) = open_site() else { return Vec::new() };
    let mut views = site.store().views().unwrap_or_default().views;
    views.retain(|view| !view.is_deleted() && !view.is_kept);
    views
}

fn open_site() -> Option<HostSite> {
    let options = disk_args::options().with_default_view().ok()?;
    HostSite::open(&options).ok()
}

/// The environment variable with the name of the shell that asks.
const VARIABLE: &str = "SEALBLK_COMPLETE";
/// How long a TAB waits for the site's store, or for a drive.
const PATIENCE: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_completed_by_what_they_name() {
        let program = Cli::for_people();
        for (words, id, wanted) in [
            (["disk", "status"], "disk", Some(Wanted::Disk)),
            (["disk", "remove"], "name", Some(Wanted::Disk)),
            (["backup", "create"], "disks", Some(Wanted::Disk)),
            (["disk", "mount"], "snapshot", Some(Wanted::Snapshot)),
            (["disk", "add"], "from", Some(Wanted::Origin)),
            (["disk", "add"], "members", Some(Wanted::Node)),
            (["disk", "move"], "from", Some(Wanted::Node)),
            (["node", "drain"], "name", Some(Wanted::Node)),
            (["disk", "add"], "name", None),
        ] {
            let group = program.find_subcommand(words[0]).unwrap();
            let mut arguments = group.find_subcommand(words[1]).unwrap().get_arguments();
            let argument = arguments.find(|argument| argument.get_id() == id).expect(id);
            assert_eq!(Wanted::by(argument), wanted, "{words:?} {id}");
        }
        with_completers(program).debug_assert();
    }
}
