//! `sealblk go-back`: prepares this host for an earlier release.
//!
//! The command first finds all that stands in the way, and changes nothing if a person has to act. A release that brings a
//! setting, a value or a feature of the disk format adds it to the tables in `settings` and `volumes`. Tests check that.

mod disputes;
mod keys;
mod settings;
mod site;
mod volumes;

use std::fmt;
use std::str::FromStr;

use clap::Args;

use super::{CliError, one_line, output, usage};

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

/// A release of sealblk. One that only mends faults brings nothing new, so its last number is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Release {
    major: u32,
    minor: u32,
}

/// Something on this host that the earlier release cannot use.
struct Obstacle {
    /// The disk or the file.
    subject: String,
    /// What the earlier release lacks.
    what: String,
    remedy: Remedy,
}

enum Remedy {
    /// The command does this.
    Undo { description: String, work: Box<dyn FnOnce() -> Result<(), CliError>> },
    /// A person has to follow this advice.
    ByHand(String),
}

pub fn run(args: &GoBackArgs) -> Result<(), CliError> {
    let release = args.release;
    // Disks come first, because their processes and commands still read the settings.
    let mut obstacles = volumes::obstacles(release)?;
    obstacles.extend(volumes::copies_on_drives(release));
    obstacles.extend(volumes::unusable_own_copies(release)?);
    obstacles.extend(settings::obstacles(release)?);
    obstacles.extend(site::obstacles(release)?);
    obstacles.extend(disputes::obstacles(release));
    obstacles.extend(keys::obstacle(release));
    obstacles.extend(keys::unfinished_switches(release)?);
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
            Remedy::ByHand(advice) => {
                left += 1;
                format!("FIRST {advice}")
            }
        };
        output::show(&format!("{}\n  {}\n", one_line(&format!("{subject}: {what}")), one_line(&outcome)))?;
    }
    if may_undo {
        volumes::remove_unknown_files(release)?;
        keys::remove_wrapped_keys(release)?;
    }
    match left {
        0 if args.dry_run => output::print(&format!("this host can go back to {release}\n")),
        0 => output::print(&format!("this host is ready for {release}\n")),
        _ if args.force => Ok(()),
        _ => Err(CliError::CannotGoBack { release: release.to_string(), obstacles: left }),
    }
}

impl Release {
    const fn minor(minor: u32) -> Release {
        Release { major: 0, minor }
    }
}

/// Parses a version such as `0.8`, `0.8.0`, or that of a Debian package.
impl FromStr for Release {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Release, &'static str> {
        const FORM: &str = "write a version, such as 0.8.0";
        let without_epoch = text.rsplit(':').next().unwrap_or(text);
        let mut numbers = without_epoch.trim_start_matches('v').split(['.', '-', '~', '+']).map(str::parse);
        match (numbers.next(), numbers.next()) {
            (Some(Ok(major)), Some(Ok(minor))) => Ok(Release { major, minor }),
            _ => Err(FORM),
        }
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.0", self.major, self.minor)
    }
}
