//! The threads that serve `disk.img` have queues of the volume, and are idle most of the time. Nothing may wait for them.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};

use block_io::buffer::Scratch;
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::Signal;
use support::networked::{Nodes, Plan};
use support::wait_until;
use tempfile::TempDir;

const PLAN: Plan = Plan { size_bytes: 16 << 20, diskless: 1, lease: "20s", ..Plan::USUAL };
const BLOCK: usize = 4096;

/// The folder with `disk.img`; unmounted on drop.
struct Folder(TempDir);

impl Folder {
    fn new() -> Folder {
        Folder(TempDir::new().expect("a directory to mount"))
    }

    fn as_argument(&self) -> &str {
        self.0.path().to_str().expect("a path")
    }

    fn open_disk(&self) -> File {
        let mut options = OpenOptions::new();
        options.read(true).write(true).custom_flags(libc::O_DIRECT);
        options.open(self.0.path().join("disk.img")).expect("opening disk.img")
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        while unmount(self.0.path(), UnmountFlags::DETACH).is_ok() {}
    }
}

fn read_block(disk: &File, block: u64) {
    disk.read_exact_at(Scratch::default().bytes(BLOCK), block * BLOCK as u64).expect("reading disk.img");
}

#[test]
fn slow_read_of_the_file_does_not_hang_the_next_snapshot() {
    let mut nodes = Nodes::start(&PLAN);
    let folder = Folder::new();
    let writer = nodes.serve(3, &["--mount", folder.as_argument(), "--peer-timeout", "20s"]);
    let disk = folder.open_disk();
    read_block(&disk, 0);
    nodes.await_in_sync(3);
    // Reads go on until one has gone to the stopped copy, and another copy has answered it.
    nodes.signal_replica(0, Signal::STOP);
    wait_until("a read is abandoned", || {
        read_block(&disk, 0);
        nodes.status(3).members[0].requests_in_flight > 0
    });
    nodes.signal_replica(0, Signal::CONT);

    nodes.volume(3, "snapshot", &["after"]).unwrap();
    nodes.await_status(3, "all answers are read", |status| {
        status.in_sync == 3 && status.members.iter().all(|member| member.requests_in_flight == 0)
    });
    read_block(&disk, 7);
    drop(disk);
    writer.process.terminate();
}
