//! Volumes while etcd works, and while it is down.

use std::fs;

use rustix::process::Signal;
use support::model::{BLOCK, Model};
use support::nodes::{fail, succeed};
use support::workload::{Load, Manner};

use super::fixture::{Fixture, NODES, name};

#[test]
fn volume_moves_between_nodes() {
    let mut fixture = Fixture::with_volume();
    let mut first = fixture.serve(0);
    let load = Load::start(&first.socket, Model::new(BLOCKS), Manner::usual(1));
    load.await_progress(300);
    fixture.await_in_sync(0, 3);
    let second = fixture.take_over(1);
    let model = load.abandon();
    first.process.await_line("another process has taken over the volume");
    first.process.terminate();
    let load = Load::start(&second.socket, model, Manner::usual(2));
    load.await_progress(300);
    load.finish();
    fixture.await_in_sync(1, 3);
    second.process.terminate();
    fixture.assert_equal();
}

#[test]
fn writer_is_replaced_under_load() {
    let mut fixture = Fixture::with_volume();
    let mut writer = fixture.serve(0);
    fixture.await_in_sync(0, 3);
    let load = Load::start(&writer.socket, Model::new(BLOCKS), Manner::usual(5));
    for _ in 0..3 {
        load.await_progress(300);
        writer = fixture.replace(0, writer);
    }
    load.await_progress(300);
    load.finish();
    fixture.await_in_sync(0, 3);
    writer.process.terminate();
    fixture.assert_equal();
}

#[test]
fn io_continues_without_etcd_until_a_copy_is_lost() {
    let mut fixture = Fixture::with_volume();
    let mut writer = fixture.serve(0);
    let load = Load::start(&writer.socket, Model::new(BLOCKS), Manner::usual(3));
    load.await_progress(200);
    fixture.stop_etcd();
    load.await_progress(1000);
    fixture.kill_replica(2);
    writer.process.await_line("cannot store view");
    // No write is acknowledged that the lost copy lacks.
    load.await_standstill("a copy is lost and the view cannot be changed");
    fixture.start_etcd();
    load.await_progress(500);
    fixture.await_in_sync(0, 2);
    fixture.start_replica(2);
    fixture.await_in_sync(0, 3);
    load.finish();
    writer.process.terminate();
    fixture.assert_equal();
}

#[test]
fn serve_by_volume_id_with_and_without_local_copy() {
    let mut fixture = Fixture::with_volume();
    let home = NODES;
    let mut old = fixture.begin_to_serve_by_id(home, &[]);
    old.await_socket();
    let mut load = Load::start(&old.socket, Model::new(BLOCKS), Manner::usual(4));
    fixture.await_in_sync_at(&old.socket, 3);
    // To a member and back.
    for node in [1, home] {
        load.await_progress(300);
        let mut new = fixture.begin_to_serve_by_id(node, &["--take-over"]);
        new.await_socket();
        let model = load.abandon();
        old.process.await_line("another process has taken over the volume");
        old.process.terminate();
        load = Load::start(&new.socket, model, Manner::usual(5 + node as u64));
        old = new;
    }
    load.await_progress(300);
    load.finish();
    fixture.await_in_sync_at(&old.socket, 3);
    old.process.terminate();
    fixture.assert_equal();
    assert!(!fixture.path(&name(home)).exists(), "nothing is stored on the node");
}

#[test]
fn sigterm_ends_serve_that_waits_for_etcd() {
    let mut fixture = Fixture::with_volume();
    let ends = |fixture: &mut Fixture, by_id: bool| {
        let mut writer = if by_id { fixture.begin_to_serve_by_id(0, &[]) } else { fixture.begin_to_serve(0) };
        writer.process.await_first_wait();
        writer.process.signal(Signal::TERM);
        let status = writer.process.await_end();
        let said = writer.process.said();
        assert!(status.success() && said.contains("stopped before"), "{status}: {said}");
    };
    fixture.signal_etcd(Signal::STOP);
    ends(&mut fixture, true);
    ends(&mut fixture, false);
    fixture.signal_etcd(Signal::CONT);
    fixture.stop_etcd();
    ends(&mut fixture, true);
    fixture.start_etcd();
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

const BLOCKS: usize = (64 << 20) / BLOCK;
