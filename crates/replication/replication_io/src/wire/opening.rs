//! The first frame in each direction: an opening, which begins a session or gives an order, and the answer.
//!
//! When the replica reads an opening, it knows only the peer's certificate. The first bytes of an opening, and
//! the refusal that may answer it, are the same in all versions of the protocol.

use std::ops::RangeInclusive;

use uuid::Uuid;

use super::body::Body;
use super::header::{FrameHeader, FrameKind, Role};
use super::order::{OrderFrame, Report};
use super::refusal::OpeningRefusal;
use super::{ProtocolVersion, WireError, released_orders};
use model::{Checkpoint, FlushNumber, Incarnation, NodeName, ViewNumber, WriterId};
use replication::message::{Hello, Welcome};

/// The first bytes of every opening.
pub const MAGIC: [u8; 8] = *b"sealblk\0";

/// The first frame on a connection, from the writer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Opening {
    /// Begin a connection of a session.
    Hello(Hello),
    /// Carry out one order. The connection ends with the answer.
    Order(OrderFrame),
}

impl Opening {
    /// Appends the frame for a replica whose newest version is `newest`. It offers all versions up to that one that
    /// have such a frame.
    ///
    /// Fails, appending nothing, for values out of bounds, and for an order that no such version supports.
    pub fn encode(&self, newest: ProtocolVersion, out: &mut Vec<u8>) -> Result<(), WireError> {
        match self {
            Self::Hello(hello) => {
                let mut body = begin(FrameKind::Hello, newest);
                body.extend_from_slice(&hello.channel.to_le_bytes());
                body.extend_from_slice(&[hello.proof.is_some().into(), 0]);
                body.extend_from_slice(&hello.session.to_le_bytes());
                body.extend_from_slice(hello.volume.as_bytes());
                body.extend_from_slice(hello.writer.attachment.as_bytes());
                if let Some(proof) = &hello.proof {
                    body.extend_from_slice(proof);
                }
                body.extend_from_slice(hello.writer.node.as_str().as_bytes());
                FrameHeader { view: hello.view, ..FrameHeader::of(FrameKind::Hello) }.append(&body, out)
            }
            Self::Order(frame) => match frame.order.oldest_version() {
                Some(oldest) if newest < oldest => Err(WireError::UnknownOrder),
                Some(oldest) => frame.encode(offer(oldest..=newest), out),
                None if newest > released_orders::LAST => frame.encode(begin(FrameKind::Order, newest), out),
                // All of the old frames offer the same versions, so any of their kinds will do.
                None => released_orders::encode_order(frame, begin(FrameKind::Describe, newest), out),
            },
        }
    }

    /// Decodes an opening, and chooses the version of the connection: the highest that both sides speak.
    ///
    /// After an error, the replica answers with its [`refusal_code`](WireError::refusal_code).
    pub fn decode(header: &FrameHeader, body: &[u8]) -> Result<(Opening, ProtocolVersion), WireError> {
        header.expect(Role::Opening)?;
        let kind = header.kind;
        let view = header.view;
        let mut body = Body::new(header, body)?;
        if body.array()? != MAGIC {
            return Err(WireError::Magic);
        }
        // The rest has the layout of the lowest offered version.
        let version = ProtocolVersion::choose(body.u16()?, body.u16()?, versions(kind))?;
        let opening = match kind {
            FrameKind::Hello => Self::Hello(decode_hello(view, &mut body)?),
            FrameKind::Order => Self::Order(OrderFrame::decode(view, &mut body)?),
            _ => Self::Order(released_orders::decode_order(kind, view, &mut body)?),
        };
        body.end()?;
        Ok((opening, version))
    }
}

/// Builds the start of an opening's body: the magic, and the range of versions that it offers.
fn begin(kind: FrameKind, newest: ProtocolVersion) -> Vec<u8> {
    let versions = versions(kind);
    offer(*versions.start()..=newest.min(*versions.end()))
}

fn offer(versions: RangeInclusive<ProtocolVersion>) -> Vec<u8> {
    let mut body = Vec::with_capacity(256);
    body.extend_from_slice(&MAGIC);
    body.extend_from_slice(&versions.start().number().to_le_bytes());
    body.extend_from_slice(&versions.end().number().to_le_bytes());
    body
}

/// The versions of this code that have such an opening.
fn versions(kind: FrameKind) -> RangeInclusive<ProtocolVersion> {
    match kind {
        FrameKind::Hello => ProtocolVersion::LOWEST..=ProtocolVersion::newest_spoken(),
        FrameKind::Order => ProtocolVersion::V5..=ProtocolVersion::newest_spoken(),
        _ => ProtocolVersion::LOWEST..=released_orders::LAST,
    }
}

/// Extracts the volume's id from a hello of protocol version 1, which this code does not speak. The id has not moved
/// since.
pub fn volume_of_first_release(header: &FrameHeader, body: &[u8]) -> Option<Uuid> {
    let highest_version = body.get(10..12)?;
    if header.kind != FrameKind::Hello || highest_version != [1, 0] {
        return None;
    }
    Uuid::from_slice(body.get(24..40)?).ok()
}

/// The answer to an opening.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The replica accepts a `Hello`. Requests may follow.
    Welcome {
        /// The version of all later frames.
        version: ProtocolVersion,
        /// The state of the copy.
        welcome: Welcome,
    },
    /// The replica has carried out an order. The connection ends.
    Report {
        /// The version of this answer.
        version: ProtocolVersion,
        /// The result of the order.
        report: Report,
    },
    /// The replica refuses the opening. The connection ends.
    Refused(OpeningRefusal),
}

