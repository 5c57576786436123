//! Single events on a site of hosts: a reboot, an empty disk, a machine that starts, rot, and a node that returns.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use disk_format::RegionTableFile;
use manager::operations::backup::edition;
use rustix::process::Signal;
use serde_json::Value;
use support::clones::{MIB, assert_reads};
use support::exporter::Exporter;
use support::guest::Guest;
use support::nodes::{assert_equal, fail, succeed};
use support::pattern::pattern;
use support::site::{COMPUTE, Disk, Site};
use support::timing::repeat_if_late;
use support::{PATIENCE, releases, wait_until};

/// Boots the hosts 0 to 3, and the upkeep of the host for disks. No node is entered.
pub fn start(policy: &str) -> Site {
    let mut site = Site::new(&format!("--interval 300ms {policy}"));
    (0..4).for_each(|host| site.boot(host));
    site.start_upkeep(COMPUTE);
    site
}

/// Creates a disk that no service runs for.
pub fn idle_disk(site: &Site, name: &str, content: &[u8]) -> Disk {
    let disk = site.create_with(name, content);
    site.install(COMPUTE, &disk);
    disk
}

pub fn stored_view(site: &Site, disk: &Disk) -> Value {
    let record: Value =
        serde_json::from_slice(&fs::read(site.path(&format!("views/{}.json", disk.id))).unwrap()).unwrap();
    record.get("view").cloned().unwrap_or(record)
}

fn stored_edition(site: &Site, disk: &Disk) -> String {
    edition(&serde_json::from_value(stored_view(site, disk)).unwrap())
}

/// The metric that counts a volume's copies that answer and are in sync.
const COPIES_METRIC: &str = "sealblk_upkeep_copies_in_sync";

mod tier_upgrade {
    use super::*;

    #[test]
    fn copy_is_rebuilt_from_and_onto_replicas_of_the_last_release() {
        let mut site = start("");
        for host in [0, 1, 3] {
            site.kill(host);
            site.start_replica_of(host, &releases::program());
        }
        (0..4).for_each(|host| site.enter(host));
        let content = pattern(1, MIB);
        let disk = idle_disk(&site, "vm", &content);
        site.kill(2);
        site.run("node remove node-c --yes");
        site.await_all_on([0, 1, 3]);
        assert_equal(&site.copy(1, &disk), [site.copy(3, &disk)]);
        site.assert_has(COMPUTE, &disk, "", &content);
    }
}

mod tier_system {
    use super::*;

    #[test]
    fn reboot_moves_nothing_and_an_emptied_node_gets_its_copy_again() {
        let mut site = start("");
        (0..4).for_each(|host| site.enter(host));
        let disk = idle_disk(&site, "vm", &pattern(1, MIB));
        let idle_copy = format!("idle copies   1 kept for volumes without a writer\n  {}   vm\n", disk.id);
        wait_until("the name of the idle copy", || site.run("replica status node-a").contains(&idle_copy));
        let first = stored_edition(&site, &disk);

        site.kill(2);
        site.upkeep(0).await_line("volume vm: 2/3 copies are in sync: node-c does not answer");
        site.import(&disk, &pattern(2, MIB));
        assert_eq!(site.upkeep(0).said().matches("node-c does not answer").count(), 1);
        site.boot(2);
        site.await_all_on([0, 1, 2]);
        assert_equal(&site.copy(0, &disk), [site.copy(2, &disk)]);
        assert_eq!(stored_edition(&site, &disk), first);

        site.kill(1);
        fs::remove_dir_all(site.copy(1, &disk)).unwrap();
        site.boot(1);
        site.await_all_on([0, 1, 2]);
        assert_ne!(stored_edition(&site, &disk), first);
        assert_equal(&site.copy(0, &disk), [site.copy(1, &disk)]);
        assert!(!site.copy(3, &disk).exists());
        site.assert_has(COMPUTE, &disk, "", &pattern(2, MIB));
    }

