//! Generates the pages in `docs/reference` from the program, and tests that the stored pages are current.
//!
//! `make reference` writes the pages anew. This module is compiled for tests only.

mod arguments;
mod commands;
mod exit_statuses;
mod json;
mod markdown;
mod metrics;
mod problems;
mod settings;

use std::path::Path;
use std::{env, fs};

use clap::{Command, Subcommand};

use super::Cli;
use super::volume::aliases::VolumeAlias;

#[test]
fn reference_pages_are_current() {
    let program = program();
    let pages = [
        ("commands.md", commands::page(&program)),
        ("settings.md", settings::page(&program)),
        ("json.md", json::page(&program)),
        ("exit-statuses.md", exit_statuses::page()),
        ("metrics.md", metrics::page()),
        ("problems.md", problems::page()),
    ];
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference");
    let mut outdated = Vec::new();
    for (name, page) in pages {
        let file = directory.join(name);
        let text = page.into_text();
        if env::var_os("WRITE_REFERENCE").is_some() {
            fs::write(&file, &text).unwrap();
        }
        let stored = fs::read_to_string(&file).unwrap_or_default();
        if stored != text {
            outdated.push(name);
        }
    }
    assert!(outdated.is_empty(), "{outdated:?} in docs/reference differ from the program: run `make reference`");
}

/// The definition of the whole command line, without the options and the subcommand that print help.
fn program() -> Command {
    let mut program = Cli::for_people().disable_help_subcommand(true).disable_help_flag(true);
    program.build();
    program
}

/// The commands below `parent` that the help shows, each followed by its own subcommands.
fn visible_commands(parent: &Command) -> Vec<&Command> {
    let mut commands = Vec::new();
    for command in parent.get_subcommands() {
        if !command.is_hide_set() && !is_alias(parent, command) {
            commands.push(command);
            commands.extend(visible_commands(command));
        }
    }
    commands
}

/// Whether a command is a subcommand of `sealblk volume` that is repeated under `sealblk disk`.
fn is_alias(parent: &Command, command: &Command) -> bool {
    parent.get_name() == "disk" && VolumeAlias::has_subcommand(command.get_name())
}

/// The words that start a command, such as `sealblk volume create`.
fn full_name(command: &Command) -> &str {
    command.get_bin_name().expect("the command line is built")
}
