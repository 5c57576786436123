//! A copy follows its VM, and the writer then reads that copy. The writer also checks each change of the number of copies.

use std::fs;

use admin::messages::MemberRepair;
use manager::settings_edit::{self, Change};
use model::NewMember;
use support::clones::{MIB, assert_reads};
use support::guest::Guest;
use support::loopback::{BindMount, SmallMemory};
use support::model::{BLOCK, Model};
use support::nodes::{Writer, assert_equal, name, succeed};
use support::pattern::pattern;
use support::site::{Disk, Site};
use support::wait_until;
use support::workload::{Load, Manner};
use upkeep::{Step, order_writer};

use super::events::stored_view;

const UPTAKE: &str = "claiming the volume anew";

/// Four nodes, of which the first three have a disk. No upkeep runs yet.
fn start(policy: &str) -> (Site, Disk) {
    let mut site = Site::new(&format!("--interval 300ms {policy}"));
    for host in 0..4 {
        site.start_replica(host);
        site.enter(host);
    }
    let disk = site.create("vm", 8 * MIB);
    (site, disk)
}

fn start_guest(service: &Writer) -> Load {
    let load = Load::start(&service.socket, Model::new(8 * MIB / BLOCK), Manner { depth: 4, ..Manner::usual(1) });
    load.await_progress(100);
    load
}

/// Whether a `sealblk serve` has the data of a copy open.
fn holds_copy(service: &Writer, disk: &Disk) -> bool {
    let files = fs::read_dir(format!("/proc/{}/fd", service.process.pid())).unwrap();
    let mut paths = files.filter_map(|file| fs::read_link(file.ok()?.path()).ok());
    paths.any(|path| path.ends_with(format!("{}/data", disk.id)))
}

fn move_copy(site: &Site, service: &Writer, from: usize, to: usize) {
    succeed(&mut site.command(3, &format!("disk move {} {} {}", service.socket.display(), name(from), name(to))));
}

/// Gives node-d an empty drive, however full this machine is, and the zone of node-c, whose copy is then the one to follow.
fn prepare_node_d(site: &mut Site) -> SmallMemory {
    site.kill(3);
    let drive = SmallMemory::mount(site.root(3), 512 << 20);
    site.start_replica(3);
    for (host, zone) in ["x", "y", "z", "z"].into_iter().enumerate() {
        site.run(&format!("node add {} {} --zone {zone}", name(host), site.address(host)));
    }
    drive
}

#[test]
fn copy_follows_a_writing_guest_in_a_new_site_and_the_old_one_goes() {
    let (mut site, disk) = start("");
    let _drive = prepare_node_d(&mut site);
    fs::create_dir_all(site.path("views/site")).unwrap();
    fs::write(site.path("views/site/follow-after.json"), "1").unwrap();
    let mut service = site.serve(3, &disk);
    let load = start_guest(&service);
    site.start_upkeep(3);
    service.process.await_line("is to replace that on node node-c");
    // The move needs no upkeep once it has begun.
    site.upkeep(3).signal(rustix::process::Signal::KILL);
    site.await_all_on([0, 1, 3]);
    load.await_that("the writer opens its copy", || holds_copy(&service, &disk));
    site.start_upkeep(2);
    wait_until("the end of the old copy", || !site.copy(2, &disk).exists());
    load.await_progress(100);
    load.finish();
    assert_eq!(service.process.said().matches(UPTAKE).count(), 1);
    service.process.terminate();
    assert_equal(&site.copy(3, &disk), [site.copy(0, &disk), site.copy(1, &disk)]);
    site.kill(3);
}

mod tier_system {
    use super::*;

