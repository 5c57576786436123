//! Orders, which are single requests to a replica outside of a session, and the reports that answer them.
//!
//! All orders share one kind of frame, and all reports another. The details of each are JSON in that frame. So a new
//! order is a variant of [`Order`], and of [`Report`] if it needs a new answer. Nodes of versions 2 to 4 get the frames
//! of [`released_orders`](super::released_orders).

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::body::Body;
use super::header::{FrameHeader, FrameKind};
use super::opening::{append_proof, decode_has_proof};
use super::{InventoryPage, ProtocolVersion, WireError, Withheld};
use admin::snapshots::SnapshotFailure;
use disk_format::layers::Verified;
use disk_format::{DamageNotes, RecoveryRecord};
use model::{DriveId, DriveReport, FormerCopy, Layer, NodeName, Snapshot, View, ViewNumber};
use replication::message::{Examination, Welcome};
use replication::presence::Presence;
use replication::region::Completeness;

/// The most bytes of a superblock.
pub const SUPERBLOCK_BYTES_MAX: usize = 32 * 1024;

/// An order to a replica. The connection ends with its answer, except for [`Order::ReadSnapshot`] and
/// [`Order::Permit`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "order", rename_all = "kebab-case")]
pub enum Order {
    /// Make a copy of a volume that is new on the node. Answered by [`Report::Created`].
    Create {
        /// The content of `volume.json`, which is not parsed here: 1 to [`SUPERBLOCK_BYTES_MAX`] bytes.
        #[serde(with = "text")]
        superblock: Vec<u8>,
        /// The view of the new copy, which is also that of the frame.
        view: Box<View>,
    },
    /// Make the copy of a volume anew, and keep the old one as a former copy. Answered by [`Report::Done`].
    Renew {
        #[serde(with = "text")]
        superblock: Vec<u8>,
        /// As for [`Order::Create`]. It does not call the node in sync, and the old copy has accepted no later one.
        view: Box<View>,
        /// The drive that has the old copy.
        from: DriveId,
        /// The drive for the new copy. With `None` the replica chooses another one than `from`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        to: Option<DriveId>,
    },
    /// Begin to mirror the copy to another drive. Answered by [`Report::Done`]. The inventory shows the progress.
    Mirror { from: DriveId, to: DriveId },
    /// Put the mirror in the place of the copy, and keep that as a former copy. Answered by [`Report::Done`].
    SwitchToMirror,
    /// Make the copy a former one, unless it has accepted a later view than the frame's. Answered by [`Report::Done`].
    SetAside,
    /// Read from a copy without opening it. Answered by [`Report::Remains`].
    ReadRemains(RemainsRequest),
    /// Read the copy against its checksums for a moment, from this byte on. There is no proof, as a node that deletes an old copy
    /// may have no key. Answered by [`Report::Verified`].
    Verify { offset: u64 },
    /// Describe the volume. There is no proof, since a node that does not know the volume yet cannot make one. Answered
    /// by [`Report::Described`].
    Describe,
    /// Report which view the copy has accepted last. There is no proof either, since an operator who restores the views
    /// of many volumes has none of their keys. Answered by [`Report::Examined`].
    Examine,
    /// Delete the copy. The frame's view is the one that has deleted the volume.
    Delete,
    /// Extend the copy, because its volume grows.
    Lengthen(NewLength),
    /// Tell how much room there is, and how much of it the volume's copy takes. There is no proof, as it is asked
    /// before there is a volume. Answered by [`Report::Measured`].
    Measure,
    /// Make the files that the next snapshot needs. Answered by [`Report::Done`] or [`Report::Unprepared`].
    PrepareSnapshot,
    /// Serve a snapshot on this connection. Answered by [`Report::Reading`] or [`Report::Withheld`].
    ReadSnapshot {
        /// The member whose copy the replica has. A certificate may have several names.
        node: NodeName,
        /// The layer that the snapshot began.
        layer: Layer,
    },
    /// Tell where a snapshot may differ from an earlier one. Answered by [`Report::Changes`] or [`Report::Withheld`].
    FindChanges {
        /// The member whose copy the replica has.
        node: NodeName,
        /// The layer that the later snapshot began.
        layer: Layer,
        /// The earlier snapshot.
        base: Snapshot,
        /// The part of the snapshot: see [`ChangeSearch`](disk_format::layers::ChangeSearch).
        page: u64,
    },
    /// The same for the blocks of one part. Answered by [`Report::ChangedBlocks`] or [`Report::Withheld`].
    FindChangedBlocks { node: NodeName, layer: Layer, base: Snapshot, part: u64 },
    /// Tell where the copy's present content may differ from a snapshot. Answered by [`Report::Changes`] or [`Report::Withheld`].
    FindLaterWrites {
        /// The member whose copy the replica has.
        node: NodeName,
        /// The layer that the snapshot began.
        layer: Layer,
        /// The part of the volume, as for [`Order::FindChanges`].
        page: u64,
    },
    /// List the node's copies. There is no proof. Answered by [`Report::Inventory`].
    Inventory {
        /// The last volume of the page before.
        after: Option<Uuid>,
    },
    /// List the node's former copies, as [`Order::Inventory`] lists the present ones.
    FormerCopies { after: Option<Uuid> },
    /// Store a record with the copy, and with all former copies of the volume. Answered by [`Report::Done`].
    KeepRecord(RecoveryRecord),
    /// Read that record. There is no proof, as the record is how a recovery gets the key. Answered by [`Report::Record`].
    ReadRecord,
    /// Take a [permit](crate::permit) in place of the proof of the next opening on this connection. The frame's proof
    /// is the permit's signature. Answered by [`Report::Done`].
    Permit { node: NodeName, expires_s: u64 },
    /// An order of a later release.
    #[serde(other)]
    Unknown,
}

