//! KubeVirt and Velero take and restore snapshots. These stories make the same objects in the same order as KubeVirt's
//! `pkg/storage/snapshot` and Velero's design of its data mover. They also do the part of Kubernetes' snapshot controller, and that of the
//! container `snapshotter` with its account.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread;
use std::time::{Duration, Instant};

use csi::messages::*;
use serde_json::{Value, json};
use support::cluster::Cluster;
use support::cluster::api::Api;
use support::guest::Guest;
use support::pattern::pattern;
use support::wait_until;
use tonic::Code;

use super::client::Client;
use super::fixture::Fixture;
use super::platform::{Platform, SECRET_NAME, SECRET_NAMESPACE};
use super::sidecars::{Volume, text};
use super::snapshot_calls::source;
use crate::kubernetes::commands::{documented, run_commands};
use crate::kubernetes::controller::{SYSTEM, condition};
use crate::volumes::fixture::succeed;

mod tier_long {
    use super::*;

    #[test]
    fn kubevirt_and_velero_take_and_restore_snapshots() {
        let mut fixture = Fixture::start();
        fixture.start_node(0);
        define_snapshots(&fixture.cluster.cluster);
        let platform = Platform::start(&fixture);
        // Alone, as it prints a time.
        machine_is_frozen_saved_and_restored(&platform);
        platform.tell(&[
            ("velero_moves_a_snapshot_to_its_namespace", velero_moves_a_snapshot_to_its_namespace),
            ("snapshot_outlives_claim_and_its_secret", snapshot_outlives_claim_and_its_secret),
            ("snapshot_of_earlier_volume_outlives_its_claim", snapshot_of_earlier_volume_outlives_its_claim),
            ("command_deletes_earlier_volume_with_its_kept_key", command_deletes_earlier_volume_with_its_kept_key),
        ]);
    }
}

fn machine_is_frozen_saved_and_restored(platform: &Platform<'_>) {
    let (fixture, vms) = (platform.fixture, platform.controller.namespace("vms"));
    let node = Client::new(&fixture.path("node-0.sock"));
    let disks = ["root", "data"].map(|name| {
        let volume = platform.disk((&vms, name), &Value::Null, 1);
        let secret = platform.assert_has((&vms, name), &volume, 1);
        let secrets = platform.sidecars().secrets(SYSTEM, &volume.name);
        let stage = NodeStageVolumeRequest { secrets, ..fixture.stage_request(&volume.id) };
        node.succeed::<()>("Node/NodeStageVolume", &stage);
        (name, volume, secret)
    });

    // The guest writes a number to both disks, again and again. Its agent freezes it between two numbers.
    let (freeze, written, is_off) = (Mutex::new(()), AtomicU64::new(0), AtomicBool::new(false));
    let await_writes = |number| wait_until("writes", || written.load(SeqCst) > number + 20);
    let frozen_at = thread::scope(|scope| {
        scope.spawn(|| {
            let mut guests: Vec<Guest> =
                fixture.disks(0).iter().map(|disk| Guest::connect(&disk.join("blk"))).collect();
            while !is_off.load(SeqCst) {
                let thawed = freeze.lock();
                let number = written.load(SeqCst) + 1;
                guests.iter_mut().for_each(|guest| guest.write(0, &pattern(number, 4096)));
                written.store(number, SeqCst);
                drop(thawed);
                thread::sleep(Duration::from_millis(2));
            }
        });
        // The guest has to end also if this fails.
        let saving = scope.spawn(|| {
            await_writes(0);
            let (frozen, began) = (freeze.lock(), Instant::now());
            let times = thread::scope(|scope| {
                let vms = &vms;
                let takers = disks
                    .each_ref()
                    .map(|(name, volume, _)| scope.spawn(move || take(platform, (vms, name), volume).1));
                takers.map(|taker| taker.join().unwrap())
            });
            let number = written.load(SeqCst);
            drop(frozen);
            println!("the machine was frozen for {} ms; CreateSnapshot took {times:.0?}", began.elapsed().as_millis());
            await_writes(number);
            number
        });
        let saved = saving.join();
        is_off.store(true, SeqCst);
        saved.unwrap()
    });

    let mut list = fixture.administer("snapshots");
    let list = String::from_utf8(succeed(list.arg(format!("{vms}/root"))).stdout).unwrap();
    assert!(list.contains("snapshot-"), "{list}");

    let mut saved = pattern(1, 1 << 20);
    saved[..4096].copy_from_slice(&pattern(frozen_at, 4096));
    for (name, volume, secret) in &disks {
        node.succeed::<()>("Node/NodeUnstageVolume", &fixture.unstage_request(&volume.id));
        // The provisioner passes the original's key if it is faster than the controller.
        let handle = fixture.controller().snapshots(&volume.id, "").remove(0);
        let mut hasty = fixture.create_request("hasty");
        hasty.parameters.remove("sectorSize");
        (hasty.secrets, hasty.volume_content_source) =
            (platform.sidecars().secrets(SYSTEM, &volume.name), Some(source(&handle)));
        assert_eq!(fixture.controller().code::<()>("Controller/CreateVolume", &hasty), Code::Unavailable);

        let copied = json!({"annotations": {SECRET_NAME: secret, SECRET_NAMESPACE: vms}});
        let restored = restore(platform, (&vms, &format!("restore-{name}")), &copied, name);
        assert_ne!(key(platform, &restored), key(platform, volume));
        platform.delete(&vms, &format!("pvc/{name}"));
        platform.sidecars().delete(volume);
        fixture.assert_content(&restored.id, &saved, 1 << 20);
    }
}

