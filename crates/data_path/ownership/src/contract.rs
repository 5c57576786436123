//! The [`Ownership`] trait, which each kind of volume implements, with its arguments and errors.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::SystemTime;

use uuid::Uuid;

pub use model::GuestWrites;

use crate::changes::ChangeRequests;
use admin::snapshots::{SnapshotEdit, SnapshotFailure};
use disk_format::{GeometryError, StoreError};
use model::{Stamp, Ticket};
use replication_io::growth_check::GrowthObstacle;
use replication_io::writer::AttachError;
use volume::attachment::Attachment;

/// The way in which a process acquires a volume, and lets others have it. A folder uses a lock, and a replicated volume
/// its view.
pub trait Ownership: Send + Sync {
    /// Makes this process the one that uses the volume. May wait briefly for the present owner to come to rest.
    ///
    /// Claims nothing once `is_there` returns false, because the guest has left and may continue elsewhere. After an
    /// error nothing has changed, and the claim can be tried again.
    fn claim(&self, guest: Guest, is_there: &dyn Fn() -> bool) -> Result<Arc<Attachment>, ClaimError>;

    /// Makes everything durable, and lets others claim the volume. Call it when no ring runs and nothing is in flight.
    ///
    /// After an error, writes since the guest's last flush may be lost.
    fn rest(&self, attachment: Arc<Attachment>) -> io::Result<()>;

    /// Whether the volume remembers a ticket. A ticket of another volume is known only to the clone that has replaced
    /// that volume. False, too, if the record cannot be read now.
    fn knows(&self, _: Ticket) -> bool {
        false
    }

    /// The version of the content that the guest of a claim has just left [at rest](Self::rest). `None` if there is none.
    fn version_at_rest(&self, _claim: Uuid) -> Option<ContentVersion> {
        None
    }

    /// Whether the last [rest](Self::rest) has certainly made all writes durable. Copies show that only by a
    /// [`ContentVersion::LastWrite`].
    fn is_known_durable(&self) -> bool {
        false
    }

    /// Ends the claim that this process may keep while at rest, so that the next claim can tell a resuming guest
    /// whether others have written.
    ///
    /// After an error, acknowledged writes may be lost.
    fn end_claim(&self) -> io::Result<()> {
        Ok(())
    }

    /// Grows the volume while it is at rest: first all copies, and then [`volume::Volume::size_bytes`].
    ///
    /// After an error the volume has the old size or the new one, and the call can be repeated.
    fn resize(&self, size_bytes: u64) -> Result<(), ChangeError>;

    /// Takes or deletes a snapshot, while the volume is at rest.
    fn edit_snapshots(&self, _: &SnapshotEdit) -> Result<(), ChangeError> {
        Err(ClaimError::Failed("this process uses the volume".into()).into())
    }

    /// Claims a replicated volume as at the start of the process, if a command has taken it from this node and has ended,
    /// or if a snapshot has the present claim as its mark.
    fn claim_back(&self) -> Result<(), ClaimError> {
        Ok(())
    }

    /// Gives a volume in one folder sums, or takes them away. Copies follow their view instead.
    fn set_sums(&self, _has_sums: bool) -> Result<(), ChangeError> {
        Err(ChangeError::ReadOnly)
    }

    /// Updates [`volume::Volume::size_bytes`], because another process may have grown the volume while this one was on standby.
    ///
    /// Some VMMs ask for the size only once, before they start a ring.
    fn learn_size(&self) {}

    /// Describes the volume as it is now, whichever process has changed it last, and updates [`volume::Volume::size_bytes`].
    ///
    /// Claims nothing. Fails if the size cannot be determined.
    fn describe(&self) -> Result<Description, ClaimError> {
        Ok(Description::default())
    }

    /// The queue of requests to change the volume. `None` if it cannot be changed.
    fn changes(&self) -> Option<&ChangeRequests> {
        None
    }

    /// A descriptor that is readable while the claim is lost, because another process has taken the volume over. `None`
    /// if that cannot happen.
    fn lost(&self) -> Option<BorrowedFd<'_>> {
        None
    }

    /// Whether a claim that is [lost](Self::lost) may have gone only to orders and repairs. These change nothing that a
    /// guest sees, so the guest can claim the volume again and go on.
    fn may_be_only_lent(&self, _claim: Uuid) -> bool {
        false
    }

    /// Ends the service in order. The volume must be at rest. After an error, acknowledged writes may be lost.
    fn close(&self) -> io::Result<()>;
}

/// The time and the space that programs see when they `stat` the volume as a file. `None` stands for unknown.
#[derive(Clone, Copy, Debug, Default)]
pub struct Description {
    /// When the volume was last written, or a later time. A new volume has the time 1970, so that programs which skip
    /// newer files still write to it.
    pub modified: Option<SystemTime>,
    /// The space that a complete copy takes.
    pub allocated_bytes: Option<u64>,
}

/// What is known of the guest that a claim is made for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Guest {
    /// True if the guest resumes where it was, as after a pause, a migration, or a restart of this process. Such a
    /// guest would not notice that another one has changed the disk meanwhile.
    pub goes_on: bool,
    /// The [claim](Attachment::claim) under which the guest last used the disk through the same VMM. `None` if it has
    /// migrated here, because then the writes since are its own.
    pub last_claim: Option<Uuid>,
    /// How the guest has left its volume, if it was migrated or restored here and has brought a record of that.
    pub departure: Option<Departure>,
    /// Whether the guest's writes so far are durable.
    pub writes: GuestWrites,
    /// How many of the guest's queues are ready to start.
    pub queues: usize,
    /// True for a program on this host instead of a guest. A program never resumes under another claim.
    pub is_program: bool,
}

