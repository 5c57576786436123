//! Two hosts that can serve the same volume.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use rustix::fs::{FlockOperation, flock};
use tempfile::TempDir;

use crate::backend::{Backend, Disk, Engine};
use crate::networked::{Nodes, Plan, Writer};

pub trait Hosts {
    /// Where a virtual machine on a host connects.
    fn socket(&self, host: usize) -> PathBuf;
    /// Ends both back ends, and checks what they leave. The guest was on this host last.
    fn end(self, last: usize);
}

/// What can go wrong.
pub trait Faults: Hosts {
    /// Kills the back end of a host as `kill -9` does.
    fn kill(&mut self, host: usize);
    /// Starts it again.
    fn start(&mut self, host: usize);
    /// Makes host 1 wait when it claims the disk, and fail in the end, until [`allow_claims`](Self::allow_claims).
    fn hinder_claims(&mut self);
    fn allow_claims(&mut self);
    /// Waits until the back end of a host has logged `part`.
    fn await_line(&mut self, host: usize, part: &str);
}

/// Both use the same folder.
pub struct Folder {
    backends: [Backend; 2],
    disk: Disk,
    /// Has the volume's lock.
    obstacle: Option<File>,
}

/// Each has a copy, and a third node has another one.
pub struct Copies {
    writers: [Option<Writer>; 2],
    pub nodes: Nodes,
    /// Links to the sockets.
    sockets: TempDir,
}

impl Folder {
    pub fn create() -> Folder {
        let disk = Disk::create(DISK_MIB, 4096);
        let start = || Backend::start(&disk, Engine::IoUring, &[] as &[&str]);
        Folder { backends: [start(), start()], disk, obstacle: None }
    }
}

impl Hosts for Folder {
    fn socket(&self, host: usize) -> PathBuf {
        self.backends[host].socket()
    }

    fn end(self, _: usize) {
        self.backends.into_iter().for_each(Backend::stop);
    }
}

impl Faults for Folder {
    fn kill(&mut self, host: usize) {
        self.backends[host].kill();
    }

    fn start(&mut self, host: usize) {
        self.backends[host].start_again();
    }

    fn hinder_claims(&mut self) {
        let folder = File::open(self.disk.volume()).expect("the volume's directory");
        flock(&folder, FlockOperation::NonBlockingLockExclusive).expect("no host uses the volume");
        self.obstacle = Some(folder);
    }

    fn allow_claims(&mut self) {
        self.obstacle = None;
    }

    fn await_line(&mut self, host: usize, part: &str) {
        self.backends[host].await_line(part);
    }
}

impl Copies {
    pub fn create() -> Copies {
        let nodes = Nodes::start(&Plan { size_bytes: DISK_MIB << 20, ..Plan::USUAL });
        let sockets = TempDir::new().expect("a directory for links to sockets");
        let mut copies = Copies { writers: [None, None], nodes, sockets };
        copies.start(0);
        copies.nodes.await_in_sync(0);
        copies.start(1);
        copies
    }
}

impl Hosts for Copies {
    fn socket(&self, host: usize) -> PathBuf {
        self.sockets.path().join(host.to_string())
    }

    fn end(self, last: usize) {
        self.nodes.await_in_sync(last);
        self.writers.into_iter().flatten().for_each(|writer| writer.process.terminate());
        self.nodes.assert_equal();
    }
}

impl Faults for Copies {
    fn kill(&mut self, host: usize) {
        self.writers[host].take().expect("it runs").process.kill();
    }

    fn start(&mut self, host: usize) {
        let writer = self.nodes.serve(host, &[]);
        let _ = fs::remove_file(self.socket(host));
        symlink(&writer.socket, self.socket(host)).expect("a link to the socket");
        self.writers[host] = Some(writer);
    }

    fn hinder_claims(&mut self) {
        self.nodes.network.isolate(1);
    }

    fn allow_claims(&mut self) {
        self.nodes.network.heal();
    }

    fn await_line(&mut self, host: usize, part: &str) {
        self.writers[host].as_mut().expect("it runs").process.await_line(part);
    }
}

pub const DISK_MIB: u64 = 128;
