//! An operator adds, changes and removes disks in one folder, and makes mistakes.

use support::guest::Guest;
use support::pattern::pattern;
use support::wait_until;

use super::{Host, PACKAGES};

#[test]
fn disk_is_added_without_checksums_on_request() {
    let host = Host::with_package();
    host.run("sealblk disk add golden --size 4M --checksums off && sealblk disk snapshot golden@v1");
    host.run("sealblk disk add vm-1 --from golden@v1 --checksums off && sealblk disk add vm-2 --size 4M");
    let with_checksums = host.run("cd /var/lib/sealblk && grep --files-with-matches sums */volume.json");
    assert_eq!(with_checksums, "vm-2/volume.json\n");
}

#[test]
fn disks_are_made_from_an_image_and_from_each_other_by_their_names() {
    let host = Host::with_package();
    let before = host.everything();
    host.run("echo image >/root/image.raw && truncate --size 8M /root/image.raw");
    assert!(host.fail("sealblk disk add golden --from /root/image.raw").contains("ProtectHome"));
    host.run("mv /root/image.raw /srv && cd /srv && sealblk disk add golden --from image.raw");
    host.run("sealblk volume fill golden && rm /srv/image.raw && sealblk volume snapshot golden v1");
    let open = host.run("ls -l /proc/$(systemctl show --value -p MainPID sealblk@golden)/fd");
    assert!(!open.contains("image.raw") && !host.run("sealblk volume status golden").contains("origin"), "{open}");
    host.run("sealblk disk add vm-7 --from golden@v1 --size 16M && sealblk disk add vm-8 --from golden@v1");
    assert!(host.fail("sealblk disk add vm-9 --from golden@v2").contains("no snapshot v2"));
    host.run("sealblk check-config && sealblk volume delete-snapshot golden v1 && sealblk disk remove vm-8 --yes");
    assert!(host.run("sealblk volume snapshots golden").contains("vm-7, filled to 0 %"));

    // The helper of the service finds the parent's.
    let mut guest = Guest::connect(&host.path("run/sealblk/vm-7"));
    host.run("systemctl reload sealblk@vm-7 && sealblk volume fill vm-7");
    wait_until("the end of the snapshot", || host.run("sealblk volume snapshots golden") == "no snapshots\n");
    assert_eq!(guest.read(0, 512)[..7], *b"image\n\0");
    drop(guest);
    wait_until("no machine", || host.run("sealblk volume status vm-7").contains("none is connected"));

    host.run("sealblk volume snapshot vm-7 v1 && sealblk disk add vm-8 --from vm-7@v1");
    assert!(host.run("sealblk disk remove vm-7 --yes").contains("Its clones still read it"));
    let kept = host.run("sealblk volume gc");
    assert!(kept.contains(".deleted-") && kept.contains("/vm-8, which is not filled yet"), "{kept}");
    host.run("echo u vm-8 - | systemd-sysusers - && cp /etc/sealblk/keys/vm-8.yaml /srv/key");
    host.run("chown -R vm-8 /srv/key /var/lib/sealblk/vm-8");
    let said = host.fail("setpriv --reuid vm-8 sealblk volume export /var/lib/sealblk/vm-8 - --key file:/srv/key");
    assert!(said.contains("Permission denied") && said.contains("fill the clone"), "{said}");
    host.run("chown -R root /var/lib/sealblk/vm-8");
    assert_eq!(host.run("systemctl restart sealblk@vm-8 && sealblk volume export vm-8 - | tr -d '\\0'"), "image\n");
    host.run("sealblk disk remove vm-8 --yes && sealblk disk remove golden --yes");
    assert_eq!(host.everything(), before);
}

