//! Errors of frames.

use super::header::{FrameKind, Role};
use super::refusal::RefusalCode;
use super::version::ProtocolVersion;
use model::{NodeNameError, ViewError, ViewNumber};

/// The reason why a frame could not be decoded or encoded. The connection must be closed, because the start of the next
/// frame is unknown.
#[derive(Debug, thiserror::Error)]
pub enum WireError {
    /// The kind is unknown: of a later version, or not a frame at all.
    #[error("a frame is of kind {kind:#04x}, which protocol version {} does not have: check that the peer is a sealblk, and which version it runs", ProtocolVersion::HIGHEST.number())]
    UnknownKind {
        /// The byte of the kind.
        kind: u8,
    },
    /// Frames of this kind do not have such a flag.
    #[error("a frame {kind} has the flags {flags:#04x}, which mean nothing there: check which version the peer runs")]
    UnknownFlags {
        /// The kind of the frame.
        kind: FrameKind,
        /// All its flags.
        flags: u8,
    },
    /// A field that frames of this kind do not use is not zero.
    #[error("a frame {kind} fills the field {field}, which it does not use: check which version the peer runs")]
    NotZero {
        /// The kind of the frame.
        kind: FrameKind,
        /// The field.
        field: &'static str,
    },
    /// The body is shorter or longer than this kind allows, or ends within a value.
    #[error(
        "a frame {kind} announces a body of {bytes} bytes, which it cannot have: check which version the peer runs"
    )]
    BodyLength {
        /// The kind of the frame.
        kind: FrameKind,
        /// The announced length of the body.
        bytes: u64,
    },
    /// The body does not have the announced length, or its parts do not fill it.
    #[error("the body of a frame {kind} does not have the bytes that it announces: close the connection")]
    BodyMismatch {
        /// The kind of the frame.
        kind: FrameKind,
    },
    /// A frame of this kind is not allowed at this point of the connection.
    #[error("a frame {kind} came where only {expected} may come: check that writer and replica are not mixed up")]
    Misplaced {
        /// The kind of the frame.
        kind: FrameKind,
        /// The frames that may come here.
        expected: Role,
    },
    /// The answer belongs to another opening.
    #[error("the answer is one to another opening: check which version the peer runs")]
    WrongAnswer,
    /// The order belongs to a version of the protocol that one of the two sides does not speak.
    #[error("sealblk {} does not know this order: upgrade the replica's node", env!("CARGO_PKG_VERSION"))]
    UnknownOrder,
    /// No view has this number.
    #[error("a frame {kind} is of view {view}, and no view has that number: close the connection")]
    ViewNumber {
        /// The kind of the frame.
        kind: FrameKind,
        /// The number.
        view: ViewNumber,
    },
    /// The opening does not begin as those of this protocol.
    #[error("a connection was opened with other bytes than sealblk's: check that the peer is a sealblk")]
    Magic,
    /// The lowest offered version is above the highest.
    #[error("a writer offers the protocol versions {lowest} to {highest}, which is no range: close the connection")]
    VersionRange {
        /// The lowest version.
        lowest: u16,
        /// The highest version.
        highest: u16,
    },
    /// This code has none of the offered versions.
    #[error(
        "the writer speaks versions {lowest} to {highest} of the protocol, and this replica, of sealblk {}, speaks {} to {}: \
         upgrade {} first",
        env!("CARGO_PKG_VERSION"), ProtocolVersion::LOWEST.number(), ProtocolVersion::HIGHEST.number(),
        if *highest < ProtocolVersion::LOWEST.number() { "the writer's node" } else { "this replica" }
    )]
    NoCommonVersion {
        /// The lowest offered version.
        lowest: u16,
        /// The highest offered version.
        highest: u16,
    },
    /// The replica chose a version that was not offered.
    #[error("a replica chose protocol version {number}, which it was not offered: check which version it runs")]
    UnknownVersion {
        /// The number.
        number: u16,
    },
    /// The field cannot have this value.
    #[error("a frame {kind} has an impossible {field}: check which version the peer runs")]
    Field {
        /// The kind of the frame.
        kind: FrameKind,
        /// The field.
        field: &'static str,
    },
    /// A range of bytes or regions is empty, too long, or overflows.
    #[error("a frame {kind} is about {len} from {offset}, which is no possible range: close the connection")]
    Range {
        /// The kind of the frame.
        kind: FrameKind,
        /// The beginning of the range.
        offset: u64,
        /// Its length.
        len: u64,
    },
    /// The name of the writer's node is not valid.
    #[error("a writer names its node wrongly: {source}")]
    Node {
        /// The defect of the name.
        source: NodeNameError,
    },
    /// The JSON of an order or a report is not valid.
    #[error("the JSON in a frame {kind} cannot be read: {source}: check which version the peer runs")]
    Json {
        /// The kind of the frame.
        kind: FrameKind,
        /// The error of the parser.
        source: serde_json::Error,
    },
    /// The JSON of a view is not valid.
    #[error("the view in a frame {kind} cannot be read: {source}: check which version the peer runs")]
    ViewSyntax {
        /// The kind of the frame.
        kind: FrameKind,
        /// The error of the parser.
        source: serde_json::Error,
    },
    /// The view contradicts itself.
    #[error("a frame {kind} has a view that is not valid: {source}")]
    View {
        /// The kind of the frame.
        kind: FrameKind,
        /// The defect of the view.
        source: ViewError,
    },
    /// The reason of a refusal is unknown.
    #[error("a replica refused for reason {code}, which is unknown here: see that replica's log")]
    UnknownRefusal {
        /// The number of the reason.
        code: u16,
    },
}

impl WireError {
    /// The replica's answer to an opening with this error.
    pub fn refusal_code(&self) -> RefusalCode {
        match self {
            Self::NoCommonVersion { .. } => RefusalCode::Version,
            Self::UnknownOrder => RefusalCode::UnknownOrder,
            _ => RefusalCode::Malformed,
        }
    }
}
