//! Versions of the protocol, and how two peers agree on one.

use std::ops::RangeInclusive;

use super::WireError;

/// A version of the protocol. The opening of a connection determines the version for both sides.
///
/// What changed in each:
///
/// | version | |
/// | --- | --- |
/// | 1 | the first. Its number stood for other bytes later, so no peer is asked to speak it |
/// | 2 | an examined copy says what it knows of its writer |
/// | 3 | a copy can be deleted, and made longer |
/// | 4 | a replica tells how much room it has |
/// | 5 | one frame for all orders, and one for their reports |
/// | 6 | views have snapshots, and requests name layers |
/// | 7 | views have an origin, and reads say which sectors a clone lacks |
/// | 8 | discarded sectors of a layer are sent as a map |
/// | 9 | a replica may keep regions open, its digests may spare it a write, and it saves what a repair overwrites |
/// | 10 | a replica tells unproven blocks from damaged ones, takes lost blocks, tells its last flush and its extents, and knows drives |
/// | 11 | a replica computes digests with BLAKE3, too |
///
/// Every change of the bytes or of what a peer may rely on makes a new version. The header of a frame, the first 12 bytes of
/// an opening, and a whole refusal are the same in all versions. So two peers without a common
/// version can still tell each other so.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u16)]
pub enum ProtocolVersion {
    /// Adds the presence of the writer to `Examined`.
    V2 = 2,
    /// Adds `Delete`, `Lengthen` and `Obeyed`.
    V3 = 3,
    /// Adds `Measure` and `Measured`.
    V4 = 4,
    /// Has `Order` and `Report` in place of `Create`, `Describe`, `Examine`, `Delete`, `Lengthen`, `Measure` and their
    /// answers.
    V5 = 5,
    /// Adds the flag for a layer, and the orders about snapshots.
    V6 = 6,
    /// Adds the origin of a view.
    V7 = 7,
    /// Adds `Clear` and `Cleared`.
    V8 = 8,
    /// Adds `Save` and `Recall`. A writer asks for the rows in each session, and a replica drops its cache with a copy.
    V9 = 9,
    /// Adds `Prove`, `Lose`, `Extents`, `Hide`, `ExtentList`, `Unproven` and `SnapshotReadUnproven`, and the last flush in `Welcome`.
    V10 = 10,
    /// Adds `Blake3`.
    V11 = 11,
}

impl ProtocolVersion {
    /// The oldest version of this code.
    pub const LOWEST: ProtocolVersion = ProtocolVersion::V2;
    /// The newest version of this code.
    pub const HIGHEST: ProtocolVersion = ProtocolVersion::V11;

    /// The newest version that this process speaks. That is [`HIGHEST`](Self::HIGHEST), unless a test has it play an
    /// earlier release.
    pub(crate) fn newest_spoken() -> ProtocolVersion {
        #[cfg(feature = "testing")]
        if let Some(version) = *crate::earlier_protocol::VERSION_MAX {
            return version;
        }
        Self::HIGHEST
    }

    /// The number of the version on the wire.
    pub fn number(self) -> u16 {
        self as u16
    }

    /// Chooses the highest of the `known` versions that lies between `lowest` and `highest`.
    ///
    /// Fails if those are no valid range, or if no known version is in it.
    pub fn choose(lowest: u16, highest: u16, known: RangeInclusive<Self>) -> Result<ProtocolVersion, WireError> {
        if lowest == 0 || lowest > highest {
            return Err(WireError::VersionRange { lowest, highest });
        }
        let is_common = |version: &Self| known.contains(version) && (lowest..=highest).contains(&version.number());
        let common = KNOWN.into_iter().rev().find(is_common);
        common.ok_or(WireError::NoCommonVersion { lowest, highest })
    }
}

impl TryFrom<u16> for ProtocolVersion {
    type Error = WireError;

    fn try_from(number: u16) -> Result<Self, WireError> {
        let known = KNOWN.into_iter().find(|version| version.number() == number);
        known.ok_or(WireError::UnknownVersion { number })
    }
}

/// All versions that this code speaks, from the oldest to the newest.
const KNOWN: [ProtocolVersion; 10] = [
    ProtocolVersion::V2,
    ProtocolVersion::V3,
    ProtocolVersion::V4,
    ProtocolVersion::V5,
    ProtocolVersion::V6,
    ProtocolVersion::V7,
    ProtocolVersion::V8,
    ProtocolVersion::V9,
    ProtocolVersion::V10,
    ProtocolVersion::V11,
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn highest_common_version_is_chosen() {
        let choose = |lowest, highest| {
            ProtocolVersion::choose(lowest, highest, ProtocolVersion::LOWEST..=ProtocolVersion::HIGHEST)
        };
        assert_eq!(choose(1, 2).unwrap(), ProtocolVersion::V2);
        assert_eq!(choose(2, 7).unwrap(), ProtocolVersion::V7);
        for (lowest, highest) in [(1, 11), (11, 11), (11, 12), (1, u16::MAX)] {
            assert_eq!(choose(lowest, highest).unwrap(), ProtocolVersion::V11);
        }
        for (lowest, highest) in [(1, 1), (12, 13)] {
            assert!(matches!(choose(lowest, highest), Err(WireError::NoCommonVersion { .. })));
        }
        for (lowest, highest) in [(0, 1), (2, 1), (0, 0)] {
            assert!(matches!(choose(lowest, highest), Err(WireError::VersionRange { .. })));
        }
    }

    #[test]
    fn offered_range_covers_known_versions() {
        assert_eq!(KNOWN.first(), Some(&ProtocolVersion::LOWEST));
        assert_eq!(KNOWN.last(), Some(&ProtocolVersion::HIGHEST));
        assert!(KNOWN.is_sorted());
    }
}
