//! The 32 bytes before every body: the frame's kind, its length, and the numbers that most frames have.
//!
//! A header decides how many bytes are read and kept. So [`FrameHeader::parse`] first checks it against the [`Rules`]
//! of its kind: the size limit, the flags, and zeros in each field that the kind does not use. Encoding applies the
//! same rules.

use std::fmt;
use std::ops::RangeInclusive;

use super::WireError;
use super::cleared::CLEARED_BODY_BYTES;
use super::opening::{HELLO_BODY_BYTES_MAX, OPENING_BODY_BYTES_MIN, WELCOME_BODY_BYTES};
use super::order::{ORDER_BODY_BYTES_MAX, REPORT_BODY_BYTES_MAX, REPORT_BODY_BYTES_MIN};
use super::refusal::{REFUSED_BODY_BYTES_MAX, REFUSED_BODY_BYTES_MIN};
use super::released_orders::{
    CREATE_BODY_BYTES_MAX, DESCRIPTION_BODY_BYTES_MAX, DESCRIPTION_BODY_BYTES_MIN, EXAMINED_BODY_BYTES_MAX,
    EXAMINED_BODY_BYTES_MIN, MEASURED_BODY_BYTES, OTHER_BODY_BYTES_MAX,
};
use super::snapshot::WITHHELD_BODY_BYTES_MAX;
use super::view::VIEW_BYTES_MAX;
use model::{ExtentList, Layer, ViewNumber};
use replication::message::{PAYLOAD_BYTES_MAX, ROWS_MAX, SETTLED_MAX};

/// Bytes of a header.
pub const HEADER_BYTES: usize = 32;
/// Bytes of the number of a layer, which follows a header with that flag.
pub const LAYER_BYTES: usize = 8;

/// The header of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameHeader {
    pub(super) kind: FrameKind,
    pub(super) durable: bool,
    pub(super) sparse: bool,
    pub(super) body_bytes: u32,
    pub(super) view: ViewNumber,
    pub(super) id: u64,
    pub(super) offset: u64,
    pub(super) layer: Option<Layer>,
}

impl FrameHeader {
    /// Parses a header, and checks it against the rules of its kind.
    ///
    /// If it [has a layer](Self::has_layer), the caller must read the layer's number next, and add it with
    /// [`with_layer`](Self::with_layer).
    pub fn parse(bytes: &[u8; HEADER_BYTES]) -> Result<FrameHeader, WireError> {
        let [kind, flags, reserved_low, reserved_high, ..] = *bytes;
        let kind = FrameKind::try_from(kind)?;
        if flags & !(DURABLE | SPARSE | LAYER) != 0 {
            return Err(WireError::UnknownFlags { kind, flags });
        }
        if reserved_low != 0 || reserved_high != 0 {
            return Err(WireError::NotZero { kind, field: "reserved" });
        }
        let header = FrameHeader {
            kind,
            durable: flags & DURABLE != 0,
            sparse: flags & SPARSE != 0,
            body_bytes: u32::from_le_bytes(part(bytes, 4)),
            view: ViewNumber(u64::from_le_bytes(part(bytes, 8))),
            id: u64::from_le_bytes(part(bytes, 16)),
            offset: u64::from_le_bytes(part(bytes, 24)),
            layer: if flags & LAYER != 0 { Some(Layer::LOWEST) } else { None },
        };
        header.check()?;
        Ok(header)
    }

    /// Whether the number of a layer comes before the body.
    pub fn has_layer(&self) -> bool {
        self.layer.is_some()
    }

    /// Returns the header with the layer's number, from the bytes that follow it.
    pub fn with_layer(self, bytes: [u8; LAYER_BYTES]) -> FrameHeader {
        FrameHeader { layer: Some(Layer(u64::from_le_bytes(bytes))), ..self }
    }

    /// The kind of the frame.
    pub fn kind(&self) -> FrameKind {
        self.kind
    }

    /// The length of the body, within the limit of the kind.
    pub fn body_bytes(&self) -> u32 {
        self.body_bytes
    }

