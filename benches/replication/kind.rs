//! The kinds of back ends, and the rows in which each takes part.

use super::ceph;
use super::harness::disks::Disk;
use super::harness::load::Flushing;
use super::harness::nodes::COPIES;
use super::row::Row;

/// A way to serve a disk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Three plain disks that are written at once.
    Limit,
    /// The same disks, whose drive is flushed each second, as the checkpoints of three copies flush it.
    FlushedLimit,
    /// One plain disk: encrypted, and not replicated.
    OneCopy,
    /// Three copies, served on a host with a copy.
    ThreeCopies,
    /// The same with the program that `BEFORE` names.
    Before,
    /// Three copies, served on a host without a copy.
    Remote,
    /// A new clone with three copies, served on a host with a copy.
    Clone,
    /// An image in a Ceph pool with three copies, not encrypted.
    Ceph,
}

impl Kind {
    pub const OF_SEALBLK: [Kind; 6] =
        [Kind::Limit, Kind::FlushedLimit, Kind::OneCopy, Kind::ThreeCopies, Kind::Remote, Kind::Clone];

    /// The back end to which the ratios of a row refer.
    pub fn baseline(row: &Row) -> Kind {
        if row.workload.write { Kind::Limit } else { Kind::OneCopy }
    }

    /// The word by which `BACKENDS` selects.
    pub fn id(self) -> &'static str {
        match self {
            Kind::Limit => "limit",
            Kind::FlushedLimit => "flushed",
            Kind::OneCopy => "one-copy",
            Kind::ThreeCopies => "three-copies",
            Kind::Before => "before",
            Kind::Remote => "remote",
            Kind::Clone => "clone",
            Kind::Ceph => "ceph",
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Kind::Limit => "the limit",
            Kind::FlushedLimit => "the limit, flushed",
            Kind::OneCopy => "one plain disk",
            Kind::ThreeCopies => "3 copies, one local",
            Kind::Before => "3 copies, before",
            Kind::Remote => "3 copies, none local",
            Kind::Clone => "new clone, 3 copies",
            Kind::Ceph => "Ceph, 3 copies",
        }
    }

    /// Whether this back end is measured in `row` on `disk`.
    pub fn takes_part(self, row: &Row, disk: &Disk) -> bool {
        match self {
            Kind::Limit => row.workload.write,
            Kind::FlushedLimit => row.workload.write && row.flushing == Flushing::Never,
            Kind::OneCopy => disk.is_full,
            Kind::Clone => !row.workload.write,
            Kind::ThreeCopies | Kind::Before | Kind::Remote | Kind::Ceph => true,
        }
    }

    /// How many times the drive stores each write.
    pub fn copies(self) -> usize {
        if self == Kind::OneCopy { 1 } else { COPIES }
    }

    /// The space that this back end takes, if each copy holds `data` bytes.
    pub fn space(self, data: u64) -> u64 {
        let overhead = if self == Kind::Ceph { ceph::OSD_OVERHEAD_BYTES } else { 0 };
        self.copies() as u64 * (data + overhead)
    }
}
