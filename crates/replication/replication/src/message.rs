//! The messages between a writer and a replica, without the data that some of them carry.
//!
//! A session has a control connection and one connection for each queue of the guest. The first message on each is a
//! [`Hello`]. Then the writer sends [`Request`]s, each with an id and the number of its view. The replica answers each
//! once, in any order. `docs/protocol.md` describes the bytes.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::region::{RegionIndex, Row, Stamp};
use model::{Checkpoint, ExtentList, FlushNumber, Incarnation, Layer, Position, Shown, View, ViewNumber, WriterId};

/// The first message of a writer on a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    pub volume: Uuid,
    /// The number of the writer's view.
    pub view: ViewNumber,
    pub writer: WriterId,
    /// The number of the session. A session replaces all with lower numbers.
    pub session: u64,
    /// The channel of the connection: 0 for control, else the number of the queue plus one.
    pub channel: u16,
    /// An Ed25519 signature that proves that the writer has the volume's key (see `docs/protocol.md`); `None` for an
    /// unencrypted volume.
    pub proof: Option<[u8; 64]>,
}

/// The answer to an accepted [`Hello`]. No request of an earlier session will be carried out after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    pub incarnation: Incarnation,
    /// The highest view that the copy has accepted.
    pub accepted: ViewNumber,
    /// The attachment of that view's writer, if it has one.
    pub attachment: Option<Uuid>,
    /// The last checkpoint that the copy has durably noted.
    pub checkpoint: Checkpoint,
    /// The last flush or durable write that the copy remembers. `None` from a replica of an earlier release.
    #[serde(skip)]
    pub last_flush: Option<FlushNumber>,
}

impl Welcome {
    pub fn shown(&self) -> Shown {
        Shown { accepted: self.accepted, attachment: self.attachment }
    }

    pub fn position(&self) -> Position {
        Position { shown: self.shown(), checkpoint: self.checkpoint, has_intents: false }
    }
}

/// What a copy has recorded in its folder, read without opening the copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Examination {
    /// The last view that the copy has accepted.
    pub view: Box<View>,
    /// The last checkpoint that the copy has noted.
    pub checkpoint: Checkpoint,
    /// When the copy noted that checkpoint, in seconds since 1970, or 0 if it has noted none. The copy has every write
    /// from before that time.
    pub noted_s: u64,
    /// How many regions of the copy have an intent.
    pub open_regions: u32,
    /// The copy's last incarnation, if the replica has seen that no write of that incarnation was lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub intact: Option<Incarnation>,
    /// The size for which the copy has merged its regions since it has accepted `view`. The copy can serve no smaller size.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub merged_for_bytes: Option<u64>,
}

impl Examination {
    pub fn shown(&self) -> Shown {
        let attachment = self.view.writer.as_ref().map(|writer| writer.attachment);
        Shown { accepted: self.view.number, attachment }
    }

    pub fn position(&self) -> Position {
        Position { shown: self.shown(), checkpoint: self.checkpoint, has_intents: self.open_regions > 0 }
    }
}

/// A request of a writer. Offsets and lengths are bytes of the volume, and multiples of its sector size.
///
/// A request without a `layer` is about the volume as the guest sees it. One with a `layer` is about that logical layer
/// alone: its bytes are zeros where it has no sector, and a reserved pattern where it hides those of lower layers. It
/// fails with `EINVAL` if the accepted view lacks that layer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Accept this view durably, and refuse requests in lower ones from then on.
    Accept(Box<View>),
    /// Store the bytes that follow.
    Write {
        offset: u64,
        len: u32,
        /// If set, the copy answers only once the bytes would survive a power loss.
        durable: bool,
        /// Store long runs of zeros as holes.
        sparse: bool,
        /// If set, the write replaces the range in this layer alone. Such a write is always `sparse`.
        layer: Option<Layer>,
    },
    /// Make a range read as zeros, and free its space.
    Zero {
        offset: u64,
        len: u64,
        /// If set, the copy answers only once the zeros would survive a power loss.
        durable: bool,
        /// If set, the sectors are removed from this layer, so that those of lower layers show.
        layer: Option<Layer>,
    },
    /// Make all writes durable that were answered before the flush was sent.
    Flush,
    /// Return stored bytes. Fails with [`UNPROVEN`] if a block of them is unproven, and none is damaged.
    Read { offset: u64, len: u32, layer: Option<Layer> },
    /// Return the digest of stored bytes, so that copies can be compared without sending them.
    Digest {
        offset: u64,
        /// The number of bytes, at most [`PAYLOAD_BYTES_MAX`].
        len: u32,
        layer: Option<Layer>,
        hash: HashFunction,
    },
    /// Durably keep stored bytes apart, because a repair is about to overwrite them. It is ordered like a read.
    Save { offset: u64, len: u32, layer: Option<Layer> },
    /// Return a checksum of what one block is meant to contain, as a digest. A copy with sums knows that even of a block
    /// that it cannot read. It is ordered like a read.
    Recall { offset: u64, len: u32, layer: Option<Layer> },
    /// Give the unproven blocks of a range the checksums of their content. It is ordered like a read.
    Prove { offset: u64, len: u32, layer: Option<Layer> },
    /// Make one block fail its reads until it is written again, because no copy in sync can read it. It is ordered like a
    /// write, and fails with `EOPNOTSUPP` on a copy without checksums.
    Lose { offset: u64, len: u32, layer: Option<Layer> },
    /// Return where any layer stores something, for a range or a first part of it. It is ordered like a read.
    Extents { offset: u64, len: u64 },
    /// Make a range of a layer hide the lower layers, as a discard does in the top layer. It is ordered like a write.
    Hide { offset: u64, len: u32, layer: Layer },
    /// Return rows of the region table.
    Rows {
        first: RegionIndex,
        /// The number of rows, at most [`ROWS_MAX`].
        count: u32,
    },
    /// Note a checkpoint, and clear the intents of these regions, which are equal and durable on all copies in sync.
    /// Each region has its new stamp. A region that was written since the last flush keeps its intent.
    Settle {
        checkpoint: Checkpoint,
        /// The regions and their new stamps, at most [`SETTLED_MAX`].
        regions: Vec<(RegionIndex, Stamp)>,
    },
    /// Answer, and do nothing else.
    Ping,
}

