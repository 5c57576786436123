//! The metrics of disks: whether each is served, and what its process says.

use std::fmt;

use prometheus_client::metrics::MetricType::{Counter, Gauge, Histogram};
use prometheus_client::registry::Unit;

use super::Disk;
use super::family::{Families, Labels, Value};
use admin::volume_status::{CopyState, MemberStatus, ReplicationStatus, StatusSource, VolumeStatus};
use block_io::statistics::{OriginStatus, Requests};

pub fn encode(disks: &[Disk], families: &mut Families<'_>) -> fmt::Result {
    let served = disks.iter().filter_map(|disk| disk.answer.runs(disk.name.labels()));
    families.gauge(
        "volume_served",
        "Whether a process on this host serves the volume, or is on standby",
        None,
        served,
    )?;
    let expected = disks.iter().map(|disk| (disk.name.labels(), Value::Gauge(disk.is_expected.into())));
    families.gauge(
        "volume_expected",
        "Whether this host should serve the disk: it has a settings file or a socket",
        None,
        expected,
    )?;
    let unanswered = disks.iter().filter_map(|disk| disk.answer.unanswered(disk.name.labels()));
    families.gauge("volume_unanswered", "A disk whose process gives no status, and why", None, unanswered)?;
    encode_statuses(disks, families)
}

fn encode_statuses(disks: &[Disk], families: &mut Families<'_>) -> fmt::Result {
    let mut family = |name: &str, help: &str, unit: Option<Unit>, kind, values: Values| {
        let samples = disks.iter().flat_map(|disk| {
            let values = disk.answer.status().into_iter().flat_map(values);
            values.map(|(more, value)| ([disk.name.labels(), more].concat(), value))
        });
        families.add(&format!("volume_{name}"), help, unit, kind, samples)
    };
    family("capacity", "Size of the disk", Some(Unit::Bytes), Gauge, |volume| {
        one(Value::Gauge(volume.device.size_bytes))
    })?;
    family("connected", "Whether a virtual machine is connected, and its name", None, Gauge, |volume| {
        // Only here: a counter whose labels change begins anew.
        let name = volume.device.machine.as_ref().map(|machine| machine.name.clone());
        let is_connected = name.is_some();
        vec![(vec![("machine", name.unwrap_or_default())], Value::Gauge(is_connected.into()))]
    })?;
    family("connections", "Connections of virtual machines", None, Counter, |volume| {
        one(Value::Count(volume.device.connections))
    })?;
    family("requests_in_progress", "Requests that have not ended", None, Gauge, |volume| {
        one(Value::Gauge(volume.device.activity.in_flight))
    })?;
    family("request_duration", "Latency of requests", Some(Unit::Seconds), Histogram, |volume| {
        by_operation(volume, |requests| Value::Latencies(requests.clone()))
    })?;
    family("transferred", "Data of requests that succeeded", Some(Unit::Bytes), Counter, |volume| {
        by_operation(volume, |requests| Value::Count(requests.bytes))
    })?;
    family("failed_requests", "Requests that failed", None, Counter, |volume| {
        by_operation(volume, |requests| Value::Count(requests.failed))
    })?;
    family("request_time", "Where the time of requests went", Some(Unit::Seconds), Counter, |volume| {
        let time = volume.device.activity.time;
        let storage = if volume.copies.is_some() { "copies" } else { "disk" };
        let places = [
            (storage, time.storage_ns),
            ("encryption", time.cipher_ns),
            ("busy_queue", time.queue_ns),
            ("full_disk", time.room_ns),
            ("limit", time.limit_ns),
        ];
        places.map(|(place, time)| (vec![("place", place.to_owned())], Value::Time(time))).into()
    })?;
    family(
        "origin_unfilled",
        "What is left to fill of a clone, with the origin's holes",
        Some(Unit::Bytes),
        Gauge,
        |volume| of_origin(volume, |origin| origin.size_bytes.saturating_sub(origin.filled_bytes)),
    )?;
    family("origin_failing", "Whether a clone cannot read its origin, or cannot be filled", None, Gauge, |volume| {
        of_origin(volume, |origin| origin.trouble.is_some().into())
    })?;
    family("copies", "Copies that the volume should have", None, Gauge, |volume| {
        of_copies(volume, |copies| copies.present().count() as u64)
    })?;
    family("copies_in_sync", "Copies that have every acknowledged write", None, Gauge, |volume| {
        of_copies(volume, |copies| copies.in_sync as u64)
    })?;
    family("writable", "Whether writes succeed, rather than wait for copies", None, Gauge, |volume| {
        of_copies(volume, |copies| copies.writable.into())
    })?;
    family("copy_in_sync", "Whether a copy has every acknowledged write", None, Gauge, |volume| {
        by_copy(volume, |copy| (copy.state == CopyState::InSync).into())
    })?;
    family("copy_connected", "Whether a copy is connected", None, Gauge, |volume| {
        by_copy(volume, |copy| copy.connected.into())
    })?;
    family("copy_out_of_sync", "Data that a copy lacks, at most", Some(Unit::Bytes), Gauge, |volume| {
        by_copy(volume, |copy| copy.behind_bytes)
    })?;
    family("copy_answer", "How long a connected copy takes to answer", Some(Unit::Seconds), Gauge, |volume| {
        let known = served(volume).into_iter().flat_map(ReplicationStatus::present).filter(|copy| copy.answer_us > 0);
        known.map(|copy| (node(copy), Value::Duration(copy.answer_us.saturating_mul(1000)))).collect()
    })?;
    family(
        "unchecked",
        "Stored data that no checksum protects, on the copy with the most",
        Some(Unit::Bytes),
        Gauge,
        |volume| one_gauge(volume.integrity.as_ref().and_then(|integrity| integrity.unchecked_bytes)),
    )?;
    family("sums", "Whether the disk is meant to have checksums", None, Gauge, |volume| {
        one_gauge(volume.integrity.as_ref().map(|integrity| integrity.sums.into()))
    })?;
    family("lost_blocks", "Blocks of 4 KiB that no copy can read", None, Gauge, |volume| {
        one_gauge(volume.integrity.as_ref().map(|integrity| integrity.lost_blocks))
    })?;
    family("first_lost_block", "The place of the first lost block in the disk", Some(Unit::Bytes), Gauge, |volume| {
        one_gauge(volume.integrity.iter().flat_map(|integrity| &integrity.lost).map(|place| place.offset).min())
    })?;
    family("copy_healed_blocks", "Blocks of 4 KiB that were healed on a copy", None, Counter, |volume| {
        let copies = volume.integrity.iter().flat_map(|integrity| &integrity.copies);
        copies.map(|copy| (vec![("node", copy.node.clone())], Value::Count(copy.healed_blocks))).collect()
    })?;
    family(
        "certificate_remaining",
        "Time until this node's certificate expires",
        Some(Unit::Seconds),
        Gauge,
        |volume| {
            let seconds = volume.copies.as_ref().and_then(|copies| copies.certificate_seconds);
            one_gauge(seconds)
        },
    )
}

