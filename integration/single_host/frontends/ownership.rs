//! One volume and two `sealblk serve` processes, as when a virtual machine moves, or by mistake: only one guest at a time
//! uses the volume, and none goes on after another has changed the disk under it.

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Command;

use support::configuration::Configuration;
use support::guest::{Guest, Options};
use support::loopback::{LoopDevice, SmallMemory, run};
use support::message::Wire;
use support::paths::sealblk_program;
use support::pattern::pattern;
use support::request::{FLUSH, IOERR, Request};
use support::served::Served;
use support::volume::Volume;
use tempfile::TempDir;
use vhost::VhostBackend;
use vhost::vhost_user::VhostUserFrontend;

const SIZE: u64 = 4 << 20;
const BYTES: usize = 64 << 10;
const CHANGED: &str = "another virtual machine has changed the disk since this one used it last";

support::under_every_engine!(second_process_gets_volume_when_rings_of_first_stop);

/// Two processes that serve one volume.
fn two(volume: &Volume) -> [Served; 2] {
    [Served::start(volume), Served::start(volume)]
}

/// Starts the first ring, and expects an error that the back end explains with `reason`.
fn assert_refused(guest: &mut Guest, served: &mut Served, reason: &str) {
    let before = served.stderr().matches(reason).count();
    assert!(guest.frontend.set_vring_enable(0, true).is_err(), "the ring starts");
    served.wait_for("the reason", |served| served.stderr().matches(reason).count() > before);
}

/// Another guest writes `data` to the beginning of the disk through its own process.
fn overwrite(served: &Served, data: &[u8]) {
    served.guest().write(0, data);
}

#[test]
fn second_process_is_refused_while_guest_of_first_runs() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let [first, mut second] = two(&volume);
    let mut running = first.guest();
    running.write(0, &pattern(1, BYTES));
    let reason = format!("the volume is in use by process {}: stop the virtual machine there first", first.pid());

    // With REPLY_ACK the front end gets an error, and may try again.
    let mut acknowledged = Guest::negotiate(second.socket(), Options::CLOUD_HYPERVISOR);
    acknowledged.set_up();
    assert_refused(&mut acknowledged, &mut second, &reason);
    assert!(acknowledged.frontend.get_features().is_ok(), "the connection goes on");
    drop(acknowledged);

    // Without it the connection ends. Otherwise the front end would wait for answers on a ring that does not run.
    let mut unacknowledged = Guest::negotiate(second.socket(), Options::FIRECRACKER);
    unacknowledged.set_up();
    let _ = unacknowledged.frontend.set_vring_enable(0, true);
    assert!(unacknowledged.frontend.get_features().is_err(), "the connection has to end");
    second.wait_for("the reason, once more", |second| second.stderr().matches(&reason).count() == 2);
    drop(unacknowledged);

    assert!(running.read(0, BYTES) == pattern(1, BYTES));
    drop(running);
    assert!(second.guest().read(0, BYTES) == pattern(1, BYTES));
    first.terminate().assert_clean();
    second.terminate().assert_clean();
}

fn second_process_gets_volume_when_rings_of_first_stop(configuration: Configuration) {
    let volume = Volume::create(configuration, SIZE);
    let [first, second] = two(&volume);
    for round in 0..2 {
        let mut guest = first.guest_as(Options::CLOUD_HYPERVISOR.queues(2));
        guest.write(0, &pattern(round, BYTES));
        if round == 0 {
            guest.pause();
        } else {
            (0..2).for_each(|queue| assert!(guest.stop_queue(queue) <= 1));
        }
        let mut next = second.guest();
        assert!(next.read(0, BYTES) == pattern(round, BYTES), "round {round}");
        next.write(BYTES as u64, &pattern(round + 10, BYTES));
    }
    // A front end that disconnects has stopped its rings as well.
    let mut guest = first.guest();
    assert!(guest.read(BYTES as u64, BYTES) == pattern(11, BYTES));
    guest.write(0, &pattern(20, BYTES));
    drop(guest);
    assert!(second.guest().read(0, BYTES) == pattern(20, BYTES));
    first.terminate().assert_clean();
    second.terminate().assert_clean();
    volume.assert_holds(0, &pattern(20, BYTES));
}

