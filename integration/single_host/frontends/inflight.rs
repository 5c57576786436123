//! Requests that were in flight when the server was killed: the next one does them, each once.

use std::os::unix::fs::FileExt;

use support::configuration::Configuration;
use support::guest::{Guest, Options};
use support::pattern::pattern;
use support::request::{Layout, OK, Pending, Request};
use support::ring::Used;
use support::served::Served;
use support::volume::Volume;
use vhost::VhostBackend;
use vhost::vhost_user::VhostUserFrontend;
use vhost::vhost_user::message::VhostUserInflight;

const SIZE: u64 = 4 << 20;
const BYTES: usize = 4096;

/// Writes the records of a killed server into the in-flight memory of queue 0.
struct Note<'a>(&'a Guest);

impl Note<'_> {
    fn write(&self, offset: u64, bytes: &[u8]) {
        let (inflight, file) = self.0.inflight.as_ref().expect("it was negotiated");
        file.write_all_at(bytes, inflight.mmap_offset + offset).expect("writing to the memory");
    }

    fn taken(&self, head: u16, order: u64) {
        self.write(16 + 16 * u64::from(head), &[1]);
        self.write(16 + 16 * u64::from(head) + 8, &order.to_le_bytes());
    }

    fn given_back(&self, head: u16, before: u16) {
        self.write(16 + 16 * u64::from(head) + 6, &before.to_le_bytes());
        self.write(12, &head.to_le_bytes());
    }
}

/// The killed server had taken four writes. The second had ended, and the driver knows. The first had ended too, with
/// an entry in the used ring, but without a record. The third and the fourth had not ended. Other requests have taken
/// their places in the available ring.
#[test]
fn inflight_requests_are_replayed_once() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = Served::start(&volume);
    let mut guest = served.guest_as(Options::CLOUD_HYPERVISOR.queue_size(16));
    assert!(guest.read(0, BYTES).iter().all(|&byte| byte == 0));
    let base = guest.stop_queue(0);
    assert_eq!(base, 1);
    let writes: Vec<Pending> = (0..4).map(|slot| write(&mut guest, slot)).collect();
    let (first, second) = (writes[0].head, writes[1].head);
    let note = Note(&guest);
    // One read had ended before.
    note.write(14, &2u16.to_le_bytes());
    for (order, of) in [(30, &writes[3]), (10, &writes[0]), (20, &writes[2])] {
        note.taken(of.head, order);
    }
    note.given_back(first, second);
    let ring = &guest.rings[0];
    for (place, head) in [(1, second), (2, first)] {
        let element = [u32::from(head).to_le_bytes(), 1u32.to_le_bytes()].concat();
        guest.memory.write(ring.used + 4 + 8 * place, &element);
    }
    guest.memory.write(ring.used + 2, &3u16.to_le_bytes());
    for of in &writes[..2] {
        assert!(guest.rings[0].take(&guest.memory).is_some());
        guest.end_request();
        let _ = guest.reply(of, Used { head: of.head, length: 1 });
    }
    // Overwrites the requests' places in the available ring: a server that relied on them would do the wrong requests.
    for place in 1..5 {
        guest.memory.write(guest.rings[0].available + 4 + 2 * place, &first.to_le_bytes());
    }
    guest.start_queue(0, 3);
    // Also if it is stopped at once.
    assert_eq!((guest.stop_queue(0), guest.rings[0].used_index(&guest.memory)), (5, 5));
    guest.start_queue(0, 5);
    for (slot, of) in writes.iter().enumerate().skip(2) {
        assert_eq!(guest.finish(of).status, OK, "slot {slot}");
    }
    // New requests follow.
    let more = write(&mut guest, 4);
    guest.kick(0);
    assert_eq!(guest.finish(&more).status, OK);
    for slot in 0..5 {
        let done = slot >= 2;
        assert_eq!(guest.read(slot * BYTES as u64, BYTES) == pattern(slot, BYTES), done, "slot {slot}");
    }
    drop(guest);
    served.terminate().assert_clean();
}

fn write(guest: &mut Guest, slot: u64) -> Pending {
    let data = pattern(slot, BYTES);
    let request = Request::write(slot * BYTES as u64, &data);
    guest.submit(0, &request, &Layout::usual(&request))
}

#[test]
fn invalid_inflight_memory_is_refused() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let mut served = Served::start(&volume);
    // Another version of the format.
    let mut guest = served.guest_as(Options::CLOUD_HYPERVISOR.queue_size(8));
    guest.stop_queue(0);
    Note(&guest).write(0, &[0xff; 16 + 8 * 16]);
    guest.frontend.set_vring_base(0, 0).unwrap();
    assert!(guest.frontend.set_vring_kick(0, &guest.rings[0].kick).is_err());
    drop(guest);
    // The memory claims that every chain is in flight, and there are none.
    let mut guest = served.guest_as(Options::CLOUD_HYPERVISOR.queue_size(8));
    guest.stop_queue(0);
    Note(&guest).write(0, &[0x01; 16 + 8 * 16]);
    Note(&guest).write(8, &1u16.to_le_bytes());
    guest.start_queue(0, 0);
    drop(guest);
    served.assert_alive();
    let mut guest = Guest::negotiate(served.socket(), Options::CLOUD_HYPERVISOR);
    for (queues, entries) in [(0, 128), (1, 0), (1, 1025), (257, 128), (u16::MAX, u16::MAX)] {
        let wanted = VhostUserInflight::new(0, 0, queues, entries);
        assert!(guest.frontend.get_inflight_fd(&wanted).is_err(), "{queues} of {entries}");
        guest = Guest::negotiate(served.socket(), Options::CLOUD_HYPERVISOR);
    }
    served.assert_alive();
    drop(guest);
    let mut guest = served.guest();
    guest.write(0, &pattern(9, BYTES));
    assert!(guest.read(0, BYTES) == pattern(9, BYTES));
    drop(guest);
    served.terminate().assert_clean();
}
