//! What a file of marks and its [twin](super::twin) store for one chunk, and which marks follow from that.

use super::mark_file::Stored;
use super::mark_record::{Bits, Place, RECORD_BYTES};

/// The two stored records of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pair {
    pub(super) place: Place,
    pub(super) first: Stored,
    /// `None` if the file has no twin that counts.
    pub(super) twin: Option<Stored>,
}

/// Whether two intact records of a chunk may differ without damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Agreement {
    Certain,
    /// A change may have reached only one file. It was not flushed then, so either record is right.
    Uncertain,
}

impl Pair {
    /// The marks, if the records are intact and equal.
    pub(super) fn agreed(&self) -> Option<Bits> {
        let is_equal = match self.twin {
            None => true,
            Some(Stored::Missing) => self.first == BLANK,
            Some(twin) => twin == self.first,
        };
        if !is_equal {
            return None;
        }
        self.parse(&self.first)
    }

    /// The marks, as far as they are certain. `None` if neither record could be read.
    pub(super) fn judge(&self, agreement: Agreement) -> Option<Bits> {
        let twin = self.twin.unwrap_or(Stored::Missing);
        match (self.parse(&self.first), self.parse(&twin)) {
            // Only a record with marks has a checksum.
            (Some(Bits::NONE), Some(bits)) | (Some(bits), Some(Bits::NONE)) => Some(bits),
            (Some(first), Some(_)) if agreement == Agreement::Uncertain => Some(first),
            (Some(first), Some(twin)) => Some(first.doubt_differences(&twin)),
            (Some(bits), None) | (None, Some(bits)) => Some(bits),
            (None, None) => {
                let records = [self.first.bytes(), twin.bytes()].into_iter().flatten();
                records.map(|record| self.place.salvage(record)).min_by_key(Bits::has_unknown)
            }
        }
    }

    pub(super) fn is_first_damaged(&self, agreement: Agreement) -> bool {
        match self.parse(&self.first) {
            None => true,
            Some(_) if agreement == Agreement::Uncertain => false,
            Some(first) => self.parsed_twin().is_some_and(|twin| twin != first && twin != Bits::NONE),
        }
    }

    pub(super) fn is_twin_damaged(&self, agreement: Agreement) -> bool {
        match self.parsed_twin() {
            None => self.twin.is_some(),
            Some(_) if agreement == Agreement::Uncertain => false,
            Some(twin) => self.parse(&self.first).is_some_and(|first| first != twin && first != Bits::NONE),
        }
    }

    /// Whether the first record is damaged, and the twin has another one.
    pub(super) fn needs_twin(&self) -> bool {
        self.twin.is_some_and(|twin| twin != self.first) && self.is_first_damaged(Agreement::Certain)
    }

    /// Whether only the twin has marks, and the first record is all zeros.
    pub(super) fn is_first_blank(&self) -> bool {
        self.first == BLANK && self.parsed_twin().is_some_and(|twin| twin != Bits::NONE)
    }

    /// A twin is extended only when it is next opened for writing, so it may end early without damage.
    fn parsed_twin(&self) -> Option<Bits> {
        match self.twin? {
            Stored::Missing => Some(Bits::NONE),
            twin => self.parse(&twin),
        }
    }

    fn parse(&self, stored: &Stored) -> Option<Bits> {
        self.place.parse(stored.bytes()?)
    }
}

const BLANK: Stored = Stored::Bytes([0; RECORD_BYTES]);
