//! One drive dies, hangs, fills or is absent, and costs only its own copies.

use std::process::Command;

use rustix::process::Signal;
use support::clones::assert_reads;
use support::guest::Guest;
use support::loopback::{Frozen, fill, run};

use super::*;

#[test]
fn absent_drive_is_replaced_at_its_place_and_loses_its_copies_when_it_returns() {
    let [a, b] = [Drive::new(), Drive::new()];
    let mut site = start("");
    let first = a.plug(&site, A);
    let disk = idle_disk(&site, "vm");
    site.kill(NODE);
    drop(first);
    site.boot(NODE);
    site.await_listed("node-c: its drive default/a is not mounted");
    // A claim after this restart of all copies leaves the absent one in dispute, but that copy was at rest.
    for host in [0, 1] {
        site.kill(host);
        site.boot(host);
    }
    let service = site.serve(NODE, &disk);
    let running = Running { load: GentleLoad::start(&service.socket), service, disk: disk.clone() };
    assert_eq!(fs::read_dir(place(&site, A)).unwrap().count(), 0);

    set_state(&site, A, DriveState::Removed);
    let _second = b.plug(&site, A);
    await_on(&site, &[&disk], A);
    wait_until("the end of the removed drive", || drives(&site).len() == 2);
    assert!(a.has(&disk) && b.has(&disk));
    let _returned = a.plug(&site, B);
    wait_until("the end of the old copy", || !a.has(&disk) && a.former_copies().is_empty());
    running.finish(&site);
}

mod tier_system {
    use super::*;

    #[test]
    fn copies_of_a_dead_drive_are_rebuilt_on_its_neighbour() {
        let [a, b] = [Drive::new(), Drive::new()];
        let site = start("--replace-after 2s");
        let _first = a.plug(&site, A);
        let idle = idle_disk(&site, "idle");
        let near = Running::on(&site, NODE, "near");
        let far = Running::on(&site, 0, "far");

        // What ext4 does after an error of its drive.
        run(Command::new("mount").args(["-o", "remount,abort"]).arg(&a.mount.path));
        site.await_listed("node-c: its drive default/a fails");
        assert!(site.command(NODE, "replica status node-c --ready").output().unwrap().status.success());
        let _second = b.plug(&site, B);
        await_on(&site, &[&idle, &near.disk, &far.disk], B);
        assert!(admin::client::writer_presence(&site.copy(NODE, &near.disk)).unwrap().is_some());
        assert_equal(&site.copy(0, &idle), [site.copy(NODE, &idle)]);
        near.finish(&site);
        far.finish(&site);
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn frozen_drive_holds_up_neither_its_neighbour_nor_a_restart() {
        let [a, b] = [Drive::new(), Drive::new()];
        let mut site = start("--replace-after 2s");
        site.kill(NODE);
        site.start_upkeep(NODE);
        let mut replica = site.begin(NODE, &format!("replica --root node-c --listen {}", site.address(NODE)));
        let _first = a.plug(&site, A);
        let near = Running::on(&site, NODE, "near");
        let far = Running::on(&site, 0, "far");
        let _second = b.plug(&site, B);
        let sound = Running::on(&site, 0, "sound");
        assert!(is_on(&site, &sound.disk, B));

        let frozen = Frozen::freeze(&a.mount.path);
        await_drive(&site, A, |drive| drive.fault.as_deref() == Some("hangs"));
        await_on(&site, &[&near.disk, &far.disk, &idle_disk(&site, "new")], B);

        replica.signal(Signal::TERM);
        replica.await_line("drive default/a hangs, and its copies could not be closed");
        site.start_replica(NODE);
        sound.finish(&site);

        // What the drive has held back must not reach the new copies.
        drop(frozen);
        replica.await_end();
        wait_until("the end of the old copies", || {
            !a.has(&near.disk) && !a.has(&far.disk) && a.former_copies().is_empty()
        });
        near.finish(&site);
        far.finish(&site);
    }

    #[test]
    fn full_drive_gives_its_copy_to_an_empty_one() {
        let [a, b] = [Drive::new(), Drive::new()];
        let site = start("--replace-after 2s");
        let _first = a.plug(&site, A);
        let running = Running::on(&site, 0, "vm");
        let _second = b.plug(&site, B);
        fill(&a.mount.path);
        await_on(&site, &[&running.disk], B);
        wait_until("the end of the old copy", || !a.has(&running.disk) && a.former_copies().is_empty());
        running.finish(&site);
    }

    #[test]
    fn full_drive_frees_a_guest_that_needs_all_copies() {
        let [a, b] = [Drive::new(), Drive::new()];
        let site = start("--replace-after 2s");
        let _first = a.plug(&site, A);
        let disk = site.create("vm", 16 * MIB);
        let service = site.serve(0, &disk);
        site.run(&format!("volume set {} --failure-mode hard", service.socket.display()));
        let _second = b.plug(&site, B);
        write_after_filling(&site, &disk, &service, &[&a]);
    }

    #[test]
    fn full_drives_of_all_nodes_free_their_guest() {
        let [full, empty] = [(); 2].map(|()| [Drive::new(), Drive::new(), Drive::new()]);
        let site = start("--replace-after 2s");
        let plug = |drive: &Drive, host: usize, name: &str| {
            let mounted = drive.mount_on(&site, host, name);
            let listed = || replica_status(&site.root(host)).unwrap().unwrap().drives;
            wait_until("the drive", || {
                listed().iter().any(|drive| drive.name.to_string() == name && drive.fault.is_none())
            });
            mounted
        };
        let _first = [0, 1, 2].map(|host| plug(&full[host], host, A));
        let disk = site.create("vm", 16 * MIB);
        let service = site.serve(0, &disk);
        let _second = [0, 1, 2].map(|host| plug(&empty[host], host, B));
        write_after_filling(&site, &disk, &service, &full.each_ref());
    }
}

fn write_after_filling(site: &Site, disk: &Disk, service: &Writer, drives: &[&Drive]) {
    let mut guest = Guest::connect(&service.socket);
    let content = pattern(2, 16 * MIB);
    for (offset, piece) in (0..).step_by(64 << 10).zip(content.chunks(64 << 10)) {
        if offset == MIB as u64 {
            drives.iter().for_each(|drive| _ = fill(&drive.mount.path));
        }
        guest.write(offset, piece);
    }
    wait_until("the end of the old copies", || drives.iter().all(|drive| !drive.has(disk)));
    await_on(site, &[disk], B);
    assert_reads(&mut guest, &content);
    assert_equal(&site.copy(0, disk), [site.copy(1, disk), site.copy(NODE, disk)]);
}
