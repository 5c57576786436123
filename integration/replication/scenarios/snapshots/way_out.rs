//! The way out for a copy that is full or damaged: it accepts views, merges, and gets in sync again.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::process::Command;

use rustix::fs::FallocateFlags;
use support::guest::Guest;
use support::loopback::{BindMount, LoopDevice, Mount, SmallMemory, run};
use support::networked::{Nodes, Plan, name, succeed};
use support::pattern::pattern;
use support::request::{DISCARD, OK};
use support::snapshots::{await_merged, content};
use support::wait_until;
use tempfile::TempDir;

const PLAN: Plan = Plan { size_bytes: 8 << 20, ..Plan::USUAL };
const MIB: usize = 1 << 20;

/// Moves the copies of a node to a small file system of their own.
fn small_disk(nodes: &mut Nodes, node: usize) -> SmallMemory {
    nodes.move_to_memory(node, 32 << 20)
}

/// Takes whatever has become free.
fn fill_again(disk: &SmallMemory) {
    let hog = File::options().create(true).append(true).open(disk.path.join("hog")).unwrap();
    while std::io::Write::write_all(&mut &hog, &[0; 4096]).is_ok() {}
}

/// The folder of node 0 on an XFS, which makes no new file when it is full, and no socket either. Fields are dropped in this order.
struct OnXfs {
    _mounted: BindMount,
    disk: Mount,
    _folder: TempDir,
}

impl OnXfs {
    fn move_first_node(nodes: &mut Nodes) -> OnXfs {
        let folder = TempDir::new().unwrap();
        let disk = Mount::xfs(LoopDevice::attach(folder.path(), 320 << 20, 512), folder.path(), 4096);
        let root = nodes.path(&name(0));
        nodes.kill_replica(0);
        run(Command::new("cp").args(["--archive", "--sparse=always"]).arg(root.join(".")).arg(&disk.path));
        let mounted = BindMount::mount(&disk.path, &root);
        nodes.start_replica(0);
        OnXfs { _mounted: mounted, disk, _folder: folder }
    }

    fn fill(&self) {
        let hog = File::create(self.disk.path.join("hog")).unwrap();
        rustix::fs::syncfs(&hog).unwrap();
        for bytes in [16 << 20, 256 << 10, 4 << 10] {
            while rustix::fs::fallocate(&hog, FallocateFlags::empty(), hog.metadata().unwrap().len(), bytes).is_ok() {}
        }
    }
}

mod tier_system {
    use super::*;

    #[test]
    fn full_copy_merges_a_deleted_snapshot_and_gets_in_sync() {
        let mut nodes = Nodes::start(&PLAN);
        let disk = small_disk(&mut nodes, 2);
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        let mut guest = Guest::connect(&writer.socket);
        guest.write(0, &pattern(1, 8 * MIB));
        nodes.volume(0, "snapshot", &["a"]).unwrap();
        guest.write(0, &pattern(2, 6 * MIB));
        guest.flush();
        fill_again(&disk);
        guest.write(6 << 20, &pattern(3, 2 * MIB));
        guest.flush();
        nodes.await_out_of_sync(0, 2);

        // The writer tries the copy again, and that takes views.
        let left_in = nodes.status(0).view;
        let status = nodes.await_status(0, "the copy was tried again", |status| status.view > left_in);
        fill_again(&disk);
        let trouble = status.members[2].trouble.as_ref().map(|trouble| trouble.reason.as_str());
        assert!(trouble.is_some_and(|reason| reason.contains("full")), "{trouble:?}");

        nodes.volume(0, "delete-snapshot", &["a"]).unwrap();
        nodes.await_in_sync(0);
        (0..3).for_each(|node| await_merged(&nodes.copy(node)));
        drop(guest);
        writer.process.terminate();
        nodes.assert_equal();
    }

