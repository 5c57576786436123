//! A volume is deleted with all its copies, also if some cannot be reached at first. No copy brings it back.

use std::fs;
use std::process::Output;
use std::thread;
use std::time::Duration;

use support::PATIENCE;
use support::guest::Guest;
use support::model::BLOCK;
use support::networked::{Nodes, Plan, name, succeed};
use support::nodes::fail;
use support::terminal::Terminal;

const KEY: &[&str] = &["--key", "file:key", "--yes"];

fn said(output: &Output) -> String {
    String::from_utf8([&output.stdout[..], &output.stderr].concat()).expect("text")
}

#[test]
fn deletion_asks_again_after_another_process_has_changed_the_view() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let mut terminal = Terminal::start(&mut nodes.delete(1, &KEY[..2]));
    terminal.await_shown("the question", |shown| shown.contains("Delete it?"));
    let writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    writer.process.terminate();

    terminal.type_line("yes");
    terminal.await_shown("the second question", |shown| shown.matches("Delete it?").count() == 2);
    assert!((0..3).all(|node| nodes.copy(node).exists()));
    terminal.type_line("yes");
    let (status, shown) = terminal.end(PATIENCE);
    assert!(status.success(), "{shown}");
    assert!((0..3).all(|node| !nodes.copy(node).exists()));
}

#[test]
fn deleted_volume_does_not_come_back_with_a_copy_that_was_away() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    let mut guest = Guest::connect(&writer.socket);
    guest.write(0, &[1; BLOCK]);
    let error = fail(&mut nodes.delete(1, KEY));
    assert!(error.contains("is served on node-a: stop `sealblk serve` there first"), "{error}");
    drop(guest);
    writer.process.terminate();
    let before = nodes.stored_view();
    let error = fail(&mut nodes.delete(1, &KEY[..2]));
    assert!(error.contains("confirm with --yes"), "{error}");
    let error = fail(&mut nodes.delete(1, &["--yes"]));
    assert!(error.contains("is encrypted: give --key"), "{error}");
    fs::write(nodes.path("other-key"), (0..64).collect::<Vec<u8>>()).unwrap();
    let error = fail(&mut nodes.delete(1, &["--key", "file:other-key", "--yes"]));
    assert!(error.contains("this is not the key"), "{error}");
    assert!(nodes.stored_view() == before && (0..3).all(|node| nodes.copy(node).exists()));

    nodes.kill_replica(2);
    let error = fail(&mut nodes.delete(1, KEY));
    assert!(error.contains("not all its copies") && error.contains("cannot reach node node-c"), "{error}");
    assert_eq!([0, 1, 2].map(|node| nodes.copy(node).exists()), [false, false, true]);

    nodes.start_replica(2);
    let error = nodes.recover(2, "restore-view").unwrap_err();
    assert!(error.contains("was deleted"), "{error}");
    let error = nodes.recover(2, "salvage").unwrap_err();
    assert!(error.contains("was deleted"), "{error}");
    let mut writer = nodes.begin_to_serve(2, &[]);
    assert!(!writer.process.await_end().success());
    assert!(writer.process.said().contains("was deleted"), "{}", writer.process.said());

    let text = said(&nodes.replica_status(2, &["--view", "file:views"]));
    assert!(text.contains("not needed: its volume was deleted"), "{text}");
    let json = nodes.replica_status(2, &["--view", "file:views", "--json"]).stdout;
    let json: serde_json::Value = serde_json::from_slice(&json).expect("nothing but JSON");
    assert_eq!(json["leftovers"][0]["state"], "deleted");
    succeed(&mut nodes.delete(0, KEY));
    assert!(!nodes.copy(2).exists());
    assert!(said(&succeed(&mut nodes.delete(0, KEY))).contains("is deleted"), "it can be given again");
}

#[test]
fn killed_deletion_is_finished_by_the_next() {
    for milliseconds in [20, 60, 100, 140, 180, 250] {
        let nodes = Nodes::start(&Plan { nodes: 2, size_bytes: 8 << 20, ..Plan::USUAL });
        let mut deletion = nodes.delete(0, KEY).spawn().expect("running sealblk");
        thread::sleep(Duration::from_millis(milliseconds));
        deletion.kill().expect("killing it");
        deletion.wait().expect("its end");
        succeed(&mut nodes.delete(1, KEY));
        assert!((0..2).all(|node| !nodes.copy(node).exists()));
    }
}

#[test]
fn only_writers_delete_a_volume_without_encryption() {
    let nodes = Nodes::start(&Plan { nodes: 2, diskless: 1, encrypted: false, ..Plan::USUAL });
    let error = fail(&mut nodes.delete(2, &["--yes"]));
    assert!(error.contains("node node-c is not a member"), "{error}");
    assert!((0..2).all(|node| nodes.copy(node).exists()));
    succeed(&mut nodes.delete(0, &["--yes"]));
    assert!((0..2).all(|node| !nodes.copy(node).exists()));
}

#[test]
fn replica_clean_deletes_only_copies_that_are_not_needed() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    nodes.volume(0, "remove-member", &[&name(1)]).unwrap();
    let text = said(&nodes.replica_status(1, &["--view", "file:views"]));
    assert!(text.contains("not needed: this node was removed from its volume"), "{text}");
    for node in [0, 2] {
        let text = said(&nodes.clean(node, &["--yes"]));
        assert!(text.contains("no copy can be deleted"), "{text}");
    }

    // Without its view, any copy may be the last one.
    let view = nodes.path("views").join(format!("{}.json", nodes.id()));
    let stored = nodes.stored_view();
    fs::remove_file(&view).unwrap();
    let text = said(&nodes.clean(1, &["--yes"]));
    assert!(text.contains("kept: its list of copies is not there") && text.contains("no copy can"), "{text}");
    fs::write(&view, stored).unwrap();

    let output = nodes.clean(1, &[]);
    assert!(!output.status.success() && said(&output).contains("confirm with --yes"));
    assert!(nodes.copy(1).exists());
    let output = nodes.clean(1, &["--yes"]);
    assert!(output.status.success(), "{}", said(&output));
    assert!(!nodes.copy(1).exists());
    writer.process.terminate();

    // The key is lost: the volume is marked, and each node cleans up.
    let error = fail(&mut nodes.delete(0, &["--without-key", "--yes"]));
    assert!(error.contains("`sealblk replica clean`"), "{error}");
    for node in [0, 2] {
        assert!(nodes.clean(node, &["--yes"]).status.success());
        assert!(!nodes.copy(node).exists());
    }
}
