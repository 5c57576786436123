//! `sealblk disk rekey`, also when it is killed, and when the disk is used in between.

use support::guest::{Guest, Options};
use support::killed::{is_killed, strace_arguments};
use support::request::{OK, WRITE_ZEROES};
use support::wait_until;

use super::Host;
use super::lookalikes::MEMBERS;

pub(super) const KEY: &str = "/etc/sealblk/keys/s.yaml";
pub(super) const REKEY: &str = "sealblk disk rekey s --yes";

#[test]
fn rekey_keeps_a_shared_key_the_owner_and_the_files_of_the_user() {
    let host = Host::with_package();
    host.add_with_content("s", "", "image");
    host.add_with_content("twin", &format!("--key file:{KEY}"), "twin");
    host.run("systemctl stop sealblk@s && echo notes >/var/lib/sealblk/s/README");
    host.run(&format!("chown -R 4711 /var/lib/sealblk/s {KEY}"));
    assert!(host.run(REKEY).contains("disk twin has the old key, too"));
    host.run("! systemctl is-active sealblk@s");
    assert_eq!(host.content("s"), "image\n");
    assert_eq!(host.content("twin"), "twin\n");
    assert_eq!(host.run("cat /var/lib/sealblk/s/README"), "notes\n");
    assert_eq!(host.run("find /var/lib/sealblk/s /etc/sealblk/keys/s.key-* ! -uid 4711"), "");

    host.run("truncate --size 16M /srv/device && mkfs.ext4 -q /srv/device");
    let add = "sealblk disk add d --size 16M --device /srv/device";
    assert!(host.fail(add).contains("--force"));
    host.run(&format!("{add} --force"));
    assert!(host.fail("sealblk disk rekey d --yes").contains("on a block device"));
}

#[test]
fn rekey_takes_another_node_in_place_of_one_that_is_down() {
    let host = Host::with_replicas();
    host.add_with_content("s", MEMBERS, "first");
    host.run("mkdir /srv/c");
    host.start_replica("c", 7422);
    host.run("sealblk node add node-c 127.0.0.1:7422 && systemctl stop node-b");
    let said = host.run(&format!("{REKEY} 2>&1"));
    assert!(said.contains("still opens copies of the old volume") && said.contains("node-b"), "{said}");
    assert_eq!(host.content("s"), "first\n");
    host.run("test -s /srv/c/*/data && sealblk volume list --all | grep 2/2");
}

#[test]
fn rekey_keeps_the_old_volume_while_its_clone_has_fewer_copies() {
    let host = Host::with_replicas();
    host.add_with_content("s", MEMBERS, "first");
    let old_copy = host.run("ls -d /srv/b/*/").trim().to_owned();
    let new_copy = host.kill_rekey_with_clone(&format!("ls -d /srv/b/*/ | grep --invert-match {old_copy}"));
    host.run(&format!("systemctl stop node-b && rm --recursive {new_copy}"));
    host.start_replica("b", 7421);

    let refusal = host.fail(REKEY);
    assert!(refusal.contains("only 1 of 2 copies with the new key are in sync"), "{refusal}");
    host.run(&format!("test -s {old_copy}/data && sealblk disk rekey s --cancel"));
    assert_eq!(host.content("s"), "first\n");
}

#[test]
fn killed_rekey_of_a_folder_loses_nothing() {
    let host = Host::with_package();
    host.add_with_content("s", "", "first");
    kill_at_each_call(&host, "fsync", 1);
}

#[test]
fn killed_rekey_of_copies_loses_nothing() {
    let host = Host::with_replicas();
    host.add_with_content("s", MEMBERS, "first");
    kill_at_each_call(&host, "fsync", 1);
}

/// Each conversation with a replica has a thread of its own.
#[test]
fn rekey_that_is_killed_between_orders_to_replicas_loses_nothing() {
    let host = Host::with_replicas();
    host.add_with_content("s", MEMBERS, "first");
    kill_at_each_call(&host, "clone3", 4);
}

