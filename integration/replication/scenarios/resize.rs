//! A volume with copies grows on all of them.

use support::guest::Guest;
use support::model::BLOCK;
use support::networked::{Nodes, Plan, succeed};
use support::nodes::fail;
use support::pattern::pattern;
use support::workload::{Load, Manner};

use crate::fixture::new_model;

const OLD: u64 = Plan::USUAL.size_bytes;
const NEW: u64 = 2 * OLD + (1 << 20);

/// One copy is away meanwhile, and grows when it returns.
#[test]
fn every_copy_grows_under_load() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    let load = Load::start(&writer.socket, new_model(&Plan::USUAL), Manner::usual(9));
    load.await_progress(500);
    nodes.kill_replica(2);
    nodes.await_out_of_sync(0, 2);
    nodes.volume(0, "resize", &[&NEW.to_string()]).unwrap();
    load.await_progress(500);
    nodes.start_replica(2);
    nodes.await_in_sync(0);
    load.finish();
    let mut guest = Guest::connect(&writer.socket);
    assert_eq!(capacity(&guest), NEW);
    guest.write(NEW - BLOCK as u64, &pattern(1, BLOCK));
    drop(guest);
    nodes.await_settled(0);
    writer.process.terminate();
    nodes.assert_equal();

    // On the node whose copy was away, which knows the size from the view.
    let writer = nodes.serve(2, &[]);
    let mut guest = Guest::connect(&writer.socket);
    assert_eq!(capacity(&guest), NEW);
    assert!(guest.read(NEW - BLOCK as u64, BLOCK) == pattern(1, BLOCK));
    let error = nodes.volume(2, "resize", &["1M"]).unwrap_err();
    assert!(error.contains("cannot become smaller"), "{error}");
    guest.write(0, &pattern(2, BLOCK));
    drop(guest);
    writer.process.terminate();
}

/// On a node with a copy, and on one without.
#[test]
fn volume_that_is_not_served_grows_on_every_copy() {
    let mut nodes = Nodes::start(&Plan { diskless: 1, ..Plan::USUAL });
    for (node, size) in [(0, NEW), (3, 2 * NEW)] {
        succeed(&mut nodes.resize(node, &size.to_string()));
        nodes.assert_equal();
        let writer = nodes.serve(1, &[]);
        let mut guest = Guest::connect(&writer.socket);
        assert_eq!(capacity(&guest), size);
        guest.write(size - BLOCK as u64, &pattern(size, BLOCK));
        let error = fail(&mut nodes.resize(0, &(size + NEW).to_string()));
        assert!(error.contains("in use on node node-b: run this command there"), "{error}");
        drop(guest);
        writer.process.terminate();
    }
}

#[test]
fn volume_does_not_outgrow_the_tables_of_its_copies() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    let mut guest = Guest::connect(&writer.socket);
    guest.write(0, &pattern(1, BLOCK));
    let error = nodes.volume(0, "resize", &["8T"]).unwrap_err();
    assert!(error.contains("can grow to 4 TiB"), "{error}");
    assert!(guest.read(0, BLOCK) == pattern(1, BLOCK));
    guest.write(0, &pattern(2, BLOCK));
    drop(guest);
    writer.process.terminate();
    nodes.assert_equal();
}

fn capacity(guest: &Guest) -> u64 {
    u64::from_le_bytes(*guest.config.first_chunk().unwrap()) * 512
}