    /// Returns true if the body is a payload of sectors.
    ///
    /// The reader moves a payload straight to its destination, and gives the decoder an empty body. All other bodies go
    /// to the decoder whole.
    pub fn is_payload(&self) -> bool {
        matches!(self.kind, FrameKind::Write | FrameKind::Data | FrameKind::SnapshotData)
    }

    /// Fails with [`WireError::Misplaced`] unless the frame has the expected `role`. Check this before reading the
    /// body.
    pub fn expect(&self, role: Role) -> Result<(), WireError> {
        if self.kind.role() == role { Ok(()) } else { Err(WireError::Misplaced { kind: self.kind, expected: role }) }
    }

    /// A header of this kind, with zeros in all fields.
    pub(super) fn of(kind: FrameKind) -> FrameHeader {
        FrameHeader {
            kind,
            durable: false,
            sparse: false,
            body_bytes: 0,
            view: ViewNumber::NONE,
            id: 0,
            offset: 0,
            layer: None,
        }
    }

    /// Appends a frame to `out`: this header, with the length of `body`, and the body.
    ///
    /// For kinds with a payload, the length must already be set and `body` empty. Fails, appending nothing, if
    /// [`parse`](Self::parse) would refuse the header.
    pub(super) fn append(mut self, body: &[u8], out: &mut Vec<u8>) -> Result<(), WireError> {
        if !self.is_payload() {
            let bytes = body.len();
            self.body_bytes =
                u32::try_from(bytes).map_err(|_| WireError::BodyLength { kind: self.kind, bytes: bytes as u64 })?;
        }
        self.check()?;
        out.extend_from_slice(&self.to_bytes());
        if let Some(layer) = self.layer {
            out.extend_from_slice(&layer.0.to_le_bytes());
        }
        out.extend_from_slice(body);
        Ok(())
    }

    fn to_bytes(self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[0] = self.kind as u8;
        bytes[1] = self.flags();
        bytes[4..8].copy_from_slice(&self.body_bytes.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.view.0.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.id.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.offset.to_le_bytes());
        bytes
    }

    fn flags(&self) -> u8 {
        (u8::from(self.durable) * DURABLE) | (u8::from(self.sparse) * SPARSE) | (u8::from(self.has_layer()) * LAYER)
    }

    fn check(&self) -> Result<(), WireError> {
        let kind = self.kind;
        let rules = kind.rules();
        if self.flags() & !rules.flags != 0 {
            return Err(WireError::UnknownFlags { kind, flags: self.flags() });
        }
        if !rules.body.contains(&self.body_bytes) || !self.body_bytes.is_multiple_of(rules.body_unit) {
            return Err(WireError::BodyLength { kind, bytes: self.body_bytes.into() });
        }
        if self.view > ViewNumber::MAX {
            return Err(WireError::ViewNumber { kind, view: self.view });
        }
        let used =
            [("view", self.view.0, rules.view), ("id", self.id, rules.id), ("offset", self.offset, rules.offset)];
        for (field, value, used) in used {
            if value != 0 && !used {
                return Err(WireError::NotZero { kind, field });
            }
        }
        Ok(())
    }
}

