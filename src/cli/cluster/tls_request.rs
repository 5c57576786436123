//! `sealblk tls request`: gets a node's certificate from the controller of its cluster.

use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::CommandError;
use crate::cli::{CliError, signals, usage};
use kubernetes::Access;
use kubernetes::name::Namespace;
use model::NodeName;
use node_certificates::requester;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct RequestArgs {
    /// Directory for tls.crt, tls.key and ca.crt. A certificate from elsewhere is left alone
    dir: PathBuf,
    /// Name of the pod's node, which the certificate is for
    #[arg(long, value_name = "NAME")]
    name: NodeName,
    /// End as soon as there is a certificate
    #[arg(long)]
    once: bool,
    /// Namespace in which `sealblk controller` runs
    #[arg(long, value_name = "NAMESPACE", default_value = "sealblk-system")]
    namespace: Namespace,
    /// Kubeconfig of the cluster [default: in a pod its ServiceAccount, elsewhere the one that kubectl uses]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Context of the kubeconfig [default: its current one]
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
}

const EXAMPLES: &str = "  \
  sealblk tls request /etc/sealblk/tls --name node-a
  sealblk tls request tls --name node-a --once --kubeconfig node-a.conf";

pub fn run(args: RequestArgs) -> Result<(), CliError> {
    let stop = signals::stop_daemon().map_err(CliError::Signals)?;
    let options = requester::Options {
        access: Access { kubeconfig: args.kubeconfig, context: args.context },
        folder: args.dir,
        name: args.name,
        namespace: args.namespace,
        is_once: args.once,
    };
    // Each file is replaced as a whole, so the work can end at any moment.
    let done = signals::do_until("requests", stop.as_fd(), Duration::ZERO, || requester::run(options));
    let outcome = done.map_err(CliError::Signals)?;
    outcome.transpose().map_err(CommandError::Requester)?;
    Ok(())
}
