//! `sealblk volume resize`: makes a volume larger, also while its virtual machine runs.

use clap::Args;

use crate::cli::disk::map;
use crate::cli::disk_args::{DiskArg, VolumeArgs};
use crate::cli::{CliError, output, size, usage};
use manager::operations::resize::resize;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct ResizeArgs {
    #[command(flatten)]
    disk: DiskArg,
    /// New size, such as 20G. A volume never becomes smaller
    #[arg(value_parser = size::parse)]
    size: u64,
    #[command(flatten)]
    volume: VolumeArgs,
}

const EXAMPLES: &str = "  \
  sealblk volume resize disk 20G
  sealblk volume resize /run/sealblk/vm-1 20G";

pub fn run(args: &ResizeArgs) -> Result<(), CliError> {
    let volume = args.disk.resolve(&args.volume)?;
    resize(&volume, args.size)?;
    map::await_size(&volume, args.size)?;
    output::print(&format!("{volume} has {} now\n", size::exact(args.size)))
}