/// The kind of a frame. Frames of a replica have the highest bit set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum FrameKind {
    /// Opens a connection of a session.
    Hello = 0x01,
    /// Opens a connection to make a copy.
    Create = 0x02,
    /// [`Request::Accept`](replication::message::Request::Accept).
    Accept = 0x03,
    /// [`Request::Write`](replication::message::Request::Write).
    Write = 0x04,
    /// [`Request::Zero`](replication::message::Request::Zero).
    Zero = 0x05,
    /// [`Request::Flush`](replication::message::Request::Flush).
    Flush = 0x06,
    /// [`Request::Read`](replication::message::Request::Read).
    Read = 0x07,
    /// [`Request::Rows`](replication::message::Request::Rows).
    Rows = 0x08,
    /// [`Request::Settle`](replication::message::Request::Settle).
    Settle = 0x09,
    /// [`Request::Ping`](replication::message::Request::Ping).
    Ping = 0x0a,
    /// Opens a connection to ask for a volume's description.
    Describe = 0x0b,
    /// [`Request::Digest`](replication::message::Request::Digest) with SHA-256.
    Digest = 0x0c,
    /// Opens a connection to ask which view a copy has accepted last.
    Examine = 0x0d,
    /// Opens a connection to delete the copy of a deleted volume.
    Delete = 0x0e,
    /// Opens a connection to extend a copy.
    Lengthen = 0x0f,
    /// Opens a connection to ask how much room there is.
    Measure = 0x10,
    /// Opens a connection to give an [`Order`](super::Order).
    Order = 0x11,
    /// [`Query::Read`](super::Query::Read).
    SnapshotRead = 0x12,
    /// [`Query::Seek`](super::Query::Seek).
    SnapshotSeek = 0x13,
    /// A `Write` to a layer, with a [`ClearedMap`](super::ClearedMap) in place of its bytes.
    Clear = 0x14,
    /// [`Request::Save`](replication::message::Request::Save).
    Save = 0x15,
    /// [`Request::Recall`](replication::message::Request::Recall).
    Recall = 0x16,
    /// [`Request::Prove`](replication::message::Request::Prove).
    Prove = 0x17,
    /// [`Request::Lose`](replication::message::Request::Lose).
    Lose = 0x18,
    /// [`Query::ReadUnproven`](super::Query::ReadUnproven).
    SnapshotReadUnproven = 0x19,
    /// [`Request::Extents`](replication::message::Request::Extents).
    Extents = 0x1a,
    /// [`Request::Hide`](replication::message::Request::Hide).
    Hide = 0x1b,
    /// [`Request::Digest`](replication::message::Request::Digest) with BLAKE3.
    Blake3 = 0x1c,
    /// The opening is accepted.
    Welcome = 0x81,
    /// The opening is refused.
    Refused = 0x82,
    /// [`Reply::Done`](replication::message::Reply::Done).
    Done = 0x83,
    /// [`Reply::Data`](replication::message::Reply::Data).
    Data = 0x84,
    /// [`Reply::Rows`](replication::message::Reply::Rows).
    RowList = 0x85,
    /// [`Reply::Failed`](replication::message::Reply::Failed).
    Failed = 0x86,
    /// [`Reply::Superseded`](replication::message::Reply::Superseded).
    Superseded = 0x87,
    /// [`Reply::Zeros`](replication::message::Reply::Zeros).
    Zeros = 0x88,
    /// The description of a volume.
    Description = 0x89,
    /// [`Reply::DigestOf`](replication::message::Reply::DigestOf).
    DigestOf = 0x8a,
    /// The last view that the copy has accepted.
    Examined = 0x8b,
    /// The copy was deleted, or is long enough.
    Obeyed = 0x8c,
    /// How much room there is.
    Measured = 0x8d,
    /// The [`Report`](super::Report) of an order.
    Report = 0x8e,
    /// [`Finding::Data`](super::Finding::Data).
    SnapshotData = 0x8f,
    /// [`Finding::Zeros`](super::Finding::Zeros).
    SnapshotZeros = 0x90,
    /// [`Finding::Found`](super::Finding::Found).
    SnapshotFound = 0x91,
    /// [`Finding::Withheld`](super::Finding::Withheld).
    SnapshotWithheld = 0x92,
    /// A `Data` of a layer, with a [`ClearedMap`](super::ClearedMap) in place of its bytes.
    Cleared = 0x93,
    /// [`Reply::Unproven`](replication::message::Reply::Unproven).
    Unproven = 0x94,
    /// [`Reply::Extents`](replication::message::Reply::Extents).
    ExtentList = 0x95,
}

impl FrameKind {
    /// The point of a connection at which frames of this kind are allowed.
    pub fn role(self) -> Role {
        match self {
            Self::Hello | Self::Order | Self::Create | Self::Describe | Self::Examine => Role::Opening,
            Self::Delete | Self::Lengthen | Self::Measure => Role::Opening,
            Self::Welcome | Self::Report | Self::Description | Self::Examined => Role::Answer,
            Self::Obeyed | Self::Measured | Self::Refused => Role::Answer,
            Self::Accept | Self::Write | Self::Clear | Self::Zero | Self::Flush => Role::Request,
            Self::Prove | Self::Lose | Self::Extents | Self::Hide | Self::Blake3 => Role::Request,
            Self::Read | Self::Digest | Self::Save | Self::Recall | Self::Rows | Self::Settle | Self::Ping => {
                Role::Request
            }
            Self::Done | Self::Data | Self::Zeros | Self::DigestOf | Self::RowList | Self::ExtentList => Role::Reply,
            Self::Cleared | Self::Failed | Self::Superseded | Self::Unproven => Role::Reply,
            Self::SnapshotRead | Self::SnapshotReadUnproven | Self::SnapshotSeek => Role::Query,
            Self::SnapshotData | Self::SnapshotZeros | Self::SnapshotFound | Self::SnapshotWithheld => Role::Finding,
        }
    }

