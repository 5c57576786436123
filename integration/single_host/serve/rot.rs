//! Damage in a disk without copies: a read fails for the damaged block alone, and no good block is called damaged.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use admin::integrity::{Integrity, LostPlace, NoChecksums};
use support::clones::{MIB, without_fill};
use support::configuration::Configuration;
use support::guest::Guest;
use support::loopback::LoopDevice;
use support::model::{BLOCK, Model};
use support::nodes::{fail, succeed};
use support::paths::{scratch_folder, sealblk_program};
use support::pattern::pattern;
use support::request::{IOERR, OK, Request};
use support::rot::{self, flip, lose_to_hole, top_file};
use support::served::Served;
use support::serving::Serving;
use support::volume::Volume;
use support::workload::{Load, Manner};
use support::{releases, wait_until};
use tempfile::TempDir;

/// A volume whose first [`FILLED`] bytes have [`content`].
struct Disk(Volume);

impl Disk {
    fn new(configuration: Configuration) -> Disk {
        Disk::fill(Volume::create(configuration, SIZE as u64))
    }

    fn fill(volume: Volume) -> Disk {
        let served = Served::start(&volume);
        served.guest().write(0, &content());
        served.terminate().assert_clean();
        Disk(volume)
    }

    /// `sealblk` with these words, beside the folder `volume`.
    fn command(&self, words: &str) -> Command {
        let mut command = Command::new(sealblk_program());
        command.args(words.split(' ')).current_dir(self.0.folder());
        command
    }

    fn with_key(&self, words: &str) -> Command {
        let mut command = self.command(words);
        command.args(self.0.key_arguments());
        command
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.folder().join(name)
    }

    fn integrity(&self) -> Integrity {
        rot::integrity(&mut self.command("volume status volume"))
    }

    fn await_checked(&self) {
        wait_until("sums for all data", || self.integrity().unchecked_bytes == Some(0));
    }

    fn assert_undamaged(&self) {
        let said = succeed(&mut self.command("volume scrub volume")).stdout;
        assert_eq!(String::from_utf8_lossy(&said), "every block matches its checksum\n");
    }
}

fn content() -> Vec<u8> {
    pattern(1, FILLED)
}

/// Checks that the block at [`AT`] cannot be read, and that its neighbours can.
fn assert_only_one_block_fails(guest: &mut Guest, content: &[u8]) {
    let at = AT as usize;
    for (offset, length) in [(AT, 4096), (AT - 4096, 3 * 4096), (0, FILLED)] {
        assert_eq!(guest.call(0, &Request::read(offset, length)).status, IOERR, "{length} bytes at {offset}");
    }
    assert!(guest.read(0, at) == content[..at]);
    assert!(guest.read(AT + 4096, FILLED - at - 4096) == content[at + 4096..FILLED]);
}

/// Runs a command that has to do its work, and to say by its exit status that the result has lost blocks.
fn end_with_loss(command: &mut Command) {
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(3), "{command:?}: {output:?}");
}

#[test]
fn damaged_block_fails_alone_until_the_guest_rewrites_it() {
    let plain = Configuration::new("io-uring", false, 512);
    for configuration in [Configuration::USUAL, Configuration::new("threads", true, 4096), plain] {
        let disk = Disk::new(configuration);
        flip(&disk.0.data_path(), AT + 1000);
        let served = Served::start(&disk.0);
        let mut guest = served.guest();
        assert_only_one_block_fails(&mut guest, &content());
        wait_until("the lost block in the status", || disk.integrity().lost_blocks == 1);
        assert_eq!(disk.integrity().lost, [LostPlace { offset: AT, len: 4096, snapshot: None }]);
        let scrubbed = disk.command("volume scrub volume").output().unwrap();
        let said = String::from_utf8(scrubbed.stdout).unwrap();
        assert!(scrubbed.status.code() == Some(1) && said.contains(&format!("4096 bytes at {AT}")), "{said}");

        let block = pattern(2, 4096);
        if configuration.sector_size == 512 {
            // A new sum for the whole block would hide the damage in its other sectors.
            guest.write(AT, &block[..512]);
            assert_eq!(guest.call(0, &Request::read(AT + 512, 512)).status, IOERR);
        }
        guest.write(AT, &block);
        assert!(guest.read(AT, 4096) == block);
        disk.assert_undamaged();
        assert_eq!(disk.integrity().lost, []);
    }
}

