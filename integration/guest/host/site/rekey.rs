//! A new key for a running disk of a site, while its guest moves or its host dies.

use std::os::unix::net::UnixStream;
use std::process::{Child, Stdio};

use support::host::check;
use support::migration::Guest;

use super::super::rekey_in_use::SLOW_FILL;
use super::hosts::{A, B, C, Site, patiently};

#[test]
fn guest_moves_to_another_host_during_the_fill() {
    let site = Site::of_three();
    site.run(A, "sealblk disk add vm --size 64M");
    site.run(B, "sealblk disk attach vm");
    // The fill has to outlast the migration, also on a busy machine.
    site.slow_fill_down(&SLOW_FILL.replace("1M", "128K"));
    let old_id = site.hosts[A].id_of("vm");
    machine_without_a_claim_keeps_its_disk(&site);
    let guest = Guest::boot(&site.socket(A, "vm"));

    let mut migration = guest.begin_to_move_slowly(&site.socket(B, "vm"));
    assert!(site.fail(A, REKEY).contains("its VM is moving to another host"));
    migration.cancel();
    let mut guest = migration.stay();

    let command = site.switch();
    guest.assert_works();
    site.run(B, &site.remedy(A, "sealblk disk attach vm"));
    let (guest, _) = guest.move_to(&site.socket(B, "vm"));
    assert!(site.run(B, "sealblk disk info vm").contains("origin"), "the fill has ended before the move");
    site.run(B, "sed -i /^resync-rate/d /etc/sealblk/disks/vm.yaml && systemctl reload sealblk@vm");
    site.run(B, "sealblk disk fill vm");
    println!("{}", check(&command.wait_with_output().unwrap()));
    assert!([A, B, C].iter().all(|host| !site.has_copy(*host, &old_id)));
    guest.end();
}

/// As a machine that has arrived paused, and one whose service has crashed.
fn machine_without_a_claim_keeps_its_disk(site: &Site) {
    let assert_kept = || {
        let _machine = UnixStream::connect(site.socket(B, "vm")).unwrap();
        for command in ["sealblk disk remove vm --yes", REKEY] {
            assert!(site.fail(A, command).contains("a virtual machine on node-b"), "{command}");
        }
    };
    assert_kept();
    site.run(B, "mkdir /run/systemd/system/sealblk@vm.service.d");
    site.run(B, "printf '[Service]\\nRestartSec=1h' >/run/systemd/system/sealblk@vm.service.d/late.conf");
    site.run(B, "systemctl daemon-reload && systemctl kill --signal KILL sealblk@vm");
    site.run(B, "while systemctl --quiet is-active sealblk@vm; do :; done");
    assert_kept();
    site.run(B, "systemctl restart sealblk@vm");
}

#[test]
fn other_host_ends_the_fill_after_the_death_of_the_first() {
    let mut site = Site::of_three();
    site.run(A, "sealblk disk add vm --size 16M");
    site.run(A, "head --bytes 16M /dev/urandom >/srv/image && sealblk disk import vm /srv/image --raw");
    let sum = site.run(A, "tail --bytes 15M /srv/image | md5sum");
    site.slow_fill_down(SLOW_FILL);
    let old_id = site.hosts[A].id_of("vm");
    let serial = site.run(A, &format!("echo serial: {}", &old_id.replace('-', "")[..20]));
    let load = site.load(A, "vm");
    let mut command = site.switch();
    load.finish();
    site.hosts[A].cut_power();
    assert!(!command.wait().unwrap().success());

    patiently("new leader of etcd", || site.output(B, "sealblk disk attach vm").status.success());
    assert_eq!(site.run(B, "grep ^serial: /etc/sealblk/disks/vm.yaml"), serial);
    site.run(B, "sed -i /^resync-rate/d /etc/sealblk/disks/vm.yaml && systemctl restart sealblk@vm");
    let load = site.load(B, "vm");
    assert!(site.fail(B, "sealblk disk fill vm").contains("until the copy on node node-a is in sync"));
    assert!(site.has_copy(B, &old_id));

    site.hosts[A].boot_again_in_any_state();
    site.connect(A);
    patiently("end of the change", || site.output(A, REKEY).status.success());
    assert!([A, B, C].iter().all(|host| !site.has_copy(*host, &old_id)));
    load.finish();
    site.hosts[B].await_no_machine("vm");
    assert_eq!(site.run(B, "sealblk disk export vm - | tail --bytes 15M | md5sum"), sum);
}

impl Site {
    fn slow_fill_down(&self, settings: &str) {
        self.run(A, &format!("printf '{settings}' >>/etc/sealblk/disks/vm.yaml && systemctl restart sealblk@vm"));
    }

    /// Starts the command on the first host, and returns it when the disk has switched to the new key.
    fn switch(&self) -> Child {
        let mut command = self.hosts[A].command(REKEY).stdout(Stdio::piped()).spawn().unwrap();
        patiently("switch", || {
            assert!(command.try_wait().unwrap().is_none(), "the command has ended");
            self.hosts[A].run("cat /etc/sealblk/unfinished/vm.json || true").contains("\"done\"")
        });
        command
    }

    fn has_copy(&self, host: usize, volume: &str) -> bool {
        self.hosts[host].path(&format!("var/lib/sealblk/{volume}")).exists()
    }
}

const REKEY: &str = "sealblk disk rekey vm --yes";
