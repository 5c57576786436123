//! Nodes, their writer, and a guest at work.

use std::time::Duration;

use support::model::{BLOCK, Model};
use support::networked::{Nodes, Plan, Writer};
use support::timing::Timing;
use support::workload::{Load, Manner};

/// Nodes in sync, with a writer and a guest at work.
pub struct Fixture {
    pub nodes: Nodes,
    pub writer: Writer,
    pub load: Load,
    /// The node of the writer.
    home: usize,
}

impl Fixture {
    /// All copies are in sync, and the guest has done something.
    pub fn new(plan: &Plan, home: usize, manner: Manner) -> Fixture {
        Fixture::with(plan, home, manner, &[])
    }

    /// The same with further arguments for the writer.
    pub fn with(plan: &Plan, home: usize, manner: Manner, arguments: &[&str]) -> Fixture {
        let mut nodes = Nodes::start(plan);
        let writer = nodes.serve(home, arguments);
        nodes.await_in_sync(home);
        let load = Load::start(&writer.socket, new_model(plan), manner);
        load.await_progress(300);
        load.longest();
        Fixture { nodes, writer, load, home }
    }

    /// Waits until a member has left the in-sync set and the guest goes on. It must not have waited much longer than
    /// the peer timeout.
    pub fn await_gone(&self, member: usize, pause_max: Duration, timing: &mut Timing) {
        self.nodes.await_out_of_sync(self.home, member);
        self.load.await_progress(300);
        timing.expect_below("the slowest request", self.load.longest(), pause_max);
    }

    /// Waits until all copies are in sync, ends the guest, which checks all its data, and compares the copies.
    pub fn end(self) -> Nodes {
        let Fixture { nodes, writer, load, home } = self;
        load.await_progress(300);
        nodes.await_in_sync(home);
        load.await_progress(300);
        load.finish();
        nodes.await_in_sync(home);
        let status = nodes.status(home);
        assert_eq!(status.in_sync, status.members.len(), "{status:#?}");
        writer.process.terminate();
        nodes.assert_equal();
        nodes
    }
}

/// Moves a volume from node to node while a guest works.
pub fn move_about(plan: &Plan, hosts: &[usize], seed: u64) {
    let mut nodes = Nodes::start(plan);
    let mut old = nodes.serve(hosts[0], &[]);
    nodes.await_in_sync(hosts[0]);
    let mut load = Load::start(&old.socket, new_model(plan), Manner::usual(seed));
    for &node in &hosts[1..] {
        load.await_progress(500);
        let new = nodes.take_over(node);
        let model = load.abandon();
        old.process.await_line(REPLACED);
        old.process.terminate();
        load = Load::start(&new.socket, model, Manner::usual(seed + 1 + node as u64));
        nodes.await_in_sync(node);
        old = new;
    }
    load.await_progress(500);
    load.finish();
    old.process.terminate();
    nodes.assert_equal();
}

/// Kills the writer on one node after the other. The last one must have every acknowledged write.
pub fn kill_writers(plan: &Plan, hosts: &[usize], last: usize, seed: u64) {
    let mut nodes = Nodes::start(plan);
    let mut model = new_model(plan);
    for (turn, &node) in hosts.iter().enumerate() {
        let writer = nodes.serve(node, &[]);
        let load = Load::start(&writer.socket, model, Manner::usual(seed + turn as u64));
        load.await_progress(500);
        writer.process.kill();
        model = load.abandon();
    }
    let writer = nodes.serve(last, &[]);
    Load::start(&writer.socket, model, Manner::usual(seed + hosts.len() as u64)).finish();
    nodes.await_in_sync(last);
    writer.process.terminate();
    nodes.assert_equal();
}

/// A model of the new disk.
pub fn new_model(plan: &Plan) -> Model {
    Model::new(plan.size_bytes as usize / BLOCK)
}

/// What a writer says that another one has replaced.
pub const REPLACED: &str = "another process has taken over the volume";
/// The peer timeout of two seconds, and what it takes to notice it and to change the view. Without the peer timeout a guest
/// would wait for TCP to give up, which takes minutes.
pub const PAUSE_MAX: Duration = Duration::from_secs(5);