/// Velero keeps the snapshot while it deletes the user's objects, and reads it under objects of its own.
fn velero_moves_a_snapshot_to_its_namespace(platform: &Platform<'_>) {
    let (cluster, driver) = (platform.cluster, platform.fixture.controller());
    let [velero, vms] = ["velero", "vms"].map(|prefix| platform.controller.namespace(prefix));
    let volume = platform.disk((&vms, "disk"), &Value::Null, 2);
    let (first, _) = take(platform, (&vms, "disk"), &volume);
    platform.fill((&vms, "disk"), 3);
    let handle = text(&cluster.get("", &first)["status"]["snapshotHandle"]).to_owned();
    cluster.patch("", &first, &json!({"spec": {"deletionPolicy": "Retain"}}));
    delete(platform, (&vms, "disk"), &first);

    let snapshot = create_snapshot(cluster, (&velero, "backup"), json!({"volumeSnapshotContentName": "backup"}));
    let second = create_content(cluster, "backup", &snapshot, json!({"snapshotHandle": handle}));
    let request = ListSnapshotsRequest { snapshot_id: handle.clone(), ..Default::default() };
    let mut listed: ListSnapshotsResponse = driver.succeed("Controller/ListSnapshots", &request);
    report(cluster, &snapshot, &second, &listed.entries.remove(0).snapshot.unwrap());
    let copy = restore(platform, (&velero, "backup"), &Value::Null, "backup");
    platform.assert_has((&velero, "backup"), &copy, 2);
    assert_ne!(key(platform, &copy), key(platform, &volume));

    platform.delete(&velero, "pvc/backup");
    platform.sidecars().delete(&copy);
    delete(platform, (&velero, "backup"), &second);
    assert_eq!(driver.snapshots("", &handle), [""; 0]);
    platform.assert_has((&vms, "disk"), &volume, 3);
}

/// The restored claim names a Secret that is gone. And the controller must not take the deleted volume for a shredded one.
fn snapshot_outlives_claim_and_its_secret(platform: &Platform<'_>) {
    let (cluster, vms) = (platform.cluster, platform.controller.namespace("vms"));
    let volumes = ["disk", "retained"].map(|name| {
        let volume = platform.disk((&vms, name), &Value::Null, 4);
        (platform.assert_has((&vms, name), &volume, 4), volume)
    });
    let [(secret, volume), (other_secret, retained)] = &volumes;
    let (content, _) = take(platform, (&vms, "disk"), volume);
    platform.delete(&vms, "pvc/disk");
    platform.sidecars().delete(volume);
    platform.delete(&vms, &format!("secret/{secret}"));
    // The controller looks at all volumes in a round.
    platform.change(retained, &json!({"persistentVolumeReclaimPolicy": "Retain"}));
    platform.delete(&vms, "pvc/retained");
    platform.delete(&vms, &format!("secret/{other_secret}"));
    wait_until("a round of shredding", || !cluster.exists(SYSTEM, &format!("secret/{}", retained.name)));

    let copied = json!({"annotations": {SECRET_NAME: secret, SECRET_NAMESPACE: vms}});
    let restored = restore(platform, (&vms, "disk"), &copied, "disk");
    assert_ne!(&platform.assert_has((&vms, "disk"), &restored, 4), secret);
    delete(platform, (&vms, "disk"), &content);
    platform.assert_has((&vms, "disk"), &restored, 4);
    platform.delete(&vms, "pvc/disk");
    platform.sidecars().delete(&restored);
    for kind in ["secret", "volumes.sealblk.io"] {
        assert!(!cluster.exists(SYSTEM, &format!("{kind}/{}", volume.name)), "{kind}");
    }
}

