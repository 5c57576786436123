//! `sealblk volume`: creates, inspects, fills and reads volumes, and manages their copies.

pub(super) mod activity;
pub(super) mod at_snapshot;
pub(super) mod claimed;
pub(super) mod clone;
pub(super) mod create;
pub(super) mod delete;
mod device_content;
mod fill;
mod gc;
mod holder;
pub(super) mod image;
pub(super) mod list;
mod members;
pub(super) mod named;
mod of_claim;
mod recover;
mod replicate;
mod resize;
mod revert;
pub(super) mod scrub;
mod set;
pub(super) mod snapshots;
pub(super) mod spec_key;
pub(super) mod status;
pub(super) mod sync_progress;
mod turn;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use serde::Serialize;

use super::{CliError, by_name, output, size, usage};
use block_io::statistics::OriginStatus;
use create::CreateArgs;
use delete::DeleteArgs;
use disk_format::{Cipher, LockMode, Store};
use image::{ExportArgs, ImportArgs};
use list::ListArgs;
use members::{AddMemberArgs, MoveArgs, RemoveMemberArgs};
use recover::RecoverArgs;
use replicate::ReplicateArgs;
use replication_io::copy::recorded_view;
use resize::ResizeArgs;
use scrub::ScrubArgs;
use set::SetArgs;
use status::StatusArgs;

#[derive(Subcommand)]
pub enum VolumeCommand {
    /// Create a volume
    Create(Box<CreateArgs>),
    /// Show the size, encryption and disk usage of a volume, also while it is served
    Info(InfoArgs),
    /// List the volumes of this host, with their virtual machines
    List(ListArgs),
    /// Show what a disk is doing, where its time goes, and which of its copies are in sync
    Status(StatusArgs),
    /// Change the limits of a disk while it is served, or the name or failure mode of a replicated one
    Set(Box<SetArgs>),
    /// Give a volume in one folder copies on other nodes
    Replicate(Box<ReplicateArgs>),
    /// Add a copy on another node, while the volume is served
    AddMember(AddMemberArgs),
    /// Remove the copy of a node, even if that node is lost for good
    RemoveMember(RemoveMemberArgs),
    /// Move a copy to another node. The old one stays until the new one is in sync
    Move(MoveArgs),
    /// Compare the copies of a volume while it is served, and repair those that differ
    Scrub(ScrubArgs),
    /// Compare the copies of a volume: the earlier name of `scrub`
    #[command(hide = true)]
    Verify(ScrubArgs),
    /// Restore a lost or outdated list of copies from the copies themselves
    #[command(after_help = usage::examples(recover::RESTORE_EXAMPLES))]
    RestoreView(Box<RecoverArgs>),
    /// Continue from an outdated copy, when every copy in sync is lost for good
    #[command(after_help = usage::examples(recover::SALVAGE_EXAMPLES))]
    Salvage(Box<RecoverArgs>),
    /// Replace the content of a volume with a disk image
    Import(Box<ImportArgs>),
    /// Write the decrypted content of a volume, or of a snapshot, to a disk image
    Export(Box<ExportArgs>),
    /// Keep the present state of a volume, also while its virtual machine runs
    Snapshot(Box<snapshots::TakeArgs>),
    /// List the snapshots of a volume
    Snapshots(Box<snapshots::ListArgs>),
    /// Delete a snapshot. Its space returns in the background
    DeleteSnapshot(Box<snapshots::DeleteArgs>),
    /// Make a volume equal to a snapshot again. Its present state becomes a snapshot first
    Revert(Box<revert::RevertArgs>),
    /// Make a new volume from a snapshot at once, with a key of its own
    Clone(Box<clone::CloneArgs>),
    /// Copy into a clone all that it still reads from its origin
    Fill(Box<fill::FillArgs>),
    /// Make a volume larger, also while its virtual machine runs
    Resize(Box<ResizeArgs>),
    /// Delete a volume with all its copies
    Delete(Box<DeleteArgs>),
    /// Free what deleted volumes and snapshots keep for no clone, and show what stays and why
    Gc(Box<gc::GcArgs>),
}