    fn rules(self) -> Rules {
        let plain = Rules {
            flags: 0,
            view: matches!(self.role(), Role::Opening | Role::Request),
            id: matches!(self.role(), Role::Request | Role::Reply),
            offset: false,
            body: 0..=0,
            body_unit: 1,
        };
        match self {
            Self::Hello => Rules { body: OPENING_BODY_BYTES_MIN..=HELLO_BODY_BYTES_MAX, ..plain },
            Self::Create => Rules { body: OPENING_BODY_BYTES_MIN..=CREATE_BODY_BYTES_MAX, ..plain },
            // The sender may not know any view.
            Self::Describe | Self::Examine | Self::Measure => {
                Rules { view: false, body: OPENING_BODY_BYTES_MIN..=OTHER_BODY_BYTES_MAX, ..plain }
            }
            Self::Delete | Self::Lengthen => Rules { body: OPENING_BODY_BYTES_MIN..=OTHER_BODY_BYTES_MAX, ..plain },
            Self::Order => Rules { body: OPENING_BODY_BYTES_MIN..=ORDER_BODY_BYTES_MAX, ..plain },
            Self::Accept => Rules { flags: LAYER, body: 1..=VIEW_BYTES_MAX, ..plain },
            Self::Write => {
                Rules { flags: DURABLE | SPARSE | LAYER, offset: true, body: 1..=PAYLOAD_BYTES_MAX, ..plain }
            }
            Self::Clear => {
                Rules { flags: DURABLE | LAYER, offset: true, body: CLEARED_BODY_BYTES..=CLEARED_BODY_BYTES, ..plain }
            }
            Self::Cleared => Rules { body: CLEARED_BODY_BYTES..=CLEARED_BODY_BYTES, ..plain },
            Self::Zero => Rules { flags: DURABLE | LAYER, offset: true, body: 8..=8, ..plain },
            Self::Read
            | Self::Digest
            | Self::Blake3
            | Self::Save
            | Self::Recall
            | Self::Prove
            | Self::Lose
            | Self::Hide => Rules { flags: LAYER, offset: true, body: 4..=4, ..plain },
            Self::Rows | Self::SnapshotRead | Self::SnapshotReadUnproven => {
                Rules { offset: true, body: 4..=4, ..plain }
            }
            Self::Settle => Rules { offset: true, body: 0..=SETTLED_MAX as u32 * 12, body_unit: 12, ..plain },
            Self::Flush | Self::Ping | Self::Done | Self::Zeros | Self::SnapshotZeros => plain,
            Self::Welcome => Rules { view: true, body: WELCOME_BODY_BYTES, ..plain },
            Self::Description => Rules { body: DESCRIPTION_BODY_BYTES_MIN..=DESCRIPTION_BODY_BYTES_MAX, ..plain },
            Self::Examined => Rules { body: EXAMINED_BODY_BYTES_MIN..=EXAMINED_BODY_BYTES_MAX, ..plain },
            Self::Obeyed => Rules { body: 2..=2, ..plain },
            Self::Measured => Rules { body: MEASURED_BODY_BYTES..=MEASURED_BODY_BYTES, ..plain },
            Self::Report => Rules { body: REPORT_BODY_BYTES_MIN..=REPORT_BODY_BYTES_MAX, ..plain },
            Self::Refused => Rules { view: true, body: REFUSED_BODY_BYTES_MIN..=REFUSED_BODY_BYTES_MAX, ..plain },
            Self::Data | Self::SnapshotData => Rules { body: 1..=PAYLOAD_BYTES_MAX, ..plain },
            Self::DigestOf => Rules { body: 32..=32, ..plain },
            Self::Unproven => Rules { body: 33..=33, ..plain },
            Self::RowList => Rules { body: 0..=ROWS_MAX * 8, body_unit: 8, ..plain },
            Self::Extents => Rules { offset: true, body: 8..=8, ..plain },
            Self::ExtentList => {
                Rules { offset: true, body: 0..=ExtentList::EXTENTS_MAX as u32 * 24, body_unit: 24, ..plain }
            }
            Self::Failed => Rules { body: 4..=4, ..plain },
            Self::Superseded => Rules { view: true, ..plain },
            Self::SnapshotSeek => Rules { offset: true, body: 1..=1, ..plain },
            Self::SnapshotFound => Rules { offset: true, ..plain },
            Self::SnapshotWithheld => Rules { body: 1..=WITHHELD_BODY_BYTES_MAX, ..plain },
        }
    }
}

