//! `sealblk node drain`: has all copies moved off a node, and waits for that.

use std::time::Duration;

use clap::Args;
use uuid::Uuid;

use super::progress::{Progress, Transfer, server_of};
use super::{known, record, refused, release_copies};
use crate::cli::site_args::{SiteAccess, SiteArgs, check_complete};
use crate::cli::{CliError, output, usage};
use manager::site::Standing;
use manager::site::hosts::{Reading, label};
use manager::words::counted;
use model::NodeName;
use process::wait;
use view_store::site::NodeState;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct DrainArgs {
    /// Name of the node
    name: NodeName,
    /// Return at once. The copies move in the background, and `sealblk node list` shows how many are left
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    site: SiteArgs,
}

const EXAMPLES: &str = "  \
  sealblk node drain node-b
  sealblk node drain node-b --no-wait";

/// Runs `node drain`.
pub fn run(args: &DrainArgs) -> Result<(), CliError> {
    let name = &args.name;
    let mut access = args.site.open()?;
    let mut reading = access.store.read()?;
    let node = known(&reading, name)?;
    // The copies of a removed node move anyway.
    if node.standing != Standing::Gone {
        access.store.put_node(name, &record(node, NodeState::Draining))?;
    }
    if args.no_wait {
        reading.survey(&access.tls.current(), &[]);
        release_copies(&access, &reading, name)?;
        let volumes = counted(reading.volumes_on(name).count(), "volume");
        return output::print(&format!("node {name} is draining, with {volumes} to move\n"));
    }
    let moved: Vec<Uuid> = reading.volumes_on(name).map(|view| view.volume).collect();
    let reading = await_empty(&mut access, name)?;
    let views = moved.iter().filter_map(|&id| reading.view_of(id));
    let with_loss: Vec<String> = views.filter(|view| !view.upkeep.lost.is_empty()).map(label).collect();
    let served = served_on(&reading, name);
    check_complete(reading)?;
    output::print(&format!("node {name} is drained: no volume needs a copy there\n"))?;
    if !served.is_empty() {
        output::show(&format!("It still serves {}: attach each on another host\n", served.join(", ")))?;
    }
    args.site.report_etcd()?;
    if with_loss.is_empty() {
        return Ok(());
    }
    let disks = with_loss.join(", ");
    Err(CliError::LostBlocks(format!("some blocks of {disks} are lost on all copies: see `sealblk disk status`")))
}

/// Waits until no view names the node as a member, and logs the progress. Returns the state of the site at the end.
fn await_empty(access: &mut SiteAccess, name: &NodeName) -> Result<Reading, CliError> {
    let mut progress = Progress::new();
    loop {
        let mut reading = access.store.read()?;
        if !known(&reading, name)?.is_leaving() {
            return Err(refused(name, "another command has ended its drain"));
        }
        reading.survey(&access.tls.current(), &[]);
        if reading.volumes_on(name).next().is_none() {
            return Ok(reading);
        }
        let awaiting = reading.site.volumes.iter().filter(|volume| volume.lacks_consent);
        let awaiting = awaiting.map(|volume| &*volume.view).filter(|view| view.is_in_sync(name));
        let staying = access.give_consent(&reading.site, awaiting.collect())?;
        if staying.len() == reading.volumes_on(name).count() && staying.iter().all(|view| view.wanted_copies() == 1) {
            let disks = staying.into_iter().map(label).collect::<Vec<_>>().join(", ");
            return Err(refused(
                name,
                format!("it has the only copy of {disks}: repeat this command on a host with the key"),
            ));
        }
        let transfers: Vec<_> = reading.volumes_on(name).map(|view| Transfer { view, from: name, to: None }).collect();
        progress.log(&reading, &transfers);
        wait::pause(INTERVAL);
    }
}

/// The names of the volumes that a `sealblk serve` on the node has claimed.
fn served_on(reading: &Reading, node: &NodeName) -> Vec<String> {
    let views = reading.site.volumes.iter().map(|volume| &*volume.view);
    views.filter(|view| server_of(reading, view) == Some(node)).map(label).collect()
}

const INTERVAL: Duration = Duration::from_millis(500);
