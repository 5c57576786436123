//! `sealblk go-back`: prepares this host for an earlier release.
//!
//! The command first finds all that stands in the way, and changes nothing if a person has to act.

use clap::Args;

use super::disk::host::this_host;
use super::volume::integrity;
use super::{CliError, disk_args, one_line, output, site_args, upkeep, usage};
use manager::site::Site;
use site_setup::go_back::{Obstacle, Release, Remedy, backups, disputes, dumps, keys, settings, site, volumes};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct GoBackArgs {
    /// The earlier release, such as 0.8.0
    release: Release,
    /// Only say what stands in the way
    #[arg(long)]
    dry_run: bool,
    /// Undo what can be undone, and succeed even if something else stands in the way
    #[arg(long, conflicts_with = "dry_run")]
    force: bool,
}

const EXAMPLES: &str = "  \
  sealblk go-back 0.8.0 --dry-run
  sealblk go-back 0.7.0";

pub fn run(args: &GoBackArgs) -> Result<(), CliError> {
    let release = args.release;
    let host = this_host();
    // Disks come first, because their processes and commands still read the settings.
    let mut obstacles = volumes::obstacles(&host, release, integrity::of_disk)?;
    obstacles.extend(volumes::copies_on_drives(release));
    obstacles.extend(volumes::unusable_own_copies(release)?);
    obstacles.extend(volumes::unfinished_moves(&host, release)?);
    obstacles.extend(volumes::marks_that_need_twins(release)?);
    obstacles.extend(settings::obstacles(release, upkeep::SETTINGS)?);
    obstacles.extend(site::obstacles(&host, release)?);
    obstacles.extend(dumps::obstacles(&host, release)?);
    obstacles.extend(disputes::obstacles(release, survey));
    obstacles.extend(keys::obstacle(&host, release));
    obstacles.extend(keys::unfinished_switches(&host, release)?);
    obstacles.extend(backups::obstacles(&host, release));
    let needs_person = obstacles.iter().any(|obstacle| matches!(obstacle.remedy, Remedy::ByHand(_)));
    let mut may_undo = !args.dry_run && (args.force || !needs_person);
    let mut left = 0;
    for Obstacle { subject, what, remedy } in obstacles {
        let outcome = match remedy {
            Remedy::Undo { description, work } if may_undo => match work() {
                Ok(()) => format!("done: {description}"),
                Err(error) => {
                    left += 1;
                    may_undo = args.force;
                    format!("FAILED to {description}: {error}")
                }
            },
            Remedy::Undo { description, .. } => format!("sealblk would {description}"),
            Remedy::Later(advice) => advice,
            Remedy::ByHand(advice) => {
                left += 1;
                format!("FIRST {advice}")
            }
        };
        output::show(&format!("{}\n  {}\n", one_line(&format!("{subject}: {what}")), one_line(&outcome)))?;
    }
    if may_undo {
        volumes::remove_unknown_files(release)?;
        keys::remove_wrapped_keys(&host, release)?;
    }
    match left {
        0 if args.dry_run => output::print(&format!("this host can go back to {release}\n")),
        0 => output::print(&format!("this host is ready for {release}\n")),
        _ if args.force => Ok(()),
        _ => Err(CliError::CannotGoBack { release: release.to_string(), obstacles: left }),
    }
}

/// Reads this host's site, and asks the nodes. Returns an empty site on a host that has none.
fn survey() -> Result<Site, CliError> {
    let options = disk_args::options().with_defaults()?;
    if !site_args::has_site(&options) {
        return Ok(Site::default());
    }
    let mut access = site_args::open_to_list(options)?;
    let mut reading = access.read()?;
    for error in &reading.unreadable {
        log::warn!("{error}");
    }
    reading.survey(&access.tls.current(), &[]);
    Ok(reading.site)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use clap::CommandFactory;

    use super::*;
    use crate::cli::Cli;
    use settings::{Reader, release_of};

    #[test]
    fn every_setting_that_a_release_lacks_is_in_the_table() {
        let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/cli/released");
        let commits = [
            (3, "a3b39f5"),
            (4, "ed44270"),
            (5, "8ee7167"),
            (6, "55935a5"),
            (7, "8732e75"),
            (8, "de26e3ea"),
            (9, "64ee339e"),
        ];
        let mut root = Cli::command();
        root.build();
        for (minor, commit) in commits {
            let offers = fs::read_to_string(released.join(commit).with_extension("txt")).unwrap();
            let has = |offer: String| offers.lines().any(|line| line.starts_with(&offer));
            for (reader, command) in [(Reader::Disk, "serve"), (Reader::Replica, "replica"), (Reader::Upkeep, "upkeep")]
            {
                let arguments = root.find_subcommand(command).unwrap().get_arguments();
                let names = arguments.filter(|argument| !argument.is_global_set()).filter_map(clap::Arg::get_long);
                for name in names.filter(|name| *name != "help" && has(format!("{command}: "))) {
                    let is_listed = release_of(reader, name) > Some(Release::minor(minor));
                    assert_eq!(is_listed, !has(format!("{command} --{name}: ")), "{command} --{name} in 0.{minor}");
                }
            }
        }
    }
}
