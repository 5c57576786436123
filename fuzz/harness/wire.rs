//! Untrusted bytes as a frame of the replication protocol.

use super::*;

/// Decodes `bytes` as a header and its body. Asserts that at most one decoder accepts them, and that the frame has the
/// same bytes when it is encoded again.
pub fn decode(bytes: &[u8]) -> bool {
    let Some((head, body)) = bytes.split_first_chunk::<HEADER_BYTES>() else { return false };
    let Ok(header) = FrameHeader::parse(head) else { return false };
    let (header, body) = match (header.has_layer(), body.split_first_chunk()) {
        (false, _) => (header, body),
        (true, Some((layer, body))) => (header.with_layer(*layer), body),
        (true, None) => return false,
    };
    let mut again = Vec::new();
    let mut decoders = 0;
    let mut encoded = |result: Result<(), WireError>| {
        result.expect("a frame that was decoded can be encoded");
        decoders += 1;
    };
    if let Ok((opening, version)) = Opening::decode(&header, body) {
        encoded(opening.encode(version, &mut again));
    }
    if let Ok(answer) = Answer::decode(&header, body) {
        encoded(answer.encode(&mut again));
    }
    if let Ok(request) = RequestFrame::decode(&header, body) {
        encoded(request.encode(&mut again));
    }
    if let Ok(reply) = ReplyFrame::decode(&header, body) {
        encoded(reply.encode(header.body_bytes(), &mut again));
    }
    if let Ok(query) = Query::decode(&header, body) {
        encoded(query.encode(&mut again));
    }
    if let Ok(finding) = Finding::decode(&header, body) {
        encoded(finding.encode(&mut again));
    }
    assert!(decoders <= 1, "{decoders} decoders accept {:?}", header.kind());
    // JSON can be written in several ways, and an opening is encoded with our own versions.
    let has_json = matches!(
        header.kind(),
        FrameKind::Accept | FrameKind::Examined | FrameKind::Report | FrameKind::SnapshotWithheld
    );
    let may_differ = has_json || header.kind().role() == Role::Opening;
    assert!(decoders == 0 || may_differ || again == bytes, "{:?} changes when it is encoded again", header.kind());
    decoders == 1
}