#[test]
fn block_that_a_layer_has_lost_to_a_hole_does_not_show_older_data() {
    let disk = Disk::new(Configuration::USUAL);
    succeed(&mut disk.with_key("volume snapshot volume monday"));
    let newer = pattern(2, FILLED);
    let served = Served::start(&disk.0);
    served.guest().write(0, &newer);
    served.terminate().assert_clean();
    lose_to_hole(&top_file(disk.0.directory()), AT);

    let served = Served::start(&disk.0);
    let mut guest = served.guest();
    assert_only_one_block_fails(&mut guest, &newer);
    let monday = succeed(&mut disk.with_key("volume export volume@monday -")).stdout;
    assert!(monday[..FILLED] == content());

    // The merge neither skips the block nor carries its zeros down.
    end_with_loss(&mut disk.with_key("volume delete-snapshot volume monday --wait"));
    assert_eq!(disk.integrity().lost, [LostPlace { offset: AT, len: 4096, snapshot: None }]);
    assert_only_one_block_fails(&mut guest, &newer);
    guest.write(AT, &newer[AT as usize..][..4096]);
    wait_until("a status without the block", || disk.integrity().lost.is_empty());
    assert!(guest.read(0, FILLED) == newer);
    disk.assert_undamaged();
}

#[test]
fn damage_reaches_no_export_or_clone() {
    for damage in [flip, lose_to_hole] {
        let disk = Disk::new(Configuration::USUAL);
        let key = format!("file:{}", disk.0.key_path().display());
        succeed(&mut disk.with_key("volume snapshot volume monday"));
        let clone_key = format!("file:{}", disk.path("clone-key").display());
        fs::write(disk.path("clone-key"), pattern(7, 64)).unwrap();
        succeed(&mut disk.command(&format!("volume clone volume@monday clone --source-key {key} --key {clone_key}")));
        damage(&disk.0.data_path(), AT);

        for words in ["volume export volume image", "volume export volume@monday image"] {
            let error = fail(&mut disk.with_key(words));
            assert!(error.contains(&format!("the block at byte {AT} is lost")), "{words}: {error}");
        }
        assert!(!disk.path("image").exists());
        for what in ["volume@monday", "clone"] {
            let arguments = if what == "clone" { without_fill(&["--key", &clone_key]) } else { vec!["--key", &key] };
            let server = Serving::start(&disk.path(what), &arguments);
            assert_only_one_block_fails(&mut Guest::connect(server.socket()), &content());
        }
        succeed(&mut disk.command(&format!("volume fill clone --without-origin --yes --key {clone_key}")));
        let mut saved = content();
        saved[AT as usize..][..4096].fill(0);
        assert!(
            succeed(&mut disk.command(&format!("volume export clone - --key {clone_key}"))).stdout[..FILLED] == saved
        );
        let lost = LostPlace { offset: AT, len: 4096, snapshot: Some("monday".to_owned()) };
        assert_eq!(disk.integrity().lost, [lost]);
    }
}