    #[test]
    fn writer_keeps_to_the_count_and_removes_only_a_copy_that_was_compared() {
        let (site, disk) = start("");
        let service = site.serve(0, &disk);
        let load = start_guest(&service);
        let order = |repair| order_writer(&service.socket, &Step::Members(repair));
        let node = |host| name(host).parse().unwrap();
        let add = |copies| {
            order(MemberRepair::Add { new: NewMember { node: node(3), address: site.address(3), zone: None }, copies })
        };
        let remove = |host, copies| order(MemberRepair::Remove { node: node(host), copies });
        let compare = |host| {
            order(MemberRepair::Compare { node: node(host) }).unwrap();
            wait_until("the comparison", || stored_view(&site, &disk)["upkeep"]["renewal"]["uncompared"].is_null());
        };

        add(3).unwrap();
        assert!(!site.copy(3, &disk).exists());
        add(4).unwrap();
        site.await_listed("4/4");
        assert!(remove(1, 3).unwrap_err().to_string().contains("still needed"));
        compare(1);
        wait_until("the removal", || remove(1, 3).is_ok());
        compare(2);
        assert!(remove(2, 3).unwrap_err().to_string().contains("still needed"));
        site.await_all_on([0, 2, 3]);
        load.finish();
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn copy_that_was_moved_away_stays_away_after_a_restart_of_upkeep() {
        let (mut site, disk) = start("--follow-after 1s");
        let _drive = prepare_node_d(&mut site);
        let service = site.serve(3, &disk);
        site.start_upkeep(3);
        site.await_all_on([0, 1, 3]);
        move_copy(&site, &service, 3, 2);
        site.kill(3);
        site.boot(3);

        // A disk that comes later shows that upkeep has had its chance.
        let later = site.create("later", MIB);
        site.serve(3, &later).process.await_line("is to replace");
        assert_eq!(
            service.process.said().matches("node-d is to replace").count(),
            2,
            "once for each disk in the host's log"
        );
        site.kill(3);
    }

    #[test]
    fn writer_takes_up_each_copy_that_a_command_brings() {
        let (site, disk) = start("");
        let service = site.serve(3, &disk);
        let load = start_guest(&service);
        for _ in 0..2 {
            move_copy(&site, &service, 2, 3);
            load.await_that("the writer opens its copy", || holds_copy(&service, &disk));
            load.await_progress(100);
            move_copy(&site, &service, 3, 2);
            load.await_that("the writer closes its copy", || !holds_copy(&service, &disk));
        }
        load.finish();
    }

    #[test]
    fn writer_that_has_started_without_its_drive_takes_up_the_copy_when_the_drive_is_back() {
        let (mut site, _) = start("");
        site.kill(2);
        fs::create_dir(site.path("drive")).unwrap();
        let _drive = SmallMemory::mount(site.path("drive"), 512 << 20);
        let place = site.root(2).join("_drives/default/one");
        fs::create_dir_all(&place).unwrap();
        let mounted = BindMount::mount(&site.path("drive"), &place);
        site.start_replica(2);
        let disk = site.create_with("other", &pattern(1, MIB));
        site.kill(2);
        drop(mounted);
        site.start_replica(2);
        let service = site.serve(2, &disk);
        let mut guest = Guest::connect(&service.socket);
        guest.stay();
        assert_reads(&mut guest, &pattern(1, MIB));
        assert!(!holds_copy(&service, &disk));

        let _mounted = BindMount::mount(&site.path("drive"), &place);
        wait_until("the writer opens its copy", || holds_copy(&service, &disk));
        assert_reads(&mut guest, &pattern(1, MIB));
        drop(guest);
        service.process.terminate();
        site.kill(2);
    }

    #[test]
    fn guest_goes_on_if_the_writer_cannot_open_the_new_copy() {
        let (site, disk) = start("");
        let read_only = site.path("read-only");
        fs::create_dir(&read_only).unwrap();
        let _mounted = BindMount::mount(&site.root(3), &read_only);
        succeed(std::process::Command::new("mount").args(["-o", "remount,bind,ro"]).arg(&read_only));
        let file = site.install(3, &disk);
        settings_edit::rewrite(&file, &[Change::set("root", read_only.display().to_string())]).unwrap();
        let words = format!("serve --config {}", file.display());
        let mut service = Writer { process: site.begin(3, &words), socket: site.run_dir(3).join("vm") }.serving();
        let load = start_guest(&service);
        move_copy(&site, &service, 2, 3);
        service.process.await_line("the copy on this node does not open");
        load.await_progress(100);
        site.await_all_on([0, 1, 3]);
        load.finish();
    }
}