impl TryFrom<u8> for FrameKind {
    type Error = WireError;

    fn try_from(byte: u8) -> Result<Self, WireError> {
        Ok(match byte {
            0x01 => Self::Hello,
            0x02 => Self::Create,
            0x03 => Self::Accept,
            0x04 => Self::Write,
            0x05 => Self::Zero,
            0x06 => Self::Flush,
            0x07 => Self::Read,
            0x08 => Self::Rows,
            0x09 => Self::Settle,
            0x0a => Self::Ping,
            0x0b => Self::Describe,
            0x0c => Self::Digest,
            0x0d => Self::Examine,
            0x0e => Self::Delete,
            0x0f => Self::Lengthen,
            0x10 => Self::Measure,
            0x11 => Self::Order,
            0x12 => Self::SnapshotRead,
            0x13 => Self::SnapshotSeek,
            0x14 => Self::Clear,
            0x15 => Self::Save,
            0x16 => Self::Recall,
            0x17 => Self::Prove,
            0x18 => Self::Lose,
            0x19 => Self::SnapshotReadUnproven,
            0x1a => Self::Extents,
            0x1b => Self::Hide,
            0x1c => Self::Blake3,
            0x81 => Self::Welcome,
            0x82 => Self::Refused,
            0x83 => Self::Done,
            0x84 => Self::Data,
            0x85 => Self::RowList,
            0x86 => Self::Failed,
            0x87 => Self::Superseded,
            0x88 => Self::Zeros,
            0x89 => Self::Description,
            0x8a => Self::DigestOf,
            0x8b => Self::Examined,
            0x8c => Self::Obeyed,
            0x8d => Self::Measured,
            0x8e => Self::Report,
            0x8f => Self::SnapshotData,
            0x90 => Self::SnapshotZeros,
            0x91 => Self::SnapshotFound,
            0x92 => Self::SnapshotWithheld,
            0x93 => Self::Cleared,
            0x94 => Self::Unproven,
            0x95 => Self::ExtentList,
            kind => return Err(WireError::UnknownKind { kind }),
        })
    }
}

impl fmt::Display for FrameKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

/// The point of a connection at which a frame is allowed, and its direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The first frame, from the writer.
    Opening,
    /// The first frame, from the replica.
    Answer,
    /// A later frame, from the writer.
    Request,
    /// A later frame, from the replica.
    Reply,
    /// A later frame, from the reader of a snapshot.
    Query,
    /// A later frame, from the replica to the reader of a snapshot.
    Finding,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Opening => "an opening",
            Self::Answer => "the answer to an opening",
            Self::Request => "a request",
            Self::Reply => "a reply",
            Self::Query => "a query about a snapshot",
            Self::Finding => "the answer to a query",
        })
    }
}

/// The rules for headers of a kind: any of `flags` may be set, and `view`, `id` and `offset` say whether it uses these
/// fields.
struct Rules {
    flags: u8,
    view: bool,
    id: bool,
    offset: bool,
    body: RangeInclusive<u32>,
    body_unit: u32,
}

/// The `N` bytes from `at` on, which must be within the header.
fn part<const N: usize>(bytes: &[u8; HEADER_BYTES], at: usize) -> [u8; N] {
    std::array::from_fn(|index| bytes[at + index])
}

const DURABLE: u8 = 1;
const SPARSE: u8 = 2;
const LAYER: u8 = 4;
