//! Limits of requests per second on a volume with several copies.

use admin::volume_status::VolumeStatus;
use support::model::{BLOCK, Model};
use support::networked::{Nodes, Plan};
use support::workload::{Load, Manner};

#[test]
fn volume_with_copies_keeps_a_limit_until_it_is_removed() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let writer = nodes.serve(0, &["--iops", "50"]);
    nodes.await_in_sync(0);
    let load = Load::start(&writer.socket, Model::new(Plan::USUAL.size_bytes as usize / BLOCK), Manner::usual(34));
    // More than fit into the rings: the queues have waited for the limit, and gone on.
    load.await_progress(100);
    let status = nodes.volume(0, "status", &["--json"]).expect("a status");
    let VolumeStatus { device, .. } = serde_json::from_str(&status).expect("JSON");
    assert!(device.activity.time.limit_ns > 0 && device.limits.iops == Some(50), "{device:?}");
    nodes.volume(0, "set", &["--iops", "0"]).expect("no limit");
    load.await_progress(1000);
    load.finish();
    writer.process.terminate();
}