#[test]
fn paused_guest_goes_on_unless_disk_has_changed() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let [mut first, second] = two(&volume);
    // It has used only its second queue.
    let mut guest = first.guest_as(Options::CLOUD_HYPERVISOR.queues(2));
    guest.done(1, &Request::write(0, &pattern(1, BYTES)));
    for _ in 0..3 {
        guest.pause();
        guest.resume();
        assert!(guest.done(1, &Request::read(0, BYTES)) == pattern(1, BYTES));
        // A guest that only reads does no harm.
        guest.pause();
        assert!(second.guest().read(0, BYTES) == pattern(1, BYTES));
        guest.resume();
    }

    guest.pause();
    overwrite(&second, &pattern(2, BYTES));
    assert_refused(&mut guest, &mut first, CHANGED);
    // A front end that connects again, as QEMU does, is no other guest.
    Wire::beside(&guest.frontend).close();
    guest.set_up_again(first.socket());
    assert!(guest.frontend.set_vring_enable(0, true).is_err(), "the ring starts");
    // A driver that starts anew reads the disk anew.
    guest.stop_queue(0);
    guest.stop_queue(1);
    guest.activate();
    assert!(guest.read(0, BYTES) == pattern(2, BYTES));
    drop(guest);
    first.terminate().assert_clean();
    second.terminate().assert_clean();
}

/// Each process has served the machine before, and the disk has changed since: by the machine itself.
#[test]
fn guest_moves_back_and_forth() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = two(&volume);
    let mut guest = served[0].guest();
    for round in 0..10 {
        guest.write(round * 4096, &pattern(round, 4096));
        guest.stop_queue(0);
        guest.migrate(served[(round as usize + 1) % 2].socket());
        for earlier in 0..=round {
            assert!(guest.read(earlier * 4096, 4096) == pattern(earlier, 4096), "round {round}");
        }
    }
    drop(guest);
    served.map(Served::terminate).iter().for_each(|exit| exit.assert_clean());
}

#[test]
fn guest_paused_during_import_cannot_go_on() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let mut served = Served::start(&volume);
    let mut guest = served.guest();
    guest.write(0, &pattern(1, BYTES));
    let image = volume.folder().join("image");
    fs::write(&image, pattern(2, BYTES)).expect("an image");
    let import = || {
        let mut import = Command::new(sealblk_program());
        import.args(["volume", "import"]).arg(volume.directory()).arg(&image).args(volume.key_arguments());
        import.output().expect("running sealblk volume import")
    };
    let refused = import();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("is in use by another sealblk process"), "{refused:?}");
    guest.pause();
    let imported = import();
    assert!(imported.status.success(), "{imported:?}");
    assert_refused(&mut guest, &mut served, CHANGED);
    drop(guest);
    assert!(served.guest().read(0, BYTES) == pattern(2, BYTES));
    served.terminate().assert_clean();
}

#[test]
fn folder_replaced_at_rest_is_refused() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let mut served = Served::start(&volume);
    overwrite(&served, &pattern(1, BYTES));
    served.wait_for("the volume to be at rest", |served| served.stderr().contains("has disconnected"));
    let restored = volume.folder().join("restored");
    run(Command::new("cp").args(["--archive", "--sparse=always"]).arg(volume.directory()).arg(&restored));
    fs::remove_dir_all(volume.directory()).expect("removing the volume");
    fs::rename(&restored, volume.directory()).expect("putting the copy in its place");
    let mut guest = Guest::negotiate(served.socket(), Options::CLOUD_HYPERVISOR);
    guest.set_up();
    let reason = "was replaced while sealblk had it open: start `sealblk serve` again";
    assert_refused(&mut guest, &mut served, reason);
    drop(guest);
    served.terminate().assert_clean();
    assert!(Served::start(&volume).guest().read(0, BYTES) == pattern(1, BYTES));
}

#[test]
fn read_only_volume_is_shared() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let mut writer = Served::start(&volume);
    overwrite(&writer, &pattern(1, BYTES));
    let readers = [(); 2].map(|()| Served::start_with(&volume, &["--read-only"]));
    let mut guests = readers.each_ref().map(Served::guest);
    for guest in &mut guests {
        assert!(guest.read(0, BYTES) == pattern(1, BYTES));
        assert_eq!(guest.call(0, &Request::write(0, &[0; 512])).status, IOERR);
    }
    let mut guest = Guest::negotiate(writer.socket(), Options::CLOUD_HYPERVISOR);
    guest.set_up();
    assert_refused(&mut guest, &mut writer, "the volume is in use by another process");
    drop(guests);
    guest.resume();
    guest.write(0, &pattern(2, BYTES));
}

#[test]
fn killed_process_frees_volume() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let [mut first, second] = two(&volume);
    let mut guest = first.guest();
    guest.write(0, &pattern(1, BYTES));
    first.kill();
    // The same guest, with its requests in flight.
    guest.reconnect(second.socket());
    assert!(guest.read(0, BYTES) == pattern(1, BYTES));
    drop(guest);
    second.terminate().assert_clean();
}

