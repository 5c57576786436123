//! The frames of upkeep, of repairs and of backups.

use uuid::Uuid;

use super::Frame;
use super::frames::{bytes, hex};
use crate::wire::{
    Answer, InventoryPage, ListedCopy, Opening, Order, OrderFrame, ProtocolVersion, Query, ReplyFrame, Report,
    RequestFrame,
};
use model::{Checkpoint, DriveId, DriveReport, ExtentKind, ExtentList, Layer, NodeName, Snapshot, ViewNumber};
use replication::message::{Reply, Request};

/// A frame's name, the frame, and its bytes in hexadecimal.
type Pinned = (&'static str, Frame, String);

/// As [`frames::pinned`](super::frames::pinned).
pub(super) fn pinned() -> Vec<Pinned> {
    let node: NodeName = "node-b".parse().unwrap();
    let name = "monday".parse().unwrap();
    let snapshot = Snapshot { layer: Layer(3), name, taken_s: 7, size_bytes: 512, committed: Some(Checkpoint(9)) };
    let snapshot_json = r#"{"layer":3,"name":"monday","taken_s":7,"size_bytes":512,"sealed":9}"#;
    let copy = ListedCopy { volume: VOLUME, bytes: 2, made_s: 3, is_in_use: true, ..ListedCopy::default() };
    let copy_json = format!(r#"{{"volume":"{VOLUME}","bytes":2,"made_s":3,"used":true,"damaged":false}}"#);
    let mut extents = ExtentList::all_data(4096..8192);
    extents.push(0..512, ExtentKind::Cleared(Layer(3)));
    let of_block = |name, kind: &str, request| {
        let frame = RequestFrame { view: ViewNumber(5), id: 9, request, cleared: Default::default() };
        let rest = "04 0000 04000000 0500000000000000 0900000000000000 0010000000000000 0300000000000000 00020000";
        (name, Frame::Request(frame), format!("{kind} {rest}"))
    };
    vec![
        of_block("prove", "17", Request::Prove { offset: 4096, len: 512, layer: Some(Layer(3)) }),
        of_block("lose", "18", Request::Lose { offset: 4096, len: 512, layer: Some(Layer(3)) }),
        (
            "snapshot-read-unproven",
            Frame::Query(Query::ReadUnproven { offset: 4096, len: 512 }),
            "19 00 0000 04000000 0000000000000000 0000000000000000 0010000000000000 00020000".to_owned(),
        ),
        (
            "unproven",
            Frame::Reply(
                ReplyFrame { id: 9, reply: Reply::Unproven { digest: [0x55; 32], is_recent: true }, cleared: None },
                0,
            ),
            format!("94 00 0000 21000000 0000000000000000 0900000000000000 0000000000000000 {} 01", "55".repeat(32)),
        ),
        of_block("hide", "1b", Request::Hide { offset: 4096, len: 512, layer: Layer(3) }),
        (
            "extents",
            Frame::Request(RequestFrame {
                view: ViewNumber(5),
                id: 9,
                request: Request::Extents { offset: 4096, len: 1 << 40 },
                cleared: None,
            }),
            "1a 00 0000 08000000 0500000000000000 0900000000000000 0010000000000000 0000000000010000".to_owned(),
        ),
        (
            "extent-list",
            Frame::Reply(ReplyFrame { id: 9, reply: Reply::Extents(extents), cleared: None }, 0),
            "95 00 0000 30000000 0000000000000000 0900000000000000 0020000000000000 \
             0010000000000000 0020000000000000 0000000000000000 0000000000000000 0002000000000000 0300000000000000"
                .to_owned(),
        ),
        of_block("save", "15", Request::Save { offset: 4096, len: 512, layer: Some(Layer(3)) }),
        of_block("recall", "16", Request::Recall { offset: 4096, len: 512, layer: Some(Layer(3)) }),
        order(
            "order-inventory",
            Order::Inventory { after: Some(VOLUME) },
            None,
            &format!(r#"{{"order":"inventory","after":"{VOLUME}"}}"#),
        ),
        report(
            "report-inventory",
            Report::Inventory(InventoryPage {
                keeps_records: false,
                root_mark: None,
                free_bytes: 1,
                copies: vec![copy],
                more: true,
                ..InventoryPage::default()
            }),
            &format!(r#"{{"report":"inventory","free_bytes":1,"copies":[{copy_json}],"more":true}}"#),
        ),
        order(
            "order-former-copies",
            Order::FormerCopies { after: None },
            None,
            r#"{"order":"former-copies","after":null}"#,
        ),
        former_copies(),
        order(
            "order-permit",
            Order::Permit { node: node.clone(), expires_s: 7 },
            Some(PROOF),
            r#"{"order":"permit","node":"node-b","expires_s":7}"#,
        ),
        order(
            "order-find-later-writes",
            Order::FindLaterWrites { node: node.clone(), layer: Layer(4), page: 1 },
            Some(PROOF),
            r#"{"order":"find-later-writes","node":"node-b","layer":4,"page":1}"#,
        ),
        order(
            "order-find-changed-blocks",
            Order::FindChangedBlocks { node: node.clone(), layer: Layer(4), base: snapshot.clone(), part: 1 },
            Some(PROOF),
            &format!(r#"{{"order":"find-changed-blocks","node":"node-b","layer":4,"base":{snapshot_json},"part":1}}"#),
        ),
        report(
            "report-changed-blocks",
            Report::ChangedBlocks {
                snapshot: snapshot.clone(),
                bitmap: Some(crate::wire::Bitmap::of(&[true, false, true])),
            },
            &format!(r#"{{"report":"changed-blocks","snapshot":{snapshot_json},"bitmap":"05"}}"#),
        ),
        order(
            "order-find-changes",
            Order::FindChanges { node, layer: Layer(4), base: snapshot.clone(), page: 1 },
            Some(PROOF),
            &format!(r#"{{"order":"find-changes","node":"node-b","layer":4,"base":{snapshot_json},"page":1}}"#),
        ),
        report(
            "report-changes",
            Report::Changes { snapshot, units: Some(vec![0, 5]) },
            &format!(r#"{{"report":"changes","snapshot":{snapshot_json},"units":[0,5]}}"#),
        ),
    ]
}

fn former_copies() -> Pinned {
    let id = DriveId(VOLUME);
    let copy = ListedCopy { volume: VOLUME, drive: id, former: 7.try_into().ok(), ..ListedCopy::default() };
    let drive =
        DriveReport { id, name: "hdd/a".parse().unwrap(), fault: Some("hangs".to_owned()), ..DriveReport::default() };
    let page = InventoryPage { copies: vec![copy], drives: vec![drive], ..InventoryPage::default() };
    let json = concat!(
        r#"{"report":"inventory","free_bytes":0,"copies":[{"volume":"ID","bytes":0,"made_s":0,"used":false,"damaged":false,"#,
        r#""drive":"ID","former":7}],"more":false,"drives":[{"id":"ID","name":"hdd/a","state":"active","#,
        r#""fault":"hangs","free_bytes":0,"total_bytes":0,"provisioned_bytes":0,"copies":0,"former_copies":0}]}"#,
    );
    report("report-former-copies", Report::Inventory(page), &json.replace("ID", &VOLUME.to_string()))
}

fn order(name: &'static str, order: Order, proof: Option<[u8; 64]>, json: &str) -> Pinned {
    let volume = hex(VOLUME.as_bytes());
    let fields = match proof {
        Some(proof) => format!("01000000 {volume} {}", hex(&proof)),
        None => format!("00000000 {volume}"),
    };
    let body = format!("7365616c626c6b00 0500 0800 {fields} {}", hex(json.as_bytes()));
    let opening = Opening::Order(OrderFrame { volume: VOLUME, view: ViewNumber::NONE, proof, order });
    (name, Frame::Opening(opening, ProtocolVersion::V8), with_header("11", &body))
}

fn report(name: &'static str, report: Report, json: &str) -> Pinned {
    let body = format!("0800 {}", hex(json.as_bytes()));
    (name, Frame::Answer(Answer::Report { version: ProtocolVersion::V8, report }), with_header("8e", &body))
}

fn with_header(kind: &str, body: &str) -> String {
    let length = hex(&(bytes(body).len() as u32).to_le_bytes());
    format!("{kind} 00 0000 {length} 0000000000000000 0000000000000000 0000000000000000 {body}")
}

const VOLUME: Uuid = Uuid::from_bytes([0x11; 16]);
const PROOF: [u8; 64] = [0x44; 64];
