//! `sealblk disk rekey` under a guest and under a mapped file system.

use std::process::{Child, Stdio};
use std::thread;
use std::time::Duration;

use support::gentle_load::GentleLoad;
use support::guest::Guest;
use support::killed::{is_killed, strace_arguments};
use support::mapped::Application;
use support::pattern::pattern;
use support::{migration, wait_until};

use super::Host;
use super::lookalikes::MEMBERS;
use super::rekey::{KEY, REKEY};

#[test]
fn guest_of_a_folder_goes_on_under_the_new_key_with_its_unflushed_writes() {
    guest_goes_on(&Host::with_disk(Storage::Folder));
}

#[test]
fn guest_goes_on_under_the_new_key_on_a_host_without_a_copy() {
    let host = Host::with_replicas();
    host.run("sealblk disk add s --size 64M --member node-b=127.0.0.1:7421");
    let load = GentleLoad::start(&host.path(SOCKET));
    let old_copy = format!("/srv/b/{}", host.id_of("s"));
    host.run(&format!("test -e {old_copy} && {REKEY} && test ! -e {old_copy}"));
    load.await_progress();
    println!("the guest has waited for {:.1?}", load.longest());
    load.finish();
}

fn guest_goes_on(host: &Host) {
    let socket = host.path(SOCKET);
    let mut guest = Guest::connect(&socket);
    guest.stay();
    for round in 0..2 {
        guest.write(round << 20, &pattern(round, DATA_BYTES));
        let command = host.begin_rekey();
        host.await_switch();
        guest.reconnect(&socket);
        guest.stay();
        let said = host.finish_rekey(command);
        assert!(said.contains("old data   is deleted"), "{said}");
        for earlier in 0..=round {
            assert!(guest.read(earlier << 20, DATA_BYTES) == pattern(earlier, DATA_BYTES));
        }
    }
}

#[test]
fn guest_of_copies_or_a_folder_keeps_its_disk_through_commands_during_a_restart() {
    for storage in [Storage::Folder, Storage::Copies] {
        let host = Host::with_disk(storage);
        let socket = host.path(SOCKET);
        let load = GentleLoad::start(&socket);
        let kill = "systemctl kill --signal KILL sealblk@s; while systemctl --quiet is-active sealblk@s; do :; done";
        for command in ["sealblk disk remove s --yes", "sealblk disk rename s t"] {
            load.await_progress();
            assert!(host.fail(&format!("{kill}; {command}")).contains("uses it"), "{command}");
        }
        load.finish();

        host.run("systemctl disable --now sealblk@s && systemctl daemon-reload && systemctl start sealblk@s");
        std::thread::scope(|scope| {
            let removal = scope.spawn(|| host.fail("sealblk disk remove s --yes"));
            std::thread::sleep(Duration::from_secs(1));
            let _guest = Guest::connect(&socket);
            assert!(removal.join().unwrap().contains("uses it"));
        });
        host.run("systemctl enable sealblk@s");

        // This hypervisor connects again only after the command has taken the disk for unused.
        let mut guest = Guest::connect(&socket);
        guest.write(0, &pattern(1, DATA_BYTES));
        host.run(&format!("{kill}; {REKEY}"));
        guest.reconnect(&socket);
        assert!(guest.read(0, DATA_BYTES) == pattern(1, DATA_BYTES));

        guest.stop_queue(0);
        host.run(&format!("systemctl stop sealblk@s && {REKEY} && systemctl start sealblk@s"));
        guest.migrate(&socket);
        assert!(guest.read(0, DATA_BYTES) == pattern(1, DATA_BYTES));
    }
}

#[test]
fn fio_on_a_folder_verifies_while_each_step_is_killed() {
    fio_verifies(&Host::with_disk(Storage::Folder));
}

#[test]
fn fio_on_copies_verifies_while_each_step_is_killed() {
    fio_verifies(&Host::with_disk(Storage::Copies));
}

fn fio_verifies(host: &Host) {
    let mut guest = migration::Guest::boot(&host.path(SOCKET));
    host.kill_command_at_each_step(1, || guest.assert_works());
    host.kill_switch_at_each_step(2, || guest.assert_works());
    guest.end();
}

