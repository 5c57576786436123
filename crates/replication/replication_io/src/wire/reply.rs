//! Encodes and decodes replies.

use super::body::Body;
use super::header::{FrameHeader, FrameKind, Role};
use super::{ClearedMap, WireError};
use model::{ExtentKind, ExtentList, Layer, StoredExtent};
use replication::message::Reply;
use replication::region::{Row, Stamp};

/// A reply and the id of its request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplyFrame {
    /// The id of the request.
    pub id: u64,
    /// The reply.
    pub reply: Reply,
    /// The bytes of a [`Reply::Cleared`], if they come in their short form. No payload follows then.
    pub cleared: Option<ClearedMap>,
}

impl ReplyFrame {
    /// Reads a reply. For a `Data` the caller passes an empty body, checks that [`FrameHeader::body_bytes`] is the
    /// length of its read, and takes the bytes itself.
    pub fn decode(header: &FrameHeader, body: &[u8]) -> Result<ReplyFrame, WireError> {
        header.expect(Role::Reply)?;
        let mut body = Body::new(header, body)?;
        let mut cleared = None;
        let reply = match header.kind {
            FrameKind::Data => Reply::Data,
            FrameKind::Zeros => Reply::Zeros,
            FrameKind::Cleared => {
                cleared = Some(ClearedMap::decode(header.kind, &mut body)?);
                Reply::Cleared
            }
            FrameKind::DigestOf => Reply::DigestOf(body.array()?),
            FrameKind::Unproven => match (body.array()?, body.array()?) {
                (digest, [recent @ (0 | 1)]) => Reply::Unproven { digest, is_recent: recent == 1 },
                _ => return Err(WireError::Field { kind: header.kind, field: "recent" }),
            },
            FrameKind::RowList => {
                Reply::Rows(body.arrays().iter().map(|bits| Row::from_bits(u64::from_le_bytes(*bits))).collect())
            }
            FrameKind::ExtentList => Reply::Extents(decode_extents(header.offset, &mut body)?),
            FrameKind::Failed => Reply::Failed(check_error_number(body.u32()? as i32)?),
            FrameKind::Superseded => Reply::Superseded(header.view),
            // `expect` lets no other kind pass.
            _ => Reply::Done,
        };
        body.end()?;
        Ok(ReplyFrame { id: header.id, reply, cleared })
    }

    /// Appends the frame as [`encode_reply`] does, or as a map if `cleared` is set.
    ///
    /// Fails, appending nothing, if [`decode`](Self::decode) would refuse the frame.
    pub fn encode(&self, payload_bytes: u32, out: &mut Vec<u8>) -> Result<(), WireError> {
        match &self.cleared {
            Some(map) => FrameHeader { id: self.id, ..FrameHeader::of(FrameKind::Cleared) }.append(&map.encode(), out),
            None => encode_reply(self.id, &self.reply, payload_bytes, out),
        }
    }
}

/// Appends the frame of a reply. After a `Data`, the caller must send `payload_bytes` of payload; other replies ignore
/// that length.
///
/// A `Cleared` is sent as a `Data` here, which every version knows. Fails, appending nothing, if [`ReplyFrame::decode`]
/// would refuse the frame.
pub fn encode_reply(id: u64, reply: &Reply, payload_bytes: u32, out: &mut Vec<u8>) -> Result<(), WireError> {
    let header = |kind| FrameHeader { id, ..FrameHeader::of(kind) };
    match reply {
        Reply::Done => header(FrameKind::Done).append(&[], out),
        Reply::Zeros => header(FrameKind::Zeros).append(&[], out),
        Reply::Data | Reply::Cleared => {
            FrameHeader { body_bytes: payload_bytes, ..header(FrameKind::Data) }.append(&[], out)
        }
        Reply::DigestOf(digest) => header(FrameKind::DigestOf).append(digest, out),
        Reply::Unproven { digest, is_recent } => {
            header(FrameKind::Unproven).append(&[digest.as_slice(), &[u8::from(*is_recent)]].concat(), out)
        }
        Reply::Rows(rows) => {
            if rows.iter().any(|row| row.written > Stamp::MAX) {
                return Err(WireError::Field { kind: FrameKind::RowList, field: "row" });
            }
            let body: Vec<u8> = rows.iter().flat_map(|row| row.to_bits().to_le_bytes()).collect();
            header(FrameKind::RowList).append(&body, out)
        }
        Reply::Extents(list) => {
            FrameHeader { offset: list.end, ..header(FrameKind::ExtentList) }.append(&encode_extents(list)?, out)
        }
        Reply::Failed(error) => header(FrameKind::Failed).append(&check_error_number(*error)?.to_le_bytes(), out),
        Reply::Superseded(view) => FrameHeader { view: *view, ..header(FrameKind::Superseded) }.append(&[], out),
    }
}

