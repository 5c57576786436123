//! `sealblk volume`: creates, inspects, fills and reads volumes, and manages their copies.

pub(super) mod activity;
pub(super) mod aliases;
pub(super) mod clone;
mod comparison;
mod copy_count;
mod copy_watch;
pub(super) mod create;
pub(super) mod delete;
mod device_change;
mod device_content;
mod fill;
pub(super) mod gc;
pub(super) mod image;
pub(super) mod info;
pub mod integrity;
pub(super) mod list;
pub(super) mod list_all;
mod machines;
mod members;
mod mount;
pub(super) mod operation_progress;
mod overwrite;
pub(super) mod recover;
mod relocate;
mod rename;
mod replicate;
mod resize;
mod revert;
pub(super) mod scrub;
pub(super) mod set;
pub(super) mod snapshots;
pub(super) mod status;
pub(super) mod sync_progress;

use clap::Subcommand;

use super::{CliError, usage};
use create::CreateArgs;
use delete::DeleteArgs;
use image::{ExportArgs, ImportArgs};
use info::InfoArgs;
use list::ListArgs;
use members::{AddMemberArgs, RemoveMemberArgs};
use recover::RecoverArgs;
use relocate::MoveArgs;
use replicate::ReplicateArgs;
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
    /// List the volumes of this host, or of all hosts, with their VMs
    List(Box<ListArgs>),
    /// Show what a disk is doing, where its time goes, and which of its copies are in sync
    Status(StatusArgs),
    /// Change the limits, checksums or device of a disk, or the copies, name or failure mode of a replicated disk
    Set(Box<SetArgs>),
    /// Give a volume in one directory copies on other nodes
    Replicate(Box<ReplicateArgs>),
    /// Add a copy on another node
    AddMember(AddMemberArgs),
    /// Remove the copy of a node, even if that node is lost for good
    RemoveMember(RemoveMemberArgs),
    /// Move a copy to another node. The old copy stays until the new copy is in sync
    Move(MoveArgs),
    /// Read all of a disk to find damage, and compare its copies. With --repair, repair those that are wrong
    Scrub(ScrubArgs),
    /// Find damage: the earlier name of `scrub`
    #[command(hide = true)]
    Verify(ScrubArgs),
    /// Look at all copies and backups of a volume that cannot start, and propose the best way to bring it back
    Recover(Box<recover::guided::GuidedArgs>),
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
    /// Take a snapshot of a volume, also while its VM runs
    Snapshot(Box<snapshots::TakeArgs>),
    /// List the snapshots of a volume
    Snapshots(Box<snapshots::ListArgs>),
    /// Show the files in a snapshot, read-only, until the directory is unmounted
    Mount(Box<mount::MountArgs>),
    /// Delete a snapshot. The space is freed in the background
    DeleteSnapshot(Box<snapshots::DeleteArgs>),
    /// Revert a volume to a snapshot. The present state is first saved as another snapshot
    Revert(Box<revert::RevertArgs>),
    /// Make a new volume from a snapshot at once, with a key of its own
    Clone(Box<clone::CloneArgs>),
    /// Copy the remaining data from a clone's origin, so that the clone no longer needs the origin
    Fill(Box<fill::FillArgs>),
    /// Make a volume larger, also while its VM runs
    Resize(Box<ResizeArgs>),
    /// Give a volume another name. Its clones and its parent go on working
    Rename(Box<rename::RenameArgs>),
    /// Delete a volume with all its copies
    Delete(Box<DeleteArgs>),
    /// Free the space of deleted volumes and snapshots that no clone needs, and show what stays and why
    Gc(Box<gc::GcArgs>),
}

/// Runs a subcommand of `sealblk volume`.
impl VolumeCommand {
    /// Whether the command reads targets of backups that the user has not named.
    pub fn reaches_targets(&self) -> bool {
        matches!(self, VolumeCommand::Recover(_))
    }
}

pub fn run(command: VolumeCommand) -> Result<(), CliError> {
    match command {
        VolumeCommand::Create(args) => create::run(&args),
        VolumeCommand::Info(args) => info::run(&args),
        VolumeCommand::List(args) => list::run(&args),
        VolumeCommand::Status(args) => status::run(&args),
        VolumeCommand::Set(args) => set::run(&args),
        VolumeCommand::Replicate(args) => replicate::run(&args),
        VolumeCommand::AddMember(args) => members::add(&args),
        VolumeCommand::RemoveMember(args) => members::remove(&args),
        VolumeCommand::Move(args) => relocate::run(&args),
        VolumeCommand::Scrub(args) => scrub::run(&args),
        VolumeCommand::Verify(args) => scrub::verify(&args),
        VolumeCommand::Recover(args) => recover::guided::run(&args),
        VolumeCommand::RestoreView(args) => recover::restore(&args),
        VolumeCommand::Salvage(args) => recover::salvage(&args),
        VolumeCommand::Import(args) => image::import(&args),
        VolumeCommand::Export(args) => image::export(&args),
        VolumeCommand::Snapshot(args) => snapshots::take(&args),
        VolumeCommand::Snapshots(args) => snapshots::list(&args),
        VolumeCommand::Mount(args) => mount::run(&args),
        VolumeCommand::DeleteSnapshot(args) => snapshots::delete(&args),
        VolumeCommand::Revert(args) => revert::run(&args),
        VolumeCommand::Clone(args) => clone::run(&args),
        VolumeCommand::Fill(args) => fill::run(&args),
        VolumeCommand::Resize(args) => resize::run(&args),
        VolumeCommand::Rename(args) => rename::run(&args),
        VolumeCommand::Delete(args) => delete::run(&args),
        VolumeCommand::Gc(args) => gc::run(&args),
    }
}
