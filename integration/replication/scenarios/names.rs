//! A replicated volume has a name, which all its nodes know.

use std::path::Path;

use serde_json::Value;

use crate::model::BLOCK;
use crate::nodes::{Nodes, Plan};
use crate::support::guest::Guest;
use crate::support::releases;
use crate::support::volume::SEALBLK;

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
fn earlier_release_keeps_and_serves_a_volume_with_a_name() {
    let before = releases::program(releases::WITHOUT_SNAPSHOTS);
    let mut nodes = Nodes::start_with(&Plan::USUAL, &before);
    let writer = nodes.serve(0, &[]);
    nodes.install(0, Path::new(SEALBLK));
    let refused = nodes.volume(0, "set", &["--name", "vm-7"]).unwrap_err();
    assert!(refused.contains("of an earlier release"), "{refused}");

    let writer = nodes.replace(0, writer);
    nodes.await_in_sync(0);
    nodes.volume(0, "set", &["--name", "vm-7", "--failure-mode", "hard"]).unwrap();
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