fn decode_extents(end: u64, body: &mut Body<'_>) -> Result<ExtentList, WireError> {
    let mut extents = Vec::new();
    let (entries, _) = body.arrays::<8>().as_chunks::<3>();
    for entry in entries {
        let [start, stop, layer] = entry.map(u64::from_le_bytes);
        let kind = if Layer(layer) == Layer::LOWEST { ExtentKind::Data } else { ExtentKind::Cleared(Layer(layer)) };
        let extent = StoredExtent { range: start..stop, kind };
        check_extent(&extent, end)?;
        extents.push(extent);
    }
    Ok(ExtentList { end, extents })
}

fn encode_extents(list: &ExtentList) -> Result<Vec<u8>, WireError> {
    let mut body = Vec::new();
    for extent in &list.extents {
        check_extent(extent, list.end)?;
        let layer = match extent.kind {
            ExtentKind::Data => Layer::LOWEST,
            ExtentKind::Cleared(layer) => layer,
        };
        for number in [extent.range.start, extent.range.end, layer.0] {
            body.extend_from_slice(&number.to_le_bytes());
        }
    }
    Ok(body)
}

/// Fails if an extent is empty, or reaches beyond the `end` of its list.
fn check_extent(extent: &StoredExtent, end: u64) -> Result<(), WireError> {
    if extent.range.is_empty() || extent.range.end > end {
        return Err(WireError::Field { kind: FrameKind::ExtentList, field: "extent" });
    }
    Ok(())
}

/// Fails if a number is not one of errno(3). People would read 0 as success.
fn check_error_number(error: i32) -> Result<i32, WireError> {
    if (1..=ERROR_NUMBER_MAX).contains(&error) {
        Ok(error)
    } else {
        Err(WireError::Field { kind: FrameKind::Failed, field: "error number" })
    }
}

/// The highest error number of Linux.
const ERROR_NUMBER_MAX: i32 = 4095;

#[cfg(test)]
mod tests {
    use super::*;
    use model::ViewNumber;
    use replication::message::{PAYLOAD_BYTES_MAX, ROWS_MAX};

    fn encode(reply: &Reply, payload_bytes: u32) -> Result<Vec<u8>, WireError> {
        let mut out = Vec::new();
        let result = encode_reply(1, reply, payload_bytes, &mut out);
        assert!(result.is_ok() || out.is_empty(), "what failed left bytes behind: {reply:?}");
        result.map(|()| out)
    }

    #[test]
    fn replies_are_bounded() {
        assert_eq!(encode(&Reply::Data, PAYLOAD_BYTES_MAX).unwrap().len(), 32);
        for payload_bytes in [0, PAYLOAD_BYTES_MAX + 1] {
            assert!(matches!(encode(&Reply::Data, payload_bytes), Err(WireError::BodyLength { .. })));
        }
        let rows = |count: u32| encode(&Reply::Rows(vec![Row::default(); count as usize]), 0);
        assert_eq!(rows(ROWS_MAX).unwrap().len(), 32 + 8 * ROWS_MAX as usize);
        assert!(matches!(rows(ROWS_MAX + 1), Err(WireError::BodyLength { .. })));
        for error in [0, -5, 4096, i32::MIN] {
            assert!(matches!(encode(&Reply::Failed(error), 0), Err(WireError::Field { .. })), "{error}");
        }
        let beyond = ViewNumber::MAX.next();
        assert!(matches!(encode(&Reply::Superseded(beyond), 0), Err(WireError::ViewNumber { .. })));
        let row = Row { written: Stamp(beyond.0), intent: false };
        assert!(matches!(encode(&Reply::Rows(vec![row]), 0), Err(WireError::Field { .. })));
    }
}
