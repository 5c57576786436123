//! The loads that are measured, each with its aim.

use super::harness::disks::Disk;
use super::harness::load::Flushing;
use super::harness::workload::{RANDOM_READ, RANDOM_WRITE, SEQUENTIAL_READ, SEQUENTIAL_WRITE, SINGLE_WRITE, Workload};

/// A load that all back ends get in turn.
#[derive(Clone, Copy)]
pub struct Row {
    pub workload: Workload,
    pub flushing: Flushing,
    /// The part of the baseline's rate that three copies should reach on a host with a copy.
    pub ratio_min: Option<f64>,
}

impl Row {
    /// Whether the row is measured on `disk`. An empty disk has nothing to read, and large writes would fill it.
    pub fn runs_on(&self, disk: &Disk) -> bool {
        disk.is_full || (self.workload.write && self.workload.random)
    }
}

pub const ROWS: [Row; 6] = [
    Row { workload: RANDOM_READ, flushing: Flushing::Never, ratio_min: Some(0.95) },
    Row { workload: SEQUENTIAL_READ, flushing: Flushing::Never, ratio_min: None },
    Row { workload: RANDOM_WRITE, flushing: Flushing::Never, ratio_min: Some(0.9) },
    Row { workload: SINGLE_WRITE, flushing: Flushing::Never, ratio_min: Some(0.65) },
    Row { workload: FLUSHED_WRITE, flushing: Flushing::AfterEachWrite, ratio_min: Some(0.85) },
    Row { workload: SEQUENTIAL_WRITE, flushing: Flushing::Never, ratio_min: Some(0.9) },
];

const FLUSHED_WRITE: Workload =
    Workload { id: "flushwrite-1", name: "random write, 4 KiB, depth 1, with a flush after each", ..SINGLE_WRITE };
