//! `sealblk volume mount`: shows the files in a snapshot.
//!
//! The command leaves two processes: one serves the snapshot, and one is the bridge of a temporary block device. The
//! mount is the only user of that device. So `umount` ends the device, the device's end ends the bridge, and the
//! bridge's end ends the other process. The same happens if this command fails or is killed.

use std::env;
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufRead, BufReader};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, Command, Stdio};
use std::thread;
use std::time::Duration;

use clap::Args;
use rustix::io::{FdFlags, fcntl_setfd};
use uuid::Uuid;

use crate::cli::disk_args::{VolumeArgs, disk_parser, snapshot_in};
use crate::cli::serve::{self, Request};
use crate::cli::{CliError, output, size, usage};
use block_device::loop_device::LoopDevice;
use block_device::partitions::{self, FILE_SYSTEMS, Partition};
use block_device::udev;
use manager::{DiskRef, SnapshotRef};
use process::poll::first_ready;
use process::program;
use process::wait;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct MountArgs {
    /// The snapshot
    #[arg(value_name = "DISK@NAME", value_parser = disk_parser())]
    snapshot: DiskRef,
    /// Directory in which the files appear. `umount DIR` unmounts the snapshot
    dir: PathBuf,
    /// Number of the partition [default: the largest one with a file system]
    #[arg(long, value_name = "NUMBER")]
    partition: Option<u32>,
    #[command(flatten)]
    volume: VolumeArgs,
}

const EXAMPLES: &str = "  \
  sealblk volume mount vm-1@monday /mnt
  sealblk volume mount vm-1@monday /mnt --partition 15";

pub fn run(args: &MountArgs) -> Result<(), CliError> {
    let Some(snapshot) = snapshot_in(&args.snapshot)? else {
        return Err(CliError::usage("name a snapshot as DISK@NAME. `sealblk disk map` is for the disk itself"));
    };
    if let Some(socket) = env::var_os(SOCKET_VARIABLE) {
        return serve_for_bridge(snapshot, Path::new(&socket), args);
    }
    let failed = |reason: String| CliError::NotMounted { snapshot: args.snapshot.to_string(), reason };
    if !rustix::process::geteuid().is_root() {
        return Err(failed("only root may mount. `sealblk serve DISK@NAME --mount` shows the image".to_owned()));
    }
    if !args.dir.is_dir() {
        return Err(failed(format!("{} is not a directory", args.dir.display())));
    }
    let work = WorkFolder::new().map_err(|error| failed(format!("cannot make a directory in /run: {error}")))?;
    let (device, _keeping) = work.start_device().map_err(|error| failed(error.to_string()))?;
    let all = partitions::list(device)?;
    let (partition, file_system) = choose(&all, args.partition).map_err(failed)?;
    partition.mount(device, file_system, &args.dir)?;

    let mut text =
        format!("mounted {} of {} at {}, read-only\n", describe(partition), args.snapshot, args.dir.display());
    for other in all.iter().filter(|other| *other != partition && other.file_system().is_some()) {
        text += &format!("--partition also takes {}\n", describe(other));
    }
    output::show(&text)
}

/// Serves the snapshot until the socket that is this process's standard output has ended.
fn serve_for_bridge(snapshot: SnapshotRef, socket: &Path, args: &MountArgs) -> Result<(), CliError> {
    let watch = || {
        let _ = first_ready(&[io::stdout().as_fd()], None);
        signal_hook::low_level::raise(libc::SIGTERM)
    };
    thread::Builder::new().name("bridge".to_owned()).spawn(watch).map_err(CliError::Signals)?;
    serve::run_request(Request::of_snapshot(snapshot, socket, args.volume.options())?)
}

/// A private folder for the socket and the log of the two processes. They need neither once they are connected.
struct WorkFolder(PathBuf);

