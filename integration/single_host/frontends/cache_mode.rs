//! The guest's cache mode when its front end, its back end or both are replaced. No front end sends the mode twice.

use std::io::Read;
use std::os::unix::net::UnixStream;
use std::sync::atomic::Ordering;

use support::PATIENCE;
use support::configuration::Configuration;
use support::dirty_log::DirtyLog;
use support::guest::{Guest, Options, WRITEBACK, bit};
use support::message::Wire;
use support::pattern::pattern;
use support::request::{Layout, OK, Request};
use vhost::vhost_user::VhostUserFrontend;
use vhost::vhost_user::message::{VhostUserConfigFlags, VhostUserProtocolFeatures};
use virtio_bindings::virtio_blk::VIRTIO_BLK_F_CONFIG_WCE;
use virtio_bindings::virtio_ring::VIRTIO_RING_F_EVENT_IDX;

use super::durability::{Disk, assert_cached};

/// Some drivers, such as those of the BSDs, flush in both modes.
#[test]
fn write_through_survives_migration_also_if_the_guest_flushes() {
    let disk = Disk::new(Configuration::USUAL);
    for monitor in [Monitor::Qemu, Monitor::CloudHypervisor] {
        for options in [OPTIONS, OPTIONS.without(bit(VIRTIO_RING_F_EVENT_IDX))] {
            let mut guest = boot(&disk, options);
            set_writeback(&mut guest, 0);
            for _ in 0..2 {
                migrate(&disk, &mut guest, monitor);
                guest.flush();
                disk.assert_written_through(&mut guest);
                assert_eq!(guest.read_config(0)[WRITEBACK as usize], 0);
            }
            set_writeback(&mut guest, 1);
            assert_cached(&disk, &mut guest);
            migrate(&disk, &mut guest, monitor);
            guest.flush();
            assert_cached(&disk, &mut guest);
        }
    }
}

/// A guest from 0.6.0 has no mark in its rings, whichever mode it believes.
#[test]
fn guest_of_unknown_cache_mode_is_written_through_until_it_flushes() {
    let disk = Disk::new(Configuration::USUAL);
    for monitor in [Monitor::Qemu, Monitor::CloudHypervisor] {
        let mut guest = boot(&disk, OPTIONS.queues(2));
        assert_cached(&disk, &mut guest);
        migrate(&disk, &mut guest, monitor);
        disk.assert_written_through(&mut guest);
        assert_eq!(guest.read_config(0)[WRITEBACK as usize], 1, "QEMU would drop a later choice of write through");
        guest.flush();
        assert_cached(&disk, &mut guest);
    }
}

#[test]
fn migrated_guest_is_not_taken_for_a_new_one_by_an_idle_queue_or_an_index_of_zero() {
    let disk = Disk::new(Configuration::USUAL);
    let mut guest = disk.served.guest_as(OPTIONS.queues(2));
    guest.done(1, &Request::write(0, &pattern(1, 4096)));
    guest.stop_queue(1);
    guest.rings[1].jump_to(&guest.memory, 0);
    migrate(&disk, &mut guest, Monitor::Qemu);
    disk.assert_written_through(&mut guest);
}

/// The guest may have chosen write through after it made that flush.
#[test]
fn flush_from_before_a_migration_does_not_turn_the_cache_on() {
    let disk = Disk::new(Configuration::USUAL);
    let mut guest = boot(&disk, OPTIONS);
    guest.stop_queue(0);
    let flush = guest.submit(0, &Request::flush(), &Layout::usual(&Request::flush()));
    migrate(&disk, &mut guest, Monitor::Qemu);
    assert_eq!(guest.finish(&flush).status, OK);
    disk.assert_written_through(&mut guest);
}

#[test]
fn driver_that_cannot_set_the_cache_mode_keeps_its_cache_after_migration() {
    let disk = Disk::new(Configuration::USUAL);
    let mut guest = boot(&disk, OPTIONS.without(bit(VIRTIO_BLK_F_CONFIG_WCE)));
    migrate(&disk, &mut guest, Monitor::Qemu);
    assert_cached(&disk, &mut guest);
}

