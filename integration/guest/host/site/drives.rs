//! Three hosts with three drives each. There is no spare node, so each lost copy is made anew on its own host.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use support::guest::Guest;
use support::loopback::{self, Frozen};
use support::pattern::pattern;

use super::hosts::{A, B, C, Site, patiently};
use super::status::SCRAPE;

#[test]
fn guest_goes_on_while_drives_are_pulled_frozen_filled_swapped_and_replaced() {
    let mut site = Site::with_drives();
    let load = site.load(A, "vm");
    let stories = [
        pulled_drive_is_replaced,
        frozen_drive_does_not_hold_up_a_restart,
        full_drive_gives_its_copy_away,
        swapped_drives_keep_their_copies,
        drained_drive_is_replaced,
    ];
    for story in stories {
        story(&mut site);
        site.await_well(&[A, B, C]);
        load.await_progress();
        println!("the longest request took {:.1?}", load.longest());
    }
    load.finish();
    site.assert_all_copies_have_data();
}

#[test]
fn host_serves_its_disk_after_a_boot_without_the_drive() {
    let mut site = Site::with_drives();
    let drive = site.drive_of(A, "vm");
    site.run(A, &format!("sed -i 's|^/srv/{drive} |/srv/absent |' /etc/fstab"));
    site.reboot(A);
    patiently("start of the disk", || site.output(A, "systemctl is-active sealblk@vm").status.success());
    let load = site.load(A, "vm");
    site.await_finding(&drive, "is not mounted");
    site.await_renewal(A, &drive);
    assert_eq!(site.run(A, &format!("ls -A {DRIVES}/{drive}")), "");

    site.run(A, &format!("mount /srv/{drive} {DRIVES}/{drive}"));
    site.await_no_copy_on(A, &drive);
    site.await_well(&[A]);
    load.finish();
    site.assert_all_copies_have_data();
}

#[test]
fn survivor_that_was_making_its_copy_anew_recovers_the_site_with_its_former_copy() {
    let mut site = Site::of_three();
    site.add_drive(C, "old");
    site.add_disk(A, "vm");
    let slow = r"resync-rate-min: 1M\nresync-rate-max: 1M\n";
    site.run(A, &format!("printf '{slow}' >>/etc/sealblk/disks/vm.yaml && systemctl restart sealblk@vm"));
    site.run(A, "sealblk disk resize vm 64M");
    let content = pattern(2, 1 << 20);
    let offsets = (44..64).map(|mebibytes| mebibytes << 20);
    let mut guest = Guest::connect(&site.socket(A, "vm"));
    offsets.clone().for_each(|offset| guest.write(offset, &content));
    guest.flush();
    drop(guest);
    site.add_drive(C, "new");
    site.run(C, "sealblk drive drain default/old --no-wait");
    patiently("new copy", || site.drive_of(C, "vm") == "new");
    site.hosts[A].cut_power();
    site.hosts[B].cut_power();

    let recovered = site.output(C, "sealblk site recover --yes");
    assert!(
        !recovered.status.success()
            && String::from_utf8_lossy(&recovered.stdout).contains("newer: run `sealblk disk recover` there")
    );
    site.run(C, "sealblk drive recall vm --yes && sealblk disk salvage vm --yes && sealblk disk attach vm");
    let mut guest = Guest::connect(&site.socket(C, "vm"));
    for offset in offsets {
        assert!(guest.read(offset, content.len()) == content);
    }
}

#[test]
fn plan_of_an_outdated_survivor_names_the_lost_snapshot_and_its_clone() {
    let mut site = Site::of_three();
    site.add_disk(A, "vm");
    site.run(C, "systemctl stop sealblk-replica");
    Guest::connect(&site.socket(A, "vm")).write(0, &pattern(2, 4096));
    site.run(A, "sealblk disk snapshot vm@late && sealblk disk add child --from vm@late --copies 2");
    patiently("the clone in the survivor's etcd", || site.run(C, "sealblk disk list --all").contains("child"));
    site.hosts[A].cut_power();
    site.hosts[B].cut_power();
    let plan = String::from_utf8(site.output(C, "sealblk site recover").stdout).unwrap();
    assert!(plan.contains("LOST, too: late.") && plan.contains("written or filled: child."), "{plan}");
}

