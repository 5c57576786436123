//! Encodes and decodes requests.

use super::body::Body;
use super::header::{FrameHeader, FrameKind, Role};
use super::{ClearedMap, WireError, view};
use model::{Checkpoint, Layer, View, ViewNumber};
use replication::message::{HIDDEN_BYTES_MAX, HashFunction, PAYLOAD_BYTES_MAX, ROWS_MAX, Request};
use replication::region::{RegionIndex, Stamp};

/// A request with its view and id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestFrame {
    /// The writer's view.
    pub view: ViewNumber,
    /// The id, which the reply repeats.
    pub id: u64,
    /// The request.
    pub request: Request,
    /// The bytes of a write to a layer, if they come in their short form. No payload follows then.
    pub cleared: Option<ClearedMap>,
}

impl RequestFrame {
    /// Reads a request. For a `Write` the caller passes an empty body, and takes [`FrameHeader::body_bytes`] into an
    /// aligned buffer afterwards.
    ///
    /// Ranges are not empty and do not overflow. The caller checks that they lie in the volume and on its sectors.
    pub fn decode(header: &FrameHeader, body: &[u8]) -> Result<RequestFrame, WireError> {
        header.expect(Role::Request)?;
        let mut body = Body::new(header, body)?;
        let &FrameHeader { kind, durable, sparse, offset, layer, .. } = header;
        let mut cleared = None;
        let request = match kind {
            FrameKind::Accept => match view::decode(kind, body.remainder())? {
                view if top_layer(&view) == layer => Request::Accept(view),
                _ => return Err(WireError::Field { kind, field: "layer" }),
            },
            FrameKind::Write => Request::Write { offset, len: header.body_bytes, durable, sparse, layer },
            FrameKind::Clear if layer.is_none() => return Err(WireError::Field { kind, field: "layer" }),
            FrameKind::Clear => {
                let map = cleared.insert(ClearedMap::decode(kind, &mut body)?);
                Request::Write { offset, len: map.bytes(), durable, sparse: true, layer }
            }
            FrameKind::Zero => Request::Zero { offset, len: body.u64()?, durable, layer },
            FrameKind::Flush => Request::Flush,
            FrameKind::Read => Request::Read { offset, len: body.u32()?, layer },
            FrameKind::Digest => Request::Digest { offset, len: body.u32()?, layer, hash: HashFunction::Sha256 },
            FrameKind::Blake3 => Request::Digest { offset, len: body.u32()?, layer, hash: HashFunction::Blake3 },
            FrameKind::Save => Request::Save { offset, len: body.u32()?, layer },
            FrameKind::Recall => Request::Recall { offset, len: body.u32()?, layer },
            FrameKind::Prove => Request::Prove { offset, len: body.u32()?, layer },
            FrameKind::Lose => Request::Lose { offset, len: body.u32()?, layer },
            FrameKind::Extents => Request::Extents { offset, len: body.u64()? },
            FrameKind::Hide => {
                let layer = layer.ok_or(WireError::Field { kind, field: "layer" })?;
                Request::Hide { offset, len: body.u32()?, layer }
            }
            FrameKind::Rows => {
                let count = body.u32()?;
                let first = u32::try_from(offset);
                let first = first.map_err(|_| WireError::Range { kind, offset, len: count.into() })?;
                Request::Rows { first: RegionIndex(first), count }
            }
            FrameKind::Settle => decode_settle(Checkpoint(offset), &mut body)?,
            // `expect` lets no other kind pass.
            _ => Request::Ping,
        };
        body.end()?;
        check_range(kind, &request)?;
        Ok(RequestFrame { view: header.view, id: header.id, request, cleared })
    }

    /// Appends the frame as [`encode_request`] does, or as a map if `cleared` is set.
    ///
    /// Fails, appending nothing, if [`decode`](Self::decode) would refuse the frame.
    pub fn encode(&self, out: &mut Vec<u8>) -> Result<(), WireError> {
        let RequestFrame { view, id, .. } = *self;
        let Some(map) = &self.cleared else { return encode_request(view, id, &self.request, out) };
        let kind = FrameKind::Clear;
        match self.request {
            Request::Write { offset, len, durable, sparse: true, layer: layer @ Some(_) } if len == map.bytes() => {
                check_range(kind, &self.request)?;
                FrameHeader { view, id, offset, durable, layer, ..FrameHeader::of(kind) }.append(&map.encode(), out)
            }
            _ => Err(WireError::Field { kind, field: "map" }),
        }
    }
}

