//! `sealblk volume rename`: gives a volume another name. For a disk of this host it is `sealblk disk rename`.

use std::path::PathBuf;

use clap::Args;

use crate::cli::disk_args::{DiskArg, VolumeArgs};
use crate::cli::{CliError, disk, output, usage};
use host_disks::wrapping::loose_folders;
use manager::Kind;
use manager::operations::rename::rename;
use model::DiskName;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct RenameArgs {
    #[command(flatten)]
    disk: DiskArg,
    /// New name of the disk. For a volume that is named by its directory: the new path of that directory
    new: PathBuf,
    #[command(flatten)]
    volume: VolumeArgs,
}

const EXAMPLES: &str = "  \
  sealblk volume rename vm-7 mail
  sealblk volume rename /srv/disks/golden /srv/disks/debian-13";

pub fn run(args: &RenameArgs) -> Result<(), CliError> {
    // The settings of the disk may already have their new name.
    if let Ok(old) = args.disk.disk.to_string().parse::<DiskName>()
        && let Ok(new) = args.new.to_string_lossy().parse()
        && disk::rename::is_unfinished(&old, &new)
    {
        return disk::rename::rename(&old, &new);
    }
    let volume = args.disk.resolve(&args.volume)?.without_pvc();
    if let Some(disk) = volume.disk() {
        return disk::rename::rename(&disk_name(&disk.name)?, &disk_name(&args.new.to_string_lossy())?);
    }
    rename(&volume, &args.new)?;
    // The socket of a replicated volume has no kind here, and no folder to follow.
    if let Ok(Kind::Folder(old)) = volume.kind()
        && let Err(error) = loose_folders::rename(&disk::host::this_host(), old, &args.new)
    {
        log::warn!("no rotation of the wrapping key finds the volume under its new name: {error}");
    }
    output::show(&format!("renamed {volume} to {}\n", args.new.display()))
}

fn disk_name(text: &str) -> Result<DiskName, CliError> {
    text.parse().map_err(|error| CliError::Usage(format!("{text}: {error}")))
}
