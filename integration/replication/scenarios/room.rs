//! Reverts, imports and fills leave the last of every copy's file system to the guests, also on other nodes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use support::loopback::SmallMemory;
use support::networked::{Nodes, Plan, succeed};
use support::nodes::fail;
use support::pattern::pattern;
use support::process::Process;
use support::reverts::{free_bytes, leave_free, snapshot_names, top_layer_bytes};
use support::room::{self, CrampedDisk, MARGIN, MIB, SIZE, content};
use support::timing::repeat_if_late;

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
        room::prepare(&scene);
        scene
    }

    fn revert(&self, node: usize, more: &[&str]) -> Command {
        self.nodes.at_snapshot(node, "revert", "monday", &[&["--key", "file:key"], more].concat())
    }
}

impl CrampedDisk for Scene {
    const NAME_OF_DRIVE: &str = "node node-b";

    fn drive(&self) -> &Path {
        &self.disk.path
    }

    fn directory(&self) -> PathBuf {
        self.nodes.copy(SMALL)
    }

    fn key(&self) -> Vec<u8> {
        self.nodes.key()
    }

    fn snapshot(&self, name: &str) {
        succeed(&mut self.nodes.with_view(DISKLESS, &format!("snapshot {} {name} --key file:key", self.nodes.id())));
    }

    fn import(&self, content: &[u8]) -> Command {
        fs::write(self.nodes.path("image"), content).unwrap();
        self.nodes.image(DISKLESS, "import", "image")
    }

    fn begin_revert(&self) -> Process {
        Process::start("revert", &self.nodes.path(""), &mut self.revert(DISKLESS, &[]))
    }

    fn assert_has(&self, expected: &[u8]) {
        self.nodes.assert_each_copy_has(expected);
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn revert_and_import_are_refused_if_another_node_lacks_room() {
        let scene = Scene::new();
        room::leave_too_little_for_a_revert(&scene);
        for node in [0, DISKLESS] {
            room::revert_is_refused(&scene, &mut scene.revert(node, &[]));
        }
        assert_eq!(snapshot_names(&scene.nodes.copy(0)), ["monday"]);
        room::import_over_a_snapshot_is_refused(&scene, &content(2));
    }

    #[test]
    fn revert_gives_up_if_room_shrinks_and_needs_none_once_it_has_begun() {
        repeat_if_late(|timing| {
            let scene = Scene::new();
            if !room::revert_gives_up_if_room_shrinks(&scene, timing) {
                return;
            }
            assert_eq!(top_layer_bytes(&scene.directory()), 0);
            if !room::revert_is_killed_and_drive_fills(&scene, timing) {
                return;
            }
            succeed(&mut scene.revert(0, &[]));
            assert_eq!(snapshot_names(&scene.directory()).len(), 2);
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
        room::remove_other_guests(&scene);
        succeed(&mut fill());
        let export = format!("export {id} - --key file:clone-key");
        assert!(succeed(&mut nodes.with_view(DISKLESS, &export)).stdout == content(1));
    }
}