/// Appends the frame of a request. After a `Write`, the caller must send its payload.
///
/// Fails, appending nothing, if [`RequestFrame::decode`] would refuse the frame.
pub fn encode_request(view: ViewNumber, id: u64, request: &Request, out: &mut Vec<u8>) -> Result<(), WireError> {
    let header = |kind| FrameHeader { view, id, ..FrameHeader::of(kind) };
    let of_range = |kind, offset, len: u32, layer, out| {
        check_range(kind, request)?;
        FrameHeader { offset, layer, ..header(kind) }.append(&len.to_le_bytes(), out)
    };
    match request {
        Request::Accept(accepted) => FrameHeader { layer: top_layer(accepted), ..header(FrameKind::Accept) }
            .append(&view::encode(FrameKind::Accept, accepted)?, out),
        &Request::Write { offset, len, durable, sparse, layer } => {
            check_range(FrameKind::Write, request)?;
            FrameHeader { offset, durable, sparse, layer, body_bytes: len, ..header(FrameKind::Write) }.append(&[], out)
        }
        &Request::Zero { offset, len, durable, layer } => {
            check_range(FrameKind::Zero, request)?;
            FrameHeader { offset, durable, layer, ..header(FrameKind::Zero) }.append(&len.to_le_bytes(), out)
        }
        Request::Flush => header(FrameKind::Flush).append(&[], out),
        &Request::Read { offset, len, layer } => of_range(FrameKind::Read, offset, len, layer, out),
        &Request::Digest { offset, len, layer, hash } => match hash {
            HashFunction::Sha256 => of_range(FrameKind::Digest, offset, len, layer, out),
            HashFunction::Blake3 => of_range(FrameKind::Blake3, offset, len, layer, out),
        },
        &Request::Recall { offset, len, layer } => of_range(FrameKind::Recall, offset, len, layer, out),
        &Request::Save { offset, len, layer } => of_range(FrameKind::Save, offset, len, layer, out),
        &Request::Prove { offset, len, layer } => of_range(FrameKind::Prove, offset, len, layer, out),
        &Request::Lose { offset, len, layer } => of_range(FrameKind::Lose, offset, len, layer, out),
        &Request::Hide { offset, len, layer } => of_range(FrameKind::Hide, offset, len, Some(layer), out),
        &Request::Extents { offset, len } => {
            check_range(FrameKind::Extents, request)?;
            FrameHeader { offset, ..header(FrameKind::Extents) }.append(&len.to_le_bytes(), out)
        }
        Request::Rows { first, count } => {
            check_range(FrameKind::Rows, request)?;
            FrameHeader { offset: first.0.into(), ..header(FrameKind::Rows) }.append(&count.to_le_bytes(), out)
        }
        Request::Settle { checkpoint, regions } => {
            let mut body = Vec::with_capacity(regions.len() * SETTLED_BYTES);
            for (region, written) in regions {
                check_written(*written)?;
                body.extend_from_slice(&region.0.to_le_bytes());
                body.extend_from_slice(&written.0.to_le_bytes());
            }
            FrameHeader { offset: checkpoint.0, ..header(FrameKind::Settle) }.append(&body, out)
        }
        Request::Ping => header(FrameKind::Ping).append(&[], out),
    }
}

/// The top layer of a view, or `None` if it has only the lowest one.
///
/// An `Accept` carries it in its header, so that a replica which knows no snapshots refuses the frame instead of
/// ignoring them.
fn top_layer(view: &View) -> Option<Layer> {
    view.layers().next_back().filter(|layer| *layer != Layer::LOWEST)
}

fn decode_settle(checkpoint: Checkpoint, body: &mut Body<'_>) -> Result<Request, WireError> {
    let mut regions = Vec::new();
    for entry in body.arrays::<SETTLED_BYTES>() {
        let [r0, r1, r2, r3, written @ ..] = *entry;
        let written = check_written(Stamp(u64::from_le_bytes(written)))?;
        regions.push((RegionIndex(u32::from_le_bytes([r0, r1, r2, r3])), written));
    }
    Ok(Request::Settle { checkpoint, regions })
}

