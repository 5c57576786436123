//! A restore of etcd has lost a clone, and the node with its only copy starts with an empty root. Only the parent's copies know that clone.

use std::path::PathBuf;
use std::time::Duration;
use std::{fs, thread};

use csi::messages::{CreateVolumeRequest, DeleteSnapshotRequest, DeleteVolumeRequest};
use serde_json::Value;
use support::wait_until;

use super::bad_days::{RECORD_FILE, printed};
use super::clones::create;
use super::fencing::await_status;
use super::fixture::Fixture;
use super::platform::Platform;
use super::sidecars::text;
use super::snapshot_calls::source;
use crate::kubernetes::controller::{DEPLOY, SYSTEM};
use crate::volumes::fixture::{NODES, name, succeed};

mod tier_long {
    use super::*;

    #[test]
    fn controller_keeps_the_snapshot_until_a_person_drops_the_hold() {
        let mut story = Story::until_restore(3);
        story.fixture.start_controller();
        delete_snapshot(&story.fixture, &story.snapshot);
        story.assert_is_held();

        let Story { fixture, parent, clone, record, .. } = &story;
        let said = in_tools(fixture, "status");
        assert!(
            said.contains("held-for-lost-clone") && said.contains(&format!("disk gc kubernetes:{parent}")),
            "{said}"
        );
        fixture.await_whole(parent, 3);
        let drop_hold = [&format!("kubernetes:{parent}"), "--drop-hold", clone, "--yes"];
        wait_until("the end of the hold", || fixture.administer("gc").args(drop_hold).status().unwrap().success());
        wait_until("a record without the hold", || !fs::read_to_string(record).unwrap().contains(clone));
        assert!(!fixture.object(parent)["metadata"]["annotations"].to_string().contains(clone));
    }

    #[test]
    fn command_keeps_the_snapshot_without_a_controller() {
        let story = Story::until_restore(3);
        succeed(story.fixture.in_tools("delete-snapshot").args([&format!("kubernetes:{}", story.parent), "early"]));
        story.assert_is_held();
    }

    #[test]
    fn parent_in_the_same_root_outlasts_its_deletion() {
        let mut story = Story::until_restore(1);
        story.fixture.start_controller();
        let request = DeleteVolumeRequest { volume_id: story.parent.clone(), secrets: story.fixture.secrets.clone() };
        wait_until("the deletion", || {
            story.fixture.controller().call::<()>("Controller/DeleteVolume", &request).is_ok()
        });
        delete_snapshot(&story.fixture, &story.snapshot);
        wait_until("the end of the Volume", || story.fixture.objects().is_empty());

        let Story { fixture, home, .. } = &mut story;
        mount_root(fixture, *home);
        // Upkeep would have deleted the copy by then.
        thread::sleep(Duration::from_secs(12));
        assert_eq!(fixture.copies().len(), 2);
    }