#[test]
fn mapped_file_system_goes_on_while_steps_are_killed() {
    for storage in [Storage::Folder, Storage::Copies] {
        let host = Host::with_disk(storage);
        host.run("sealblk disk map s && mkfs.ext4 -q /run/sealblk/s.device && mount /run/sealblk/s.device /mnt");
        let application = Application::start(&host.path("mnt"));
        host.run("echo dirty >/mnt/unflushed");
        host.kill_command_at_each_step(5, || application.await_progress());
        host.kill_switch_at_each_step(7, || application.await_progress());
        let flushed = application.finish();
        host.run("umount /mnt && e2fsck -fn /run/sealblk/s.device && mount /run/sealblk/s.device /mnt");
        flushed.assert_in(&host.path("mnt"));
        assert_eq!(host.run("cat /mnt/unflushed && umount /mnt"), "dirty\n");
    }
}

#[test]
fn command_that_is_repeated_at_once_waits_for_the_guest_to_connect_again() {
    let host = Host::with_disk(Storage::Folder);
    let socket = host.path(SOCKET);
    let mut guest = Guest::connect(&socket);
    guest.write(0, &pattern(1, DATA_BYTES));
    host.let_switch_be_killed();
    host.plan_kill_of_switch(5, "kill -KILL $(cat /srv/command)");
    assert!(is_killed(&host.begin_rekey().wait_with_output().unwrap()));

    let command = host.begin_rekey();
    // The hypervisor is slow to connect again.
    thread::sleep(Duration::from_secs(4));
    guest.reconnect(&socket);
    host.await_switch();
    guest.reconnect(&socket);
    host.finish_rekey(command);
    assert!(guest.read(0, DATA_BYTES) == pattern(1, DATA_BYTES));
}

#[test]
fn disk_starts_by_itself_after_a_power_cut_in_the_switch() {
    let mut host = Host::with_disk(Storage::Folder);
    host.let_switch_be_killed();
    for call in (1..).step_by(5) {
        let mut guest = Guest::connect(&host.path(SOCKET));
        guest.write(0, &pattern(call.into(), DATA_BYTES));
        guest.flush();
        host.plan_kill_of_switch(call, "sleep infinity");
        let mut command = host.begin_rekey();
        wait_until("the kill or the switch", || host.path("srv/killed").exists() || host.has_switched());
        let was_killed = host.path("srv/killed").exists();
        host.cut_power();
        command.wait().unwrap();
        drop(guest);

        host.boot_again();
        assert!(Guest::connect(&host.path(SOCKET)).read(0, DATA_BYTES) == pattern(call.into(), DATA_BYTES));
        host.await_no_machine("s");
        host.run(REKEY);
        host.assert_old_key_opens_nothing();
        if !was_killed {
            assert!(call > 20, "only {call} calls");
            break;
        }
    }
}

#[test]
fn old_volume_stays_until_all_copies_of_the_clone_are_in_sync() {
    let host = Host::with_disk(Storage::Copies);
    host.run("head --bytes 8M /dev/urandom | sealblk disk import s - --raw");
    host.run(&format!("printf '{SLOW_FILL}' >>/etc/sealblk/disks/s.yaml && systemctl restart sealblk@s"));
    let old_copy = format!("/var/lib/sealblk/{}", host.id_of("s"));
    let load = GentleLoad::start(&host.path(SOCKET));
    let command = host.begin_rekey();
    host.await_switch();
    load.await_progress();
    host.run("systemctl stop node-b");
    let output = command.wait_with_output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && said.contains("until the copy on node node-b is in sync"), "{said}");
    host.run(&format!("test -s {old_copy}/data"));
    assert!(host.run("sealblk status || true").contains("its change of key has not ended"));
    assert!(host.run("! sealblk go-back 0.8.0 --dry-run").contains("FIRST run `sealblk disk rekey s`"));
    assert!(host.fail("sealblk disk rekey s --cancel").contains("cannot return to its old key"));

    host.start_replica("b", 7421);
    wait_until("the end of the change", || host.command(REKEY).output().unwrap().status.success());
    host.assert_old_key_opens_nothing();
    load.finish();
}