    /// Open files outlast their folder, so the writer's sessions show no fault.
    #[test]
    fn copy_that_is_deleted_under_a_running_machine_is_made_anew() {
        let site = start("");
        (0..4).for_each(|host| site.enter(host));
        let content = pattern(1, MIB);
        let disk = site.create_with("vm", &content);
        let service = site.serve(0, &disk);
        let mut guest = Guest::connect(&service.socket);
        guest.write(0, &content[..4096]);
        assert_reads(&mut guest, &content);

        // First the copy of a replica, and then the one in the writer's own process.
        for host in [1, 0] {
            let before = stored_edition(&site, &disk);
            // A folder that upkeep sees half deleted is a damaged copy, which another node replaces.
            let aside = site.copy(host, &disk).parent().unwrap().with_file_name("deleted");
            fs::rename(site.copy(host, &disk), &aside).unwrap();
            fs::remove_dir_all(aside).unwrap();
            wait_until("the new directory", || site.copy(host, &disk).exists());
            site.await_all_on([0, 1, 2]);
            assert_ne!(stored_edition(&site, &disk), before);
            assert_equal(&site.copy(2, &disk), [site.copy(host, &disk)]);
            assert_reads(&mut guest, &content);
        }
        guest.write(0, &content[..4096]);
    }

    #[test]
    fn nothing_is_replaced_until_nodes_are_entered_and_survivors_report_the_loss() {
        let mut site = start("--replace-after 1s");
        let disk = idle_disk(&site, "vm", &pattern(1, MIB));
        site.kill(2);
        site.upkeep(COMPUTE).await_line("node-c is lost; no node can take a new copy");
        let listed = site.run("node list");
        assert!(listed.matches(" unlisted ").count() == 3 && listed.contains("No node is active"), "{listed}");
        let exporter = Exporter::start([site.run_dir(0)]);
        exporter.await_value(COPIES_METRIC, &disk.id, 2.0);
        assert!(!site.copy(3, &disk).exists());

        let wrong_name = fail(&mut site.command(COMPUTE, &format!("node add node-e {}", site.address(3))));
        assert!(wrong_name.contains("node-e") && !site.run("node list").contains("node-e"), "{wrong_name}");
        assert!(fail(&mut site.command(COMPUTE, "node drain node-x")).contains("no such node"));
        site.enter(3);
        site.await_all_on([0, 1, 3]);
        exporter.await_value(COPIES_METRIC, &disk.id, 3.0);

        // The figures of a service that has ended long ago are not shown as present ones.
        site.kill(0);
        let file = site.run_dir(0).join(".upkeep-summary");
        let mut summary: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
        summary["time_s"] = 1000.into();
        fs::write(file, summary.to_string()).unwrap();
        let scrape = exporter.await_that("the old time", |scrape| scrape.0.contains(" 1000\n"));
        assert!(scrape.values(COPIES_METRIC, "").is_empty(), "{}", scrape.0);
    }

    #[test]
    fn damaged_sector_of_an_idle_volume_is_repaired_by_a_scrub() {
        let site = start("--scrub-every 1s");
        let disk = site.create_with("vm", &pattern(1, MIB));
        let data = |host| site.copy(host, &disk).join("data");
        let right = fs::read(data(0)).unwrap();
        let damaged = OpenOptions::new().write(true).open(data(1)).unwrap();
        damaged.write_all_at(&[0x55; 512], 8192).unwrap();
        damaged.sync_all().unwrap();

        site.install(COMPUTE, &disk);
        wait_until("the end of a scrub", || stored_view(&site, &disk)["upkeep"]["scrub"]["ended"].as_u64() > Some(0));
        assert!((0..3).all(|host| fs::read(data(host)).unwrap() == right));
        assert_eq!(site.volumes()[0]["remarks"], "");
    }

