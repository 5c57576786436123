//! A reader for the body of a frame, which checks that no byte is missing or left over.

use uuid::Uuid;

use super::WireError;
use super::header::{FrameHeader, FrameKind};

/// The bytes of a body that have not been read yet.
pub(super) struct Body<'a> {
    kind: FrameKind,
    rest: &'a [u8],
}

impl<'a> Body<'a> {
    /// Begins to read the body that came after `header`. For a frame with a payload, `bytes` must be empty.
    ///
    /// Fails with [`WireError::BodyMismatch`] if the length differs from that in the header.
    pub(super) fn new(header: &FrameHeader, bytes: &'a [u8]) -> Result<Body<'a>, WireError> {
        let announced = if header.is_payload() { 0 } else { header.body_bytes as usize };
        if bytes.len() == announced {
            Ok(Body { kind: header.kind, rest: bytes })
        } else {
            Err(WireError::BodyMismatch { kind: header.kind })
        }
    }

    pub(super) fn bytes(&mut self, count: usize) -> Result<&'a [u8], WireError> {
        let (bytes, rest) = self.rest.split_at_checked(count).ok_or(WireError::BodyMismatch { kind: self.kind })?;
        self.rest = rest;
        Ok(bytes)
    }

    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N], WireError> {
        let bytes = self.bytes(N)?;
        Ok(std::array::from_fn(|index| bytes[index]))
    }

    pub(super) fn u16(&mut self) -> Result<u16, WireError> {
        self.array().map(u16::from_le_bytes)
    }

    pub(super) fn u32(&mut self) -> Result<u32, WireError> {
        self.array().map(u32::from_le_bytes)
    }

    pub(super) fn u64(&mut self) -> Result<u64, WireError> {
        self.array().map(u64::from_le_bytes)
    }

    pub(super) fn uuid(&mut self) -> Result<Uuid, WireError> {
        self.array().map(Uuid::from_bytes)
    }

    /// All remaining bytes.
    pub(super) fn remainder(&mut self) -> &'a [u8] {
        std::mem::take(&mut self.rest)
    }

    /// Takes the remaining bytes as arrays. The header's rules ensure that their number is a multiple of `N`; otherwise
    /// [`end`](Self::end) fails.
    pub(super) fn arrays<const N: usize>(&mut self) -> &'a [[u8; N]] {
        let (arrays, rest) = self.rest.as_chunks();
        self.rest = rest;
        arrays
    }

    /// Fails if bytes are left over.
    pub(super) fn end(&self) -> Result<(), WireError> {
        if self.rest.is_empty() { Ok(()) } else { Err(WireError::BodyMismatch { kind: self.kind }) }
    }
}
