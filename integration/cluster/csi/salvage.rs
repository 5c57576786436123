//! The clones of a PVC outlast its salvage, and a restore of etcd.

use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use csi::messages::DeleteVolumeRequest;
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};
use support::nodes::fail;
use support::pattern::pattern;
use support::wait_until;

use super::bad_days::{RECORD_FILE, printed};
use super::clones::{assert_nothing_is_left, create};
use super::empty_roots::{await_noted_drives, forget_drives};
use super::fixture::{Fixture, SIZE, server};
use super::platform::Platform;
use crate::kubernetes::controller::{DEPLOY, SYSTEM};
use crate::volumes::fixture::{NODES, name, succeed};

/// What the node has that an outdated view names.
#[derive(PartialEq)]
enum OldCopy {
    Gone,
    /// Its copy is still there, and is written after the restore.
    Written,
}

fn delete_while_drive_is_not_mounted(snapshots: &[&str], old_copy: OldCopy) {
    let mut fixture = Fixture::start_upkept(&[]);
    await_noted_drives(&fixture);
    let MovedVolume { id, first, second } = move_after_backup_of_etcd(&fixture, snapshots);
    let view_number = |fixture: &Fixture| fixture.object(&id)["status"]["view"]["number"].as_u64().unwrap();
    let later_view = view_number(&fixture);
    let snapshot_ids = fixture.controller().snapshots(&id, "");
    let root = fixture.cluster.copies(second);
    let unmounted = root.with_extension("unmounted");
    fixture.kill_driver(&format!("controller-{NODES}"));
    fixture.cluster.kill_replica(second);
    fs::rename(&root, &unmounted).unwrap();
    fs::create_dir(&root).unwrap();
    fixture.cluster.start_replica(second);
    fixture.cluster.cluster.restore_store(&fixture.path("etcd"));
    if old_copy == OldCopy::Written {
        bring_old_copy_back(&fixture, first);
        while view_number(&fixture) <= later_view {
            fixture.import(&id, &pattern(2, MIB));
        }
    }
    fixture.start_controller();
    let request = DeleteVolumeRequest { volume_id: id, secrets: fixture.secrets.clone() };
    let delete = || fixture.controller().call::<()>("Controller/DeleteVolume", &request);
    if old_copy == OldCopy::Gone {
        let awaited = format!("until node {} answers with all its copies", name(second));
        wait_until("a refusal that names the node", || delete().expect_err("a deletion").message().contains(&awaited));
    }
    forget_drives(&fixture);
    wait_until("the deletion", || delete().is_ok());
    snapshot_ids.iter().for_each(|snapshot| fixture.controller().delete_snapshot(snapshot));
    wait_until("the end of the Volume", || fixture.objects().is_empty());

    fixture.cluster.kill_replica(second);
    fs::remove_dir_all(&root).unwrap();
    fs::rename(&unmounted, &root).unwrap();
    fixture.cluster.start_replica(second);
    // Upkeep would have deleted the copy by then.
    thread::sleep(Duration::from_secs(12));
    assert_eq!(fixture.copies().len(), 1);
    let mut status = fixture.cluster.command("status");
    fixture.cluster.cluster.kubectl(&["apply", "-f", &format!("{DEPLOY}/tools/permissions.yaml")]);
    status.envs(fixture.environment_of_tools());
    let said = printed(&status.output().unwrap());
    assert!(said.contains("has copies, and no list of copies"), "{said}");
}

mod tier_long {
    use super::*;