/// A block device does not keep the time of its last write.
#[test]
fn block_device_changes_hands() {
    let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let device = LoopDevice::attach(folder.path(), SIZE, 512);
    let volume = Volume::create_on(&device.path, Configuration::USUAL, SIZE);
    let [mut first, mut second] = two(&volume);
    let mut guest = first.guest();
    guest.write(0, &pattern(1, BYTES));
    let mut other = Guest::negotiate(second.socket(), Options::CLOUD_HYPERVISOR);
    other.set_up();
    assert_refused(&mut other, &mut second, &format!("the volume is in use by process {}", first.pid()));
    guest.pause();
    guest.resume();
    assert!(guest.read(0, BYTES) == pattern(1, BYTES));
    guest.pause();
    other.resume();
    assert!(other.read(0, BYTES) == pattern(1, BYTES));
    other.write(0, &pattern(2, BYTES));
    drop(other);
    assert_refused(&mut guest, &mut first, CHANGED);
    drop(guest);
    assert!(first.guest().read(0, BYTES) == pattern(2, BYTES));
    first.terminate().assert_clean();
    second.terminate().assert_clean();
}

/// The kernel reports lost writes once, and a later flush would succeed.
#[test]
fn failed_flush_stays_failed_after_pause() {
    let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let memory = SmallMemory::mount(folder.path().to_owned(), 1 << 20);
    // Sectors smaller than the device's go through the page cache, which takes what the device cannot.
    let device = LoopDevice::attach(&memory.path, SIZE, 4096);
    let volume = Volume::create_on(&device.path, Configuration::USUAL, SIZE);
    let served = Served::start(&volume);
    let mut guest = served.guest();
    memory.fill();
    guest.write(0, &pattern(1, BYTES));
    for round in 0..3 {
        assert_eq!(guest.call(0, &Request::bare(FLUSH, 0)).status, IOERR, "round {round}");
        guest.pause();
        guest.resume();
    }
    drop(guest);
    let exit = served.terminate();
    assert_eq!(exit.status.code(), Some(1), "{exit:?}");
    assert!(!exit.stderr.contains("all writes are on disk"), "{}", exit.stderr);
}

#[test]
fn flush_that_has_failed_in_a_pause_is_not_forgotten_in_a_kill() {
    let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let memory = SmallMemory::mount(folder.path().to_owned(), 1 << 20);
    let device = LoopDevice::attach(&memory.path, SIZE, 4096);
    let volume = Volume::create_on(&device.path, Configuration::USUAL, SIZE);
    let mut served = Served::start(&volume);
    let mut guest = served.guest_as(Options::CLOUD_HYPERVISOR);
    guest.flush();
    memory.fill();
    guest.write(0, &pattern(1, BYTES));
    guest.pause();
    guest.resume();
    served.kill();
    let mut served = Served::start(&volume);
    assert!(catch_unwind(AssertUnwindSafe(|| guest.reconnect(served.socket()))).is_err(), "the guest goes on");
    served.wait_for("the reason", |served| served.stderr().contains("unflushed writes of this virtual machine"));
}

#[test]
fn running_guest_is_refused_another_volume_and_goes_on_with_its_own() {
    let [own, other] = [(); 2].map(|()| Volume::create(Configuration::USUAL, SIZE));
    let mut served = Served::start(&own);
    let mut guest = served.guest();
    guest.write(0, &pattern(1, BYTES));
    served.kill();

    let mut wrong = served.start_again(&other);
    let went_on = catch_unwind(AssertUnwindSafe(|| guest.reconnect(wrong.socket())));
    assert!(went_on.is_err(), "the front end has to get an error");
    wrong.wait_for("the reason", |wrong| wrong.stderr().contains("has been running on volume"));
    wrong.kill();

    let right = wrong.start_again(&own);
    guest.reconnect(right.socket());
    assert!(guest.read(0, BYTES) == pattern(1, BYTES));
}

/// Stops the rings of a guest, as QEMU does before it saves or migrates the guest's memory.
fn save(guest: &mut Guest) {
    (0..guest.rings.len()).for_each(|queue| _ = guest.stop_queue(queue));
}

fn assert_cannot_arrive(guest: &mut Guest, served: &mut Served, reason: &str) {
    assert!(catch_unwind(AssertUnwindSafe(|| guest.migrate(served.socket()))).is_err(), "the guest goes on");
    served.wait_for("the reason", |served| served.stderr().contains(reason));
}

#[test]
fn migrated_guest_is_refused_another_volume_and_goes_on_with_a_copy_of_its_own() {
    let [own, other] = [(); 2].map(|()| Volume::create(Configuration::USUAL, SIZE));
    let source = Served::start(&own);
    let mut wrong = Served::start(&other);
    overwrite(&wrong, &pattern(2, BYTES));
    let mut guest = source.guest_as(Options::CLOUD_HYPERVISOR.queues(2));
    guest.write(0, &pattern(1, BYTES));
    save(&mut guest);
    source.terminate().assert_clean();
    assert_cannot_arrive(&mut guest, &mut wrong, "has been running on volume");

    // The copy has other inodes and times.
    let moved = own.folder().join("moved");
    fs::rename(own.directory(), &moved).unwrap();
    run(Command::new("cp").arg("--recursive").arg(&moved).arg(own.directory()));
    let target = Served::start(&own);
    guest.migrate(target.socket());
    assert!(guest.read(0, BYTES) == pattern(1, BYTES));
}

