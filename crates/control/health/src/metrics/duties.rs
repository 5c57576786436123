//! The metrics of a host's duties: the work that it should do by itself, and whose absence no other metric shows.

use std::fmt;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::DiskName;
use super::family::{Families, Value};

/// The state of a host's duties.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Duties {
    /// When the state was seen, in seconds since 1970.
    pub time_s: u64,
    /// The units of the package that should run.
    pub units: Vec<UnitState>,
    pub unreached: Vec<UnreachedDisk>,
}

/// A unit of systemd that should run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UnitState {
    pub duty: Duty,
    /// `None` if systemd has not answered.
    pub is_running: Option<bool>,
}

/// The work that a unit of the package does.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Duty {
    EtcdMembers,
    NightlyBackups,
}

/// A disk that has a schedule for backups, and that no nightly run of this host has reached.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UnreachedDisk {
    pub name: String,
    /// `None` for a disk without copies.
    pub volume: Option<Uuid>,
    /// Whether the disk has had its schedule for more than a night.
    pub is_overdue: bool,
}

impl Duty {
    /// The name of the unit that does the work.
    pub fn unit(self) -> &'static str {
        match self {
            Duty::EtcdMembers => "sealblk-site.service",
            Duty::NightlyBackups => "sealblk-backup.timer",
        }
    }
}

/// Writes the families of duties.
pub(super) fn encode(duties: &Duties, families: &mut Families<'_>) -> fmt::Result {
    let running = duties.units.iter().filter_map(|unit| {
        let labels = vec![("unit", unit.duty.unit().to_owned())];
        Some((labels, Value::Gauge(unit.is_running?.into())))
    });
    families.gauge("unit_running", "Whether a unit of systemd runs that this host needs", None, running)?;
    let overdue = duties.unreached.iter().map(|disk| {
        let volume = disk.volume.map(|id| id.to_string()).unwrap_or_default();
        let name = DiskName { volume, name: disk.name.clone(), pvc: None };
        (name.labels(), Value::Gauge(disk.is_overdue.into()))
    });
    let help = "For a disk that no nightly run has reached: whether it has had its schedule for more than 30 hours";
    families.gauge("backup_first_overdue", help, None, overdue)
}
