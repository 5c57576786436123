//! A PVC gets more or fewer copies, and a copy beside its pod.

use std::fs;

use csi::messages::CreateVolumeRequest;
use serde_json::{Value, json};
use support::clones::{assert_reads, change, golden};
use support::{releases, wait_until};
use tonic::Code;

use super::bad_days::printed;
use super::clones::create;
use super::drives;
use super::fixture::{Fixture, SIZE, server};
use super::guests::verify_during;
use super::sidecars::text;
use crate::kubernetes::controller::{DEPLOY, SYSTEM};
use crate::volumes::fixture::{NODES, name, succeed};

#[test]
fn attributes_class_adds_and_removes_copies() {
    let fixture = Fixture::start_upkept(&[]);
    let mut request = fixture.create_request(VOLUME);
    request.parameters.insert("failureMode".to_owned(), "2".to_owned());
    request.mutable_parameters.insert("replicas".to_owned(), "2".to_owned());
    let id = create(&fixture, &request).volume_id;
    assert_eq!(fixture.copies().len(), 2);
    fixture.import(&id, &golden());
    let refused = fixture.modify(&id, "replicas", "1").unwrap_err();
    assert!(refused.code() == Code::InvalidArgument && refused.message().contains("needs 2 copies"), "{refused}");

    fixture.modify(&id, "replicas", "3").unwrap();
    fixture.await_whole(&id, 3);
    verify_during(&mut fixture.boot(0, &id), golden(), || {
        fixture.modify(&id, "replicas", "2").unwrap();
        fixture.await_whole(&id, 2);
        wait_until("the end of the third copy", || fixture.copies().len() == 2);
    });
    assert!(text(&fixture.object(&id)["status"]["nodes"]).contains("node-a"), "the guest's node keeps its copy");
}

#[test]
fn commands_change_the_volume_of_a_running_pod() {
    let mut fixture = Fixture::start();
    (0..NODES).for_each(|node| drop(fixture.start_node_as_kubelet(node)));
    let id = fixture.create(VOLUME);
    fixture.import(&id, &golden());
    fixture.modify(&id, "replicas", "3").unwrap();
    let volume = format!("kubernetes:{id}");
    let run = |fixture: &Fixture, words: &str| {
        let mut words = words.split(' ');
        let mut command = fixture.in_tools(words.next().unwrap());
        let output = command.arg(&volume).args(words).output().unwrap();
        (output.status.success(), printed(&output))
    };
    let content = verify_during(&mut fixture.boot(0, &id), golden(), || {
        for words in ["scrub", "set --copies 2", "set --failure-mode hard", "set --checksums on", "set --copies 3"] {
            let (is_done, said) = run(&fixture, words);
            assert!(is_done, "{words}: {said}");
            if let Some(count) = words.strip_prefix("set --copies ") {
                fixture.await_whole(&id, count.parse().unwrap());
                assert_eq!(fixture.object(&id)["spec"]["copies"].to_string(), count);
            }
        }
        wait_until("the real mode", || fixture.object(&id)["spec"]["failureMode"] == "hard");
        assert!(run(&fixture, "set --failure-mode soft").0);
        let (is_done, said) = run(&fixture, "resize 1G");
        assert!(!is_done && said.contains("request more storage in the PVC"), "{said}");
    });
    fixture.node(0).succeed::<()>("Node/NodeUnstageVolume", &fixture.unstage_request(&id));

    // A salvage leaves one copy, and upkeep adds the others.
    let (namespace, object) = id.split_once('/').unwrap();
    fixture.cluster.cluster.patch(
        namespace,
        &format!("volumes.sealblk.io/{object}"),
        &json!({"spec": {"copies": null}}),
    );
    let uid = text(&fixture.object(&id)["metadata"]["uid"]).to_owned();
    fixture.cluster.kill_replica(2);
    fixture.import(&id, &content);
    for node in [0, 1] {
        fixture.cluster.kill_replica(node);
        fs::remove_dir_all(fixture.cluster.copies(node).join(&uid)).unwrap();
    }
    fixture.cluster.start_replica(2);
    let (is_done, said) = run(&fixture, "salvage --yes");
    assert!(is_done && said.contains("upkeep adds the others"), "{said}");
    fixture.cluster.start_replica(0);
    fixture.cluster.start_replica(1);
    fixture.await_whole(&id, 3);
    fixture.assert_content(&id, &content, SIZE);
}