#[test]
fn disk_is_made_from_a_volume_without_settings_with_its_source_key() {
    let host = Host::with_package();
    host.run(
        "sealblk key generate --output /srv/key && sealblk volume create /srv/golden --size 4M --key file:/srv/key",
    );
    host.run("echo image | sealblk volume import /srv/golden - --raw --key file:/srv/key");
    host.run("sealblk volume snapshot /srv/golden@v1");
    let before = host.everything();
    assert!(host.fail("sealblk disk add vm-7 --from /srv/golden@v1").contains("--source-key"));
    assert!(
        host.fail("sealblk disk add vm-7 --from /srv/key --source-key file:/srv/key").contains("an image has no key")
    );
    assert_eq!(host.everything(), before);
    host.run("sealblk disk add vm-7 --from /srv/golden@v1 --source-key file:/srv/key");
    assert_eq!(host.content("vm-7"), "image\n");
}

#[test]
fn commands_find_a_disk_by_its_name_also_beside_its_folder() {
    let host = Host::with_package();
    host.run("sealblk disk add e --size 16M");
    host.run("cd /var/lib/sealblk && echo image | sealblk volume import e - --raw");
    assert_eq!(host.run("sealblk volume info e"), host.run("sealblk volume info /var/lib/sealblk/e"));
    // Another folder of that name gets no key.
    host.run("cp --archive /var/lib/sealblk/e /srv");
    assert!(host.fail("cd /srv && sealblk volume export e -").contains("--key"));
}

#[test]
fn disk_with_a_user_of_its_own_is_removed_as_a_whole() {
    let host = Host::with_package();
    let before = host.everything();
    host.run("sealblk disk add vm-1 --size 16M && mkdir /etc/systemd/system/sealblk@vm-1.service.d");
    let section = include_str!("../../../docs/hosts/settings.md").split_once("## Change the user").unwrap().1;
    let mut blocks = section.split("```").skip(1).step_by(2).map(|block| block.split_once('\n').unwrap().1);
    host.write("etc/systemd/system/sealblk@vm-1.service.d/override.conf", blocks.next().unwrap());
    host.run(&format!("set -e; systemctl daemon-reload; {}", blocks.next().unwrap()));
    host.run("sealblk disk remove vm-1 --yes");
    assert_eq!(host.everything(), before);
    host.run("sealblk disk add vm-1 --size 16M");
}

#[test]
fn settings_that_cannot_work_are_found_and_refused() {
    let host = Host::with_package();
    host.run("sealblk disk add vm-1 --size 64M");
    let (file, process) = ("/etc/sealblk/disks/vm-1.yaml", host.main_process());
    host.run(&format!("cp {file} /good.yaml && sed -i 's|^socket:.*|socket: /run/sealblk/other|' {file}"));
    assert!(host.run("sealblk check-config").contains("needs a restart: the disk is served on /run/sealblk/vm-1"));
    let reload = host.command("timeout 60 systemctl reload sealblk@vm-1").output().unwrap();
    assert_eq!(reload.status.code(), Some(1), "{reload:?}");
    wait_until("the reason", || host.run("journalctl -u sealblk@vm-1").contains("A running disk keeps its socket"));
    let upkeep = host.run("systemctl show --value --property MainPID sealblk-upkeep");
    let others = format!("grep -lx sealblk /proc/[0-9]*/comm | cut -d/ -f3 | grep -vx {}", upkeep.trim());
    assert_eq!(host.run(&others), process);
    assert_eq!(host.run("ls /run/sealblk | grep -c other || true"), "0\n");
    host.run(&format!("cp /good.yaml {file} && systemctl reload sealblk@vm-1"));

    let second = |changes: &str| {
        host.run(&format!("sed '{changes}' {file} >/etc/sealblk/disks/vm-2.yaml"));
        let output = host.command("sealblk check-config /etc/sealblk/disks/vm-2.yaml").output().unwrap();
        (output.status.success(), String::from_utf8(output.stdout).unwrap())
    };
    let create = |dir: &str| format!("sealblk volume create {dir} --size 1M --key file:/etc/sealblk/keys/vm-1.yaml");
    host.run(&[create("/home/vm-2"), create("/srv/vm-2"), "ln -s /home/vm-2 /srv/link".to_owned()].join(" && "));
    let elsewhere = |dir: &str| format!("s|^dir:.*|dir: {dir}|; s|run/sealblk/vm-1|run/sealblk/vm-2|");
    for (changes, expected) in [
        (elsewhere("/var/lib/sealblk/vm-1/"), "vm-1.yaml has the same volume"),
        ("s|^dir:.*|dir: /srv/vm-2|".to_owned(), "vm-1.yaml has the same socket"),
        (elsewhere("/home/vm-2"), "line 1: the service cannot write to /home/vm-2, because of ProtectHome="),
        (elsewhere("/srv/link"), "line 1: the service cannot write to /home/vm-2"),
    ] {
        let (is_ok, said) = second(&changes);
        assert!(!is_ok && said.contains(expected), "{changes}: {said}");
    }
    assert!(second(&elsewhere("/srv/vm-2")).0);
    // An operator may let the service see more.
    host.run("mkdir /etc/systemd/system/sealblk@vm-2.service.d");
    host.write("etc/systemd/system/sealblk@vm-2.service.d/override.conf", "[Service]\nProtectHome=no\n");
    host.run("systemctl daemon-reload");
    assert!(second(&elsewhere("/home/vm-2")).0);
    host.run("systemctl start sealblk@vm-2");
}

