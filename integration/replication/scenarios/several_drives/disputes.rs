//! All nodes crash while a guest writes, and one drive stays away. Its copy may be the only one with the last writes.

use std::time::Duration;

use model::{View, ViewNumber};
use rustix::process::Signal;
use support::guest::Guest;
use support::loopback::run;
use support::releases;
use view_store::{FileViews, Swap, ViewStore};

use super::*;

mod tier_system {
    use super::*;

    #[test]
    fn copy_with_the_last_writes_before_a_crash_is_kept_on_another_node() {
        assert_kept_after(|_, _| ());
    }

    #[test]
    fn copy_with_the_last_writes_before_a_crash_keeps_hosts_from_going_back() {
        let drive = Drive::new();
        let mut site = start("");
        let disk = crash_and_lose(&mut site, &drive);
        let service = site.serve(0, &disk);
        Guest::connect(&service.socket).read(0, 4096);
        assert!(go_back(&site).contains("does not protect the copy on node-c"));
        let status = site.command_as_installed(1, "status").output().unwrap();
        assert!(String::from_utf8_lossy(&status.stdout).contains("keep the drive of node-c"), "{status:?}");

        site.kill(NODE);
        site.run(&format!("volume remove-member {} node-c", service.socket.display()));
        assert!(go_back(&site).contains("FIRST bring node-c and its drive back"));
        let _returned = drive.mount_at(&site, A);
        site.boot(NODE);
        wait_until("the advice to clean", || {
            go_back(&site).contains("FIRST run `sealblk replica clean --given-up` on node-c")
        });
        site.run("replica clean node-c --given-up --yes");
        wait_until("a host that can go back", || go_back(&site).contains("this host can go back"));
    }

    #[test]
    fn host_can_go_back_when_the_copy_has_finished_its_resync() {
        let drive = Drive::new();
        let mut site = start("");
        let disk = crash_and_lose(&mut site, &drive);
        let service = site.serve(0, &disk);
        Guest::connect(&service.socket).read(0, 4096);
        service.process.signal(Signal::STOP);
        let _returned = drive.mount_at(&site, A);
        wait_until("the advice to wait", || go_back(&site).contains("FIRST let that copy finish its resync"));
        service.process.signal(Signal::CONT);
        wait_until("a host that can go back", || go_back(&site).contains("this host can go back"));
    }

    #[test]
    fn unfinished_comparison_keeps_hosts_from_going_back() {
        let site = start("");
        let disk = site.create("vm", 16 * MIB);
        store_as_uncompared(&site, &disk);
        assert!(go_back(&site).contains("FIRST serve the disk"));
        let _service = site.serve(0, &disk);
        wait_until("a host that can go back", || go_back(&site).contains("this host can go back"));
    }

    #[test]
    fn diverged_copy_needs_a_choice_before_hosts_go_back() {
        let site = start("");
        let disk = site.create("vm", 16 * MIB);
        edit_view(&site, &disk, |view| {
            let node = view.members[2].node.clone();
            view.history.evidence.set_disputed(vec![node.clone()]);
            view.history.evidence.note_diverged(node);
        });
        wait_until("the advice to choose", || go_back(&site).contains("FIRST choose between the diverged copies"));
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn copy_with_the_last_writes_before_a_crash_outlasts_a_writer_of_release_0_8() {
        assert_kept_after(take_snapshot_with_release_0_8);
    }

    #[test]
    fn dispute_that_release_0_8_has_dropped_keeps_hosts_from_going_back() {
        let drive = Drive::new();
        let mut site = start("");
        let disk = crash_and_lose(&mut site, &drive);
        let service = site.serve(0, &disk);
        Guest::connect(&service.socket).read(0, 4096);
        service.process.terminate();
        take_snapshot_with_release_0_8(&site, &disk);
        assert!(go_back(&site).contains("FIRST bring node-c and its drive back"));
    }

    #[test]
    fn doubts_that_release_0_8_has_dropped_are_restored_by_the_next_claim() {
        let site = start("");
        let disk = site.create("vm", 16 * MIB);
        let evidence = || views_of(&site, &disk).load().unwrap().history.evidence;
        store_as_uncompared(&site, &disk);
        take_snapshot_with_release_0_8(&site, &disk);
        assert!(evidence().has_doubts());
        let service = site.serve(0, &disk);
        Guest::connect(&service.socket).read(0, 4096);
        assert_ne!(evidence().unsettled(), ViewNumber::NONE);
        wait_until("a host that can go back", || go_back(&site).contains("this host can go back"));
    }
}

fn views_of(site: &Site, disk: &Disk) -> FileViews {
    FileViews::new(&site.path("views"), disk.id.parse().unwrap(), Duration::from_secs(5))
}

/// Leaves the view as a writer does that ends during the comparison after a crash.
fn store_as_uncompared(site: &Site, disk: &Disk) {
    edit_view(site, disk, |view| view.history.evidence.set_uncompared(true));
}

fn edit_view(site: &Site, disk: &Disk, edit: impl FnOnce(&mut View)) {
    let mut views = views_of(site, disk);
    let view = views.load().unwrap();
    let mut next = View { number: view.number.next(), ..view.clone() };
    edit(&mut next);
    assert_eq!(views.swap(view.number, &next).unwrap(), Swap::Stored);
}

fn take_snapshot_with_release_0_8(site: &Site, disk: &Disk) {
    let words = format!("volume snapshot {} old --key file:key-vm --root node-a", disk.id);
    run(&mut site.command_of(&releases::Release::V0_8.program(), 0, &words));
}

/// What node-b says to a question whether it can go back.
fn go_back(site: &Site) -> String {
    let output = site.command_as_installed(1, "go-back 0.8.0 --dry-run").output().unwrap();
    println!("{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Has the copy made anew, calls `meanwhile`, and mounts the drive on another node.
fn assert_kept_after(meanwhile: impl Fn(&Site, &Disk)) {
    let [a, b] = [Drive::new(), Drive::new()];
    let mut site = start("");
    let disk = crash_and_lose(&mut site, &a);
    let service = site.serve(0, &disk);
    set_state(&site, A, DriveState::Removed);
    let _second = b.plug(&site, B);
    await_on(&site, &[&disk], B);
    service.process.terminate();
    meanwhile(&site, &disk);

    let _elsewhere = a.mount_on(&site, 1, A);
    wait_until("the former copy", || !a.has(&disk));
    let cleaned = site.run("replica clean node-b --yes");
    assert!(cleaned.contains("--given-up") && a.former_copies().len() == 1, "{cleaned}");
    site.run("replica clean node-b --given-up --yes");
    assert_eq!(a.former_copies(), []);
}

/// Creates a disk with a copy on `drive`, and crashes all nodes. They come back without that drive.
fn crash_and_lose(site: &mut Site, drive: &Drive) -> Disk {
    let mounted = drive.plug(site, A);
    let disk = site.create("vm", 16 * MIB);
    let service = site.serve(0, &disk);
    let mut guest = Guest::connect(&service.socket);
    guest.write(0, &content());
    service.process.kill();
    drop(guest);
    (0..3).for_each(|host| site.kill(host));
    drop(mounted);
    (0..3).for_each(|host| site.boot(host));
    disk
}
