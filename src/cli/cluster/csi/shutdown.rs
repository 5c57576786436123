//! `sealblk csi release`, and the unit that has systemd run it when the node shuts down.
//!
//! The driver's own service cannot do that: it is stopped for every upgrade, and its disks go on.

use std::env;
use std::ffi::OsString;
use std::fs;
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::Ordering;
use std::thread;

use clap::Args;

use crate::cli::cluster::CommandError;
use crate::cli::{CliError, TlsArgs};
use csi::node::NodeService;
use csi::node::disks::Disks;
use csi::node::linger::linger;
use host_disks::mounts::shutdown::{self, DRIVER_UNIT};
use process::program;

#[derive(Args)]
pub struct ReleaseArgs {
    /// The driver's --run-dir
    run_dir: PathBuf,
    /// The driver's --root. The replica there stays while pods on other nodes end
    #[arg(long, value_name = "DIR", requires = "port")]
    root: Option<PathBuf>,
    /// The driver's --port
    #[arg(long, value_name = "PORT")]
    port: Option<u16>,
    #[command(flatten)]
    tls: TlsArgs,
}

/// Runs `csi release`.
pub fn release(args: &ReleaseArgs) -> Result<(), CliError> {
    if !shutdown::is_under_way() {
        return Ok(());
    }
    let disks = Disks::new(args.run_dir.clone(), Vec::new());
    let disks = disks.map_err(|source| CommandError::RunDir { dir: args.run_dir.clone(), source })?;
    thread::scope(|scope| {
        if !disks.volumes().is_empty() {
            scope.spawn(|| {
                shutdown::await_other_services(args.root.as_deref().and_then(unit_of_replica).as_deref());
                disks.shut_down();
            });
        }
        if let Some((root, port)) = args.root.as_ref().zip(args.port) {
            linger(root, &args.tls.open()?.current(), port);
        }
        Ok(())
    })
}

/// The unit of the replica in `root`. That of a pod is the scope of its container, if systemd manages those.
fn unit_of_replica(root: &Path) -> Option<String> {
    let process = admin::client::linger(root).ok()??.process;
    let groups = fs::read_to_string(format!("/proc/{process}/cgroup")).ok()?;
    groups.lines().flat_map(|line| line.rsplit('/')).find(|part| part.ends_with(".scope")).map(str::to_owned)
}

/// Whether this process is a service of systemd.
pub fn is_service() -> bool {
    env::var_os("INVOCATION_ID").is_some() && std::os::unix::process::parent_id() == 1
}

/// Makes the unit, which lasts until the node shuts down. `options` are those of [`ReleaseArgs`].
pub fn register(run_dir: &Path, options: &[OsString]) {
    if !shutdown::is_under_way()
        && let Err(error) = start_unit(run_dir, options)
    {
        log::warn!("at a reboot without a drain, pods will get I/O errors: cannot start {DRIVER_UNIT}: {error}");
    }
}

/// Keeps the replica whenever logind announces a shutdown. A kubelet with graceful node shutdown ends its pods then, and
/// systemd begins only afterwards.
pub fn follow_announcements(node: &NodeService, port: u16) -> io::Result<()> {
    let signal = "type=signal,sender=org.freedesktop.login1,member=PrepareForShutdown";
    // The driver's unit leaves other processes running.
    let mut command = program::command("setpriv");
    command.args(["--pdeathsig", "KILL", "busctl", "monitor", "--json=short", "--match", signal]);
    let mut monitor = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    for line in monitor.stdout.take().into_iter().flat_map(|output| BufReader::new(output).lines()) {
        let message: serde_json::Value = serde_json::from_str(&line?).unwrap_or_default();
        let Some(has_begun) = message["payload"]["data"][0].as_bool() else { continue };
        node.is_shutting_down.store(has_begun, Ordering::Relaxed);
        if has_begun {
            linger(&node.root, &node.tls.current(), port);
        }
    }
    Err(io::Error::other(format!("busctl has ended with {}", monitor.wait()?)))
}

fn start_unit(run_dir: &Path, options: &[OsString]) -> io::Result<()> {
    let program = env::current_exe()?;
    let run_dir = std::path::absolute(run_dir)?;
    // The unit of an earlier driver may name another program. This fails if there is none.
    program::command("systemctl").args(["stop", DRIVER_UNIT]).stderr(Stdio::null()).status()?;
    let mut command = program::command("systemd-run");
    command.args(["--quiet", "--no-block", "--collect", "--service-type=oneshot", "--remain-after-exit"]);
    command.args(["--unit", DRIVER_UNIT, "--description=End of the disks of pods at a shutdown"]);
    // Longer than the command waits for other services, and then for processes.
    command.args(["--property=TimeoutStopSec=15min", "--property=SyslogIdentifier=sealblk"]);
    command.arg("--property=After=network.target network-online.target sealblk-replica.service");
    let options: Vec<String> = options.iter().map(|option| format!("{option:?}")).collect();
    command.arg(format!("--property=ExecStop={program:?} csi release {run_dir:?} {}", options.join(" ")));
    let status = command.arg("true").status()?;
    if status.success() { Ok(()) } else { Err(io::Error::other(format!("systemd-run has ended with {status}"))) }
}
