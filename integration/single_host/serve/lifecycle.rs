//! How a server ends, and how it comes back.

use std::fs;
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::thread;
use std::time::{Duration, Instant};

use support::configuration::Configuration;
use support::guest::{Guest, Options};
use support::message::Wire;
use support::pattern::pattern;
use support::request::{Layout, OK, Request, UNTOUCHED};
use support::served::{Served, command};
use support::volume::{Volume, is_zero};
use support::{PATIENCE, wait_until};
use tempfile::TempDir;
use vhost::vhost_user::VhostUserFrontend;

const SIZE: u64 = 16 << 20;
const ROUNDS: u64 = 12;

support::under_every_engine!(sigterm_with_requests_in_flight, inflight_requests_survive_killed_server);

/// As when a terminal is closed, or a user expects a status report from SIGUSR1.
#[test]
fn other_signals_do_not_stop_server() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = Served::start(&volume);
    let mut guest = served.guest();
    let signals =
        [libc::SIGHUP, libc::SIGUSR1, libc::SIGUSR2, libc::SIGALRM, libc::SIGVTALRM, libc::SIGPROF, libc::SIGIO];
    for (round, signal) in (0..).zip(signals) {
        served.signal(signal);
        guest.write(round * 4096, &pattern(round, 4096));
    }
    served.signal(libc::SIGQUIT);
    served.wait().assert_clean();
    drop(guest);
    volume.assert_holds(0, &pattern(0, 4096));
}

#[test]
fn sigterm_without_front_end() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let before = volume.data();
    Served::start(&volume).terminate().assert_clean();
    // After a front end, too.
    let served = Served::start(&volume);
    drop(served.guest());
    served.terminate().assert_clean();
    assert!(volume.data() == before);
}

#[test]
fn sigterm_during_negotiation() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = Served::start(&volume);
    let guest = Guest::negotiate(served.socket(), Options::CLOUD_HYPERVISOR);
    served.terminate().assert_clean();
    drop(guest);

    let served = Served::start(&volume);
    let mut guest = served.guest();
    let data = pattern(1, 65536);
    guest.write(0, &data);
    served.terminate().assert_clean();
    drop(guest);
    volume.assert_holds(0, &data);

    // Half a message, and no more to come.
    let served = Served::start(&volume);
    let mut wire = Wire::negotiated(served.socket());
    wire.bytes(&[1, 0, 0]);
    served.terminate().assert_clean();
}

/// Cloud Hypervisor connects again at once. It tries again after a refusal, and gives its disk up after a reset.
#[test]
fn ending_server_accepts_nobody() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    for round in 0..20 {
        let signal = if round % 2 == 0 { libc::SIGTERM } else { libc::SIGKILL };
        let served = Served::start(&volume);
        let mut guest = served.guest();
        guest.write(0, &pattern(round, 1 << 20));
        served.signal(signal);
        Wire::beside(&guest.frontend).wait_for_close();
        assert!(UnixStream::connect(served.socket()).is_err(), "round {round}");
        assert_eq!(served.wait().status.success(), signal == libc::SIGTERM);
    }
}

/// Cloud Hypervisor also gives its disk up if the connection ends while it sets the device up again.
#[test]
fn sigterm_lets_a_reconnecting_front_end_finish() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = Served::start(&volume);
    let mut guest = served.guest();
    Wire::beside(&guest.frontend).close();
    let connected = Instant::now();
    guest.set_up_again(served.socket());
    served.signal(libc::SIGTERM);
    let socket = served.socket().to_owned();
    wait_until("the end of the socket", || !socket.exists());
    if guest.frontend.set_vring_enable(0, true).is_err() {
        assert!(connected.elapsed() >= Duration::from_secs(2), "the server did not wait");
    }
    served.wait().assert_clean();
}

fn sigterm_with_requests_in_flight(configuration: Configuration) {
    let volume = Volume::create(configuration, SIZE);
    for round in 0..5 {
        let served = Served::start(&volume);
        let options = Options::CLOUD_HYPERVISOR.queues(2).queue_size(256);
        let mut guest = served.guest_as(options);
        let mut pending = Vec::new();
        for queue in 0..2 {
            for index in 0..60 {
                let slot = queue as u64 * 60 + index;
                let data = pattern(round * 1000 + slot, 16384);
                let request = Request::write(slot * 16384, &data);
                let layout = Layout::usual(&request);
                pending.push((slot, guest.submit(queue, &request, &layout)));
            }
            guest.kick(queue);
        }
        served.terminate().assert_clean();

        // The server has finished every request that it took, and every acknowledged write is on disk.
        let image = volume.data();
        for (slot, pending) in &pending {
            let nothing = support::ring::Used { head: 0, length: 0 };
            let reply = guest.reply(pending, nothing);
            let data = pattern(round * 1000 + slot, 16384);
            match reply.status {
                OK => volume.assert_image(&image, slot * 16384, &data),
                status => assert_eq!(status, UNTOUCHED, "slot {slot}"),
            }
        }
        let acknowledged = pending
            .iter()
            .filter(|(_, pending)| {
                let nothing = support::ring::Used { head: 0, length: 0 };
                guest.reply(pending, nothing).status == OK
            })
            .count();
        let used: usize = guest.rings.iter().map(|ring| usize::from(ring.used_index(&guest.memory))).sum();
        assert_eq!(acknowledged, used, "completions without a used entry");
    }
}

