//! What `serve` does for a clone whose origin is on this host.
//!
//! The sandbox lets `serve` read the parent's folder, but change nothing there. So a helper process, which stays
//! outside the sandbox, releases the parent when the clone is filled. The helper finds the parent before a guest is
//! connected. From then on it reads nothing from `serve` but single bytes.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use clap::Args;

use crate::cli::{CliError, output};
use manager::catalog::ParentLink;
use process::program;
use volume::{Volume, VolumeError};

#[derive(Args)]
pub struct HelperArgs {
    /// Directory of the clone
    dir: PathBuf,
}

/// Opens an origin on this host, and returns the paths that its reads need.
pub(super) fn paths(volume: &Volume) -> Result<Vec<PathBuf>, CliError> {
    let Some(origin) = volume.origin() else { return Ok(Vec::new()) };
    Ok(origin.open_paths().map_err(VolumeError::from)?)
}

/// Starts the helper, if the volume in `dir` has a parent.
pub(super) fn start_helper(volume: &Volume, dir: &Path) -> Result<(), CliError> {
    let Some(origin) = volume.origin() else { return Ok(()) };
    if ParentLink::of(dir).is_none() {
        return Ok(());
    }
    let socket = spawn_helper(dir).map_err(|source| CliError::Serve { volume: volume.location().clone(), source })?;
    origin.set_release(Box::new(move |_, _| {
        (&socket).write_all(b"\n")?;
        answer(&socket)
    }));
    Ok(())
}

/// Returns the socket to a new helper, once that has found the parent. The helper ends when the socket is closed.
fn spawn_helper(dir: &Path) -> io::Result<UnixStream> {
    let (ours, theirs) = UnixStream::pair()?;
    let mut helper = program::sealblk("/proc/self/exe");
    helper.args(["release-parent", "--"]).arg(dir);
    helper.stdin(OwnedFd::from(theirs.try_clone()?)).stdout(OwnedFd::from(theirs)).spawn()?;
    // This closes the helper's end of the socket in this process.
    drop(helper);
    answer(&ours)?;
    Ok(ours)
}

/// Reads the helper's answer. An empty line is a success, and any other line is an error.
fn answer(socket: &UnixStream) -> io::Result<()> {
    let mut line = String::new();
    BufReader::new(socket).read_line(&mut line)?;
    match line.as_str() {
        "\n" => Ok(()),
        "" => Err(io::Error::other("the helper of this process has ended: reload or restart the service")),
        _ => Err(io::Error::other(line.trim_end().to_owned())),
    }
}

/// Runs the helper, which releases the parent for each byte that it reads.
pub fn help(args: &HelperArgs) -> Result<(), CliError> {
    let parent = ParentLink::of(&args.dir);
    output::print("\n")?;
    while io::stdin().read_exact(&mut [0]).is_ok() {
        let Some(parent) = &parent else {
            output::print("\n")?;
            continue;
        };
        match parent.release() {
            Ok(()) => {
                // The fill ends first, because freeing the parent's space may take long.
                output::print("\n")?;
                parent.collect();
            }
            Err(error) => output::print(&(error.to_string().replace('\n', " ") + "\n"))?,
        }
    }
    Ok(())
}