#[test]
fn disk_without_its_key_is_tried_again_by_a_timer_until_it_is_stopped() {
    let host = Host::with_package();
    let before = host.everything();
    host.run("sealblk disk add vm-1 --size 64M");
    let state = |unit: &str| host.run(&format!("systemctl show --property ActiveState --value sealblk@vm-1.{unit}"));
    let lose_key = || {
        host.run("mv /etc/sealblk/keys/vm-1.yaml / && systemctl kill --signal KILL sealblk@vm-1");
        // A service that is restarted again and again never has this state.
        wait_until("the failure", || state("service") == "failed\n" && state("timer") == "active\n");
    };
    lose_key();
    host.run("systemctl stop sealblk@vm-1");
    assert_eq!(state("timer"), "inactive\n");

    host.run("mkdir /etc/systemd/system/sealblk@.timer.d");
    host.write("etc/systemd/system/sealblk@.timer.d/override.conf", "[Timer]\nOnUnitInactiveSec=2s\n");
    host.run("systemctl daemon-reload && mv /vm-1.yaml /etc/sealblk/keys && systemctl start sealblk@vm-1");
    lose_key();
    let tries = || host.run("journalctl -u sealblk@vm-1").matches("cannot read key file").count();
    wait_until("more tries", || tries() >= 4);
    host.run("mv /vm-1.yaml /etc/sealblk/keys");
    wait_until("the disk", || state("service") == "active\n");
    // A process that ends in order is not started again.
    host.run("systemctl kill --signal TERM sealblk@vm-1");
    wait_until("the end", || state("service") == "inactive\n" && state("timer") == "inactive\n");

    // A disk that has lost its key can be removed, with the sockets that its process has left.
    host.run("systemctl start sealblk@vm-1");
    lose_key();
    host.run("sealblk disk remove vm-1 --yes");
    assert_eq!(host.everything(), before);
}

mod tier_system {
    use super::*;

