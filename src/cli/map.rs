//! `sealblk map`: the [bridge](block_device::bridge) that makes a served disk a block device of this host.

use std::fs;
use std::io::{self, Read};
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use clap::Args;
use rustix::mm::{MlockAllFlags, mlockall};

use super::disk::host::read_disk;
use super::{CliError, output, service_manager, signals, size, usage};
use block_device::bridge::{Bridge, BridgeSettings, PROCESS_NAME, Switch};
use block_device::freeze::helper;
use block_device::loop_device::{LoopDevice, OpenLoop};
use block_device::mapping::Mapping;
use process::sandbox::{self, Needs, Network};
use process::wait;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct MapArgs {
    /// Socket of the `sealblk serve` that serves the disk, or the name of a disk
    #[arg(value_name = "DISK")]
    disk: PathBuf,
    /// Symbolic link to create, which leads to the block device
    #[arg(long, value_name = "PATH")]
    link: PathBuf,
    /// Make a block device for each partition of the disk, too
    #[arg(long)]
    partitions: bool,
    /// For `sealblk disk mount`: keep writes in memory, and end when standard input is closed and the device unused
    #[arg(long, hide = true)]
    temporary: bool,
}

const EXAMPLES: &str = "  \
  sealblk map disk.sock --link disk.device &
  sealblk map vm-1 --link /run/vm-1.device --partitions &

With systemd, `sealblk disk map` runs this command as a service.";

#[derive(Args)]
pub struct FreezeArgs {
    /// For a caller of release 0.7.0: where the file system is mounted
    #[arg(requires = "marker")]
    dir: Option<PathBuf>,
    /// File that exists while the file system is frozen
    marker: Option<PathBuf>,
    /// Thaw the mapped disks that a killed process has left frozen
    #[arg(long, conflicts_with = "dir")]
    abandoned: bool,
}

/// Runs `sealblk freeze`, the [helper] of a process that takes a snapshot.
pub fn freeze(args: &FreezeArgs) {
    match (&args.dir, &args.marker) {
        (Some(dir), Some(marker)) => helper::serve_folder(dir, marker),
        _ if args.abandoned => helper::thaw_mapped_disks(),
        _ => helper::serve(),
    }
}

/// Runs until the device has ended. A signal ends the device as soon as it has no user.
///
/// `is_in_writeback` says whether this process has [joined the host's writeback](process::writeback::join).
pub fn run(args: &MapArgs, is_in_writeback: bool) -> Result<(), CliError> {
    let settings = BridgeSettings {
        socket: socket_of(args)?,
        mapping: Mapping::new(args.link.clone()),
        has_partitions: args.partitions,
        is_temporary: args.temporary,
    };
    prepare_process();
    let (bridge, open) = Bridge::start(&settings)?;
    let device = open.device;
    let size = size::rounded(device.size_bytes()?);
    if !is_in_writeback {
        log::warn!("a host that runs out of memory may stall: this process lacks the capability CAP_SYS_RESOURCE");
    }
    detach_at_signal(device, bridge.switch()).map_err(CliError::Signals)?;
    if args.temporary {
        keep_for_caller(open).map_err(CliError::Signals)?;
    } else {
        drop(open);
    }
    sandbox::enter(&Needs {
        writes: vec![device.path(), settings.socket.clone()],
        sockets: Some(settings.mapping.folder().to_owned()),
        ..Needs::of(Network::Listening)
    })?;

    log::info!("ready: {} ({size}) is the disk on {}", device.path().display(), settings.socket.display());
    service_manager::tell("READY=1");
    // The device goes on, even if its caller has gone.
    let _ = output::print(&format!("{}\n", device.path().display()));
    bridge.wait().map_err(CliError::DeviceFailed)?;
    log::info!("{} is detached", device.path().display());
    Ok(())
}

fn socket_of(args: &MapArgs) -> Result<PathBuf, CliError> {
    match args.disk.to_str().map(str::parse) {
        Some(Ok(name)) if !args.disk.exists() || args.disk.is_dir() => {
            let socket = read_disk(&name)?.socket;
            socket.ok_or_else(|| CliError::NotMapped { name, reason: "its settings name no socket".to_owned() })
        }
        _ => Ok(args.disk.clone()),
    }
}

/// Names this process, and keeps the kernel from taking its memory or its life. Each step is only tried.
fn prepare_process() {
    let _ = fs::write("/proc/self/comm", PROCESS_NAME);
    let _ = fs::write("/proc/self/oom_score_adj", "-1000");
    let _ = mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT);
}

/// Starts a thread that has the device end, once a signal has come and the last user has left.
///
/// If the disk is away, its users would wait for ever, and hold the shutdown of the host up. Their requests fail instead.
fn detach_at_signal(device: LoopDevice, switch: Switch) -> io::Result<()> {
    let mut stop = signals::stop_daemon()?;
    let watch = move || {
        while stop.read_exact(&mut [0]).is_ok() {
            match device.detach_when_unused() {
                Ok(()) => log::info!("{} ends as soon as it is unmounted and closed", device.path().display()),
                Err(error) => log::error!("{error}"),
            }
            wait::pause(DISK_PATIENCE);
            switch.give_up_if_disk_is_away();
        }
    };
    thread::Builder::new().name("signals".to_owned()).spawn(watch).map(drop)
}

/// Starts a thread that keeps a temporary device open until standard input is closed.
fn keep_for_caller(open: OpenLoop) -> io::Result<()> {
    let keep = move || {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        drop(open);
    };
    thread::Builder::new().name("caller".to_owned()).spawn(keep).map(drop)
}

/// How long after a signal the disk's process may take to return.
const DISK_PATIENCE: Duration = Duration::from_secs(10);
