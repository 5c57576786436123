//! `sealblk tls`: the certificates by which nodes trust each other.

use std::fmt::Write;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use clap::{Args, Subcommand};

use super::{CliError, cluster, output, usage};
use tls::bootstrap::{self, NewNode};

#[derive(Subcommand)]
pub enum TlsCommand {
    /// Create a certificate authority in a directory, unless one exists there, and a certificate for each node
    Bootstrap(BootstrapArgs),
    /// Get a certificate from `sealblk controller` and keep it up to date, in a pod of the node that it is for
    Request(cluster::RequestArgs),
}

impl TlsCommand {
    pub fn is_daemon(&self) -> bool {
        matches!(self, TlsCommand::Request(_))
    }
}

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct BootstrapArgs {
    /// Directory of the authority. Keep its ca-key.pem secret, and off the nodes
    dir: PathBuf,
    /// Name of a node, and IP addresses for its certificate; repeatable
    #[arg(long = "node", value_name = "NAME[,ADDRESS...]", required = true, value_parser = node)]
    nodes: Vec<NewNode>,
    /// How many days the certificates are valid
    #[arg(long, value_name = "N", default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3650))]
    days: u32,
    /// Replace the certificates and keys of nodes that already have a certificate. A node without addresses keeps its
    /// old ones
    #[arg(long)]
    renew: bool,
}

const EXAMPLES: &str = "  \
  sealblk tls bootstrap tls --node node-a --node node-b --node node-c
  sealblk tls bootstrap tls --node node-a,10.0.0.1 --renew";

/// Runs a subcommand of `sealblk tls`.
pub fn run(command: TlsCommand) -> Result<(), CliError> {
    match command {
        TlsCommand::Bootstrap(args) => bootstrap(&args),
        TlsCommand::Request(args) => cluster::request_certificate(args),
    }
}

fn bootstrap(args: &BootstrapArgs) -> Result<(), CliError> {
    let life = Duration::from_secs(u64::from(args.days) * 24 * 3600);
    let done = bootstrap::bootstrap(&args.dir, &args.nodes, life, args.renew, SystemTime::now())?;
    let mut text = String::new();
    if done.made_authority {
        let _ = writeln!(text, "authority: created {}", args.dir.join("ca.pem").display());
    }
    for node in &done.nodes {
        let folder = args.dir.join(&node.name);
        if node.made {
            let _ = writeln!(text, "node {}: created {}", node.name, folder.display());
        } else {
            let _ = writeln!(text, "node {}: {} exists already; --renew replaces it", node.name, folder.display());
        }
    }
    output::print(&text)
}

/// Parses a node as `NAME[,ADDRESS...]`.
pub(super) fn node(text: &str) -> Result<NewNode, String> {
    let mut parts = text.split(',');
    let name = parts.next().unwrap_or_default().to_owned();
    let address = |part: &str| part.parse().map_err(|_| format!("{part:?} is not an IP address"));
    Ok(NewNode { name, addresses: parts.map(address).collect::<Result<_, _>>()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_arguments_are_parsed() {
        let read = node("node-a,10.0.0.1,::1").unwrap();
        assert_eq!(read.name, "node-a");
        assert_eq!(read.addresses, ["10.0.0.1", "::1"].map(|text| text.parse::<std::net::IpAddr>().unwrap()));
        assert!(node("node-a").unwrap().addresses.is_empty());
        for text in ["node-a,", "node-a,node-b", "node-a,10.0.0.1,,::1", "node-a,10.0.0.256"] {
            assert!(node(text).is_err(), "{text}");
        }
    }
}
