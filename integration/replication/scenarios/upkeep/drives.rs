//! The drive of a node is missing, dies, hangs or fills, while its replica answers.

use std::fs;
use std::process::Command;

use support::clones::{MIB, assert_reads};
use support::exporter::Exporter;
use support::guest::Guest;
use support::loopback::{BindMount, Frozen, LoopDevice, Mount, SmallMemory, run};
use support::nodes::{assert_equal, fail, succeed};
use support::pattern::pattern;
use support::site::{COMPUTE, Disk, Site};
use support::wait_until;
use tempfile::TempDir;

use super::events::{idle_disk, start};

/// Checks that a disk starts on the node whose drive is bad.
fn assert_is_served_on_node_c(site: &Site, disk: &Disk) {
    let service = site.serve(2, disk);
    let mut guest = Guest::connect(&service.socket);
    guest.write(0, &pattern(1, MIB)[..4096]);
    assert_reads(&mut guest, &pattern(1, MIB));
    drop(guest);
    service.process.terminate();
}

/// Lets `fault` strike the drive of node-c, under an idle disk and a guest that does not write.
fn copies_move_off_after(remark: &str, fault: impl FnOnce(&Mount) -> Option<Frozen<'_>>) {
    let outside = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let drive = Mount::ext4(LoopDevice::attach(outside.path(), 128 << 20, 512), outside.path());
    let mut site = start("--replace-after 2s");
    site.kill(2);
    let _mounted = BindMount::mount(&drive.path, &site.root(2));
    site.boot(2);
    let content = pattern(1, MIB);
    let idle = idle_disk(&site, "idle", &content);
    let quiet = site.create_with("quiet", &content);
    let service = site.serve(0, &quiet);
    let mut guest = Guest::connect(&service.socket);
    guest.stay();
    assert_reads(&mut guest, &content);

    let frozen = fault(&drive);
    assert!(site.await_listed(remark).contains("2 volumes, 2 incomplete"));
    site.await_listed("no node can take a new copy");
    if frozen.is_none() {
        assert_is_served_on_node_c(&site, &idle);
    }
    site.enter(3);
    site.await_all_on([0, 1, 3]);
    for disk in [&idle, &quiet] {
        assert_equal(&site.copy(0, disk), [site.copy(3, disk)]);
    }
    assert_reads(&mut guest, &content);
    drop(frozen);
    site.kill(2);
}

mod tier_system {
    use super::*;

    #[test]
    fn replica_without_its_drive_takes_no_copies_and_one_with_a_new_drive_does() {
        let mut site = start("");
        site.kill(2);
        let drive = SmallMemory::mount(site.root(2), 256 << 20);
        site.boot(2);
        (0..3).for_each(|host| site.enter(host));
        let disk = idle_disk(&site, "vm", &pattern(1, MIB));

        site.kill(2);
        drop(drive);
        fs::create_dir_all(site.root(2)).unwrap();
        site.boot(2);
        let missing = "its drive is not mounted";
        site.upkeep(COMPUTE).await_line(&format!("2/3 copies are in sync: node-c: {missing}"));
        assert!(site.run("node list").contains(missing));
        assert!(fail(&mut site.command(2, "replica status node-c --ready")).contains(missing));
        let create = format!("volume create --size 1M --no-encryption --member node-c={}", site.address(2));
        assert!(fail(&mut site.command(2, &create)).contains(missing));
        Exporter::start([site.run_dir(COMPUTE)]).await_value("sealblk_upkeep_node_drive_fault", "node-c", 1.0);
        assert_is_served_on_node_c(&site, &disk);
        assert!(!site.copy(2, &disk).exists());

        site.kill(2);
        let _new_drive = SmallMemory::mount(site.root(2), 256 << 20);
        site.boot(2);
        site.await_all_on([0, 1, 2]);
        assert_equal(&site.copy(0, &disk), [site.copy(2, &disk)]);
        site.kill(2);
    }

    #[test]
    fn disk_that_runs_on_a_node_gets_a_copy_on_its_new_only_drive() {
        let mut site = start("");
        site.kill(2);
        let drive = SmallMemory::mount(site.root(2), 256 << 20);
        site.boot(2);
        (0..3).for_each(|host| site.enter(host));
        let disk = idle_disk(&site, "vm", &pattern(1, MIB));
        let service = site.serve(2, &disk);
        let mut guest = Guest::connect(&service.socket);
        guest.write(0, &pattern(2, MIB)[..4096]);

        site.kill(2);
        fs::remove_dir_all(site.copy(2, &disk)).unwrap();
        drop(drive);
        fs::create_dir_all(site.root(2)).unwrap();
        let _new_drive = SmallMemory::mount(site.root(2), 256 << 20);
        site.boot(2);
        wait_until("a new copy", || site.copy(2, &disk).exists());
        guest.write(0, &pattern(1, MIB)[..4096]);
        site.await_all_on([0, 1, 2]);
        succeed(&mut site.command(2, &format!("volume resize {} 5T", service.socket.display())));
        assert_reads(&mut guest, &pattern(1, MIB));
        drop(guest);
        service.process.terminate();
        assert_equal(&site.copy(0, &disk), [site.copy(2, &disk)]);
        site.kill(2);
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn copy_that_was_cut_to_an_earlier_size_is_made_anew_without_a_spare_node() {
        let mut site = start("");
        (0..3).for_each(|host| site.enter(host));
        let disk = idle_disk(&site, "vm", &pattern(1, MIB));
        site.volume("resize", &disk, " 2M");
        site.import(&disk, &pattern(2, 2 * MIB));
        site.kill(2);
        let data = site.copy(2, &disk).join("data");
        fs::File::options().write(true).open(&data).unwrap().set_len(MIB as u64).unwrap();
        site.boot(2);
        wait_until("a whole copy", || data.metadata().is_ok_and(|data| data.len() == 2 * MIB as u64));
        site.await_all_on([0, 1, 2]);
        assert_equal(&site.copy(0, &disk), [site.copy(2, &disk)]);
    }

    #[test]
    fn copies_on_a_drive_that_has_turned_read_only_are_replaced() {
        copies_move_off_after("node-c: its drive fails", |drive| {
            // What ext4 does after an error of its drive.
            run(Command::new("mount").args(["-o", "remount,abort"]).arg(&drive.path));
            None
        });
    }

    #[test]
    fn copies_on_a_drive_that_hangs_are_replaced() {
        copies_move_off_after("node-c: its drive hangs", |drive| Some(Frozen::freeze(&drive.path)));
    }

    #[test]
    fn copy_that_has_outgrown_its_node_moves() {
        let mut site = start("--replace-after 2s");
        site.kill(2);
        let _drive = SmallMemory::mount(site.root(2), 8 << 20);
        site.boot(2);
        let disk = site.create("vm", 16 * MIB);
        let service = site.serve(0, &disk);
        let mut guest = Guest::connect(&service.socket);
        for offset in (0..12 * MIB as u64).step_by(64 << 10) {
            guest.write(offset, &[7; 64 << 10]);
        }
        let listed = site.await_listed("node-c: its drive is full");
        assert!(!listed.contains("under way"), "{listed}");
        site.upkeep(0).await_line("its drive is full; no node can take a new copy");
        (0..4).for_each(|host| site.enter(host));
        site.await_all_on([0, 1, 3]);
        assert_equal(&site.copy(0, &disk), [site.copy(3, &disk)]);
        wait_until("room on the full node", || !site.copy(2, &disk).exists());
        site.kill(2);
    }
}
