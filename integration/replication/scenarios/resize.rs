//! A volume with copies grows on all of them.

use std::fs::{self, File};
use std::path::Path;
use std::thread;
use std::time::Duration;

use disk_format::RegionTableFile;
use model::View;
use replication::region::Regions;
use support::guest::Guest;
use support::model::BLOCK;
use support::networked::{Nodes, Plan, succeed};
use support::nodes::{fail, impossible_length};
use support::paths::sealblk_program;
use support::pattern::pattern;
use support::releases;
use support::workload::{Load, Manner};
use view_store::ViewStore;
use view_store::file::FileViews;

use crate::fixture::new_model;

const OLD: u64 = Plan::USUAL.size_bytes;
const NEW: u64 = 2 * OLD + (1 << 20);
/// A size that needs regions of twice the size.
const LARGE: u64 = 5 << 40;
const REGION: u64 = 4 << 20;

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

/// One copy is away, and has the later one of two writes, as after an interrupted resync. Both end up in one region.
#[test]
fn volume_outgrows_its_regions_and_no_copy_misses_a_write() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    let mut guest = Guest::connect(&writer.socket);
    let write_settled = |guest: &mut Guest, nodes: &Nodes, offset, seed| {
        guest.write(offset, &pattern(seed, BLOCK));
        nodes.await_settled(0);
    };
    write_settled(&mut guest, &nodes, REGION, 1);
    nodes.stop_replica(2);
    write_settled(&mut guest, &nodes, 0, 2);
    write_settled(&mut guest, &nodes, REGION, 1);
    let regions = Regions::of(OLD);
    let open_table = |dir: &Path| RegionTableFile::open(dir, nodes.id(), REGION, regions.count()).unwrap();
    let folder = tempfile::tempdir().unwrap();
    fs::copy(nodes.copy(1).join("regions"), folder.path().join("regions")).unwrap();
    let row = open_table(folder.path()).rows()[1];
    open_table(&nodes.copy(2)).set_rows(&[(1, row)]).unwrap();

    if let Some(impossible) = impossible_length(&nodes.copy(0)) {
        let error = nodes.volume(0, "resize", &[&impossible.to_string()]).unwrap_err();
        assert!(error.contains("the limit of the file system"), "{error}");
        assert_eq!(nodes.view().size_bytes, OLD);
    }
    nodes.volume(0, "resize", &[&LARGE.to_string()]).unwrap();
    assert_eq!(nodes.status(0).unreconciled_regions, 0, "copies in sync need no comparison");
    nodes.start_replica(2);
    nodes.await_in_sync(0);
    assert!(guest.read(0, BLOCK) == pattern(2, BLOCK));
    drop(guest);
    let mut guest = Guest::connect(&writer.socket);
    assert_eq!(capacity(&guest), LARGE);
    write_settled(&mut guest, &nodes, LARGE - BLOCK as u64, 3);
    drop(guest);
    writer.process.terminate();
    nodes.assert_equal();
}

#[test]
fn copy_that_was_cut_to_an_earlier_size_is_not_filled_with_zeros() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    nodes.volume(0, "set", &["--checksums", "off"]).unwrap();
    nodes.volume(0, "resize", &[&NEW.to_string()]).unwrap();
    let last = NEW - BLOCK as u64;
    Guest::connect(&writer.socket).write(last, &pattern(1, BLOCK));
    nodes.await_settled(0);
    writer.process.terminate();
    nodes.stop_replica(0);
    File::options().write(true).open(nodes.copy(0).join("data")).unwrap().set_len(OLD).unwrap();
    nodes.start_replica(0);

    let writer = nodes.serve(1, &[]);
    nodes.await_out_of_sync(1, 0);
    let mut guest = Guest::connect(&writer.socket);
    // Long enough for several attempts to bring the copy back.
    thread::sleep(Duration::from_secs(8));
    assert_eq!(nodes.status(1).in_sync, 2);
    assert!(guest.read(last, BLOCK) == pattern(1, BLOCK));
}

