//! `sealblk volume set`: changes the limits of a disk while it is served.

use std::path::PathBuf;

use clap::Args;

use super::activity;
use crate::cli::io_limits::LimitArgs;
use crate::cli::{CliError, output, usage};
use admin::client;
use admin::messages::{AdminRequest, ChangeResult};
use block_io::throttle::IoLimits;
use store::{LockMode, Store};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct SetArgs {
    /// The volume: the socket of `sealblk serve`, the folder of the volume or of its copy on this node, or the claim as
    /// NAMESPACE/NAME
    #[arg(value_name = "SOCKET|DIR|CLAIM", value_parser = super::of_claim::place)]
    place: PathBuf,
    #[command(flatten)]
    limits: LimitArgs,
}

const EXAMPLES: &str = "  \
  sealblk volume set disk.sock --iops 1000 --iops-burst 3000
  sealblk volume set disk.sock --iops 0 --bandwidth 100M";

pub fn run(args: &SetArgs) -> Result<(), CliError> {
    let (place, change) = (&args.place, args.limits.change());
    if change == IoLimits::default() {
        return Err(CliError::Usage("give a limit to change, such as --iops 1000".to_owned()));
    }
    let failed = |source| CliError::Status { place: place.clone(), source };
    let refused = |reason: String| Err(CliError::Limits { place: place.clone(), reason });
    if place.is_dir() {
        Store::open(place, LockMode::Inspect)?;
    }
    match client::change(place, &AdminRequest::SetLimits(change)).map_err(failed)? {
        Some(ChangeResult::Done) => {}
        Some(ChangeResult::Failed { reason }) => return refused(reason),
        None if place.is_dir() => {
            return refused("no virtual machine uses it here: name the socket of `sealblk serve`".to_owned());
        }
        None => return Err(CliError::not_served_at(place)),
    }
    let Some(status) = client::volume_status(place).map_err(failed)? else { return Ok(()) };
    let limits = activity::limits(&status.device.limits).unwrap_or_else(|| "none".to_owned());
    output::print(&format!(
        "limits: {limits}. Change the options of `sealblk serve`, too: they count when it restarts\n"
    ))
}
