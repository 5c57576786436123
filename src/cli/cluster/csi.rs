//! `sealblk csi`: the driver by which Kubernetes makes volumes and gives them to pods.

pub(super) mod install;
mod shutdown;

use std::ffi::OsString;
use std::io::{self, Read};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use tokio::sync::oneshot;

use super::CommandError;
use crate::cli::key_args::ClusterArgs;
use crate::cli::upkeep_args::PolicyArgs;
use crate::cli::{CliError, TlsArgs, limits, signals, usage};
use ::upkeep::Policy;
use cluster_names::Access;
use csi::controller::{Candidate, ControllerService, FencedPods};
use csi::node::desk::NodeDesk;
use csi::node::disks::Disks;
use csi::node::snapshots::Orders;
use csi::node::{NodeService, changes, failures, heartbeat, upkeep};
use csi::notices::{self, Notice};
use csi::server::{self, CsiService};
use health::metrics;
use keys::Namespace;
use keys::names::SYSTEM_NAMESPACE;
use manager::options::own_name;
use process::wait;

/// Either run the driver, or install it on a node.
#[derive(Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true, after_help = usage::examples(EXAMPLES))]
pub struct CsiArgs {
    #[command(subcommand)]
    command: Option<CsiCommand>,
    #[command(flatten)]
    drive: DriveArgs,
}

#[derive(Subcommand)]
enum CsiCommand {
    /// Install or upgrade the driver as a systemd service on a node. Runs in a pod on that node
    Install(install::InstallArgs),
    /// Wait for a signal. Runs in the guard pod, which delays the drain of a storage node
    #[command(hide = true)]
    Guard,
    /// Make the node's directory for certificates, or say why the node cannot run sealblk. Runs in a pod on that node
    #[command(hide = true)]
    Prepare(install::NodeArg),
    /// If the node is shutting down, end the processes that use its disks, and then the disks. Wait for the pods that use its copies
    #[command(hide = true)]
    Release(shutdown::ReleaseArgs),
}

#[derive(Args)]
struct DriveArgs {
    /// Part of the driver to run: controller (one leads in a cluster) creates and deletes volumes; node (one per node)
    /// attaches volumes to pods
    #[arg(long, hide_possible_values = true, required = true)]
    mode: Option<Mode>,
    /// Socket on which Kubernetes calls the driver
    #[arg(long, value_name = "unix://PATH", value_parser = endpoint, required = true)]
    endpoint: Option<PathBuf>,
    /// For the node: directory for the sockets of disks, with a short path
    #[arg(long, value_name = "DIR", default_value = "/run/sealblk/csi")]
    run_dir: PathBuf,
    /// For the node: directory where its replica keeps its copies
    #[arg(long, value_name = "DIR", default_value = "/var/lib/sealblk")]
    root: PathBuf,
    /// For the node: namespace of the driver's controller
    #[arg(long, value_name = "NAME", default_value = SYSTEM_NAMESPACE)]
    namespace: Namespace,
    /// For the node: port on which it takes the orders that commands give for the disks of its pods. 0 takes none
    #[arg(long, value_name = "PORT", default_value_t = 7419)]
    port: u16,
    /// For the controller: address and port on which Prometheus scrapes the health of all volumes, without a password
    #[arg(long, value_name = "ADDRESS:PORT")]
    metrics_listen: Option<SocketAddr>,
    /// For the controller: move all pods off a lost node that have a controller and only PVCs of sealblk, and not only
    /// those with the label storageos.com/fenced=true
    #[arg(long)]
    fence_all_pods: bool,
    #[command(flatten)]
    tls: TlsArgs,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    policy: PolicyArgs,
}

const EXAMPLES: &str = "  \
  sealblk csi --mode node --endpoint unix:///run/csi.sock \\
      --kubeconfig /etc/sealblk/kubeconfig \\
      --tls-cert tls.crt --tls-key tls.key --tls-ca ca.crt
  sealblk csi --mode controller --endpoint unix:///csi/csi.sock \\
      --tls-cert tls.crt --tls-key tls.key --tls-ca ca.crt";

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Mode {
    Controller,
    Node,
}

impl CsiArgs {
    pub fn is_daemon(&self) -> bool {
        !matches!(self.command, Some(CsiCommand::Install(_) | CsiCommand::Prepare(_)))
    }
}

pub fn run(args: CsiArgs) -> Result<(), CliError> {
    match args.command {
        Some(CsiCommand::Install(args)) => install::run(&args),
        Some(CsiCommand::Guard) => guard(),
        Some(CsiCommand::Prepare(node)) => install::prepare(&node),
        Some(CsiCommand::Release(args)) => shutdown::release(&args),
        None => drive(args.drive),
    }
}

