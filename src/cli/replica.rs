//! `sealblk replica`: keeps a node's copies of replicated volumes, for writers on other nodes.

mod clean;
pub(super) mod status;

use std::net::{SocketAddr, TcpListener};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::atomic::Ordering;

use clap::{Args, Subcommand};

use super::{CliError, TlsArgs, config, limits, log_lines, outdated, service_manager, signals, size, usage};
use block_io::EngineKind;
use model::NodeName;
use process::sandbox::{self, Needs, Network, helper};
use replication_io::replica::{ReplicaServer, ReplicaSettings};
use tls::Reloading;

/// Either keep copies, or show the state of the replica that does.
#[derive(Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true, arg = config::option(CONFIG),
          after_help = usage::examples(EXAMPLES))]
pub struct ReplicaArgs {
    #[command(subcommand)]
    command: Option<ReplicaCommand>,
    #[command(flatten)]
    keep: KeepArgs,
}

#[derive(Subcommand)]
enum ReplicaCommand {
    /// Show the state of this node's replica, and the copies that are in use
    Status(Box<status::ReplicaStatusArgs>),
    /// Delete copies that no volume needs: of deleted volumes, and of those from which this node was removed
    Clean(Box<clean::CleanArgs>),
}

const CONFIG: &str = "Read options from a YAML file. In it, `root: DIR` stands for --root DIR";

const EXAMPLES: &str = "  \
  sealblk replica --root /var/lib/sealblk --listen 0.0.0.0:7420 \\
      --tls-cert cert.pem --tls-key key.pem --tls-ca ca.pem
  sealblk replica status /var/lib/sealblk";

/// Where the copies are, and how writers reach them.
#[derive(Args)]
struct KeepArgs {
    /// Folder for the copies. Each gets a folder in it, named after the volume's id
    #[arg(long, value_name = "DIR", required = true)]
    root: Option<PathBuf>,
    /// Address and port for connections from other nodes. With port 0 the log says which port was chosen
    #[arg(long, value_name = "ADDRESS:PORT", required = true)]
    listen: Option<SocketAddr>,
    /// Name of this node as a member of volumes, which its certificate must contain [default: every name in it]
    #[arg(long, value_name = "NAME")]
    node: Option<NodeName>,
    #[command(flatten)]
    tls: TlsArgs,
    /// How to do I/O: io-uring, threads, or inline [default: what suits each copy]
    #[arg(long, help_heading = TUNING)]
    engine: Option<EngineKind>,
    /// How much of a copy's writes may be acknowledged before the disk has them, at most 64M. A flush waits for the disk.
    /// With 0 every write does
    #[arg(long, help_heading = TUNING, value_name = "SIZE", default_value = "1M", value_parser = write_behind)]
    write_behind: u64,
    /// Keep all privileges after the start, to find out whether their loss causes a problem
    #[arg(long, help_heading = TUNING)]
    no_sandbox: bool,
    /// Has no effect
    #[arg(long, hide = true, value_name = "TIME")]
    poll_us: Option<u64>,
}

impl ReplicaArgs {
    pub fn is_daemon(&self) -> bool {
        self.command.is_none()
    }

    /// Starts the [`helper`] of a replica that keeps copies. This process has only one thread yet.
    pub fn start_helper(&self) {
        if self.is_daemon() {
            helper::start(self.keep.tls.files());
        }
    }
}

pub fn run(args: ReplicaArgs) -> Result<(), CliError> {
    match args.command {
        Some(ReplicaCommand::Status(args)) => status::run(&args),
        Some(ReplicaCommand::Clean(args)) => clean::run(&args),
        None => keep(args.keep),
    }
}

/// Runs until a signal stops it.
fn keep(args: KeepArgs) -> Result<(), CliError> {
    let stop = signals::stop_daemon().map_err(CliError::Signals)?;
    let (Some(root), Some(address)) = (args.root, args.listen) else {
        return Err(CliError::Usage("give --root and --listen".to_owned()));
    };
    if args.poll_us.is_some() {
        outdated::warn("--poll-us");
    }
    limits::raise_open_files();
    let tls = certificate(&args.tls, args.node)?;
    let listener = TcpListener::bind(address).map_err(|source| CliError::Listen { address, source })?;
    let settings =
        ReplicaSettings { engine: args.engine, write_behind_bytes: args.write_behind, ..ReplicaSettings::default() };
    let server = ReplicaServer::start(root.clone(), listener, tls, settings)?;
    confine(args.no_sandbox, root.clone())?;
    service_manager::tell("READY=1");
    helper::note_start();
    let is_elsewhere = server.is_elsewhere();
    let served = server.serve(stop.as_fd());
    if !is_elsewhere.load(Ordering::Relaxed) {
        served?;
        log::info!("stopped; all writes are on disk");
        return Ok(());
    }
    if let Err(error) = served {
        log::error!("{error}");
    }
    log::info!("{} is another folder now, as after a mount: starting again with its copies", root.display());
    match helper::start_anew(stop.as_fd())? {
        0 => Ok(()),
        status => {
            log_lines::end("");
            super::exit(status)
        }
    }
}

/// Restricts this process, which has accepted no connection yet. Its certificates are read by its [`helper`].
fn confine(no_sandbox: bool, root: PathBuf) -> Result<(), CliError> {
    if no_sandbox {
        log::warn!("this process keeps all privileges: --no-sandbox");
        return Ok(());
    }
    if !helper::has_started() {
        log::warn!("this process keeps all privileges, as it may not start another one, which would help it later");
        return Ok(());
    }
    let needs = Needs { writes: vec![root], ..Needs::of(Network::Listening) };
    Ok(sandbox::enter(&needs)?)
}

/// Checks what can be checked while the replica runs.
pub fn check(args: &ReplicaArgs) -> Result<(), CliError> {
    certificate(&args.keep.tls, args.keep.node.clone()).map(drop)
}

/// The certificate, which has to be for the node.
fn certificate(tls: &TlsArgs, node: Option<NodeName>) -> Result<Reloading, CliError> {
    let tls = tls.open()?;
    let names = &tls.current().names;
    match node.filter(|node| !names.has(node.as_str())) {
        Some(node) => Err(CliError::OtherNode { node, names: names.iter().collect::<Vec<_>>().join(", ") }),
        None => Ok(tls),
    }
}

fn write_behind(text: &str) -> Result<u64, String> {
    let bytes = size::parse(text).map_err(|error| error.to_string())?;
    if bytes > WRITE_BEHIND_MAX { Err("give at most 64M".to_owned()) } else { Ok(bytes) }
}

const TUNING: &str = "Tuning";
const WRITE_BEHIND_MAX: u64 = 64 << 20;
