//! The copy on the guest's own host is damaged, or its drive dies or hangs. One guest stays connected, and goes on with the
//! other copies.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use disk_format::LockHolder;
use model::{MemberState, View};
use rustix::process::Signal;
use support::clones::{MIB, assert_reads};
use support::configuration::Configuration;
use support::guest::Guest;
use support::loopback::{BindMount, run};
use support::mapped::Mapped;
use support::nodes::{Writer, name};
use support::pattern::pattern;
use support::rot::put_back;
use support::served::Served;
use support::site::{Disk, Site};
use support::volume::Volume;
use support::wait_until;
use view_store::{FileViews, Swap, ViewStore};
use virtio_bindings::virtio_blk::VIRTIO_BLK_T_DISCARD;

#[test]
fn good_copy_does_not_leave_for_one_on_a_dead_drive() {
    let drive = Drive::new();
    let (site, _mounted) = site_on(&drive);
    assert_good_copy_stays(site, |_, _| drive.die());
}

/// Harms the host's own copy under a quiet guest, and then takes the only other copy away for a while.
fn assert_good_copy_stays(mut site: Site, harm: impl FnOnce(&Path, &mut Guest)) {
    let disk = parent(&site);
    let mut service = serve(&site, &disk, "");
    site.run(&format!("volume remove-member {} node-c", service.socket.display()));
    let mut guest = connect(&service);
    harm(&site.copy(HOST, &disk), &mut guest);
    site.kill(1);
    service.process.await_that("decides", |process| {
        process.said().contains("node-a fails") || in_sync(&site, &disk) == ["node-a"]
    });
    assert_eq!(in_sync(&site, &disk), ["node-a", "node-b"]);
    site.start_replica(1);
    assert_works(&mut guest);
}

fn assert_reload_passes_hung_drive(before_reload: impl FnOnce(&mut Guest)) {
    let drive = Drive::new();
    let (site, _mounted) = site_on(&drive);
    let disk = site.create_with("vm", &content());
    let mut services = vec![serve(&site, &disk, "")];
    let mut guest = connect(&services[0]);
    let hang = drive.hang();
    before_reload(&mut guest);
    services.push(begin(&site, &disk, "--replace"));
    services[1].process.await_line("taken over");
    assert_works(&mut guest);
    let snapshot = format!("volume snapshot {} v1", services[1].socket.display());
    wait_until("an answer of the new process", || site.command(HOST, &snapshot).status().unwrap().success());
    drop(hang);
    wait_until("the resync", || in_sync(&site, &disk).len() == 3);
    assert_works(&mut guest);
}

mod tier_system {
    use super::*;

    #[test]
    fn good_copy_does_not_leave_for_a_trimmed_one_on_a_drive_that_reads_nothing() {
        let drive = Drive::new();
        let (site, _mounted) = site_on(&drive);
        assert_good_copy_stays(site, |_, guest| {
            assert_eq!(guest.ranges(VIRTIO_BLK_T_DISCARD, &[(0, 8, 0)]), 0);
            guest.flush();
            drive.fail_reads();
        });
    }

    #[test]
    fn good_copy_does_not_leave_for_one_whose_files_are_deleted_or_cut() {
        for damage in [Damage::Missing("data"), Damage::Cut("data"), Damage::Missing("regions"), Damage::MissingLayer] {
            assert_good_copy_stays(start(Site::new("")), |copy, _| _ = damage.apply(copy));
        }
    }

    #[test]
    fn absent_copy_leaves_although_the_others_are_rotten() {
        let mut site = start(Site::new(""));
        let disk = site.create_with("vm", &content());
        let service = serve(&site, &disk, "");
        let mut guest = connect(&service);
        for offset in (0..MIB as u64).step_by(4096) {
            support::rot::flip(&site.copy(0, &disk).join("data"), offset);
            support::rot::flip(&site.copy(1, &disk).join("data"), offset);
        }
        site.kill(2);
        wait_until("a view without node-c", || in_sync(&site, &disk) == ["node-a", "node-b"]);
        guest.write(0, &content());
        assert_works(&mut guest);
    }