impl Answer {
    /// Appends the frame. Fails, appending nothing, for values out of bounds.
    pub fn encode(&self, out: &mut Vec<u8>) -> Result<(), WireError> {
        let begin = |version: &ProtocolVersion| version.number().to_le_bytes().to_vec();
        match self {
            Self::Welcome { version, welcome } => Self::encode_welcome(welcome, *version, begin(version), out),
            Self::Report { version, report } if *version > released_orders::LAST => report.encode(begin(version), out),
            Self::Report { version, report } => released_orders::encode_report(report, begin(version), out),
            Self::Refused(refusal) => refusal.encode(out),
        }
    }

    /// Appends a `Welcome`. `body` must already contain the version.
    pub(super) fn encode_welcome(
        welcome: &Welcome,
        version: ProtocolVersion,
        mut body: Vec<u8>,
        out: &mut Vec<u8>,
    ) -> Result<(), WireError> {
        body.extend_from_slice(welcome.incarnation.0.as_bytes());
        body.extend_from_slice(welcome.attachment.unwrap_or_default().as_bytes());
        body.extend_from_slice(&welcome.checkpoint.0.to_le_bytes());
        if version >= ProtocolVersion::V10 {
            let last_flush = welcome.last_flush.unwrap_or_default();
            body.extend_from_slice(&last_flush.view.0.to_le_bytes());
            body.extend_from_slice(&last_flush.count.to_le_bytes());
        }
        FrameHeader { view: welcome.accepted, ..FrameHeader::of(FrameKind::Welcome) }.append(&body, out)
    }

    /// Decodes an answer. Fails if the frame is none, or chooses a version that was not offered.
    pub fn decode(header: &FrameHeader, body: &[u8]) -> Result<Answer, WireError> {
        header.expect(Role::Answer)?;
        let mut body = Body::new(header, body)?;
        if header.kind == FrameKind::Refused {
            return OpeningRefusal::decode(header.view, body).map(Answer::Refused);
        }
        let version = ProtocolVersion::try_from(body.u16()?)?;
        let answer = match header.kind {
            FrameKind::Welcome => {
                Answer::Welcome { version, welcome: decode_welcome(version, header.view, &mut body)? }
            }
            _ if (header.kind == FrameKind::Report) != (version > released_orders::LAST) => {
                return Err(WireError::UnknownVersion { number: version.number() });
            }
            FrameKind::Report => Answer::Report { version, report: Report::decode(&mut body)? },
            kind => Answer::Report { version, report: released_orders::decode_report(kind, &mut body)? },
        };
        body.end()?;
        Ok(answer)
    }

    /// Returns the report, if this is the answer to an order.
    pub fn into_report(self) -> Option<Report> {
        match self {
            Self::Report { report, .. } => Some(report),
            // In versions 2 to 4 this also answers an order to make a copy.
            Self::Welcome { welcome, version } if version <= released_orders::LAST => Some(Report::Created(welcome)),
            _ => None,
        }
    }
}

fn decode_hello(view: ViewNumber, body: &mut Body<'_>) -> Result<Hello, WireError> {
    let channel = body.u16()?;
    let has_proof = decode_has_proof(FrameKind::Hello, body.array::<2>()?)?;
    let session = body.u64()?;
    let volume = body.uuid()?;
    let attachment = body.uuid()?;
    let proof = if has_proof { Some(body.array()?) } else { None };
    let node = str::from_utf8(body.remainder());
    let node = node.map_err(|_| WireError::Field { kind: FrameKind::Hello, field: "node name" })?;
    let node: NodeName = node.parse().map_err(|source| WireError::Node { source })?;
    Ok(Hello { volume, view, writer: WriterId { node, attachment }, session, channel, proof })
}

fn decode_welcome(version: ProtocolVersion, accepted: ViewNumber, body: &mut Body<'_>) -> Result<Welcome, WireError> {
    let incarnation = Incarnation(body.uuid()?);
    let attachment = Some(body.uuid()?).filter(|attachment| !attachment.is_nil());
    let checkpoint = Checkpoint(body.u64()?);
    let mut last_flush = None;
    if version >= ProtocolVersion::V10 {
        last_flush = Some(FlushNumber { view: ViewNumber(body.u64()?), count: body.u64()? });
    }
    Ok(Welcome { incarnation, accepted, attachment, checkpoint, last_flush })
}

/// Appends the middle of an order's body: the flag for a proof, `fields`, and then the proof itself.
pub(super) fn append_proof(body: &mut Vec<u8>, proof: &Option<[u8; 64]>, fields: &[u8]) {
    body.extend_from_slice(&[proof.is_some().into(), 0, 0, 0]);
    body.extend_from_slice(fields);
    if let Some(proof) = proof {
        body.extend_from_slice(proof);
    }
}

/// Decodes the flag that says whether a proof follows. The bytes after the flag must be zeros.
pub(super) fn decode_has_proof<const N: usize>(kind: FrameKind, bytes: [u8; N]) -> Result<bool, WireError> {
    match bytes.split_first() {
        Some((flag @ (0 | 1), reserved)) if reserved.iter().all(|byte| *byte == 0) => Ok(*flag == 1),
        _ => Err(WireError::Field { kind, field: "proof" }),
    }
}

/// The shortest opening: the magic and the two version numbers.
pub(super) const OPENING_BODY_BYTES_MIN: u32 = 12;
/// The longest hello. It is more than is needed today, so that the versions in a later release's hello can still be
/// read.
pub(super) const HELLO_BODY_BYTES_MAX: u32 = 1024;
/// The length of a welcome before version 10, and from then on.
pub(super) const WELCOME_BODY_BYTES: RangeInclusive<u32> = 42..=58;