/// Computes the samples of one family for one disk, with the labels that follow the disk's own.
type Values = fn(&VolumeStatus) -> Vec<(Labels, Value)>;

/// One sample without further labels.
fn one(value: Value) -> Vec<(Labels, Value)> {
    vec![(Labels::new(), value)]
}

/// One sample of a gauge, or none if its value is not known.
fn one_gauge(value: Option<u64>) -> Vec<(Labels, Value)> {
    match value {
        Some(value) => one(Value::Gauge(value)),
        None => Vec::new(),
    }
}

/// A sample for each kind of request.
fn by_operation(volume: &VolumeStatus, value: fn(&Requests) -> Value) -> Vec<(Labels, Value)> {
    let kinds = volume.device.activity.kinds();
    kinds.map(|(name, requests)| (vec![("operation", name.to_owned())], value(requests))).into()
}

fn of_origin(volume: &VolumeStatus, value: fn(&OriginStatus) -> u64) -> Vec<(Labels, Value)> {
    one_gauge(volume.device.origin.as_ref().map(value))
}

/// The state of the copies, if this host is the writer now. A process on standby does not know it.
fn served(volume: &VolumeStatus) -> Option<&ReplicationStatus> {
    volume.copies.as_ref().filter(|copies| copies.source == StatusSource::Writer)
}

fn of_copies(volume: &VolumeStatus, value: fn(&ReplicationStatus) -> u64) -> Vec<(Labels, Value)> {
    one_gauge(served(volume).map(value))
}

/// A sample for each copy.
fn by_copy(volume: &VolumeStatus, value: fn(&MemberStatus) -> u64) -> Vec<(Labels, Value)> {
    let copies = served(volume).into_iter().flat_map(ReplicationStatus::present);
    copies.map(|copy| (node(copy), Value::Gauge(value(copy)))).collect()
}

fn node(copy: &MemberStatus) -> Labels {
    vec![("node", copy.node.clone())]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::{Answer, DiskName, Host, text};
    use admin::testing::device;
    use block_io::statistics::{DeviceStatus, PvcRef};

    #[test]
    fn disks_of_pvcs_are_labelled_as_the_kubelet_labels_them() {
        let pvc = Some(PvcRef { namespace: "vms".to_owned(), name: "disk-0".to_owned() });
        let devices = [device(), DeviceStatus { name: "vms/disk-0".to_owned(), pvc, ..device() }];
        let disks = devices.map(|device| Disk {
            name: DiskName::of(&device),
            is_expected: true,
            socket: None,
            answer: Answer::Status(VolumeStatus { device, jobs: Vec::new(), copies: None, integrity: None }),
        });
        let text = text(Host { disks: disks.into(), ..Host::default() }).unwrap();
        let capacities = text.lines().filter(|line| line.starts_with("sealblk_volume_capacity_bytes{"));
        let names: Vec<_> = capacities.map(|line| line.split_once("name=").unwrap().1).collect();
        assert_eq!(
            names,
            [
                r#""/var/lib/sealblk/vm-1"} 10737418240"#,
                r#""vms/disk-0",namespace="vms",persistentvolumeclaim="disk-0"} 10737418240"#
            ]
        );
    }
}
