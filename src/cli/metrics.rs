//! `sealblk metrics`: answers Prometheus for all disks of this host.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf, absolute};
use std::sync::Arc;

use clap::Args;

use super::{CliError, config_check, limits, service_manager, signals, usage};
use admin::discovery::SERVED;
use device::vhost::socket::{Socket, SocketError, SocketPermissions};
use health::exporter::{self, MetricsText, relay};
use health::metrics;
use health::survey::{Survey, settings};
use manager::installed::VOLUMES;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct MetricsArgs {
    #[command(flatten)]
    host: HostArgs,
    /// Address and port for Prometheus. Clients need no password, and read the names of volumes and VMs
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:9475")]
    listen: SocketAddr,
    /// Open no port, and give the metrics to a `sealblk metrics --from-socket` through this Unix socket
    #[arg(long, value_name = "PATH", conflicts_with_all = ["listen", "from_socket"])]
    to_socket: Option<PathBuf>,
    /// Get the metrics from a `sealblk metrics --to-socket`, so that this process needs no access to the disks
    #[arg(long, value_name = "PATH", conflicts_with_all = ["dirs", "settings"])]
    from_socket: Option<PathBuf>,
}

/// The arguments that say where the disks of this host are.
#[derive(Args)]
pub struct HostArgs {
    /// Where to look for sockets of `sealblk serve`, volumes and replicas, including subdirectories
    #[arg(value_name = "DIR", default_values = [SERVED, VOLUMES])]
    dirs: Vec<PathBuf>,
    /// Directory with disks/NAME.yaml and replica.yaml, whose processes should run [default: /etc/sealblk, if
    /// /run/sealblk is searched]
    #[arg(long, value_name = "DIR")]
    settings: Option<PathBuf>,
}

impl HostArgs {
    /// A directory that the command line names, and that does not exist.
    pub fn missing_dir(&self) -> Option<&Path> {
        let is_usual = |dir: &Path| dir == Path::new(SERVED) || dir == Path::new(VOLUMES);
        self.dirs.iter().map(PathBuf::as_path).find(|dir| !is_usual(dir) && matches!(dir.try_exists(), Ok(false)))
    }

    /// The first directory, in which `sealblk metrics` looks for state files.
    pub fn state_dir(&self) -> &Path {
        &self.dirs[0]
    }

    pub fn survey(&self) -> Survey {
        // A process that serves a volume names it by its absolute path, too.
        let dirs: Vec<PathBuf> = self.dirs.iter().map(|dir| absolute(dir).unwrap_or_else(|_| dir.clone())).collect();
        // A survey of other folders, such as those of one user, does not answer for the services of the package.
        let settings = match self.settings.clone() {
            None if dirs.contains(&SERVED.into()) => Some(settings::installed()),
            given => given,
        };
        Survey::new(dirs, settings, config_check::CHECKS)
    }
}

const EXAMPLES: &str = "  \
  sealblk metrics
  sealblk metrics --listen 10.0.0.1:9475";

/// Runs until a signal stops it.
pub fn run(args: MetricsArgs) -> Result<(), CliError> {
    let stop = signals::stop_daemon().map_err(CliError::Signals)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(CliError::Signals)?;
    limits::raise_open_files();
    let text: MetricsText = match args.from_socket {
        Some(socket) => Arc::new(move || relay::fetch(&socket)),
        None => {
            let survey = args.host.survey();
            Arc::new(move || metrics::text(survey.host()).map_err(io::Error::other))
        }
    };

    if let Some(path) = args.to_socket {
        let socket = Socket::bind(&path, COLLECTOR_PERMISSIONS)?;
        log::info!("ready: {}", path.display());
        service_manager::tell("READY=1");
        let offered = runtime.block_on(relay::offer(&socket, text, stop));
        return Ok(offered.map_err(|source| SocketError::Io { path, source })?);
    }
    let listen = args.listen;
    let failed = |source| CliError::Listen { address: listen, source };
    let listener = TcpListener::bind(listen).map_err(failed)?;
    log::info!("ready: http://{}/metrics", listener.local_addr().map_err(failed)?);
    service_manager::tell("READY=1");
    runtime.block_on(exporter::serve(listener, text, Some(stop))).map_err(failed)
}

/// The collector and the exporter have different users. The socket's directory keeps all others out.
const COLLECTOR_PERMISSIONS: SocketPermissions = SocketPermissions { group: None, mode: Some(0o666) };
