//! The frames by which a snapshot is read.

use uuid::Uuid;

use super::Frame;
use super::frames::{bytes, hex};
use crate::wire::*;
use model::{Checkpoint, Layer, Snapshot, ViewNumber};
use replication::message::PAYLOAD_BYTES_MAX;

/// As [`frames::pinned`](super::frames::pinned).
pub(super) fn pinned() -> Vec<(&'static str, Frame, String)> {
    let frame = |kind: &str, offset: &str, body: &str| {
        let length = hex(&(bytes(body).len() as u32).to_le_bytes());
        format!("{kind} 00 0000 {length} 0000000000000000 0000000000000000 {offset} {body}")
    };
    let (none, some, offset) = ("0000000000000000", "0000000000010000", 1 << 40);
    let report = |report| Frame::Answer(Answer::Report { version: ProtocolVersion::V6, report });
    let report_hex = |json: &str| frame("8e", none, &format!("0600 {}", hex(json.as_bytes())));
    let order = Order::ReadSnapshot { node: "node-b".parse().unwrap(), layer: Layer(3) };
    let order =
        OrderFrame { volume: Uuid::from_bytes([0x11; 16]), view: ViewNumber::NONE, proof: Some([0x44; 64]), order };
    let order_json = hex(br#"{"order":"read-snapshot","node":"node-b","layer":3}"#);
    let name = "monday".parse().unwrap();
    let snapshot = Snapshot { layer: Layer(3), name, taken_s: 7, size_bytes: 512, committed: Some(Checkpoint(9)) };
    vec![
        (
            "order-read-snapshot",
            Frame::Opening(Opening::Order(order), ProtocolVersion::V6),
            frame(
                "11",
                none,
                &format!("7365616c626c6b00 0600 0600 01000000 {}{} {order_json}", "11".repeat(16), "44".repeat(64)),
            ),
        ),
        (
            "report-reading",
            report(Report::Reading { snapshot }),
            report_hex(
                r#"{"report":"reading","snapshot":{"layer":3,"name":"monday","taken_s":7,"size_bytes":512,"sealed":9}}"#,
            ),
        ),
        (
            "report-withheld",
            report(Report::Withheld(Withheld::NotInSync)),
            report_hex(r#"{"report":"withheld","why":"not-in-sync"}"#),
        ),
        ("snapshot-read", Frame::Query(Query::Read { offset, len: 8192 }), frame("12", some, "00200000")),
        ("snapshot-seek-data", Frame::Query(Query::Seek { offset, sought: Sought::Data }), frame("13", some, "00")),
        ("snapshot-seek-hole", Frame::Query(Query::Seek { offset, sought: Sought::Hole }), frame("13", some, "01")),
        (
            "snapshot-data",
            Frame::Finding(Finding::Data { len: 8192 }),
            "8f 00 0000 00200000 0000000000000000 0000000000000000 0000000000000000".to_owned(),
        ),
        ("snapshot-zeros", Frame::Finding(Finding::Zeros), frame("90", none, "")),
        ("snapshot-found", Frame::Finding(Finding::Found { offset }), frame("91", some, "")),
        (
            "snapshot-withheld",
            Frame::Finding(Finding::Withheld(Withheld::Unknown { view: ViewNumber(5) })),
            frame("92", none, &hex(br#"{"why":"unknown","view":5}"#)),
        ),
    ]
}

#[test]
fn reads_of_snapshots_are_bounded() {
    let header = "12 00 0000 04000000 0000000000000000 0000000000000000";
    for (offset, len) in [(0, 0), (0, PAYLOAD_BYTES_MAX + 1), (u64::MAX, 1)] {
        let sent = bytes(&format!("{header} {} {}", hex(&offset.to_le_bytes()), hex(&len.to_le_bytes())));
        assert!(matches!(Frame::decode(&sent), Err(WireError::Range { .. })), "{len} at {offset}");
        assert!(Frame::Query(Query::Read { offset, len }).encode().is_err(), "{len} at {offset}");
    }
}

#[test]
fn reasons_for_withholding_are_pinned_and_later_ones_are_failures() {
    let reasons = [
        ("being-taken", Withheld::BeingTaken),
        ("went-back", Withheld::WentBack),
        ("no-files", Withheld::NoFiles),
        ("lost", Withheld::Lost),
        ("failed", Withheld::Failed),
        ("of-a-later-release", Withheld::Failed),
    ];
    for (name, reason) in reasons {
        assert_eq!(serde_json::from_str::<Withheld>(&format!(r#"{{"why":"{name}"}}"#)).unwrap(), reason);
    }
}
