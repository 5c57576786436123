//! `sealblk volume info`: the size, the encryption and the disk usage of a volume, read from its folder.

use clap::Args;
use serde::Serialize;

use super::activity;
use crate::cli::disk_args::{self, DiskArg};
use crate::cli::{CliError, output, size, usage};
use block_io::statistics::OriginStatus;
use disk_format::{Cipher, LockMode, Store};
use manager::{Handle, local_drives};
use model::DriveName;
use replication_io::copy::recorded_view;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct InfoArgs {
    #[command(flatten)]
    disk: DiskArg,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

const EXAMPLES: &str = "  \
  sealblk volume info vm-1
  sealblk volume info vm-1 --json";

/// Runs `volume info`.
pub fn run(args: &InfoArgs) -> Result<(), CliError> {
    let dir = Handle::resolve(&args.disk.disk, disk_args::options())?.folder()?;
    let info = Info::of(&Store::open(&dir, LockMode::Inspect)?)?;
    let text = if args.json { output::json(&info) } else { info.for_people() };
    output::print(&text)
}

/// What `volume info --json` prints.
#[derive(Serialize)]
pub(super) struct Info {
    pub id: String,
    pub size_bytes: u64,
    sector_size_bytes: u32,
    cipher: &'static str,
    key_check_present: bool,
    pub allocated_bytes: u64,
    /// The drive that has the folder, unless that is the root.
    #[serde(skip_serializing_if = "Option::is_none")]
    drive: Option<DriveName>,
    /// The origin of a clone that is not filled yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<OriginStatus>,
}

impl Info {
    pub fn of(store: &Store) -> Result<Info, CliError> {
        let superblock = store.superblock();
        // The superblock of a copy keeps the size with which the volume began.
        let size_bytes = match recorded_view(store.dir(), superblock.id) {
            Ok(Some(view)) => view.size_bytes,
            _ => superblock.size_bytes,
        };
        Ok(Info {
            id: superblock.id.to_string(),
            size_bytes,
            sector_size_bytes: superblock.sector_size.bytes(),
            cipher: superblock.cipher.name(),
            key_check_present: superblock.key_check.is_some(),
            allocated_bytes: store.allocated_bytes()?,
            drive: local_drives::drive_under(store.dir()),
            origin: store.layers()?.origin().map(activity::stored_origin),
        })
    }

    pub fn is_encrypted(&self) -> bool {
        self.cipher != Cipher::None.name()
    }

    fn for_people(&self) -> String {
        let cipher = if self.is_encrypted() { self.cipher } else { "none" };
        let drive = self.drive.as_ref().map(|drive| format!("drive         {drive}\n")).unwrap_or_default();
        format!(
            "id            {}\n\
             size          {}\n\
             used on disk  {}\n\
             encryption    {cipher}\n\
             sector size   {} bytes\n{drive}",
            self.id,
            size::exact(self.size_bytes),
            size::exact(self.allocated_bytes),
            self.sector_size_bytes,
        ) + &output::printable(&activity::origin(self.origin.as_ref()))
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// What `volume info --json` prints for volumes of each kind.
    pub fn json() -> Vec<serde_json::Value> {
        [Cipher::Aes256Xts, Cipher::None].map(|cipher| serde_json::to_value(example(cipher)).unwrap()).into()
    }

    pub(in crate::cli::volume) fn example(cipher: Cipher) -> Info {
        Info {
            id: "a".to_owned(),
            size_bytes: 1,
            sector_size_bytes: 512,
            cipher: cipher.name(),
            key_check_present: true,
            allocated_bytes: 1,
            drive: "a/a".parse().ok(),
            origin: Some(activity::tests::example_origin()),
        }
    }
}
