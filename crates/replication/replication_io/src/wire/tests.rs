//! The bytes of every frame, what becomes of damaged ones, and round trips.

mod cleared_frames;
mod frames;
mod snapshot_frames;
mod upkeep_frames;

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use frames::{any_frame, bytes, pinned_view, request};
use model::{View, ViewNumber};
use replication::message::Request;

/// Any frame, by the decoder that takes it.
#[derive(Clone, Debug, PartialEq)]
enum Frame {
    /// With the newest version that it offers.
    Opening(Opening, ProtocolVersion),
    Answer(Answer),
    Request(RequestFrame),
    Reply(ReplyFrame, u32),
    Query(Query),
    Finding(Finding),
}

impl Frame {
    fn encode(&self) -> Result<Vec<u8>, WireError> {
        let mut out = Vec::new();
        match self {
            Self::Opening(opening, newest) => opening.encode(*newest, &mut out),
            Self::Answer(answer) => answer.encode(&mut out),
            Self::Request(frame) => frame.encode(&mut out),
            Self::Reply(frame, payload_bytes) => frame.encode(*payload_bytes, &mut out),
            Self::Query(query) => query.encode(&mut out),
            Self::Finding(finding) => finding.encode(&mut out),
        }?;
        Ok(out)
    }

    /// Reads a frame as a connection would: the header first, and then as many bytes as it announces.
    fn decode(bytes: &[u8]) -> Result<Frame, WireError> {
        let header = FrameHeader::parse(bytes.first_chunk().expect("a whole header"))?;
        let (header, body) = match bytes[HEADER_BYTES..].split_first_chunk() {
            _ if !header.has_layer() => (header, &bytes[HEADER_BYTES..]),
            Some((layer, body)) => (header.with_layer(*layer), body),
            None => return Err(WireError::BodyMismatch { kind: header.kind() }),
        };
        match header.kind().role() {
            Role::Opening => Opening::decode(&header, body).map(|(opening, version)| Frame::Opening(opening, version)),
            Role::Answer => Answer::decode(&header, body).map(Frame::Answer),
            Role::Request => RequestFrame::decode(&header, body).map(Frame::Request),
            Role::Query => Query::decode(&header, body).map(Frame::Query),
            Role::Finding => Finding::decode(&header, body).map(Frame::Finding),
            Role::Reply => {
                let payload_bytes = if header.is_payload() { header.body_bytes() } else { 0 };
                ReplyFrame::decode(&header, body).map(|frame| Frame::Reply(frame, payload_bytes))
            }
        }
    }
}

fn pinned() -> Vec<(&'static str, Frame, String)> {
    [frames::pinned(), snapshot_frames::pinned(), cleared_frames::pinned(), upkeep_frames::pinned()].concat()
}

#[test]
fn frame_bytes_are_pinned() {
    let mut kinds = Vec::new();
    for (name, frame, hex) in pinned() {
        let bytes = bytes(&hex);
        assert_eq!(frame.encode().unwrap(), bytes, "{name} encoded");
        assert_eq!(Frame::decode(&bytes).unwrap(), frame, "{name} decoded");
        seeds::assert_seed("replication", name, &bytes);
        kinds.push(bytes[0]);
    }
    let known: Vec<u8> = (0..=u8::MAX).filter(|byte| FrameKind::try_from(*byte).is_ok()).collect();
    kinds.sort_unstable();
    kinds.dedup();
    assert_eq!(kinds, known, "a kind has no pinned frame");
}

/// Nodes of earlier releases read and send these while a cluster is upgraded.
#[test]
fn frames_of_a_version_stay_as_they_are() {
    let versions = [
        (include_str!("tests/version-4.txt"), 29),
        (include_str!("tests/version-5.txt"), 21),
        (include_str!("tests/version-6.txt"), 27),
        (include_str!("tests/version-7.txt"), 27),
        (include_str!("tests/version-8.txt"), 29),
        (include_str!("tests/version-9.txt"), 41),
    ];
    for (frames, kinds_of_version) in versions {
        let mut kinds = BTreeSet::new();
        for (name, hex) in frames.lines().filter_map(|line| line.split_once(' ')).filter(|(name, _)| *name != "#") {
            let sent = bytes(hex);
            let frame = Frame::decode(&sent).unwrap_or_else(|error| panic!("{name}: {error}"));
            let mut again = frame.encode().unwrap();
            if matches!(frame, Frame::Opening(..)) {
                // The lowest version that is offered may rise.
                again[HEADER_BYTES + 8] = sent[HEADER_BYTES + 8];
            }
            assert_eq!(again, sent, "{name} is sent with other bytes");
            kinds.insert(sent[0]);
        }
        assert_eq!(kinds.len(), kinds_of_version, "one frame of each kind");
    }
}