#[test]
fn command_fails_while_the_old_volume_stays_for_a_clone() {
    let host = Host::with_disk(Storage::Folder);
    let load = GentleLoad::start(&host.path(SOCKET));
    let add_clone = "sealblk disk snapshot s@base && sealblk disk add c --from s@base";
    host.run(add_clone);
    for _ in 0..2 {
        assert!(host.fail(REKEY).contains("still opens the old volume, which stays for /var/lib/sealblk/c"));
    }
    let new_key = host.run(&format!("cat {KEY}"));
    host.run(&format!("sealblk disk remove c --yes && {REKEY}"));
    assert_eq!(host.run(&format!("cat {KEY}")), new_key);

    host.run(add_clone);
    host.fail(REKEY);
    host.run(&format!("sealblk disk rekey s --cancel && {REKEY}"));
    load.finish();
}

#[test]
fn guest_that_could_not_go_on_keeps_its_key() {
    let host = Host::with_disk(Storage::Copies);
    let socket = host.path(SOCKET);
    let mut guest = Guest::connect(&socket);
    guest.stay();
    guest.write(0, &pattern(1, DATA_BYTES));
    let base = guest.stop_queue(0);
    host.assert_refuses("its VM is paused");
    guest.start_queue(0, base);
    guest.enable(0, true);

    host.run("mkdir /etc/systemd/system/sealblk@s.service.d");
    host.write(OVERRIDE, "[Service]\nExecStartPre=\n");
    host.run("systemctl daemon-reload");
    host.assert_refuses("its service does not start as the package's does");
    host.run(&format!("rm /{OVERRIDE} && systemctl daemon-reload"));

    host.run("systemctl stop node-b");
    guest.write(0, &pattern(2, DATA_BYTES));
    host.assert_refuses("the copy on node node-b is not in sync");
    assert!(guest.read(0, DATA_BYTES) == pattern(2, DATA_BYTES));
}

#[test]
fn disk_with_a_lost_block_or_without_room_keeps_its_key() {
    let host = Host::with_package();
    host.run("mount -t tmpfs -o size=48M tmpfs /var/lib/sealblk && sealblk disk add s --size 64M");
    host.run("head --bytes 16M /dev/urandom | sealblk disk import s - --raw");
    let load = GentleLoad::start(&host.path(SOCKET));
    host.run("fallocate --length 20M /var/lib/sealblk/other");
    host.assert_refuses("its data does not fit twice");
    host.run("rm /var/lib/sealblk/other");

    host.run("echo damage | dd of=/var/lib/sealblk/s/data bs=1M seek=8 conv=notrunc");
    host.assert_refuses("are damaged");
    load.finish();
}

#[test]
fn guest_goes_on_when_the_drive_fills_during_the_fill() {
    let host = Host::with_package();
    host.run("mount -t tmpfs -o size=48M tmpfs /var/lib/sealblk && sealblk disk add s --size 64M");
    host.run("head --bytes 8M /dev/urandom >/srv/image && sealblk disk import s /srv/image --raw");
    host.run(&format!("printf '{SLOW_FILL}' >>/etc/sealblk/disks/s.yaml && systemctl restart sealblk@s"));
    let load = GentleLoad::start(&host.path(SOCKET));
    let command = host.begin_rekey();
    host.await_switch();
    host.run("cd /var/lib/sealblk && fallocate --length $(($(df --output=avail . | tail -1) - 3000))K other");
    let output = command.wait_with_output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && said.contains("the fill cannot go on"), "{said}");
    load.await_progress();

    host.run(&format!("rm /var/lib/sealblk/other && {REKEY}"));
    host.assert_old_key_opens_nothing();
    load.finish();
    host.await_no_machine("s");
    host.run("sealblk disk export s - | cmp --ignore-initial 1M --bytes 7M - /srv/image");
}

