//! Each command of the program is in the script of some random step, or is listed here with the reason why it is not.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::process::Command;

use support::loopback::run;
use support::paths::sealblk_program;

use super::script::{self, Facts};
use crate::author;
use crate::model::Model;
use crate::step::{HostAction, HostId, Step};

struct Exemption {
    reason: &'static str,
    commands: &'static [&'static str],
}

const EXEMPTIONS: &[Exemption] = &[
    Exemption {
        reason: "changes nothing",
        commands: &[
            "top",
            "benchmark",
            "check-config",
            "disk print",
            "disk info",
            "disk list",
            "disk status",
            "disk snapshots",
            "disk mount",
            "node list",
            "drive list",
            "replica status",
            "key verify",
        ],
    },
    Exemption {
        reason: "is run by the package's units or scripts",
        commands: &["serve", "map", "upkeep", "metrics", "go-back"],
    },
    Exemption {
        reason: "writes only a new file that the user names",
        commands: &["key generate", "tls bootstrap", "tls request", "backup permit"],
    },
    Exemption {
        reason: "is the part of `disk add` or `disk remove` for a volume without a service",
        commands: &["volume create", "volume clone", "volume delete"],
    },
    Exemption { reason: "gives a host up for good, and has a story in `guest`", commands: &["site shut-out"] },
    Exemption { reason: "needs libvirt, and has stories in `guest`", commands: &["node take-over"] },
    Exemption {
        reason: "needs Kubernetes",
        commands: &["controller", "csi install", "key rotate-namespace", "backup pvcs", "backup restore-pvcs"],
    },
];

#[test]
fn each_command_is_a_step_or_is_exempt() {
    let mut commands = commands_below("");
    let all = commands.clone();
    // `sealblk volume` has most commands of `sealblk disk` again.
    commands
        .retain(|command| command.strip_prefix("volume ").is_none_or(|verb| !all.contains(&format!("disk {verb}"))));
    let lines = lines_of_random_stories();
    let is_step = |command: &str| lines.iter().any(|line| format!("{line} ").contains(&format!("sealblk {command} ")));
    for exemption in EXEMPTIONS {
        for command in exemption.commands {
            assert!(commands.remove(*command), "`{command}` is exempt, and is no command");
            assert!(!is_step(command), "`{command}` is a step, and is exempt as it {}", exemption.reason);
        }
    }
    commands.retain(|command| !is_step(command));
    assert!(commands.is_empty(), "make steps of these commands, or list them with a reason: {commands:?}");
}

/// The commands without subcommands, by the program's help.
fn commands_below(command: &str) -> BTreeSet<String> {
    let help = run(Command::new(sealblk_program()).args(command.split_whitespace()).arg("--help"));
    let subcommands = subcommands_in(&help);
    if subcommands.is_empty() {
        return BTreeSet::from([command.trim().to_owned()]);
    }
    subcommands.iter().flat_map(|subcommand| commands_below(&format!("{command} {subcommand}"))).collect()
}

/// The words that a help text lists in a column of their own. Options and arguments begin with no small letter.
fn subcommands_in(help: &str) -> Vec<&str> {
    let rows = help.lines().filter_map(|line| line.strip_prefix("  ")?.split_once("  "));
    let is_name = |word: &&str| word.starts_with(char::is_lowercase) && !word.contains(' ') && *word != "help";
    rows.map(|(word, _)| word).filter(is_name).collect()
}

fn lines_of_random_stories() -> BTreeSet<String> {
    let mut lines = Vec::new();
    for seed in 0..SEEDS {
        let story = author::story(author::setup(seed), crate::campaign::ROUNDS);
        let mut model = Model::new(&story.setup);
        let addresses = vec![Ipv4Addr::LOCALHOST; story.setup.hosts];
        let mut facts = Facts { addresses, members: vec![HostId::FIRST], ..Facts::default() };
        lines.extend(script::set_up(&model, &facts));
        for step in &story.steps {
            if let Step::Backup { backup, .. } = step {
                facts.backups.insert(backup.clone(), backup.clone());
            }
            lines.extend(script::of_step(step, &model, &facts));
            model.apply(step);
        }
        if let Some(host) = story.setup.last_drives {
            lines.extend(script::of_step(&Step::Host { host, does: HostAction::RecoverFromDrives }, &model, &facts));
        }
    }
    lines.into_iter().map(|line| line.text).collect()
}

const SEEDS: u64 = 160;