    #[test]
    fn volume_with_a_copy_on_a_removed_node_is_deleted_and_the_node_cleans_up_when_it_returns() {
        let mut site = start("");
        (0..3).for_each(|host| site.enter(host));
        let disk = idle_disk(&site, "vm", &pattern(1, MIB));
        let single =
            format!("volume create --size 1M --no-encryption --name single --member node-c={}", site.address(2));
        succeed(&mut site.command(2, &single));
        site.kill(2);

        let refused = site.command(COMPUTE, "node remove node-c").output().unwrap();
        let said = String::from_utf8(refused.stdout).unwrap();
        assert!(said.contains("single: its ONLY copy in sync") && !said.contains("vm:"), "{said}");
        assert!(!refused.status.success() && !site.run("node list").contains("removed"));
        site.run("node remove node-c --yes");
        site.volume("delete", &disk, " --yes");
        assert!(site.copy(2, &disk).exists() && !site.copy(0, &disk).exists());

        site.boot(2);
        wait_until("the deletion of the last copy", || !site.copy(2, &disk).exists());
        // The only copy of the other volume stays, as no node can take it.
        let nodes: Value = serde_json::from_str(&site.run("node list --json")).unwrap();
        assert!(
            nodes[2]["state"] == "removed" && nodes[2]["copies"] == 1 && nodes[2]["copies_to_move"] == 1,
            "{nodes}"
        );
        site.enter(2);
        assert_eq!(site.run("node list").matches(" active ").count(), 3);
    }

    #[test]
    fn volumes_follow_their_nodes_to_new_addresses() {
        let mut site = start("");
        (0..3).for_each(|host| site.enter(host));
        let content = pattern(1, MIB);
        let idle = idle_disk(&site, "idle", &content);
        let await_addresses = |site: &Site, disk: &Disk| {
            let has_address = |host: usize| stored_view(site, disk)["members"][host]["address"] == site.address(host);
            wait_until("the new addresses", || (0..3).all(has_address));
            site.await_all_on([0, 1, 2]);
        };

        // No address in the view answers.
        for host in 0..3 {
            site.kill(host);
            site.readdress(host);
            site.boot(host);
        }
        (0..3).for_each(|host| site.enter(host));
        await_addresses(&site, &idle);
        site.assert_has(COMPUTE, &idle, "", &content);

        // A node is installed anew, while a machine runs.
        let served = site.create_with("served", &content);
        let service = site.serve(COMPUTE, &served);
        let mut guest = Guest::connect(&service.socket);
        guest.write(0, &content[..4096]);
        assert_reads(&mut guest, &content);
        site.kill(1);
        fs::remove_dir_all(site.copy(1, &served)).unwrap();
        site.readdress(1);
        site.boot(1);
        let said = site.run(&format!("node add node-b {}", site.address(1)));
        assert!(said.contains("upkeep gives the new address to 2 volumes"), "{said}");
        await_addresses(&site, &served);
        assert_equal(&site.copy(0, &served), [site.copy(1, &served)]);
        assert_reads(&mut guest, &content);
        guest.write(0, &content[..4096]);
    }

    #[test]
    fn guest_in_mode_hard_goes_on_when_a_copy_moves_within_the_peer_timeout() {
        let mut site = start("");
        (0..3).for_each(|host| site.enter(host));
        let disk = site.create_with("vm", &pattern(1, MIB));
        let words = format!("serve --config {} --peer-timeout 20s", site.install(0, &disk).display());
        let socket = site.run_dir(0).join(&disk.name);
        let _writer = support::nodes::Writer { process: site.begin(0, &words), socket: socket.clone() }.serving();
        site.run(&format!("volume remove-member {} node-c", socket.display()));
        site.run(&format!("volume set {} --failure-mode hard", socket.display()));
        let mut guest = Guest::connect(&socket);
        guest.write(0, &pattern(2, MIB));

        // The view with the new address is stored while the copy is in sync, and so waits for that copy.
        site.kill(1);
        site.readdress(1);
        site.boot(1);
        site.enter(1);
        guest.write(0, &pattern(3, MIB));
        guest.flush();
    }