/// The volume that a guest has left, and its content at that moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Departure {
    pub volume: Uuid,
    /// `None` if it is not known.
    pub version: Option<ContentVersion>,
}

/// A value by which a volume can tell whether it was written since.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContentVersion {
    /// The claim of the guest, if neither of the others can be had.
    Claim(Uuid),
    /// For a volume in one folder: a claim whose end the folder has recorded. An older copy of the folder lacks that record.
    NotedClaim(Uuid),
    /// For a volume with copies: the latest stamp in its region table.
    LastWrite(u64),
}

impl ContentVersion {
    /// A version that no volume has.
    pub const VOID: ContentVersion = ContentVersion::Claim(Uuid::nil());
}

impl Departure {
    /// The ticket of the guest. `None` if the content is not known.
    pub fn ticket(self) -> Option<Ticket> {
        Some(match self.version? {
            ContentVersion::Claim(claim) => Ticket::of_claim(claim),
            ContentVersion::NotedClaim(claim) => Ticket::of_ended_claim(claim),
            ContentVersion::LastWrite(stamp) => Ticket::of_stamp(self.volume, Stamp(stamp)),
        })
    }
}

impl Guest {
    /// The claim from which the guest resumes, or `None` if it does not resume.
    pub fn last_served(&self) -> Option<Uuid> {
        if self.goes_on { self.last_claim } else { None }
    }
}

/// The reason why a volume cannot be claimed now.
#[derive(Debug, thiserror::Error)]
pub enum ClaimError {
    #[error("the virtual machine has disconnected")]
    Left,
    /// Another VMM has started rings on the volume.
    #[error("the volume is in use by {owner}: stop the virtual machine there first")]
    InUse {
        /// A node or a process.
        owner: String,
    },
    /// The guest resumes, and another guest has got the volume meanwhile, as after the loss of this node.
    #[error("the volume is in use by {owner}, which has taken over from the virtual machine here: stop the one here")]
    Superseded { owner: String },
    /// Programs on this host use the volume as a file.
    #[error("the volume is in use by {program}, which has its file disk.img open: end that program first")]
    Open { program: String },
    /// This process keeps deleted files open, which may have the only good data.
    #[error(
        "files of the volume were deleted or replaced while it was served, and stay open for their rescue until \
         `sealblk serve` starts again: see docs/failures/what-happens.md"
    )]
    Unlinked,
    /// The guest resumes, and another guest may have changed the disk meanwhile.
    #[error(
        "another virtual machine has changed the disk since this one used it last, or was using the disk when this one \
         arrived. This one could damage its file systems: restart it"
    )]
    Changed,
    /// The guest was saved or migrated, and the disk was written since.
    #[error(
        "the disk has changed since this virtual machine was saved, as by a revert or an import, and the machine would damage \
         its file systems: discard the saved state, and start the machine anew"
    )]
    ChangedSinceSaved,
    /// The guest resumes after a [loss of all caches](model::CacheLoss).
    #[error(
        "the last unflushed writes of this virtual machine may be lost, as in a power cut, because the disk's only drive has \
         failed, or its writer and all copies have restarted: restart the machine"
    )]
    LostWrites,
    /// The guest resumes, and has used another volume until now.
    #[error(
        "the virtual machine has been running on volume {used}, and would damage this one: serve that volume on this socket, or restart the machine"
    )]
    OtherVolume { used: Uuid },
    /// The writer does not answer. A loan does not take the volume from it, because it may only be slow.
    #[error(
        "node {node} serves the volume and does not answer, so its virtual machine may still run: check that node, and try again"
    )]
    Silent { node: String },
    /// The writer does not answer, and may be the only one that has its last writes.
    #[error(
        "node {node} was writing to the volume and does not answer, so its virtual machine may still run: check that node. If the \
         VM has ended, serve the volume once on any node, as a pod does, or remove the node, and try again"
    )]
    Unsettled { node: String },
    #[error("other commands have kept the volume busy for minutes: try again")]
    Busy,
    #[error(transparent)]
    Failed(Box<dyn std::error::Error + Send + Sync>),
}

impl ClaimError {
    /// Whether every later claim for the same guest fails, too, because the volume may have another content.
    pub fn is_final(&self) -> bool {
        match self {
            ClaimError::Changed | ClaimError::ChangedSinceSaved | ClaimError::LostWrites => true,
            ClaimError::Failed(error) => matches!(error.downcast_ref(), Some(AttachError::Fenced { .. })),
            _ => false,
        }
    }
}

/// The reason why a [`Change`](crate::changes::Change) was not made.
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    #[error("it is served read-only")]
    ReadOnly,
    #[error("its virtual machine is moving to another host: try again later")]
    Migrating,
    #[error(transparent)]
    Geometry(#[from] GeometryError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Growth(#[from] GrowthObstacle),
    /// A copy in sync could not be extended.
    #[error(
        "the copy on node {node} did not grow: {reason}. If that node is away, try again when it is back, or while the disk is in use"
    )]
    Copy { node: String, reason: String },
    #[error(transparent)]
    Claim(#[from] ClaimError),
    #[error("not everything that was written can be made durable: {0}")]
    Flush(io::Error),
    #[error(transparent)]
    Snapshot(#[from] SnapshotFailure),
}

impl From<ChangeError> for SnapshotFailure {
    fn from(error: ChangeError) -> SnapshotFailure {
        match error {
            ChangeError::Snapshot(failure) => failure,
            error => SnapshotFailure::other(error),
        }
    }
}
