//! `sealblk volume fill`: copies into a clone all that it still reads from its origin.

use clap::Args;

use super::integrity;
use super::operation_progress::OperationProgress;
use crate::cli::confirm::confirm;
use crate::cli::disk_args::{DiskArg, VolumeArgs};
use crate::cli::{CliError, output, size, usage};
use manager::operations::fill::{Remedy, fill};
use manager::wrapped_keys;
use model::Origin;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct FillArgs {
    #[command(flatten)]
    disk: DiskArg,
    /// The origin is lost for good: copy what can still be read. The rest of the clone then reads as zeros
    #[arg(long)]
    without_origin: bool,
    /// Accept the image of a clone made by version 0.6, although an archive has rounded the image's modification time.
    /// The content must be unchanged
    #[arg(long, conflicts_with = "without_origin")]
    trust_image: bool,
    /// Do not ask for confirmation
    #[arg(long, requires = "without_origin")]
    yes: bool,
    #[command(flatten)]
    volume: VolumeArgs,
}

const EXAMPLES: &str = "  \
  sealblk volume fill vm-7
  sealblk volume fill disk --key file:key.yaml";

pub fn run(args: &FillArgs) -> Result<(), CliError> {
    let volume = args.volume.resolve_content(&args.disk.disk)?;
    let remedy = if args.without_origin {
        Remedy::GiveUpOrigin
    } else if args.trust_image {
        Remedy::TrustImage
    } else {
        Remedy::None
    };
    fill(&volume, remedy, |origin| confirm_loss(origin, args.yes), &mut OperationProgress::default())?;
    // The fill may have ended a deleted parent.
    wrapped_keys::remove_of_destroyed_or_warn(&volume);
    let lost_bytes = integrity::lost_bytes(&volume);
    let what = if lost_bytes == 0 && !args.without_origin { "has all its data" } else { "is filled" };
    output::show(&format!("{volume} {what}, and needs no origin\n"))?;
    integrity::fail_if_lost(&volume, lost_bytes)
}

fn confirm_loss(origin: &Origin, yes: bool) -> Result<(), CliError> {
    let from = size::exact(origin.filled_bytes);
    let to = size::exact(origin.size_bytes);
    output::show(&format!("from {from} to {to}, only {} has what the guest has not written\n", origin.source))?;
    confirm(yes, "If that cannot be read, it will be lost, also in the snapshots. Go on?")
}