/// The length that a copy is to have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewLength {
    /// The size of the volume.
    pub size_bytes: u64,
    /// What the sender's view says of the copy. It matters only if the size needs larger regions.
    #[serde(default, skip_serializing_if = "Completeness::is_unknown")]
    pub completeness: Completeness,
}

impl NewLength {
    /// A length for a copy of which nothing is known.
    pub fn of(size_bytes: u64) -> NewLength {
        NewLength { size_bytes, completeness: Completeness::Unknown }
    }
}

/// A range of an old copy, in which a writer looks for lost blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemainsRequest {
    /// The former copy to read. `None` for the node's present copy.
    pub former: Option<FormerCopy>,
    /// The first of the files that the volume has merged into one layer.
    pub layer: Layer,
    /// The next layer of the volume, if it has one.
    pub above: Option<Layer>,
    pub offset: u64,
    /// At most [`REMAINS_BYTES_MAX`].
    pub len: u32,
}

/// The longest range of a [`RemainsRequest`].
pub const REMAINS_BYTES_MAX: u32 = 64 << 10;

impl Order {
    /// The oldest protocol version that supports this order, if an older replica would silently ignore a part of it.
    pub(super) fn oldest_version(&self) -> Option<ProtocolVersion> {
        match self {
            Order::Create { view, .. } if !view.class().is_default() => Some(ProtocolVersion::V10),
            Order::Create { view, .. } if view.origin.is_some() => Some(ProtocolVersion::V7),
            Order::Create { view, .. } if !view.snapshots.is_empty() => Some(ProtocolVersion::V6),
            Order::ReadSnapshot { .. } => Some(ProtocolVersion::V6),
            _ => None,
        }
    }
}

