//! No program skips data because of what `disk.img` says about itself. Needs root.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;

use support::clones::{MIB, change, golden, write_image};
use support::copiers::{Backups, Copier, restore_old_image};
use support::guest::Guest;
use support::loopback::LoopDevice;
use support::nodes::succeed;
use support::paths::sealblk_program;
use support::pattern::pattern;
use support::serving::Serving;
use support::wait_until;
use tempfile::TempDir;

/// A folder with volumes, which all have the same key.
struct Host(TempDir);

impl Host {
    fn new() -> Host {
        let host = Host(TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap());
        fs::write(host.path("key"), pattern(1, 64)).unwrap();
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn command(&self, words: &str) -> Command {
        let mut command = Command::new(sealblk_program());
        command.arg("volume").args(words.split(' ')).arg("--key=file:key").current_dir(self.0.path());
        command
    }

    fn run(&self, words: &str) {
        succeed(&mut self.command(words));
    }

    /// Waits until `sealblk serve` has noticed that the last program has closed the file.
    fn run_when_free(&self, words: &str) {
        wait_until(words, || self.command(words).output().unwrap().status.success());
    }

    fn import(&self, volume: &str, content: &[u8]) {
        write_image(&self.path("image"), content);
        self.run_when_free(&format!("import {volume} image --raw"));
    }

    fn serve(&self, what: &str, backups: &Backups) -> Serving {
        let key = format!("--key=file:{}", self.path("key").display());
        Serving::start(&self.path(what), &[&key, &backups.mount_argument()])
    }
}

mod tier_system {
    use super::*;

    #[test]
    fn programs_copy_all_of_an_unfilled_clone_and_of_its_snapshot() {
        let host = Host::new();
        let mut content = golden();
        write_image(&host.path("origin"), &content);
        host.run("create clone --from origin");
        host.run("snapshot clone unwritten");

        let of_snapshot = Backups::create();
        let _served = host.serve("clone@unwritten", &of_snapshot);
        of_snapshot.assert_all_copy(&content);
        assert!(of_snapshot.archive_bytes() < 6 * MIB as u64, "tar has not found the holes");

        let backups = Backups::create();
        let served = host.serve("clone", &backups);
        backups.assert_all_copy(&content);
        assert!(backups.archive_bytes() < 6 * MIB as u64, "tar has not found the holes");
        change(&mut Guest::connect(served.socket()), &mut content, 1);
        backups.assert_all_copy(&content);
    }

    #[test]
    fn programs_tell_snapshots_of_the_same_second_apart() {
        let host = Host::new();
        host.run("create disk --size 1M");
        let names = ["first", "second", "third"];
        for (seed, name) in (1..).zip(names) {
            host.import("disk", &pattern(seed, MIB));
            host.run(&format!("snapshot disk {name}"));
        }
        let backups = Backups::create();
        for (seed, name) in (1..).zip(names) {
            let served = host.serve(&format!("disk@{name}"), &backups);
            backups.assert_copies(Copier::Rsync, &pattern(seed, MIB));
            backups.assert_copies(Copier::Restic, &pattern(seed, MIB));
            served.terminate();
        }
    }

    #[test]
    fn rsync_sees_a_write_right_after_its_copy() {
        let host = Host::new();
        host.run("create disk --size 1M");
        let backups = Backups::create();
        let _served = host.serve("disk", &backups);
        for seed in 1..=3 {
            host.import("disk", &pattern(seed, MIB));
            backups.assert_copies(Copier::Rsync, &pattern(seed, MIB));
            assert!(!backups.rsync_finds_change(), "reading has changed the time");
        }
    }

    #[test]
    fn programs_see_what_another_process_has_written_and_grown_while_the_file_is_open() {
        let host = Host::new();
        let mut content = pattern(1, MIB);
        host.run("create disk --size 1M");
        host.import("disk", &content);
        let backups = Backups::create();
        let _served = host.serve("disk", &backups);
        for (seed, copier) in (2..).zip(Copier::ALL) {
            backups.assert_copies(copier, &content);
            host.import("disk", &content);
            // KubeVirt opens the file, too, without reading it.
            let _idle = File::open(backups.image()).unwrap();
            content.extend(pattern(seed, MIB));
            let key = format!("--key=file:{}", host.path("key").display());
            let other = Serving::start(&host.path("disk"), &[&key]);
            succeed(
                Command::new(sealblk_program())
                    .args(["volume", "resize"])
                    .arg(other.socket())
                    .arg(content.len().to_string()),
            );
            other.terminate();
            host.import("disk", &content);
            backups.assert_copies(copier, &content);
        }
    }

    #[test]
    fn programs_copy_all_of_a_block_device() {
        let host = Host::new();
        let device = LoopDevice::attach(host.0.path(), 16 << 20, 512);
        host.run(&format!("create disk --size 16M --device {}", device.path.display()));
        let backups = Backups::create();
        let served = host.serve("disk", &backups);
        let mut content = golden();
        restore_old_image(&content, &backups.image());
        backups.assert_all_copy(&content);
        change(&mut Guest::connect(served.socket()), &mut content, 1);
        backups.assert_copies(Copier::Rsync, &content);
        // An import changes no file in the volume's folder.
        for (seed, copier) in (1..).zip([Copier::CpUpdate, Copier::Rsync, Copier::Restic]) {
            backups.assert_copies(copier, &content);
            content[..MIB].copy_from_slice(&pattern(seed, MIB));
            host.import("disk", &content);
            backups.assert_copies(copier, &content);
        }
    }
}
