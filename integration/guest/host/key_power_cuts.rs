//! Power cuts at each step of the commands that handle a host's keys.
//!
//! Keys, volumes and backups are on three drives of their own. A cut keeps what has reached each drive, and loses the page cache.

use support::guest::Guest;
use support::pattern::pattern;
use support::search::Traces;
use support::wait_until;

use super::Host;
use super::rekey::REKEY;

#[test]
fn power_cut_at_any_step_of_a_lock_loses_no_key_and_leaves_none_in_free_blocks() {
    let host = Host::with_key_drives();
    let key_file = host.path("etc/sealblk/keys/s.yaml");
    let key = keys::ring::load_key(&key_file).unwrap();
    let traces_on_drive = || Traces::of(&[key.bytes()]).count_in_file(&host.path("srv/keys.img"));
    assert!(traces_on_drive() > 0);
    let lock = "sealblk key lock /run/new.key --with program:/usr/bin/sealer";
    host.cut_at_each_step(lock, || {
        host.assert_keys_open();
        host.run(&format!("test -e /etc/sealblk/sealed-host-key.json || rm -f /run/new.key; {lock}; sync"));
        assert_eq!(traces_on_drive(), 0);
    });

    host.cut_at_each_step("sealblk key lock /run/new.key", || host.assert_keys_open());
    host.cut_at_each_step("sealblk key unlock --for-good", || host.assert_keys_open());
    host.run("grep --quiet Secret /etc/sealblk/keys/s.yaml");
}

#[test]
fn power_cut_at_any_step_of_a_rotation_loses_no_key() {
    let host = Host::with_key_drives();
    let rotate = "sealblk key rotate /run/new.key --yes";
    host.cut_at_each_step(rotate, || {
        host.assert_keys_open();
        host.run(&format!("{VERIFY} /run/old.key || {VERIFY} /run/new.key"));
        host.run(&format!("{rotate} || sealblk key rotate"));
        host.assert_only_new_key_opens();
    });
}

#[test]
fn rotation_that_was_killed_and_finished_outlasts_a_power_cut() {
    let host = Host::with_key_drives();
    let rotate = "sealblk key rotate /run/new.key --yes";
    host.run(&copy("img", "start"));
    for nth in 1.. {
        host.boot_from("start");
        host.run("rm -f /run/new.key");
        if !host.is_killed_at("fsync", nth, rotate) {
            return assert!(nth > 5, "only {nth} steps");
        }
        host.run(&format!("{rotate} || sealblk key rotate; {}", copy("img", "cut")));
        host.boot_from("cut");
        println!("killed before fsync {nth}");
        host.assert_only_new_key_opens();
    }
}

#[test]
fn power_cut_at_any_step_of_a_switch_to_a_new_key_loses_no_flushed_write() {
    let host = Host::with_key_drives();
    host.let_switch_be_killed();
    host.run(&copy("img", "start"));
    let socket = host.path("run/sealblk/s");
    for nth in 1.. {
        host.boot_from("start");
        host.run("systemctl start sealblk@s");
        let data = pattern(nth.into(), 65536);
        let mut guest = Guest::connect(&socket);
        guest.write(1 << 20, &data);
        guest.flush();
        host.plan_kill_of_switch(nth, "sleep infinity");
        let mut command = host.begin_rekey();
        wait_until("the kill or the switch", || host.path("srv/killed").exists() || host.has_switched());
        host.run(&format!("kill -KILL $(cat /srv/command); {}", copy("img", "cut")));
        command.wait().unwrap();
        drop(guest);

        host.boot_from("cut");
        println!("cut before fsync {nth}");
        host.run("systemctl start sealblk@s");
        let mut guest = Guest::connect(&socket);
        guest.stay();
        assert!(guest.read(1 << 20, data.len()) == data);
        // Either command deletes one of the two volumes.
        host.run(&format!("test ! -e /etc/sealblk/unfinished/s.json || sealblk disk rekey s --cancel || {REKEY}"));
        drop(guest);
        host.await_no_machine("s");
        host.assert_keys_open();
        assert!(Guest::connect(&socket).read(1 << 20, data.len()) == data);
        if !host.path("srv/killed").exists() {
            return assert!(nth > 20, "only {nth} steps");
        }
    }
}

impl Host {
    fn assert_only_new_key_opens(&self) {
        self.run(&format!("{VERIFY} /run/new.key && ! {VERIFY} /run/old.key"));
        self.run("rm /etc/sealblk/keys/s.yaml /etc/sealblk/disks/s.yaml");
        assert_eq!(self.run("sealblk disk export /var/lib/sealblk/s - | head --bytes 5"), "data\n");
    }

    fn with_key_drives() -> Host {
        let host = Host::with_package();
        host.write("usr/bin/sealer", "#!/bin/sh\ntr a-zA-Z n-za-mN-ZA-M\n");
        host.run("chmod +x /usr/bin/sealer");
        host.run("cd /srv; for drive in keys volumes backups; do truncate -s 256M $drive.img; mkfs.ext4 -q -J size=4 $drive.img; done");
        host.run(&format!("{MOUNT}; systemd-tmpfiles --create sealblk.conf"));
        host.run("sealblk disk add s --size 4M && echo data | sealblk disk import s - --raw");
        host.run("sealblk key save /run/old.key && sealblk backup create s /mnt && systemctl stop sealblk@s && sync");
        host
    }

    /// Cuts the power before each `fsync` of a command, each time from the same state, and after the command's end. `check` is
    /// called after each boot but the last.
    fn cut_at_each_step(&self, command: &str, check: impl Fn()) {
        self.run(&format!("sync; {}", copy("img", "start")));
        for nth in 1.. {
            self.boot_from("start");
            self.run("rm -f /run/new.key");
            let is_killed = self.is_killed_at("fsync", nth, command);
            self.run(&copy("img", "cut"));
            self.boot_from("cut");
            if !is_killed {
                assert!(nth > 5, "only {nth} steps");
                return self.assert_keys_open();
            }
            println!("cut before fsync {nth} of {command}");
            check();
        }
    }

    /// Mounts these images of the drives, with empty memory.
    fn boot_from(&self, images: &str) {
        self.run("systemctl stop 'sealblk*' run-sealblk.unlocked.mount; systemctl reset-failed");
        self.run("umount /etc/sealblk /var/lib/sealblk /mnt && rm /srv/*.img");
        self.run(&format!("{}; {MOUNT}; systemctl start sealblk-unlock", copy(images, "img")));
    }

    fn assert_keys_open(&self) {
        assert_eq!(self.run("sealblk check-config >&2 && sealblk disk export s - | head --bytes 5"), "data\n");
    }
}

fn copy(from: &str, to: &str) -> String {
    format!(
        "set -e; for drive in keys volumes backups; do cp --sparse=always /srv/$drive.{from} /srv/$drive.{to}; done"
    )
}

const VERIFY: &str = "sealblk backup verify /mnt --wrapping-key";
/// With these options ext4 writes nothing that it is not asked to write.
const MOUNT: &str = "set -e; options=loop,commit=600,data=writeback,noauto_da_alloc
    mount -o $options /srv/keys.img /etc/sealblk
    mount -o $options /srv/volumes.img /var/lib/sealblk
    mkdir -p /var/lib/sealblk/.ledger && ln -sfn sealblk/.ledger /var/lib/sealblk-keys
    mount -o $options /srv/backups.img /mnt";