#[test]
fn killed_server_leaves_no_stale_lock() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let data = pattern(2, 1 << 20);
    let mut first = Served::start(&volume);
    let socket = first.socket().to_owned();
    let mut guest = first.guest();
    guest.write(0, &data);
    guest.flush();
    first.kill();
    drop(guest);

    // Its socket and its lock are stale.
    let mut child = command(&volume, &socket).stderr(Stdio::null()).spawn().expect("a server");
    let mut guest = Guest::connect(&socket);
    assert!(guest.read(0, data.len()) == data);
    drop(guest);
    child.kill().expect("ending the server");
    child.wait().expect("the server's end");
    let mode = fs::symlink_metadata(&socket).expect("the socket it left");
    assert!(!mode.is_file());
}

fn inflight_requests_survive_killed_server(configuration: Configuration) {
    let volume = Volume::create(configuration, SIZE);
    let mut served = Served::start(&volume);
    let mut guest = served.guest_as(Options::CLOUD_HYPERVISOR.queues(2));
    let mut left_over = 0;
    for round in 0..ROUNDS {
        let mut pending = Vec::new();
        for queue in 0..2 {
            for index in 0..40 {
                let slot = queue as u64 * 40 + index;
                let data = pattern(round * 1000 + slot, 16384);
                let request = Request::write(slot * 16384, &data);
                pending.push((slot, guest.submit(queue, &request, &Layout::usual(&request))));
            }
            guest.kick(queue);
        }
        // At another moment each time.
        thread::sleep(Duration::from_micros(round * 150));
        served.kill();
        let used: u16 = guest.rings.iter().map(|ring| ring.used_index(&guest.memory) - ring.taken()).sum();
        left_over += 80 - u64::from(used);
        served = Served::start(&volume);
        guest.reconnect(served.socket());
        for (slot, pending) in &pending {
            assert_eq!(guest.finish(pending).status, OK, "round {round}, slot {slot}");
        }
        for slot in 0..80 {
            let data = guest.read(slot * 16384, 16384);
            assert!(data == pattern(round * 1000 + slot, 16384), "round {round}, slot {slot}");
        }
    }
    assert!(left_over > 0, "every server had finished before it was killed");
    drop(guest);
    served.terminate().assert_clean();
}

#[test]
fn front_ends_one_after_another() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = Served::start(&volume);
    for round in 0..30 {
        let mut guest = served.guest();
        if round > 0 {
            let before = guest.read((round - 1) * 8192, 8192);
            assert!(before == pattern(round - 1, 8192));
        }
        guest.write(round * 8192, &pattern(round, 8192));
    }
    served.terminate().assert_clean();
    assert!(is_zero(&volume.data()[30 * 8192..]));
    for round in 0..30 {
        volume.assert_holds(round * 8192, &pattern(round, 8192));
    }
}

#[test]
fn socket_accepts_connections_once_it_exists() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let folder = TempDir::new().expect("a directory for the socket");
    let socket = folder.path().join("blk.sock");
    for round in 0..10 {
        let mut child = command(&volume, &socket).stderr(Stdio::null()).spawn().expect("a server");
        let deadline = Instant::now() + PATIENCE;
        while !socket.exists() {
            assert!(Instant::now() < deadline, "no socket came");
        }
        let connected = UnixStream::connect(&socket);
        let pid = i32::try_from(child.id()).expect("a process id");
        // SAFETY: no memory is involved; the child has not been waited for, so the id is its own.
        assert_eq!(unsafe { libc::kill(pid, libc::SIGTERM) }, 0);
        assert!(child.wait().expect("the server's end").success());
        assert!(connected.is_ok(), "round {round}: {connected:?}");
        assert_eq!(fs::read_dir(folder.path()).expect("the directory").count(), 0, "something was left");
    }
}