    #[test]
    fn later_backup_is_named_and_deleted_volume_brings_the_origin_of_its_clone_back() {
        let mut fixture = Fixture::start_upkept(&[]);
        let id = fixture.create("pvc-1");
        let disk = format!("kubernetes:{id}");
        fixture.import(&id, &pattern(1, MIB));
        fixture.cluster.cluster.kubectl(&["cordon", &name(2)]);
        fixture.cluster.kill_replica(2);
        let later = pattern(2, MIB);
        fixture.import(&id, &later);
        let snapshot = fixture.controller().snapshot(&id, "late").snapshot_id;
        let clone = create(&fixture, &fixture.restore_request("pvc-2", &snapshot)).volume_id;
        let target = fixture.path("target");
        fs::create_dir(&target).unwrap();
        // Times have whole seconds.
        thread::sleep(Duration::from_secs(2));
        let mut backup = fixture.cluster.command("backup");
        backup.args(["create", &disk]).arg(&target).arg("--kubeconfig").arg(fixture.cluster.cluster.admin_kubeconfig());
        fixture.cluster.identify(NODES, &mut backup);
        succeed(&mut backup);
        (0..2).for_each(|node| fixture.cluster.kill_replica(node));
        fixture.cluster.start_replica(2);
        fixture.cluster.cluster.kubectl(&["uncordon", &name(2)]);

        let said = printed(&fixture.in_tools("recover").arg(&disk).env_remove("TARGET").output().unwrap());
        assert!(said.contains("It may have LATER writes than the copy on node-c"), "{said}");
        let said = printed(&fixture.in_tools("recover").arg(&disk).env("TARGET", &target).output().unwrap());
        assert!(said.contains("The best that is left is the backup"), "{said}");
        succeed(fixture.in_tools("recover").args([&disk, "--give-up", "--yes", "--node", &name(2)]));

        fixture.delete_volume(&id);
        (0..2).for_each(|node| fixture.cluster.start_replica(node));
        let mut status = fixture.cluster.command("status");
        status.envs(fixture.environment_of_tools());
        let remedy = format!("sealblk disk recover {disk}");
        wait_until("the lost origin in the status", || printed(&status.output().unwrap()).contains(&remedy));
        wait_until("the lost origin in the Volume", || fixture.object(&clone)["status"]["observed"]["origin"] == "0/3");
        fixture.await_whole(&id, 3);
        let go_back = || fixture.in_tools("recover").args([&disk, "--yes", "--node", &name(0)]).output().unwrap();
        let said = printed(&go_back());
        let (_, arguments) = said.split_once("sealblk drive ").expect("the command for the node");
        let mut recall = fixture.cluster.command("drive");
        recall.args(arguments.split('`').next().unwrap().split(' ')).args(["--root", &name(0), "--yes"]);
        recall.arg("--kubeconfig").arg(fixture.cluster.cluster.kubelet_kubeconfig(&name(0)));
        fixture.cluster.identify(0, &mut recall);
        succeed(&mut recall);
        let output = go_back();
        assert!(output.status.success(), "{output:?}");
        fixture.assert_content(&clone, &later, SIZE);
        wait_until("a clone with its origin", || fixture.object(&clone)["status"]["observed"]["origin"] != "0/3");

        fixture.delete_volume(&clone);
        // Upkeep uses the volume while it repairs the other copies.
        wait_until("the deletion", || fixture.in_tools("delete").args([&disk, "--yes"]).status().unwrap().success());
        wait_until("the end of all volumes", || fixture.objects().is_empty());
        wait_until("the end of all copies", || fixture.copies().is_empty());
        assert_nothing_is_left(&fixture);
    }

    #[test]
    fn snapshot_stays_for_a_clone_that_a_restore_of_etcd_has_left_without_objects() {
        let mut fixture = Fixture::start_upkept(&[]);
        let id = fixture.create("pvc-1");
        fixture.import(&id, &pattern(1, MIB));
        let snapshot_id = fixture.controller().snapshot(&id, "early").snapshot_id;
        let saved = fixture.path("etcd");
        fixture.cluster.cluster.save_store(&saved);
        create(&fixture, &fixture.restore_request("pvc-2", &snapshot_id));
        fixture.kill_driver(&format!("controller-{NODES}"));
        fixture.cluster.cluster.restore_store(&saved);
        fixture.cluster.kill_replica(2);
        fixture.start_controller();

        fixture.controller().delete_snapshot(&snapshot_id);
        let kept = |fixture: &Fixture| printed(&succeed(fixture.administer("gc").arg(format!("kubernetes:{id}"))));
        let said = kept(&fixture);
        assert!(said.contains("keeps its space until"), "{said}");
        fixture.cluster.start_replica(2);
        wait_until("the end of the stand-in", || !kept(&fixture).contains("keeps its space until"));
        let said = kept(&fixture);
        assert!(said.contains("deleted snapshot") && said.contains("stays for clone"), "{said}");

        let clone = said.split_whitespace().last().expect("the id of the clone");
        let mut drop_hold = fixture.in_tools("gc");
        drop_hold.args([&format!("kubernetes:{id}"), "--drop-hold", clone, "--yes"]);
        let refused = fail(&mut drop_hold);
        assert!(refused.contains("sealblk site recover"), "{refused}");
        assert!(printed(&succeed(drop_hold.arg("--give-up"))).contains("removed the hold"));
    }