    #[test]
    fn writer_without_a_copy_follows_the_only_one_to_a_new_address() {
        let mut site = start("");
        (0..3).for_each(|host| site.enter(host));
        let disk = site.create_with("vm", &pattern(1, MIB));
        let service = site.serve(COMPUTE, &disk);
        for node in ["node-a", "node-c"] {
            site.run(&format!("volume remove-member {} {node}", service.socket.display()));
        }
        let mut guest = Guest::connect(&service.socket);
        guest.write(0, &pattern(2, MIB));
        guest.flush();

        site.kill(1);
        site.readdress(1);
        site.boot(1);
        site.enter(1);
        guest.write(MIB as u64 / 2, &pattern(2, MIB)[MIB / 2..]);
        guest.flush();
        assert_reads(&mut guest, &pattern(2, MIB));
    }

    #[test]
    fn claim_follows_a_copy_that_moves_after_its_greeting() {
        let mut site = start("");
        (0..3).for_each(|host| site.enter(host));
        let disk = site.create_with("vm", &pattern(1, MIB));
        let mut first = site.serve(0, &disk);
        site.run(&format!("volume remove-member {} node-c", first.socket.display()));
        site.run(&format!("volume set {} --failure-mode hard", first.socket.display()));
        let words = format!("serve --config {} --peer-timeout 10s", site.install(COMPUTE, &disk).display());
        let socket = site.run_dir(COMPUTE).join(&disk.name);
        let _standby =
            support::nodes::Writer { process: site.begin(COMPUTE, &words), socket: socket.clone() }.serving();
        first.process.signal(Signal::TERM);
        assert!(first.process.await_end().success());

        // The claim waits for the first copy, while the second one accepts it and leaves.
        site.kill(0);
        let accepted = || RegionTableFile::peek_accepted(&site.copy(1, &disk), disk.id.parse().unwrap()).unwrap();
        let before = accepted();
        let booting = thread::spawn(move || {
            let mut guest = Guest::connect(&socket);
            guest.write(0, &pattern(2, MIB));
            guest.flush();
        });
        wait_until("the claim", || accepted() > before);
        thread::sleep(Duration::from_millis(500));
        site.kill(1);
        site.boot(0);
        site.readdress(1);
        site.boot(1);
        site.enter(1);
        wait_until("the guest's flush", || booting.is_finished());
        booting.join().unwrap();
    }

    #[test]
    fn list_says_that_a_repair_is_due_until_a_host_has_the_key() {
        let mut site = start("");
        (0..4).for_each(|host| site.enter(host));
        let disk = site.create_with("vm", &pattern(1, MIB));
        site.kill(2);
        let listed = site.run("volume list --all");
        assert!(
            listed.contains("node-c does not answer; a copy is replaced if its node or drive stays away"),
            "{listed}"
        );
        site.run("node remove node-c --yes");
        let listed = site.run("volume list --all");
        assert!(listed.contains("a repair is due") && listed.contains("with the volume's key"), "{listed}");
        site.install(COMPUTE, &disk);
        site.await_all_on([0, 1, 3]);
        assert_eq!(site.volumes()[0]["remarks"], "");
    }

    #[test]
    fn repair_waits_for_a_replica_that_is_too_old_and_says_so() {
        let mut site = start("");
        site.kill(1);
        site.start_replica_without_upkeep(1);
        (0..4).for_each(|host| site.enter(host));
        assert!(site.run("node list").contains("too old"));
        let content = pattern(1, MIB);
        let disk = idle_disk(&site, "vm", &content);
        site.kill(2);
        site.run("node remove node-c --yes");
        let waits = "the repair waits until sealblk is upgraded on node-b";
        site.upkeep(COMPUTE).await_line(waits);
        assert!(site.run("volume list --all").contains(waits));
        site.assert_has(COMPUTE, &disk, "", &content);

        site.kill(1);
        site.boot(1);
        site.await_all_on([0, 1, 3]);
        assert_equal(&site.copy(1, &disk), [site.copy(3, &disk)]);
        site.assert_has(COMPUTE, &disk, "", &content);
    }