/// Waits for a signal.
fn guard() -> Result<(), CliError> {
    let mut stop = signals::stop_daemon().map_err(CliError::Signals)?;
    stop.read_exact(&mut [0]).map_err(CliError::Signals)
}

/// Runs until a signal stops it. The disks of a node go on.
fn drive(args: DriveArgs) -> Result<(), CliError> {
    let Some(mode) = args.mode else { return Err(CliError::usage("give --mode")) };
    let Some(endpoint) = args.endpoint else { return Err(CliError::usage("give --endpoint")) };
    limits::raise_open_files();
    let stop = signals::stop_daemon().map_err(CliError::Signals)?;
    let tls = args.tls.open()?;
    let name = own_name(&tls)?;
    let cluster = args.cluster.cluster();
    match mode {
        Mode::Controller => {
            // The only folder in which the controller's container can write.
            let sockets = endpoint.parent().map(PathBuf::from).unwrap_or_default();
            let controller = ControllerService::new(name, tls, cluster, sockets).map_err(CommandError::Csi)?;
            let controller = Arc::new(controller);
            let fenced = if args.fence_all_pods { FencedPods::All } else { FencedPods::Labelled };
            look_after_cluster(&controller, args.policy.policy(), fenced)?;
            if let Some(address) = args.metrics_listen {
                serve_metrics(controller.clone(), address)?;
            }
            run_controller(&controller, &endpoint, stop)
        }
        Mode::Node => {
            let options = [
                tls_options(&args.tls),
                access_options(&cluster.access),
                vec!["--root".into(), args.root.clone().into()],
            ]
            .concat();
            let disks = Disks::new(args.run_dir.clone(), options)
                .map_err(|source| CommandError::RunDir { dir: args.run_dir, source })?;
            let node = Arc::new(NodeService {
                name,
                tls: Arc::new(tls),
                root: args.root,
                disks,
                cluster,
                pending: Default::default(),
                is_shutting_down: Default::default(),
            });
            let listener = server::listen(&endpoint).map_err(CommandError::Csi)?;
            if shutdown::is_service() {
                prepare_for_shutdown(&node, &args.tls, args.port)?;
            }
            look_after_disks(&node, args.namespace, args.port)?;
            Ok(server::run(listener, CsiService::Node(node), stop).map_err(CommandError::Csi)?)
        }
    }
}

/// Has systemd end the disks of a node in order, and keeps the node's replica for the pods of other nodes meanwhile.
fn prepare_for_shutdown(node: &Arc<NodeService>, tls: &TlsArgs, port: u16) -> Result<(), CliError> {
    let mut options = tls_options(tls);
    options.extend(option_with("--root", Some(&node.root)));
    options.push(format!("--port={port}").into());
    shutdown::register(node.disks.dir(), &options);
    let theirs = node.clone();
    spawn("shutdown", move || {
        if let Err(error) = shutdown::follow_announcements(&theirs, port) {
            log::info!("a graceful node shutdown of the kubelet would end the replica at once: {error}");
        }
    })
}

/// Starts the threads of a controller. Those that change volumes begin when the controller leads.
fn look_after_cluster(controller: &Arc<ControllerService>, policy: Policy, fenced: FencedPods) -> Result<(), CliError> {
    let theirs = controller.clone();
    in_background("addresses", async move || theirs.follow_nodes().await)?;
    let theirs = controller.clone();
    in_background("parents", async move || {
        theirs.lead.await_gain();
        let _ = tokio::task::spawn_blocking(move || theirs.look_after_parents()).await;
    })?;
    let theirs = controller.clone();
    in_background("upkeep", async move || {
        theirs.lead.await_gain();
        theirs.keep_up(policy, fenced).await;
    })
}

/// Answers calls and competes for the lead, until a signal comes or another controller has taken the lead away.
fn run_controller(controller: &Arc<ControllerService>, endpoint: &Path, stop: UnixStream) -> Result<(), CliError> {
    // Two processes with one socket would have one name in the Lease, so the socket is taken first.
    let listener = server::listen(endpoint).map_err(CommandError::Csi)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(CliError::Signals)?;
    let (serving, served) = oneshot::channel::<()>();
    let theirs = controller.clone();
    let socket = endpoint.display().to_string();
    let compete = move || {
        let mut candidate = Candidate::new(&theirs, &socket);
        if let Some(other) = runtime.block_on(candidate.compete_until(served)) {
            // The sidecars end with this process, and then wait beside the next one.
            log::error!("ending, as controller {other} has taken the lead");
            let _ = signal_hook::low_level::raise(libc::SIGTERM);
        }
        runtime.shutdown_background();
    };
    let competition = thread::Builder::new().name("lead".to_owned()).spawn(compete).map_err(CliError::Signals)?;
    let result = server::run(listener, CsiService::Controller(controller.clone()), stop);
    drop(serving);
    let _ = competition.join();
    Ok(result.map_err(CommandError::Csi)?)
}

