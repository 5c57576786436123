//! `sealblk node list`: the nodes of a site, and what each has answered.

use clap::Args;
use serde::Serialize;

use crate::cli::site_args::{SiteArgs, check_complete};
use crate::cli::{CliError, output, size, table, usage};
use health::status::site::state_of;
use manager::site::hosts::Reading;
use manager::site::{Answer, Node};
use model::{DriveReport, NodeName, Zone};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct ListArgs {
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    site: SiteArgs,
}

const EXAMPLES: &str = "  \
  sealblk node list
  sealblk node list --json";

/// One line of the list.
#[derive(Serialize)]
struct Listed<'a> {
    node: &'a NodeName,
    address: &'a str,
    zone: Option<&'a Zone>,
    /// `active`, `draining`, `removed`, or `unlisted` for a node that volumes name and nobody has entered.
    state: &'static str,
    #[serde(skip)]
    is_cordoned: bool,
    answers: bool,
    /// True if the node's replica is too old to list its copies.
    outdated: bool,
    /// Why the node's drive can keep no copies.
    drive_fault: Option<&'a str>,
    /// `drive list --json` prints these.
    #[serde(skip)]
    drives: &'a [DriveReport],
    /// The copies that the node has listed, also those that no volume needs.
    copies: Option<usize>,
    free_bytes: Option<u64>,
    /// The volumes that still have a member on a node that is draining or removed. For another node, the copies that a
    /// rebalance has still to move off it.
    copies_to_move: usize,
}

/// Runs `node list`.
pub fn run(args: &ListArgs) -> Result<(), CliError> {
    let mut access = args.site.open_to_list()?;
    let mut reading = access.read()?;
    reading.site.survey(&access.tls.current());
    let nodes: Vec<Listed<'_>> = reading.site.nodes.iter().map(|(name, node)| listed(&reading, name, node)).collect();
    if args.json {
        output::print(&output::json(&nodes))?;
    } else {
        let remedy = if access.is_cluster() { LABEL_NODES } else { ENTER_NODES };
        output::show(&for_people(&nodes, remedy))?;
    }
    check_complete(reading)
}

fn listed<'a>(reading: &Reading, name: &'a NodeName, node: &'a Node) -> Listed<'a> {
    Listed {
        node: name,
        address: &node.address,
        zone: node.zone.as_ref(),
        state: state_of(node.standing),
        is_cordoned: node.is_cordoned(),
        answers: !node.is_silent(),
        outdated: matches!(node.answer, Answer::Outdated),
        drive_fault: node.drive_fault(),
        drives: node.drives(),
        copies: node.inventory().map(|inventory| inventory.copies.len()),
        free_bytes: node.inventory().map(|inventory| inventory.free_bytes()),
        copies_to_move: copies_to_move(reading, name, node),
    }
}

fn copies_to_move(reading: &Reading, name: &NodeName, node: &Node) -> usize {
    if node.is_leaving() {
        return reading.volumes_on(name).count();
    }
    let is_there = |volume| reading.view_of(volume).is_some_and(|view| view.member_on(name).is_some());
    reading.site.moves.iter().filter(|wish| wish.from == *name && is_there(wish.volume)).count()
}

/// `remedy` says how a site gets nodes.
fn for_people(nodes: &[Listed<'_>], remedy: &str) -> String {
    let headings = ["NODE", "ADDRESS", "ZONE", "STATE", "ANSWERS", "COPIES", "FREE", "TO MOVE"];
    let mut rows = vec![headings.map(str::to_owned)];
    for node in nodes {
        let answers = match node {
            Listed { outdated: true, .. } => "too old",
            Listed { drive_fault: Some(_), .. } => "no drive",
            Listed { answers: true, .. } => "yes",
            Listed { answers: false, .. } => "no",
        };
        rows.push([
            node.node.to_string(),
            node.address.to_owned(),
            node.zone.map_or("-".to_owned(), Zone::to_string),
            if node.is_cordoned { "cordoned" } else { node.state }.to_owned(),
            answers.to_owned(),
            node.copies.map_or("?".to_owned(), |copies| copies.to_string()),
            size::rounded_or(node.free_bytes, "?"),
            node.copies_to_move.to_string(),
        ]);
    }
    let mut text = table::format(&rows);
    for Listed { node, drive_fault, drives, .. } in nodes {
        for drive in *drives {
            if let Some(fault) = &drive.fault {
                text += &format!("\n{node}: its drive {} {fault}\n", drive.name);
            }
        }
        if let Some(fault) = drive_fault {
            text += &format!("\n{node}: {fault}\n");
        }
    }
    if !nodes.iter().any(|node| node.state == "active") {
        text += &format!("\nNo node is active, so no lost copy is replaced. {remedy}\n");
    }
    text
}

const ENTER_NODES: &str = "Enter the nodes with `sealblk node add`.";
const LABEL_NODES: &str = "Label the nodes with node-restriction.kubernetes.io/sealblk-replica=true.";

#[cfg(test)]
pub mod tests {
    use super::*;
    use manager::site::Standing;

    /// All that `node list --json` can print, with a node in each state.
    pub fn json() -> serde_json::Value {
        let node = "a".parse().unwrap();
        let zone = "a".parse().unwrap();
        let listed = |state| Listed {
            node: &node,
            address: "a",
            zone: Some(&zone),
            state,
            is_cordoned: false,
            answers: true,
            outdated: false,
            drive_fault: Some("a"),
            drives: &[],
            copies: Some(1),
            free_bytes: Some(1),
            copies_to_move: 1,
        };
        let standings = [Standing::Open, Standing::Leaving, Standing::Gone, Standing::Unlisted];
        serde_json::to_value(standings.map(state_of).map(listed)).unwrap()
    }
}
