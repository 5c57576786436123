//! Cloud Hypervisor's messages when a virtual machine is paused, saved, restored or migrated, in the order of its source
//! code (`virtio-devices/src/vhost_user`, August 2026).
//!
//! It differs from QEMU in what it says of a ring that has run before: not the index at which the back end stopped, but the
//! driver's own, also if requests wait in the ring. Its memory for requests in flight is new then. A back end that believes
//! the index skips those requests, and the guest hangs.

use std::path::Path;

use support::configuration::Configuration;
use support::dirty_log::DirtyLog;
use support::guest::{Guest, Options};
use support::message::Wire;
use support::pattern::pattern;
use support::request::{Layout, OK, Pending, Request};
use support::served::Served;
use support::volume::Volume;
use vhost::VhostBackend;
use vhost::vhost_user::VhostUserFrontend;
use vhost::vhost_user::message::VhostUserHeaderFlag;

const SIZE: u64 = 16 << 20;
const BYTES: usize = 16 << 10;
const QUEUES: usize = 2;
const OPTIONS: Options = Options::CLOUD_HYPERVISOR.queues(QUEUES);

/// `VhostUserHandle::setup_vhost_user`: when the driver starts, and for a device that was restored or reconnected.
fn set_up(guest: &mut Guest) {
    guest.frontend.set_features(guest.features).expect("SET_FEATURES");
    guest.share_memory();
    for (index, ring) in guest.rings.iter().enumerate() {
        guest.frontend.set_vring_num(index, ring.size).expect("SET_VRING_NUM");
    }
    guest.share_inflight();
    for (index, ring) in guest.rings.iter().enumerate() {
        guest.frontend.set_vring_addr(index, &guest.ring_addresses(index)).expect("SET_VRING_ADDR");
        guest.frontend.set_vring_base(index, ring.available_index()).expect("SET_VRING_BASE");
        guest.frontend.set_vring_call(index, &ring.call).expect("SET_VRING_CALL");
        guest.frontend.set_vring_kick(index, &ring.kick).expect("SET_VRING_KICK");
    }
    enable(guest, true);
}

/// Pause, and resume.
fn enable(guest: &mut Guest, enabled: bool) {
    (0..QUEUES).for_each(|queue| guest.enable(queue, enabled));
}

fn boot(socket: &Path) -> Guest {
    let mut guest = Guest::negotiate(socket, OPTIONS);
    guest.lay_out_rings();
    set_up(&mut guest);
    guest
}

/// A device that a new process restores, or that has lost its back end. The features are those of before.
fn connect_again(guest: &mut Guest, socket: &Path) {
    guest.open(socket);
    guest.frontend.set_owner().expect("SET_OWNER");
    guest.frontend.get_features().expect("GET_FEATURES");
    guest.frontend.set_protocol_features(OPTIONS.protocol).expect("SET_PROTOCOL_FEATURES");
    guest.frontend.set_hdr_flags(VhostUserHeaderFlag::NEED_REPLY);
    set_up(guest);
}

/// Another process restores the machine from its saved state and memory.
fn restore(guest: &mut Guest, socket: &Path) {
    Wire::beside(&guest.frontend).close();
    guest.inflight = None;
    connect_again(guest, socket);
}

/// Makes writes available on every queue.
fn submit(guest: &mut Guest, round: u64) -> Vec<(u64, Pending)> {
    let writes = (0..20 * QUEUES as u64).map(|slot| {
        let data = pattern(round * 1000 + slot, BYTES);
        let request = Request::write(slot * BYTES as u64, &data);
        (slot, guest.submit(slot as usize % QUEUES, &request, &Layout::usual(&request)))
    });
    writes.collect()
}

fn kick(guest: &mut Guest) {
    (0..QUEUES).for_each(|queue| guest.kick(queue));
}

fn assert_done(guest: &mut Guest, round: u64, writes: &[(u64, Pending)]) {
    for (slot, write) in writes {
        assert_eq!(guest.finish(write).status, OK, "round {round}, slot {slot}");
    }
    for (slot, _) in writes {
        assert!(guest.read(slot * BYTES as u64, BYTES) == pattern(round * 1000 + slot, BYTES), "slot {slot}");
    }
    for ring in &guest.rings {
        assert_eq!(ring.used_index(&guest.memory), ring.available_index(), "each request is done once");
    }
}

