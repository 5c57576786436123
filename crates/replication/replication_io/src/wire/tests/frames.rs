//! The frames that the tests are about: one of each kind with its bytes, and any.

use proptest::prelude::*;
use uuid::Uuid;

use super::Frame;
use crate::wire::{
    Answer, FreeSpace, Opening, OpeningRefusal, Order, OrderFrame, ProtocolVersion, RefusalCode, ReplyFrame, Report,
    RequestFrame,
};
use model::{
    Checkpoint, FailureMode, History, Incarnation, LEASE_MS_MAX, MEMBERS_MAX, Member, MemberState, Reign, View,
    ViewNumber, WriterId,
};
use replication::message::{Examination, HashFunction, Hello, PAYLOAD_BYTES_MAX, ROWS_MAX, Reply, Request, Welcome};
use replication::presence::Presence;
use replication::region::{RegionIndex, Row, Stamp};

/// One frame of each kind and its bytes in hexadecimal, also found in the fuzzing corpus by its name.
pub(super) fn pinned() -> Vec<(&'static str, Frame, String)> {
    let view = Box::new(pinned_view());
    let view_hex = hex(PINNED_VIEW.as_bytes());
    let welcome = Welcome {
        incarnation: INCARNATION,
        accepted: ViewNumber(4),
        attachment: Some(writer().attachment),
        checkpoint: Checkpoint(9),
        last_flush: None,
    };
    let examination = Examination {
        view: view.clone(),
        checkpoint: Checkpoint(9),
        noted_s: 1_800_000_000,
        open_regions: 3,
        intact: None,
        merged_for_bytes: None,
    };
    let presence = Presence { attachment: Some(writer().attachment), silent_ms: 2000, guest_is_running: true };
    let rows = vec![
        Row { written: ViewNumber(5).into(), intent: true },
        Row { written: Stamp::from(ViewNumber(3)).next(), intent: false },
    ];
    let reply = |reply, payload_bytes| Frame::Reply(ReplyFrame { id: ID, reply, cleared: None }, payload_bytes);
    let order = |version, view, proof, order| {
        Frame::Opening(Opening::Order(OrderFrame { volume: VOLUME, view: ViewNumber(view), proof, order }), version)
    };
    let released = |view, proof, what| order(ProtocolVersion::V4, view, proof, what);
    let report = |version, report| Frame::Answer(Answer::Report { version, report });
    let create = Order::Create { superblock: b"{}\n".to_vec(), view: view.clone() };
    let described = Report::Described { superblock: b"{}\n".to_vec() };
    let examined = Report::Examined { examination, presence };
    vec![
        (
            "hello",
            Frame::Opening(Opening::Hello(hello(3, Some([0x44; 64]))), ProtocolVersion::V5),
            "01 00 0000 7e000000 0500000000000000 0000000000000000 0000000000000000 \
                7365616c626c6b00020005000300010009000000000000001111111111111111 \
                1111111111111111222222222222222222222222222222224444444444444444 \
                4444444444444444444444444444444444444444444444444444444444444444 \
                4444444444444444444444444444444444444444444444446e6f64652d61"
                .to_owned(),
        ),
        (
            "hello-without-proof",
            Frame::Opening(Opening::Hello(hello(0, None)), ProtocolVersion::V5),
            "01 00 0000 3e000000 0500000000000000 0000000000000000 0000000000000000 \
                7365616c626c6b00020005000000000009000000000000001111111111111111 \
                1111111111111111222222222222222222222222222222226e6f64652d61"
                .to_owned(),
        ),
        (
            "create",
            released(5, Some([0x44; 64]), create.clone()),
            format!(
                "02 00 0000 d0010000 0500000000000000 0000000000000000 0000000000000000 \
                7365616c626c6b00020004000100000003000000444444444444444444444444 \
                4444444444444444444444444444444444444444444444444444444444444444 \
                44444444444444444444444444444444444444447b7d0a {view_hex}"
            ),
        ),
        (
            "accept",
            Frame::Request(request(Request::Accept(view))),
            format!("03 00 0000 79010000 0500000000000000 0807060504030201 0000000000000000 {view_hex}"),
        ),
        (
            "write",
            Frame::Request(request(Request::Write {
                offset: 1 << 20,
                len: 4096,
                durable: true,
                sparse: true,
                layer: None,
            })),
            "04 03 0000 00100000 0500000000000000 0807060504030201 0000100000000000".to_owned(),
        ),
        (
            "zero",
            Frame::Request(request(Request::Zero { offset: 512, len: 1 << 32, durable: false, layer: None })),
            "05 00 0000 08000000 0500000000000000 0807060504030201 0002000000000000 \
                0000000001000000"
                .to_owned(),
        ),
        (
            "flush",
            Frame::Request(request(Request::Flush)),
            "06 00 0000 00000000 0500000000000000 0807060504030201 0000000000000000".to_owned(),
        ),
        (
            "read",
            Frame::Request(request(Request::Read { offset: 1 << 40, len: 8192, layer: None })),
            "07 00 0000 04000000 0500000000000000 0807060504030201 0000000000010000 \
                00200000"
                .to_owned(),
        ),
        (
            "rows",
            Frame::Request(request(Request::Rows { first: RegionIndex(7), count: 65536 })),
            "08 00 0000 04000000 0500000000000000 0807060504030201 0700000000000000 \
                00000100"
                .to_owned(),
        ),
        (
            "settle",
            Frame::Request(request(Request::Settle {
                checkpoint: Checkpoint(9),
                regions: vec![(RegionIndex(2), Stamp::from(ViewNumber(4)).next()), (RegionIndex(1048575), Stamp::NONE)],
            })),
            "09 00 0000 18000000 0500000000000000 0807060504030201 0900000000000000 \
                020000000100000200000000ffff0f000000000000000000"
                .to_owned(),
        ),
        (
            "ping",
            Frame::Request(request(Request::Ping)),
            "0a 00 0000 00000000 0500000000000000 0807060504030201 0000000000000000".to_owned(),
        ),
        (
            "describe",
            released(0, None, Order::Describe),
            "0b 00 0000 1c000000 0000000000000000 0000000000000000 0000000000000000 \
                7365616c626c6b000200040011111111111111111111111111111111"
                .to_owned(),
        ),
        (
            "examine",
            released(0, None, Order::Examine),
            "0d 00 0000 1c000000 0000000000000000 0000000000000000 0000000000000000 \
                7365616c626c6b000200040011111111111111111111111111111111"
                .to_owned(),
        ),
        (
            "delete",
            released(5, Some([0x44; 64]), Order::Delete),
            "0e 00 0000 60000000 0500000000000000 0000000000000000 0000000000000000 \
                7365616c626c6b00020004000100000011111111111111111111111111111111 \
                4444444444444444444444444444444444444444444444444444444444444444 \
                4444444444444444444444444444444444444444444444444444444444444444"
                .to_owned(),
        ),
        (
            "lengthen",
            released(5, Some([0x44; 64]), Order::Lengthen(crate::wire::NewLength::of(1 << 40))),
            "0f 00 0000 68000000 0500000000000000 0000000000000000 0000000000000000 \
                7365616c626c6b00020004000100000011111111111111111111111111111111 \
                0000000000010000 \
                4444444444444444444444444444444444444444444444444444444444444444 \
                4444444444444444444444444444444444444444444444444444444444444444"
                .to_owned(),
        ),
        (
            "obeyed",
            report(ProtocolVersion::V3, Report::Done),
            "8c 00 0000 02000000 0000000000000000 0000000000000000 0000000000000000 0300".to_owned(),
        ),
        (
            "measure",
            released(0, None, Order::Measure),
            "10 00 0000 1c000000 0000000000000000 0000000000000000 0000000000000000 \
                7365616c626c6b000200040011111111111111111111111111111111"
                .to_owned(),
        ),
        (
            "measured",
            report(ProtocolVersion::V4, Report::Measured(ROOM)),
            "8d 00 0000 12000000 0000000000000000 0000000000000000 0000000000000000 \
                040000000000000100000000100000000000"
                .to_owned(),
        ),
        (
            "examined",
            report(ProtocolVersion::V2, examined.clone()),
            format!(
                "8b 00 0000 a7010000 0000000000000000 0000000000000000 0000000000000000 \
                0200090000000000000000d2496b0000000003000000 \
                22222222222222222222222222222222d007000001000000 {view_hex}"
            ),
        ),
        (
            "digest",
            Frame::Request(request(Request::Digest {
                offset: 1 << 40,
                len: 262144,
                layer: None,
                hash: HashFunction::Sha256,
            })),
            "0c 00 0000 04000000 0500000000000000 0807060504030201 0000000000010000 \
                00000400"
                .to_owned(),
        ),
        (
            "blake3",
            Frame::Request(request(Request::Digest {
                offset: 1 << 40,
                len: 262144,
                layer: None,
                hash: HashFunction::Blake3,
            })),
            "1c 00 0000 04000000 0500000000000000 0807060504030201 0000000000010000 \
                00000400"
                .to_owned(),
        ),
        (
            "welcome",
            Frame::Answer(Answer::Welcome { version: ProtocolVersion::V5, welcome }),
            "81 00 0000 2a000000 0400000000000000 0000000000000000 0000000000000000 \
                050033333333333333333333333333333333222222222222222222222222222222220900000000000000"
                .to_owned(),
        ),
        (
            "welcome-10",
            Frame::Answer(Answer::Welcome {
                version: ProtocolVersion::V10,
                welcome: Welcome { last_flush: Some(model::FlushNumber { view: ViewNumber(3), count: 7 }), ..welcome },
            }),
            "81 00 0000 3a000000 0400000000000000 0000000000000000 0000000000000000 \
                0a0033333333333333333333333333333333222222222222222222222222222222220900000000000000 \
                0300000000000000 0700000000000000"
                .to_owned(),
        ),
        (
            "refused",
            Frame::Answer(Answer::Refused(OpeningRefusal::superseded(ViewNumber(6), "view 6 is accepted…"))),
            "82 00 0000 17000000 0600000000000000 0000000000000000 0000000000000000 \
                0400766965772036206973206163636570746564e280a6"
                .to_owned(),
        ),
        (
            "done",
            reply(Reply::Done, 0),
            "83 00 0000 00000000 0000000000000000 0807060504030201 0000000000000000".to_owned(),
        ),
        (
            "data",
            reply(Reply::Data, 8192),
            "84 00 0000 00200000 0000000000000000 0807060504030201 0000000000000000".to_owned(),
        ),
        (
            "row-list",
            reply(Reply::Rows(rows), 0),
            "85 00 0000 10000000 0000000000000000 0807060504030201 0000000000000000 \
                01000005000000000200000300000000"
                .to_owned(),
        ),
        (
            "failed",
            reply(Reply::Failed(5), 0),
            "86 00 0000 04000000 0000000000000000 0807060504030201 0000000000000000 \
                05000000"
                .to_owned(),
        ),
        (
            "superseded",
            reply(Reply::Superseded(ViewNumber(6)), 0),
            "87 00 0000 00000000 0600000000000000 0807060504030201 0000000000000000".to_owned(),
        ),
        (
            "zeros",
            reply(Reply::Zeros, 0),
            "88 00 0000 00000000 0000000000000000 0807060504030201 0000000000000000".to_owned(),
        ),
        (
            "description",
            report(ProtocolVersion::V2, described.clone()),
            "89 00 0000 05000000 0000000000000000 0000000000000000 0000000000000000 \
                02007b7d0a"
                .to_owned(),
        ),
        (
            "digest-of",
            reply(Reply::DigestOf([0x55; 32]), 0),
            "8a 00 0000 20000000 0000000000000000 0807060504030201 0000000000000000 \
                5555555555555555555555555555555555555555555555555555555555555555"
                .to_owned(),
        ),
        (
            "order-create",
            order(ProtocolVersion::V5, 5, Some([0x44; 64]), create),
            order_hex(5, true, &format!(r#"{{"order":"create","superblock":"{{}}\n","view":{PINNED_VIEW}}}"#)),
        ),
        (
            "order-describe",
            order(ProtocolVersion::V5, 0, None, Order::Describe),
            order_hex(0, false, r#"{"order":"describe"}"#),
        ),
        (
            "order-examine",
            order(ProtocolVersion::V5, 0, None, Order::Examine),
            order_hex(0, false, r#"{"order":"examine"}"#),
        ),
        (
            "order-delete",
            order(ProtocolVersion::V5, 5, Some([0x44; 64]), Order::Delete),
            order_hex(5, true, r#"{"order":"delete"}"#),
        ),
        (
            "order-lengthen",
            order(ProtocolVersion::V5, 5, None, Order::Lengthen(crate::wire::NewLength::of(1 << 40))),
            order_hex(5, false, r#"{"order":"lengthen","size_bytes":1099511627776}"#),
        ),
        (
            "order-measure",
            order(ProtocolVersion::V5, 0, None, Order::Measure),
            order_hex(0, false, r#"{"order":"measure"}"#),
        ),
        ("report-done", report(ProtocolVersion::V5, Report::Done), report_hex(r#"{"report":"done"}"#)),
        (
            "report-created",
            report(ProtocolVersion::V5, Report::Created(welcome)),
            report_hex(concat!(
                r#"{"report":"created","incarnation":"33333333-3333-3333-3333-333333333333","accepted":4,"#,
                r#""attachment":"22222222-2222-2222-2222-222222222222","checkpoint":9}"#
            )),
        ),
        (
            "report-described",
            report(ProtocolVersion::V5, described),
            report_hex(r#"{"report":"described","superblock":"{}\n"}"#),
        ),
        (
            "report-examined",
            report(ProtocolVersion::V5, examined),
            report_hex(&format!(
                r#"{{"report":"examined","examination":{{"view":{PINNED_VIEW},{}}},"presence":{{{}}}}}"#,
                r#""checkpoint":9,"noted_s":1800000000,"open_regions":3"#,
                r#""attachment":"22222222-2222-2222-2222-222222222222","silent_ms":2000,"guest_is_running":true"#
            )),
        ),
        (
            "report-measured",
            report(ProtocolVersion::V5, Report::Measured(ROOM)),
            report_hex(r#"{"report":"measured","free_bytes":1099511627776,"copy_bytes":1048576}"#),
        ),
    ]
}

/// The frame of an order in version 5, about [`VOLUME`].
fn order_hex(view: u8, has_proof: bool, json: &str) -> String {
    let proof = if has_proof { "44".repeat(64) } else { String::new() };
    format!(
        "11 00 0000 {} {view:02x}00000000000000 0000000000000000 0000000000000000 \
            7365616c626c6b0005000500 {:02x}000000 11111111111111111111111111111111 {proof} {}",
        hex(&(12 + 4 + 16 + proof.len() as u32 / 2 + json.len() as u32).to_le_bytes()),
        u8::from(has_proof),
        hex(json.as_bytes())
    )
}

/// The frame of a report in version 5.
fn report_hex(json: &str) -> String {
    let length = hex(&(2 + json.len() as u32).to_le_bytes());
    format!("8e 00 0000 {length} 0000000000000000 0000000000000000 0000000000000000 0500 {}", hex(json.as_bytes()))
}

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The bytes that hexadecimal digits are; spaces do not count.
pub(super) fn bytes(hex: &str) -> Vec<u8> {
    let digits: Vec<u32> = hex.chars().filter_map(|char| char.to_digit(16)).collect();
    digits.as_chunks::<2>().0.iter().map(|pair| (pair[0] << 4 | pair[1]) as u8).collect()
}

pub(super) fn pinned_view() -> View {
    let member = |node: &str, address: &str, state| Member {
        node: node.parse().unwrap(),
        address: address.to_owned(),
        zone: None,
        state,
    };
    View {
        volume: VOLUME,
        name: None,
        number: ViewNumber(5),
        history: Default::default(),
        writer: Some(writer()),
        members: vec![
            member("node-a", "10.0.0.1:7420", MemberState::InSync(INCARNATION)),
            member("node-b", "10.0.0.2:7420", MemberState::Behind),
        ],
        failure_mode: FailureMode::Soft,
        size_bytes: 1 << 30,
        lease_ms: 2000,
        snapshots: Vec::new(),
        origin: None,
        is_kept: false,
        signature: Default::default(),
        upkeep: Default::default(),
    }
}

pub(super) fn request(request: Request) -> RequestFrame {
    RequestFrame { view: ViewNumber(5), id: ID, request, cleared: None }
}

fn hello(channel: u16, proof: Option<[u8; 64]>) -> Hello {
    Hello { volume: VOLUME, view: ViewNumber(5), writer: writer(), session: 9, channel, proof }
}

fn writer() -> WriterId {
    WriterId { node: "node-a".parse().unwrap(), attachment: Uuid::from_bytes([0x22; 16]) }
}

/// Any frame that may be sent.
pub(super) fn any_frame() -> impl Strategy<Value = Frame> {
    let hello = (any_uuid(), any_number(), any_writer(), any::<u64>(), any::<u16>(), any_proof()).prop_map(
        |(volume, view, writer, session, channel, proof)| {
            Opening::Hello(Hello { volume, view, writer, session, channel, proof })
        },
    );
    // In the frames of version 5 it is text.
    let superblock = || "\\PC{1,200}\n".prop_map(String::into_bytes);
    let create = (superblock(), any_view()).prop_map(|(superblock, view)| Order::Create { superblock, view });
    let proven = prop_oneof![
        Just(Order::Delete),
        any::<u64>().prop_map(|size_bytes| Order::Lengthen(crate::wire::NewLength::of(size_bytes))),
        create
    ];
    let proven =
        (any_uuid(), any_number(), any_proof(), proven).prop_map(|(volume, view, proof, order)| match &order {
            Order::Create { view, .. } => OrderFrame { volume: view.volume, view: view.number, proof, order },
            _ => OrderFrame { volume, view, proof, order },
        });
    let open = prop_oneof![Just(Order::Describe), Just(Order::Examine), Just(Order::Measure)];
    let open = (any_uuid(), open).prop_map(|(volume, order)| OrderFrame {
        volume,
        view: ViewNumber::NONE,
        proof: None,
        order,
    });
    let order = prop_oneof![proven, open].prop_map(Opening::Order);
    let attachment = || prop::option::of(any_uuid().prop_filter("none", |uuid| !uuid.is_nil()));
    let welcome = (any_uuid(), any_number(), attachment(), any::<u64>()).prop_map(
        |(incarnation, accepted, attachment, checkpoint)| Welcome {
            incarnation: Incarnation(incarnation),
            accepted,
            attachment,
            checkpoint: Checkpoint(checkpoint),
            last_flush: None,
        },
    );
    let presence = (attachment(), any::<u32>(), any::<bool>())
        .prop_map(|(attachment, silent_ms, guest_is_running)| Presence { attachment, silent_ms, guest_is_running });
    let examined = (any_view(), any::<u64>(), any::<u64>(), any::<u32>(), presence).prop_map(
        |(view, checkpoint, noted_s, open_regions, presence)| Report::Examined {
            examination: Examination {
                view,
                checkpoint: Checkpoint(checkpoint),
                noted_s,
                open_regions,
                intact: None,
                merged_for_bytes: None,
            },
            presence,
        },
    );
    let room =
        (any::<u64>(), any::<u64>()).prop_map(|(free_bytes, copy_bytes)| FreeSpace { free_bytes, copy_bytes, ..ROOM });
    let described = superblock().prop_map(|superblock| Report::Described { superblock });
    let report = prop_oneof![Just(Report::Done), described, examined, room.prop_map(Report::Measured)];
    let report = (any_version(), report).prop_map(|(version, report)| Answer::Report { version, report });
    let welcome = (any_version(), welcome, any::<bool>()).prop_map(|(version, welcome, to_order)| match version {
        // In the versions before, both are the same frame.
        ProtocolVersion::V5 if to_order => Answer::Report { version, report: Report::Created(welcome) },
        version if version >= ProtocolVersion::V10 => {
            let last_flush = Some(model::FlushNumber { view: welcome.accepted, count: !welcome.checkpoint.0 });
            Answer::Welcome { version, welcome: Welcome { last_flush, ..welcome } }
        }
        _ => Answer::Welcome { version, welcome },
    });
    let code = (1..=12u16).prop_map(|code| RefusalCode::try_from(code).unwrap());
    let refused = prop_oneof![
        (code, any::<String>()).prop_map(|(code, text)| OpeningRefusal::new(code, &text)),
        (any_number(), any::<String>()).prop_map(|(view, text)| OpeningRefusal::superseded(view, &text)),
    ]
    .prop_map(Answer::Refused);
    let request = (any_number(), any::<u64>(), any_request()).prop_map(|(view, id, request)| RequestFrame {
        view,
        id,
        request,
        cleared: None,
    });
    let reply = (any::<u64>(), any_reply())
        .prop_map(|(id, (reply, payload_bytes))| Frame::Reply(ReplyFrame { id, reply, cleared: None }, payload_bytes));
    prop_oneof![
        (prop_oneof![hello, order], any_version()).prop_map(|(opening, version)| Frame::Opening(opening, version)),
        prop_oneof![welcome, report, refused].prop_map(Frame::Answer),
        request.prop_map(Frame::Request),
        reply,
    ]
}

fn any_version() -> impl Strategy<Value = ProtocolVersion> {
    (ProtocolVersion::LOWEST.number()..=ProtocolVersion::HIGHEST.number())
        .prop_map(|number| ProtocolVersion::try_from(number).unwrap())
}

fn any_request() -> impl Strategy<Value = Request> {
    let payload =
        (any::<u64>(), 1..=PAYLOAD_BYTES_MAX).prop_map(|(offset, len)| (offset.min(u64::MAX - u64::from(len)), len));
    let write = (payload.clone(), any::<bool>(), any::<bool>())
        .prop_map(|((offset, len), durable, sparse)| Request::Write { offset, len, durable, sparse, layer: None });
    let zero = (any::<u64>(), any::<u64>(), any::<bool>()).prop_map(|(offset, len, durable)| {
        let offset = offset.min(u64::MAX - 1);
        Request::Zero { offset, len: len.clamp(1, u64::MAX - offset), durable, layer: None }
    });
    let rows = (any::<u32>(), 1..=ROWS_MAX)
        .prop_map(|(first, count)| Request::Rows { first: RegionIndex(first.min(u32::MAX - count)), count });
    prop_oneof![
        any_view().prop_map(Request::Accept),
        write,
        zero,
        Just(Request::Flush),
        payload.clone().prop_map(|(offset, len)| Request::Read { offset, len, layer: None }),
        payload.prop_map(|(offset, len)| Request::Digest { offset, len, layer: None, hash: HashFunction::Sha256 }),
        rows,
        (any::<u64>(), prop::collection::vec((any::<u32>().prop_map(RegionIndex), any_stamp()), 0..100))
            .prop_map(|(checkpoint, regions)| Request::Settle { checkpoint: Checkpoint(checkpoint), regions }),
        Just(Request::Ping),
    ]
}

fn any_reply() -> impl Strategy<Value = (Reply, u32)> {
    let row = (any_stamp(), any::<bool>()).prop_map(|(written, intent)| Row { written, intent });
    let without_payload = prop_oneof![
        Just(Reply::Done),
        Just(Reply::Zeros),
        any::<[u8; 32]>().prop_map(Reply::DigestOf),
        prop::collection::vec(row, 0..100).prop_map(Reply::Rows),
        (1..=4095).prop_map(Reply::Failed),
        any_number().prop_map(Reply::Superseded),
    ];
    prop_oneof![
        (1..=PAYLOAD_BYTES_MAX).prop_map(|payload_bytes| (Reply::Data, payload_bytes)),
        without_payload.prop_map(|reply| (reply, 0)),
    ]
}

fn any_view() -> impl Strategy<Value = Box<View>> {
    let state = prop_oneof![
        any_uuid().prop_map(|uuid| MemberState::InSync(Incarnation(uuid))),
        Just(MemberState::Behind),
        Just(MemberState::Added),
        Just(MemberState::Retired),
    ];
    let zone = prop::option::of("[a-zA-Z0-9]{1,10}");
    let member = ("[a-z0-9]{1,20}", "[!-~]{1,100}", 1..=u16::MAX, zone, state);
    let members = prop::collection::vec(member, 1..=MEMBERS_MAX).prop_map(|members| {
        let member =
            |(index, (node, host, port, zone, state)): (usize, (String, String, u16, Option<String>, _))| Member {
                node: format!("{node}-{index}").parse().unwrap(),
                address: format!("{host}:{port}"),
                zone: zone.map(|zone| zone.parse().unwrap()),
                state,
            };
        members.into_iter().enumerate().map(member).collect()
    });
    let failure_mode = prop_oneof![
        Just(FailureMode::Hard),
        Just(FailureMode::Soft),
        Just(FailureMode::AlwaysOn),
        (1..=MEMBERS_MAX as u8).prop_map(FailureMode::AtLeast),
    ];
    let number = (1..=ViewNumber::MAX.0).prop_map(ViewNumber);
    let size = (1..=i64::MAX as u64 / 512).prop_map(|sectors| sectors * 512);
    (any_uuid(), number, any_history(), prop::option::of(any_writer()), members, failure_mode, size, 1..=LEASE_MS_MAX)
        .prop_map(|(volume, number, history, writer, members, failure_mode, size_bytes, lease_ms)| {
            Box::new(View {
                volume,
                name: None,
                number,
                history,
                writer,
                members,
                failure_mode,
                size_bytes,
                lease_ms,
                snapshots: Vec::new(),
                origin: None,
                is_kept: false,
                signature: Default::default(),
                upkeep: Default::default(),
            })
        })
}

fn any_writer() -> impl Strategy<Value = WriterId> {
    ("[a-z0-9]{1,63}(\\.[a-z0-9]{1,40}){0,3}", any_uuid())
        .prop_map(|(node, attachment)| WriterId { node: node.parse().unwrap(), attachment })
}

fn any_number() -> impl Strategy<Value = ViewNumber> {
    (0..=ViewNumber::MAX.0).prop_map(ViewNumber)
}

fn any_stamp() -> impl Strategy<Value = Stamp> {
    (0..=Stamp::MAX.0).prop_map(Stamp)
}

/// One that a view of whatever number may have.
fn any_history() -> impl Strategy<Value = History> {
    let attachment = prop::option::of(any_uuid());
    (any::<u64>(), any_number(), prop::option::of(attachment)).prop_map(|(checkpoint, recovered, attachment)| {
        let reigns = attachment.map(|attachment| Reign { from: ViewNumber(1), attachment });
        History {
            checkpoint: Checkpoint(checkpoint),
            recovered,
            reigns: reigns.into_iter().collect(),
            ..History::default()
        }
    })
}

fn any_uuid() -> impl Strategy<Value = Uuid> {
    any::<[u8; 16]>().prop_map(Uuid::from_bytes)
}

fn any_proof() -> impl Strategy<Value = Option<[u8; 64]>> {
    prop::option::of(prop::collection::vec(any::<u8>(), 64).prop_map(|bytes| bytes.try_into().unwrap()))
}

const VOLUME: Uuid = Uuid::from_bytes([0x11; 16]);
const INCARNATION: Incarnation = Incarnation(Uuid::from_bytes([0x33; 16]));
const ROOM: FreeSpace = FreeSpace {
    lacks_files: false,
    size_max_bytes: None,
    drives: Vec::new(),
    free_bytes: 1 << 40,
    copy_bytes: 1 << 20,
    total_bytes: None,
    modified_ns: None,
    clock_ns: None,
    made_s: None,
    has_sums: false,
    unchecked_bytes: None,
    damage: disk_format::DamageNotes { count: 0, latest: Vec::new(), files: Vec::new() },
    is_rotting: false,
};
const ID: u64 = 0x0102_0304_0506_0708;
const PINNED_VIEW: &str = concat!(
    r#"{"volume":"11111111-1111-1111-1111-111111111111","number":5,"#,
    r#""writer":{"node":"node-a","attachment":"22222222-2222-2222-2222-222222222222"},"#,
    r#""members":[{"node":"node-a","address":"10.0.0.1:7420","#,
    r#""state":{"in-sync":"33333333-3333-3333-3333-333333333333"}},"#,
    r#"{"node":"node-b","address":"10.0.0.2:7420","state":"behind"}],"#,
    r#""failure_mode":"soft","size_bytes":1073741824,"lease_ms":2000}"#
);

#[test]
fn measured_report_names_the_file_system_and_the_times() {
    let space = FreeSpace {
        free_bytes: 1,
        copy_bytes: 2,
        total_bytes: Some(3),
        modified_ns: Some(4),
        clock_ns: Some(5),
        ..FreeSpace::default()
    };
    let json = r#"{"report":"measured","free_bytes":1,"copy_bytes":2,"total_bytes":3,"modified_ns":4,"clock_ns":5}"#;
    assert_eq!(serde_json::to_string(&Report::Measured(space)).unwrap(), json);
}