/// Up to version 0.3, a `Volume` is beside its claim, and finds its key by that.
fn snapshot_of_earlier_volume_outlives_its_claim(platform: &Platform<'_>) {
    let (cluster, vms) = (platform.cluster, platform.controller.namespace("vms"));
    let volume = platform.provision_beside_claim(&platform.claim((&vms, "disk"), &Value::Null, &Value::Null));
    platform.fill((&vms, "disk"), 5);
    let secret = platform.assert_has((&vms, "disk"), &volume, 5);
    let (content, _) = take(platform, (&vms, "disk"), &volume);
    platform.delete(&vms, "pvc/disk");
    platform.sidecars().delete(&volume);
    platform.delete(&vms, &format!("secret/{secret}"));

    let restored = restore(platform, (&vms, "disk"), &Value::Null, "disk");
    platform.assert_has((&vms, "disk"), &restored, 5);
    let object = format!("volumes.sealblk.io/{}", volume.name);
    let kept = format!("secret/snapshots-of-{}", text(&cluster.get(&vms, &object)["status"]["view"]["volume"]));
    assert!(cluster.exists(SYSTEM, &kept));
    delete(platform, (&vms, "disk"), &content);
    succeed(platform.fixture.administer("fill").arg(format!("kubernetes:{}", restored.id)));
    wait_until("the end of the parent", || !cluster.exists(&vms, &object));
    assert!(!cluster.exists(SYSTEM, &kept));
}

fn command_deletes_earlier_volume_with_its_kept_key(platform: &Platform<'_>) {
    let cluster = platform.cluster;
    let vms = platform.controller.namespace("vms");
    let volume = platform.provision_beside_claim(&platform.claim((&vms, "disk"), &Value::Null, &Value::Null));
    take(platform, (&vms, "disk"), &volume);
    platform.delete(&vms, "pvc/disk");
    platform.sidecars().delete(&volume);
    let object = format!("volumes.sealblk.io/{}", volume.name);
    let kept = format!("secret/snapshots-of-{}", text(&cluster.get(&vms, &object)["status"]["view"]["volume"]));
    assert!(cluster.exists(SYSTEM, &kept));

    succeed(platform.fixture.administer("delete").args([&format!("kubernetes:{}", volume.id), "--yes"]));
    assert!(!cluster.exists(&vms, &object) && !cluster.exists(SYSTEM, &kept));
}

/// Takes a VolumeSnapshot of a claim, under the claim's name. Returns its content object, and how long the driver took.
pub fn take(platform: &Platform<'_>, claim: (&str, &str), volume: &Volume) -> (String, Duration) {
    let snapshot = create_snapshot(platform.cluster, claim, json!({"persistentVolumeClaimName": claim.1}));
    let uid = text(&snapshot["metadata"]["uid"]);
    let content =
        create_content(platform.cluster, &format!("snapcontent-{uid}"), &snapshot, json!({"volumeHandle": volume.id}));
    let began = Instant::now();
    let taken = platform.fixture.controller().snapshot(&volume.id, &format!("snapshot-{uid}"));
    let time = began.elapsed();
    report(platform.cluster, &snapshot, &content, &taken);
    (content, time)
}

fn create_snapshot(cluster: &Cluster, (namespace, name): (&str, &str), source: Value) -> Value {
    cluster.create(&json!({
        "apiVersion": VERSION, "kind": "VolumeSnapshot", "metadata": {"namespace": namespace, "name": name},
        "spec": {"volumeSnapshotClassName": "sealblk", "source": source},
    }))
}