    #[test]
    fn copies_that_are_all_full_accept_views_and_delete_snapshots() {
        let mut nodes = Nodes::start(&PLAN);
        let disks = [0, 1, 2].map(|node| small_disk(&mut nodes, node));
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        let mut guest = Guest::connect(&writer.socket);
        guest.write(0, &pattern(1, 4 * MIB));
        let names = ["a", "b", "c", "d", "e", "f"];
        for name in names {
            nodes.volume(0, "snapshot", &[name]).unwrap();
        }
        guest.write(0, &pattern(2, 4 * MIB));
        guest.flush();
        for name in names {
            disks.iter().for_each(fill_again);
            nodes.volume(0, "delete-snapshot", &[name]).unwrap();
            assert_eq!(nodes.status(0).in_sync, 3, "after {name} was deleted");
        }
        (0..3).for_each(|node| await_merged(&nodes.copy(node)));
        guest.write(4 << 20, &pattern(3, 2 * MIB));
        assert!(guest.read(0, 4 * MIB) == pattern(2, 4 * MIB));
        drop(guest);
        writer.process.terminate();
        nodes.assert_equal();
    }

    #[test]
    fn replica_and_writer_start_on_a_full_xfs_without_snapshots() {
        let mut nodes = Nodes::start(&PLAN);
        let xfs = OnXfs::move_first_node(&mut nodes);
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        Guest::connect(&writer.socket).write(0, &pattern(1, MIB));
        writer.process.terminate();
        nodes.stop_replica(0);

        xfs.fill();
        nodes.start_replica(0);
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        assert!(Guest::connect(&writer.socket).read(0, MIB) == pattern(1, MIB));
        writer.process.terminate();
        nodes.stop_replica(0);
    }

    #[test]
    fn replica_and_writer_start_on_a_full_xfs_and_delete_a_snapshot() {
        let mut nodes = Nodes::start(&PLAN);
        let xfs = OnXfs::move_first_node(&mut nodes);
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        let mut guest = Guest::connect(&writer.socket);
        guest.write(0, &pattern(1, 4 * MIB));
        nodes.volume(0, "snapshot", &["a"]).unwrap();
        guest.write(0, &pattern(2, 4 * MIB));
        drop(guest);
        writer.process.terminate();
        nodes.stop_replica(0);

        xfs.fill();
        nodes.start_replica(0);
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        nodes.volume(0, "delete-snapshot", &["a"]).unwrap();
        await_merged(&nodes.copy(0));
        assert!(Guest::connect(&writer.socket).read(0, 4 * MIB) == pattern(2, 4 * MIB));
        writer.process.terminate();
    }

    #[test]
    fn scrub_repairs_damaged_marks() {
        let mut nodes = Nodes::start(&Plan { size_bytes: 4 << 20, ..PLAN });
        // In memory, as each block is repaired with a flush.
        let _disk = small_disk(&mut nodes, 1);
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        let mut guest = Guest::connect(&writer.socket);
        guest.write(0, &pattern(1, MIB));
        nodes.volume(0, "snapshot", &["a"]).unwrap();
        assert_eq!(guest.ranges(DISCARD, &[(128, 128, 0)]), OK);
        guest.flush();
        let layer = disk_format::layers::read_list(&nodes.copy(1)).unwrap().top();
        for name in [format!("layers/{layer}.marks"), format!("layers/{layer}.marks.twin")] {
            let marks = File::options().write(true).open(nodes.copy(1).join(name)).unwrap();
            marks.write_all_at(&[0x5a; 256], 0).unwrap();
        }

        assert_eq!(guest.ranges(DISCARD, &[(512, 8, 0)]), OK);
        nodes.volume(0, "snapshot", &["b"]).unwrap();
        succeed(&mut nodes.verify(0, &["--repair"]));
        succeed(&mut nodes.verify(0, &[]));
        assert_eq!(nodes.status(0).in_sync, 3);
        wait_until("the damaged file in the status", || {
            nodes.volume(0, "status", &[]).unwrap().contains(".marks on node-b")
        });
        assert!(content(&nodes.copy(1), "b", &nodes.key()) == guest.read(0, 4 * MIB));
    }
}