#[test]
fn lost_block_stays_lost_through_a_backup_a_restore_a_fill_and_a_revert() {
    let disk = Disk::new(Configuration::USUAL);
    let key = format!("file:{}", disk.0.key_path().display());
    let assert_lost_in = |folder: &str, key: &str| {
        let server = Serving::start(&disk.path(folder), &["--key", key]);
        let mut guest = Guest::connect(server.socket());
        guest.read(0, 4096);
        assert_eq!(rot::integrity(&mut disk.command(&format!("volume status {folder}"))).lost_blocks, 1, "{folder}");
        assert_only_one_block_fails(&mut guest, &content());
    };
    succeed(&mut disk.with_key("volume snapshot volume monday"));
    flip(&disk.0.data_path(), AT);

    fs::create_dir(disk.path("backups")).unwrap();
    end_with_loss(&mut disk.with_key("backup create volume backups --key-is-saved"));
    end_with_loss(&mut disk.command("backup verify backups"));
    end_with_loss(&mut disk.with_key("backup restore volume backups --dir restored"));
    assert_lost_in("restored", &key);

    let clone_key = format!("file:{}", disk.path("clone-key").display());
    fs::write(disk.path("clone-key"), pattern(7, 64)).unwrap();
    succeed(&mut disk.command(&format!("volume clone volume@monday clone --source-key {key} --key {clone_key}")));
    end_with_loss(&mut disk.command(&format!("volume fill clone --key {clone_key}")));
    assert_lost_in("clone", &clone_key);

    // The revert replaces a block that the present state has lost, and brings back the loss of the snapshot.
    let served = Served::start(&disk.0);
    served.guest().write(0, &pattern(2, FILLED));
    served.terminate().assert_clean();
    flip(&top_file(disk.0.directory()), AT + 8192);
    end_with_loss(&mut disk.with_key("volume revert volume@monday"));
    assert_only_one_block_fails(&mut Served::start(&disk.0).guest(), &content());
}

#[test]
fn damage_on_a_block_device_is_found() {
    let folder = TempDir::new_in(scratch_folder()).unwrap();
    let device = LoopDevice::attach(folder.path(), SIZE as u64, 512);
    let disk = Disk(Volume::create(Configuration::USUAL, SIZE as u64));
    fs::remove_dir_all(disk.0.directory()).unwrap();
    succeed(
        &mut disk
            .with_key(&format!("volume create volume --size {SIZE} --checksums on --device {}", device.path.display())),
    );
    let served = Served::start(&disk.0);
    let mut guest = served.guest();
    guest.write(0, &content());
    disk.await_checked();
    flip(&device.path, AT);
    assert_only_one_block_fails(&mut guest, &content());
}

#[test]
fn scheduled_scrub_finds_damage_that_the_guest_does_not_read() {
    let disk = Disk::new(Configuration::USUAL);
    flip(&disk.0.data_path(), AT);
    let _served = Served::start_with(&disk.0, &["--scrub-every", "1s"]);
    wait_until("the end of a scrub", || disk.integrity().scrubbed.is_some());
    assert_eq!(disk.integrity().lost, [LostPlace { offset: AT, len: 4096, snapshot: None }]);
}

#[test]
fn idle_disk_gets_sums_for_the_data_that_it_has() {
    let disk = Disk::new(Configuration::USUAL);
    succeed(&mut disk.command("volume set volume --sums off"));
    assert!(disk.integrity().unchecked_bytes >= Some(FILLED as u64));
    succeed(&mut disk.command("volume set volume --sums on"));
    disk.assert_undamaged();
    flip(&disk.0.data_path(), AT);
    assert_only_one_block_fails(&mut Served::start(&disk.0).guest(), &content());
}

#[test]
fn scrub_of_a_stopped_disk_fails_if_its_checksums_are_damaged_or_missing() {
    let disk = Disk::new(Configuration::USUAL);
    for name in ["volume/data.sums", "volume/data.zones"] {
        let path = disk.path(name);
        let good = fs::read(&path).unwrap();
        let with_zeros = [&[0; 512], &good[512..]].concat();
        for damaged in [Some(&with_zeros[..]), Some(&[][..]), None] {
            match damaged {
                Some(content) => fs::write(&path, content).unwrap(),
                None => fs::remove_file(&path).unwrap(),
            }
            let said = fail(&mut disk.command("volume scrub volume"));
            assert!(said.contains("could not be checked"), "{name}: {said}");
        }
        assert_eq!(disk.integrity().no_checksums, Some(NoChecksums::Missing));
        fs::write(&path, good).unwrap();
        disk.assert_undamaged();
    }
}