impl WorkFolder {
    fn new() -> io::Result<WorkFolder> {
        let dir = PathBuf::from(format!("/run/sealblk-mount-{}", Uuid::new_v4().simple()));
        DirBuilder::new().mode(0o700).create(&dir)?;
        Ok(WorkFolder(dir))
    }

    /// Starts both processes. The device stays until the returned pipe is closed, and then as long as it has a user.
    fn start_device(&self) -> io::Result<(LoopDevice, Option<ChildStdin>)> {
        let socket = self.0.join("disk");
        let (lifeline, watched) = UnixStream::pair()?;
        // The first process gets this command line, with all options for the key.
        let mut command = self.command()?;
        command.args(env::args_os().skip(1)).env(SOCKET_VARIABLE, &socket).stdout(OwnedFd::from(watched));
        let mut server = command.spawn()?;
        while !socket.with_added_extension("replace").exists() {
            if server.try_wait()?.is_some() {
                return Err(self.last_words());
            }
            wait::pause(POLL_INTERVAL);
        }

        udev::ignore_foreign_devices().map_err(io::Error::other)?;
        let link = self.0.join(udev::FOREIGN_LINK);
        let mut command = self.command()?;
        command.args(["map", "--temporary"]).arg(&socket).arg("--link").arg(&link);
        // The bridge inherits the lifeline.
        fcntl_setfd(&lifeline, FdFlags::empty())?;
        let mut bridge = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let is_ready = bridge.stdout.take().is_some_and(|output| BufReader::new(output).lines().next().is_some());
        match LoopDevice::at(&link) {
            Some(device) if is_ready => Ok((device, bridge.stdin.take())),
            _ => Err(self.last_words()),
        }
    }

    /// The command for a process that outlives this one.
    fn command(&self) -> io::Result<Command> {
        let log = File::options().append(true).create(true).open(self.0.join(LOG))?;
        let mut command = program::sealblk("/proc/self/exe");
        command.stderr(log).process_group(0);
        Ok(command)
    }

    /// The error with which one of the processes has ended.
    fn last_words(&self) -> io::Error {
        let log = fs::read_to_string(self.0.join(LOG)).unwrap_or_default();
        let line = log.lines().rev().find_map(|line| line.strip_prefix("sealblk: "));
        io::Error::other(line.unwrap_or("its process has ended"))
    }
}

impl Drop for WorkFolder {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Chooses the partition, and returns it with its file system. The error is a sentence.
fn choose(all: &[Partition], number: Option<u32>) -> Result<(&Partition, &'static str), String> {
    let wanted = all.iter().filter(|partition| number.is_none() || partition.number == number);
    let mountable = wanted.filter_map(|partition| Some((partition, partition.file_system()?)));
    if let Some(largest) = mountable.max_by_key(|(partition, _)| partition.size_bytes) {
        return Ok(largest);
    }
    let found: Vec<String> = all.iter().map(describe).collect();
    if let Some(number) = number
        && all.iter().all(|partition| partition.number != Some(number))
    {
        return Err(format!("there is no partition {number}. The snapshot has {}", found.join(" and ")));
    }
    let place =
        number.map_or("it has no file system".to_owned(), |number| format!("partition {number} is no file system"));
    Err(format!(
        "{place} of the kinds {}. The snapshot has {}. For LVM or LUKS, make a clone with `sealblk disk add --from`, and \
         map that",
        FILE_SYSTEMS.join(", "),
        found.join(" and ")
    ))
}

fn describe(partition: &Partition) -> String {
    let content = partition.content.as_deref().unwrap_or("unknown content");
    let size = size::rounded(partition.size_bytes);
    match partition.number {
        Some(number) => format!("partition {number} ({content}, {size})"),
        None => format!("the whole disk ({content}, {size})"),
    }
}

/// The environment variable that makes this command the process that serves the snapshot, on the socket that it names.
const SOCKET_VARIABLE: &str = "SEALBLK_MOUNT_SOCKET";
const LOG: &str = "log";
const POLL_INTERVAL: Duration = Duration::from_millis(10);
