//! The Debian package, on a host of its own with systemd. A guest keeps its disk while the service is reloaded, restarted
//! and killed. Needs root.

mod attach;
mod backups;
mod confined;
mod copies;
mod disks;
mod driver;
mod key_power_cuts;
mod kubevirt;
mod last_release;
mod libvirt;
mod listener;
mod lookalikes;
mod map;
mod metrics;
mod package;
mod rekey;
mod rekey_in_use;
mod rename;
mod rpm;
mod site;
mod test_packages;

use std::io::{Read, Write};
use std::ops::{Deref, DerefMut};
use std::os::unix::net::UnixStream;

use support::guest::Guest;
use support::host::{PACKAGES, copy_package_to};
use support::machine::{Machine, Start};
use support::pattern::pattern;

const SETTINGS: &str = "\
dir: /var/lib/sealblk/vm-1
socket: /run/sealblk/vm-1
socket-group: kvm
key: file:/etc/sealblk/keys/vm-1.yaml
";

/// As the documentation describes it.
#[test]
fn disk_of_package_can_have_user_of_its_own() {
    let host = Host::boot("debian-host", PACKAGES);
    host.install_package();
    host.run("echo g kvm - | systemd-sysusers -");
    host.run("sealblk key generate --output /etc/sealblk/keys/vm-1.yaml");
    host.run("sealblk volume create /var/lib/sealblk/vm-1 --size 64M --key file:/etc/sealblk/keys/vm-1.yaml");
    host.write("etc/sealblk/disks/vm-1.yaml", SETTINGS);
    host.run("systemctl start sealblk@vm-1");

    let page = include_str!("../../../docs/hosts/settings.md");
    let section = page.split("# Change the user\n").nth(1).unwrap();
    let mut blocks = section.split("\n```").skip(1).step_by(2).map(|block| block.split_once('\n').unwrap());
    let (Some(("ini", settings)), Some(("sh", commands))) = (blocks.next(), blocks.next()) else {
        panic!("the section has no settings and commands");
    };
    // As `systemctl edit` does.
    host.run("mkdir /etc/systemd/system/sealblk@vm-1.service.d");
    host.write("etc/systemd/system/sealblk@vm-1.service.d/override.conf", settings);
    host.run("systemctl daemon-reload");
    host.run(commands);
    assert_eq!(host.run("stat --format '%U %G %a' /run/sealblk/vm-1/blk"), "vm-1 kvm 660\n");
    let mut guest = Guest::connect(&host.path("run/sealblk/vm-1/blk"));
    let data = pattern(1, 65536);
    guest.write(0, &data);
    host.run("systemctl reload sealblk@vm-1");
    assert!(guest.read(0, data.len()) == data);
    drop(guest);
    // A front end that reads no answers makes the stop last longer than the unit's timeout.
    let mut front_end = UnixStream::connect(host.path("run/sealblk/vm-1/blk")).unwrap();
    let get_features = [1u32, 1, 0].map(u32::to_ne_bytes).concat();
    front_end.write_all(&get_features.repeat(2000)).unwrap();
    front_end.read_exact(&mut [0]).unwrap();
    host.run("systemctl stop sealblk@vm-1");
    assert_eq!(host.run("systemctl show --property Result --value sealblk@vm-1"), "success\n");
    for command in ["snapshot vm-1@a", "revert vm-1@a", "resize vm-1 128M", "scrub vm-1"] {
        host.run(&format!("sealblk disk {command}"));
        assert_eq!(host.run("find /var/lib/sealblk/vm-1 ! -user vm-1"), "", "{command}");
    }
}