mod tier_long {
    use super::*;

    #[test]
    fn clone_becomes_as_safe_as_its_class_asks() {
        let mut fixture = Fixture::start_upkept(&[]);
        let with_one_copy = |mut request: CreateVolumeRequest| {
            request.parameters.insert("replicas".to_owned(), "1".to_owned());
            create(&fixture, &request).volume_id
        };
        let grandparent = with_one_copy(fixture.create_request(VOLUME));
        fixture.import(&grandparent, &golden());
        let home = (0..NODES).find(|node| fixture.object(&grandparent)["status"]["nodes"] == name(*node)).unwrap();
        let filled = create(&fixture, &fixture.clone_request("pvc-filled", &grandparent)).volume_id;
        assert!(fixture.object(&filled)["status"]["view"]["origin"].is_null());

        let parent = with_one_copy(fixture.clone_request("pvc-parent", &grandparent));
        let clone = with_one_copy(fixture.clone_request("pvc-clone", &parent));
        fixture.modify(&clone, "replicas", "3").unwrap();
        wait_until("the risk in the status", || fixture.object(&clone)["status"]["observed"]["origin"] == "1/3");
        fixture.delete_volume(&grandparent);
        fixture.delete_volume(&parent);
        fixture.await_whole(&clone, 3);
        fixture.cluster.kill_replica(home);
        fixture.assert_content(&clone, &golden(), SIZE);
        fixture.assert_content(&filled, &golden(), SIZE);
    }

    #[test]
    fn status_names_a_way_out_for_writes_that_wait_for_a_deleted_node() {
        let mut fixture = Fixture::start();
        (0..NODES).for_each(|node| drop(fixture.start_node_as_kubelet(node)));
        let mut request = fixture.create_request(VOLUME);
        request.parameters.insert("failureMode".to_owned(), "hard".to_owned());
        let id = create(&fixture, &request).volume_id;
        let mut guest = fixture.boot(0, &id);
        fixture.cut_power(2);
        fixture.cluster.cluster.kubectl(&["delete", "node", &name(2)]);

        let mut status = fixture.cluster.command("status");
        fixture.cluster.cluster.kubectl(&["apply", "-f", &format!("{DEPLOY}/tools/permissions.yaml")]);
        status.envs(fixture.environment_of_tools());
        let heartbeat = || fixture.cluster.cluster.get("", "node/node-a")["status"].to_string();
        wait_until("the trouble in the node's heartbeat", || heartbeat().contains("its writes wait for copies"));
        let mut said = String::new();
        wait_until("the way out", || {
            said = printed(&status.output().unwrap());
            said.contains(WAY_OUT)
        });
        assert_eq!(said.matches("its writes wait for copies").count(), 1, "{said}");
        let arguments = said.split_once(WAY_OUT).unwrap().1.lines().next().unwrap();
        succeed(fixture.in_tools("set").args(arguments.split(' ')));
        guest.write(0, &golden()[..4096]);
        guest.flush();
    }

    #[test]
    fn label_counts_only_when_it_changes() {
        let fixture = Fixture::start_upkept(&[]);
        let namespace = &fixture.cluster.namespace;
        let mut request = fixture.create_request(VOLUME);
        request.parameters.insert("failureMode".to_owned(), "2".to_owned());
        let id = create(&fixture, &request).volume_id;
        fixture.import(&id, &golden());
        // As after an upgrade, the spec knows nothing of this label.
        bind_pvc(&fixture, &json!({"storageos.com/replicas": "1"}));
        wait_until("the label in the spec", || fixture.object(&id)["spec"]["replicasLabel"]["value"] == "1");

        for (value, words) in [("many", "a number from 0 to 5"), ("0", "needs 2 copies")] {
            label(&fixture, &format!("storageos.com/replicas={value}"));
            fixture.await_event(namespace, "LabelRefused", words);
        }
        label(&fixture, "storageos.com/failure-mode=hard");
        fixture.await_event(namespace, "LabelRefused", "its failure mode is 2");
        assert!(fixture.object(&id)["spec"]["copies"].is_null());
        assert_eq!(fixture.copies().len(), 3);

        label(&fixture, "storageos.com/replicas=3");
        fixture.await_event(namespace, "CopyCountUnmet", "bring a node back or add one");
        label(&fixture, "storageos.com/replicas-");
        fixture.await_whole(&id, 3);

        label(&fixture, "storageos.com/replicas=1");
        fixture.await_whole(&id, 2);
        wait_until("the end of the third copy", || fixture.copies().len() == 2);
        fixture.assert_content(&id, &golden(), SIZE);
    }

