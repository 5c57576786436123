//! A rolling upgrade from the last release, and back, while a guest writes and compares what it reads. The nodes run that
//! release's own program.

use std::path::Path;

use support::networked::{Nodes, Plan};
use support::paths::sealblk_program;
use support::releases;
use support::timing::{Timing, repeat_if_late};
use support::workload::{Load, Manner};

use crate::fixture::{PAUSE_MAX, new_model};

mod tier_upgrade {
    use super::*;

    #[test]
    fn replicas_are_upgraded_before_the_writer() {
        let steps = [Step::Replica(2), Step::Replica(1), Step::Replica(0), Step::Writer];
        repeat_if_late(|timing| upgrade_and_go_back(&steps, timing));
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn writer_is_upgraded_before_the_replicas() {
        let steps = [Step::Writer, Step::Replica(0), Step::Replica(1), Step::Replica(2)];
        repeat_if_late(|timing| upgrade_and_go_back(&steps, timing));
    }
}

#[derive(Clone, Copy, Debug)]
enum Step {
    /// A node's replica is stopped and started again with the other program.
    Replica(usize),
    /// The process that serves the volume is replaced.
    Writer,
}

/// Each step waits until all copies are in sync. The way back has the same order.
fn upgrade_and_go_back(steps: &[Step], timing: &mut Timing) {
    let before = releases::program();
    let today = Path::new(sealblk_program());
    let mut nodes = Nodes::start_with(&Plan::USUAL, &before);
    let mut writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    let load = Load::start(&writer.socket, new_model(&Plan::USUAL), Manner { seed: 27, depth: 4, reads: 50 });
    load.await_progress(500);
    load.longest();
    let mut pauses = Vec::new();
    for program in [today, &before] {
        for step in steps {
            match *step {
                Step::Replica(node) => nodes.restart_with_program(node, program),
                Step::Writer => {
                    nodes.install(0, program);
                    writer = nodes.replace(0, writer);
                }
            }
            load.await_progress(500);
            nodes.await_in_sync(0);
            for node in 0..3 {
                let said = nodes.replica(node).said();
                assert!(!said.contains("a frame "), "{step:?}: node {node} got what it does not understand:\n{said}");
            }
            let pause = load.longest();
            timing.expect_below(&format!("the slowest request in {step:?}"), pause, PAUSE_MAX);
            pauses.push((*step, pause));
        }
    }
    println!("slowest request in each step: {pauses:?}");
    load.finish();
    nodes.await_in_sync(0);
    writer.process.terminate();
    nodes.assert_equal();
}