/// Fails unless a stamp is valid or none.
fn check_written(written: Stamp) -> Result<Stamp, WireError> {
    if written <= Stamp::MAX { Ok(written) } else { Err(WireError::Field { kind: FrameKind::Settle, field: "stamp" }) }
}

/// Fails if a range is empty, longer than a reply can hold, or overflows.
fn check_range(kind: FrameKind, request: &Request) -> Result<(), WireError> {
    let (offset, len, len_max, end_max) = match *request {
        Request::Write { offset, len, .. }
        | Request::Read { offset, len, .. }
        | Request::Digest { offset, len, .. }
        | Request::Save { offset, len, .. }
        | Request::Prove { offset, len, .. }
        | Request::Lose { offset, len, .. }
        | Request::Recall { offset, len, .. } => (offset, len.into(), PAYLOAD_BYTES_MAX.into(), u64::MAX),
        Request::Hide { offset, len, .. } => (offset, len.into(), HIDDEN_BYTES_MAX.into(), u64::MAX),
        Request::Extents { offset, len } | Request::Zero { offset, len, .. } => (offset, len, u64::MAX, u64::MAX),
        Request::Rows { first, count } => (first.0.into(), count.into(), ROWS_MAX.into(), u32::MAX.into()),
        _ => return Ok(()),
    };
    let possible = (1..=len_max).contains(&len) && offset.checked_add(len).is_some_and(|end| end <= end_max);
    if possible { Ok(()) } else { Err(WireError::Range { kind, offset, len }) }
}

/// Bytes of a region and its stamp in a `Settle`.
const SETTLED_BYTES: usize = 12;

#[cfg(test)]
mod tests {
    use super::*;
    use model::{Incarnation, Member, MemberState, Snapshot};
    use replication::message::SETTLED_MAX;

    fn encode(request: &Request) -> Result<Vec<u8>, WireError> {
        let mut out = b"before".to_vec();
        let result = encode_request(ViewNumber(1), 2, request, &mut out);
        assert!(result.is_ok() || out == b"before", "what failed left bytes behind: {request:?}");
        result.map(|()| out.split_off(6))
    }

    #[test]
    fn invalid_ranges_are_neither_sent_nor_accepted() {
        let (durable, sparse) = (false, false);
        let first = RegionIndex(u32::MAX - 1);
        for request in [
            Request::Write { offset: 0, len: 0, durable, sparse, layer: None },
            Request::Write { offset: 0, len: PAYLOAD_BYTES_MAX + 1, durable, sparse, layer: None },
            Request::Write { offset: u64::MAX - 511, len: 512, durable, sparse, layer: None },
            Request::Zero { offset: 1, len: u64::MAX, durable, layer: None },
            Request::Zero { offset: 0, len: 0, durable, layer: None },
            Request::Read { offset: u64::MAX, len: 512, layer: None },
            Request::Read { offset: 0, len: PAYLOAD_BYTES_MAX + 1, layer: None },
            Request::Read { offset: 0, len: 0, layer: None },
            Request::Digest { offset: u64::MAX, len: 512, layer: None, hash: HashFunction::Sha256 },
            Request::Digest { offset: 0, len: PAYLOAD_BYTES_MAX + 1, layer: None, hash: HashFunction::Sha256 },
            Request::Digest { offset: 0, len: 0, layer: None, hash: HashFunction::Sha256 },
            Request::Rows { first, count: 2 },
            Request::Rows { first: RegionIndex(0), count: ROWS_MAX + 1 },
            Request::Rows { first: RegionIndex(0), count: 0 },
        ] {
            assert!(matches!(encode(&request), Err(WireError::Range { .. })), "{request:?}");
            let frame = raw(&request);
            let header = FrameHeader::parse(frame.first_chunk().unwrap());
            let decoded = header.and_then(|header| RequestFrame::decode(&header, &frame[32..]));
            assert!(
                matches!(decoded, Err(WireError::Range { .. } | WireError::BodyLength { .. })),
                "{request:?}: {decoded:?}"
            );
        }
        for request in [
            Request::Write { offset: u64::MAX - 512, len: 512, durable, sparse, layer: None },
            Request::Zero { offset: 0, len: u64::MAX, durable, layer: None },
            Request::Rows { first, count: 1 },
        ] {
            encode(&request).unwrap();
        }
    }