    #[test]
    fn disk_is_added_and_removed_as_a_whole() {
        let host = Host::with_package();
        let before = host.everything();
        let said = host.run("sealblk disk add vm-7 --size 64M");
        assert!(said.contains("is served on /run/sealblk/vm-7") && said.contains("Back it up"), "{said}");
        assert_eq!(
            host.run("systemctl is-enabled sealblk@vm-7; stat -c '%G %a' /run/sealblk/vm-7"),
            "enabled\nkvm 660\n"
        );
        host.run(
            "sealblk check-config && echo image | sealblk volume import vm-7 - --raw && sealblk volume resize vm-7 128M",
        );
        assert_eq!(host.run("sealblk volume export vm-7 - | tr -d '\\0'"), "image\n");
        assert!(host.fail("sealblk disk add vm-7 --size 1G").contains("/etc/sealblk/disks/vm-7.yaml exists"));
        // A script that deletes a folder of this name somewhere else must not hit the disk.
        assert!(host.fail("sealblk volume delete vm-7 --yes").contains("is not a volume"));

        let mut guest = Guest::connect(&host.path("run/sealblk/vm-7"));
        guest.write(100 << 20, &pattern(1, 4096));
        assert!(host.run("sealblk volume status vm-7 --json").contains("\"size_bytes\": 134217728"));
        assert!(host.fail("sealblk disk remove vm-7 --yes").contains("uses it: shut that down first"));
        assert!(guest.read(100 << 20, 4096) == pattern(1, 4096));
        drop(guest);
        wait_until("no machine", || host.run("sealblk volume status vm-7").contains("none is connected"));
        assert!(host.fail("sealblk disk remove vm-7").contains("confirm with --yes"));
        host.run("systemctl is-active sealblk@vm-7 && sealblk disk remove vm-7 --yes");
        assert_eq!(host.everything(), before);
        assert!(host.fail("sealblk disk remove vm-7 --yes").contains("has no disk vm-7"));

        // The volume cannot be made; the service cannot start; the user has no rights.
        assert!(host.fail("sealblk disk add vm-7 --size 1000").contains("sector size"));
        host.run("sealblk key generate --output /root/key.yaml");
        let error = host.fail("sealblk disk add vm-7 --size 64M --key file:/root/key.yaml");
        assert!(error.contains("/root/key.yaml") && error.contains("ProtectHome"), "{error}");
        host.run("mkdir /etc/systemd/system/sealblk@vm-8.service.d");
        host.write("etc/systemd/system/sealblk@vm-8.service.d/override.conf", "[Service]\nExecStartPre=/bin/false\n");
        assert!(host.fail("sealblk disk add vm-8 --size 64M").contains("cannot start sealblk@vm-8.service"));
        assert!(host.fail("setpriv --reuid 65534 sealblk disk add vm-7 --size 64M").contains("only root"));
        assert_eq!(host.everything(), before);

        // Keys that something else needs stay.
        let key = "/etc/sealblk/keys/vm-7.yaml";
        host.run(&format!("sealblk disk add vm-7 --size 64M && sealblk disk add vm-9 --size 64M --key file:{key}"));
        assert!(host.run("sealblk disk remove vm-7 --yes").contains("stays, as disk vm-9 has it, too"));
        assert!(host.fail("sealblk disk add vm-7 --size 64M").contains("use that key with --key"));
        host.run(&format!("sealblk disk remove vm-9 --yes && sealblk disk add vm-7 --size 64M --key file:{key}"));
        host.run("cp --archive /var/lib/sealblk/vm-7 /var/lib/sealblk/monday");
        assert!(host.run("sealblk disk remove vm-7 --yes").contains("stays, as it opens /var/lib/sealblk/monday, too"));
        host.run(&format!("sealblk volume export /var/lib/sealblk/monday - --key file:{key} >/dev/null"));
    }
}

impl Host {
    pub(super) fn with_package() -> Host {
        let host = Host::boot("debian-host", PACKAGES);
        host.install_package();
        host.run("echo g kvm - | systemd-sysusers -");
        host
    }

    /// Runs a command that must fail, and returns its error.
    pub(super) fn fail(&self, command: &str) -> String {
        support::nodes::fail(&mut self.command(command))
    }

    /// The files and services that disks have.
    pub(super) fn everything(&self) -> String {
        self.run(
            "find /etc/sealblk /var/lib/sealblk /run/sealblk /etc/systemd/system/*.wants \
             ! -name '.upkeep-*' ! -name '.etcd-state*' ! -name '.duties*' ! -path /etc/sealblk/links | sort; \
             systemctl list-units --plain --no-legend 'sealblk@*'",
        )
    }
}
