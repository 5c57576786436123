//! `sealblk node remove`: declares a node lost for good.

use clap::Args;

use super::{known, record, release_copies};
use crate::cli::confirm::confirm;
use crate::cli::disk::host::this_host;
use crate::cli::site_args::SiteArgs;
use crate::cli::{CliError, output, usage};
use manager::site::hosts::{Reading, label};
use manager::words::counted;
use model::{NodeName, View};
use site_setup::SiteFiles;
use upkeep::Condition;
use upkeep::hosts::Judge;
use view_store::site::NodeState;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct RemoveArgs {
    /// Name of the node
    name: NodeName,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    site: SiteArgs,
}

const EXAMPLES: &str = "  \
  sealblk node remove node-b
  sealblk node remove node-b --yes";

/// Runs `node remove`.
pub fn run(args: &RemoveArgs) -> Result<(), CliError> {
    let name = &args.name;
    let was_storage_only = remove(name, &args.site, args.yes)?;
    if SiteFiles::new(&this_host().root).record().exists() && !was_storage_only {
        output::print(&format!(
            "That host has the site's keys. If it may be in other hands, run `sealblk site shut-out {name} NEW-FILE`.\n"
        ))?;
    }
    args.site.report_etcd()
}

/// Removes a node of this host's site, and waits until it has no seat in etcd.
pub fn on_this_host(name: &NodeName, yes: bool) -> Result<(), CliError> {
    let site = SiteArgs::default();
    remove(name, &site, yes)?;
    site.report_etcd()
}

/// Asks, and removes a node. Returns whether it was one for storage only.
fn remove(name: &NodeName, site: &SiteArgs, yes: bool) -> Result<bool, CliError> {
    let mut access = site.open()?;
    let mut reading = access.store.read()?;
    let removed = record(known(&reading, name)?, NodeState::Removed);
    reading.survey(&access.tls.current(), &[]);
    for error in &reading.unreadable {
        log::warn!("one more volume may have a copy on node {name}: {error}");
    }
    let copies = reading.volumes_on(name).count();
    let mut dangers = dangers(&reading, name, |_| true);
    if !dangers.is_empty() {
        dangers += "Without this node, these volumes may lose data. If it still runs, use `sealblk node drain`.\n";
    }
    output::show(&format!("node {name} is a member of {}\n{dangers}", counted(copies, "volume")))?;
    confirm(yes, &format!("Is node {name} gone for good?"))?;
    if known(&reading, name)?.inventory().is_some() {
        release_copies(&access, &reading, name)?;
    }
    access.store.put_node(name, &removed)?;
    let next = if copies > 0 { ": `sealblk disk list --all` shows how far its copies are replaced" } else { "" };
    output::print(&format!("node {name} is removed{next}\n"))?;
    Ok(access.store.is_storage_only(name)?)
}

/// A line for each volume that may be lost with its copy on a node. `is_given_up` tells which of those copies go.
pub fn dangers(reading: &Reading, node: &NodeName, is_given_up: impl Fn(&View) -> bool) -> String {
    let plan = reading.judge();
    let mut text = String::new();
    for view in reading.volumes_on(node).filter(|view| view.is_in_sync(node) && is_given_up(view)) {
        let Some(health) = plan.health.get(&view.volume) else { continue };
        if view.in_sync().count() == 1 {
            text += &format!("  {}: its ONLY copy in sync is on this node\n", label(view));
        } else if health.nodes_with(Condition::InSync).all(|other| other == node) {
            text += &format!("  {}: no other copy in sync answers\n", label(view));
        }
    }
    text
}