    #[test]
    fn salvage_goes_on_without_a_copy_in_sync_on_a_dead_drive() {
        let drive = Drive::new();
        let (site, _mounted) = site_on(&drive);
        let disk = site.create_with("vm", &content());
        let mut store = views(&site, &disk);
        let stored = store.load().unwrap();
        let mut next = View { number: stored.number.next(), ..stored.clone() };
        for member in &mut next.members[1..] {
            member.state = MemberState::Behind;
        }
        assert!(matches!(store.swap(stored.number, &next), Ok(Swap::Stored)));
        drive.die();
        site.await_listed("its drive fails");
        site.run(&format!("volume salvage {} --yes", disk.id));
        assert_works(&mut connect(&serve(&site, &disk, "")));
    }

    #[test]
    fn snapshot_does_without_a_dead_drive_under_a_quiet_guest() {
        let drive = Drive::new();
        let (site, _mounted) = site_on(&drive);
        let disk = site.create_with("vm", &content());
        let service = serve(&site, &disk, "");
        let mut guest = connect(&service);
        drive.die();
        site.run(&format!("volume snapshot {} v1", service.socket.display()));
        site.assert_has(HOST, &disk, "@v1", &content());
        assert_works(&mut guest);
    }

    #[test]
    fn service_starts_beside_any_damaged_record() {
        let site = start(Site::new(""));
        std::thread::scope(|scope| {
            for (number, damage) in DAMAGES.into_iter().enumerate() {
                let disk = site.create_with(&format!("vm-{number}"), &content());
                let site = &site;
                scope.spawn(move || {
                    let mut service = serve(site, &disk, "");
                    let mut guest = connect(&service);
                    site.run(&format!("volume snapshot {} v1", service.socket.display()));
                    stop(&mut service);
                    let file = damage.apply(&site.copy(HOST, &disk));
                    let damaged = fs::read(&file).ok();
                    let service = serve(site, &disk, "");
                    guest.reconnect(&service.socket);
                    assert_works(&mut guest);
                    site.assert_has(HOST, &disk, "@v1", &content());
                    assert_eq!(in_sync(site, &disk), ["node-b", "node-c"], "{damage:?}");
                    assert!(fs::read(&file).ok() == damaged, "{damage:?} was overwritten");
                });
            }
        });
    }

    #[test]
    fn damaged_own_copy_stands_in_the_way_back() {
        let site = start(Site::new(""));
        let disk = site.create_with("vm", &content());
        let copy = site.copy(HOST, &disk);
        let disks = site.settings(HOST).join("disks");
        fs::create_dir_all(&disks).unwrap();
        fs::write(disks.join("vm.yaml"), format!("id: {}\nroot: {}\n", disk.id, copy.parent().unwrap().display()))
            .unwrap();
        let go_back = || site.command_as_installed(HOST, "go-back 0.9.0 --dry-run").output().unwrap();
        assert!(go_back().status.success());
        let assert_refused = || {
            let refused = go_back();
            assert!(
                !refused.status.success() && String::from_utf8_lossy(&refused.stdout).contains("does not open"),
                "{refused:?}"
            );
        };
        for file in ["view.json", "regions"].map(|name| copy.join(name)) {
            let aside = file.with_file_name("aside");
            fs::rename(&file, &aside).unwrap();
            assert_refused();
            fs::write(&file, "{").unwrap();
            assert_refused();
            fs::rename(aside, file).unwrap();
        }
    }

