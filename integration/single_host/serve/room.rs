//! Reverts and imports leave the last of a file system to the guests, and a revert that has begun can be finished. Needs root.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use support::configuration::Configuration;
use support::guest::Options;
use support::loopback::{LoopDevice, Mount, fill};
use support::nodes::succeed;
use support::paths::sealblk_program;
use support::pattern::pattern;
use support::process::Process;
use support::reverts::{free_bytes, leave_free, snapshot_names, top_layer_bytes};
use support::room::{self, CrampedDisk, MARGIN, MIB, SIZE, content};
use support::served::Served;
use support::timing::repeat_if_late;
use support::volume::{Volume, is_zero};
use support::wait_until;
use tempfile::TempDir;

/// A volume on a small ext4. Its snapshot `monday` has [`content`] 1, and the volume has content 2.
struct Disk {
    volume: Volume,
    mount: Mount,
    outside: TempDir,
}

impl Disk {
    fn new() -> Disk {
        let outside = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let mount = Mount::ext4(LoopDevice::attach(outside.path(), 256 << 20, 512), outside.path());
        let volume = Volume::create_in(&mount.path, Configuration::USUAL, SIZE as u64);
        let disk = Disk { volume, mount, outside };
        room::prepare(&disk);
        disk
    }

    fn command(&self, words: &str) -> Command {
        let mut command = Command::new(sealblk_program());
        command.arg("volume").args(words.split(' ')).args(self.volume.key_arguments());
        command.current_dir(self.volume.folder());
        command
    }

    fn run(&self, words: &str) -> String {
        String::from_utf8(succeed(&mut self.command(words)).stdout).unwrap()
    }

    fn import_from_pipe(&self, content: &[u8]) -> Output {
        let mut piped = self.command("import volume - --raw");
        let mut import = piped.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        // This fails if the import ends before it has read all.
        let _ = import.stdin.take().unwrap().write_all(content);
        import.wait_with_output().unwrap()
    }

    fn export(&self, what: &str) -> Vec<u8> {
        succeed(&mut self.command(&format!("export {what} -"))).stdout
    }

    fn snapshots(&self) -> Vec<String> {
        snapshot_names(self.volume.directory())
    }
}

impl CrampedDisk for Disk {
    const NAME_OF_DRIVE: &str = "the file system of the volume";

    fn drive(&self) -> &Path {
        &self.mount.path
    }

    fn directory(&self) -> PathBuf {
        self.volume.directory().to_owned()
    }

    fn key(&self) -> Vec<u8> {
        self.volume.key().to_owned()
    }

    fn snapshot(&self, name: &str) {
        self.run(&format!("snapshot volume {name}"));
    }

    fn import(&self, content: &[u8]) -> Command {
        let image = self.outside.path().join("image");
        fs::write(&image, content).unwrap();
        self.command(&format!("import volume {} --raw", image.display()))
    }

    fn begin_revert(&self) -> Process {
        Process::start("revert", self.outside.path(), &mut self.command("revert volume@monday"))
    }

    fn assert_has(&self, expected: &[u8]) {
        assert!(self.export("volume") == expected);
    }
}

mod tier_system {
    use super::*;

    #[test]
    fn deleted_sectors_free_their_space_while_the_guest_still_runs() {
        let disk = Disk::new();
        let served = Served::start(&disk.volume);
        let mut guest = served.guest_as(Options::CLOUD_HYPERVISOR);
        guest.read(0, 4096);
        served.terminate();
        let free_before = free_bytes(&disk.mount.path);
        fs::remove_file(disk.volume.directory().join("data")).unwrap();
        wait_until("the space of the file", || free_bytes(&disk.mount.path) >= free_before + SIZE as u64 / 2);
    }

    #[test]
    fn revert_without_room_is_refused_before_its_first_change() {
        let disk = Disk::new();
        room::leave_too_little_for_a_revert(&disk);
        let free_before = free_bytes(disk.drive());
        room::revert_is_refused(&disk, &mut disk.command("revert volume@monday"));
        assert_eq!(free_bytes(disk.drive()), free_before);
        disk.assert_has(&content(2));
    }

    #[test]
    fn revert_gives_its_room_back_if_others_take_the_rest() {
        repeat_if_late(|timing| {
            let disk = Disk::new();
            if !room::revert_gives_up_if_room_shrinks(&disk, timing) {
                return;
            }
            disk.run("revert volume@monday");
            assert!(disk.export("volume") == content(1));
            assert_eq!(disk.snapshots().len(), 2);
        });
    }

    #[test]
    fn nightly_revert_frees_the_space_of_the_day_also_on_a_full_disk() {
        let disk = Disk::new();
        disk.run("revert volume@monday --discard");
        // The top layer is as new.
        disk.run("snapshot volume clean");
        let served = Served::start(&disk.volume);
        for night in 0..3 {
            let mut guest = served.guest();
            guest.write((night + 1) * 8 * MIB as u64 + 4096, &pattern(night + 10, MIB));
            guest.write(40 * MIB as u64, &pattern(night + 10, MIB));
            guest.flush();
            guest.enable(0, false);
            let filling = fill(&disk.mount.path);
            let said = disk.run("revert volume@clean --discard");
            assert!(said.contains("2 MiB differed") && !said.contains("kept"), "{said}");
            fs::remove_file(filling).unwrap();
            assert!(top_layer_bytes(disk.volume.directory()) <= 4096);
            assert_eq!(disk.snapshots(), ["monday", "clean"]);
            assert!(disk.export("volume") == content(1));
        }
    }

    #[test]
    fn import_without_room_is_refused_unless_it_replaces_what_is_there() {
        let disk = Disk::new();
        leave_free(&disk.mount.path, MARGIN / 2);
        succeed(&mut disk.import(&content(3)));
        room::import_over_a_snapshot_is_refused(&disk, &content(3));
        // Zeros take no room, also if the image has no holes.
        succeed(&mut disk.import(&[pattern(5, MIB), vec![0; SIZE - MIB]].concat()));

        // The length of a pipe is not known in advance.
        let error = String::from_utf8(disk.import_from_pipe(&content(6)).stderr).unwrap();
        assert!(error.contains("does not fit"), "{error}");
        assert!(free_bytes(&disk.mount.path) >= MARGIN);
        assert!(is_zero(&disk.export("volume")[..MIB]));
    }

    #[test]
    fn import_that_fits_only_with_the_margin_completes() {
        let disk = Disk::new();
        disk.run("snapshot volume tuesday");
        leave_free(&disk.mount.path, SIZE as u64 + MARGIN / 2);
        let output = disk.import_from_pipe(&content(3));
        assert!(output.status.success(), "{output:?}");
        assert!(disk.export("volume") == content(3));
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn killed_revert_is_finished_or_taken_back_on_a_full_disk() {
        repeat_if_late(|timing| {
            for is_taken_back in [false, true] {
                let disk = Disk::new();
                if !room::revert_is_killed_and_drive_fills(&disk, timing) {
                    return;
                }
                let snapshots = disk.snapshots();
                let kept = &snapshots[1];
                if is_taken_back {
                    disk.run(&format!("revert volume@{kept} --discard"));
                    assert!(disk.export("volume") == content(2));
                } else {
                    let said = disk.run("revert volume@monday");
                    assert!(said.contains(kept), "{said}");
                    assert!(disk.export("volume") == content(1));
                }
                assert_eq!(disk.snapshots(), snapshots);
                assert!(disk.export(&format!("volume@{kept}")) == content(2));
            }
        });
    }
}
