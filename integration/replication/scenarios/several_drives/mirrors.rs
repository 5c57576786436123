//! A copy that its disk cannot spare leaves its drive.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use support::guest::Guest;

use super::*;

mod tier_system {
    use super::*;

    #[test]
    fn only_copy_changes_its_class_and_keeps_the_writes_that_no_flush_has_covered() {
        let a = Drive::new();
        let site = start("");
        let disk = site.create("vm", 32 * MIB);
        let service = site.serve(NODE, &disk);
        let socket = service.socket.display();
        site.run(&format!("volume set {socket} --copies 1"));
        let _mounted = a.plug(&site, "fast/a");
        let has_moved = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| write_until(&service, &has_moved));
            site.run(&format!("volume set {socket} --class fast"));
            await_drive(&site, "root", |root| root.copies + root.former_copies == 0);
            has_moved.store(true, Ordering::Relaxed);
        });
        assert!(a.has(&disk));
        site.run(&format!("volume scrub {socket}"));
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn drive_is_taken_back_under_a_guest_that_needs_all_copies() {
        let a = Drive::new();
        let site = start("");
        let _mounted = a.plug(&site, A);
        let running = Running::on(&site, 0, "vm");
        site.run(&format!("volume set {} --failure-mode hard", running.service.socket.display()));
        let idle = idle_disk(&site, "idle");
        site.volume("snapshot", &idle, " v1");
        assert!(a.has(&running.disk) && a.has(&idle));

        set_state(&site, A, DriveState::Draining);
        await_drive(&site, A, |drive| drive.copies + drive.former_copies == 0);
        await_drive(&site, "root", |root| root.copies == 2 && root.state == DriveState::Closed);
        site.assert_has(NODE, &idle, "@v1", &content());

        set_state(&site, A, DriveState::Active);
        await_on(&site, &[&running.disk, &idle], A);
        running.finish(&site);
    }

    #[test]
    fn copy_without_encryption_stays_on_its_serving_node_although_others_have_room() {
        let a = Drive::new();
        let site = start("");
        let _mounted = a.plug(&site, A);
        let disk = site.create_unencrypted("vm", &content());
        let service = site.serve(NODE, &disk);
        site.run(&format!("volume set {} --copies 1", service.socket.display()));
        assert!(a.has(&disk));
        set_state(&site, A, DriveState::Draining);
        await_drive(&site, A, |drive| drive.copies + drive.former_copies == 0);
        support::clones::assert_reads(&mut Guest::connect(&service.socket), &content());
    }

    #[test]
    fn copy_without_encryption_stays_when_the_drive_of_its_serving_node_returns_late() {
        let a = Drive::new();
        let site = start("--replace-after 1s");
        let mounted = a.plug(&site, A);
        set_state(&site, "root", DriveState::Draining);
        let disk = site.create_unencrypted("vm", &content());
        let service = site.serve(NODE, &disk);
        site.run(&format!("volume remove-member {} node-b", service.socket.display()));
        wait_until("the end of the old copy", || !site.copy(1, &disk).exists());
        drop(mounted);
        site.await_listed("node-a,node-b ");
        let _returned = a.plug(&site, A);
        site.await_listed("node-a,node-c ");
        support::clones::assert_reads(&mut Guest::connect(&service.socket), &content());
    }
}

/// Writes each block of a disk of 32 MiB at most once, without a flush, and then checks them all.
fn write_until(service: &Writer, is_over: &AtomicBool) {
    let mut guest = Guest::connect(&service.socket);
    let offset_of = |number: u64| number * 1031 % 8192 * 4096;
    let mut count = 0;
    while count < 8192 && !is_over.load(Ordering::Relaxed) {
        guest.write(offset_of(count), &pattern(count, 4096));
        count += 1;
        thread::sleep(std::time::Duration::from_millis(5));
    }
    for number in 0..count {
        assert!(guest.read(offset_of(number), 4096) == pattern(number, 4096), "write {number} of {count}");
    }
}
