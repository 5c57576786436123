//! `sealblk volume resize`: makes a volume larger, also while its virtual machine runs.

use clap::Args;

use super::integrity;
use crate::cli::disk_args::{DiskArg, VolumeArgs};
use crate::cli::{CliError, output, size, usage};
use block_io::sums::LENGTH_BYTES_MAX;
use manager::orders::{Order, Terms, give};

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
  sealblk volume resize vm-1 20G
  sealblk volume resize /run/sealblk/vm-1 20G";

pub fn run(args: &ResizeArgs) -> Result<(), CliError> {
    let volume = args.volume.resolve_in_site(&args.disk.disk)?;
    let loses_checksums =
        args.size > LENGTH_BYTES_MAX && integrity::of_disk(&volume).is_some_and(|integrity| integrity.sums);
    give::<()>(&volume, &Order::Resize { size_bytes: args.size }, Terms::default())?;
    if loses_checksums {
        log::warn!("{volume} has no checksums any more, because {}", integrity::size_limit());
    }
    output::show(&format!("{volume} has {} now\n", size::exact(args.size)))
}
