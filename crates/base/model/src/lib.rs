//! The types that describe a volume: names, snapshots, the origin of a clone, and the [`View`] of a replicated volume.
//!
//! The disk format, the protocol and the stores of views all use these types. This crate does no I/O.

#![forbid(unsafe_code)]

mod accepted;
mod cache_loss;
mod check;
mod checkpoint;
mod claim_kind;
mod copy_state;
mod damage;
mod drive;
mod edition;
mod evidence;
#[cfg(any(test, feature = "testing"))]
mod example;
mod extents;
mod failure_mode;
mod history;
mod member;
mod name;
mod node;
mod origin;
mod scrub_clock;
mod snapshot;
mod stamp;
mod successor;
mod ticket;
mod ticket_record;
mod upkeep;
mod view;
mod zone;

pub use accepted::{AcceptedBlocks, Place};
pub use cache_loss::{CacheLoss, GuestWrites};
pub use check::{LEASE_MS_MAX, ViewError, ViewFault, is_address};
pub use checkpoint::{Checkpoint, FlushNumber};
pub use claim_kind::ClaimKind;
pub use copy_state::CopyState;
pub use damage::{CopyDamage, DAMAGE_BLOCK_BYTES, LOST_RANGES_MAX, LostRange, LostRanges, ROTTING_TIME_S};
pub use drive::{CLASS_FEATURE, DriveClass, DriveId, DriveName, DriveNameError, DriveReport, DriveState, FormerCopy};
pub use edition::Edition;
pub use evidence::{DIVERGED_FEATURE, Evidence, Position, RESUMPTIONS_MAX, Resumption};
pub use extents::{ExtentKind, ExtentList, StoredExtent};
pub use failure_mode::{FailureMode, FailureModeError};
pub use history::{History, REIGNS_MAX, Reign, Shown, Since};
pub use member::{Incarnation, MEMBERS_MAX, Member, MemberIndex, MemberState, NewMember};
pub use name::{DiskName, DiskNameError, SnapshotName, SnapshotNameError};
pub use node::{NodeName, NodeNameError};
pub use origin::{ImageFile, KEPT_FEATURE, ORIGIN_FEATURE, Origin, OriginSource, Parent};
pub use scrub_clock::ScrubClock;
pub use snapshot::{Layer, SNAPSHOTS_FEATURE, SNAPSHOTS_MAX, Snapshot, Unservable};
pub use stamp::Stamp;
pub use ticket::{SnapshotMarks, Ticket, TicketError, Tickets};
pub use ticket_record::{LastWrite, TicketRecord};
pub use upkeep::{RenewalCheck, Replacement, ScrubRecord, Upkeep};
pub use view::{View, ViewNumber, ViewSignature, WriterId};
pub use zone::{Placement, Spread, Zone, ZoneError};