/// The result of an order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "report", rename_all = "kebab-case")]
pub enum Report {
    /// It is done, and there is nothing more to say.
    Done,
    /// The state of the new copy.
    Created(Welcome),
    /// The volume's superblock.
    Described {
        /// The content of `volume.json`, which is not parsed here: 1 to [`SUPERBLOCK_BYTES_MAX`] bytes.
        #[serde(with = "text")]
        superblock: Vec<u8>,
    },
    /// What the copy has on record.
    Examined {
        /// The copy's records.
        examination: Examination,
        /// What the copy knows of its writer.
        presence: Presence,
    },
    /// The free space of the replica.
    Measured(FreeSpace),
    /// The copies of the node.
    Inventory(InventoryPage),
    /// Why the copy cannot have another snapshot.
    Unprepared(SnapshotFailure),
    /// The replica serves the snapshot. The connection stays open for one [`Query`](super::Query) after another.
    Reading {
        /// The snapshot's record in the copy's own view.
        snapshot: Snapshot,
    },
    /// Where one page of a snapshot may differ from an earlier snapshot.
    Changes {
        /// The later snapshot's record in the copy's own view.
        snapshot: Snapshot,
        /// The changed units, counted from the start of the page. `None` if the copy lacks the earlier snapshot.
        units: Option<Vec<u32>>,
    },
    /// Which blocks of one part of a snapshot may differ from an earlier snapshot.
    ChangedBlocks {
        /// The later snapshot's record in the copy's own view.
        snapshot: Snapshot,
        /// `None` if the copy lacks the earlier snapshot.
        bitmap: Option<Bitmap>,
    },
    /// Stored bytes that nothing has checked.
    Remains {
        #[serde(with = "hex")]
        bytes: Vec<u8>,
    },
    /// How far the blocks of the copy are good.
    Verified(Verified),
    /// The recovery record of the copy. `None` if it is missing or damaged.
    Record { record: Option<RecoveryRecord> },
    /// Why the copy does not serve a snapshot.
    Withheld(Withheld),
}

/// One bit for each block, from the lowest bit of the first byte on. The numbers of the blocks would not fit into a report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bitmap(#[serde(with = "hex")] Vec<u8>);

impl Bitmap {
    pub fn of(flags: &[bool]) -> Bitmap {
        let byte_of = |eight: &[bool]| eight.iter().rev().fold(0, |byte, &flag| byte << 1 | u8::from(flag));
        Bitmap(flags.chunks(8).map(byte_of).collect())
    }

    pub fn set_bits(&self) -> impl Iterator<Item = u32> {
        (0..self.0.len() as u32 * 8).filter(|bit| self.0[*bit as usize / 8] >> (bit % 8) & 1 != 0)
    }
}

/// The free space in a replica's folder, and the figures of one copy there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FreeSpace {
    /// Bytes that its file system has left.
    pub free_bytes: u64,
    /// Bytes that the copy of a volume takes; 0 without one.
    pub copy_bytes: u64,
    /// The size of the file system. Replicas before version 0.7 send neither this member nor the following ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total_bytes: Option<u64>,
    /// [When the copy was modified](disk_format::Store::modified), in nanoseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub modified_ns: Option<u64>,
    /// The present time by the same clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock_ns: Option<u64>,
    /// When the copy was made, in seconds since 1970. Replicas up to 0.7.0 send neither this member nor the following.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub made_s: Option<u64>,
    #[serde(rename = "sums", default, skip_serializing_if = "std::ops::Not::not")]
    pub has_sums: bool,
    /// See [`disk_format::sums::unchecked_bytes`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unchecked_bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "DamageNotes::is_empty")]
    pub damage: DamageNotes,
    /// True if the node's drive keeps rotting. Replicas up to 0.8.0 never say so.
    #[serde(rename = "rotting", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rotting: bool,
    /// True if the copy is open, and its files were deleted, cut or replaced. Replicas up to 0.9.0 never say so.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_files: bool,
    /// The size up to which the copy can grow. Replicas up to 0.9.0 do not send it, and cannot merge regions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_max_bytes: Option<u64>,
    /// All drives of the node, if it has no copy of the volume. The other figures are then those of the best drive of the
    /// default class. Empty from a replica up to 0.8.0.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drives: Vec<DriveReport>,
}

/// An order, with the fields that all orders share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OrderFrame {
    /// The volume that the order concerns, or nil if it concerns none.
    pub volume: Uuid,
    /// The view for the proof; none for an order that needs no proof.
    pub view: ViewNumber,
    /// Signature by the writer's key, as for channel 0 of session 0 in that view; none for a volume without encryption.
    pub proof: Option<[u8; 64]>,
    /// What to do.
    pub order: Order,
}

