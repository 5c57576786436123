//! `sealblk node add`: enters a node, after its replica has answered under that name.

use std::time::{Duration, Instant};

use clap::Args;

use super::refused;
use crate::cli::site_args::SiteArgs;
use crate::cli::{CliError, output, size, usage};
use manager::ManagerError;
use manager::upkeep::hosts::Reading;
use manager::upkeep::{Site, Standing};
use model::{NodeName, Zone};
use replication_io::transport;
use view_store::site::{NodeRecord, NodeState};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct AddArgs {
    /// Name of the node, as its certificate has it
    name: NodeName,
    /// Address at which the other nodes reach its replica
    #[arg(value_name = "HOST:PORT", value_parser = address)]
    address: String,
    /// Failure domain of the node, such as a rack. A volume's copies are spread over zones [default: as it was]
    #[arg(long)]
    zone: Option<Zone>,
    #[command(flatten)]
    site: SiteArgs,
}

const EXAMPLES: &str = "  \
  sealblk node add node-d 10.0.0.4:7420
  sealblk node add node-e 10.0.0.5:7420 --zone rack-2";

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
        if other != name && node.address == *address && node.standing != Standing::Gone {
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
    access.store.put_node(name, &NodeRecord { address: address.clone(), zone, state: NodeState::Active })?;
    let mut members = site.volumes.iter().flat_map(|volume| volume.view.present());
    if let Some(member) = members.find(|member| member.node == *name && member.address != *address) {
        log::warn!(
            "some volumes reach node {name} at {}: if that address is gone, change it with `sealblk volume add-member`",
            member.address
        );
    }
    output::print(&format!("node {name} is active, and {answer}\n"))
}

fn address(text: &str) -> Result<String, String> {
    match text.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && matches!(port.parse::<u16>(), Ok(1..)) => Ok(text.to_owned()),
        _ => Err("write HOST:PORT, such as 10.0.0.4:7420".to_owned()),
    }
}

const ANSWER_TIME: Duration = Duration::from_secs(10);
