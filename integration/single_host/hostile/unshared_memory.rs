//! Guest memory that the front end does not share: requests in it fail, and the log names the remedy.

use support::guest::{Guest, Options};
use support::memory::{BASE, Region};
use support::request::{IN, IOERR, OK, OUT, Request};
use support::ring::Descriptor;
use vhost::VhostBackend;

use super::fixture::{Answer, Fixture, HostileGuest, PLAYGROUND};

/// Where the guest has memory of its own.
const OTHER: u64 = BASE + (1 << 32);

fn fixture() -> (Fixture, Guest) {
    let fixture = Fixture::new();
    let mut guest = fixture.guest();
    guest.memory.regions.push(Region::new(OTHER, 1 << 20));
    (fixture, guest)
}

fn wait_for_log(fixture: &mut Fixture, text: &str) {
    fixture.served.wait_for(text, |served| served.stderr().lines().any(|line| line.contains(text)));
}

/// Linux initializes the status with 0, which also means success.
#[test]
fn request_with_unwritable_status_stops_ring() {
    let (mut fixture, mut guest) = fixture();
    for kind in [OUT, IN] {
        let parts = guest.parts(&Request::bare(kind, PLAYGROUND / 512));
        let data = if kind == OUT { parts.data } else { parts.room };
        guest.send(&[parts.header, data, parts.status], parts.status).assert_status(OK);
        let answered = guest.rings[0].used_index(&guest.memory);
        let status = Descriptor::writable(OTHER + 64, 1);
        assert_eq!(guest.memory.read(status.address, 1), [OK]);
        assert_eq!(guest.send(&[parts.header, data, status], status), Answer::Stopped);
        assert_eq!(guest.rings[0].used_index(&guest.memory), answered);
        guest.assert_second_queue_works();
        // All memory is shared when the rings start again.
        let own = guest.memory.regions.pop();
        guest.assert_first_queue_recovers();
        guest.memory.regions.extend(own);
    }
    wait_for_log(&mut fixture, "the guest's memory at 0x200000040 is not shared");
    fixture.served.wait_for("the reason", |served| served.stderr().contains("share=on"));
    drop(guest);
    fixture.assert_unharmed();
}

#[test]
fn data_in_unshared_memory_fails_with_log_line() {
    let (mut fixture, mut guest) = fixture();
    let before = fixture.served.stderr().lines().count();
    for _ in 0..1000 {
        let parts = guest.parts(&Request::bare(OUT, PLAYGROUND / 512));
        let chain = [parts.header, Descriptor::readable(OTHER + 4096, 4096), parts.status];
        guest.send(&chain, parts.status).assert_status(IOERR);
    }
    wait_for_log(&mut fixture, "the guest's memory at 0x200001000 is not shared");
    let lines = fixture.served.stderr().lines().count() - before;
    assert!(lines <= 10, "{lines} lines for a thousand requests");
    drop(guest);
    fixture.assert_unharmed();
}

#[test]
fn ring_in_unshared_memory_is_refused() {
    let (mut fixture, mut guest) = fixture();
    guest.stop_queue(0);
    guest.rings[0].available = OTHER;
    assert!(guest.frontend.set_vring_addr(0, &guest.ring_addresses(0)).is_err());
    let address = guest.memory.user_address(OTHER);
    wait_for_log(&mut fixture, &format!("the ring at {address:#x} is in guest memory that is not shared"));
    drop(guest);
    fixture.assert_unharmed();
}

/// QEMU with share=off: it shares the file, and the guest writes to a private copy.
#[test]
fn ring_in_private_mapping_is_logged() {
    let (mut fixture, mut guest) = fixture();
    let file = Region::new(BASE, Options::CLOUD_HYPERVISOR.memory);
    let mut info = guest.memory.regions[0].info();
    info.mmap_handle = file.info().mmap_handle;
    guest.frontend.set_mem_table(&[info]).expect("SET_MEM_TABLE");
    // QEMU kicks each queue when it starts, whether there is a request or not.
    guest.rings[0].kick_always();
    let parts = guest.parts(&Request::read(PLAYGROUND, 0));
    guest.rings[0].add(&guest.memory, &[parts.header, parts.room, parts.status]);
    guest.rings[0].kick_always();
    wait_for_log(&mut fixture, "queue 0: the driver sends notifications, but its ring stays empty");
    drop(guest);
    fixture.assert_unharmed();
}

/// QEMU without memory that can be shared sends no table at all.
#[test]
fn ring_without_memory_table_is_logged() {
    let mut fixture = Fixture::new();
    let mut guest = Guest::negotiate(fixture.served.socket(), Options::CLOUD_HYPERVISOR);
    guest.frontend.set_features(guest.features).expect("SET_FEATURES");
    guest.rings.push(support::ring::Ring::new(&mut guest.memory, 128, true));
    guest.start_queue(0, 0);
    guest.enable(0, true);
    wait_for_log(&mut fixture, "queue 0 is set up, but the guest's memory is not shared");
    drop(guest);
    fixture.assert_unharmed();
}