#[test]
fn disk_that_is_too_large_for_checksums_says_so() {
    let disk = Disk(Volume::create_in("/dev/shm".as_ref(), Configuration::USUAL, SIZE as u64));
    let warning = succeed(&mut disk.command("volume resize volume 257T")).stderr;
    assert!(String::from_utf8_lossy(&warning).contains("no checksums any more"), "{warning:?}");
    let said = succeed(&mut disk.command("volume set volume --sums on")).stdout;
    assert!(String::from_utf8_lossy(&said).contains("off, because"), "{said:?}");
    let new = Disk(Volume::create_in("/dev/shm".as_ref(), Configuration::USUAL, 257 << 40));
    for disk in [disk, new] {
        let integrity = disk.integrity();
        assert_eq!((integrity.sums, integrity.no_checksums), (false, Some(NoChecksums::TooLarge)));
    }
}

#[test]
fn lost_block_stays_lost_after_a_kill() {
    let disk = Disk::new(Configuration::USUAL);
    flip(&disk.0.data_path(), AT);
    let mut served = Served::start(&disk.0);
    let mut guest = served.guest();
    assert_only_one_block_fails(&mut guest, &content());
    guest.write(0, &content()[..4096]);
    served.kill();
    fail(&mut disk.with_key("volume export volume image"));

    let served = served.start_again(&disk.0);
    let mut guest = served.guest();
    assert_only_one_block_fails(&mut guest, &content());
    disk.await_checked();
    assert_only_one_block_fails(&mut guest, &content());
    wait_until("the lost block in the status", || disk.integrity().lost_blocks == 1);
    let said = succeed(&mut disk.command("volume set volume --sums off")).stderr;
    assert!(String::from_utf8_lossy(&said).contains("1 block"), "{said:?}");
}

#[test]
fn status_names_the_blocks_that_are_accepted_after_a_power_cut() {
    let disk = Disk::new(Configuration::USUAL);
    let on_drive = rot::ChecksumsOnDrive::of(disk.0.directory());
    let mut served = Served::start(&disk.0);
    served.guest().write(AT, &pattern(2, 8192));
    served.kill();
    on_drive.come_back();
    let said = String::from_utf8(succeed(&mut disk.with_key("volume export volume exported")).stderr).unwrap();
    assert!(said.contains(&format!("no checksum proves the block at byte {AT}")), "{said}");

    let served = served.start_again(&disk.0);
    let mut guest = served.guest();
    assert!(guest.read(AT, 8192) == pattern(2, 8192));
    disk.await_checked();
    drop(guest);
    served.terminate().assert_clean();
    let accepted = disk.integrity().accepted.expect("a record");
    assert_eq!((accepted.blocks, accepted.within(0..u64::MAX)), (2, Some(AT..AT + 8192)));
    disk.assert_undamaged();
}

#[test]
fn import_takes_the_blocks_that_it_replaces_off_the_list_of_lost_ones() {
    let disk = Disk::new(Configuration::USUAL);
    flip(&disk.path("volume/data"), AT);
    fail(&mut disk.command("volume scrub volume"));
    assert_eq!(disk.integrity().lost_blocks, 1);
    fs::write(disk.path("image"), content()).unwrap();
    succeed(&mut disk.with_key("volume import volume image"));
    assert_eq!(disk.integrity().lost, []);
}

