//! `sealblk replica`: keeps a node's copies of replicated volumes, for writers on other nodes.

pub mod clean;
mod leftovers;
pub(super) mod status;

use std::net::{SocketAddr, TcpListener};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use clap::{Args, Subcommand};

use super::{CliError, TlsArgs, config, limits, log_lines, service_manager, signals, size, usage};
use admin::client::replica_status;
use admin::replica_status::ReplicaStatus;
use block_io::EngineKind;
use manager::options::warn_of_no_effect;
use model::NodeName;
use process::sandbox::helper::{self, Grants};
use process::sandbox::{self, Needs, Network};
use replication_io::replica::{ReplicaServer, ReplicaSettings};
use tls::Reloading;

/// The arguments of a replica that keeps copies, or a subcommand that talks to such a replica.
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
    /// Show the state of this node's replica, and the copies that it keeps
    Status(Box<status::ReplicaStatusArgs>),
    /// Delete copies that no volume needs, because the volume was deleted or this node was removed from it
    Clean(Box<clean::CleanArgs>),
}

const CONFIG: &str = "Read options from a YAML file. In the file, `root: DIR` stands for --root DIR";

const EXAMPLES: &str = "  \
  sealblk replica --root /var/lib/sealblk --listen 0.0.0.0:7420 \\
      --tls-cert cert.pem --tls-key key.pem --tls-ca ca.pem
  sealblk replica status /var/lib/sealblk";

/// Where the copies are, and how writers reach them.
#[derive(Args)]
struct KeepArgs {
    /// Directory for the copies. Each copy gets a subdirectory, named after the volume's id
    #[arg(long, value_name = "DIR", required = true)]
    root: Option<PathBuf>,
    /// Address and port for connections from other nodes. With port 0 the log says which port was chosen
    #[arg(long, value_name = "ADDRESS:PORT", required = true)]
    listen: Option<SocketAddr>,
    /// Name of this node as a member of volumes, which its certificate must contain [default: every name in the
    /// certificate]
    #[arg(long, value_name = "NAME")]
    node: Option<NodeName>,
    #[command(flatten)]
    tls: TlsArgs,
    /// How to do I/O: io-uring, threads, or inline [default: what suits each copy]
    #[arg(long, help_heading = TUNING)]
    engine: Option<EngineKind>,
    /// How much of a copy's writes may be acknowledged before they reach the node's disk, at most 64M. A flush always
    /// waits for the disk. With 0, every write waits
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
    /// Whether the command keeps copies, and so runs until it is stopped.
    pub fn is_daemon(&self) -> bool {
        self.command.is_none()
    }

    /// Completes the certificate of a replica that keeps copies, and starts the [`helper`] that will read its files.
    /// This process must have only one thread.
    pub fn start_helper(&mut self) -> Result<(), CliError> {
        if self.is_daemon() {
            self.keep.tls.fill_from_defaults()?;
            let linker = self.keep.root.clone().map(replication_io::replica::linker);
            helper::start(Grants { files: self.keep.tls.files(), linker, ..Grants::default() });
        }
        Ok(())
    }
}

/// Runs `sealblk replica` or one of its subcommands.
pub fn run(args: ReplicaArgs) -> Result<(), CliError> {
    match args.command {
        Some(ReplicaCommand::Status(args)) => status::run(&args),
        Some(ReplicaCommand::Clean(args)) => clean::run(&args),
        None => keep(args.keep),
    }
}

/// Keeps this node's copies until a signal stops the process.
fn keep(args: KeepArgs) -> Result<(), CliError> {
    let stop = signals::stop_daemon().map_err(CliError::Signals)?;
    let Some(root) = args.root else { return Err(CliError::usage("give --root")) };
    let Some(address) = args.listen else { return Err(CliError::usage("give --listen")) };
    if args.poll_us.is_some() {
        warn_of_no_effect("--poll-us");
    }
    limits::raise_open_files();
    let tls = certificate(&args.tls, args.node)?;
    let listener = TcpListener::bind(address).map_err(|source| CliError::Listen { address, source })?;
    let settings = ReplicaSettings {
        // systemd sets this variable for a unit with StateDirectory=.
        state_dir: std::env::var_os("STATE_DIRECTORY").map(PathBuf::from),
        engine: args.engine,
        write_behind_bytes: args.write_behind,
        // A kubelet sets this variable in every container.
        is_in_pod: std::env::var_os("KUBERNETES_SERVICE_HOST").is_some(),
        ..ReplicaSettings::default()
    };
    let server = ReplicaServer::start(root.clone(), listener, tls, settings)?;
    confine(args.no_sandbox, root.clone())?;
    server.find_drives()?;
    service_manager::extend_stop(stop.as_fd()).map_err(CliError::Signals)?;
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
    log::info!("{} is another directory now, as after a mount: starting again with its copies", root.display());
    match helper::start_anew(stop.as_fd())? {
        0 => Ok(()),
        status => {
            log_lines::end("");
            super::exit(status)
        }
    }
}

/// Asks the replica that keeps its copies below `root` for its status.
pub fn ask(root: &Path) -> Result<ReplicaStatus, CliError> {
    match replica_status(root) {
        Ok(Some(status)) => Ok(status),
        Ok(None) => Err(CliError::NoReplica { root: root.to_owned() }),
        Err(source) => Err(CliError::ReplicaStatus { root: root.to_owned(), source }),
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

/// Checks all that can be checked while the replica runs, for `sealblk check-config`.
pub fn check(mut args: ReplicaArgs) -> Result<(), CliError> {
    args.keep.tls.fill_from_defaults()?;
    certificate(&args.keep.tls, args.keep.node).map(drop)
}

/// Reads the certificate, and checks that it contains the node's name.
fn certificate(tls: &TlsArgs, node: Option<NodeName>) -> Result<Reloading, CliError> {
    let tls = tls.open()?;
    let names = &tls.current().names;
    if let Some(node) = node
        && !names.has(node.as_str())
    {
        return Err(CliError::OtherNode { node, names: names.iter().collect::<Vec<_>>().join(", ") });
    }
    Ok(tls)
}

fn write_behind(text: &str) -> Result<u64, String> {
    let bytes = size::parse(text).map_err(|error| error.to_string())?;
    if bytes > WRITE_BEHIND_MAX { Err("give at most 64M".to_owned()) } else { Ok(bytes) }
}

const TUNING: &str = "Tuning";
const WRITE_BEHIND_MAX: u64 = 64 << 20;