    #[test]
    fn clone_reads_its_parent_beside_any_damaged_record() {
        let site = start(Site::new(""));
        let parent = parent(&site);
        let clone = site.clone_of(&parent, "clone");
        let mut service = serve(&site, &clone, "--fill-after 1h");
        let mut guest = connect(&service);
        let copy = site.copy(HOST, &parent);
        for damage in DAMAGES {
            let sound = fs::read(damage.file(&copy)).unwrap();
            let file = damage.apply(&copy);
            assert_reads(&mut guest, &content());
            stop(&mut service);
            service = serve(&site, &clone, "--fill-after 1h");
            guest.reconnect(&service.socket);
            assert_reads(&mut guest, &content());
            fs::write(file, sound).unwrap();
        }
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn deleted_files_of_the_last_copy_stay_open_until_they_are_put_back() {
        for (last, gone) in [(HOST, 1), (1, 2)] {
            let mut site = start(Site::new(""));
            let disk = parent(&site);
            let mut service = serve(&site, &disk, "");
            let third = (0..3).find(|host| ![last, gone].contains(host)).unwrap();
            site.run(&format!("volume remove-member {} {}", service.socket.display(), name(third)));
            let mut guest = connect(&service);
            assert_works(&mut guest);
            let copy = site.copy(last, &disk);
            let holder = LockHolder::read(&copy).unwrap().unwrap();
            let files = [Damage::Missing("data"), Damage::MissingLayer].map(|damage| damage.apply(&copy));
            site.kill(gone);
            service.process.await_line(&format!("{} fails", name(last)));
            let status = site.command(HOST, &format!("volume status {}", service.socket.display())).output().unwrap();
            assert!(String::from_utf8_lossy(&status.stdout).contains("0 of 2"), "{status:?}");
            // As after a first attempt that was interrupted.
            for file in &files {
                fs::write(file, [0; 512]).unwrap();
            }
            for file in files.iter().rev() {
                std::thread::sleep(BETWEEN_PROBES);
                put_back(&holder, file);
            }
            // An earlier write would make the open files newer than those that are back.
            wait_until("a probe that finds the files", || !copy.join("restoring").exists());
            guest.write(0, &pattern(2, MIB / 2));
            guest.flush();
            stop(&mut service);
            site.assert_has(HOST, &disk, "", &[&pattern(2, MIB / 2), &content()[MIB / 2..]].concat());
        }
    }

    #[test]
    fn paused_guest_keeps_what_it_has_written_to_deleted_files_of_the_last_copy() {
        for (last, gone, removed) in [(HOST, 1, 2), (1, 2, HOST)] {
            let mut site = start(Site::new(""));
            let disk = parent(&site);
            let mut service = serve(&site, &disk, "");
            site.run(&format!("volume remove-member {} {}", service.socket.display(), name(removed)));
            let mut guest = connect(&service);
            site.kill(gone);
            assert_works(&mut guest);
            let copy = site.copy(last, &disk);
            let holder = LockHolder::read(&copy).unwrap().unwrap();
            let files = [Damage::Missing("data"), Damage::MissingLayer].map(|damage| damage.apply(&copy));
            guest.write(0, &pattern(2, MIB));
            guest.flush();

            guest.pause();
            files.iter().for_each(|file| put_back(&holder, file));
            if last == HOST {
                stop(&mut service);
                service = serve(&site, &disk, "");
                guest.set_up_again(&service.socket);
            } else {
                site.kill(last);
                site.start_replica(last);
            }
            guest.resume();
            guest.write(0, &pattern(3, MIB / 2));
            guest.flush();
            stop(&mut service);
            site.assert_has(HOST, &disk, "", &[&pattern(3, MIB / 2), &pattern(2, MIB)[MIB / 2..]].concat());
        }
    }

    #[test]
    fn clone_its_fill_and_an_export_read_past_a_hung_drive() {
        let drive = Drive::new();
        let (site, _mounted) = site_on(&drive);
        let parent = parent(&site);
        let clone = site.clone_of(&parent, "clone");
        let service = serve(&site, &clone, "--fill-after 1h");
        let mut guest = connect(&service);
        let _hang = drive.hang();
        assert_reads(&mut guest, &content());
        site.assert_has(HOST, &parent, "@v1", &content());
        site.run(&format!("volume fill {}", service.socket.display()));
        wait_until("the end of the fill", || {
            views(&site, &clone).load().unwrap().origin.is_none_or(|origin| origin.is_filled())
        });
        assert_works(&mut guest);
    }

    #[test]
    fn backup_and_snapshot_do_without_a_hung_drive_whose_records_are_not_cached() {
        let drive = Drive::new();
        let (site, _mounted) = site_on(&drive);
        let disk = parent(&site);
        let service = serve(&site, &disk, "");
        let mut guest = connect(&service);
        let records =
            ["volume.json", "view.json"].map(|name| fs::File::open(site.copy(HOST, &disk).join(name)).unwrap());
        let _hang = drive.hang();
        for record in records {
            rustix::fs::fadvise(record, 0, None, rustix::fs::Advice::DontNeed).unwrap();
        }
        assert_works(&mut guest);
        for name in ["v2", "v3"] {
            site.run(&format!("volume snapshot {} {name}", service.socket.display()));
        }
        back_up(&site, &format!("{}@v3", disk.id));
    }

    #[test]
    fn disk_without_a_service_is_backed_up_beside_a_hung_drive() {
        let drive = Drive::new();
        let (site, _mounted) = site_on(&drive);
        let disk = parent(&site);
        let superblock = fs::File::open(site.copy(HOST, &disk).join("volume.json")).unwrap();
        let _hang = drive.hang();
        rustix::fs::fadvise(superblock, 0, None, rustix::fs::Advice::DontNeed).unwrap();
        back_up(&site, &disk.id);
    }

    #[test]
    fn exports_wait_for_a_hung_drive_if_the_other_copy_is_away() {
        let drive = Drive::new();
        let (mut site, _mounted) = site_on(&drive);
        let disk = parent(&site);
        let mut service = serve(&site, &disk, "");
        site.run(&format!("volume remove-member {} node-c", service.socket.display()));
        stop(&mut service);
        site.kill(1);
        site.kill(2);
        for snapshot in ["@v1", ""] {
            std::thread::scope(|scope| {
                let _hang = drive.hang();
                scope.spawn(|| site.assert_has(HOST, &disk, snapshot, &content()));
                std::thread::sleep(Duration::from_secs(20));
            });
        }
    }

    #[test]
    fn service_starts_and_ends_beside_a_hung_drive() {
        let drive = Drive::new();
        let (site, _mounted) = site_on(&drive);
        let disk = site.create_with("vm", &content());
        let mut service = serve(&site, &disk, "");
        let mut guest = connect(&service);
        stop(&mut service);
        let _hang = drive.hang();
        service = begin(&site, &disk, "");
        service.process.await_line("ready: ");
        guest.reconnect(&service.socket);
        assert_works(&mut guest);
        stop(&mut service);
    }

    #[test]
    fn service_is_reloaded_beside_a_hung_drive_and_takes_its_copy_back() {
        assert_reload_passes_hung_drive(|_| {});
    }

    #[test]
    fn service_is_reloaded_after_a_write_to_a_hung_drive() {
        assert_reload_passes_hung_drive(assert_works);
    }

    #[test]
    fn service_without_a_guest_takes_snapshots_after_a_reload_beside_a_hung_drive() {
        let drive = Drive::new();
        let (site, _mounted) = site_on(&drive);
        let disk = site.create_with("vm", &content());
        let mut services = vec![serve(&site, &disk, "")];
        let mut guest = connect(&services[0]);
        let _hang = drive.hang();
        assert_works(&mut guest);
        drop(guest);
        services.push(begin(&site, &disk, "--replace"));
        services[1].process.await_line("ready: ");
        let snapshot = format!("volume snapshot {} v1", services[1].socket.display());
        wait_until("a snapshot", || site.command(HOST, &snapshot).status().unwrap().success());
    }

    #[test]
    fn service_that_stops_beside_a_hung_drive_leaves_no_socket_to_wait_for() {
        let drive = Drive::new();
        let (site, _mounted) = site_on(&drive);
        let disk = site.create_with("vm", &content());
        let mut service = serve(&site, &disk, "");
        let mut guest = connect(&service);
        let admin_socket = service.socket.with_added_extension("writer");
        assert!(admin_socket.exists());
        let _hang = drive.hang();
        assert_works(&mut guest);
        drop(guest);
        service.process.signal(Signal::TERM);
        service.process.await_line("stopped");
        assert!(!admin_socket.exists());
    }
}

/// What happens to one file of a copy.
#[derive(Clone, Copy, Debug)]
enum Damage {
    Garbled(&'static str),
    Missing(&'static str),
    Cut(&'static str),
    MissingLayer,
}

impl Damage {
    fn file(self, copy: &Path) -> PathBuf {
        match self {
            Damage::Garbled(name) | Damage::Missing(name) | Damage::Cut(name) => copy.join(name),
            Damage::MissingLayer => {
                let top = disk_format::layers::read_list(copy).unwrap().snapshots()[0].layer;
                copy.join("layers").join(top.0.to_string())
            }
        }
    }

    /// Does the damage, and returns the path of the file.
    fn apply(self, copy: &Path) -> PathBuf {
        let file = self.file(copy);
        let spare = file.with_added_extension("spare");
        if matches!(self, Damage::Garbled(_)) && spare.exists() {
            fs::write(spare, "garbled").unwrap();
        }
        match self {
            Damage::Garbled(_) => fs::write(&file, pattern(7, fs::read(&file).unwrap().len())).unwrap(),
            Damage::Cut(_) => fs::File::options().write(true).open(&file).unwrap().set_len(MIB as u64 / 2).unwrap(),
            Damage::Missing(_) | Damage::MissingLayer => fs::remove_file(&file).unwrap(),
        }
        file
    }
}

/// An ext4 whose reads can hang, too: it is on a mapped disk, whose service a test can stop.
struct Drive {
    mapped: Mapped,
    service: Served,
    volume: Volume,
}

/// The time in which a drive answers nothing. It has to end before the processes that use the drive do.
struct Hang<'a>(&'a Drive);

impl Drive {
    fn new() -> Drive {
        let volume = Volume::create(Configuration::USUAL, 256 << 20);
        let service = Served::start(&volume);
        let mapped = Mapped::start(service.socket());
        mapped.mount_new_ext4();
        Drive { mapped, service, volume }
    }

    /// Does what ext4 does after an error of its drive.
    fn die(&self) {
        run(Command::new("mount").args(["-o", "remount,abort"]).arg(self.mapped.dir()));
    }

    /// Makes each block with data unreadable until it is written again.
    fn fail_reads(&self) {
        run(Command::new("sync").arg("--file-system").arg(self.mapped.dir()));
        for (number, block) in (0..).zip(self.volume.data().chunks(4096)) {
            if block != [0; 4096] {
                support::rot::flip(&self.volume.data_path(), number * 4096);
            }
        }
    }

    fn hang(&self) -> Hang<'_> {
        self.service.signal(libc::SIGSTOP);
        Hang(self)
    }
}

impl Drop for Hang<'_> {
    fn drop(&mut self) {
        self.0.service.signal(libc::SIGCONT);
    }
}

/// A site in which the guest's host has its root on `drive`. No replica bars such a drive.
fn site_on(drive: &Drive) -> (Site, BindMount) {
    let site = Site::new("");
    fs::create_dir_all(site.root(HOST)).unwrap();
    let mounted = BindMount::mount(&drive.mapped.dir(), &site.root(HOST));
    (start(site), mounted)
}

fn start(mut site: Site) -> Site {
    for host in 0..3 {
        site.start_replica(host);
        site.enter(host);
    }
    site
}

fn parent(site: &Site) -> Disk {
    let parent = site.create_with("golden", &content());
    site.volume("snapshot", &parent, " v1");
    parent
}

/// Backs up the disk of [`parent`] or one of its snapshots, on the guest's host.
fn back_up(site: &Site, source: &str) {
    fs::create_dir(site.path("backups")).unwrap();
    let backup = format!("backup create {source} backups --key file:key-golden --key-is-saved --root node-a");
    let mut backup = site.begin(HOST, &backup);
    assert!(backup.await_end().success(), "{}", backup.said());
}

fn begin(site: &Site, disk: &Disk, options: &str) -> Writer {
    let words = format!("serve --config {} --queues 4 {options}", site.install(HOST, disk).display());
    Writer { process: site.begin(HOST, &words), socket: site.run_dir(HOST).join(&disk.name) }
}

fn serve(site: &Site, disk: &Disk, options: &str) -> Writer {
    begin(site, disk, options).serving()
}

fn stop(service: &mut Writer) {
    service.process.signal(Signal::TERM);
    assert!(service.process.await_end().success());
}

/// Connects a guest, which reads the whole disk.
fn connect(service: &Writer) -> Guest {
    let mut guest = Guest::connect(&service.socket);
    guest.stay();
    assert_reads(&mut guest, &content());
    guest
}

fn assert_works(guest: &mut Guest) {
    guest.write(0, &content()[..4096]);
    guest.flush();
    assert_reads(guest, &content());
}

fn views(site: &Site, disk: &Disk) -> FileViews {
    FileViews::new(&site.path("views"), disk.id.parse().unwrap(), support::PATIENCE)
}

fn in_sync(site: &Site, disk: &Disk) -> Vec<String> {
    let view = views(site, disk).load().unwrap();
    (0..3).map(name).filter(|node| view.is_in_sync(&node.parse().unwrap())).collect()
}

fn content() -> Vec<u8> {
    pattern(1, MIB)
}

/// The host of the guest.
const HOST: usize = 0;
/// A time in which a writer repeats a failed probe.
const BETWEEN_PROBES: Duration = Duration::from_secs(4);
const DAMAGES: [Damage; 8] = [
    Damage::Garbled("view.json"),
    Damage::Missing("view.json"),
    Damage::Garbled("volume.json"),
    Damage::Missing("volume.json"),
    Damage::Garbled("regions"),
    Damage::Missing("regions"),
    Damage::Missing("data"),
    Damage::MissingLayer,
];