#[test]
fn truncated_frame_is_refused() {
    for (name, _, hex) in pinned() {
        let bytes = bytes(&hex);
        for len in HEADER_BYTES..bytes.len() {
            // The connection ended within the body.
            let cut = Frame::decode(&bytes[..len]);
            assert!(matches!(cut, Err(WireError::BodyMismatch { .. })), "{name} cut to {len}: {cut:?}");
            // The body is announced as short as it is.
            let mut honest = bytes[..len].to_vec();
            honest[4..8].copy_from_slice(&((len - HEADER_BYTES) as u32).to_le_bytes());
            check_accepted(&honest);
        }
        let mut longer = bytes.clone();
        longer.push(0);
        assert!(matches!(Frame::decode(&longer), Err(WireError::BodyMismatch { .. })), "{name}");
    }
}

#[test]
fn flipped_bit_is_detected_or_changes_frame() {
    for (name, frame, hex) in pinned() {
        let whole = bytes(&hex);
        for bit in 0..whole.len() * 8 {
            let mut flipped = whole.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            if let Some(other) = check_accepted(&flipped) {
                // An offer of more versions is the only thing of a frame that decoding does not give back.
                assert!(other != frame || matches!(frame, Frame::Opening(..)), "{name}: bit {bit} says nothing");
            }
            fuzz::decode(&flipped);
        }
    }
}

#[test]
fn unused_fields_must_be_zero() {
    let parse = |change: &dyn Fn(&mut [u8; HEADER_BYTES])| {
        let mut header = [0; HEADER_BYTES];
        header[0] = FrameKind::Done as u8;
        change(&mut header);
        FrameHeader::parse(&header)
    };
    assert!(parse(&|_| ()).is_ok());
    assert!(matches!(parse(&|header| header[0] = 0x7f), Err(WireError::UnknownKind { kind: 0x7f })));
    assert!(matches!(parse(&|header| header[1] = 1), Err(WireError::UnknownFlags { flags: 1, .. })));
    assert!(matches!(parse(&|header| header[3] = 1), Err(WireError::NotZero { field: "reserved", .. })));
    assert!(matches!(parse(&|header| header[8] = 1), Err(WireError::NotZero { field: "view", .. })));
    assert!(matches!(parse(&|header| header[31] = 1), Err(WireError::NotZero { field: "offset", .. })));
    let opened = parse(&|header| (header[0], header[4], header[16]) = (FrameKind::Hello as u8, 64, 1));
    assert!(matches!(opened, Err(WireError::NotZero { field: "id", .. })));
    let asked = parse(&|header| (header[0], header[4], header[8]) = (FrameKind::Describe as u8, 28, 1));
    assert!(matches!(asked, Err(WireError::NotZero { field: "view", .. })));
    let flagged = |kind, flags, bytes| {
        parse(&|header| (header[0], header[1], header[4]) = (kind as u8, flags, bytes)).map_err(|error| match error {
            WireError::UnknownFlags { flags, .. } => flags,
            error => panic!("{error}"),
        })
    };
    assert!(flagged(FrameKind::Write, 3, 1).is_ok() && flagged(FrameKind::Zero, 1, 8).is_ok());
    assert_eq!(flagged(FrameKind::Write, 8, 1), Err(8));
    assert_eq!(flagged(FrameKind::Rows, 4, 4), Err(4));
    assert_eq!(flagged(FrameKind::Zero, 2, 8), Err(2));
    assert_eq!(flagged(FrameKind::Data, 2, 1), Err(2));
}

#[test]
fn only_superseded_refusal_carries_view() {
    let refused = |code: u16| {
        let mut frame = vec![FrameKind::Refused as u8, 0, 0, 0, 2, 0, 0, 0, 6];
        frame.resize(HEADER_BYTES, 0);
        frame.extend_from_slice(&code.to_le_bytes());
        Frame::decode(&frame)
    };
    let Ok(Frame::Answer(Answer::Refused(refusal))) = refused(4) else { panic!("{:?}", refused(4)) };
    assert_eq!(refusal.accepted(), Some(ViewNumber(6)));
    assert!(matches!(refused(8), Err(WireError::NotZero { field: "view", .. })));
}

