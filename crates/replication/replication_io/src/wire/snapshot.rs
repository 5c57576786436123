//! The frames by which a snapshot is read, after [`Order::ReadSnapshot`](super::Order::ReadSnapshot).
//!
//! The replica answers each query with one finding, in the order of the queries. So these frames have neither id nor
//! view.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::WireError;
use super::body::Body;
use super::header::{FrameHeader, FrameKind, Role};
use super::order::{from_json, to_json};
use model::ViewNumber;
use replication::message::PAYLOAD_BYTES_MAX;

/// How long a replica waits for a reader to take a finding and send the next query.
pub const READER_IDLE_TIME: Duration = Duration::from_secs(60);

/// A reader's request for the content of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Query {
    /// Read whole sectors, 1 to [`PAYLOAD_BYTES_MAX`] bytes.
    Read { offset: u64, len: u32 },
    /// Read them with their unproven blocks. Only for a replica that has withheld them as [`Withheld::Unproven`].
    ReadUnproven { offset: u64, len: u32 },
    /// Find the next data or hole from `offset` on.
    Seek { offset: u64, sought: Sought },
}

/// What a [`Query::Seek`] looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sought {
    Data,
    Hole,
}

impl Query {
    /// Appends the frame. Fails, appending nothing, if [`decode`](Self::decode) would refuse it.
    pub fn encode(&self, out: &mut Vec<u8>) -> Result<(), WireError> {
        match self.checked()? {
            Query::Read { offset, len } => {
                FrameHeader { offset, ..FrameHeader::of(FrameKind::SnapshotRead) }.append(&len.to_le_bytes(), out)
            }
            Query::ReadUnproven { offset, len } => {
                let header = FrameHeader { offset, ..FrameHeader::of(FrameKind::SnapshotReadUnproven) };
                header.append(&len.to_le_bytes(), out)
            }
            Query::Seek { offset, sought } => FrameHeader { offset, ..FrameHeader::of(FrameKind::SnapshotSeek) }
                .append(&[u8::from(sought == Sought::Hole)], out),
        }
    }

    pub fn decode(header: &FrameHeader, body: &[u8]) -> Result<Query, WireError> {
        header.expect(Role::Query)?;
        let kind = header.kind;
        let offset = header.offset;
        let mut body = Body::new(header, body)?;
        let query = match kind {
            FrameKind::SnapshotRead => Query::Read { offset, len: body.u32()? },
            FrameKind::SnapshotReadUnproven => Query::ReadUnproven { offset, len: body.u32()? },
            _ => match body.array()? {
                [0] => Query::Seek { offset, sought: Sought::Data },
                [1] => Query::Seek { offset, sought: Sought::Hole },
                _ => return Err(WireError::Field { kind, field: "aim" }),
            },
        };
        body.end()?;
        query.checked()
    }

    fn checked(self) -> Result<Query, WireError> {
        match self {
            Query::Read { offset, len } | Query::ReadUnproven { offset, len }
                if !(1..=PAYLOAD_BYTES_MAX).contains(&len) || offset.checked_add(len.into()).is_none() =>
            {
                Err(WireError::Range { kind: FrameKind::SnapshotRead, offset, len: len.into() })
            }
            query => Ok(query),
        }
    }
}

/// The answer to a [`Query`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finding {
    /// The sectors follow the frame.
    Data { len: u32 },
    /// All of the sectors are zeros.
    Zeros,
    /// The offset that was sought, or the size of the snapshot if there is none.
    Found { offset: u64 },
    /// The copy no longer serves the snapshot, and the connection ends.
    Withheld(Withheld),
}

impl Finding {
    /// Appends the frame. After a `Data`, the caller must send the sectors.
    ///
    /// Fails, appending nothing, if [`decode`](Self::decode) would refuse the frame.
    pub fn encode(&self, out: &mut Vec<u8>) -> Result<(), WireError> {
        let header = FrameHeader::of;
        match *self {
            Finding::Data { len } => {
                FrameHeader { body_bytes: len, ..header(FrameKind::SnapshotData) }.append(&[], out)
            }
            Finding::Zeros => header(FrameKind::SnapshotZeros).append(&[], out),
            Finding::Found { offset } => FrameHeader { offset, ..header(FrameKind::SnapshotFound) }.append(&[], out),
            Finding::Withheld(why) => {
                header(FrameKind::SnapshotWithheld).append(&to_json(FrameKind::SnapshotWithheld, &why)?, out)
            }
        }
    }

    /// Decodes a finding. For a `Data` the caller passes an empty body, and takes the sectors itself.
    pub fn decode(header: &FrameHeader, body: &[u8]) -> Result<Finding, WireError> {
        header.expect(Role::Finding)?;
        let mut body = Body::new(header, body)?;
        let finding = match header.kind {
            FrameKind::SnapshotData => Finding::Data { len: header.body_bytes },
            FrameKind::SnapshotZeros => Finding::Zeros,
            FrameKind::SnapshotFound => Finding::Found { offset: header.offset },
            kind => Finding::Withheld(from_json(kind, body.remainder())?),
        };
        body.end()?;
        Ok(finding)
    }
}

/// Why a copy does not serve a snapshot. Another copy may be able to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(tag = "why", rename_all = "kebab-case")]
pub enum Withheld {
    /// The view that the copy has accepted last lacks the snapshot.
    #[error("the copy does not have the snapshot: it was deleted, or the copy was offline when it was taken")]
    Unknown { view: ViewNumber },
    #[error("the copy has not learned that the snapshot is complete")]
    BeingTaken,
    #[error("a power cut has left blocks unproven, which are settled while the disk is served or scrubbed")]
    Unproven,
    #[error("the copy is not in sync")]
    NotInSync,
    #[error("the copy has returned to a state from before the snapshot, as after restoring a backup")]
    WentBack,
    /// The copy's view lists the snapshot, but its files are gone.
    #[error("the copy no longer has the files of the snapshot")]
    NoFiles,
    /// The answer to a read of one block at most. Releases up to 0.8.0 take it for `Failed`.
    #[error("the copy has lost the block")]
    Lost,
    /// Reading has failed. This also stands for the reasons that only later releases know.
    #[serde(other)]
    #[error("the copy cannot be read: see the log of that node")]
    Failed,
}

pub(super) const WITHHELD_BODY_BYTES_MAX: u32 = 1024;