/// Starts the thread that answers Prometheus.
fn serve_metrics(controller: Arc<ControllerService>, address: SocketAddr) -> Result<(), CliError> {
    let listener = TcpListener::bind(address).map_err(|source| CliError::Listen { address, source })?;
    let text = Arc::new(move || {
        metrics::controller::text(controller.lead.is_gained(), controller.upkeep_summary(), controller.unproven())
            .map_err(io::Error::other)
    });
    in_background("metrics", async move || {
        if let Err(error) = health::exporter::serve(listener, text, None).await {
            log::error!("cannot answer Prometheus on {address}: {error}");
        }
    })
}

/// The options for this node's certificate, for another process that runs in any folder.
fn tls_options(tls: &TlsArgs) -> Vec<OsString> {
    let files = [
        ("--tls-cert", &tls.tls_cert),
        ("--tls-key", &tls.tls_key),
        ("--tls-ca", &tls.tls_ca),
        ("--tls-crl", &tls.tls_crl),
    ];
    files.into_iter().flat_map(|(option, file)| option_with(option, file.as_deref())).collect()
}

/// The options that choose the cluster, for another process that runs in any folder.
fn access_options(access: &Access) -> Vec<OsString> {
    let context = access.context.iter().flat_map(|context| ["--context".into(), context.into()]);
    option_with("--kubeconfig", access.kubeconfig.as_deref()).into_iter().chain(context).collect()
}

/// An option with the absolute path of a file. Empty without a file.
fn option_with(option: &str, file: Option<&Path>) -> Vec<OsString> {
    let Some(file) = file else { return Vec::new() };
    let file = std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
    vec![option.into(), file.into()]
}

/// Starts the threads that keep a node's disks served, apply changes of their specs, and repair volumes.
fn look_after_disks(node: &Arc<NodeService>, namespace: Namespace, port: u16) -> Result<(), CliError> {
    let theirs = node.clone();
    spawn("disks", move || {
        theirs.disks.upgrade(&theirs.pending);
        loop {
            theirs.disks.mend(&theirs.pending);
            wait::pause(MEND_INTERVAL);
        }
    })?;
    let theirs = node.clone();
    // The end of a disk may take long, and must not delay the restart of another.
    spawn("unstaging", move || {
        loop {
            theirs.disks.finish_unstaging(&theirs.pending);
            wait::pause(MEND_INTERVAL);
        }
    })?;
    let theirs = node.clone();
    in_background("failures", async move || failures::follow(theirs).await)?;
    let theirs = node.clone();
    let desk = (port != 0).then(|| NodeDesk::new(node.clone(), port));
    in_background("heartbeat", async move || heartbeat::keep_sending(&theirs, desk).await)?;
    let (heard, notices) = mpsc::channel();
    let theirs = node.clone();
    let access = node.cluster.access.clone();
    spawn("changes", move || changes::follow(&theirs, &notices))?;
    let mut orders = Orders::new(node.clone());
    let (offered, offers) = mpsc::channel();
    let theirs = node.clone();
    spawn("upkeep", move || upkeep::follow(&theirs, &offers))?;
    let hear = move |notice: Notice| {
        orders.hear(&notice);
        let _ = offered.send(notice.clone());
        let _ = heard.send(notice);
    };
    in_background("notices", async move || notices::watch(&access, &namespace, hear).await)
}

/// Runs asynchronous work in a thread of its own.
fn in_background(name: &str, work: impl AsyncFnOnce() + Send + 'static) -> Result<(), CliError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(CliError::Signals)?;
    spawn(name, move || runtime.block_on(work()))
}

fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result<(), CliError> {
    thread::Builder::new().name(name.to_owned()).spawn(work).map(drop).map_err(CliError::Signals)
}

/// Parses `unix://PATH` or `unix:PATH`.
fn endpoint(text: &str) -> Result<PathBuf, String> {
    let path = text.strip_prefix("unix:").map(|path| path.strip_prefix("//").unwrap_or(path));
    path.filter(|path| !path.is_empty()).map(PathBuf::from).ok_or_else(|| "write unix://PATH".to_owned())
}

/// How often the node looks whether its disks are served.
const MEND_INTERVAL: Duration = Duration::from_secs(1);
