//! A guest's cache mode after a move. The volume is on a loop device, which counts its flushes.

use support::configuration::Configuration;
use support::host_pairs::DISK_MIB;
use support::loopback::{LoopDevice, Mount};
use support::migration::{Guest, UNFLUSHED_WRITES};
use support::served::Served;
use support::volume::Volume;
use tempfile::TempDir;

#[test]
fn guest_keeps_write_back_and_write_through_when_it_moves() {
    let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let device = LoopDevice::attach(folder.path(), (2 * DISK_MIB) << 20, 512);
    let mount = Mount::ext4(device, folder.path());
    let volume = Volume::create_in(&mount.path, Configuration::USUAL, DISK_MIB << 20);
    let hosts = [Served::start(&volume), Served::start(&volume)];
    let count_flushes = |guest: &mut Guest| {
        let before = mount.device.flushes();
        guest.write_without_flush();
        mount.device.flushes() - before
    };

    let (mut guest, _) = Guest::boot(hosts[0].socket()).move_to(hosts[1].socket());
    let flushes = count_flushes(&mut guest);
    assert!(flushes < UNFLUSHED_WRITES, "{flushes} flushes with write back");

    guest.choose_write_through();
    for host in &hosts {
        (guest, _) = guest.move_to(host.socket());
        let flushes = count_flushes(&mut guest);
        assert!(flushes >= UNFLUSHED_WRITES, "{flushes} flushes with write through");
    }
    guest.end();
    for host in hosts {
        let exit = host.terminate();
        exit.assert_clean();
        // The firmware's driver lacks discard.
        assert!(!exit.stderr.contains("there first") && !exit.stderr.contains("discard"), "{}", exit.stderr);
    }
}
