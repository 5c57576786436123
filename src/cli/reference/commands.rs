//! The page of commands, from the definitions that also give `--help`.

use std::collections::{BTreeMap, BTreeSet};

use clap::Command;

use super::markdown::{Page, code_list, link};
use super::{arguments, full_name, is_alias, visible_commands};

/// The table rows of the options that many commands share, by their heading in the help.
type SharedOptions = BTreeMap<String, BTreeSet<[String; 2]>>;

/// Writes `commands.md`.
pub fn page(program: &Command) -> Page {
    let mut page = Page::new("Commands");
    page.paragraph(INTRODUCTION);
    add_subcommands(&mut page, program);

    let mut shared = SharedOptions::new();
    for command in visible_commands(program) {
        add_command(&mut page, command, &mut shared);
    }

    page.heading(2, "Shared options");
    for (heading, rows) in shared {
        page.heading(3, &format!("{heading} options"));
        page.table(["option", "meaning"], &Vec::from_iter(rows));
    }
    page
}

fn add_command(page: &mut Page, command: &Command, shared: &mut SharedOptions) {
    let name = full_name(command);
    let level = name.split(' ').count();
    page.heading(level, name);
    page.paragraph(&format!("{}.", about(command)));
    if !command.is_subcommand_required_set() {
        page.code("text", &command.clone().render_usage().to_string());
    }
    add_subcommands(page, command);
    add_arguments(page, command, shared);
    add_examples(page, command);
}

fn add_subcommands(page: &mut Page, parent: &Command) {
    let mut rows = Vec::new();
    for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
        let name = command.get_name();
        let heading =
            if is_alias(parent, command) { format!("sealblk volume {name}") } else { full_name(command).to_owned() };
        rows.push([link(&format!("`{name}`"), &heading), about(command)]);
    }
    page.table(["command", "purpose"], &rows);
}

/// Adds a table of the command's own arguments. Shared options are only named, and their rows go into `shared`.
fn add_arguments(page: &mut Page, command: &Command, shared: &mut SharedOptions) {
    let mut rows = Vec::new();
    let mut shared_names: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for argument in arguments::visible(command) {
        let row = [format!("`{}`", arguments::spelling(argument)), arguments::meaning(argument)];
        match (argument.get_help_heading(), argument.get_long()) {
            (Some(heading), Some(name)) if SHARED_HEADINGS.contains(&heading) => {
                shared.entry(heading.to_owned()).or_default().insert(row);
                shared_names.entry(heading).or_default().push(format!("--{name}"));
            }
            _ => rows.push(row),
        }
    }
    page.table(["argument", "meaning"], &rows);

    let mut lines = Vec::new();
    for (heading, names) in shared_names {
        let heading = format!("{heading} options");
        lines.push(format!("- {}: {}", link(&heading, &heading), code_list(names)));
    }
    if !lines.is_empty() {
        page.paragraph(&lines.join("\n"));
    }
}

fn add_examples(page: &mut Page, command: &Command) {
    let Some(examples) = command.get_after_help() else { return };
    let examples = examples.to_string();
    page.code("text", examples.trim_end());
}

fn about(command: &Command) -> String {
    command.get_about().map(ToString::to_string).unwrap_or_default()
}

/// The headings in the help whose options the page explains once, at its end.
const SHARED_HEADINGS: [&str; 3] = ["Certificates", "Kubernetes", "etcd"];

const INTRODUCTION: &str = "\
This page lists every command with its arguments. `sealblk COMMAND --help` prints the same text, and the Debian package
installs it as manual pages. See also [Settings](settings.md), [JSON output](json.md) and [Exit statuses](exit-statuses.md).

Most subcommands of `sealblk volume` also work under `sealblk disk`. For example, `sealblk disk status vm-1` is the same as
`sealblk volume status vm-1`, and names the disk in place of its volume.

Every command takes `--verbose`, with which it also logs the views and the connections of a disk that it opens.";