    #[test]
    fn command_tells_the_controller_of_the_parent_that_goes_with_its_last_clone() {
        let fixture = Fixture::start_upkept(&[]);
        let parent = fixture.create("pvc-1");
        let clone = create(&fixture, &fixture.clone_request("pvc-2", &parent)).volume_id;
        let ids = [&parent, &clone].map(|volume| fixture.object(volume)["status"]["view"]["volume"].clone());
        fixture.delete_volume(&parent);
        succeed(fixture.in_tools("delete").args([&format!("kubernetes:{clone}"), "--yes"]));
        wait_until("the end of all volumes", || fixture.objects().is_empty());
        let destroyed = fixture.cluster.cluster.get(SYSTEM, "configmap/sealblk-destroyed");
        assert!(ids.iter().all(|id| destroyed["data"][id.as_str().unwrap()].is_string()), "{destroyed}");
    }

    #[test]
    fn deletions_succeed_while_a_node_has_never_answered_and_the_space_returns_with_it() {
        let mut fixture = Fixture::start_upkept(&[]);
        fixture.cluster.cluster.kubectl(&["cordon", &name(2)]);
        let make = |fixture: &Fixture, pvc: &str| {
            let mut request = fixture.create_request(pvc);
            request.parameters.insert("replicas".to_owned(), "2".to_owned());
            create(fixture, &request).volume_id
        };
        let [plain, by_command, with_snapshot] = ["pvc-1", "pvc-2", "pvc-3"].map(|pvc| make(&fixture, pvc));
        fixture.controller().snapshot(&by_command, "other");
        let early = fixture.controller().snapshot(&with_snapshot, "early").snapshot_id;
        fixture.kill_driver(&format!("controller-{NODES}"));
        fixture.cluster.kill_replica(2);
        fixture.start_controller();
        await_unheard(&fixture, 2);

        // No restore can have lost a clone of what this controller has made.
        let late = fixture.controller().snapshot(&with_snapshot, "late").snapshot_id;
        fixture.controller().delete_snapshot(&late);
        let snapshots = || fixture.object(&with_snapshot)["status"]["view"]["snapshots"].as_array().unwrap().len();
        wait_until("the end of the late snapshot", || snapshots() == 1);
        fixture.delete_volume(&plain);
        assert_eq!(fixture.objects().lines().count(), 2);

        fixture.delete_volume(&with_snapshot);
        fixture.controller().delete_snapshot(&early);
        let said = printed(&succeed(fixture.in_tools("delete").args([&format!("kubernetes:{by_command}"), "--yes"])));
        assert!(said.contains("until node node-c answers"), "{said}");
        // The controller looks after such volumes each second.
        thread::sleep(Duration::from_secs(3));
        assert_eq!(fixture.copies().len(), 4);

        fixture.cluster.start_replica(2);
        wait_until("the end of all volumes", || fixture.objects().is_empty());
        assert_nothing_is_left(&fixture);
    }

