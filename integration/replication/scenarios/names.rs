//! A replicated volume has a name, which all its nodes know.

use std::path::Path;

use serde_json::Value;
use support::features::NO_FEATURES;
use support::guest::Guest;
use support::model::BLOCK;
use support::networked::{Nodes, Plan, WITHOUT_NAMES, WITHOUT_SNAPSHOTS, Writer};
use support::paths::sealblk_program;
use support::releases;

#[test]
fn name_reaches_every_copy_and_the_next_writer() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    nodes.kill_replica(2);
    let refused = nodes.volume(0, "set", &["--name", "vm-7"]).unwrap_err();
    assert!(refused.contains("all nodes have to answer") && refused.contains("node-c"), "{refused}");
    nodes.start_replica(2);
    nodes.await_in_sync(0);
    assert_eq!(nodes.volume(0, "set", &["--name", "vm-7"]).unwrap(), "name: vm-7\n");

    let of_replica: Value = serde_json::from_slice(&nodes.replica_status(1, &["--json"]).stdout).unwrap();
    assert_eq!(of_replica["copies"][0]["name"], "vm-7");
    writer.process.terminate();
    let writer = nodes.serve(1, &[]);
    let status: Value = serde_json::from_str(&nodes.volume(1, "status", &["--json"]).unwrap()).unwrap();
    assert_eq!([&status["name"], &status["device"]["name"]], ["vm-7"; 2]);
    let text = nodes.volume(1, "status", &[]).unwrap();
    assert!(text.contains(&format!("volume        vm-7 ({})\n", nodes.id())), "{text}");
    writer.process.terminate();
}

#[test]
fn node_of_protocol_4_keeps_and_serves_a_volume_and_prevents_a_name() {
    let mut nodes = Nodes::start(&Plan { nodes: 2, spares: 1, ..Plan::USUAL });
    nodes.restart_with_protocol(2, WITHOUT_NAMES);
    let writer = nodes.serve(0, &[]);
    Guest::connect(&writer.socket).write(0, &[7; BLOCK]);
    nodes.volume(0, "add-member", &[&nodes.member(2), "--wait"]).unwrap();
    let refused = nodes.volume(0, "set", &["--name", "vm-7"]).unwrap_err();
    assert!(refused.contains("node node-c runs sealblk 0.2 or older"), "{refused}");
    writer.process.terminate();

    let writer = nodes.serve(2, &[]);
    let mut guest = Guest::connect(&writer.socket);
    assert_eq!(guest.read(0, BLOCK), [7; BLOCK]);
    guest.write(0, &[8; BLOCK]);
    drop(guest);
    nodes.await_in_sync(2);
    writer.process.terminate();
    nodes.assert_equal();
}

#[test]
fn nodes_of_protocol_5_keep_and_serve_a_volume_with_a_name() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    nodes.restart_with_protocol(1, WITHOUT_SNAPSHOTS);
    nodes.restart_with_protocol(2, WITHOUT_SNAPSHOTS);
    let writer = nodes.serve(0, &[]);
    name_and_serve_elsewhere(nodes, writer);
}

mod tier_upgrade {
    use super::*;

    #[test]
    fn last_release_keeps_and_serves_a_volume_with_a_name() {
        let mut nodes = Nodes::start_with(&Plan::USUAL, &releases::program());
        let writer = nodes.serve(0, &[]);
        nodes.install(0, Path::new(sealblk_program()));
        let writer = nodes.replace(0, writer);
        name_and_serve_elsewhere(nodes, writer);
    }
}

/// Has the writer on node 0 name the volume, and then serves the volume on node 1.
fn name_and_serve_elsewhere(mut nodes: Nodes, writer: Writer) {
    nodes.await_in_sync(0);
    nodes.volume(0, "set", &["--name", "vm-7", "--failure-mode", "hard"]).unwrap();
    assert_eq!(nodes.view_features(), NO_FEATURES, "a release without names would refuse the view");
    Guest::connect(&writer.socket).write(0, &[7; BLOCK]);
    nodes.await_in_sync(0);
    writer.process.terminate();

    let writer = nodes.serve(1, &[]);
    assert_eq!(Guest::connect(&writer.socket).read(0, BLOCK), [7; BLOCK]);
    assert_eq!(nodes.status(1).failure_mode.to_string(), "hard");
    nodes.await_in_sync(1);
    writer.process.terminate();
    nodes.assert_equal();
}
