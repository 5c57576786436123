//! Volumes while etcd works, and while it is down.

use std::fs;

use rustix::process::Signal;
use support::nodes::{fail, succeed};
use support::process::Process;

use super::fixture::{Fixture, KILLED, NODES, Naming, name};
use crate::stories::{self, Busy, DISKLESS, Site};

#[test]
fn volume_moves_between_nodes() {
    stories::volume_moves_between_nodes(&mut Fixture::with_volume());
}

#[test]
fn writer_is_replaced_under_load() {
    stories::writer_is_replaced_under_load(&mut Fixture::with_volume());
}

#[test]
fn io_continues_without_etcd_until_a_copy_is_lost() {
    stories::io_continues_without_store_until_a_copy_is_lost(&mut Fixture::with_volume(), KILLED);
}

#[test]
fn serve_by_volume_id_with_and_without_local_copy() {
    let mut fixture = Fixture::with_volume();
    fixture.naming = Naming::Id;
    let busy = Busy::start(&mut fixture, DISKLESS);
    stories::volume_moves_to_a_copy_and_back(&mut fixture, busy);
}

#[test]
fn sigterm_ends_serve_that_waits_for_etcd() {
    let mut fixture = Fixture::with_volume();
    let assert_ends = |fixture: &mut Fixture, naming| {
        fixture.naming = naming;
        stories::sigterm_ends_serve_that_waits(fixture.begin_to_serve(0), Process::await_first_wait);
    };
    fixture.signal_etcd(Signal::STOP);
    assert_ends(&mut fixture, Naming::Id);
    assert_ends(&mut fixture, Naming::Folder);
    fixture.signal_etcd(Signal::CONT);
    fixture.stop_etcd();
    assert_ends(&mut fixture, Naming::Id);
    fixture.start_etcd();
    fixture.naming = Naming::Folder;
    fixture.serve(0).process.terminate();
}

#[test]
fn deleted_volume_stays_deleted() {
    let mut fixture = Fixture::with_volume();
    fixture.stop_etcd();
    let mut delete = fixture.delete(1);
    delete.args(["--key-timeout", "1s"]);
    let error = fail(&mut delete);
    assert!(error.contains("nothing was changed"), "{error}");
    fixture.start_etcd();
    let mut delete = fixture.delete(1);
    fixture.kill_replica(0);
    let error = fail(&mut delete);
    assert!(error.contains("cannot reach node node-a"), "{error}");
    fixture.start_replica(0);
    let mut writer = fixture.begin_to_serve(0);
    assert!(!writer.process.await_end().success());
    assert!(writer.process.said().contains("was deleted"), "{}", writer.process.said());
    succeed(&mut delete);
    let is_empty = |node| {
        !fs::read_dir(fixture.path(&name(node))).expect("a directory").flatten().any(|entry| entry.path().is_dir())
    };
    assert!((0..NODES).all(is_empty), "a copy is left");
}