#[test]
fn growth_that_has_ended_with_the_stored_size_is_completed_by_the_next_claim() {
    let mut nodes = Nodes::start(&Plan { diskless: 1, ..Plan::USUAL });
    write_first_block(&mut nodes, 0, 1);
    let view = nodes.view();
    let grown = View { number: view.number.next(), size_bytes: LARGE, ..view.clone() };
    FileViews::new(&nodes.path("views"), nodes.id(), Duration::from_secs(5)).swap(view.number, &grown).unwrap();
    // As after a crash between the data and the table.
    nodes.stop_replica(1);
    File::options().write(true).open(nodes.copy(1).join("data")).unwrap().set_len(LARGE).unwrap();
    nodes.start_replica(1);

    let writer = nodes.serve(3, &[]);
    let mut guest = Guest::connect(&writer.socket);
    assert_eq!(capacity(&guest), LARGE);
    assert!(guest.read(0, BLOCK) == pattern(1, BLOCK));
    guest.write(LARGE - BLOCK as u64, &pattern(2, BLOCK));
    nodes.await_in_sync(3);
    drop(guest);
    writer.process.terminate();
    nodes.assert_equal_with(&[1, 2]);
}

#[test]
fn growth_whose_stored_size_is_lost_is_completed_by_the_recovery() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let first_view = nodes.stored_view();
    write_first_block(&mut nodes, 0, 1);
    nodes.stop_replica(1);
    File::options().write(true).open(nodes.copy(1).join("data")).unwrap().set_len(LARGE).unwrap();
    nodes.start_replica(1);
    fs::write(nodes.path("views").join(format!("{}.json", nodes.id())), first_view).unwrap();
    nodes.recover(0, "restore-view").unwrap();
    assert_eq!(nodes.view().size_bytes, LARGE);

    let writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    assert!(Guest::connect(&writer.socket).read(0, BLOCK) == pattern(1, BLOCK));
}

mod tier_upgrade {
    use super::*;

    #[test]
    fn last_release_keeps_a_volume_from_larger_regions_and_serves_one_that_has_them() {
        let mut nodes = Nodes::start(&Plan::USUAL);
        write_first_block(&mut nodes, 0, 1);
        nodes.restart_with_program(2, &releases::program());
        let error = fail(&mut nodes.resize(0, &LARGE.to_string()));
        assert!(error.contains("until sealblk on node node-c is upgraded"), "{error}");
        assert_eq!(nodes.view().size_bytes, OLD);

        nodes.restart_with_program(2, Path::new(sealblk_program()));
        succeed(&mut nodes.resize(0, &LARGE.to_string()));
        for node in 0..3 {
            nodes.restart_with_program(node, &releases::program());
        }
        let writer = nodes.serve(1, &[]);
        nodes.await_in_sync(1);
        let mut guest = Guest::connect(&writer.socket);
        assert_eq!(capacity(&guest), LARGE);
        assert!(guest.read(0, BLOCK) == pattern(1, BLOCK));
        guest.write(LARGE - BLOCK as u64, &pattern(2, BLOCK));
        drop(guest);
        writer.process.terminate();
        nodes.assert_equal();
    }

    #[test]
    fn salvage_of_a_copy_that_has_missed_larger_regions_waits_for_the_upgrade_of_the_last_release() {
        let mut nodes = Nodes::start(&Plan::USUAL);
        write_first_block(&mut nodes, 0, 1);
        nodes.stop_replica(2);
        let writer = nodes.serve(0, &[]);
        Guest::connect(&writer.socket).write(BLOCK as u64, &pattern(2, BLOCK));
        writer.process.terminate();
        succeed(&mut nodes.resize(0, &LARGE.to_string()));
        nodes.start_replica(2);
        nodes.restart_with_program(2, &releases::program());
        (0..2).for_each(|node| nodes.stop_replica(node));
        let error = nodes.recover(0, "salvage").unwrap_err();
        assert!(error.contains("until sealblk on node node-c is upgraded"), "{error}");

        nodes.restart_with_program(2, Path::new(sealblk_program()));
        nodes.recover(0, "salvage").unwrap();
        let writer = nodes.serve(2, &[]);
        assert!(Guest::connect(&writer.socket).read(0, BLOCK) == pattern(1, BLOCK));
    }
}

fn write_first_block(nodes: &mut Nodes, node: usize, seed: u64) {
    let writer = nodes.serve(node, &[]);
    nodes.await_in_sync(node);
    Guest::connect(&writer.socket).write(0, &pattern(seed, BLOCK));
    writer.process.terminate();
}

fn capacity(guest: &Guest) -> u64 {
    u64::from_le_bytes(*guest.config.first_chunk().unwrap()) * 512
}