#[test]
fn saved_guest_cannot_go_on_after_an_import_a_revert_a_rollback_or_another_guest() {
    for change in ["import", "revert", "rollback", "guest"] {
        let volume = Volume::create(Configuration::USUAL, SIZE);
        let command = |words| run_on(&volume, words);
        command("snapshot volume@empty");
        let served = Served::start(&volume);
        let mut guest = served.guest_as(Options::CLOUD_HYPERVISOR);
        guest.write(0, &pattern(0, BYTES));
        let older = volume.folder().join("older");
        run(Command::new("cp").arg("--archive").arg(volume.directory()).arg(&older));
        guest.write(0, &pattern(1, BYTES));
        save(&mut guest);
        served.terminate().assert_clean();
        fs::write(volume.folder().join("image"), pattern(2, BYTES)).unwrap();
        match change {
            "import" => command("import volume image"),
            "revert" => command("revert volume@empty"),
            "rollback" => {
                fs::remove_dir_all(volume.directory()).unwrap();
                fs::rename(&older, volume.directory()).unwrap();
            }
            _ => overwrite(&Served::start(&volume), &pattern(2, BYTES)),
        }
        assert_cannot_arrive(
            &mut guest,
            &mut Served::start(&volume),
            "has changed since this virtual machine was saved",
        );

        let trusting = Served::start_with(&volume, &["--trust-saved-vm"]);
        guest.migrate(trusting.socket());
        guest.write(0, &pattern(3, BYTES));
    }
}

#[test]
fn guest_without_a_mark_that_has_met_another_guest_stays_refused_after_a_save() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let mut source = Served::start(&volume);
    let mut guest = source.guest();
    guest.write(0, &pattern(1, BYTES));
    source.kill();

    let [busy, mut target] = two(&volume);
    let mut other = busy.guest();
    other.write(0, &pattern(2, BYTES));
    assert_cannot_arrive(&mut guest, &mut target, "process");
    busy.terminate().assert_clean();
    assert_cannot_arrive(&mut guest, &mut Served::start(&volume), "has changed since this virtual machine was saved");
}

#[test]
fn saved_guest_goes_on_after_a_killed_reader_and_a_later_reboot() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let served = Served::start(&volume);
    let mut guest = served.guest_as(Options::CLOUD_HYPERVISOR);
    guest.write(0, &pattern(1, BYTES));
    served.terminate().assert_clean();

    let served = Served::start(&volume);
    let mut reader = served.guest();
    reader.read(0, BYTES);
    served.signal(libc::SIGKILL);
    drop(served);
    Served::start(&volume).terminate().assert_clean();
    // As a reboot does, a copy drops what the kernel knows of the files.
    let before = volume.folder().join("before");
    fs::rename(volume.directory(), &before).unwrap();
    run(Command::new("cp").arg("--archive").arg(&before).arg(volume.directory()));

    let served = Served::start(&volume);
    guest.migrate(served.socket());
    assert!(guest.read(0, BYTES) == pattern(1, BYTES));
}

#[test]
fn saved_guest_goes_on_after_a_reader_a_merge_and_a_revert_to_its_own_snapshot() {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    run_on(&volume, "snapshot volume@empty");
    let served = Served::start(&volume);
    let mut guest = served.guest_as(Options::CLOUD_HYPERVISOR);
    guest.write(0, &pattern(1, BYTES));
    save(&mut guest);
    served.terminate().assert_clean();

    let served = Served::start(&volume);
    served.guest().read(0, BYTES);
    served.terminate().assert_clean();
    run_on(&volume, "delete-snapshot volume@empty");
    run_on(&volume, "snapshot volume@saved");
    overwrite(&Served::start(&volume), &pattern(2, BYTES));
    run_on(&volume, "snapshot volume@other");
    run_on(&volume, "revert volume@saved --discard");
    run_on(&volume, "revert volume@other --discard");
    assert_cannot_arrive(&mut guest, &mut Served::start(&volume), "has changed since this virtual machine was saved");

    run_on(&volume, "revert volume@saved");
    let served = Served::start(&volume);
    guest.migrate(served.socket());
    assert!(guest.read(0, BYTES) == pattern(1, BYTES));
}

/// Runs `sealblk volume` with these words and the key, beside the volume.
fn run_on(volume: &Volume, words: &str) {
    let mut command = Command::new(sealblk_program());
    run(command.current_dir(volume.folder()).arg("volume").args(words.split(' ')).args(volume.key_arguments()));
}