    #[test]
    fn snapshot_stays_whose_volume_has_moved_since_the_backup_of_etcd() {
        let mut fixture = Fixture::start_upkept(&[]);
        let MovedVolume { id, first, second } = move_after_backup_of_etcd(&fixture, &[]);
        let snapshot = fixture.controller().snapshot(&id, "late").snapshot_id;
        fixture.kill_driver(&format!("controller-{NODES}"));
        fixture.cluster.cluster.restore_store(&fixture.path("etcd"));
        fixture.cluster.kill_replica(second);
        fixture.start_controller();

        let request = DeleteVolumeRequest { volume_id: id.clone(), secrets: fixture.secrets.clone() };
        let delete = |fixture: &Fixture| fixture.controller().call::<()>("Controller/DeleteVolume", &request);
        wait_until("a refusal that names the node", || {
            delete(&fixture)
                .expect_err("a deletion")
                .message()
                .contains(&format!("until node {} answers", name(second)))
        });

        // As in a rolling reboot, the two nodes never answer at once.
        fixture.cluster.kill_replica(first);
        fixture.cluster.start_replica(second);
        wait_until("the outdated view", || fixture.object(&id)["status"]["observed"]["upkeep"] == "stale-view");
        fixture.cluster.kill_replica(second);
        fixture.cluster.start_replica(first);
        wait_until("a round without the node", || fixture.object(&id)["status"]["observed"]["upkeep"] != "stale-view");
        wait_until("a refusal", || delete(&fixture).expect_err("a deletion").message().contains("is outdated"));
        fixture.cluster.start_replica(second);
        wait_until("the deletion", || delete(&fixture).is_ok());
        let clone = create(&fixture, &fixture.restore_request("pvc-2", &snapshot)).volume_id;
        fixture.assert_content(&clone, &pattern(1, MIB), SIZE);
    }

    #[test]
    fn writes_to_the_old_copy_of_a_moved_volume_stay_after_a_restore_of_etcd() {
        let mut fixture = Fixture::start_upkept(&[]);
        let MovedVolume { id, first, second } = move_after_backup_of_etcd(&fixture, &[]);
        // The copy on the second node gets further views.
        (2..8).for_each(|content| fixture.import(&id, &pattern(content, MIB)));
        fixture.kill_driver(&format!("controller-{NODES}"));
        [first, second].into_iter().for_each(|node| fixture.cluster.kill_replica(node));
        fixture.cluster.cluster.restore_store(&fixture.path("etcd"));
        bring_old_copy_back(&fixture, first);
        fixture.cluster.start_replica(first);
        fixture.import(&id, &pattern(9, MIB));
        fixture.start_controller();

        fixture.cluster.start_replica(second);
        wait_until("the outdated view", || fixture.object(&id)["status"]["observed"]["upkeep"] == "stale-view");
        // Upkeep tries every five seconds.
        thread::sleep(Duration::from_secs(7));
        assert_eq!(fixture.object(&id)["status"]["view"]["members"][0]["node"], name(first));
        fixture.assert_content(&id, &pattern(9, MIB), SIZE);
    }

    #[test]
    fn moved_copy_outlasts_a_deletion_while_its_drive_is_not_mounted() {
        delete_while_drive_is_not_mounted(&[], OldCopy::Gone);
    }

    #[test]
    fn moved_copy_outlasts_the_deletion_of_an_old_copy_with_higher_view_numbers() {
        delete_while_drive_is_not_mounted(&[], OldCopy::Written);
    }

    #[test]
    fn moved_copy_outlasts_the_deletion_of_its_last_known_snapshot_while_its_drive_is_not_mounted() {
        delete_while_drive_is_not_mounted(&["early"], OldCopy::Gone);
    }