    #[test]
    fn layer_follows_the_header_of_a_request() {
        let layer = Some(Layer(0x0102));
        let frame = encode(&Request::Read { offset: 512, len: 4096, layer }).unwrap();
        assert_eq!(
            (&frame[..8], &frame[32..]),
            (&[7, 4, 0, 0, 4, 0, 0, 0][..], &[2, 1, 0, 0, 0, 0, 0, 0, 0, 16, 0, 0][..])
        );
        let (offset, durable) = (512, true);
        for request in [
            Request::Read { offset, len: 4096, layer },
            Request::Digest { offset, len: 4096, layer: Some(Layer::LOWEST), hash: HashFunction::Sha256 },
            Request::Save { offset, len: 4096, layer },
            Request::Recall { offset, len: 4096, layer },
            Request::Zero { offset, len: 4096, durable, layer },
            Request::Write { offset, len: 4096, durable, sparse: true, layer },
        ] {
            assert_eq!(decode(&encode(&request).unwrap()).unwrap().request, request);
        }
    }

    /// A replica of version 5 refuses the flag, and would ignore the snapshots.
    #[test]
    fn accept_of_a_view_with_snapshots_names_its_top_layer() {
        let in_sync = MemberState::InSync(Incarnation(uuid::Uuid::nil()));
        let mut view = View::example([Member::example("a", in_sync)]);
        let (layer, name) = (Layer(view.number.0), "a".parse().unwrap());
        view.snapshots.push(Snapshot { layer, name, taken_s: 1, size_bytes: view.size_bytes, committed: None });
        let request = Request::Accept(Box::new(view));
        let mut frame = encode(&request).unwrap();
        assert_eq!((frame[1], decode(&frame).unwrap().request), (4, request));
        frame[1] = 0;
        frame.drain(32..40);
        assert!(matches!(decode(&frame), Err(WireError::Field { field: "layer", .. })));
    }

    fn decode(frame: &[u8]) -> Result<RequestFrame, WireError> {
        let header = FrameHeader::parse(frame.first_chunk().unwrap())?;
        match header.has_layer() {
            true => RequestFrame::decode(&header.with_layer(*frame[32..].first_chunk().unwrap()), &frame[40..]),
            false => RequestFrame::decode(&header, &frame[32..]),
        }
    }

    #[test]
    fn settle_request_is_bounded() {
        let settle = |written, count| {
            encode(&Request::Settle { checkpoint: Checkpoint(1), regions: vec![(RegionIndex(7), written); count] })
        };
        assert_eq!(settle(Stamp::MAX, SETTLED_MAX).unwrap().len(), 32 + 12 * SETTLED_MAX);
        assert!(matches!(settle(Stamp(1), SETTLED_MAX + 1), Err(WireError::BodyLength { .. })));
        assert!(matches!(settle(Stamp(Stamp::MAX.0 + 1), 1), Err(WireError::Field { .. })));
        let mut frame = settle(Stamp::MAX, 1).unwrap();
        frame[43] = 0x80;
        let header = FrameHeader::parse(frame.first_chunk().unwrap()).unwrap();
        let decoded = RequestFrame::decode(&header, &frame[32..]);
        assert!(matches!(decoded, Err(WireError::Field { kind: FrameKind::Settle, .. })), "{decoded:?}");
    }

    /// The frame of a peer without these checks.
    fn raw(request: &Request) -> Vec<u8> {
        let (kind, offset, body_bytes, body) = match *request {
            Request::Write { offset, len, .. } => (FrameKind::Write, offset, len, vec![]),
            Request::Zero { offset, len, .. } => (FrameKind::Zero, offset, 8, len.to_le_bytes().to_vec()),
            Request::Read { offset, len, .. } => (FrameKind::Read, offset, 4, len.to_le_bytes().to_vec()),
            Request::Digest { offset, len, .. } => (FrameKind::Digest, offset, 4, len.to_le_bytes().to_vec()),
            Request::Rows { first, count } => (FrameKind::Rows, first.0.into(), 4, count.to_le_bytes().to_vec()),
            _ => unreachable!("requests without a range"),
        };
        let mut frame = vec![kind as u8, 0, 0, 0];
        frame.extend_from_slice(&body_bytes.to_le_bytes());
        frame.extend_from_slice(&[0; 16]);
        frame.extend_from_slice(&offset.to_le_bytes());
        frame.extend_from_slice(&body);
        frame
    }
}