    #[test]
    fn recovered_parent_that_nobody_has_opened_outlasts_a_second_restore() {
        let mut fixture = Fixture::start_upkept(&[]);
        let platform = Platform::start(&fixture);
        let vms = platform.controller.namespace("vms");
        in_tools(&fixture, &format!("key save {}", fixture.path("cluster.key").display()));
        let provision = |name: &str, source| {
            let claim = platform.claim((&vms, name), &Value::Null, &Value::Null);
            platform.sidecars().provision_by(&claim, |request| {
                let request = CreateVolumeRequest { volume_content_source: Option::clone(&source), ..request.clone() };
                create(&fixture, &with_copies(1, request))
            })
        };
        let parent = provision("parent", None);
        platform.fill((&vms, "parent"), 1);
        let id = text(&fixture.object(&parent.id)["status"]["view"]["volume"]).to_owned();
        let snapshot = fixture.controller().snapshot(&parent.id, "early").snapshot_id;
        fixture.cluster.cluster.save_store(&fixture.path("etcd"));
        let home = (0..NODES).find(|node| fixture.cluster.copies(*node).join(&id).exists()).expect("a copy");
        cordon_all_but(&fixture, home);
        provision("clone", Some(source(&snapshot)));
        drop(platform);
        restore_etcd(&mut fixture, "etcd");
        empty_root(&mut fixture, home);
        forget_drives(&fixture);
        fixture.start_controller();

        let platform = Platform::start(&fixture);
        platform.delete(&vms, "pvc/parent");
        let secrets = platform.sidecars().secrets(SYSTEM, &parent.name);
        let request = DeleteVolumeRequest { volume_id: parent.id.clone(), secrets };
        wait_until("the deletion", || fixture.controller().call::<()>("Controller/DeleteVolume", &request).is_ok());
        platform.delete("", &format!("pv/{}", parent.name));
        delete_snapshot(&fixture, &snapshot);
        wait_until("the end of the Volume", || fixture.objects().is_empty());
        drop(platform);
        fixture.cluster.cluster.save_store(&fixture.path("etcd-without-parent"));
        mount_root(&mut fixture, home);

        let recover = |fixture: &Fixture| {
            let said = in_tools(fixture, "site recover --yes");
            assert!(said.contains(&format!("recovered PVC {vms}/parent")), "{said}");
        };
        let platform = Platform::start(&fixture);
        // The controller reads the list of destroyed volumes when it finds their copies.
        thread::sleep(Duration::from_secs(3));
        recover(&fixture);
        let destroyed = ["-n", SYSTEM, "get", "configmap", "sealblk-destroyed", "-o=json"];
        wait_until("a list without the parent", || !fixture.cluster.cluster.kubectl(&destroyed).contains(&id));
        succeed(fixture.in_tools("fill").arg(format!("{vms}/clone")));
        let record = fixture.cluster.copies(home).join(&id).join(RECORD_FILE);
        wait_until("a record without the clone", || !fs::read_to_string(&record).unwrap().contains("layer"));
        drop(platform);
        restore_etcd(&mut fixture, "etcd-without-parent");
        fixture.start_controller();

        let platform = Platform::start(&fixture);
        // Upkeep would have deleted the copy by then.
        thread::sleep(Duration::from_secs(8));
        recover(&fixture);
        platform.assert_has((&vms, "parent"), &parent, 1);
    }

    #[test]
    fn clone_is_filled_if_only_its_own_node_could_record_it() {
        let mut fixture = Fixture::start_upkept(&[]);
        let parent = create(&fixture, &with_copies(2, fixture.create_request("pvc-1"))).volume_id;
        let snapshot = fixture.controller().snapshot(&parent, "early").snapshot_id;
        let id = text(&fixture.object(&parent)["status"]["view"]["volume"]).to_owned();
        let holders: Vec<usize> = (0..NODES).filter(|node| fixture.cluster.copies(*node).join(&id).exists()).collect();
        cordon_all_but(&fixture, holders[0]);
        let has_origin = |fixture: &Fixture, name: &str| {
            let clone = create(fixture, &with_copies(1, fixture.restore_request(name, &snapshot))).volume_id;
            !fixture.object(&clone)["status"]["view"]["origin"].is_null()
        };
        assert!(has_origin(&fixture, "pvc-2"));

        fixture.cluster.kill_replica(holders[1]);

        assert!(!has_origin(&fixture, "pvc-3"));
    }

    #[test]
    fn clone_outlasts_empty_roots_on_all_its_nodes_while_a_member_that_missed_its_hold_goes_on() {
        let mut fixture = Fixture::start_upkept(&[]);
        let platform = Platform::start(&fixture);
        let vms = platform.controller.namespace("vms");
        in_tools(&fixture, &format!("key save {}", fixture.path("cluster.key").display()));
        let parent = platform.disk((&vms, "parent"), &Value::Null, 1);
        let snapshot = fixture.controller().snapshot(&parent.id, "early").snapshot_id;
        platform.fill((&vms, "parent"), 2);
        fixture.await_whole(&parent.id, 3);
        drop(platform);
        fixture.cluster.cluster.save_store(&fixture.path("etcd"));
        fixture.cluster.cluster.kubectl(&["cordon", &name(2)]);
        fixture.cluster.kill_replica(2);

        let platform = Platform::start(&fixture);
        let claim = platform.claim((&vms, "clone"), &Value::Null, &Value::Null);
        let clone = platform.sidecars().provision_by(&claim, |request| {
            create(&fixture, &CreateVolumeRequest { volume_content_source: Some(source(&snapshot)), ..request.clone() })
        });
        drop(platform);
        restore_etcd(&mut fixture, "etcd");
        (0..2).for_each(|node| empty_root(&mut fixture, node));
        fixture.cluster.start_replica(2);
        fixture.start_controller();
        fixture.await_whole(&parent.id, 3);
        fixture.kill_driver(&format!("controller-{NODES}"));
        fixture.start_controller();
        delete_snapshot(&fixture, &snapshot);
        // The views forget the writers from before the restore.
        for name in ["one", "two", "three"] {
            delete_snapshot(&fixture, &fixture.controller().snapshot(&parent.id, name).snapshot_id);
        }
        let said = in_tools(&fixture, "status");
        assert!(said.contains("drive-forgotten"), "{said}");
        (0..2).for_each(|node| mount_root(&mut fixture, node));

        let platform = Platform::start(&fixture);
        // Upkeep would have overwritten the returned copies by then.
        thread::sleep(Duration::from_secs(12));
        let said = in_tools(&fixture, "site recover --yes");
        assert!(said.contains(&format!("recovered PVC {vms}/clone")), "{said}");
        platform.assert_has((&vms, "parent"), &parent, 2);
        platform.assert_has((&vms, "clone"), &clone, 1);
        assert!(!in_tools(&fixture, "status").contains("drive-forgotten"));
    }

