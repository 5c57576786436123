//! Damaged copies are repaired, and old ones give what only they have.

use support::guest::Guest;
use support::rot::{flip, top_file};

use super::*;

/// Takes the drive `a` away, gives the disk the `later` content with a rotten block, and waits for the rebuild on `b`.
fn rebuild_with_a_lost_block(site: &Site, a: &Drive, b: &Drive, later: &[u8]) -> (Disk, BindMount) {
    let first = a.plug(site, A);
    let disk = idle_disk(site, "vm");
    drop(first);
    await_drive(site, A, |drive| drive.fault.is_some());
    site.import(&disk, later);
    for host in [0, 1] {
        flip(&site.copy(host, &disk).join("data"), ROTTEN);
    }
    let second = b.plug(site, B);
    await_on(site, &[&disk], B);
    site.await_listed("could not repair");
    (disk, second)
}

mod tier_system {
    use super::*;

    #[test]
    fn returned_drive_heals_a_block_that_was_lost_in_the_rebuild() {
        let [a, b] = [Drive::new(), Drive::new()];
        let site = start("--replace-after 1s");
        let (disk, _second) = rebuild_with_a_lost_block(&site, &a, &b, &content());
        let _returned = a.plug(&site, A);
        wait_until("the end of the former copy", || !a.has(&disk) && a.former_copies().is_empty());
        site.assert_has(0, &disk, "", &content());
    }

    #[test]
    fn returned_drive_heals_a_block_that_has_rotted_unnoticed_since_the_rebuild() {
        let [a, b] = [Drive::new(), Drive::new()];
        let site = start("--replace-after 1s");
        let first = a.plug(&site, A);
        let disk = idle_disk(&site, "vm");
        site.volume("snapshot", &disk, " v1");
        drop(first);
        let _second = b.plug(&site, B);
        await_on(&site, &[&disk], B);
        site.await_all_on([0, 1, 2]);
        for host in 0..3 {
            flip(&site.copy(host, &disk).join("data"), ROTTEN);
        }
        let _returned = a.plug(&site, A);
        wait_until("the end of the former copy", || !a.has(&disk) && a.former_copies().is_empty());
        site.assert_has(0, &disk, "", &content());
    }

    #[test]
    fn outdated_block_heals_nothing_and_its_copy_outlasts_the_zeros() {
        let [a, b] = [Drive::new(), Drive::new()];
        let site = start("--replace-after 1s");
        let mut later = pattern(2, MIB);
        let (disk, _second) = rebuild_with_a_lost_block(&site, &a, &b, &later);
        let _returned = a.plug(&site, A);
        await_drive(&site, A, |drive| drive.former_copies == 1);
        let service = site.serve(0, &disk);
        let scrub = format!("volume scrub {} --repair --trust node-a", service.socket.display());
        let scrubbed = site.command(0, &scrub).output().unwrap();
        assert!(String::from_utf8_lossy(&scrubbed.stdout).contains("replaced by zeros"), "{scrubbed:?}");
        later[ROTTEN as usize..][..4096].fill(0);
        support::clones::assert_reads(&mut Guest::connect(&service.socket), &later);
        wait_until("the verdict", || {
            site.run("replica clean node-c --yes").contains("only `replica clean --given-up`")
        });
        assert_eq!(a.former_copies().len(), 1);
    }

    #[test]
    fn copy_that_does_not_open_is_restored_or_rebuilt_in_place() {
        let mut site = start("");
        let disks = ["record", "spare", "layer"].map(|name| idle_disk(&site, name));
        site.volume("snapshot", &disks[2], " v1");
        site.kill(NODE);
        let [record, spare, layer] = disks.each_ref().map(|disk| site.copy(NODE, disk));
        let superblock = fs::read(record.join("volume.json")).unwrap();
        fs::write(record.join("mark"), "").unwrap();
        flip(&record.join("volume.json"), 40);
        flip(&record.join("view.json"), 40);
        flip(&spare.join("volume.json"), 40);
        flip(&spare.join("volume.json.spare"), 40);
        fs::remove_file(top_file(&layer)).unwrap();

        site.boot(NODE);
        site.await_all_on([0, 1, 2]);
        assert_eq!(fs::read(record.join("volume.json")).unwrap(), superblock);
        assert!(record.join("mark").exists(), "a good spare needs no rebuild");
        await_drive(&site, "root", |root| root.former_copies == 0);
        for disk in &disks {
            assert_equal(&site.copy(0, disk), [site.copy(NODE, disk)]);
        }
    }

    #[test]
    fn rotten_block_holds_up_neither_the_status_nor_fewer_copies() {
        let site = start("");
        let disk = site.create_with("vm", &content());
        let service = site.serve(0, &disk);
        let socket = service.socket.display();
        flip(&site.copy(0, &disk).join("data"), ROTTEN);
        assert!(!site.command(0, &format!("volume scrub {socket}")).output().unwrap().status.success());
        site.await_listed("could not repair");
        Guest::connect(&service.socket).read(ROTTEN, 4096);
        wait_until("the end of the finding", || !site.run("volume list --all").contains("could not repair"));

        flip(&site.copy(0, &disk).join("data"), 0);
        site.run(&format!("volume set {socket} --copies 1"));
        support::clones::assert_reads(&mut Guest::connect(&service.socket), &content());
    }
}

const ROTTEN: u64 = 8192;
