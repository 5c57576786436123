//! Live migration copies the guest's memory while the guest runs. Each page that the device writes must be in the log, or the
//! guest finds old data when it goes on elsewhere.

use std::collections::BTreeSet;

use support::configuration::Configuration;
use support::dirty_log::{DirtyLog, PAGE};
use support::guest::{Guest, LOG_ALL, Options, bit};
use support::memory::{BASE, Region};
use support::pattern::pattern;
use support::request::{DISCARD, GET_ID, IN, IOERR, Layout, OK, Pending, Request, UNSUPP, WRITE_ZEROES, segments};
use support::ring::{Descriptor, Outcome};
use support::served::Served;
use support::volume::Volume;
use vhost::VhostBackend;
use vhost::vhost_user::VhostUserFrontend;
use virtio_bindings::virtio_ring::VIRTIO_RING_F_EVENT_IDX;

support::under_every_pair!(written_pages_are_marked, failed_read_is_marked, copy_under_load_is_complete);

const SIZE: u64 = 4 << 20;
const OPTIONS: Options = Options { memory: 4 << 20, ..Options::CLOUD_HYPERVISOR };

/// Compares all guest memory before and after each kind of request.
fn written_pages_are_marked(configuration: Configuration) {
    let volume = Volume::create(configuration, SIZE);
    let served = Served::start(&volume);
    for options in [OPTIONS, OPTIONS.without(bit(VIRTIO_RING_F_EVENT_IDX))] {
        let mut guest = served.guest_as(options);
        guest.write(0, &pattern(1, 1 << 20));
        // Buffers share no page with the rings.
        guest.memory.allocate(0, PAGE);
        guest.keep_allocations();
        let log = DirtyLog::over(&guest);
        guest.start_log(&log);
        guest.enable(0, false);

        let data = pattern(2, 8192);
        let one = segments(&[(4096, 8, 0)]);
        let (read, end) = (Request::read(0, 40960), SIZE / 512);
        let unaligned = Layout { readable: vec![16], writable: vec![1001, 20000, 19960], indirect: true, skew: 3 };
        for (what, request, layout, status) in [
            ("read", read, Layout::usual(&read), OK),
            ("unaligned read", read, unaligned, OK),
            ("read beyond the end", Request { sector: end, ..read }, Layout::usual(&read), IOERR),
            ("write", Request::write(0, &data), Layout::usual(&Request::write(0, &data)), OK),
            ("flush", Request::flush(), Layout::usual(&Request::flush()), OK),
            (
                "id",
                Request { in_length: 5000, ..Request::bare(GET_ID, 0) },
                // The status is on another page than the id.
                Layout { writable: vec![7, 4994], ..Layout::usual(&Request::flush()) },
                OK,
            ),
            ("discard", Request::ranges(DISCARD, &one), Layout::usual(&Request::ranges(DISCARD, &one)), OK),
            ("zeroes", Request::ranges(WRITE_ZEROES, &one), Layout::usual(&Request::ranges(WRITE_ZEROES, &one)), OK),
            ("unknown request", Request::bare(99, 0), Layout::usual(&Request::bare(99, 0)), UNSUPP),
        ] {
            let pending = guest.submit(0, &request, &layout);
            let before = memory(&guest);
            log.take();
            guest.enable(0, true);
            guest.kick(0);
            assert_eq!(guest.finish(&pending).status, status, "{what}");
            // The driver knows that the request is done: from now on it may rely on its buffers.
            let mut marked = log.take();
            let buffers: BTreeSet<u64> = pending.written.iter().flat_map(|&(start, len)| pages(start, len)).collect();
            let changed = changed_pages(&guest, &before);
            let missing: Vec<_> = changed.intersection(&buffers).filter(|page| !marked.contains(*page)).collect();
            assert!(missing.is_empty(), "{what}: pages {missing:x?} changed and are not marked");
            // The used ring may change until the queue has stopped.
            guest.enable(0, false);
            marked.extend(log.take());
            let changed = changed_pages(&guest, &before);
            assert!(!changed.is_empty(), "{what}: a status at least");
            let missing: Vec<_> = changed.difference(&marked).collect();
            assert!(missing.is_empty(), "{what}: pages {missing:x?} changed and are not marked in the end");
            let needless = marked.difference(&changed).count();
            assert!(needless <= 1, "{what}: {needless} pages are marked and have not changed");
        }
        assert!(!log.is_marked_below_base());
    }
    served.terminate().assert_clean();
}