    #[test]
    fn hold_of_a_lost_clone_outlasts_the_deletion_of_its_moved_parent() {
        let mut fixture = Fixture::start_upkept(&[]);
        let MovedVolume { id, first, second } = move_after_backup_of_etcd(&fixture, &["early"]);
        let early = fixture.controller().snapshots(&id, "").remove(0);
        let mut request = fixture.clone_request("pvc-2", &id);
        request.parameters.insert("replicas".to_owned(), "1".to_owned());
        let clone = create(&fixture, &request).volume_id;
        fixture.modify(&clone, "replicas", "2").unwrap();
        wait_until("a second copy of the clone", || fixture.object(&clone)["status"]["inSync"] == "2/2");
        let hold =
            format!("clones.sealblk.io/{}", fixture.object(&clone)["status"]["view"]["volume"].as_str().unwrap());
        fixture.kill_driver(&format!("controller-{NODES}"));
        fixture.cluster.kill_replica(second);
        fixture.cluster.cluster.restore_store(&fixture.path("etcd"));
        bring_old_copy_back(&fixture, first);
        fixture.start_controller();
        await_unheard(&fixture, second);

        let has_hold = || fixture.object(&id)["metadata"]["annotations"][&hold].is_string();
        assert!(has_hold());
        fixture.delete_volume(&id);
        fixture.controller().delete_snapshot(&early);
        assert!(has_hold());
        succeed(fixture.administer("delete").args([&format!("kubernetes:{id}"), "--yes"]));
        assert!(has_hold());
    }

    #[test]
    fn volume_of_a_later_pvc_outlasts_the_deletion_of_the_earlier_pvc_and_its_snapshot() {
        let mut fixture = Fixture::start_upkept(&[]);
        let platform = Platform::start(&fixture);
        let vms = platform.controller.namespace("vms");
        let claim = platform.claim((&vms, "old"), &Value::Null, &Value::Null);
        let volume = platform.sidecars().provision_by(&claim, |request| {
            let mut request = request.clone();
            request.parameters.insert("replicas".to_owned(), "1".to_owned());
            create(&fixture, &request)
        });
        platform.fill((&vms, "old"), 1);
        platform.assert_has((&vms, "old"), &volume, 1);
        let MovedVolume { id, first, second } = back_up_and_move(&fixture, volume.id.clone(), &["early"]);
        let early = fixture.controller().snapshots(&id, "").remove(0);
        platform.change(&volume, &json!({"persistentVolumeReclaimPolicy": "Retain"}));
        platform.delete(&vms, "pvc/old");
        platform.change(&volume, &json!({"claimRef": {"name": "new", "uid": null, "resourceVersion": null}}));
        platform.claim((&vms, "new"), &Value::Null, &json!({"volumeName": volume.name}));
        platform.assert_has((&vms, "new"), &volume, 1);
        platform.fill((&vms, "new"), 2);
        let record = fixture.copies()[0].join(RECORD_FILE);
        wait_until("the later PVC on the copy", || fs::read_to_string(&record).unwrap().matches("new").count() > 1);
        drop(platform);
        fixture.kill_driver(&format!("controller-{NODES}"));
        fixture.cluster.kill_replica(second);
        fixture.cluster.cluster.restore_store(&fixture.path("etcd"));
        bring_old_copy_back(&fixture, first);
        fixture.start_controller();

        let platform = Platform::start(&fixture);
        platform.delete(&vms, "pvc/old");
        let request =
            DeleteVolumeRequest { volume_id: id.clone(), secrets: platform.sidecars().secrets(SYSTEM, &volume.name) };
        wait_until("the deletion", || fixture.controller().call::<()>("Controller/DeleteVolume", &request).is_ok());
        platform.delete("", &format!("pv/{}", volume.name));
        fixture.controller().delete_snapshot(&early);
        drop(platform);
        fixture.cluster.start_replica(second);

        let platform = Platform::start(&fixture);
        let disk = format!("kubernetes:{id}");
        wait_until("the later copy", || fixture.object(&id)["status"]["observed"]["upkeep"] == "stale-view");
        succeed(fixture.in_tools("recover").args([&disk, "--node", &name(second), "--yes"]));
        let in_tools = |words: &[&str]| {
            let mut command = fixture.cluster.command(words[0]);
            printed(&command.args(&words[1..]).envs(fixture.environment_of_tools()).output().unwrap())
        };
        wait_until("the later PVC in the status", || {
            in_tools(&["status"]).contains(&format!("has had the PVC {vms}/new"))
        });
        let said = in_tools(&["site", "recover", "--yes"]);
        assert!(said.contains(&format!("recovered PVC {vms}/new")), "{said}");
        let said = in_tools(&["status"]);
        let (_, revival) = said.split_once("--type=merge -p '").expect(&said);
        let revival = serde_json::from_str(revival.split('\'').next().unwrap()).unwrap();
        fixture.cluster.cluster.patch(SYSTEM, &format!("volumes.sealblk.io/{}", volume.name), &revival);
        platform.assert_has((&vms, "new"), &volume, 2);
    }