fn create_content(cluster: &Cluster, name: &str, snapshot: &Value, source: Value) -> String {
    let (class, of) = (cluster.get("", "volumesnapshotclasses/sealblk"), &snapshot["metadata"]);
    assert_eq!(class["parameters"], Value::Null, "no call has secrets");
    cluster.create(&json!({
        "apiVersion": VERSION, "kind": "VolumeSnapshotContent", "metadata": {"name": name},
        "spec": {
            "driver": class["driver"], "deletionPolicy": class["deletionPolicy"], "source": source,
            "volumeSnapshotRef": {"namespace": of["namespace"], "name": of["name"], "uid": of["uid"]},
        },
    }));
    format!("volumesnapshotcontents/{name}")
}

/// The sidecar writes the driver's answer to the content object, and the snapshot controller from there to the user's.
fn report(cluster: &Cluster, snapshot: &Value, content: &str, answer: &Snapshot) {
    assert!(answer.ready_to_use && answer.creation_time.is_some());
    let status =
        json!({"status": {"snapshotHandle": answer.snapshot_id, "restoreSize": answer.size_bytes, "readyToUse": true}});
    let (sidecar, path) =
        (Api::new(&cluster.kubeconfig(SYSTEM, "sealblk-csi")), format!("/apis/{VERSION}/{content}/status"));
    sidecar.send("PATCH", &path, "application/merge-patch+json", &status.to_string()).expect("the permission");
    let bound =
        json!({"status": {"boundVolumeSnapshotContentName": content.split_once('/').unwrap().1, "readyToUse": true}});
    let of = &snapshot["metadata"];
    cluster.patch(text(&of["namespace"]), &format!("volumesnapshots/{}", text(&of["name"])), &bound);
}

/// Deletes a VolumeSnapshot and its content object, and the snapshot if that says so.
pub fn delete(platform: &Platform<'_>, (namespace, name): (&str, &str), content: &str) {
    platform.delete(namespace, &format!("volumesnapshots/{name}"));
    let object = platform.cluster.get("", content);
    if object["spec"]["deletionPolicy"] == "Delete" {
        platform.fixture.controller().delete_snapshot(text(&object["status"]["snapshotHandle"]));
    }
    platform.delete("", content);
}

pub fn restore(platform: &Platform<'_>, claim: (&str, &str), metadata: &Value, snapshot: &str) -> Volume {
    let source = json!({"apiGroup": GROUP, "kind": "VolumeSnapshot", "name": snapshot});
    platform.sidecars().provision(&platform.claim(claim, metadata, &json!({ "dataSource": source })))
}

pub fn key(platform: &Platform<'_>, volume: &Volume) -> String {
    text(&platform.cluster.get(SYSTEM, &format!("secret/{}", volume.name))["data"]["key"]).to_owned()
}

/// Gives the cluster the three kinds, without their schemas, and then the class as the documentation says.
pub fn define_snapshots(cluster: &Cluster) {
    for (kind, plural, scope, subresources) in [
        ("VolumeSnapshot", "volumesnapshots", "Namespaced", json!({})),
        ("VolumeSnapshotContent", "volumesnapshotcontents", "Cluster", json!({"status": {}})),
        ("VolumeSnapshotClass", "volumesnapshotclasses", "Cluster", json!({})),
    ] {
        let (name, schema) =
            (format!("{plural}.{GROUP}"), json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true}));
        let version = json!({
            "name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}, "subresources": subresources,
        });
        cluster.create(&json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": name, "annotations": {"api-approved.kubernetes.io": "unapproved, for a test"}},
            "spec": {"group": GROUP, "scope": scope, "names": {"kind": kind, "plural": plural}, "versions": [version]},
        }));
        wait_until(kind, || condition(&cluster.get("", &format!("crd/{name}")), "Established")["status"] == "True");
    }
    wait_until("the kinds", || cluster.try_kubectl(&["get", "volumesnapshotclasses"]).status.success());
    run_commands(cluster, &documented("kubernetes/pvcs.md", "## Add the snapshot class"));
}

const GROUP: &str = "snapshot.storage.k8s.io";
const VERSION: &str = "snapshot.storage.k8s.io/v1";
