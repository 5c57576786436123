//! Fixtures for the tests of other crates.

use uuid::Uuid;

use block_io::statistics::{Activity, DeviceStatus, Machine};
use block_io::throttle::IoLimits;

/// The status of an idle example disk.
pub fn device() -> DeviceStatus {
    DeviceStatus {
        volume: Uuid::nil().to_string(),
        name: "/var/lib/sealblk/vm-1".to_owned(),
        pvc: None,
        size_bytes: 10 << 30,
        allocated_bytes: None,
        origin: None,
        encrypted: true,
        process: 812,
        machine: Some(Machine { name: "vm-1".to_owned(), process: 900, seconds: 7200, ..Machine::default() }),
        connections: 1,
        limits: IoLimits::default(),
        activity: Activity::default(),
        hindrance: None,
    }
}
