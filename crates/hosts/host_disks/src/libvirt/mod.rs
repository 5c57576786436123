//! The VMs that libvirt runs on this host, and their disks.
//!
//! The hook never asks libvirt, which would wait for the hook. libvirt's files have all that is needed.
//!
//! | module | contents |
//! | --- | --- |
//! | `domain` | the definition of a VM |
//! | [`hook`] | what happens before a VM starts, and after it has gone |
//! | `start` | gives a VM its disks |
//! | [`autostart`] | starts a VM later, whose disks cannot be had when its host boots |
//! | [`definitions`] | the definitions that go with backups |
//! | [`virsh`] | gives libvirt orders |
//! | `notes` | what one call of the hook leaves for the next |
//! | `rivals` | the check that no VM on another host has a disk |

pub mod autostart;
pub mod definitions;
mod domain;
pub mod hook;
pub(crate) mod notes;
mod rivals;
mod start;
pub mod virsh;

use std::io;
use std::path::PathBuf;

use crate::namesakes::Namesake;
use crate::sockets::Account;
use crate::users::InUse;
use model::NodeName;

pub use domain::{DiskUsage, Domain, DomainDisk, DomainError};
pub use rivals::find_rival;

/// Why a VM cannot get a disk.
#[derive(Debug, thiserror::Error)]
pub enum VmRefusal {
    #[error(transparent)]
    InUse(InUse),
    #[error("virtual machine {name} uses it on node {node}: shut that down first, or migrate it")]
    MachineElsewhere { name: String, node: NodeName },
    #[error("a virtual machine on node {node} is just starting with it")]
    StartsElsewhere { node: NodeName },
    #[error("its service is not ready yet: see `sealblk status`")]
    NotReady,
    #[error(
        "{0}, and the VM may mean that one. If the VM has moved, undefine it here. Otherwise run `sealblk disk rename` for one of the disks, and change the socket in its VM's definition"
    )]
    Ambiguous(Namesake),
    #[error(
        "{0}. If this VM is to have the disk, take the disk out of the other VM. Otherwise correct the socket in its definition, or undefine it here if it has moved"
    )]
    Outdated(Namesake),
    #[error("it is in use on node {node}")]
    InUseElsewhere { node: NodeName },
    #[error("none of its copies in sync answers: see `sealblk status`")]
    NoCopyAnswers,
    #[error("it has that disk already, as {target}")]
    Twice { target: String },
    #[error("neither this host nor its site has such a disk. A disk without copies stays on its own host")]
    Unknown,
    #[error("no process answers there: see `sealblk status`")]
    NotServed,
    #[error("its service is stopped, and could take the disk from a running VM: remove `take-over` from its settings")]
    TakesOver,
    #[error(
        "QEMU's user {account} cannot open it: {source}: name one of that user's groups as `socket-group` in the disk's \
         settings, and restart the disk's service"
    )]
    Closed { account: Account, source: io::Error },
    #[error("the settings of that disk name the socket {}", .socket.display())]
    OtherSocket { socket: PathBuf },
}

impl From<Namesake> for VmRefusal {
    fn from(namesake: Namesake) -> VmRefusal {
        match namesake {
            Namesake::OfOtherVm(_) => VmRefusal::Outdated(namesake),
            _ => VmRefusal::Ambiguous(namesake),
        }
    }
}