#[test]
fn kills_under_load_cause_no_false_alarm() {
    let disk = Disk(Volume::create(Configuration::USUAL, SIZE as u64));
    let mut model = Model::new(SIZE / BLOCK);
    let mut served = Served::start(&disk.0);
    for seed in 0..6 {
        let load = Load::start(served.socket(), model, Manner::usual(seed));
        load.await_progress(200);
        served.kill();
        model = load.abandon();
        succeed(&mut disk.command("volume scrub volume"));
        served = served.start_again(&disk.0);
    }
    let load = Load::start(served.socket(), model, Manner::usual(9));
    disk.await_checked();
    load.finish();
    disk.assert_undamaged();
}

/// Linux changes the pages of a file while they are written back.
#[test]
fn guest_that_changes_its_buffer_in_flight_causes_no_false_alarm() {
    for configuration in [Configuration::new("io-uring", false, 512), Configuration::new("threads", false, 512)] {
        let disk = Disk::new(configuration);
        let served = Served::start(&disk.0);
        let mut guest = served.guest();
        let marker = pattern(3, 64 << 10);
        guest.write(0, &marker);
        let memory = &guest.memory.regions[0];
        let bytes = guest.memory.read(memory.address, memory.size.min(8 * MIB));
        let buffer = bytes.windows(64).position(|window| *window == marker[..64]).expect("the buffer of writes");
        let word = guest.memory.word(memory.address + (buffer as u64 + 5000).next_multiple_of(2)).as_ptr();
        // SAFETY: the guest's memory stays mapped for longer than the scope below.
        let word = unsafe { std::sync::atomic::AtomicU16::from_ptr(word) };
        let is_over = AtomicBool::new(false);
        let mut statuses = Vec::new();
        thread::scope(|scope| {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    word.fetch_add(1, Ordering::Relaxed);
                }
            });
            // On a busy machine, the other thread may get no processor during a whole pass.
            let has_changed_a_write = (0..100).any(|_| {
                let offsets = (0..FILLED as u64).step_by(marker.len());
                let requests = offsets.flat_map(|at| [Request::write(at, &marker), Request::read(at, marker.len())]);
                statuses.extend(requests.map(|request| guest.call(0, &request).status));
                let has_failed = statuses.iter().any(|&status| status != OK);
                has_failed
                    || guest.read(0, FILLED).chunks(marker.len()).filter(|written| *written != marker).count() > 1
            });
            is_over.store(true, Ordering::Relaxed);
            assert!(has_changed_a_write);
        });
        assert!(statuses.iter().all(|&status| status == OK), "{statuses:?}");
        disk.assert_undamaged();
    }
}

mod tier_upgrade {
    use super::*;

    #[test]
    fn sums_come_and_go_under_a_guest_and_the_last_release_opens_the_disk_either_way() {
        let disk = Disk(Volume::create(Configuration::USUAL, SIZE as u64));
        let served = Served::start(&disk.0);
        let load = Load::start(served.socket(), Model::new(SIZE / BLOCK), Manner::usual(5));
        succeed(&mut disk.with_key("volume snapshot volume monday"));
        for sums in ["off", "on", "off", "on"] {
            load.await_progress(300);
            succeed(&mut disk.command(&format!("volume set volume --checksums {sums}")));
            assert_eq!(disk.integrity().sums, sums == "on");
        }
        disk.await_checked();
        disk.assert_undamaged();
        load.finish();
        served.terminate().assert_clean();
        let content = succeed(&mut disk.with_key("volume export volume -")).stdout;

        let mut export = Command::new(releases::program());
        export.args(["volume", "export"]).arg(disk.0.directory()).arg("-").args(disk.0.key_arguments());
        assert!(succeed(&mut export).stdout == content);
        succeed(&mut disk.command("volume set volume --sums off"));
        assert!(succeed(&mut export).stdout == content);
    }
}

const SIZE: usize = 16 * MIB;
const FILLED: usize = 4 * MIB;
/// The block that is damaged.
const AT: u64 = MIB as u64 + 5 * 4096;
