//! `sealblk check-config`: finds mistakes in settings files before a service is started with them.

use std::ffi::OsString;
use std::fmt::Write;
use std::path::{Path, PathBuf, absolute};

use clap::Args;

use super::config::CommandLine;
use super::installed::{DISKS, REPLICA, disk_files};
use super::{CliError, Command, output, replica, serve, usage};

/// Which files to check.
#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct CheckConfigArgs {
    /// Files to check: settings of disks, or replica.yaml [default: all in /etc/sealblk]
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
}

const EXAMPLES: &str = "  \
  sealblk check-config
  sealblk check-config /etc/sealblk/disks/vm-1.yaml";

/// Checks all files, and fails if one has a mistake.
pub fn run(args: CheckConfigArgs) -> Result<(), CliError> {
    let files = if args.files.is_empty() { installed()? } else { args.files };
    if files.is_empty() {
        return output::print(&format!("no settings to check: {DISKS} has no .yaml files\n"));
    }
    let (mut text, mut problems) = (String::new(), 0);
    for file in &files {
        let result = match check(file) {
            Ok(()) => format!("{}: ok", file.display()),
            Err(error) => {
                problems += 1;
                match error {
                    CliError::Config { .. } => error.to_string(),
                    _ => format!("{}: {error}", file.display()),
                }
            }
        };
        let _ = writeln!(text, "{result}");
    }
    output::show(&text)?;
    if problems > 0 { Err(CliError::BadConfig { problems, files: files.len() }) } else { Ok(()) }
}

/// The files that the services of the package use.
fn installed() -> Result<Vec<PathBuf>, CliError> {
    let mut files = disk_files(Path::new(DISKS))?;
    files.extend([PathBuf::from(REPLICA)].into_iter().filter(|file| file.exists()));
    files.sort();
    Ok(files)
}

fn check(file: &Path) -> Result<(), CliError> {
    let command = if is_of_replica(file) { "replica" } else { "serve" };
    let words = ["sealblk".into(), command.into(), "--config".into(), OsString::from(file)];
    let line = CommandLine::new(words)?;
    match line.parse().map_err(|error| line.complaint(&error))?.command {
        Command::Serve(args) => serve::check(&args),
        Command::Replica(args) => replica::check(&args),
        _ => unreachable!("it is one of the two"),
    }
}

/// A disk may be named `replica`, too.
fn is_of_replica(file: &Path) -> bool {
    let file = absolute(file).unwrap_or_else(|_| file.to_owned());
    file.ends_with("replica.yaml") && !file.ends_with("disks/replica.yaml")
}
