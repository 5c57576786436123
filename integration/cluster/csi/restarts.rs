//! What a node's driver keeps of a disk whose process ends: the listener of its socket, and its log.

use std::fs;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;

use rustix::process::{Pid, Signal, kill_process};
use support::guest::Guest;
use support::message::Wire;
use support::wait_until;

use super::fixture::{Fixture, server};

mod tier_long {
    use super::*;

    /// Cloud Hypervisor connects again at once, gives up after a reset, and also after a minute of refusals.
    #[test]
    fn front_end_is_neither_refused_nor_reset_while_its_disk_restarts() {
        let mut fixture = Fixture::start();
        let mut node = fixture.start_node(0);
        let id = fixture.create("pvc-1");
        let target = fixture.path("pod");
        node.succeed::<()>("Node/NodeStageVolume", &fixture.stage_request(&id));
        node.succeed::<()>("Node/NodePublishVolume", &fixture.publish_request(&id, &target));
        let socket = target.join("blk");
        let disk = fixture.disks(0).remove(0);
        let mut guest = Guest::connect(&socket);
        guest.write(0, &[7; 4096]);

        kill_process(server(&disk).unwrap(), Signal::TERM).unwrap();
        Wire::beside(&guest.frontend).wait_for_close();
        Wire::connect_once(&socket).assert_answered();
        guest.reconnect(&socket);

        // A new driver has the listener from the process.
        fixture.kill_driver("node-0");
        node = fixture.start_node(0);
        wait_until("the driver", || node.call::<()>("Node/NodeStageVolume", &fixture.stage_request(&id)).is_ok());
        // A connection that the process has not accepted when it is killed. A look-up of the name would wait for the
        // process.
        let process = server(&disk).unwrap();
        let file = rustix::fs::open(&socket, rustix::fs::OFlags::PATH, rustix::fs::Mode::empty()).unwrap();
        kill_process(process, Signal::STOP).unwrap();
        wait_until("a stopped process", || is_stopped(process));
        let waiting = Wire::connect_once(format!("/proc/self/fd/{}", file.as_raw_fd()).as_ref());
        kill_process(process, Signal::KILL).unwrap();
        waiting.assert_answered();
        guest.reconnect(&socket);
        assert_eq!(guest.read(0, 4096), [7; 4096]);

        drop(guest);
        wait_until("the end", || node.call::<()>("Node/NodeUnstageVolume", &fixture.unstage_request(&id)).is_ok());
        assert!(UnixStream::connect(format!("/proc/self/fd/{}", file.as_raw_fd())).is_err());
    }

    /// The driver's log is the journal.
    #[test]
    fn log_of_a_disk_outlives_its_process_its_driver_and_its_pod() {
        let mut fixture = Fixture::start();
        let node = fixture.start_node(0);
        let id = fixture.create("pvc-1");
        node.succeed::<()>("Node/NodeStageVolume", &fixture.stage_request(&id));
        let line = |text: &str| format!("INFO] disk {id}: {text}");
        wait_until("the disk's start", || fixture.drivers["node-0"].said().contains(&line("ready: ")));

        fixture.kill_driver("node-0");
        let disk = fixture.disks(0).remove(0);
        drop(Guest::connect(&disk.join("blk")));
        wait_until("the machine's end", || fs::read_to_string(disk.join("log")).unwrap().contains("has disconnected"));
        let node = fixture.start_node(0);
        wait_until("the end", || node.call::<()>("Node/NodeUnstageVolume", &fixture.unstage_request(&id)).is_ok());
        let said = || fixture.drivers["node-0"].said();
        wait_until("the disk's last line", || said().contains(&line("stopped; all writes are on disk")));
        assert!(said().contains(&line("a virtual machine has connected")), "{}", said());
        assert!(!said().contains(&line("ready: ")), "{}", said());
    }
}

fn is_stopped(process: Pid) -> bool {
    let mut threads = fs::read_dir(format!("/proc/{}/task", process.as_raw_nonzero())).unwrap().flatten();
    threads.all(|thread| fs::read_to_string(thread.path().join("stat")).is_ok_and(|stat| stat.contains(") T ")))
}
