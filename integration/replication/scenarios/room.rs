//! Reverts, imports and fills leave the last of every copy's file system to the guests, also on other nodes.

use std::fs;
use std::process::Command;

use rustix::process::Signal;
use support::loopback::SmallMemory;
use support::networked::{Nodes, Plan, name, succeed};
use support::nodes::fail;
use support::pattern::pattern;
use support::process::Process;
use support::reverts::{
    free_bytes, is_head_cleared, is_reserving, leave_free, snapshot_names, stop_when, top_layer_bytes,
};
use support::timing::repeat_if_late;

const MIB: usize = 1 << 20;
const SIZE: usize = 48 * MIB;
const MARGIN: u64 = 10 << 20;
/// The node with the small file system.
const SMALL: usize = 1;
const DISKLESS: usize = 2;

/// A volume with two copies. Its snapshot `monday` has [`content`] 1, and the volume has content 2.
struct Scene {
    // Goes before the nodes, whose folder it lies in.
    disk: SmallMemory,
    nodes: Nodes,
}

impl Scene {
    fn new() -> Scene {
        let plan = Plan { nodes: 2, diskless: 1, size_bytes: SIZE as u64, failure_mode: "hard", ..Plan::USUAL };
        let mut nodes = Nodes::start(&plan);
        let disk = nodes.move_to_memory(SMALL, 20 * MARGIN);
        let scene = Scene { disk, nodes };
        succeed(&mut scene.import(&content(1)));
        succeed(&mut scene.nodes.with_view(DISKLESS, &format!("snapshot {} monday --key file:key", scene.nodes.id())));
        succeed(&mut scene.import(&content(2)));
        scene
    }

    fn import(&self, content: &[u8]) -> Command {
        fs::write(self.nodes.path("image"), content).unwrap();
        self.nodes.image(DISKLESS, "import", "image")
    }

    fn revert(&self, node: usize, more: &[&str]) -> Command {
        self.nodes.at_snapshot(node, "revert", "monday", &[&["--key", "file:key"], more].concat())
    }

    fn begin_revert(&self) -> Process {
        Process::start("revert", &self.nodes.path(""), &mut self.revert(DISKLESS, &[]))
    }

    /// Checks each copy by itself.
    fn assert_has(&self, expected: &[u8]) {
        for node in 0..2 {
            // The replica may still hold the copy itself.
            succeed(Command::new("cp").arg("-aT").arg(self.nodes.copy(node)).arg(self.nodes.path("backup")));
            self.nodes.volume_at(node, "backup".as_ref(), "export", &["copy", "--key", "file:key"]).unwrap();
            assert!(fs::read(self.nodes.path("copy")).unwrap() == expected, "the copy on {}", name(node));
            fs::remove_dir_all(self.nodes.path("backup")).unwrap();
        }
    }
}

fn content(seed: u64) -> Vec<u8> {
    pattern(seed, MIB).repeat(SIZE / MIB)
}

mod tier_long {
    use super::*;

    #[test]
    fn revert_and_import_are_refused_if_another_node_lacks_room() {
        let scene = Scene::new();
        leave_free(&scene.disk.path, SIZE as u64 + MARGIN / 2);
        for node in [0, DISKLESS] {
            let error = fail(&mut scene.revert(node, &[]));
            assert!(error.contains("has changed nothing: it needs 48 MiB, but node node-b has"), "{error}");
        }
        assert_eq!(snapshot_names(&scene.nodes.copy(0)), ["monday"]);
        succeed(&mut scene.nodes.with_view(DISKLESS, &format!("snapshot {} tuesday --key file:key", scene.nodes.id())));
        fs::remove_file(scene.disk.path.join("other-guests")).unwrap();
        leave_free(&scene.disk.path, SIZE as u64 - MARGIN);
        let error = fail(&mut scene.import(&content(3)));
        assert!(
            error.contains("it needs 48 MiB, but node node-b has") && error.contains("nothing was written"),
            "{error}"
        );
        scene.assert_has(&content(2));
    }

    #[test]
    fn revert_gives_up_if_room_shrinks_and_needs_none_once_it_has_begun() {
        repeat_if_late(|timing| {
            let scene = Scene::new();
            let copy = scene.nodes.copy(SMALL);
            let mut revert = scene.begin_revert();
            if !stop_when(timing, &mut revert, || is_reserving(&copy)) {
                return;
            }
            leave_free(&scene.disk.path, MARGIN + 4 * MIB as u64);
            revert.signal(Signal::CONT);
            assert!(!revert.await_end().success());
            assert!(revert.said().contains("has changed nothing: node node-b has"), "{}", revert.said());
            assert_eq!(top_layer_bytes(&copy), 0);
            scene.assert_has(&content(2));

            fs::remove_file(scene.disk.path.join("other-guests")).unwrap();
            let mut revert = scene.begin_revert();
            if !stop_when(timing, &mut revert, || is_head_cleared(&copy, &scene.nodes.key())) {
                return;
            }
            revert.kill();
            scene.disk.fill();
            succeed(&mut scene.revert(0, &[]));
            assert_eq!(snapshot_names(&copy).len(), 2);
            scene.assert_has(&content(1));
        });
    }

    #[test]
    fn nightly_revert_frees_the_space_of_the_day_on_every_copy() {
        let scene = Scene::new();
        leave_free(&scene.disk.path, MARGIN / 2);
        for (night, node) in (3..).zip([DISKLESS, 0, SMALL]) {
            succeed(&mut scene.revert(node, &["--discard"]));
            for copy in [scene.nodes.copy(0), scene.nodes.copy(SMALL)] {
                assert!(top_layer_bytes(&copy) <= 4096);
                assert_eq!(snapshot_names(&copy), ["monday"]);
            }
            scene.assert_has(&content(1));
            succeed(&mut scene.import(&pattern(night, 3 * MIB)));
        }
    }

    #[test]
    fn fill_stops_before_the_margin_of_another_node() {
        let scene = Scene::new();
        let nodes = &scene.nodes;
        fs::write(nodes.path("clone-key"), pattern(9, 64)).unwrap();
        let keys = "--source-key file:key --key file:clone-key";
        let words = format!("clone {}@monday clone {keys} --member {}", nodes.id(), nodes.member(SMALL));
        let said = String::from_utf8(succeed(&mut nodes.with_view(DISKLESS, &words)).stdout).unwrap();
        let id = said.split(' ').nth(2).unwrap();
        let fill = || nodes.with_view(DISKLESS, &format!("fill {id} --key file:clone-key"));

        leave_free(&scene.disk.path, MARGIN + 8 * MIB as u64);
        let error = fail(&mut fill());
        assert!(error.contains("the fill cannot go on: node node-b has"), "{error}");
        // The copy has stored some views, too.
        assert!(free_bytes(&scene.disk.path) > MARGIN - MIB as u64);
        fs::remove_file(scene.disk.path.join("other-guests")).unwrap();
        succeed(&mut fill());
        let export = format!("export {id} - --key file:clone-key");
        assert!(succeed(&mut nodes.with_view(DISKLESS, &export)).stdout == content(1));
    }
}
