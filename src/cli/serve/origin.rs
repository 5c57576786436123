//! What `serve` does for a clone whose origin is on this host.
//!
//! The sandbox lets it read a parent's folder, and change nothing there. So a second process, which stays outside, removes the hold
//! when the clone is filled. It finds the parent before a guest is connected, and then hears nothing but one byte.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;

use crate::cli::{CliError, output};
use ownership::folder::clones::{Kinship, collect};
use volume::{Volume, VolumeError};

#[derive(Args)]
pub struct HelperArgs {
    /// Folder of the clone
    dir: PathBuf,
}

/// Opens an origin on this host, and returns what its reads need.
pub(super) fn paths(volume: &Volume) -> Result<Vec<PathBuf>, CliError> {
    Ok(volume.origin().map_or(Ok(Vec::new()), |origin| origin.open_paths()).map_err(VolumeError::from)?)
}

/// Starts the second process, if the volume in `dir` has a parent.
pub(super) fn start_helper(volume: &Volume, dir: &Path) -> Result<(), CliError> {
    let Some(origin) = volume.origin().filter(|_| Kinship::of(dir).is_some()) else { return Ok(()) };
    let start = || {
        let (ours, theirs) = UnixStream::pair()?;
        let mut helper = Command::new("/proc/self/exe");
        helper.arg0("sealblk").args(["release-parent", "--"]).arg(dir).env_remove("NOTIFY_SOCKET");
        // It ends with this process.
        helper.stdin(OwnedFd::from(theirs.try_clone()?)).stdout(OwnedFd::from(theirs)).spawn()?;
        drop(helper);
        answer(&ours).map(|()| ours)
    };
    let socket = start().map_err(|source| CliError::Serve { volume: volume.location().clone(), source })?;
    origin.set_release(Box::new(move |_, _| (&socket).write_all(b"\n").and_then(|()| answer(&socket))));
    Ok(())
}

/// An empty line is a success, and another one an error.
fn answer(socket: &UnixStream) -> io::Result<()> {
    let mut line = String::new();
    BufReader::new(socket).read_line(&mut line)?;
    match line.as_str() {
        "\n" => Ok(()),
        "" => Err(io::Error::other("the helper of this process has ended: reload or restart the service")),
        _ => Err(io::Error::other(line.trim_end().to_owned())),
    }
}

/// The second process.
pub fn help(args: &HelperArgs) -> Result<(), CliError> {
    let kinship = Kinship::of(&args.dir);
    output::print("\n")?;
    while io::stdin().read_exact(&mut [0]).is_ok() {
        let released = kinship.as_ref().map_or(Ok(None), Kinship::release);
        output::print(
            &(released.as_ref().err().map_or(String::new(), |error| error.to_string().replace('\n', " ")) + "\n"),
        )?;
        released.iter().flatten().for_each(|parent| collect(parent));
    }
    Ok(())
}
