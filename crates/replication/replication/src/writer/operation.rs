//! The operations that a guest can ask a writer for.

use crate::message::Request;
use model::Layer;

/// An operation that the guest asks for. Offsets and lengths are bytes, multiples of the sector size, and within the
/// volume. A read or a write has at most [`PAYLOAD_BYTES_MAX`](crate::message::PAYLOAD_BYTES_MAX).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GuestOperation {
    Read {
        offset: u64,
        len: u32,
    },
    Write {
        offset: u64,
        len: u32,
        /// If set, the write ends only when its bytes would survive a power loss of every copy.
        durable: bool,
    },
    /// Makes a range read as zeros.
    Zero {
        offset: u64,
        len: u64,
        /// If set, the zeros are durable when the operation ends.
        durable: bool,
    },
    /// Makes all completed writes durable.
    Flush,
    /// Writes the origin's data to the lowest layer of a clone. Fails with `EINVAL` in a range that is filled already.
    Fill {
        offset: u64,
        len: u32,
    },
    /// Reads the top layer alone. Fails with `EINVAL` unless `layer` is the top one.
    ReadTop {
        offset: u64,
        len: u32,
        layer: Layer,
    },
    /// Removes a range from the top layer durably, so that the newest snapshot shows there. Fails like `ReadTop`.
    RemoveTop {
        offset: u64,
        len: u64,
        layer: Layer,
    },
}

impl GuestOperation {
    /// The offset and length of the operation. Both are 0 for a flush.
    pub fn range(&self) -> (u64, u64) {
        match *self {
            Self::Read { offset, len }
            | Self::Write { offset, len, .. }
            | Self::Fill { offset, len }
            | Self::ReadTop { offset, len, .. } => (offset, u64::from(len)),
            Self::Zero { offset, len, .. } | Self::RemoveTop { offset, len, .. } => (offset, len),
            Self::Flush => (0, 0),
        }
    }

    pub(super) fn is_read(&self) -> bool {
        matches!(self, Self::Read { .. } | Self::ReadTop { .. })
    }

    /// Whether the operation changes what a guest reads.
    pub(super) fn changes_content(&self) -> bool {
        matches!(self, Self::Write { .. } | Self::Zero { .. } | Self::RemoveTop { .. })
    }

    pub(super) fn request(&self) -> Request {
        match *self {
            Self::Read { offset, len } => Request::Read { offset, len, layer: None },
            Self::Write { offset, len, durable } => Request::Write { offset, len, durable, sparse: false, layer: None },
            Self::Zero { offset, len, durable } => Request::Zero { offset, len, durable, layer: None },
            Self::Flush => Request::Flush,
            Self::Fill { offset, len } => {
                Request::Write { offset, len, durable: false, sparse: true, layer: Some(Layer::LOWEST) }
            }
            Self::ReadTop { offset, len, layer } => Request::Read { offset, len, layer: Some(layer) },
            Self::RemoveTop { offset, len, layer } => Request::Zero { offset, len, durable: true, layer: Some(layer) },
        }
    }
}
