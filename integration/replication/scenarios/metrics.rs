//! `sealblk metrics` on the node that serves a volume, on one that is on standby, and on one that only keeps a copy.

use support::exporter::Exporter;
use support::guest::Guest;
use support::networked::{Nodes, Plan, name};

#[test]
fn metrics_tell_writer_standby_and_keeper_of_a_copy_apart() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    let mut guest = Guest::connect(&writer.socket);
    guest.write(0, &[1; 4096]);
    let volume = format!("volume=\"{}\"", nodes.id());

    let exporter = Exporter::start([writer.socket.parent().unwrap(), &nodes.path(&name(0))]);
    let scrape = exporter.await_that("the time of each copy", |scrape| {
        scrape.values("sealblk_volume_copy_answer_seconds", &volume).len() == 3
    });
    assert_eq!(scrape.values("sealblk_volume_served", &volume), [1.0], "{}", scrape.0);
    assert!(scrape.values("sealblk_volume_certificate_remaining_seconds", &volume)[0] > 86400.0);

    let keeper = Exporter::start([nodes.path(&name(2))]);
    let scrape = keeper.await_value("sealblk_replica_copy_in_sync", &volume, 1.0);
    for (metric, value) in
        [("volume_served", 0.0), ("volume_expected", 0.0), ("replica_running", 1.0), ("replica_ready", 1.0)]
    {
        assert_eq!(scrape.values(&format!("sealblk_{metric}"), ""), [value], "{metric} in\n{}", scrape.0);
    }
    assert!(scrape.values("sealblk_replica_certificate_remaining_seconds", "")[0] > 86400.0);
    assert!(scrape.values("sealblk_filesystem_free_bytes", "")[0] > 0.0);

    // The nodes share the folder of their sockets, so settings name the one of this node.
    let standby = nodes.serve(1, &[]);
    let settings = tempfile::tempdir().unwrap();
    std::fs::create_dir(settings.path().join("disks")).unwrap();
    let file = format!("id: {}\nsocket: {}\n", nodes.id(), standby.socket.display());
    std::fs::write(settings.path().join("disks/vm-1.yaml"), file).unwrap();
    let exporter = Exporter::start([nodes.path(&name(1)), "--settings".into(), settings.path().to_owned()]);
    let scrape = exporter.await_value("sealblk_volume_served", &volume, 1.0);
    assert!(scrape.values("sealblk_volume_writable", "").is_empty(), "rules take this for the writer:\n{}", scrape.0);

    nodes.kill_replica(2);
    keeper.await_value("sealblk_replica_running", "", 0.0);
}
