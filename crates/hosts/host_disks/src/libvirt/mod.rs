//! The VMs that libvirt runs on this host, and their disks.
//!
//! Nothing here asks libvirt, which must not be called from its own hook. libvirt's files have all that is needed.
//!
//! | module | contents |
//! | --- | --- |
//! | `domain` | the definition of a VM |
//! | [`hook`] | what happens before a VM starts, and after it has gone |
//! | `rivals` | the check that no VM on another host has a disk |

mod domain;
pub mod hook;
mod rivals;

use std::io;
use std::path::PathBuf;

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