    #[test]
    fn space_waits_for_a_person_only_if_no_controller_has_seen_the_node_before_its_new_drive() {
        let mut fixture = Fixture::start_upkept(&[]);
        let id = fixture.create("pvc-1");
        let [first, second] = ["first", "second"].map(|name| fixture.controller().snapshot(&id, name).snapshot_id);
        let count_snapshots =
            |fixture: &Fixture| fixture.object(&id)["status"]["view"]["snapshots"].as_array().map(Vec::len);
        await_noted_drives(&fixture);
        let before = noted_drives(&fixture, 0);
        empty_root(&mut fixture, 0);
        wait_until("the new drive", || noted_drives(&fixture, 0) != before);
        fixture.kill_driver(&format!("controller-{NODES}"));
        fixture.start_controller();
        fixture.await_whole(&id, 3);
        delete_snapshot(&fixture, &first);
        wait_until("the end of the first snapshot", || count_snapshots(&fixture) == Some(1));

        fixture.kill_driver(&format!("controller-{NODES}"));
        empty_root(&mut fixture, 1);
        fixture.start_controller();
        delete_snapshot(&fixture, &second);
        fixture.await_whole(&id, 3);
        let said = await_status(&fixture, "drive-forgotten");
        assert_eq!(count_snapshots(&fixture), Some(1));

        let remedy = said.lines().find_map(|line| line.split_once("kubectl annotate")).expect("a remedy").1;
        let words = remedy.split_whitespace().take_while(|word| *word != "#");
        fixture.cluster.cluster.kubectl(&["annotate"].into_iter().chain(words).collect::<Vec<_>>());
        wait_until("the end of the second snapshot", || count_snapshots(&fixture).is_none());
    }

