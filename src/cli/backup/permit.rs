//! `sealblk backup permit`: makes the file with which a node signs backups without the disk's key.

use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Args;

use crate::cli::disk_args::{DiskArg, VolumeArgs};
use crate::cli::{CliError, output, usage};
use backup::BackupPermit;
use manager::operations::backup::issue_permit;
use process::durable::{self, Access, FolderSync};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct PermitArgs {
    #[command(flatten)]
    disk: DiskArg,
    /// File to create. The permit opens no data, but a restore trusts every backup that it has signed
    #[arg(long, value_name = "FILE")]
    output: PathBuf,
    #[command(flatten)]
    volume: VolumeArgs,
}

const EXAMPLES: &str = "  \
  sealblk backup permit vm-1 --output vm-1.permit
  sealblk backup permit disk --key file:key.yaml --output disk.permit

Then, on a node with a copy of the disk:
  sealblk backup create vm-1@monday /mnt/backups --permit vm-1.permit";

pub fn run(args: &PermitArgs) -> Result<(), CliError> {
    let volume = args.volume.resolve_content(&args.disk.disk)?;
    let text = output::json(&issue_permit(&volume)?);
    let written =
        durable::create(&args.output, Access::PRIVATE, FolderSync::IfPossible, |file| file.write_all(text.as_bytes()));
    written.map_err(|source| CliError::Open { path: args.output.clone(), source })?;
    output::show(&format!("wrote a permit for the backups of {volume} to {}\n", args.output.display()))
}

/// Reads the file of a permit.
pub(super) fn read(file: &Path) -> Result<BackupPermit, CliError> {
    let text = std::fs::File::open(file).map_err(|source| CliError::Open { path: file.to_owned(), source })?;
    // The parser's error could repeat a part of a key that was named by mistake.
    serde_json::from_reader(std::io::Read::take(text, BYTES_MAX))
        .map_err(|_| CliError::Usage(format!("{} is not a file of `sealblk backup permit`", file.display())))
}

const BYTES_MAX: u64 = 4096;
