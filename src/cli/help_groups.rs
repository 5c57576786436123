//! Lists the commands in the help under headings, with the daily ones first. clap has one heading for all subcommands.

use clap::builder::Styles;
use clap::{Command, Subcommand};

use super::volume::aliases::VolumeAlias;

/// The commands under one heading.
struct Group {
    heading: &'static str,
    commands: &'static [&'static str],
}

/// Gives the help of `sealblk`, `sealblk disk` and `sealblk volume` their headings.
pub fn apply(root: Command) -> Command {
    let root = root.mut_subcommand("disk", |disk| grouped(disk, OF_DISKS));
    let root = root.mut_subcommand("volume", |volume| grouped(volume.mut_subcommands(hide_twin), OF_DISKS));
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

const HEAD: &str = "{before-help}{about-with-newline}\n{usage-heading} {usage}";

const OF_PROGRAM: &[Group] = &[
    Group { heading: "Daily work", commands: &["status", "disk", "backup", "top"] },
    Group { heading: "Several hosts", commands: &["site", "node", "drive", "tls"] },
    Group { heading: "Single steps", commands: &["volume", "key", "check-config", "go-back", "benchmark"] },
    Group {
        heading: "Services, which systemd or Kubernetes start",
        commands: &["serve", "map", "replica", "upkeep", "metrics", "controller", "csi"],
    },
];

/// `sealblk disk` and `sealblk volume` each have a part of these commands.
const OF_DISKS: &[Group] = &[
    Group {
        heading: "Daily work",
        commands: &["add", "create", "print", "list", "status", "info", "set", "resize", "rename", "remove", "delete"],
    },
    Group {
        heading: "Snapshots and clones",
        commands: &["snapshot", "snapshots", "mount", "revert", "delete-snapshot", "clone", "fill", "gc"],
    },
    Group { heading: "Content", commands: &["import", "export", "map", "unmap", "rekey"] },
    Group {
        heading: "Several hosts",
        commands: &["attach", "detach", "replicate", "move", "add-member", "remove-member"],
    },
    Group { heading: "Repairs", commands: &["scrub", "recover", "restore-view", "salvage"] },
];

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::cli::Cli;

    #[test]
    fn help_lists_every_command_under_its_heading() {
        let root = apply(Cli::command());
        let of = |name| root.find_subcommand(name).unwrap().clone();
        for (mut command, groups) in [(root.clone(), OF_PROGRAM), (of("disk"), OF_DISKS), (of("volume"), OF_DISKS)] {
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