    #[test]
    fn nodes_that_have_swapped_addresses_are_entered_again() {
        let mut site = start("");
        (0..3).for_each(|host| site.enter(host));
        let disk = idle_disk(&site, "vm", &pattern(1, MIB));
        let taken = fail(&mut site.command(COMPUTE, &format!("node add node-a {}", site.address(1))));
        assert!(taken.contains("node node-b has the address"), "{taken}");
        (0..2).for_each(|host| site.kill(host));
        site.swap_addresses(0, 1);
        (0..2).for_each(|host| site.boot(host));
        (0..2).for_each(|host| site.enter(host));
        let has_address = |host: usize| stored_view(&site, &disk)["members"][host]["address"] == site.address(host);
        wait_until("the new addresses", || (0..2).all(has_address));
        site.await_all_on([0, 1, 2]);
    }

    #[test]
    fn clone_is_made_while_a_node_of_its_parent_is_down() {
        let mut site = start("");
        (0..3).for_each(|host| site.enter(host));
        let content = pattern(1, MIB);
        let golden = idle_disk(&site, "golden", &content);
        site.volume("snapshot", &golden, "@v1");
        site.kill(2);

        // No node can stand in, so the third copy waits for its node.
        let early = site.clone_anywhere(&golden, "early");
        site.install(COMPUTE, &early);
        site.assert_has(COMPUTE, &early, "", &content);
        site.enter(3);
        let late = site.clone_anywhere(&golden, "late");
        assert!(site.copy(3, &late).exists());
        site.boot(2);
        site.await_listed("3 volumes, 0 incomplete");
        assert!(site.copy(2, &early).exists() && !site.copy(2, &late).exists());
    }

    #[test]
    fn deleted_parent_with_one_copy_gets_the_copies_of_its_clone() {
        let mut site = start("");
        (0..3).for_each(|host| site.enter(host));
        let content = pattern(1, MIB);
        let golden = site.create_with("golden", &content);
        let service = site.serve(0, &golden);
        site.run(&format!("volume set {} --copies 1", service.socket.display()));
        service.process.terminate();
        site.volume("snapshot", &golden, "@v1");
        let has_parent = |site: &Site, host| site.copy(host, &golden).exists();
        wait_until("a single copy", || (0..3).filter(|host| has_parent(&site, *host)).count() == 1);
        let home = (0..3).find(|host| has_parent(&site, *host)).unwrap();
        let clone = site.clone_of(&golden, "vm");
        site.install(COMPUTE, &clone);
        site.volume("delete", &golden, " --yes");
        site.await_all_on([0, 1, 2]);
        site.kill(home);
        site.assert_has(COMPUTE, &clone, "", &content);
    }