impl Request {
    /// Whether the success of the request promises that data survives a power loss.
    pub fn is_durable(&self) -> bool {
        matches!(self, Self::Flush | Self::Write { durable: true, .. } | Self::Zero { durable: true, .. })
    }
}

/// The two parts of a request's id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestId {
    /// The [count](FlushNumber::count) of a flush or durable write of the guest, and 0 for every other request.
    pub flush_count: u64,
    /// The writer's key for the request, which no other unanswered request has.
    pub key: usize,
}

impl RequestId {
    const KEY_BITS: u32 = 22;

    pub fn from_bits(bits: u64) -> RequestId {
        RequestId { flush_count: bits >> Self::KEY_BITS, key: (bits % (1 << Self::KEY_BITS)) as usize }
    }

    /// The id on the wire. A count that does not fit stays at the highest value.
    pub fn to_bits(self) -> u64 {
        assert!(self.key < 1 << Self::KEY_BITS, "the queues of a guest have fewer requests");
        self.flush_count.min(u64::MAX >> Self::KEY_BITS) << Self::KEY_BITS | self.key as u64
    }
}

/// The answer to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    Done,
    /// The stored bytes follow.
    Data,
    /// All bytes are zeros, and do not follow.
    Zeros,
    /// The stored bytes follow, as for `Data`, but the layer that was read has no data in the range: each sector is
    /// either absent or a marker that hides the lower layers.
    Cleared,
    /// The digest of the stored bytes, with holes as zeros.
    DigestOf(Digest),
    /// The digest of stored bytes of which some blocks are **unproven**: they do not match their checksums, and a crash may
    /// be the reason.
    Unproven {
        digest: Digest,
        /// True if such a block may have a write of the copy's present incarnation.
        is_recent: bool,
    },
    Rows(Vec<Row>),
    Extents(ExtentList),
    /// The request has failed with this error number of errno(3).
    Failed(i32),
    /// The copy has accepted this higher view, and refuses the request.
    Superseded(ViewNumber),
}

/// A cryptographic hash of stored bytes.
pub type Digest = [u8; 32];

/// The function that computes a [`Digest`]. Only digests of the same function can be compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HashFunction {
    /// Every replica knows SHA-256, but it is slower than a drive on a processor without SHA instructions.
    Sha256,
    /// Replicas know BLAKE3 from protocol version 11 on.
    Blake3,
}

/// The error number of a read that meets an [unproven](Reply::Unproven) block: `EOWNERDEAD`.
pub const UNPROVEN: i32 = 130;
/// The error number of a digest of one block that is damaged, on a drive that can read: `EBADMSG`.
pub const ROTTEN: i32 = 74;
/// The error number of a probe of a copy that goes on with files which no path leads to: `ENOENT`.
pub const UNLINKED: i32 = 2;
/// The largest size of one write, read or digest.
pub const PAYLOAD_BYTES_MAX: u32 = 1 << 18;
/// The largest range of one [`Request::Hide`].
pub const HIDDEN_BYTES_MAX: u32 = 1 << 30;
/// The largest number of rows in one answer.
pub const ROWS_MAX: u32 = 1 << 16;
/// The largest number of regions in one [`Request::Settle`].
pub const SETTLED_MAX: usize = 1 << 14;