/// The largest body of each kind, as `docs/protocol.md` has it.
#[test]
fn frame_bodies_are_bounded() {
    for (kind, bytes_min, bytes_max, unit) in [
        (FrameKind::Hello, 12, 1024, 1),
        (FrameKind::Create, 12, 99_328, 1),
        (FrameKind::Accept, 1, 65_536, 1),
        (FrameKind::Write, 1, 1 << 18, 1),
        (FrameKind::Clear, 68, 68, 1),
        (FrameKind::Cleared, 68, 68, 1),
        (FrameKind::Zero, 8, 8, 1),
        (FrameKind::Flush, 0, 0, 1),
        (FrameKind::Read, 4, 4, 1),
        (FrameKind::Rows, 4, 4, 1),
        (FrameKind::Settle, 0, 196_608, 12),
        (FrameKind::Ping, 0, 0, 1),
        (FrameKind::Describe, 12, 1024, 1),
        (FrameKind::Digest, 4, 4, 1),
        (FrameKind::Examine, 12, 1024, 1),
        (FrameKind::Examined, 47, 65_582, 1),
        (FrameKind::Measure, 12, 1024, 1),
        (FrameKind::Order, 12, 262_144, 1),
        (FrameKind::Report, 3, 262_144, 1),
        (FrameKind::Measured, 18, 18, 1),
        (FrameKind::Welcome, 42, 58, 1),
        (FrameKind::Refused, 2, 1026, 1),
        (FrameKind::Done, 0, 0, 1),
        (FrameKind::Data, 1, 1 << 18, 1),
        (FrameKind::RowList, 0, 524_288, 8),
        (FrameKind::Failed, 4, 4, 1),
        (FrameKind::Superseded, 0, 0, 1),
        (FrameKind::Zeros, 0, 0, 1),
        (FrameKind::Description, 3, 32_770, 1),
        (FrameKind::DigestOf, 32, 32, 1),
        (FrameKind::SnapshotRead, 4, 4, 1),
        (FrameKind::SnapshotSeek, 1, 1, 1),
        (FrameKind::SnapshotData, 1, 1 << 18, 1),
        (FrameKind::SnapshotZeros, 0, 0, 1),
        (FrameKind::SnapshotFound, 0, 0, 1),
        (FrameKind::SnapshotWithheld, 1, 1024, 1),
    ] {
        let parse = |bytes: u32| {
            let mut header = [0; HEADER_BYTES];
            header[0] = kind as u8;
            header[4..8].copy_from_slice(&bytes.to_le_bytes());
            FrameHeader::parse(&header)
        };
        for good in [bytes_min, bytes_max] {
            assert_eq!(parse(good).unwrap().body_bytes(), good, "{kind}");
        }
        for bad in [bytes_min.checked_sub(1), Some(bytes_max + unit), (unit > 1).then_some(1), Some(u32::MAX)] {
            let refused = bad.map(parse).map(|result| matches!(result, Err(WireError::BodyLength { .. })));
            assert_ne!(refused, Some(false), "{kind} with {bad:?} bytes");
        }
    }
}

#[test]
fn frame_in_wrong_role_is_refused() {
    for (name, _, hex) in pinned() {
        let bytes = bytes(&hex);
        let header = FrameHeader::parse(bytes.first_chunk().unwrap()).unwrap();
        let layer_bytes = if header.has_layer() { LAYER_BYTES } else { 0 };
        let body = &bytes[HEADER_BYTES + layer_bytes..];
        let taken = [
            (Role::Opening, Opening::decode(&header, body).map(drop)),
            (Role::Answer, Answer::decode(&header, body).map(drop)),
            (Role::Request, RequestFrame::decode(&header, body).map(drop)),
            (Role::Reply, ReplyFrame::decode(&header, body).map(drop)),
            (Role::Query, Query::decode(&header, body).map(drop)),
            (Role::Finding, Finding::decode(&header, body).map(drop)),
        ];
        for (role, result) in taken {
            let belongs = header.expect(role).is_ok();
            assert_eq!(result.is_ok(), belongs, "{name} as {role}");
            assert!(belongs || matches!(result, Err(WireError::Misplaced { .. })), "{name} as {role}");
        }
    }
}

