//! `sealblk node`: enters the hosts that keep copies, and takes them out.
//!
//! Apart from `take-over`, these commands change only records in the store of the site. The copies are moved by `sealblk upkeep`.

mod add;
mod drain;
pub(super) mod list;
pub(super) mod progress;
mod rebalance;
pub(super) mod remove;
mod take_over;

use clap::Subcommand;

use super::CliError;
use super::site_args::SiteAccess;
use manager::site::Node;
use manager::site::hosts::{Reading, label};
use model::NodeName;
use upkeep::Outlook;
use view_store::site::{NodeRecord, NodeState};

#[derive(Subcommand)]
pub enum NodeCommand {
    /// Register a node, so that it receives copies. For a known node, this changes the address, ends a drain, or undoes
    /// a removal
    Add(Box<add::AddArgs>),
    /// List the nodes, with their copies and their free space
    List(Box<list::ListArgs>),
    /// Move copies from the fullest nodes to the emptiest, as after a node has joined
    Rebalance(Box<rebalance::RebalanceArgs>),
    /// Move all copies off a node, and place no new copies there
    Drain(Box<drain::DrainArgs>),
    /// Declare a node lost for good, so that its copies are replaced at once
    Remove(Box<remove::RemoveArgs>),
    /// Define and start the VMs of a dead host on this one, with libvirt
    TakeOver(take_over::TakeOverArgs),
}

/// Runs a subcommand of `sealblk node`.
pub fn run(command: NodeCommand) -> Result<(), CliError> {
    match command {
        NodeCommand::Add(args) => add::run(&args),
        NodeCommand::List(args) => list::run(&args),
        NodeCommand::Rebalance(args) => rebalance::run(&args),
        NodeCommand::Drain(args) => drain::run(&args),
        NodeCommand::Remove(args) => remove::run(&args),
        NodeCommand::TakeOver(args) => take_over::run(&args),
    }
}

/// Finds a node that has a record, or that a volume names.
fn known<'a>(reading: &'a Reading, name: &NodeName) -> Result<&'a Node, CliError> {
    let node = reading.site.nodes.get(name);
    node.ok_or_else(|| refused(name, "there is no such node: see `sealblk node list`"))
}

/// The record of a node in a new state.
fn record(node: &Node, state: NodeState) -> NodeRecord {
    NodeRecord {
        address: node.address.clone(),
        left_addresses: node.left_addresses.clone(),
        zone: node.zone.clone(),
        state,
    }
}

/// Lets upkeep move all copies off a node, and warns of each one that stays.
fn release_copies(access: &SiteAccess, reading: &Reading, node: &NodeName) -> Result<(), CliError> {
    let views = reading.volumes_on(node).filter(|view| view.is_in_sync(node));
    for view in access.give_consent(&reading.site, views.collect())? {
        log::warn!("{}: {}", label(view), Outlook::NoConsent(node.clone()));
    }
    Ok(())
}

fn refused(node: &NodeName, reason: impl ToString) -> CliError {
    CliError::NodeKept { node: node.clone(), reason: reason.to_string() }
}
