//! `sealblk disk map` and `disk unmap`.

use support::mapped::Application;
use support::wait_until;

use super::Host;

/// The disk is mounted by hand, so systemd does not know who needs it.
fn reboot_ends_the_users_before_the_disk(host: &mut Host) {
    // This service has no file open while it runs.
    host.run("systemd-run --unit service -p 'ExecStop=/bin/sh -c \"sleep 3; echo saved >/mnt/service\"' sleep 999");
    // systemd would end a container, or a stray process, only after the network.
    let save = |file| format!("trap 'sleep 1; echo saved >{file}; exit' TERM; touch {file}; while :; do sleep 1; done");
    let stray = "systemd-run -p DefaultDependencies=no";
    host.run(&format!("{stray} -p BindPaths=/mnt:/media sh -c \"{}\"", save("/media/container")));
    host.run(&format!("{stray} -p WorkingDirectory=/mnt sh -c \"{}\"", save("stray")));
    wait_until("the users", || ["mnt/container", "mnt/stray"].iter().all(|file| host.path(file).exists()));
    host.shut_down();
    host.boot_again();
    let features = host.run("dumpe2fs -h /run/sealblk/data.device");
    assert!(!features.contains("needs_recovery"), "{features}");
    host.run("mount /run/sealblk/data.device /mnt");
    assert_eq!(host.run("cat /mnt/service /mnt/container /mnt/stray"), "saved\n".repeat(3));
}

/// The nightly service may not freeze by itself.
fn backup_without_capabilities_freezes(host: &Host) {
    host.run("mkdir /srv/backups && echo nightly >/mnt/unflushed");
    let said =
        host.run("setpriv --bounding-set=-sys_admin sealblk backup create /var/lib/sealblk/data /srv/backups 2>&1");
    assert!(!said.contains("not frozen"), "{said}");
    let snapshot =
        host.run("rm /mnt/unflushed && sealblk volume snapshots data | grep --only-matching '^backup-[^ ]*'");
    let mount = format!("sealblk volume mount data@{} /media >/dev/null", snapshot.trim());
    assert_eq!(host.run(&format!("{mount} && cat /media/unflushed && umount /media")), "nightly\n");
}

fn kill_of_a_whole_service_leaves_nothing_frozen(host: &Host) {
    let marker = host.path("run/sealblk/data.device.frozen");
    for (name, victim) in [("first", "first"), ("second", "'sealblk-freeze@*'")] {
        // The command stops just before it would let the helper go.
        let stop = "strace --output /dev/null --trace shutdown --inject shutdown:delay_enter=600s";
        host.run(&format!("systemd-run --collect --unit {name} {stop} sealblk volume snapshot data@{name}"));
        wait_until("the snapshot", || host.run("sealblk volume snapshots data").contains(name));
        assert!(marker.exists());
        host.run(&format!("systemctl kill --kill-whom all --signal KILL {victim}"));
        wait_until("the thaw", || !marker.exists());
        host.run("touch /mnt/thawed");
    }
    host.run("systemctl kill --signal KILL second");
}

#[test]
fn commands_neither_wait_for_a_stopped_disk_nor_change_it_under_its_file_system() {
    let host = with_line_of_fstab();
    host.run("systemctl start srv-data.mount && systemctl stop sealblk@data");
    let mut writer = host.command("dd if=/dev/zero of=/srv/data/file bs=4k count=1 conv=fsync").spawn().unwrap();

    host.run("timeout 60 sealblk volume snapshot data@monday");
    for command in ["revert data@monday", "import data /etc/fstab --raw"] {
        assert!(host.fail(&format!("sealblk volume {command}")).contains("`sealblk disk unmap data`"));
    }
    assert!(host.fail("sealblk disk unmap data").contains("is in use"));
    assert!(writer.try_wait().unwrap().is_none());

    // A restart of the service would unmount the file system for a moment.
    host.run("systemctl kill --signal KILL sealblk-map@data");
    assert!(!writer.wait().unwrap().success());
    wait_until("a failed service", || host.run("systemctl show --value -p ActiveState sealblk-map@data") == "failed\n");
    wait_until("the end of the link", || !host.path("run/sealblk/data.device").is_symlink());
    assert!(host.fail("sealblk disk map data").contains("still mounted at /srv/data"));
    host.run("umount /srv/data && sealblk disk map data && systemctl start srv-data.mount && touch /srv/data/new");
    host.run("sealblk disk unmap data --force");
}

/// A host with the mapped disk `data`, and the manual's line for it.
fn with_line_of_fstab() -> Host {
    let host = Host::with_package();
    host.run("sealblk disk add data --size 64M && sealblk disk map data && mkfs.ext4 -q /run/sealblk/data.device");
    // Nobody could remove the host's files afterwards, if one of them were immutable.
    host.run("mount -t tmpfs tmpfs /srv");
    let page = include_str!("../../../docs/hosts/file-systems.md");
    host.write("etc/fstab", page.lines().find(|line| line.contains("x-systemd.requires")).unwrap());
    host.run("systemctl daemon-reload");
    host
}

