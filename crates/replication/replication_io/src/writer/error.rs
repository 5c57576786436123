//! Reasons for which a volume cannot be attached.

use std::io;
use std::path::PathBuf;

use uuid::Uuid;

use crate::copy::CopyError;
use disk_format::StoreError;
use model::NodeName;
use replication::writer::StopReason;
use view_store::ViewStoreError;

/// The reason why a replicated volume could not be attached.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    /// The volume's view cannot be read.
    #[error(transparent)]
    View(#[from] ViewStoreError),
    /// The view belongs to another volume.
    #[error(
        "the list of copies is of volume {found}, and the copy here is of volume {expected}: check --view and the directory"
    )]
    OtherVolume {
        /// The volume to attach.
        expected: Uuid,
        /// The volume of the view.
        found: Uuid,
    },
    /// A copy was given that the view does not name.
    #[error(
        "node {node} is not a member of the volume, so its copy in {} is not used: check --node, and whether the node was removed. `sealblk disk add-member` adds it again, and overwrites what only this copy has",
        .dir.display()
    )]
    NotAMember {
        /// This node.
        node: NodeName,
        /// The copy's folder.
        dir: PathBuf,
    },
    /// The copy on this node cannot be used.
    #[error(transparent)]
    Copy(#[from] CopyError),
    /// The copy on this node cannot grow with the volume.
    #[error(transparent)]
    Lengthen(CopyError),
    /// Another process of this node has the copy open, and keeps it.
    #[error("cannot use the copy in {}, which another process of this node has open: {source}", .dir.display())]
    Release {
        /// The copy's folder.
        dir: PathBuf,
        /// Its reason.
        source: io::Error,
    },
    /// The copies do not answer in time.
    #[error(
        "the volume cannot be served yet: {}",
        if .nodes.is_empty() { "its list of copies cannot be changed".to_owned() }
        else { format!("the copies in sync on {nodes} cannot be reached") }
    )]
    Waiting {
        /// The nodes of those copies. Empty if it is the store of views that does not answer.
        nodes: String,
    },
    /// A process that is to take over from another one does not reach all copies in sync.
    #[error("cannot reach the copies in sync on {nodes}: check the certificates that this process uses, or try again")]
    Unreachable {
        /// Their nodes.
        nodes: String,
    },
    /// The volume is for one node at a time, and another one has it.
    #[error("it is ReadWriteOnce, and node {node} has it: end its pods there, or use ReadWriteMany")]
    Held {
        /// The other node.
        node: NodeName,
    },
    /// The volume is for one node at a time, and has moved from this node to another.
    #[error("the volume is ReadWriteOnce, and has gone to node {node} while this one was away: delete this pod")]
    Fenced {
        /// The other node.
        node: NodeName,
    },
    /// The admin socket cannot be opened.
    #[error("cannot listen at {} for `sealblk volume` commands: {source}: choose another socket", .path.display())]
    Report {
        /// Its path.
        path: PathBuf,
        /// The reason.
        source: io::Error,
    },
    /// This process cannot become the writer now.
    #[error(transparent)]
    Stopped(StopReason),
    /// The process has too few descriptors, threads or memory.
    #[error(
        "cannot start the threads and sockets of a replicated volume: {0}: check the limits of this process, and the file system of its copy"
    )]
    System(#[from] io::Error),
}

impl AttachError {
    /// Returns true if the copy on this node or its drive is at fault, so that the other copies can serve the volume.
    pub fn is_fault_of_copy(&self) -> bool {
        match self {
            Self::Copy(CopyError::Store(error)) => error.is_fault_of_copy(),
            Self::Copy(_) | Self::Lengthen(CopyError::Store(StoreError::DataTooShort { .. })) => true,
            _ => false,
        }
    }

    /// Returns true if another process of this node has the copy open. That process may be about to end.
    pub fn is_in_use(&self) -> bool {
        matches!(self, Self::Copy(CopyError::Store(StoreError::InUse { .. })) | Self::Release { .. })
    }
}
