//! `sealblk node add`: enters a node, after its replica has answered under that name.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clap::Args;

use super::refused;
use crate::cli::site_args::SiteArgs;
use crate::cli::{CliError, member_arg, output, size, usage};
use manager::ManagerError;
use manager::site::hosts::Reading;
use manager::site::{Site, Standing};
use manager::words::counted;
use model::{Member, NodeName, Zone};
use replication_io::transport;
use site_setup::{SiteFiles, revocation};
use tls::Configs;
use view_store::site::{NodeRecord, NodeState, SiteStore};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct AddArgs {
    /// Name of the node, as in the node's certificate
    name: NodeName,
    /// Address at which the other nodes reach this node's replica. The usual port is 7420
    #[arg(value_name = "HOST[:PORT]", value_parser = address)]
    address: String,
    /// Failure domain of the node, such as a rack. A volume's copies are spread over zones [default: the current zone]
    #[arg(long)]
    zone: Option<Zone>,
    #[command(flatten)]
    site: SiteArgs,
}

const EXAMPLES: &str = "  \
  sealblk node add node-d 10.0.0.4
  sealblk node add node-e 10.0.0.5:7421 --zone rack-2";

/// Runs `node add`.
pub fn run(args: &AddArgs) -> Result<(), CliError> {
    let AddArgs { name, address, .. } = args;
    let mut access = args.site.open()?;
    let site = match access.store.read() {
        Ok(Reading { site, .. }) => site,
        // This command has to be able to replace a damaged record.
        Err(ManagerError::Upkeep(damage)) => {
            log::warn!("{damage}");
            Site::default()
        }
        Err(error) => return Err(error.into()),
    };
    for (other, node) in &site.nodes {
        let has_address = other != name && node.address == *address && node.standing != Standing::Gone;
        // Two nodes may have swapped their addresses.
        if has_address && !has_moved_away(other, name, address, &access.tls.current()) {
            let advice = format!("if that node is gone, run `sealblk node remove {other}` first");
            return Err(refused(name, format!("node {other} has the address {address}: {advice}")));
        }
    }
    let answer = match transport::inventory(address, name, &access.tls.current(), Instant::now() + ANSWER_TIME) {
        Ok(inventory) => format!("has {} free", size::rounded(inventory.free_bytes)),
        Err(error) if error.is_not_understood() => "gets copies once sealblk is upgraded there".to_owned(),
        Err(error) => return Err(refused(name, error)),
    };

    let known = site.nodes.get(name);
    let zone = args.zone.clone().or_else(|| known?.zone.clone());
    let left_addresses = left_addresses(&site, name, address, &access.tls.current());
    let record = NodeRecord { address: address.clone(), left_addresses, zone, state: NodeState::Active };
    if known.is_some_and(|node| node.standing == Standing::Gone) {
        pardon(name, access.store.store())?;
    }
    access.store.put_node(name, &record)?;
    let mut text = format!("node {name} is active, and {answer}\n");
    let moving = members_on(&site, name).filter(|member| record.left_addresses.contains(&member.address)).count();
    if moving > 0 {
        text += &format!("upkeep gives the new address to {}\n", counted(moving, "volume"));
    }
    output::print(&text)
}

/// Lets a removed node use its certificate again, in a site whose hosts refuse that.
fn pardon(name: &NodeName, store: &mut dyn SiteStore) -> Result<(), CliError> {
    let host = crate::cli::disk::host::this_host();
    if SiteFiles::new(&host.root).record().exists() && !revocation::pardon(&host, name, store)? {
        return Err(CliError::usage(format!(
            "the certificate of node {name} is revoked: run this command on a host with the authority's key"
        )));
    }
    Ok(())
}

/// The addresses that views have for a node, and that the node has left now that it has the address `present`.
///
/// A person may have chosen another address for one volume, such as in a second network. That address stays if the
/// node answers there.
fn left_addresses(site: &Site, name: &NodeName, present: &str, configs: &Configs) -> Vec<String> {
    let entered = site.nodes.get(name).filter(|node| node.standing != Standing::Unlisted);
    let in_views: BTreeSet<&String> = members_on(site, name).map(|member| &member.address).collect();
    let is_left = |address: &&String| {
        if entered.is_some_and(|node| node.address == **address || node.left_addresses.contains(address)) {
            return true;
        }
        !answers_at(address, name, configs)
    };
    in_views.into_iter().filter(|address| *address != present).filter(is_left).cloned().collect()
}

/// Whether the replica at an address is now that of `new`, and no longer that of `old`.
fn has_moved_away(old: &NodeName, new: &NodeName, address: &str, configs: &Configs) -> bool {
    answers_at(address, new, configs) && !answers_at(address, old, configs)
}

fn answers_at(address: &str, node: &NodeName, configs: &Configs) -> bool {
    transport::newest_version(address, node, configs, Instant::now() + ANSWER_TIME).is_ok()
}

/// The entries that the views of a site have for a node.
fn members_on<'a>(site: &'a Site, name: &'a NodeName) -> impl Iterator<Item = &'a Member> {
    site.volumes.iter().flat_map(|volume| volume.view.present()).filter(move |member| member.node == *name)
}

fn address(text: &str) -> Result<String, String> {
    let text = member_arg::with_usual_port(text);
    match text.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && matches!(port.parse::<u16>(), Ok(1..)) => Ok(text),
        _ => Err("write HOST or HOST:PORT, such as 10.0.0.4".to_owned()),
    }
}

const ANSWER_TIME: Duration = Duration::from_secs(10);