impl OrderFrame {
    /// Appends the frame. `body` must already contain the magic and the versions.
    pub(super) fn encode(&self, mut body: Vec<u8>, out: &mut Vec<u8>) -> Result<(), WireError> {
        self.check(FrameKind::Order)?;
        append_proof(&mut body, &self.proof, self.volume.as_bytes());
        body.extend_from_slice(&to_json(FrameKind::Order, &self.order)?);
        FrameHeader { view: self.view, ..FrameHeader::of(FrameKind::Order) }.append(&body, out)
    }

    pub(super) fn decode(view: ViewNumber, body: &mut Body<'_>) -> Result<OrderFrame, WireError> {
        let has_proof = decode_has_proof(FrameKind::Order, body.array::<4>()?)?;
        let volume = body.uuid()?;
        let proof = if has_proof { Some(body.array()?) } else { None };
        let frame = OrderFrame { volume, view, proof, order: from_json(FrameKind::Order, body.remainder())? };
        frame.check(FrameKind::Order)?;
        Ok(frame)
    }

    /// Fails for values out of their bounds.
    pub(super) fn check(&self, kind: FrameKind) -> Result<(), WireError> {
        let (Order::Create { superblock, view } | Order::Renew { superblock, view, .. }) = &self.order else {
            return Ok(());
        };
        check_superblock(kind, superblock)?;
        view.check().map_err(|source| WireError::View { kind, source })?;
        if view.number != self.view {
            return Err(WireError::ViewNumber { kind, view: self.view });
        }
        if view.volume == self.volume { Ok(()) } else { Err(WireError::Field { kind, field: "volume" }) }
    }
}

impl Report {
    /// Appends the frame. `body` must already contain the version.
    pub(super) fn encode(&self, mut body: Vec<u8>, out: &mut Vec<u8>) -> Result<(), WireError> {
        self.check()?;
        body.extend_from_slice(&to_json(FrameKind::Report, self)?);
        FrameHeader::of(FrameKind::Report).append(&body, out)
    }

    pub(super) fn decode(body: &mut Body<'_>) -> Result<Report, WireError> {
        let report: Report = from_json(FrameKind::Report, body.remainder())?;
        report.check()?;
        Ok(report)
    }

    fn check(&self) -> Result<(), WireError> {
        let kind = FrameKind::Report;
        match self {
            Self::Described { superblock } => check_superblock(kind, superblock),
            Self::Examined { examination, .. } => {
                examination.view.check().map_err(|source| WireError::View { kind, source })
            }
            _ => Ok(()),
        }
    }
}

fn check_superblock(kind: FrameKind, superblock: &[u8]) -> Result<(), WireError> {
    let is_possible = (1..=SUPERBLOCK_BYTES_MAX).contains(&superblock.len());
    if is_possible { Ok(()) } else { Err(WireError::Field { kind, field: "superblock" }) }
}

pub(super) fn to_json(kind: FrameKind, value: &impl Serialize) -> Result<Vec<u8>, WireError> {
    serde_json::to_vec(value).map_err(|source| WireError::Json { kind, source })
}

pub(super) fn from_json<T: DeserializeOwned>(kind: FrameKind, json: &[u8]) -> Result<T, WireError> {
    serde_json::from_slice(json).map_err(|source| WireError::Json { kind, source })
}

/// Serializes the bytes of a text file as a JSON string.
mod text {
    use serde::{Deserialize, Deserializer, Serializer, ser};

    pub fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(str::from_utf8(bytes).map_err(ser::Error::custom)?)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        String::deserialize(deserializer).map(String::into_bytes)
    }
}

/// The longest order: enough for a superblock and a view even if JSON escapes every character.
pub(super) const ORDER_BODY_BYTES_MAX: u32 = 256 * 1024;
pub(super) const REPORT_BODY_BYTES_MIN: u32 = 2 + 1;
pub(super) const REPORT_BODY_BYTES_MAX: u32 = 256 * 1024;
