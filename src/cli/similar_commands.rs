//! The commands that a user may have meant by a word of other programs (`volume rm`), or by a word in the wrong place
//! (`sealblk list`). The parser itself finds only misspellings.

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