    #[test]
    fn snapshot_is_held_until_a_copy_has_named_its_clones() {
        let mut fixture = Fixture::start_upkept(&[]);
        let parent = fixture.create("pvc-1");
        let snapshot_id = fixture.controller().snapshot(&parent, "early").snapshot_id;
        let leases = || fixture.cluster.cluster.kubectl(&["-n", SYSTEM, "get", "leases", "-o=json"]);
        wait_until("a round of upkeep", || leases().contains("covered") && leases().contains(r#"unheard\":[]"#));
        let is_held =
            |fixture: &Fixture| fixture.object(&parent)["metadata"].to_string().contains("clones.sealblk.io/");
        (0..NODES).for_each(|node| fixture.cluster.kill_replica(node));

        let request = DeleteSnapshotRequest { snapshot_id, ..Default::default() };
        fixture.controller().call::<()>("Controller/DeleteSnapshot", &request).unwrap_err();

        thread::sleep(Duration::from_secs(3));
        assert!(is_held(&fixture));
        (0..NODES).for_each(|node| fixture.cluster.start_replica(node));
        wait_until("the end of the hold", || !is_held(&fixture));
    }
}

const DRIVES: &str = "sealblk.io/drives";

fn noted_drives(fixture: &Fixture, node: usize) -> Value {
    fixture.cluster.cluster.get("", &format!("node/{}", name(node)))["metadata"]["annotations"][DRIVES].clone()
}

pub(super) fn await_noted_drives(fixture: &Fixture) {
    wait_until("the notes", || (0..NODES).all(|node| !noted_drives(fixture, node).is_null()));
}

struct Story {
    fixture: Fixture,
    parent: String,
    snapshot: String,
    /// The id of the lost clone.
    clone: String,
    /// The node with the clone's copy.
    home: usize,
    /// The record of one of the parent's copies. That copy is on another node, if the parent has one there.
    record: PathBuf,
}

impl Story {
    /// Ends without a controller. The parent has so many `copies`.
    fn until_restore(copies: usize) -> Story {
        let mut fixture = Fixture::start_upkept(&[]);
        let parent = create(&fixture, &with_copies(copies, fixture.create_request("pvc-1"))).volume_id;
        let id_of = |volume: &str| text(&fixture.object(volume)["status"]["view"]["volume"]).to_owned();
        let parent_id = id_of(&parent);
        let copy_on = |node: usize| fixture.cluster.copies(node).join(&parent_id);
        let home = (0..NODES).find(|node| copy_on(*node).exists()).expect("a copy");
        let witness = (0..NODES).rfind(|node| copy_on(*node).exists()).expect("a copy");
        let record = copy_on(witness).join(RECORD_FILE);
        let snapshot = fixture.controller().snapshot(&parent, "early").snapshot_id;
        fixture.cluster.cluster.save_store(&fixture.path("etcd"));

        cordon_all_but(&fixture, home);
        let request = with_copies(1, fixture.restore_request("pvc-2", &snapshot));
        let clone = id_of(&create(&fixture, &request).volume_id);
        assert!(fixture.cluster.copies(home).join(&clone).exists(), "the clone is not on {}", name(home));

        restore_etcd(&mut fixture, "etcd");
        empty_root(&mut fixture, home);
        forget_drives(&fixture);
        Story { fixture, parent, snapshot, clone, home, record }
    }

    fn assert_is_held(&self) {
        let said = printed(&succeed(self.fixture.administer("gc").arg(format!("kubernetes:{}", self.parent))));
        assert!(said.contains("stays for clone sealblk-system/pvc-2"), "{said}");
    }
}

fn cordon_all_but(fixture: &Fixture, spared: usize) {
    for node in (0..NODES).filter(|node| *node != spared) {
        fixture.cluster.cluster.kubectl(&["cordon", &name(node)]);
    }
}

/// Ends the controller, and restores the backup with this name.
fn restore_etcd(fixture: &mut Fixture, backup: &str) {
    fixture.kill_driver(&format!("controller-{NODES}"));
    fixture.cluster.cluster.restore_store(&fixture.path(backup));
}

fn empty_root(fixture: &mut Fixture, node: usize) {
    let root = fixture.cluster.copies(node);
    fixture.cluster.kill_replica(node);
    fs::rename(&root, root.with_extension("unmounted")).unwrap();
    fs::create_dir(&root).unwrap();
    fixture.cluster.start_replica(node);
}

/// As if the Nodes were made anew. Then only the records of the parent's copies tell of the clone.
pub(super) fn forget_drives(fixture: &Fixture) {
    fixture.cluster.cluster.kubectl(&["annotate", "nodes", "--all", &format!("{DRIVES}-")]);
}

fn mount_root(fixture: &mut Fixture, node: usize) {
    let root = fixture.cluster.copies(node);
    fixture.cluster.kill_replica(node);
    fs::remove_dir_all(&root).unwrap();
    fs::rename(root.with_extension("unmounted"), &root).unwrap();
    fixture.cluster.start_replica(node);
}

fn delete_snapshot(fixture: &Fixture, id: &str) {
    let request = DeleteSnapshotRequest { snapshot_id: id.to_owned(), ..Default::default() };
    wait_until("the deletion", || fixture.controller().call::<()>("Controller/DeleteSnapshot", &request).is_ok());
}

/// Runs a command as in the tools pod, and returns all that it has printed.
fn in_tools(fixture: &Fixture, line: &str) -> String {
    fixture.cluster.cluster.kubectl(&["apply", "-f", &format!("{DEPLOY}/tools/permissions.yaml")]);
    let mut words = line.split(' ');
    let mut command = fixture.cluster.command(words.next().expect("a subcommand"));
    printed(&command.args(words).envs(fixture.environment_of_tools()).output().unwrap())
}

fn with_copies(copies: usize, mut request: CreateVolumeRequest) -> CreateVolumeRequest {
    request.parameters.insert("replicas".to_owned(), copies.to_string());
    request
}
