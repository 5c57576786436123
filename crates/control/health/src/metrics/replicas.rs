//! The metrics of replicas, which a node has even if it serves no disk.

use std::fmt;

use prometheus_client::registry::Unit;

use super::Replica;
use super::family::{Families, Labels, Value};
use admin::replica_status::{CopyStatus, LocalCopyState, ReplicaStatus};

pub fn encode(replicas: &[Replica], families: &mut Families<'_>) -> fmt::Result {
    let running = replicas.iter().filter_map(|replica| replica.answer.runs(labels(replica)));
    families.gauge("replica_running", "Whether the replica of a directory runs", None, running)?;
    let unanswered = replicas.iter().filter_map(|replica| replica.answer.unanswered(labels(replica)));
    families.gauge("replica_unanswered", "A replica that gives no status, and why", None, unanswered)?;

    let answered = || replicas.iter().filter_map(|replica| Some((replica, replica.answer.status()?)));
    let by_replica = |value: fn(&ReplicaStatus) -> u64| {
        answered().map(move |(replica, status)| (labels(replica), Value::Gauge(value(status))))
    };
    let ready = by_replica(|status| status.obstacle().is_none().into());
    families.gauge("replica_ready", "Whether `sealblk replica status --ready` succeeds", None, ready)?;
    let seconds = by_replica(|status| status.certificate_seconds);
    families.gauge(
        "replica_certificate_remaining",
        "Time until the replica's certificate expires",
        Some(Unit::Seconds),
        seconds,
    )?;

    let by_copy = |value: fn(&CopyStatus) -> u64| {
        let copies = answered().flat_map(|(replica, status)| status.copies.iter().map(move |copy| (replica, copy)));
        copies.map(move |(replica, copy)| (copy_labels(replica, copy), Value::Gauge(value(copy))))
    };
    let in_sync = by_copy(|copy| (copy.state == LocalCopyState::InSync).into());
    families.gauge(
        "replica_copy_in_sync",
        "Whether a copy in use is in sync, as far as its node knows",
        None,
        in_sync,
    )?;
    let connections = by_copy(|copy| copy.connections as u64);
    families.gauge("replica_copy_connections", "Connections from the writer of a copy", None, connections)
}

fn labels(replica: &Replica) -> Labels {
    vec![("root", super::path_label(&replica.root))]
}

fn copy_labels(replica: &Replica, copy: &CopyStatus) -> Labels {
    let name = replica.names.get(&copy.volume).cloned().unwrap_or_else(|| copy.volume.to_string());
    [labels(replica), vec![("volume", copy.volume.to_string()), ("name", name)]].concat()
}
