//! `sealblk disk`: a disk of this host as a whole, with its key, its volume, its settings and its service.
//!
//! The crate [`host_disks`] does the work. These modules have the arguments, the questions and the reports.
//!
//! | module | contents |
//! | --- | --- |
//! | `add`, `remove`, `attach`, `detach`, `rename`, `rekey`, `print` | the commands |
//! | `map` | the commands `map` and `unmap` |
//! | `restored` | the disk that `backup restore` makes |
//! | `install` | the option for the socket of a new disk |
//! | `host` | this host and its terminal, as the library needs them |

pub(super) mod add;
pub(super) mod attach;
mod detach;
pub(super) mod host;
pub(super) mod install;
pub(super) mod map;
mod print;
pub(super) mod rekey;
pub(super) mod relocate;
mod remove;
pub(super) mod rename;
pub(super) mod restored;

use clap::Subcommand;

use super::CliError;
use super::volume::aliases::VolumeAlias;

#[derive(Subcommand)]
pub enum DiskCommand {
    /// Create a disk with its key and its settings, and serve it from now on
    Add(Box<add::AddArgs>),
    /// Print what a hypervisor needs for a disk: libvirt's XML, or the arguments of virt-install, QEMU or Cloud Hypervisor
    Print(print::PrintArgs),
    /// Stop serving a disk, and delete its data, settings and key
    Remove(remove::RemoveArgs),
    /// Serve an existing replicated disk on this host from now on
    Attach(attach::AttachArgs),
    /// Take a replicated disk off this host, and keep its data
    Detach(detach::DetachArgs),
    /// Make a disk a block device of this host from now on, for a file system or a container
    Map(map::MapArgs),
    /// Remove the block device of a disk
    Unmap(map::UnmapArgs),
    /// Give a disk another name, with its directory, settings, key, socket and service
    Rename(rename::RenameArgs),
    /// Encrypt a disk with a new key (key rotation), also while its VM runs. The disk's snapshots are deleted
    Rekey(rekey::RekeyArgs),
    #[command(flatten)]
    Volume(Box<VolumeAlias>),
}

pub fn run(command: DiskCommand) -> Result<(), CliError> {
    match command {
        DiskCommand::Add(args) => add::run(&args),
        DiskCommand::Print(args) => print::run(&args),
        DiskCommand::Remove(args) => remove::run(&args),
        DiskCommand::Attach(args) => attach::run(&args),
        DiskCommand::Detach(args) => detach::run(&args),
        DiskCommand::Map(args) => map::map(&args),
        DiskCommand::Unmap(args) => map::unmap(&args),
        DiskCommand::Rename(args) => rename::run(&args),
        DiskCommand::Rekey(args) => rekey::run(&args),
        DiskCommand::Volume(alias) => super::volume::run(alias.0),
    }
}
