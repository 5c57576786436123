//! `sealblk volume resize`: makes a volume larger. The process that serves it does that while its virtual machine runs.

use std::io;
use std::path::Path;

use clap::Args;

use super::claimed::ClaimArgs;
use super::named::{Named, VolumePlace, or_path, served_or_named};
use crate::cli::{CliError, KeyArgs, output, size, usage};
use admin::client;
use admin::messages::ChangeResult;
use disk_format::{self, LockMode, Store};
use ownership::service::Ownership;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct ResizeArgs {
    /// Name of the disk, the folder of its volume, or the socket of its virtual machine. While a volume with copies is not served: the folder of a
    /// copy, its id, or kubernetes:NAMESPACE/NAME
    #[arg(value_name = "VOLUME", value_parser = or_path(served_or_named))]
    volume: Named,
    /// New size, such as 20G. A volume never becomes smaller
    #[arg(value_parser = size::parse)]
    size: u64,
    #[command(flatten)]
    key: KeyArgs,
    #[command(flatten)]
    copies: ClaimArgs,
}

const EXAMPLES: &str = "  \
  sealblk volume resize disk 20G
  sealblk volume resize /run/sealblk/vm-1 20G";

pub fn run(args: &ResizeArgs) -> Result<(), CliError> {
    let place = args.volume.to_string();
    if let Named::Folder(path) | Named::Served(path) = &args.volume
        && is_resized_by_server(path, args.size)?
    {
        return done(&place, args.size);
    }
    match args.copies.place(&args.volume, &args.key)? {
        VolumePlace::Folder(dir) => {
            if !dir.is_dir() {
                return Err(CliError::not_served_at(&dir));
            }
            let store = Store::open(&dir, LockMode::Exclusive)?;
            if disk_format::read_view_record(&dir)?.is_some() {
                return Err(CliError::OneCopy { dir });
            }
            store.grow(args.size)?;
        }
        VolumePlace::Copies { view, id, dir } => {
            let copies = args.copies.open(view, id, dir, &args.key)?.copies;
            let resized = copies.resize(args.size);
            let closed = copies.close();
            resized.map_err(|source| CliError::Resize { place: place.clone(), source })?;
            closed.map_err(|source| CliError::NotResized { place: place.clone(), reason: source.to_string() })?;
        }
    }
    done(&place, args.size)
}

/// Has the process that serves the volume at `path` make it larger. False if there is none.
fn is_resized_by_server(path: &Path, size_bytes: u64) -> Result<bool, CliError> {
    let failed = |reason: String| CliError::NotResized { place: path.display().to_string(), reason };
    match client::resize(path, size_bytes) {
        Ok(Some(ChangeResult::Done)) => Ok(true),
        Ok(Some(ChangeResult::Failed { reason })) => Err(failed(reason)),
        Ok(None) => Ok(false),
        // There is no such folder, which gets a better error later.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(failed(error.to_string())),
    }
}

fn done(place: &str, size_bytes: u64) -> Result<(), CliError> {
    output::print(&format!("{place} has {} now\n", size::exact(size_bytes)))
}