    #[test]
    fn status_of_a_served_clone_has_the_origin_in_both_places() {
        let site = start("");
        let golden = site.create_with("golden", &pattern(1, MIB));
        site.volume("snapshot", &golden, "@v1");
        let service = site.serve(0, &site.clone_of(&golden, "vm"));
        let status = site.run(&format!("volume status {} --json", service.socket.display()));
        let status: Value = serde_json::from_str(&status).unwrap();
        assert!(status["origin"].is_object() && status["origin"] == status["device"]["origin"], "{status}");
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn open_copy_whose_old_files_are_put_back_gets_the_newer_data_again() {
        let site = start("");
        (0..4).for_each(|host| site.enter(host));
        let disk = site.create_with("vm", &pattern(1, MIB));
        let mut service = site.serve(0, &disk);
        let mut guest = Guest::connect(&service.socket);
        let shell = |line: &str, host| {
            let mut command = Command::new("sh");
            succeed(
                command
                    .args(["-ec", line])
                    .env("COPY", site.copy(host, &disk))
                    .env("OLD", site.copy(host, &disk).with_file_name("../old")),
            )
        };
        let data_of = |host| fs::read(site.copy(host, &disk).join("data")).unwrap_or_default();
        let go_on = |guest: &mut Guest, host, seed| {
            shell("rm -rf $OLD; cp -a $COPY $OLD", host);
            let checkpoint = || {
                RegionTableFile::peek_checkpoint(&site.copy(host, &disk), disk.id.parse().unwrap()).unwrap().unwrap()
            };
            let before = checkpoint();
            wait_until("later checkpoints", || {
                guest.write(0, &pattern(seed, MIB));
                guest.flush();
                let written_at = checkpoint();
                wait_until("the next checkpoint", || checkpoint() > written_at);
                checkpoint() > before + 1
            });
        };
        let await_repair = |host| {
            wait_until("the newer data", || data_of(host) == data_of(2));
            site.await_all_on([0, 1, 2]);
        };

        // In place: first the copy of a replica, and then the one in the writer's own process.
        for (host, seed) in [(1, 2), (0, 3)] {
            go_on(&mut guest, host, seed);
            shell("cp -a $OLD/. $COPY", host);
            await_repair(host);
            assert_reads(&mut guest, &pattern(seed, MIB));
        }
        // A replica keeps its copy open for a while after the writer has ended, and each attempt of a repair prolongs
        // that.
        go_on(&mut guest, 1, 4);
        drop(guest);
        service.process.signal(Signal::TERM);
        assert!(service.process.await_end().success());
        shell("mv $COPY $OLD.away; mv $OLD $COPY", 1);
        await_repair(1);

        // The old directory lacks the layer of a later snapshot, and is whole all the same.
        let service = site.serve(0, &disk);
        let mut guest = Guest::connect(&service.socket);
        guest.stay();
        go_on(&mut guest, 1, 5);
        site.run(&format!("volume snapshot {} later", service.socket.display()));
        shell("rm -r $OLD.away; mv $COPY $OLD.away; mv $OLD $COPY", 1);
        await_repair(1);
        assert_reads(&mut guest, &pattern(5, MIB));

        // As `rsync` does it, an old file takes the name of an open one. The table of regions stays as it is.
        for (host, seed) in [(0, 6), (1, 7)] {
            go_on(&mut guest, host, seed);
            let listed = shell("cd $COPY; ls layers/* | grep '/[0-9]*$' | tail -n 1", host).stdout;
            let layer = String::from_utf8(listed).unwrap().trim().to_owned();
            shell(&format!("cp -a $OLD/{layer} $COPY/.new; mv $COPY/.new $COPY/{layer}"), host);
            let layer_of = |host| fs::read(site.copy(host, &disk).join(&layer)).unwrap();
            wait_until("the newer layer", || layer_of(host) == layer_of(2));
            site.await_all_on([0, 1, 2]);
            assert_reads(&mut guest, &pattern(seed, MIB));
        }
    }

    #[test]
    fn machine_gets_its_disk_at_once_during_a_repair() {
        repeat_if_late(|timing| {
            let mut site = start("");
            (0..4).for_each(|host| site.enter(host));
            let content = pattern(1, MIB).repeat(48);
            let disk = site.create("vm", content.len());
            let mut service = site.serve(COMPUTE, &disk);
            drop(Guest::connect(&service.socket));
            let status = format!("volume status {}", service.socket.display());
            wait_until("no machine", || site.run(&status).contains("none is connected"));
            site.import(&disk, &content);
            service.process.await_line("standby");

            site.run("node drain node-a --no-wait");
            let deadline = Instant::now() + PATIENCE;
            while !site.upkeep(COMPUTE).said().contains("is to replace") {
                assert!(Instant::now() < deadline, "no repair has begun");
                thread::sleep(Duration::from_millis(1));
            }
            // So the repair cannot end before the machine starts, and does nothing to make way for it.
            site.upkeep(COMPUTE).signal(Signal::STOP);
            if !stored_view(&site, &disk)["upkeep"]["replacements"].is_array() {
                timing.note_late("the repair had ended before the test stopped it");
            }
            let began = Instant::now();
            let mut guest = Guest::connect(&service.socket);
            assert!(guest.read(0, 4096) == content[..4096]);
            timing.expect_below("the machine's first read", began.elapsed(), Duration::from_secs(3));

            site.upkeep(COMPUTE).signal(Signal::CONT);
            site.await_all_on([1, 2, 3]);
            assert_reads(&mut guest, &content);
            assert_equal(&site.copy(1, &disk), [site.copy(3, &disk)]);
        });
    }
}
