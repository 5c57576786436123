//! Snapshots of a volume with copies are read on any node while its guest runs, and the volume is reverted to them.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::process::Command;

use rustix::process::Signal;
use support::guest::Guest;
use support::networked::{Nodes, Plan, Writer, name, succeed};
use support::nodes::fail;
use support::pattern::pattern;
use support::paused_export::PausedExport;
use support::request::{Layout, OK, Request};
use support::snapshot_reads::{DiskWithMonday, deletion_ends_readers};
use vhost::vhost_user::VhostUserFrontend;

const MIB: usize = 1 << 20;
const PLAN: Plan = Plan { diskless: 1, size_bytes: 16 << 20, failure_mode: "alwayson", ..Plan::USUAL };
const DISKLESS: usize = 3;

/// A guest on node-a, which has written since the snapshot `monday`.
struct Scene {
    guest: Guest,
    writer: Writer,
    nodes: Nodes,
    monday: Vec<u8>,
}

impl Scene {
    fn new() -> Scene {
        let mut nodes = Nodes::start(&PLAN);
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        let mut guest = Guest::connect(&writer.socket);
        let monday = [pattern(1, 4 * MIB), vec![0; 5 * MIB], pattern(2, MIB), vec![0; 6 * MIB]].concat();
        guest.write(0, &monday[..4 * MIB]);
        guest.write(9 * MIB as u64, &monday[9 * MIB..10 * MIB]);
        nodes.volume(0, "snapshot", &["monday"]).unwrap();
        guest.write(3 * MIB as u64, &pattern(3, 3 * MIB));
        Scene { guest, writer, nodes, monday }
    }

    fn export(&self, node: usize, file: &str) -> Command {
        self.nodes.at_snapshot(node, "export", "monday", &[file, "--key", "file:key"])
    }

    fn serve(&mut self, node: usize) -> Writer {
        let snapshot = format!("{}@monday", self.nodes.id());
        self.nodes.serve_snapshot(node, &[&snapshot, "--root", &name(node), "--key", "file:key"])
    }
}

impl DiskWithMonday for Scene {
    fn exports(&self, file: &str) -> Vec<Command> {
        [0, 1, DISKLESS].map(|node| self.export(node, file)).into()
    }

    fn order(&self, subcommand: &str, arguments: &[&str]) {
        self.nodes.volume(0, subcommand, arguments).unwrap();
    }
}

#[test]
fn snapshot_is_read_on_any_node_while_guest_writes_and_others_are_merged() {
    let mut scene = Scene::new();
    scene.nodes.volume(0, "snapshot", &["tuesday"]).unwrap();
    let paused = [0, 1, DISKLESS].map(|node| PausedExport::begin(&mut scene.export(node, "-")));
    let servers = [1, DISKLESS].map(|node| scene.serve(node));
    let mut readers = servers.each_ref().map(|server| Guest::connect(&server.socket));
    scene.guest.write(0, &pattern(4, 8 * MIB));
    scene.nodes.volume(0, "delete-snapshot", &["tuesday"]).unwrap();
    for at in (0..16).map(|index| index * MIB) {
        scene.guest.write(at as u64, &[1; 4096]);
        for reader in &mut readers {
            assert!(reader.read(at as u64, MIB) == scene.monday[at..at + MIB], "at {at}");
        }
    }
    paused.into_iter().for_each(|export| export.finish().assert_is(&scene.monday));

    let view = scene.nodes.stored_view();
    succeed(&mut scene.export(DISKLESS, "image"));
    let image = scene.nodes.path("image");
    assert!(fs::read(&image).unwrap() == scene.monday);
    assert_eq!(image.metadata().unwrap().blocks() * 512 / MIB as u64, 5);
    assert!(scene.nodes.stored_view() == view, "a reader has changed the view");
    fs::write(scene.nodes.path("other"), pattern(9, 64)).unwrap();
    for node in [1, DISKLESS] {
        let error = fail(&mut scene.nodes.at_snapshot(node, "export", "monday", &["-", "--key", "file:other"]));
        assert!(error.contains("this is not the key"), "{error}");
    }
    drop(readers);
    servers.into_iter().for_each(|server| server.process.terminate());
}

mod tier_system {
    use super::*;

    #[test]
    fn reader_goes_on_with_another_copy_when_a_replica_dies_or_hangs() {
        let mut scene = Scene::new();
        let paused = PausedExport::begin(&mut scene.export(DISKLESS, "-"));
        let server = scene.serve(DISKLESS);
        let mut reader = Guest::connect(&server.socket);
        scene.nodes.kill_replica(0);
        assert!(reader.read(0, MIB) == scene.monday[..MIB]);
        scene.nodes.signal_replica(1, Signal::STOP);
        let exported = paused.finish();
        exported.assert_is(&scene.monday);
        assert!(exported.log.contains("node node-a no longer serves it"), "{}", exported.log);
        assert!(reader.read(MIB as u64, MIB) == scene.monday[MIB..2 * MIB]);

        // A node with a copy needs no replica.
        scene.nodes.kill_replica(1);
        scene.nodes.kill_replica(2);
        assert!(succeed(&mut scene.export(0, "-")).stdout == scene.monday);
        assert!(fail(&mut scene.export(DISKLESS, "-")).contains("no node with a copy in sync"));
        // The reader waits for one that restarts.
        let request = Request::read(0, 4096);
        let pending = reader.submit(0, &request, &Layout::usual(&request));
        reader.kick(0);
        scene.nodes.start_replica(0);
        let reply = reader.finish(&pending);
        assert!(reply.status == OK && reply.data == scene.monday[..4096]);
    }