/// Kills a change of key at each `step`th call. Then the operator gives the command again: at once, after a write to
/// the disk, or after `--cancel`.
fn kill_at_each_call(host: &Host, system_call: &str, step: usize) {
    let mut content = "first\n".to_owned();
    let mut round = 0;
    for call in (1..).step_by(step) {
        host.run(&format!("cp {KEY} /srv/leaked"));
        if !host.is_killed_at(system_call, call, REKEY) {
            break;
        }
        round += 1;
        let succeeds = |command: &str| host.command(command).output().unwrap().status.success();
        // The old volume cannot be written once it is deleted, and a change cannot be cancelled from then on.
        if round % 3 == 1 && succeeds(&format!("echo {call} | sealblk volume import s - --raw")) {
            content = format!("{call}\n");
        }
        if round % 3 == 2 && succeeds("sealblk disk rekey s --cancel") {
            host.run(&format!("cmp {KEY} /srv/leaked && systemctl is-active sealblk@s"));
            assert_eq!(host.content("s"), content, "call {call}");
        } else {
            host.run(REKEY);
            host.run(&format!("! cmp -s {KEY} /srv/leaked && systemctl is-active sealblk@s"));
            host.run("for key in /etc/sealblk/keys/s.old-*; do cmp -s $key /srv/leaked && exit; done; false");
            assert_eq!(host.content("s"), content, "call {call}");
        }
        host.run("rm -f /etc/sealblk/keys/s.old-* && systemctl is-enabled sealblk@s");
        assert_eq!(host.run("find /etc/sealblk/*/ -type f | sort"), format!("/etc/sealblk/disks/s.yaml\n{KEY}\n"));
        assert_eq!(host.run("find /var/lib/sealblk -mindepth 1 -maxdepth 1 -type d | wc -l"), "1\n", "call {call}");
        assert_eq!(host.run("sealblk volume snapshots s | head -n 1"), "no snapshots\n", "call {call}");
    }
    assert!(round > 10, "only {round} points were tried");
}

/// A discard leaves no data in the files, and must count as a change all the same.
#[test]
fn rekey_goes_on_with_its_clone_unless_the_guest_has_discarded_sectors() {
    let host = Host::with_package();
    host.add_with_content("s", "", "image");
    let find_clone = "sealblk volume info /var/lib/sealblk/s.rekey-*";
    let clone = host.kill_rekey_with_clone(find_clone);
    assert!(clone.contains("origin"), "{clone}");
    assert!(host.fail("sealblk disk remove s --yes").contains("`sealblk disk rekey s` has not ended"));
    host.run("sealblk disk rekey s");
    assert_eq!(host.run("sealblk volume info s").lines().next(), clone.lines().next());

    assert!(host.kill_rekey_with_clone(find_clone).contains("origin"));
    host.run("systemctl start sealblk@s");
    let mut guest = Guest::connect(&host.path("run/sealblk/s"));
    assert_eq!(guest.ranges(WRITE_ZEROES, &[(0, 2048, 1)]), OK);
    drop(guest);
    host.await_no_machine("s");
    host.run(REKEY);
    assert_eq!(host.content("s"), "");
}

#[test]
fn second_host_of_a_disk_keeps_a_rekey_from_beginning_and_can_remove_the_old_disk() {
    let host = Host::with_replicas();
    host.add_with_content("s", MEMBERS, "image");
    host.run("systemctl stop sealblk@s");
    host.start_on_node_b();
    assert!(host.fail(REKEY).contains("is served on node-b"));
    assert!(host.fail("sealblk disk remove s --yes").contains("give --keep-volume"));
    assert_eq!(host.run("ls /etc/sealblk/keys"), "s.yaml\n");

    // Now node-b is on standby.
    host.run("systemctl stop sealblk@second && systemctl start sealblk@s && systemctl start sealblk@second");
    assert!(host.run(REKEY).contains("On other hosts"));
    host.run("mv /srv/second.yaml /etc/sealblk/disks && rm -r /etc/systemd/system/sealblk@second.service.d");
    host.run("sealblk disk remove second --yes && ! systemctl is-active sealblk@second");
    assert_eq!(host.content("s"), "image\n");

    host.run("cp /etc/sealblk/disks/s.yaml /srv && sealblk disk remove s --keep-volume --yes");
    host.run("cp /srv/s.yaml /etc/sealblk/disks");
    assert_eq!(host.content("s"), "image\n");
}

mod tier_system {
    use super::*;

