//! The frames for bytes of a layer that are no data.

use super::Frame;
use crate::wire::{ClearedMap, ReplyFrame, RequestFrame};
use disk_format::layers::CLEARED;
use model::{Layer, ViewNumber};
use replication::message::{Reply, Request};

/// As [`frames::pinned`](super::frames::pinned).
pub(super) fn pinned() -> Vec<(&'static str, Frame, String)> {
    let cleared_sector = CLEARED.repeat(16);
    let sectors = [&cleared_sector[..], &[0; 512], &cleared_sector].concat();
    let cleared = ClearedMap::of(&sectors);
    let body = format!("00060000 05{}", "00".repeat(63));
    let write = Request::Write { offset: 4096, len: 1536, durable: true, sparse: true, layer: Some(Layer(3)) };
    vec![
        (
            "clear",
            Frame::Request(RequestFrame { view: ViewNumber(5), id: 9, request: write, cleared }),
            format!("14 05 0000 44000000 0500000000000000 0900000000000000 0010000000000000 0300000000000000 {body}"),
        ),
        (
            "cleared",
            Frame::Reply(ReplyFrame { id: 9, reply: Reply::Cleared, cleared }, 0),
            format!("93 00 0000 44000000 0000000000000000 0900000000000000 0000000000000000 {body}"),
        ),
    ]
}