/// The drive has the copy that the disk's own process holds.
fn pulled_drive_is_replaced(site: &mut Site) {
    let drive = site.drive_of(A, "vm");
    let others = site.folder_of(A, "idle");
    loopback::run(Command::new("xfs_io").args(["-x", "-c", "shutdown"]).arg(site.mount_point(A, &drive)));
    site.await_finding(&drive, "fails");
    site.await_renewal(A, &drive);
    assert_eq!(site.folder_of(A, "idle"), others);
    site.run(A, &format!("sealblk drive remove default/{drive}"));
    site.run(A, &format!("umount --lazy {DRIVES}/{drive} && rm /srv/{drive}"));
    site.add_drive(A, &drive);
}

fn frozen_drive_does_not_hold_up_a_restart(site: &mut Site) {
    let drive = site.drive_of(B, "vm");
    let others = site.folder_of(B, "idle");
    let mount_point = site.mount_point(B, &drive);
    let frozen = Frozen::freeze(&mount_point);
    patiently("loss of the frozen copy", || !site.is_whole("vm"));
    let begun = Instant::now();
    site.run(B, "systemctl restart sealblk-replica");
    assert!(begun.elapsed() < RESTART_TIME_MAX);
    site.await_finding(&drive, "hangs");
    site.await_renewal(B, &drive);
    assert_eq!(site.folder_of(B, "idle"), others);
    drop(frozen);
    site.await_no_copy_on(B, &drive);
}

fn full_drive_gives_its_copy_away(site: &mut Site) {
    let drive = site.drive_of(C, "vm");
    let filling = loopback::fill(&site.mount_point(C, &drive));
    site.await_renewal(C, &drive);
    site.await_no_copy_on(C, &drive);
    fs::remove_file(filling).unwrap();
}

fn swapped_drives_keep_their_copies(site: &mut Site) {
    let [one, other] = DISKS.map(|disk| site.drive_of(C, disk));
    assert_ne!(one, other);
    let folders = DISKS.map(|disk| site.folder_of(C, disk));
    site.run(C, &format!("sed -i 's|^/srv/{one} |/srv/{other} |; t; s|^/srv/{other} |/srv/{one} |' /etc/fstab"));
    site.reboot(C);
    patiently("swap", || site.drive_of(C, "vm") == other && site.drive_of(C, "idle") == one);
    site.await_whole();
    assert_eq!(DISKS.map(|disk| site.folder_of(C, disk)), folders);
}

fn drained_drive_is_replaced(site: &mut Site) {
    let drive = site.drive_of(A, "vm");
    site.add_drive(A, "new");
    site.run(A, &format!("timeout 180 sealblk drive drain default/{drive}"));
    assert!(site.is_whole("vm") && site.drive_of(A, "vm") != drive);
    site.run(A, &format!("sealblk drive remove default/{drive}"));
    patiently("unmount", || site.output(A, &format!("umount {DRIVES}/{drive}")).status.success());
    patiently("end of the drive", || !site.lists(A, &drive));
    site.add_disk(A, "late");
    assert!(["vm", "late"].iter().any(|disk| site.drive_of(A, disk) == "new"));
}

impl Site {
    /// Mounts the drives while all services run, and adds two disks.
    fn with_drives() -> Site {
        let site = Site::of_three();
        for host in [A, B, C] {
            site.run(host, "echo 'replace-after: 15s' >>/etc/sealblk/upkeep.yaml && systemctl restart sealblk-upkeep");
            for drive in ["one", "two", "three"] {
                site.add_drive(host, drive);
            }
        }
        for disk in DISKS {
            site.add_disk(A, disk);
        }
        for host in [A, B, C] {
            assert_ne!(site.drive_of(host, "vm"), site.drive_of(host, "idle"));
        }
        patiently("metrics of the drives", || site.hosts[B].run(SCRAPE).contains("default/three"));
        site.await_well(&[A]);
        site
    }

