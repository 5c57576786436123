//! Drives come, go and change their places.

use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::thread;

use support::nodes::fail;
use support::releases;

use super::*;

mod tier_system {
    use super::*;

    #[test]
    fn new_copies_spread_over_the_drives_of_their_class_and_spare_the_root() {
        let [a, b, slow] = [Drive::new(), Drive::new(), Drive::new()];
        let site = start("");
        let old = idle_disk(&site, "old");
        let create = format!("volume create --size 1M --no-encryption --member node-c={}", site.address(NODE));
        fs::create_dir_all(place(&site, A)).unwrap();
        assert!(fail(&mut site.command(NODE, &create)).contains("no drive of the class default"));
        assert_eq!(fs::read_dir(place(&site, A)).unwrap().count(), 0);

        let _mounts =
            [a.plug(&site, A), b.plug(&site, B), slow.plug(&site, "hdd/c"), a.mount_at(&site, "default/again")];
        let commands: Vec<_> = (0..20).map(|_| site.command(NODE, &create)).collect();
        thread::scope(|scope| {
            for mut command in commands {
                scope.spawn(move || support::nodes::succeed(&mut command));
            }
        });
        let copies = |name| await_drive(&site, name, |_| true).copies;
        assert_eq!([copies("root"), copies(A) + copies(B), copies("hdd/c")], [1, 20, 0]);
        assert!(copies(A).abs_diff(copies(B)) <= 4, "{:?}", drives(&site));
        assert_eq!(drives(&site).len(), 4);
        site.assert_has(NODE, &old, "", &content());

        let new = idle_disk(&site, "new");
        site.assert_has(NODE, &new, "", &content());
        site.volume("delete", &new, " --yes");
        assert!(!a.has(&new) && !b.has(&new) && !site.copy(NODE, &new).is_symlink());
    }

    #[test]
    fn copies_are_found_after_a_swap_a_new_root_and_a_lost_mark() {
        let [a, b] = [Drive::new(), Drive::new()];
        let mut site = start("");
        let first = a.plug(&site, A);
        let running = Running::on(&site, NODE, "vm");
        let disk = running.disk.clone();
        let second = b.plug(&site, B);
        let inode = site.copy(NODE, &disk).metadata().unwrap().ino();

        drop([first, second]);
        let _mounts = [a.mount_at(&site, B), b.mount_at(&site, A)];
        await_on(&site, &[&disk], B);
        site.volume("snapshot", &disk, " v1");
        running.finish(&site);

        site.kill(NODE);
        fs::remove_file(site.copy(NODE, &disk)).unwrap();
        fs::remove_dir_all(place(&site, ".ids")).unwrap();
        site.boot(NODE);
        await_on(&site, &[&disk], B);

        site.kill(NODE);
        fs::write(a.mount.path.join(".drive"), [0; 37]).unwrap();
        site.boot(NODE);
        await_on(&site, &[&disk], B);
        assert_eq!(site.copy(NODE, &disk).metadata().unwrap().ino(), inode);
        assert!(a.former_copies().is_empty() && !b.has(&disk) && drives(&site).len() == 3);
    }

    #[test]
    fn drive_without_copies_gets_its_rotten_mark_back() {
        let a = Drive::new();
        let site = start("");
        let _mount = a.plug(&site, A);
        let file = a.mount.path.join(".drive");
        let sound = fs::read(&file).unwrap();
        let other_digit = if sound[0] == b'0' { b'1' } else { b'0' };
        for character in [other_digit, b'?'] {
            let mut rotten = sound.clone();
            rotten[0] = character;
            fs::OpenOptions::new().write(true).open(&file).unwrap().write_all(&rotten).unwrap();
            wait_until("the repair of the mark", || fs::read(&file).unwrap() == sound);
            await_drive(&site, A, |drive| drive.fault.is_none());
        }
        assert_eq!(drives(&site).len(), 2);
    }

    #[test]
    fn last_copy_is_kept_on_another_node_and_used_by_a_new_host_with_its_name() {
        let a = Drive::new();
        let mut site = start("");
        let first = a.plug(&site, A);
        let disk = idle_disk(&site, "vm");
        let service = site.serve(0, &disk);
        for node in ["node-a", "node-b"] {
            site.run(&format!("volume remove-member {} {node}", service.socket.display()));
        }
        service.process.terminate();
        wait_until("the end of the old copy", || !site.copy(1, &disk).exists());
        site.kill(NODE);
        drop(first);

        let second = a.mount_on(&site, 1, A);
        wait_until("the link", || site.copy(1, &disk).exists());
        let cleaned = site.run("replica clean node-b --yes");
        assert!(cleaned.contains("this may be the last one") && a.has(&disk), "{cleaned}");
        drop(second);

        fs::remove_dir_all(site.root(NODE)).unwrap();
        let _third = a.mount_at(&site, B);
        site.readdress(NODE);
        site.boot(NODE);
        site.enter(NODE);
        site.await_listed("1 volume, 0 incomplete");
        site.assert_has(NODE, &disk, "", &content());
    }

    #[test]
    fn clone_of_a_drive_is_not_used() {
        let [a, b] = [Drive::new(), Drive::new()];
        let mut site = start("");
        let _first = b.plug(&site, B);
        let disk = idle_disk(&site, "vm");
        site.kill(NODE);
        fs::copy(b.mount.path.join(".drive"), a.mount.path.join(".drive")).unwrap();
        let _second = a.mount_at(&site, A);
        site.boot(NODE);
        await_drive(&site, A, |drive| {
            drive.fault.as_ref().is_some_and(|fault| fault.contains("clone of drive default/b"))
        });
        await_on(&site, &[&disk], B);
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn copy_is_renewed_beside_a_node_of_release_0_8_which_also_opens_it() {
        let [a, b] = [Drive::new(), Drive::new()];
        let mut site = start("");
        site.kill(1);
        site.start_replica_of(1, &releases::Release::V0_8.program());
        let _first = a.plug(&site, A);
        let running = Running::on(&site, 0, "vm");
        let _second = b.plug(&site, B);
        set_state(&site, A, DriveState::Draining);
        await_on(&site, &[&running.disk], B);

        site.kill(NODE);
        site.start_replica_of(NODE, &releases::Release::V0_8.program());
        running.finish(&site);
    }
}