#[test]
fn disk_that_comes_late_is_mounted_and_its_mount_point_takes_no_files() {
    let host = with_line_of_fstab();
    let succeeds = |command: &str| host.command(command).output().unwrap().status.success();
    wait_until("an immutable mount point", || succeeds("lsattr -d /srv/data | grep '^....i'"));
    let status = host.run("sealblk status || true");
    assert!(status.contains("the keys there are unencrypted") && !status.contains("unencrypted data"), "{status}");
    host.run("chattr -i /srv/data && mkdir /srv/data/old && chattr +i /srv/data");
    host.run("sealblk status | grep '/srv/data/old is on the host.s own drive, and takes unencrypted data'");
    host.run("chattr -i /srv/data && rmdir /srv/data/old && chattr +i /srv/data");
    host.write("etc/systemd/system/database.service", DATABASE);
    host.run("systemctl enable database && systemctl stop sealblk-map@data sealblk@data");
    host.run("mv /etc/sealblk/keys /etc/sealblk/away");
    host.fail("systemctl start database");
    assert!(host.fail("touch /srv/data/secret").contains("not permitted"));

    host.run("mv /etc/sealblk/away /etc/sealblk/keys");
    wait_until("the database", || host.path("srv/data/started").exists());
    // A disk that a person maps may be about to be repaired.
    let said =
        host.run("systemctl stop database srv-data.mount && sealblk disk unmap data 2>&1 && sealblk disk map data");
    assert!(said.contains("unless you remove the line for /srv/data"), "{said}");
    assert_eq!(host.run("systemctl list-jobs --no-legend; ls /srv/data"), "");

    host.run("mount /run/sealblk/data.device /mnt && systemctl stop --no-block sealblk-map@data");
    wait_until("the stop", || host.run("systemctl show --value -p ActiveState sealblk-map@data") == "deactivating\n");
    assert!(host.fail("sealblk disk map data").contains("until you unmount /mnt"));
    host.run("umount /mnt && sealblk disk map data");

    host.run("mkdir /srv/www");
    host.write("etc/fstab", "/run/sealblk/data.device /srv/later ext4 noauto\n/srv/later/www /srv/www none bind\n");
    wait_until("an ordinary directory", || succeeds("rmdir /srv/data"));
    assert!(!succeeds("touch /srv/later/secret") && !succeeds("touch /srv/www/secret"));
    host.run("sealblk disk unmap data && dpkg --purge sealblk && rmdir /srv/later /srv/www");
}

#[test]
fn map_waits_only_for_an_earlier_mapping_that_is_ending() {
    let host = Host::with_package();
    host.run("sealblk disk add data --size 64M");
    host.run("systemd-run --unit earlier --service-type notify sealblk map data --link /run/earlier.device");
    assert!(host.fail("sealblk disk map data").contains("end that first"));
    host.run("(sleep 1; systemctl stop earlier) & sealblk disk map data");
    host.run("sealblk disk unmap data");
}

#[test]
fn disk_at_the_directory_for_temporary_files_returns_after_a_kill() {
    let host = Host::with_package();
    host.run("sealblk disk add data --size 64M && sealblk disk map data && mkfs.ext4 -q /run/sealblk/data.device");
    // With these options, each change of a directory waits for the disk.
    host.run("mount -o sync,dirsync /run/sealblk/data.device /var/tmp && systemctl kill --signal KILL sealblk@data");
    let mut writer = host.command("touch /var/tmp/file").spawn().unwrap();
    wait_until("the write", || writer.try_wait().unwrap().is_some());
    assert!(writer.wait().unwrap().success());
    host.run("umount /var/tmp && sealblk disk unmap data");
}

mod tier_system {
    use super::*;

    #[test]
    fn mapped_disk_outlasts_its_service_and_a_reboot_until_it_is_unmapped() {
        let mut host = Host::with_package();
        let before = host.everything();
        host.run("sealblk disk add data --size 64M");
        assert!(host.run("sealblk disk map data").contains("is the block device /run/sealblk/data.device"));
        host.run(
            "sealblk disk map data && mkfs.ext4 -q /run/sealblk/data.device && mount /run/sealblk/data.device /mnt",
        );
        let application = Application::start(&host.path("mnt"));
        for event in ["reload", "restart", "kill --signal KILL"] {
            application.await_progress();
            host.run(&format!("systemctl {event} sealblk@data"));
        }
        application.await_progress();
        let flushed = application.finish();

        // The snapshot has this file only if the file system is frozen.
        host.run("echo text >/mnt/unflushed && sealblk volume snapshot data@monday && rm /mnt/unflushed");
        assert_eq!(host.run("sealblk volume mount data@monday /media >/dev/null && cat /media/unflushed"), "text\n");
        host.run("umount /media");
        backup_without_capabilities_freezes(&host);
        kill_of_a_whole_service_leaves_nothing_frozen(&host);
        assert!(host.fail("sealblk disk unmap data").contains("is in use"));
        assert!(host.fail("sealblk disk remove data --yes").contains("sealblk disk unmap data"));
        host.run("sealblk volume resize data 96M && test $(blockdev --getsize64 /run/sealblk/data.device) = 100663296");

        host.cut_power();
        host.boot_again();
        host.run("mount /run/sealblk/data.device /mnt");
        flushed.assert_in(&host.path("mnt"));
        reboot_ends_the_users_before_the_disk(&mut host);
        host.run("umount /mnt && sealblk disk unmap data");
        assert_eq!(host.run("sealblk disk unmap data"), "disk data is not mapped\n");
        host.await_no_machine("data");
        wait_until("the removal", || host.command("sealblk disk remove data --yes").output().unwrap().status.success());
        assert_eq!(host.everything(), before);
    }
}

const DATABASE: &str = "\
[Unit]
RequiresMountsFor=/srv/data
[Service]
ExecStart=touch /srv/data/started
RemainAfterExit=yes
[Install]
WantedBy=multi-user.target
";