    /// Makes a file system in a file of the host, and mounts it by a line in fstab.
    fn add_drive(&self, host: usize, drive: &str) {
        let image = self.hosts[host].path(&format!("srv/{drive}"));
        File::create(&image).unwrap().set_len(DRIVE_BYTES).unwrap();
        loopback::run(Command::new("mkfs.ext4").args(["-q", "-b", "4096", "-m", "0"]).arg(&image));
        let line = format!("/srv/{drive} {DRIVES}/{drive} ext4 loop,nofail");
        self.hosts[host].run(&format!("grep -qs '{line}' /etc/fstab || echo '{line}' >>/etc/fstab"));
        self.hosts[host].run(&format!("mkdir -p {DRIVES}/{drive} && mount {DRIVES}/{drive}"));
        patiently("new drive", || self.lists(host, drive));
    }

    /// Whether `drive list` has a drive.
    fn lists(&self, host: usize, drive: &str) -> bool {
        let node = ["node-a", "node-b", "node-c"][host];
        let name = format!("default/{drive}");
        self.said("sealblk drive list").lines().any(|line| line.contains(node) && line.contains(&name))
    }

    /// The top of a mounted drive, as it is found from outside.
    fn mount_point(&self, host: usize, drive: &str) -> PathBuf {
        self.hosts[host].run(&format!("mountpoint {DRIVES}/{drive}"));
        self.hosts[host].path(&DRIVES[1..]).join(drive)
    }

    /// The name of the drive to which the link of a copy leads. Empty if it leads to none.
    fn drive_of(&self, host: usize, disk: &str) -> String {
        let link = format!("/var/lib/sealblk/{}", self.hosts[A].id_of(disk));
        let folder = self.hosts[host].run(&format!("env --chdir={link} pwd -P || true"));
        folder.strip_prefix(DRIVES).and_then(|below| below.split('/').nth(1)).unwrap_or_default().to_owned()
    }

    /// The inode and the birth of a copy's folder, which change if the copy is made anew.
    fn folder_of(&self, host: usize, disk: &str) -> String {
        self.hosts[host].run(&format!("stat --format '%i %w' /var/lib/sealblk/{}/", self.hosts[A].id_of(disk)))
    }

    fn await_finding(&self, drive: &str, fault: &str) {
        let name = format!("default/{drive}");
        let is_finding = |line: &str| line.contains(&name) && line.contains(fault);
        patiently("finding of the drive", || self.said("sealblk status").lines().any(is_finding));
        self.output(A, "sealblk status; sealblk drive list");
    }

    /// Waits until the guest's copy is in sync on another drive than `old`.
    fn await_renewal(&self, host: usize, old: &str) {
        patiently("copy on another drive", || !["", old].contains(&self.drive_of(host, "vm").as_str()));
        self.await_whole();
    }

    fn await_no_copy_on(&self, host: usize, drive: &str) {
        let id = self.hosts[A].id_of("vm");
        patiently("deletion of the former copy", || {
            !self.hosts[host].run(&format!("ls -A {DRIVES}/{drive}")).contains(&id)
        });
    }

    fn await_whole(&self) {
        patiently("whole disks", || DISKS.iter().all(|disk| self.is_whole(disk)));
    }

    fn is_whole(&self, disk: &str) -> bool {
        self.said(&format!("sealblk disk status {disk}")).contains("3 of 3")
    }

    /// The output of a command on the first host, whatever its exit status.
    fn said(&self, line: &str) -> String {
        self.hosts[A].run(&format!("{line} || true"))
    }

    fn assert_all_copies_have_data(&self) {
        for disk in DISKS {
            self.hosts[A].await_no_machine(disk);
            self.assert_has_data(A, disk);
            self.run(A, &format!("sealblk disk scrub {disk}"));
        }
    }
}

const DISKS: [&str; 2] = ["vm", "idle"];
const DRIVES: &str = "/var/lib/sealblk/_drives/default";
/// A new disk needs a drive with 256 MiB of room.
const DRIVE_BYTES: u64 = 384 << 20;
/// The replica gives a drive 30 seconds, and systemd then waits for 20.
const RESTART_TIME_MAX: Duration = Duration::from_secs(90);