/// The second half of the buffer has vanished. What was read into the first half is not valid, and in the log all the same.
fn failed_read_is_marked(configuration: Configuration) {
    const OTHER: u64 = BASE + (64 << 20);
    let volume = Volume::create(configuration, SIZE);
    let served = Served::start(&volume);
    let mut guest = served.guest_as(OPTIONS);
    guest.write(0, &pattern(1, 1 << 20));
    let region = Region::new(OTHER, 1 << 20);
    guest.frontend.add_mem_region(&region.info()).expect("ADD_MEM_REG");
    guest.memory.regions.push(region);
    let log = DirtyLog::new(OTHER + (1 << 20));
    guest.start_log(&log);
    guest.memory.regions[1].truncate(1 << 19);

    let request = Request::bare(IN, 0);
    let header = guest.memory.allocate(16, 16);
    guest.memory.write(header, &request.header());
    let status = guest.memory.allocate(1, 1);
    let chain =
        [Descriptor::readable(header, 16), Descriptor::writable(OTHER, 1 << 20), Descriptor::writable(status, 1)];
    guest.rings[0].add(&guest.memory, &chain).expect("room on the ring");
    guest.rings[0].kick_always();
    let outcome = guest.rings[0].outcome(&guest.memory);
    guest.stop_queue(0);
    let marked = log.take();
    if let Outcome::Used(_) = outcome {
        assert_eq!(guest.memory.read(status, 1), [IOERR]);
        assert!(marked.contains(&(status & !(PAGE - 1))));
    }
    for page in pages(OTHER, 1 << 19) {
        let is_written = guest.memory.read(page, PAGE as usize).iter().any(|&byte| byte != 0);
        assert!(!is_written || marked.contains(&page), "page {page:x} changed and is not marked");
    }
}

/// Does what a migration does: turns the log on while requests are in flight, copies marked pages while the device writes
/// others, stops the rings, and copies the rest.
fn copy_under_load_is_complete(configuration: Configuration) {
    let volume = Volume::create(configuration, SIZE);
    let served = Served::start_with(&volume, &["--queues", "2"]);
    let mut guest = served.guest_as(OPTIONS.queues(2));
    let content = pattern(3, 1 << 20);
    guest.write(0, &content);
    for round in 0..5 {
        let log = DirtyLog::over(&guest);
        let mut pending = Vec::new();
        submit_reads(&mut guest, round, &mut pending);
        guest.start_log(&log);
        let mut copy = memory(&guest);
        submit_reads(&mut guest, round + 1, &mut pending);
        let mut taken = Vec::new();
        for of in pending {
            copy_pages(&guest, &log.take(), &mut copy);
            let reply = guest.finish(&of);
            assert_eq!(reply.status, OK);
            taken.push((of, reply));
        }
        let bases = [0, 1].map(|index| guest.stop_queue(index));
        copy_pages(&guest, &log.take(), &mut copy);
        let at = |address: u64, length: usize| &copy[(address - BASE) as usize..][..length];
        for (of, reply) in &taken {
            let (copied, written) = (of.written.iter().flat_map(|&(start, len)| at(start, len)), reply.data.iter());
            assert!(copied.eq(written.chain([&OK])), "round {round}: the copy has an old buffer");
        }
        for ring in &guest.rings {
            let length = 6 + 8 * usize::from(ring.size);
            assert!(at(ring.used, length) == guest.memory.read(ring.used, length), "the copy has an old used ring");
        }
        // The migration has failed: the machine runs on here, and nobody looks at the log.
        for (index, base) in bases.into_iter().enumerate() {
            guest.start_queue(index, base);
        }
        let mut pending = Vec::new();
        submit_reads(&mut guest, round, &mut pending);
        guest.stop_log();
        log.take();
        submit_reads(&mut guest, round + 1, &mut pending);
        for of in &pending {
            assert_eq!(guest.finish(of).status, OK);
        }
        assert!(log.take().is_empty(), "pages are marked after the log was turned off");
        assert!(guest.read(0, content.len()) == content);
    }
    drop(guest);
    served.terminate().assert_clean();
}