/// Cloud Hypervisor shows the guest a setting that it could not send.
#[test]
fn write_through_may_be_chosen_while_no_server_runs() {
    let mut disk = Disk::new(Configuration::USUAL);
    let mut guest = boot(&disk, OPTIONS);
    disk.serve_anew(&mut guest);
    disk.assert_written_through(&mut guest);
}

/// A reset of the device frees the rings and the in-flight memory. The front end keeps the setting.
#[test]
fn write_through_survives_a_crash_while_the_guest_reboots() {
    let mut disk = Disk::new(Configuration::USUAL);
    let mut guest = boot(&disk, OPTIONS);
    set_writeback(&mut guest, 0);
    guest.stop_queue(0);
    guest.lay_out_rings();
    disk.serve_anew(&mut guest);
    disk.assert_written_through(&mut guest);
}

#[test]
fn replacement_keeps_each_cache_mode() {
    let mut disk = Disk::new(Configuration::USUAL);
    let mut guest = boot(&disk, OPTIONS);
    disk = disk.replace_server();
    assert_cached(&disk, &mut guest);

    migrate(&disk, &mut guest, Monitor::Qemu);
    disk = disk.replace_server();
    disk.assert_written_through(&mut guest);
    guest.flush();
    disk = disk.replace_server();
    assert_cached(&disk, &mut guest);

    set_writeback(&mut guest, 0);
    disk = disk.replace_server();
    guest.flush();
    disk.assert_written_through(&mut guest);
}

#[test]
fn choice_of_write_through_flushes_earlier_writes() {
    let disk = Disk::new(Configuration::USUAL);
    let mut guest = boot(&disk, OPTIONS);
    let before = disk.flushes();
    set_writeback(&mut guest, 0);
    assert!(disk.flushes() > before);
}

#[test]
fn choice_of_write_through_during_migration_reaches_the_target() {
    let disk = Disk::new(Configuration::USUAL);
    let mut guest = boot(&disk, OPTIONS);
    let log = DirtyLog::over(&guest);
    guest.start_log(&log);
    log.take();
    set_writeback(&mut guest, 0);
    let flags = guest.rings[0].used;
    assert_eq!(guest.memory.word(flags).load(Ordering::Relaxed).to_ne_bytes(), *b"TW", "later releases read this");
    assert!(log.take().contains(&(flags / 4096 * 4096)));
}

/// QEMU has read write back before the guest arrived. From 8.1 on it shows the guest what it reads next.
#[test]
fn front_end_is_told_that_a_migrated_guest_writes_through() {
    let disk = Disk::new(Configuration::USUAL);
    let mut guest =
        boot(&disk, Options { protocol: OPTIONS.protocol | VhostUserProtocolFeatures::BACKEND_REQ, ..OPTIONS });
    set_writeback(&mut guest, 0);
    migrate(&disk, &mut guest, Monitor::Qemu);
    let (mut ours, theirs) = UnixStream::pair().unwrap();
    guest.frontend.set_backend_request_fd(&theirs).unwrap();
    ours.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut message = [0; 12];
    ours.read_exact(&mut message).unwrap();
    let config_change = [2u32, 1, 0].map(u32::to_ne_bytes);
    assert_eq!(message, *config_change.as_flattened());
}

/// The program that takes over a guest which was migrated or saved.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Monitor {
    /// Reads the configuration space before the guest arrives.
    Qemu,
    /// Has the configuration space from the guest's saved state.
    CloudHypervisor,
}

fn boot(disk: &Disk, options: Options) -> Guest {
    let mut guest = disk.served.guest_as(options);
    guest.write(0, &pattern(1, 128 << 10));
    guest
}

fn set_writeback(guest: &mut Guest, writeback: u8) {
    guest.set_writeback(writeback, VhostUserConfigFlags::WRITABLE);
}

/// Moves the guest to a new front end, which has nothing but the guest's memory.
fn migrate(disk: &Disk, guest: &mut Guest, monitor: Monitor) {
    Wire::beside(&guest.frontend).close();
    guest.inflight = None;
    guest.set_up_again(disk.served.socket());
    if monitor == Monitor::Qemu {
        assert_eq!(guest.read_config(0)[WRITEBACK as usize], 1);
    }
    for queue in 0..guest.rings.len() {
        guest.enable(queue, true);
    }
}

const OPTIONS: Options = Options::CLOUD_HYPERVISOR;