#[test]
fn package_has_units_manual_and_completions() {
    let host = Host::boot("debian-host", PACKAGES);
    host.install_package();
    // Finds the pages of the manual that the units name, too.
    let units = "sealblk@vm-1.service sealblk-replica.service sealblk-csi.service sealblk-metrics.service \
                 sealblk-upkeep.service sealblk-map@vm-1.service sealblk-backup.service sealblk-backup.timer \
                 sealblk-freeze.socket sealblk-freeze@1.service sealblk-status.service sealblk-status.timer \
                 sealblk-keys.service sealblk-sockets.service sealblk-unlock.service run-sealblk.unlocked.mount";
    assert_eq!(host.run(&format!("systemd-analyze verify {units} 2>&1")), "");
    let page = host.run("MANWIDTH=100 man sealblk-serve");
    assert!(page.contains("--socket-group <GROUP>") && page.contains("\n       sealblk serve disk --socket"), "{page}");
    let pages = host.run("ls /usr/share/man/man1");
    assert!(pages.contains("sealblk-volume-create.1.gz") && !pages.contains("generate-docs"), "{pages}");
    for (shell, completion) in [
        (
            "bash",
            ". /usr/share/bash-completion/bash_completion; _completion_loader sealblk; COMP_WORDS=(sealblk volume cr); \
             COMP_CWORD=2; _clap_complete_sealblk sealblk cr volume; echo ${COMPREPLY[@]}",
        ),
        (
            "zsh",
            "autoload -Uz compinit; compinit -u -D; _describe() { print -l ${(P)3} }; words=(sealblk volume cr); CURRENT=3; \
             $_comps[sealblk]",
        ),
        ("fish", "complete --do-complete 'sealblk volume cr'"),
    ] {
        let output = host.enter(shell).args(["-c", completion]).output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && text.contains("create"), "{shell}: {output:?}");
    }

    // The service of a node with copies.
    host.run("sealblk tls bootstrap /etc/sealblk/tls --node node-a");
    let tls = "/etc/sealblk/tls";
    let settings = format!(
        "root: /var/lib/sealblk\nlisten: 127.0.0.1:7420\ntls-cert: {tls}/node-a/cert.pem\ntls-key: {tls}/node-a/key.pem\n\
         tls-ca: {tls}/ca.pem\n"
    );
    host.write("etc/sealblk/replica.yaml", &settings);
    assert_eq!(host.run("sealblk check-config"), "/etc/sealblk/replica.yaml: ok\n");
    host.run("systemctl start sealblk-replica && sealblk replica status /var/lib/sealblk");
    host.run("systemctl stop sealblk-replica");
}

mod tier_system {
    use super::*;

    #[test]
    fn guest_keeps_disk_of_package_through_reload_restart_and_kill() {
        let host = Host::boot("debian-host", PACKAGES);
        host.install_package();
        // As Debian's QEMU does.
        host.run("echo g kvm - | systemd-sysusers -");
        host.run("sealblk key generate --output /etc/sealblk/keys/vm-1.yaml");
        host.run("sealblk volume create /var/lib/sealblk/vm-1 --size 64M --key file:/etc/sealblk/keys/vm-1.yaml");
        host.write("etc/sealblk/disks/vm-1.yaml", SETTINGS);
        assert_eq!(host.run("sealblk check-config"), "/etc/sealblk/disks/vm-1.yaml: ok\n");
        host.run("systemctl enable --now sealblk@vm-1");

        let socket = host.path("run/sealblk/vm-1");
        let job = include_str!("job.sh");
        let mut guest = Machine { disk: &socket, queues: 2, start: Start::Kernel, job }.boot();
        guest.booted();
        let mut process = host.main_process();
        for (name, command) in [
            ("reload", "systemctl reload sealblk@vm-1"),
            ("restart", "systemctl restart sealblk@vm-1"),
            ("reload-again", "systemctl reload sealblk@vm-1"),
            // Of a process that systemd has not started itself.
            ("kill", "systemctl kill --signal KILL sealblk@vm-1"),
        ] {
            guest.answer_to("next", name);
            host.run(command);
            guest.ok(name);
            let next = host.main_process();
            assert_ne!(next, process, "{name}");
            process = next;
        }

        // A reload with a mistake fails, and the disk is served as before.
        host.write("etc/sealblk/disks/vm-1.yaml", &format!("{SETTINGS}seriel: vm-1\n"));
        let output = host.command("systemctl reload sealblk@vm-1").output().unwrap();
        assert!(!output.status.success());
        let checked = host.command("sealblk check-config").output().unwrap();
        let text = String::from_utf8(checked.stdout).unwrap();
        assert!(
            !checked.status.success() && text.contains("vm-1.yaml, line 5: unexpected argument '--seriel'"),
            "{text}"
        );
        assert_eq!(host.main_process(), process);
        guest.answer_to("next", "go-on");
        guest.ok("go-on");
        guest.answer_to("next", "end");
        guest.done();

        // systemd waits for the end of a process that it has not started itself, too.
        host.write("etc/sealblk/disks/vm-1.yaml", SETTINGS);
        host.run("systemctl reload sealblk@vm-1 && systemctl stop sealblk@vm-1");
        assert_eq!(host.run("systemctl show --property Result --value sealblk@vm-1"), "success\n");
    }
}

/// A Debian on which the package gets installed. The modules of this folder add the steps that their tests share.
struct Host(support::host::Host);

impl Host {
    fn boot(name: &str, packages: &str) -> Host {
        Host(support::host::Host::boot(name, packages))
    }

    /// Packages the program under test, and installs it. dpkg refuses a package whose dependencies are missing.
    fn install_package(&self) {
        self.copy_package();
        self.run("dpkg --install /sealblk.deb");
    }

    /// Puts the package at `/sealblk.deb`. The first test of a run that needs the package makes it.
    fn copy_package(&self) {
        copy_package_to(&self.path("sealblk.deb"));
    }

    fn main_process(&self) -> String {
        self.run("systemctl show --property MainPID --value sealblk@vm-1")
    }
}

impl Deref for Host {
    type Target = support::host::Host;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Host {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}
