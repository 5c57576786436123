//! Lists the commands in the help under headings, with the daily ones first. clap has one heading for all subcommands.

use clap::builder::Styles;
use clap::{Command, Subcommand};

use super::volume::aliases::VolumeAlias;

/// The commands under one heading.
struct Group {
    heading: &'static str,
    commands: &'static [&'static str],
}

/// Gives the help of `sealblk` and of its larger commands their headings.
pub fn apply(root: Command) -> Command {
    let root = root.mut_subcommand("volume", |volume| volume.mut_subcommands(hide_twin));
    let root = root.mut_subcommands(|command| match groups_of(command.get_name()) {
        Some(groups) => grouped(command, groups),
        None => command,
    });
    grouped(root, OF_PROGRAM)
}

/// Takes a subcommand of `sealblk volume` off the list if `sealblk disk` lists it. It keeps its own help.
fn hide_twin(subcommand: Command) -> Command {
    if VolumeAlias::has_subcommand(subcommand.get_name()) { subcommand.hide(true) } else { subcommand }
}

/// Has clap format one list in the order of the groups, so that all have the same columns, and puts the headings between.
fn grouped(mut command: Command, groups: &[Group]) -> Command {
    for (position, name) in groups.iter().flat_map(|group| group.commands).enumerate() {
        if command.find_subcommand(name).is_some() {
            command = command.mut_subcommand(name, |subcommand| subcommand.display_order(position));
        }
    }
    let list = command.clone().disable_help_subcommand(true).help_template("{subcommands}").render_help();
    let mut list = format!("\n{}", list.ansi());
    let header = *Styles::styled().get_header();
    let literal = *Styles::styled().get_literal();
    for group in groups {
        let line_of = |name: &&str| list.find(&format!("\n  {literal}{name}{literal:#} "));
        if let Some(start) = group.commands.iter().find_map(line_of) {
            list.insert_str(start, &format!("\n\n{header}{}:{header:#}", group.heading));
        }
    }
    let options = format!("{header}Options:{header:#}\n{{options}}{{after-help}}");
    command.help_template(format!("{HEAD}{}\n\n{options}", list.trim_end()))
}

/// The groups of the subcommands of a command. `None` for a command that has too few.
fn groups_of(command: &str) -> Option<&'static [Group]> {
    match command {
        "disk" | "volume" => Some(OF_DISKS),
        "backup" => Some(OF_BACKUPS),
        "key" => Some(OF_KEYS),
        "site" => Some(OF_SITES),
        _ => None,
    }
}

const HEAD: &str = "{before-help}{about-with-newline}\n{usage-heading} {usage}";
const DAILY: &str = "Daily work";
const RARE: &str = "Rarely needed";

const OF_PROGRAM: &[Group] = &[
    Group { heading: DAILY, commands: &["status", "disk", "backup", "key", "top"] },
    Group { heading: "Several hosts", commands: &["site", "node", "drive"] },
    Group { heading: RARE, commands: &["check-config", "go-back", "benchmark", "volume", "tls"] },
    Group {
        heading: "Services, which systemd or Kubernetes start",
        commands: &["serve", "map", "replica", "upkeep", "metrics", "controller", "csi"],
    },
];

/// `sealblk disk` and `sealblk volume` each have a part of these commands.
const OF_DISKS: &[Group] = &[
    Group {
        heading: DAILY,
        commands: &["add", "create", "print", "list", "status", "info", "set", "resize", "rename", "remove", "delete"],
    },
    Group {
        heading: "Snapshots and clones",
        commands: &["snapshot", "snapshots", "mount", "revert", "delete-snapshot", "clone", "fill"],
    },
    Group { heading: "Content", commands: &["import", "export", "map", "unmap"] },
    Group { heading: "Several hosts", commands: &["attach", "detach", "replicate", "move"] },
    Group { heading: "After damage or a leak", commands: &["scrub", "recover", "rekey"] },
    Group { heading: RARE, commands: &["add-member", "remove-member", "restore-view", "salvage", "gc"] },
];

const OF_BACKUPS: &[Group] = &[
    Group { heading: DAILY, commands: &["create", "list", "restore", "verify"] },
    Group { heading: "What a target keeps", commands: &["prune", "delete", "protect", "unprotect"] },
    Group { heading: "Kubernetes", commands: &["pvcs", "restore-pvcs"] },
    Group { heading: RARE, commands: &["run", "permit"] },
];

const OF_KEYS: &[Group] = &[
    Group { heading: "The saved file", commands: &["save", "load", "rotate"] },
    Group { heading: "Against the theft of a drive", commands: &["lock", "unlock"] },
    Group { heading: RARE, commands: &["wrap", "unwrap", "generate", "rotate-namespace", "verify"] },
];

const OF_SITES: &[Group] = &[
    Group { heading: "Setup", commands: &["init", "invite", "join"] },
    Group { heading: "After a loss or a theft", commands: &["recover", "shut-out"] },
    Group { heading: RARE, commands: &["move", "renew", "replace-ca", "leave"] },
];

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::cli::Cli;

    #[test]
    fn help_lists_every_command_under_its_heading() {
        let root = apply(Cli::command());
        let is_large = |command: &&Command| command.get_subcommands().filter(|sub| !sub.is_hide_set()).count() > 6;
        let large = root.get_subcommands().filter(|command| is_large(command) || command.get_name() == "volume");
        for mut command in large.chain([&root]).cloned() {
            let groups = groups_of(command.get_name()).unwrap_or(OF_PROGRAM);
            let help = command.clone().render_help().to_string();
            for subcommand in command.get_subcommands_mut().filter(|subcommand| !subcommand.is_hide_set()) {
                let name = subcommand.get_name();
                let group = groups.iter().find(|group| group.commands.contains(&name)).expect(name);
                let (_, section) = help.split_once(&format!("\n\n{}:", group.heading)).expect(&help);
                assert!(section.split("\n\n").next().unwrap().contains(&format!("\n  {name} ")), "{name}: {help}");
            }
        }
    }
}