/// `send-migration local=on`, and `snapshot` and `restore`: the new process has the memory of the old one.
#[test]
fn restored_machine_finds_requests_that_waited_in_the_ring() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = [Served::start(&volume), Served::start(&volume)];
    let mut guest = boot(served[0].socket());
    for round in 0..8 {
        // The back end may take some of them before it is paused.
        let writes = submit(&mut guest, round);
        kick(&mut guest);
        enable(&mut guest, false);
        if round % 2 == 1 {
            // Resumed after the snapshot.
            enable(&mut guest, true);
            enable(&mut guest, false);
        }
        let last = Request::read(0, BYTES);
        let waiting = guest.submit(1, &last, &Layout::usual(&last));
        guest.kick(1);
        // To the same back end, and to another one.
        restore(&mut guest, served[round as usize / 2 % 2].socket());
        assert_eq!(guest.finish(&waiting).status, OK, "round {round}");
        assert_done(&mut guest, round, &writes);
    }
    drop(guest);
    served.map(Served::terminate).iter().for_each(|exit| exit.assert_clean());
}

/// The back end is killed, and the driver goes on making requests until there is another one.
#[test]
fn reconnected_device_finds_requests_made_without_back_end() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let mut served = Served::start(&volume);
    let mut guest = boot(served.socket());
    for round in 0..8 {
        // Every second time nothing is in flight.
        let mut writes = if round % 2 == 0 { submit(&mut guest, round) } else { Vec::new() };
        kick(&mut guest);
        served.kill();
        if round % 2 == 1 {
            writes = submit(&mut guest, round);
        }
        let more = Request::read(0, BYTES);
        let more = [0, 1].map(|queue| guest.submit(queue, &more, &Layout::usual(&more)));
        served = Served::start(&volume);
        connect_again(&mut guest, served.socket());
        for read in &more {
            assert_eq!(guest.finish(read).status, OK, "round {round}");
        }
        assert_done(&mut guest, round, &writes);
    }
    drop(guest);
    served.terminate().assert_clean();
}

/// spdk/spdk#3766: the new memory for requests in flight says that nothing was ever used, and the ring says otherwise.
#[test]
fn new_inflight_memory_does_not_lose_requests_of_ring_that_is_far_on() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = Served::start(&volume);
    for (round, start) in (0..).zip([1, 127, 128, 5000, u16::MAX - 10]) {
        let mut guest = boot(served.socket());
        enable(&mut guest, false);
        for ring in &mut guest.rings {
            ring.jump_to(&guest.memory, start);
        }
        let writes = submit(&mut guest, round);
        if round % 2 == 0 {
            restore(&mut guest, served.socket());
        } else {
            // QEMU gives the index at which the last back end has stopped.
            Wire::beside(&guest.frontend).close();
            guest.migrate(served.socket());
        }
        assert_done(&mut guest, round, &writes);
    }
    served.terminate().assert_clean();
}

/// `send-migration` to another host: a log for each round of copying, and one for what the pause has written. The first
/// attempt fails, and the machine goes on.
#[test]
fn migration_is_tried_again_after_failure() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = [Served::start(&volume), Served::start(&volume)];
    let mut guest = boot(served[0].socket());
    for attempt in 0..2 {
        guest.start_log(&DirtyLog::over(&guest));
        for round in 0..3 {
            let writes = submit(&mut guest, round);
            kick(&mut guest);
            guest.share_log(&DirtyLog::over(&guest));
            assert_done(&mut guest, round, &writes);
        }
        let writes = submit(&mut guest, 10 + attempt);
        kick(&mut guest);
        enable(&mut guest, false);
        guest.share_log(&DirtyLog::over(&guest));
        if attempt == 0 {
            enable(&mut guest, true);
            for index in 0..QUEUES {
                guest.frontend.set_vring_addr(index, &guest.ring_addresses(index)).expect("SET_VRING_ADDR");
            }
            guest.frontend.set_features(guest.features).expect("SET_FEATURES");
        } else {
            restore(&mut guest, served[1].socket());
        }
        assert_done(&mut guest, 10 + attempt, &writes);
    }
    drop(guest);
    served.map(Served::terminate).iter().for_each(|exit| exit.assert_clean());
}
