//! `qemu-storage-daemon`, QEMU's own vhost-user-blk back end, over a raw file.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use support::host_pairs::{DISK_MIB, Hosts};
use support::process::Process;
use tempfile::TempDir;

/// A daemon on each host, over the same file. It is not locked: the guest uses one of them at a time.
pub struct Daemons {
    _processes: [Process; 2],
    _disk: TempDir,
    /// Their paths have to be short.
    sockets: TempDir,
}

impl Daemons {
    pub fn new() -> Daemons {
        let disk = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a folder for the disk");
        let file = File::create_new(disk.path().join("disk")).expect("a file for the disk");
        file.set_len(DISK_MIB << 20).expect("the file's size");
        let sockets = TempDir::new().expect("a folder for sockets");
        let processes = [0, 1].map(|host| start(host, disk.path(), &socket_of(host, &sockets)));
        Daemons { _processes: processes, _disk: disk, sockets }
    }
}

impl Hosts for Daemons {
    fn socket(&self, host: usize) -> PathBuf {
        socket_of(host, &self.sockets)
    }

    fn end(self, _: usize) {}
}

fn socket_of(host: usize, sockets: &TempDir) -> PathBuf {
    sockets.path().join(host.to_string())
}

fn start(host: usize, disk: &Path, socket: &Path) -> Process {
    let mut command = Command::new("qemu-storage-daemon");
    command.arg("--blockdev").arg(format!(
        "driver=file,node-name=disk,filename={},cache.direct=on,aio=native,discard=unmap,locking=off",
        disk.join("disk").display()
    ));
    command.arg("--export").arg(format!(
        "vhost-user-blk,id=export,node-name=disk,writable=on,num-queues=2,addr.type=unix,addr.path={}",
        socket.display()
    ));
    let mut process = Process::start(&format!("daemon-{host}"), disk, &mut command);
    process.await_that("listens", |_| socket.exists());
    process
}