    #[test]
    fn copy_that_is_behind_serves_no_snapshot() {
        let mut scene = Scene::new();
        scene.nodes.kill_replica(1);
        scene.guest.write(0, &[1; 4096]);
        scene.nodes.await_out_of_sync(0, 1);
        scene.nodes.volume(0, "snapshot", &["tuesday"]).unwrap();
        let tuesday = scene.guest.read(0, 16 * MIB);
        let export = |nodes: &Nodes| nodes.at_snapshot(1, "export", "tuesday", &["-", "--key", "file:key"]);
        assert!(succeed(&mut export(&scene.nodes)).stdout == tuesday);

        let Scene { guest, writer, mut nodes, monday } = scene;
        drop(guest);
        writer.process.terminate();
        nodes.kill_replica(0);
        nodes.kill_replica(2);
        nodes.start_replica(1);
        let error = fail(&mut export(&nodes));
        assert!(error.contains("no copy in sync can serve snapshot tuesday"), "{error}");

        // Without a view it is a backup, which is read as it is.
        succeed(Command::new("cp").arg("--archive").arg(nodes.copy(1)).arg(nodes.path("backup")));
        nodes.volume_at(1, "backup@monday".as_ref(), "export", &["image", "--key", "file:key"]).unwrap();
        assert!(fs::read(nodes.path("image")).unwrap() == monday);
    }

    #[test]
    fn deletion_ends_readers_on_all_nodes_without_wrong_data() {
        let mut scene = Scene::new();
        let mut server = scene.serve(DISKLESS);
        deletion_ends_readers(&scene, &scene.monday, &server.socket);
        server.process.await_line("monday was deleted");
    }

    #[test]
    fn revert_reads_only_what_was_written_since_the_snapshot() {
        let Scene { mut guest, writer: _writer, nodes, monday } = Scene::new();
        guest.enable(0, false);
        // No copy can read the first piece that the guest has left alone.
        let data_files = [0, 1, 2].map(|node| nodes.copy(node).join("data"));
        let flip_all = || {
            for path in &data_files {
                let file = fs::File::options().read(true).write(true).open(path).unwrap();
                let mut byte = [0];
                file.read_exact_at(&mut byte, MIB as u64).unwrap();
                file.write_all_at(&[!byte[0]], MIB as u64).unwrap();
                file.sync_all().unwrap();
            }
        };
        flip_all();

        succeed(&mut nodes.at_snapshot(DISKLESS, "revert", "monday", &["--key", "file:key", "--discard"]));

        flip_all();
        assert!(succeed(&mut nodes.image(DISKLESS, "export", "-")).stdout == monday);
    }

    #[test]
    fn revert_changes_every_copy_from_any_node() {
        let Scene { mut guest, mut writer, nodes, mut monday } = Scene::new();
        let revert = |node, name: &str| nodes.at_snapshot(node, "revert", name, &["--key", "file:key"]);
        let error = fail(&mut revert(1, "monday"));
        assert!(error.contains("in use by a virtual machine on node node-a"), "{error}");
        let mut present = guest.read(0, 16 * MIB);
        guest.enable(0, false);

        let said = String::from_utf8(succeed(&mut revert(DISKLESS, "monday")).stdout).unwrap();
        assert!(said.contains("3 MiB differed"), "{said}");
        assert!(guest.frontend.set_vring_enable(0, true).is_err());
        writer.process.await_line("has changed the disk since this one used it");
        drop(guest);
        writer.process.terminate();
        nodes.assert_each_copy_has(&monday);

        // The revert is taken back, and repeated after the disk has grown.
        let kept = said.split_whitespace().find(|word| word.starts_with("before-revert-")).unwrap();
        succeed(&mut revert(1, kept));
        nodes.assert_each_copy_has(&present);
        succeed(&mut nodes.resize(1, "24M"));
        present.extend(pattern(5, 8 * MIB));
        fs::write(nodes.path("image"), &present).unwrap();
        succeed(&mut nodes.image(1, "import", "image"));
        assert!(
            succeed(&mut nodes.at_snapshot(DISKLESS, "export", "monday", &["-", "--key", "file:key"])).stdout == monday
        );
        succeed(&mut revert(0, "monday"));
        monday.resize(24 * MIB, 0);
        assert!(succeed(&mut nodes.image(DISKLESS, "export", "-")).stdout == monday);
    }
}