#[test]
fn invalid_opening_has_specific_error() {
    let (_, _, hex) = pinned().swap_remove(0);
    let open = |at: usize, change: &[u8]| {
        let mut bytes = bytes(&hex);
        bytes[HEADER_BYTES + at..][..change.len()].copy_from_slice(change);
        Frame::decode(&bytes)
    };
    let refusal = |result: Result<Frame, WireError>| result.unwrap_err().refusal_code();
    assert!(matches!(open(0, b"S"), Err(WireError::Magic)));
    assert_eq!(refusal(open(0, b"S")), RefusalCode::Malformed);
    assert!(open(10, &[9, 0]).is_ok(), "versions 2 to 9 have one in common with us");
    assert!(matches!(open(8, &[70, 0, 90, 0]), Err(WireError::NoCommonVersion { lowest: 70, highest: 90 })));
    assert_eq!(refusal(open(8, &[70, 0, 90, 0])), RefusalCode::Version);
    assert_eq!(refusal(open(8, &[2, 0, 1, 0])), RefusalCode::Malformed);
    assert!(matches!(open(14, &[2]), Err(WireError::Field { field: "proof", .. })));
    assert!(matches!(open(56 + 64, b"N"), Err(WireError::Node { .. })));
    assert!(matches!(open(56 + 64, b"\xff"), Err(WireError::Field { field: "node name", .. })));
}

/// What comes before the versions are known must be understood from a version that is not known yet.
#[test]
fn opening_of_unknown_version_is_refused() {
    let mut frame = vec![FrameKind::Hello as u8, 0, 0, 0];
    frame.extend_from_slice(&700u32.to_le_bytes());
    frame.extend_from_slice(&[0; 24]);
    frame.extend_from_slice(b"sealblk\0\x46\0\x50\0");
    frame.resize(HEADER_BYTES + 700, 0xee);
    assert!(matches!(Frame::decode(&frame), Err(WireError::NoCommonVersion { lowest: 70, highest: 80 })));
}

#[test]
fn invalid_view_is_neither_sent_nor_accepted() {
    let mut view = pinned_view();
    view.lease_ms = 0;
    let encoded = Frame::Request(request(Request::Accept(Box::new(view.clone())))).encode();
    assert!(matches!(encoded, Err(WireError::View { .. })));
    let accept = |json: &str| {
        let mut frame = vec![FrameKind::Accept as u8, 0, 0, 0];
        frame.extend_from_slice(&(json.len() as u32).to_le_bytes());
        frame.extend_from_slice(&[0; 24]);
        frame.extend_from_slice(json.as_bytes());
        Frame::decode(&frame)
    };
    let json = serde_json::to_string(&view).unwrap();
    assert!(matches!(accept(&json), Err(WireError::View { .. })));
    let json = serde_json::to_string(&pinned_view()).unwrap();
    assert!(accept(&json).is_ok());
    for broken in [
        json.replace("number", "digit"),
        format!("{json}{{"),
        json.replace("node-a", "Node"),
        json.replace("\"attachment", "\"attached"),
        "[".repeat(60_000),
    ] {
        assert!(matches!(accept(&broken), Err(WireError::ViewSyntax { .. })));
    }
}

#[test]
fn create_must_match_view_of_header() {
    let (name, _, hex) = pinned().swap_remove(2);
    assert_eq!(name, "create");
    let mut bytes = bytes(&hex);
    bytes[8] = 6;
    assert!(matches!(Frame::decode(&bytes), Err(WireError::ViewNumber { view: ViewNumber(6), .. })));
    for superblock in [vec![], vec![b' '; SUPERBLOCK_BYTES_MAX + 1]] {
        let View { volume, number: view, .. } = pinned_view();
        let order = Order::Create { superblock, view: Box::new(pinned_view()) };
        let opening = Opening::Order(OrderFrame { volume, view, proof: None, order });
        for newest in [ProtocolVersion::V4, ProtocolVersion::V5] {
            let mut out = Vec::new();
            assert!(matches!(opening.encode(newest, &mut out), Err(WireError::Field { field: "superblock", .. })));
            assert!(out.is_empty());
        }
    }
}

