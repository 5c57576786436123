//! The commands that a user may have meant by a word of other programs (`volume rm`), or by a word in the wrong place
//! (`sealblk list`). The parser itself finds only misspellings.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue};
use clap::{Command, CommandFactory};

use super::Cli;

/// What to write in place of an unknown subcommand. Empty for other errors.
pub fn of(error: &clap::Error) -> Vec<String> {
    let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand) else { return Vec::new() };
    let Some(usage) = error.get(ContextKind::Usage) else { return Vec::new() };
    let root = Cli::command();
    // "Usage: sealblk volume <COMMAND>" names the command that lacks the subcommand.
    let usage = usage.to_string();
    let mut parent = &root;
    for word in usage.lines().next().unwrap_or_default().split(' ') {
        parent = parent.find_subcommand(word).unwrap_or(parent);
    }
    if parent.get_name() == "disk" && word == "clone" {
        return vec!["sealblk disk add NEW --from DISK@SNAPSHOT".to_owned()];
    }
    let mut names = vec![word.as_str()];
    for (words, own_names) in OTHER_WORDS {
        if words.contains(&word.as_str()) {
            names.extend(*own_names);
        }
    }
    let below = paths(parent, &names);
    if !below.is_empty() {
        return below;
    }
    paths(&root, &names).iter().map(|path| format!("sealblk {path}")).collect()
}

/// The commands below `command` that have one of these names.
fn paths(command: &Command, names: &[&str]) -> Vec<String> {
    let mut found = Vec::new();
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        let name = subcommand.get_name();
        if names.contains(&name) {
            found.push(name.to_owned());
        }
        found.extend(paths(subcommand, names).iter().map(|path| format!("{name} {path}")));
    }
    found
}

/// A verb in the place of the disk, as in `disk snapshot list`. A disk may have such a name, so the verb only explains a failure.
pub struct SnapshotVerb {
    /// The command that does what the verb says.
    meant: &'static str,
}

impl SnapshotVerb {
    pub fn parse(word: &str) -> Option<SnapshotVerb> {
        let meant = match word {
            "list" | "ls" => "sealblk disk snapshots DISK",
            "create" | "add" | "take" => "sealblk disk snapshot DISK@NAME",
            "delete" | "remove" | "rm" => "sealblk disk delete-snapshot DISK@NAME",
            "revert" | "restore" | "rollback" => "sealblk disk revert DISK@NAME",
            _ => return None,
        };
        Some(SnapshotVerb { meant })
    }

    /// The verb in a command line of `disk snapshot` or `volume snapshot`.
    pub fn in_line(words: &[OsString]) -> Option<SnapshotVerb> {
        let [_program, group, command, verb, ..] = words else { return None };
        if (group != "disk" && group != "volume") || command != "snapshot" {
            return None;
        }
        SnapshotVerb::parse(verb.to_str()?)
    }

    /// Adds the command that was meant to a sentence about a mistake, unless that has a suggestion.
    pub fn add_to(&self, mistake: &str) -> String {
        if mistake.ends_with('?') {
            return mistake.to_owned();
        }
        format!("{mistake}: did you mean '{}'?", self.meant)
    }
}

/// Words of other programs, and sealblk's names for them.
const OTHER_WORDS: &[(&[&str], &[&str])] = &[
    (&["rm", "del", "destroy"], &["delete", "remove"]),
    (&["remove"], &["delete", "remove-member"]),
    (&["delete"], &["remove"]),
    (&["ls"], &["list"]),
    (&["new", "make", "create"], &["add", "create"]),
    (&["add"], &["create", "add-member"]),
    (&["show", "inspect", "describe"], &["info", "status"]),
    (&["mv"], &["move"]),
    (&["grow", "extend", "expand"], &["resize"]),
];