#[derive(Args)]
#[command(after_help = usage::examples(INFO_EXAMPLES))]
pub struct InfoArgs {
    /// Folder of the volume, or the name of its disk
    #[arg(value_parser = named::or_path(folder_or_name))]
    dir: PathBuf,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

const INFO_EXAMPLES: &str = "  \
  sealblk volume info disk
  sealblk volume info disk --json";

pub fn run(command: VolumeCommand) -> Result<(), CliError> {
    match command {
        VolumeCommand::Create(args) => create::run(&args),
        VolumeCommand::Info(args) => info(&args),
        VolumeCommand::List(args) => list::run(&args),
        VolumeCommand::Status(args) => status::run(&args),
        VolumeCommand::Set(args) => set::run(&args),
        VolumeCommand::Replicate(args) => replicate::run(&args),
        VolumeCommand::AddMember(args) => members::add(&args),
        VolumeCommand::RemoveMember(args) => members::remove(&args),
        VolumeCommand::Move(args) => members::relocate(&args),
        VolumeCommand::Scrub(args) => scrub::run(&args),
        VolumeCommand::Verify(args) => scrub::verify(&args),
        VolumeCommand::RestoreView(args) => recover::restore(&args),
        VolumeCommand::Salvage(args) => recover::salvage(&args),
        VolumeCommand::Import(args) => image::import(&args),
        VolumeCommand::Export(args) => image::export(&args),
        VolumeCommand::Snapshot(args) => snapshots::take(&args),
        VolumeCommand::Snapshots(args) => snapshots::list(&args),
        VolumeCommand::DeleteSnapshot(args) => snapshots::delete(&args),
        VolumeCommand::Revert(args) => revert::run(&args),
        VolumeCommand::Clone(args) => clone::run(&args),
        VolumeCommand::Fill(args) => fill::run(&args),
        VolumeCommand::Resize(args) => resize::run(&args),
        VolumeCommand::Delete(args) => delete::run(&args),
        VolumeCommand::Gc(args) => gc::run(&args),
    }
}

fn folder_or_name(text: &str) -> Result<PathBuf, String> {
    if text.is_empty() { Err("the path is empty".to_owned()) } else { by_name::folder(text) }
}

fn info(args: &InfoArgs) -> Result<(), CliError> {
    let info = Info::of(&Store::open(&args.dir, LockMode::Inspect)?)?;
    let text = if args.json {
        serde_json::to_string_pretty(&info).expect("a record of strings and numbers") + "\n"
    } else {
        info.for_people()
    };
    output::print(&text)
}

/// What `volume info --json` prints.
#[derive(Serialize)]
struct Info {
    id: String,
    size_bytes: u64,
    sector_size_bytes: u32,
    cipher: &'static str,
    key_check_present: bool,
    allocated_bytes: u64,
    /// Of a clone that is not filled yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    origin: Option<OriginStatus>,
}

impl Info {
    fn of(store: &Store) -> Result<Info, CliError> {
        let superblock = store.superblock();
        // The superblock of a copy has the size with which the volume began.
        let view = recorded_view(store.dir(), superblock.id).ok().flatten();
        Ok(Info {
            id: superblock.id.to_string(),
            size_bytes: view.map_or(superblock.size_bytes, |view| view.size_bytes),
            sector_size_bytes: superblock.sector_size.bytes(),
            cipher: superblock.cipher.name(),
            key_check_present: superblock.key_check.is_some(),
            allocated_bytes: store.allocated_bytes()?,
            origin: store.layers()?.origin().map(activity::stored_origin),
        })
    }

    fn is_encrypted(&self) -> bool {
        self.cipher != Cipher::None.name()
    }

    fn for_people(&self) -> String {
        let cipher = if self.is_encrypted() { self.cipher } else { "none" };
        format!(
            "id            {}\n\
             size          {}\n\
             used on disk  {}\n\
             encryption    {cipher}\n\
             sector size   {} bytes\n",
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
    pub fn info() -> Vec<serde_json::Value> {
        [Cipher::Aes256Xts, Cipher::None].map(|cipher| serde_json::to_value(example(cipher)).unwrap()).into()
    }

    pub(super) fn example(cipher: Cipher) -> Info {
        Info {
            id: "a".to_owned(),
            size_bytes: 1,
            sector_size_bytes: 512,
            cipher: cipher.name(),
            key_check_present: true,
            allocated_bytes: 1,
            origin: Some(activity::tests::example_origin()),
        }
    }
}
