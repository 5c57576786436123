//! `sealblk disk`: a disk of this host as a whole, with its key, volume, settings and service in the places of the package.

mod add;
mod remove;

use std::ffi::OsString;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;

use clap::Subcommand;

use super::config::CommandLine;
use super::volume::VolumeCommand;
use super::volume::aliases::VolumeAlias;
use super::{CliError, Command};

#[derive(Subcommand)]
pub enum DiskCommand {
    /// Create a key, a volume and its settings, and serve the disk from now on
    Add(Box<add::AddArgs>),
    /// Stop serving a disk, and delete its volume, settings and key
    Remove(remove::RemoveArgs),
    #[command(flatten)]
    Volume(VolumeAlias),
}

pub fn run(command: DiskCommand) -> Result<(), CliError> {
    match command {
        DiskCommand::Add(args) => add::run(&args),
        DiskCommand::Remove(args) => remove::run(&args),
        DiskCommand::Volume(VolumeAlias(command)) => super::volume::run(command),
    }
}

/// Whether a process that was killed has left this socket. A datagram tells that without a connection, which a disk would take for
/// a machine.
fn is_dead_socket(path: &Path) -> bool {
    let sent = || UnixDatagram::unbound()?.send_to(&[], path);
    path.symlink_metadata().is_ok_and(|file| file.file_type().is_socket())
        && sent().is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// The ends of the names of the other sockets that a disk has beside the one for its machine.
const OTHER_SOCKETS: [&str; 2] = [".writer", ".replace"];

/// Parses `sealblk volume` with these arguments, which get the defaults as the user's would.
fn volume_command(arguments: impl IntoIterator<Item = OsString>) -> Result<VolumeCommand, CliError> {
    let line = CommandLine::new(["sealblk".into(), "volume".into()].into_iter().chain(arguments))?;
    match line.parse().map_err(|error| line.complaint(&error))?.command {
        Command::Volume(command) => Ok(command),
        _ => unreachable!("the line begins with `volume`"),
    }
}