#[test]
fn switch_waits_for_a_running_backup() {
    let host = Host::with_disk(Storage::Folder);
    let load = GentleLoad::start(&host.path(SOCKET));
    // The backup stops itself when it has taken its snapshot.
    let thaw = "--freeze true --thaw 'kill -STOP $(cat /srv/backup) && touch /srv/stopped'";
    let create = format!("sealblk backup create s /srv/backups {thaw}");
    host.run("mkdir /srv/backups");
    let mut backup =
        host.command(&format!("sh -c 'echo $$ >/srv/backup; exec \"$@\"' - {create}; exit")).spawn().unwrap();
    wait_until("the backup's snapshot", || host.path("srv/stopped").exists());

    host.run(&format!("cp {KEY} /srv/leaked"));
    let command = host.command(&format!("{REKEY} 2>/srv/said")).stdout(Stdio::piped()).spawn().unwrap();
    wait_until("the wait", || host.run("cat /srv/said || true").contains("waiting for the end of a backup"));
    host.run(&format!("cmp {KEY} /srv/leaked && kill -CONT $(cat /srv/backup)"));
    assert!(backup.wait().unwrap().success());
    host.finish_rekey(command);
    host.run("sealblk backup restore s /srv/backups --name old --key file:/srv/leaked");
    load.finish();
}

#[test]
fn disk_with_a_user_of_its_own_gets_a_new_key_under_its_guest_also_on_a_locked_host() {
    let host = Host::with_disk(Storage::Folder);
    host.run("systemctl stop sealblk@s && printf 'u own -\\nm own kvm\\n' | systemd-sysusers -");
    host.run(&format!("mkdir /etc/systemd/system/sealblk@s.service.d && chown -R own: /var/lib/sealblk/s {KEY}"));
    host.write(OVERRIDE, "[Service]\nUser=own\nRuntimeDirectory=sealblk/own\nRuntimeDirectoryPreserve=yes\n");
    host.run("sed -i 's|^socket: .*|socket: /run/sealblk/own/blk|' /etc/sealblk/disks/s.yaml");
    host.run("systemctl daemon-reload && systemctl start sealblk@s");
    let load = GentleLoad::start(&host.path("run/sealblk/own/blk"));

    host.run(&format!("chown root {KEY} && chmod 644 {KEY}"));
    host.assert_refuses("could not read the new key");
    host.run(&format!("chown own {KEY}"));
    host.finish_rekey(host.begin_rekey());

    host.write("usr/local/bin/seal", "#!/bin/sh\nif [ $1 = seal ]; then base64; else base64 --decode; fi\n");
    host.run("chmod +x /usr/local/bin/seal && sealblk key lock /run/host.key --with program:/usr/local/bin/seal");
    host.finish_rekey(host.begin_rekey());
    load.finish();
}

mod tier_system {
    use super::*;

    #[test]
    fn guest_of_copies_goes_on_under_the_new_key_with_its_unflushed_writes() {
        guest_goes_on(&Host::with_disk(Storage::Copies));
    }
}

#[derive(Clone, Copy)]
enum Storage {
    Folder,
    Copies,
}

impl Host {
    /// A host with the empty disk `s`.
    fn with_disk(storage: Storage) -> Host {
        let (host, options) = match storage {
            Storage::Folder => (Host::with_package(), ""),
            Storage::Copies => (Host::with_replicas(), MEMBERS),
        };
        host.run(&format!("sealblk disk add s --size 64M {options}"));
        host
    }

    /// Starts the command, whose process id is then in `/srv/command`.
    pub(super) fn begin_rekey(&self) -> Child {
        self.run(&format!("cp {KEY} /srv/leaked"));
        let mut command = self.command(&format!("echo $$ >/srv/command; exec {REKEY}"));
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    }

    /// Waits until the command has succeeded, and returns its output.
    fn finish_rekey(&self, command: Child) -> String {
        let said = support::host::check(&command.wait_with_output().unwrap());
        self.assert_old_key_opens_nothing();
        said
    }

    pub(super) fn has_switched(&self) -> bool {
        self.command("grep -qs '\"done\"' /etc/sealblk/unfinished/s.json").status().unwrap().success()
    }

    fn await_switch(&self) {
        wait_until("the switch", || self.has_switched());
    }