    #[test]
    fn copy_follows_a_shared_disk_by_its_class_unless_the_pvc_forbids_it() {
        let mut fixture = Fixture::start_upkept(&[]);
        bind_pvc(&fixture, &json!({LOCALITY: "false"}));
        let mut request = fixture.create_request(VOLUME);
        request.parameters.insert(LOCALITY.to_owned(), "true".to_owned());
        let id = create(&fixture, &request).volume_id;
        fixture.import(&id, &golden());
        let node = fixture.add_storage_node();
        fixture.start_node(node);
        // A fifth of the drive has to be free, which the drive of this machine may not be.
        let _drive = drives::mount(&fixture, node, "default/a", 1 << 30);
        let has_copy = || text(&fixture.object(&id)["status"]["nodes"]).contains(&name(node));
        let mut guest = fixture.boot(node, &id);
        // Each warning takes a round of upkeep.
        let mut content = verify_during(&mut guest, golden(), || {
            for round in 0..6 {
                label(&fixture, &format!("storageos.com/replicas=round-{round}"));
                fixture.await_event(SYSTEM, "LabelRefused", &format!("round-{round}"));
            }
        });
        assert!(!has_copy());

        label(&fixture, &format!("{LOCALITY}-"));
        wait_until("a copy on the guest's node", has_copy);
        wait_until("the end of an old copy", || fixture.copies().len() == 2);
        let disk = fixture.disks(node).remove(0);
        let copies = fixture.cluster.copies(node).canonicalize().unwrap();
        wait_until("a writer that has the copy open", || {
            let Some(process) = server(&disk) else { return false };
            let files = fs::read_dir(format!("/proc/{}/fd", process.as_raw_nonzero())).into_iter().flatten().flatten();
            files
                .filter_map(|file| file.path().read_link().ok())
                .any(|file| file.starts_with(&copies) && file.ends_with("data"))
        });
        change(&mut guest, &mut content, 1000);
        assert_reads(&mut guest, &content);
        drop(guest);
        fixture.await_whole(&id, 3);
    }

    #[test]
    fn drivers_of_release_0_8_repair_beside_offers_that_they_do_not_know() {
        let mut fixture = Fixture::start();
        let [changed, damaged] = ["pvc-changed", "pvc-damaged"].map(|name| fixture.create(name));
        fixture.program = Some(releases::Release::V0_8.program());
        for node in 0..NODES {
            fixture.start_node(node);
        }
        fixture.modify(&changed, "replicas", "2").unwrap();
        let offers = || fixture.cluster.cluster.get(SYSTEM, "configmap/sealblk-notices")["data"]["upkeep"].to_string();
        wait_until("a new kind of offer", || offers().contains("compare"));
        let copy = fixture.cluster.copies(0).join(text(&fixture.object(&damaged)["metadata"]["uid"]));
        fixture.cluster.kill_replica(0);
        fs::remove_dir_all(&copy).unwrap();
        fixture.cluster.start_replica(0);
        wait_until("a new copy", || copy.exists());
        fixture.await_whole(&damaged, 3);
        assert_eq!(fixture.copies().len(), 6);

        fixture.program = None;
        for node in 0..NODES {
            fixture.kill_driver(&format!("node-{node}"));
            fixture.start_node(node);
        }
        fixture.await_whole(&changed, 2);
    }
}

/// Creates the PVC that the fixture's requests name, for the volume [`VOLUME`].
fn bind_pvc(fixture: &Fixture, labels: &Value) {
    fixture.cluster.cluster.create(&json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"namespace": fixture.cluster.namespace, "name": "disk", "labels": labels},
        "spec": {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "64Mi"}},
                 "storageClassName": "", "volumeName": VOLUME},
    }));
}

fn label(fixture: &Fixture, change: &str) {
    fixture.cluster.cluster.kubectl(&["-n", &fixture.cluster.namespace, "label", "--overwrite", "pvc/disk", change]);
}

const VOLUME: &str = "pvc-1";
const LOCALITY: &str = "storageos.com/automatic-data-locality";
const WAY_OUT: &str = "or let writes go on: sealblk disk set ";