    #[test]
    fn guest_goes_on_whose_replicas_start_after_a_restore_of_etcd() {
        let mut fixture = Fixture::start_upkept(&[]);
        let mut request = fixture.create_request("pvc-1");
        request.parameters.insert("replicas".to_owned(), "1".to_owned());
        let id = create(&fixture, &request).volume_id;
        let home = (0..NODES).find(|node| fixture.object(&id)["status"]["nodes"] == name(*node)).expect("one node");
        let pod_node = (home + 1) % NODES;
        fixture.cluster.cluster.save_store(&fixture.path("etcd"));
        let mut guest = fixture.boot(pod_node, &id);
        guest.write(0, &pattern(1, MIB));
        guest.flush();
        let writer = server(&fixture.disks(pod_node)[0]).expect("the disk's process");

        fixture.kill_driver(&format!("controller-{NODES}"));
        fixture.cluster.kill_replica(home);
        fixture.cluster.cluster.restore_store(&fixture.path("etcd"));
        kill_process(writer, Signal::STOP).unwrap();
        fixture.cluster.start_replica(home);
        fixture.start_controller();
        wait_until("a round of upkeep", || {
            let status = &fixture.object(&id)["status"];
            status["observed"]["upkeep"] == "stale-view" || !status["view"]["writer"].is_null()
        });
        kill_process(writer, Signal::CONT).unwrap();
        fixture.await_whole(&id, 1);
        guest.write(MIB as u64, &pattern(2, MIB));
        guest.flush();
        assert!(guest.read(0, MIB) == pattern(1, MIB));
    }
}

/// Waits until the controller's Lease says that a node has not answered yet.
fn await_unheard(fixture: &Fixture, node: usize) {
    let leases = || fixture.cluster.cluster.kubectl(&["-n", SYSTEM, "get", "leases", "-o=json"]);
    wait_until("the node in the Lease", || leases().contains(&format!(r#"unheard\":[\"{}"#, name(node))));
}

/// A volume whose only copy has moved from the `first` node to the `second`.
struct MovedVolume {
    id: String,
    first: usize,
    second: usize,
}

/// Takes the `snapshots` first. Leaves the backup in the fixture's folder `etcd`, and what the first node had at that time in `old`.
fn move_after_backup_of_etcd(fixture: &Fixture, snapshots: &[&str]) -> MovedVolume {
    let mut request = fixture.create_request("pvc-1");
    request.parameters.insert("replicas".to_owned(), "1".to_owned());
    let id = create(fixture, &request).volume_id;
    fixture.import(&id, &pattern(1, MIB));
    back_up_and_move(fixture, id, snapshots)
}

fn back_up_and_move(fixture: &Fixture, id: String, snapshots: &[&str]) -> MovedVolume {
    let home = || (0..NODES).find(|node| fixture.object(&id)["status"]["nodes"] == name(*node));
    let first = home().expect("one node");
    snapshots.iter().for_each(|snapshot| drop(fixture.controller().snapshot(&id, snapshot)));
    fixture.cluster.cluster.save_store(&fixture.path("etcd"));
    succeed(Command::new("cp").arg("--archive").arg(fixture.cluster.copies(first)).arg(fixture.path("old")));
    fixture.cluster.cluster.kubectl(&["cordon", &name(first)]);
    wait_until("the move", || home().is_some_and(|node| node != first) && fixture.copies().len() == 1);
    let second = home().expect("one node");
    MovedVolume { id, first, second }
}

fn bring_old_copy_back(fixture: &Fixture, node: usize) {
    succeed(Command::new("cp").arg("--archive").arg(fixture.path("old").join(".")).arg(fixture.cluster.copies(node)));
}

const MIB: usize = 1 << 20;