    /// Checks that the drives have one volume, which the key in `/srv/leaked` does not open, and no record.
    #[track_caller]
    fn assert_old_key_opens_nothing(&self) {
        let records = "$(find /var/lib/sealblk /srv/b -name volume.json 2>/dev/null)";
        assert_eq!(self.run(&format!("grep -ho '\"key_check\": *\"[^\"]*' {records} | sort -u | wc -l")), "1\n");
        self.run(&format!("! cmp -s {KEY} /srv/leaked && sealblk check-config && test ! -e /etc/sealblk/unfinished"));
        assert_eq!(self.run("find /var/lib/sealblk -mindepth 1 -maxdepth 1 -type d,l | wc -l"), "1\n");
        assert!(!self.run("sealblk disk info s").contains("origin"));
    }

    /// Checks that the command fails for a reason, and changes nothing.
    #[track_caller]
    fn assert_refuses(&self, reason: &str) {
        let state = || self.run("ls /etc/sealblk /etc/sealblk/keys; systemctl show --property MainPID sealblk@s");
        let before = state();
        let said = self.fail(REKEY);
        assert!(said.contains(reason), "{said}");
        assert_eq!(state(), before);
    }

    /// Kills the command at each `step`th flush, and when it first waits for the fill. The guest has to work before the
    /// command is given again.
    fn kill_command_at_each_step(&self, step: usize, mut assert_guest_works: impl FnMut()) {
        let mut kill_at = |system_call: &str, call: u32| {
            self.run(&format!("cp {KEY} /srv/leaked"));
            let was_killed = self.is_killed_at(system_call, call, REKEY);
            assert_guest_works();
            if was_killed {
                self.run(REKEY);
            }
            self.assert_old_key_opens_nothing();
            was_killed
        };
        let kills = (1..).step_by(step).take_while(|call| kill_at("fsync", *call)).count();
        assert!(kills * step > 6, "only {kills} points were tried");
        assert!(kill_at("clock_nanosleep", 1));
    }

    /// Kills the switch at each `step`th flush, and every other time the command with it.
    fn kill_switch_at_each_step(&self, step: usize, mut assert_guest_works: impl FnMut()) {
        self.let_switch_be_killed();
        for (round, call) in (1..).step_by(step).enumerate() {
            let kills_command = round % 2 == 0;
            self.plan_kill_of_switch(call, if kills_command { "kill -KILL $(cat /srv/command)" } else { "" });
            let output = self.begin_rekey().wait_with_output().unwrap();
            let was_killed = self.path("srv/killed").exists();
            if kills_command || !was_killed {
                assert_eq!(is_killed(&output), was_killed);
            }
            assert_guest_works();
            if !output.status.success() {
                self.run(REKEY);
            }
            self.assert_old_key_opens_nothing();
            if !was_killed {
                assert!(call > 20, "only {call} calls");
                return;
            }
        }
    }

    /// Has the service run its switch under `strace` once, whenever a test has planned that.
    pub(super) fn let_switch_be_killed(&self) {
        self.write("srv/switch-volume", SWITCH);
        self.run("mkdir /etc/systemd/system/sealblk@s.service.d");
        self.write(OVERRIDE, "[Service]\nExecStartPre=\nExecStartPre=+/bin/sh /srv/switch-volume\n");
        self.run("systemctl daemon-reload");
    }

    /// Has the next switch be killed at a flush. `afterwards` is a command that runs then.
    pub(super) fn plan_kill_of_switch(&self, call: u32, afterwards: &str) {
        self.run("rm -f /srv/killed");
        self.write("srv/afterwards", afterwards);
        self.write("srv/strace", &strace_arguments("fsync", call).join(" "));
    }
}

const SOCKET: &str = "run/sealblk/s";
const OVERRIDE: &str = "etc/systemd/system/sealblk@s.service.d/override.conf";
const DATA_BYTES: usize = 65536;
/// The settings by which a fill of some MiB takes seconds.
pub(super) const SLOW_FILL: &str = "resync-rate-min: 1M\\nresync-rate-max: 1M\\n";

const SWITCH: &str = "\
[ -e /srv/strace ] || exec sealblk switch-volume s
arguments=$(cat /srv/strace) && rm /srv/strace
strace $arguments sealblk switch-volume s && exit
touch /srv/killed
sh /srv/afterwards
exit 1
";