#[test]
fn description_is_bounded_and_has_offered_version() {
    let describe = |version, superblock| Answer::Report { version, report: Report::Described { superblock } };
    for superblock in [vec![], vec![b' '; SUPERBLOCK_BYTES_MAX + 1]] {
        let mut out = Vec::new();
        let released = describe(ProtocolVersion::V2, superblock.clone()).encode(&mut out);
        assert!(matches!(released, Err(WireError::BodyLength { .. })));
        let today = describe(ProtocolVersion::V5, superblock).encode(&mut out);
        assert!(matches!(today, Err(WireError::Field { field: "superblock", .. })));
        assert!(out.is_empty());
    }
    let largest = Frame::Answer(describe(ProtocolVersion::V2, vec![b' '; SUPERBLOCK_BYTES_MAX]));
    let mut bytes = largest.encode().unwrap();
    assert_eq!(Frame::decode(&bytes).unwrap(), largest);
    bytes[HEADER_BYTES] = 9;
    assert!(matches!(Frame::decode(&bytes), Err(WireError::UnknownVersion { number: 9 })));
}

/// A replica says so to the peer, which may give up what it wanted. Other members of the JSON are for replicas that know them.
#[test]
fn order_of_later_release_is_unknown_and_later_members_are_ignored() {
    let (_, frame, _) = pinned().into_iter().find(|(name, ..)| *name == "order-measure").unwrap();
    let decode = |json: &str| {
        let mut bytes = frame.encode().unwrap();
        bytes.truncate(HEADER_BYTES + 32);
        bytes.extend_from_slice(json.as_bytes());
        bytes[4..8].copy_from_slice(&(32 + json.len() as u32).to_le_bytes());
        match Frame::decode(&bytes) {
            Ok(Frame::Opening(Opening::Order(frame), _)) => Ok(frame.order),
            other => Err(other.unwrap_err()),
        }
    };
    assert_eq!(decode(r#"{"order":"snapshot","name":"monday","size_bytes":[]}"#).unwrap(), Order::Unknown);
    assert_eq!(decode(r#"{"order":"measure","unit":"bytes"}"#).unwrap(), Order::Measure);
    for broken in ["", "{}", r#"{"order":"lengthen"}"#, r#"{"order":"delete"}}"#, r#""measure""#] {
        assert!(matches!(decode(broken), Err(WireError::Json { .. })), "{broken}");
    }
}

/// The frames of version 4 cannot say it, and a replica of that version would not know it.
#[test]
fn order_of_later_release_is_not_sent_to_older_replica() {
    let frame = OrderFrame { volume: pinned_view().volume, view: ViewNumber::NONE, proof: None, order: Order::Unknown };
    let mut out = Vec::new();
    let sent = Opening::Order(frame).encode(ProtocolVersion::V4, &mut out);
    assert!(matches!(sent, Err(WireError::UnknownOrder)) && out.is_empty());
}

proptest! {
    #[test]
    fn encoded_frames_decode_to_themselves(frame in any_frame()) {
        let bytes = frame.encode().unwrap();
        prop_assert_eq!(Frame::decode(&bytes).unwrap(), frame);
        fuzz::decode(&bytes);
    }

    #[test]
    fn decoding_any_bytes_does_not_panic(
        kind in prop::sample::select((0..=u8::MAX).filter(|byte| FrameKind::try_from(*byte).is_ok()).collect::<Vec<_>>()),
        body in prop::collection::vec(any::<u8>(), 0..200),
        rest in any::<[u64; 3]>(),
        sparse in any::<[bool; 3]>(),
    ) {
        let mut frame = vec![kind, 0, 0, 0];
        frame.extend_from_slice(&(body.len() as u32).to_le_bytes());
        for (value, used) in rest.into_iter().zip(sparse) {
            frame.extend_from_slice(&if used { value } else { 0 }.to_le_bytes());
        }
        frame.extend_from_slice(&body);
        fuzz::decode(&frame);
    }
}

/// Decodes what may be no frame. One that is must be encoded and decoded again to the same.
fn check_accepted(bytes: &[u8]) -> Option<Frame> {
    if bytes.len() < HEADER_BYTES {
        return None;
    }
    let frame = Frame::decode(bytes).ok()?;
    let again = frame.encode().expect("what can be read can be sent");
    assert_eq!(Frame::decode(&again).unwrap(), frame);
    Some(frame)
}