/// QEMU connects again during a migration, and sends the log after it has started the rings.
#[test]
fn late_log_has_every_page() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = Served::start(&volume);
    let mut guest = served.guest_as(OPTIONS);
    guest.frontend.set_features(guest.features | LOG_ALL).expect("SET_FEATURES");
    let addresses = guest.logged_addresses(0, Some(guest.rings[0].used));
    guest.frontend.set_vring_addr(0, &addresses).expect("SET_VRING_ADDR");
    guest.read(0, 4096);
    let log = DirtyLog::over(&guest);
    guest.share_log(&log);
    assert!(log.take().into_iter().eq(pages(BASE, OPTIONS.memory)));
    // Another log, as after the guest got more memory, starts empty. The first is no longer used.
    let next = DirtyLog::over(&guest);
    guest.share_log(&next);
    log.take();
    assert!(next.take().len() <= 2);
    guest.read(0, 4096);
    assert!(!next.take().is_empty());
    assert!(log.take().is_empty());
}

/// Cloud Hypervisor accepts LOG_ALL at the start, sends a new log for each round of copying, and ends with the rings'
/// addresses.
#[test]
fn cloud_hypervisor_takes_a_log_a_round() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = Served::start(&volume);
    let mut guest = served.guest_as(OPTIONS);
    guest.features |= LOG_ALL;
    guest.frontend.set_features(guest.features).expect("SET_FEATURES");
    for _ in 0..2 {
        guest.read(0, 65536);
        let mut last = DirtyLog::over(&guest);
        guest.start_log(&last);
        assert!(last.take().len() <= 2, "it copies all memory first, and needs no marks for that");
        for _ in 0..3 {
            guest.read(0, 65536);
            let next = DirtyLog::over(&guest);
            guest.share_log(&next);
            assert!(last.take().len() >= 16);
            last = next;
        }
        guest.stop_log();
        last.take();
        guest.read(0, 65536);
        assert!(last.take().is_empty(), "pages are marked after the migration");
    }
}

#[test]
fn used_ring_is_logged_where_the_front_end_says() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = Served::start(&volume);
    let mut guest = served.guest_as(OPTIONS);
    guest.memory.allocate(0, PAGE);
    guest.keep_allocations();
    // No memory is there.
    let elsewhere = BASE + OPTIONS.memory as u64 + 5 * PAGE;
    let log = DirtyLog::new(elsewhere + PAGE);
    guest.start_log(&log);
    let addresses = guest.logged_addresses(0, Some(elsewhere));
    guest.frontend.set_vring_addr(0, &addresses).expect("SET_VRING_ADDR");
    log.take();
    guest.flush();
    guest.stop_queue(0);
    let marked = log.take();
    assert!(marked.contains(&elsewhere));
    assert!(!marked.contains(&(guest.rings[0].used & !(PAGE - 1))));
}

/// Reads on both queues, into buffers that hold something else.
fn submit_reads(guest: &mut Guest, seed: u64, pending: &mut Vec<Pending>) {
    for index in 0..40 {
        let request = Request::read((seed * 40 + index) % 100 * 8192, 8192);
        pending.push(guest.submit(index as usize % 2, &request, &Layout::usual(&request)));
    }
    guest.kick(0);
    guest.kick(1);
}

fn copy_pages(guest: &Guest, marked: &BTreeSet<u64>, copy: &mut [u8]) {
    for &page in marked {
        let start = (page - BASE) as usize;
        copy[start..start + PAGE as usize].copy_from_slice(&guest.memory.read(page, PAGE as usize));
    }
}

fn memory(guest: &Guest) -> Vec<u8> {
    guest.memory.read(BASE, guest.memory.regions[0].size)
}

/// The pages that the device has changed: the available ring is the driver's.
fn changed_pages(guest: &Guest, before: &[u8]) -> BTreeSet<u64> {
    let mut now = memory(guest);
    let ring = &guest.rings[0];
    let start = (ring.available - BASE) as usize;
    let available = start..start + 6 + 2 * usize::from(ring.size);
    now[available.clone()].copy_from_slice(&before[available]);
    let changed = |page: &u64| {
        let start = (page - BASE) as usize;
        now[start..start + PAGE as usize] != before[start..start + PAGE as usize]
    };
    pages(BASE, now.len()).filter(changed).collect()
}

/// The pages that hold `length` bytes from `start` on.
fn pages(start: u64, length: usize) -> impl Iterator<Item = u64> {
    (start / PAGE..=(start + length as u64 - 1) / PAGE).map(|page| page * PAGE)
}
