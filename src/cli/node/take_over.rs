//! `sealblk node take-over`: defines and starts the VMs of a dead host on this one.

use clap::Args;

use crate::cli::confirm::confirm;
use crate::cli::disk::host::this_host;
use crate::cli::{CliError, output, table, usage};
use model::NodeName;
use replication_io::each;
use site_setup::take_over::{self, OwnDefinition, TakenVm};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct TakeOverArgs {
    /// Name of the dead host's node
    #[arg(value_name = "NODE")]
    node: NodeName,
    /// Names of the VMs [default: all]
    #[arg(value_name = "VM")]
    vms: Vec<String>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

const EXAMPLES: &str = "  \
  sealblk node take-over node-a
  sealblk node take-over node-a mail web --yes";

pub fn run(args: &TakeOverArgs) -> Result<(), CliError> {
    let host = this_host();
    let plan = take_over::plan(&host, &args.node, &args.vms)?;
    let mut rows: Vec<_> = plan.vms.iter().map(|taken| [taken.vm.definition.name.clone(), describe(taken)]).collect();
    rows.extend(
        plan.moved.iter().map(|vm| [vm.name.clone(), format!("will be left out, as it has last run on {}", vm.home)]),
    );
    output::show(&table::format(&rows))?;
    confirm(args.yes, &format!("If {} is only cut off, its VMs lose their disks. Go on?", args.node))?;
    let mut done = Vec::new();
    // Each start may have to wait for the lease of the dead host.
    for batch in plan.vms.chunks(STARTED_AT_ONCE) {
        for (taken, outcome) in batch.iter().zip(each(batch.iter().collect(), |taken: &TakenVm| taken.carry_out(&host)))
        {
            match outcome {
                Ok(()) => done.push(taken),
                Err(error) => log::warn!("{}: {error}", taken.vm.definition.name),
            }
        }
    }
    plan.note_taken(&host, &done)?;
    if done.len() < plan.vms.len() {
        return Err(CliError::NotAllTakenOver { failed: plan.vms.len() - done.len(), vms: plan.vms.len() });
    }
    output::print(&format!("this host has taken over from {}\n", args.node))
}

fn describe(taken: &TakenVm) -> String {
    let fate = match (&taken.own_definition, taken.starts()) {
        (OwnDefinition::Missing, true) => "will be defined and started",
        (OwnDefinition::Missing, false) => "will be defined, and stays off",
        (OwnDefinition::OfTwin, _) => "will be left out, as another QEMU of it has not ended here",
        (OwnDefinition::Stays, true) => "will be started, with the definition that this host has",
        (OwnDefinition::Stays, false) => "is defined here already, and stays off",
        (OwnDefinition::Outdated(_), true) => "will be defined anew, as it has other disks by now, and started",
        (OwnDefinition::Outdated(_), false) => "will be defined anew, as it has other disks by now, and stays off",
    };
    let state =
        if taken.saved_earlier.is_some() { "; its saved state here is outdated, and will be set aside" } else { "" };
    format!("{fate}{state}")
}

const STARTED_AT_ONCE: usize = 4;
