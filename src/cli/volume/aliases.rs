//! Offers the subcommands of `sealblk volume` under `sealblk disk`, too: `disk status vm-7` is `volume status vm-7`.

use clap::builder::StyledStr;
use clap::{ArgMatches, Command, FromArgMatches, Subcommand};

use super::VolumeCommand;

/// A subcommand of `sealblk volume` that was given to `sealblk disk`.
pub struct VolumeAlias(pub VolumeCommand);

impl Subcommand for VolumeAlias {
    fn augment_subcommands(mut disk: Command) -> Command {
        let volume = VolumeCommand::augment_subcommands(Command::new("volume"));
        for subcommand in volume.get_subcommands() {
            if VolumeAlias::has_subcommand(subcommand.get_name()) {
                disk = disk.subcommand(as_alias(subcommand));
            }
        }
        disk
    }

    fn augment_subcommands_for_update(disk: Command) -> Command {
        VolumeAlias::augment_subcommands(disk)
    }

    fn has_subcommand(name: &str) -> bool {
        VolumeCommand::has_subcommand(name) && !ONLY_FOR_VOLUMES.contains(&name)
    }
}

impl FromArgMatches for VolumeAlias {
    fn from_arg_matches(matches: &ArgMatches) -> Result<VolumeAlias, clap::Error> {
        VolumeCommand::from_arg_matches(matches).map(VolumeAlias)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.update_from_arg_matches(matches)
    }
}

/// The same subcommand for `sealblk disk`. Its examples say `disk`, and the help lists it after those of `disk` itself.
fn as_alias(subcommand: &Command) -> Command {
    let mut alias = subcommand.clone().display_order(LISTED_LAST + subcommand.get_display_order());
    if let Some(examples) = subcommand.get_after_help() {
        let mut text = examples.ansi().to_string().replace("sealblk volume ", "sealblk disk ");
        for name in ONLY_FOR_VOLUMES {
            text = text.replace(&format!("sealblk disk {name} "), &format!("sealblk volume {name} "));
        }
        alias = alias.after_help(StyledStr::from(text));
    }
    alias
}

/// The subcommands without an alias. The first three would leave a volume without its settings, key and service, or
/// these without their volume: `disk add` and `disk remove` take their place. `verify` is an earlier name.
/// `disk rename` is a command of its own.
const ONLY_FOR_VOLUMES: &[&str] = &["create", "clone", "delete", "verify", "rename"];
const LISTED_LAST: usize = 100;