    #[test]
    fn rekey_says_what_becomes_of_snapshots_and_clones_and_keeps_the_name() {
        let host = Host::with_package();
        let before = host.everything();
        host.add_with_content("s", "", "monday");
        host.run("sealblk volume snapshot s@monday && sealblk disk add clone --from s@monday");
        host.run(&format!("echo friday | sealblk volume import s - --raw && cp {KEY} /srv/leaked"));
        let id = host.run("sealblk volume info s | sed -n 's/^id *//p' | tr -d -");

        let mut guest = Guest::connect_as(&host.path("run/sealblk/s"), Options::FIRECRACKER);
        guest.read(0, 512);
        assert!(host.fail(REKEY).contains("its VM cannot connect again"));
        drop(guest);
        host.await_no_machine("s");
        let unchanged = host.everything();
        let asked = host.command("sealblk disk rekey s").output().unwrap();
        let said = String::from_utf8(asked.stdout).unwrap();
        assert_eq!(asked.status.code(), Some(2));
        assert!(
            said.contains("will be DELETED: monday") && said.contains("go on working: /var/lib/sealblk/clone"),
            "{said}"
        );
        assert!(host.fail("sealblk disk rekey s --cancel").contains("no change of its key is under way"));
        assert_eq!(host.everything(), unchanged);

        assert!(
            host.run(&format!("{REKEY} 2>&1"))
                .contains("still opens the old volume, which stays for /var/lib/sealblk/clone")
        );
        host.run("sealblk check-config && systemctl is-enabled sealblk@s && cmp /srv/leaked /etc/sealblk/keys/s.old-*");
        assert_eq!(Guest::connect(&host.path("run/sealblk/s")).read(0, 512)[..8], *b"friday\n\0");
        host.await_no_machine("s");
        assert!(host.fail("sealblk volume export s - --key file:/srv/leaked").contains("key"));
        assert!(!host.run("sealblk volume info s").contains("origin"));
        assert_eq!(host.run("sealblk volume snapshots s"), "no snapshots\n");
        assert!(host.run("cat /etc/sealblk/disks/s.yaml").contains(&format!("serial: {}\n", &id[..20])));
        assert_eq!(host.content("clone"), "monday\n");
        host.run("sealblk disk remove clone --yes && sealblk disk remove s --yes && rm /etc/sealblk/keys/s.old-*");
        assert_eq!(host.everything(), before);
    }
}

impl Host {
    /// Adds a disk that contains a line of text.
    pub(super) fn add_with_content(&self, name: &str, options: &str, line: &str) {
        self.run(&format!("sealblk disk add {name} --size 4M {options}"));
        self.run(&format!("echo {line} | sealblk volume import {name} - --raw"));
    }

    /// Runs a command, and kills it at the `nth` call of a system call. Returns false if it has succeeded before.
    pub(super) fn is_killed_at(&self, system_call: &str, nth: u32, command: &str) -> bool {
        let arguments = strace_arguments(system_call, nth).join(" ");
        is_killed(&self.command(&format!("strace {arguments} {command}")).output().unwrap())
    }

    pub(super) fn await_no_machine(&self, name: &str) {
        wait_until("no machine", || self.run(&format!("sealblk volume status {name}")).contains("none is connected"));
    }

    /// Leaves a change of key whose clone is made, and not filled yet. Returns the output of `find_clone`, a command that fails
    /// without a clone.
    fn kill_rekey_with_clone(&self, find_clone: &str) -> String {
        // Each claim and each fill begins to listen on a socket.
        let mut call = 1;
        loop {
            assert!(self.is_killed_at("listen", call, REKEY), "no call has left a clone");
            let found = self.command(find_clone).output().unwrap();
            if found.status.success() {
                return String::from_utf8(found.stdout).unwrap();
            }
            self.run("sealblk disk rekey s --cancel || true");
            call += 1;
        }
    }

    /// Serves the disk `s` as node-b would: as the service `sealblk@second`, whose settings this host does not see.
    pub(super) fn start_on_node_b(&self) {
        let tls = "tls-cert: /srv/tls/node-b/cert.pem\ntls-key: /srv/tls/node-b/key.pem\ntls-ca: /srv/tls/ca.pem\n";
        let id = self.run("grep ^id: /etc/sealblk/disks/s.yaml");
        self.write("srv/second.yaml", &format!("{id}root: /srv/b\nsocket: /srv/second\nkey: file:/srv/key\n{tls}"));
        self.run(&format!("cp {KEY} /srv/key && mkdir /etc/systemd/system/sealblk@second.service.d"));
        let unit = "[Service]\nExecStart=\nExecStart=/usr/bin/sealblk serve --config /srv/second.yaml\n";
        self.write("etc/systemd/system/sealblk@second.service.d/override.conf", unit);
        self.run("systemctl daemon-reload && systemctl start sealblk@second");
    }
}
