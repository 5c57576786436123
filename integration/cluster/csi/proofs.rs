//! The five proofs of a cluster's volumes, as conditions and in the status. The stories of backups, fencing and
//! shredding check theirs, too.

use std::fs;
use std::process::Command;

use csi::messages::{CreateVolumeResponse, DeleteSnapshotRequest, DeleteVolumeRequest, NodeUnpublishVolumeRequest};
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};
use support::cluster::Cluster;
use support::nodes::PKI;
use support::{releases, wait_until};

use super::fencing::await_status;
use super::fixture::{Fixture, server};
use crate::kubernetes::controller::{DEPLOY, SYSTEM, condition};
use crate::volumes::fixture::{NODES, VOLUME, name, succeed};

/// Waits until a condition of a driver's volume has a status and a reason, such as `True Proven`.
pub fn await_proof(cluster: &Cluster, volume: &str, kind: &str, expected: &str) {
    wait_until(&format!("{kind} of {volume}: {expected}"), || {
        let found = condition(&cluster.get(SYSTEM, &format!("volumes.sealblk.io/{volume}")), kind);
        expected.split_once(' ') == found["status"].as_str().zip(found["reason"].as_str())
    });
}

#[test]
fn volume_is_not_well_without_its_view_or_the_node_of_its_writer() {
    let fixture = &mut Fixture::start();
    let id = &fixture.create("pvc-1");
    let cluster = &fixture.cluster.cluster.clone();
    cluster.kubectl(&["apply", "-f", &format!("{DEPLOY}/tools/permissions.yaml")]);
    let node = fixture.start_node_as_kubelet(0);
    let mut guest = fixture.boot(0, id);
    guest.write(0, &[1; 4096]);
    await_proof(cluster, "pvc-1", "ServedProven", "True Proven");
    cluster.kubectl(&["delete", "node", &name(0)]);
    await_proof(cluster, "pvc-1", "ServedProven", "False WriterWithoutNode");
    drop(guest);
    wait_until("the end of the disk", || {
        node.call::<()>("Node/NodeUnstageVolume", &fixture.unstage_request(id)).is_ok()
    });
    await_proof(cluster, "pvc-1", "KeyProven", "True Proven");

    second_object_of_a_volume_fails(fixture);
    let patch = json!({"spec": {"keyCheck": "0".repeat(64)}}).to_string();
    cluster.kubectl(&["-n", SYSTEM, "patch", "volumes.sealblk.io/pvc-1", "--type=merge", "-p", &patch]);
    wait_until("conditions of the new spec", || {
        let volume = cluster.get(SYSTEM, "volumes.sealblk.io/pvc-1");
        condition(&volume, "KeyProven")["observedGeneration"] == volume["metadata"]["generation"]
    });
    let view = cluster.get(SYSTEM, "volumes.sealblk.io/pvc-1")["status"]["view"].clone();
    set_view(cluster, "pvc-1", &Value::Null);
    await_status(fixture, "volume sealblk-system/pvc-1: has lost its list of copies");
    wait_until("the end of the proofs", || {
        !cluster.get(SYSTEM, "volumes.sealblk.io/pvc-1").to_string().contains("Proven")
    });

    let namespace = &fixture.cluster.namespace;
    cluster.create(&json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"namespace": namespace, "name": "gone"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "64Mi"}}, "volumeName": "pvc-9"},
    }));
    cluster.create(&json!({
        "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "pvc-9"},
        "spec": {
            "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "64Mi"},
            "csi": {"driver": "csi.sealblk.io", "volumeHandle": "sealblk-system/pvc-8"},
        },
    }));
    let patch = json!({"status": {"phase": "Bound"}}).to_string();
    cluster.kubectl(&["-n", namespace, "patch", "pvc/gone", "--subresource=status", "--type=merge", "-p", &patch]);
    await_status(fixture, "gone: its PVC is bound, and its Volume is gone");
    pvc_of_other_storage_is_not_judged(fixture);

    // A Volume under another name is of no use to the PersistentVolume, although it names the PVC.
    let uid = &cluster.get(namespace, "pvc/gone")["metadata"]["uid"];
    let patch = json!({"spec": {"claim": {"namespace": namespace, "name": "gone", "uid": uid}}}).to_string();
    cluster.kubectl(&["-n", SYSTEM, "patch", "volumes.sealblk.io/copy", "--type=merge", "-p", &patch]);
    set_view(cluster, "copy", &view);
    await_proof(cluster, "copy", "ServedProven", "True Unneeded");
    await_status(fixture, "gone: its PVC is bound, and its Volume is gone");
}

#[test]
fn pvc_that_is_applied_again_keeps_its_deleted_volume_and_needs_its_secret() {
    let fixture = &mut Fixture::start();
    let id = &fixture.create("pvc-1");
    let cluster = &fixture.cluster.cluster.clone();
    let namespace = &fixture.cluster.namespace.clone();
    cluster.kubectl(&["apply", "-f", &format!("{DEPLOY}/tools/permissions.yaml")]);
    fixture.controller().snapshot(id, "monday");
    let patch = |object: &str, more: &[&str], patch: Value| {
        cluster.kubectl(&[&["patch", object, "--type=merge", "-p", &patch.to_string()], more].concat());
    };
    patch("volumes.sealblk.io/pvc-1", &["-n", SYSTEM], json!({"spec": {"keptForSnapshots": true}}));
    await_proof(cluster, "pvc-1", "ServedProven", "True Unneeded");

    cluster.create(&json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"namespace": namespace, "name": "disk"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "64Mi"}}, "volumeName": "restored"},
    }));
    cluster.create(&json!({
        "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "restored"},
        "spec": {
            "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "64Mi"},
            "csi": {"driver": "csi.sealblk.io", "volumeHandle": id},
            "claimRef": {"namespace": namespace, "name": "disk"},
        },
    }));
    let set_phase =
        |phase| patch("pvc/disk", &["-n", namespace, "--subresource=status"], json!({"status": {"phase": phase}}));
    set_phase("Bound");
    patch("pv/restored", &["--subresource=status"], json!({"status": {"phase": "Bound"}}));
    await_status(fixture, "its PersistentVolume names no Secret");
    await_status(fixture, &format!("{namespace}/disk: its PVC is bound to a deleted volume"));
    await_proof(cluster, "pvc-1", "KeyProven", "False PodSecretMissing");
    let by_pvc = in_tools(fixture, "disk", &["status", &format!("{namespace}/disk")]).output().unwrap();
    assert!(String::from_utf8_lossy(&by_pvc.stdout).contains("bound to a deleted volume"), "{by_pvc:?}");

    set_phase("Lost");
    await_proof(cluster, "pvc-1", "ServedProven", "False PvcLost");
    set_phase("Bound");
    await_proof(cluster, "pvc-1", "ServedProven", "False PvcOnDeletedVolume");
    let request = DeleteSnapshotRequest { snapshot_id: format!("{id}@monday"), ..Default::default() };
    let refusal = fixture.controller().call::<()>("Controller/DeleteSnapshot", &request).unwrap_err();
    assert!(format!("{refusal:?}").contains("names it again"), "{refusal:?}");

    patch("volumes.sealblk.io/pvc-1", &["-n", SYSTEM], json!({"spec": {"keptForSnapshots": false}}));
    await_proof(cluster, "pvc-1", "ServedProven", "True Unneeded");
    fixture.controller().succeed::<()>("Controller/DeleteSnapshot", &request);
    let request = DeleteVolumeRequest { volume_id: id.clone(), secrets: fixture.secrets.clone() };
    let refusal = fixture.controller().call::<()>("Controller/DeleteVolume", &request).unwrap_err();
    assert!(format!("{refusal:?}").contains("the PersistentVolume restored needs it"), "{refusal:?}");

    // The first PersistentVolume of the volume is reclaimed, while the second one is retained.
    cluster.create(&json!({
        "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "pvc-1"},
        "spec": {
            "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "64Mi"}, "persistentVolumeReclaimPolicy": "Delete",
            "csi": {"driver": "csi.sealblk.io", "volumeHandle": id},
        },
    }));
    for volume in ["pv/pvc-1", "pv/restored"] {
        patch(volume, &["--subresource=status"], json!({"status": {"phase": "Released"}}));
    }
    fixture.controller().succeed::<()>("Controller/DeleteVolume", &request);
    await_proof(cluster, "pvc-1", "CopiesProven", "True Proven");
}

mod tier_upgrade {
    use super::*;

    #[test]
    fn proofs_follow_keys_and_drivers_and_mix_with_the_last_release() {
        let fixture = &mut Fixture::start();
        let id = &fixture.create("pvc-1");
        let cluster = fixture.cluster.cluster.clone();
        cluster.create(&json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "metadata": {"namespace": fixture.cluster.namespace, "name": "disk"},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "64Mi"}}, "volumeName": "pvc-1"},
        }));
        for kind in ["CopiesProven", "DataProven", "KeyProven"] {
            await_proof(&cluster, "pvc-1", kind, "True Proven");
        }
        for kind in ["ServedProven", "BackupProven"] {
            await_proof(&cluster, "pvc-1", kind, "True Unneeded");
        }
        volume_made_by_hand_is_well(fixture);
        operator_without_a_pod_is_a_problem(fixture);
        pending_pvc_and_cordon_are_shown(fixture);
        second_volume_of_a_pvc_name_has_its_own_proofs(fixture);
        lost_and_wrong_keys_fail(fixture);
        driver_is_upgraded_and_stops(fixture, id);
        cluster_goes_back(fixture, id);
    }
}

/// A PVC keeps the name of the driver in an annotation when it is moved to other storage.
fn pvc_of_other_storage_is_not_judged(fixture: &Fixture) {
    let (cluster, namespace) = (&fixture.cluster.cluster, &fixture.cluster.namespace);
    let annotations = json!({"volume.kubernetes.io/storage-provisioner": "csi.sealblk.io"});
    cluster.create(&json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"namespace": namespace, "name": "moved", "annotations": annotations},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "64Mi"}}, "volumeName": "nfs"},
    }));
    let patch = json!({"status": {"phase": "Bound"}}).to_string();
    cluster.kubectl(&["-n", namespace, "patch", "pvc/moved", "--subresource=status", "--type=merge", "-p", &patch]);
    let said = String::from_utf8(in_tools(fixture, "status", &[]).output().unwrap().stdout).unwrap();
    assert!(said.contains("/gone: ") && !said.contains("/moved: "), "{said}");
}

fn set_view(cluster: &Cluster, volume: &str, view: &Value) {
    let object = format!("volumes.sealblk.io/{volume}");
    let patch = json!({"status": {"view": view}}).to_string();
    cluster.kubectl(&["-n", SYSTEM, "patch", &object, "--subresource=status", "--type=merge", "-p", &patch]);
}

fn second_object_of_a_volume_fails(fixture: &Fixture) {
    let cluster = &fixture.cluster.cluster;
    let first = cluster.get(SYSTEM, "volumes.sealblk.io/pvc-1");
    cluster.create(&json!({
        "apiVersion": first["apiVersion"], "kind": "Volume", "metadata": {"namespace": SYSTEM, "name": "copy"}, "spec": first["spec"],
    }));
    let id = first["metadata"]["uid"].as_str().unwrap();
    let view = format!("kubernetes:{SYSTEM}/copy");
    let recovery =
        in_tools(fixture, "volume", &["restore-view", "--id", id, "--view", &view, "--yes"]).output().unwrap();
    let said = String::from_utf8(recovery.stderr).unwrap();
    assert!(said.contains("belongs to the Volume sealblk-system/pvc-1"), "{said}");

    let patch = json!({"status": first["status"]}).to_string();
    cluster.kubectl(&[
        "-n",
        SYSTEM,
        "patch",
        "volumes.sealblk.io/copy",
        "--subresource=status",
        "--type=merge",
        "-p",
        &patch,
    ]);
    await_status(fixture, "both name its copies");
    await_proof(cluster, "pvc-1", "ServedProven", "False VolumeTwice");
    wait_until("no proofs of the copy", || {
        !cluster.get(SYSTEM, "volumes.sealblk.io/copy").to_string().contains("Proven")
    });
    set_view(cluster, "copy", &Value::Null);
    await_proof(cluster, "pvc-1", "ServedProven", "True Unneeded");
}

/// With a snapshot, the volume has more conditions than the definition of 0.9.0 has room for.
fn cluster_goes_back(fixture: &mut Fixture, id: &str) {
    let cluster = &fixture.cluster.cluster.clone();
    fixture.controller().snapshot(id, "monday");
    await_proof(cluster, "pvc-1", "KeyProven", "True Proven");
    let path = "/spec/versions/0/schema/openAPIV3Schema/properties/status/properties/conditions/maxItems";
    let patch = json!([{"op": "replace", "path": path, "value": 8}]).to_string();
    cluster.kubectl(&["patch", "crd/volumes.sealblk.io", "--type=json", "-p", &patch]);
    fixture.cluster.kill_replica(2);
    let status = || cluster.get(SYSTEM, "volumes.sealblk.io/pvc-1")["status"].clone();
    wait_until("a true status", || status()["inSync"] == "2/3");
    fixture.cluster.start_replica(2);
    wait_until("a whole volume", || status()["inSync"] == "3/3");
    assert!(!status().to_string().contains("Proven"), "an outdated proof has stayed");

    fixture.drivers.remove(&format!("controller-{NODES}")).unwrap().terminate();
    await_problems(fixture, &["no-controller"]);
    fixture.program = Some(releases::program());
    fixture.start_controller();
    await_problems(fixture, &[]);
    fixture.controller().snapshot(id, "tuesday");
}

fn operator_without_a_pod_is_a_problem(fixture: &Fixture) {
    let cluster = &fixture.cluster.cluster;
    cluster.kubectl(&["-n", SYSTEM, "delete", "deployment/sealblk-controller", "--ignore-not-found"]);
    cluster.kubectl(&["apply", "-f", &format!("{DEPLOY}/csi/controller.yaml")]);
    await_problems(fixture, &["no-operator"]);
    cluster.kubectl(&["apply", "-f", &format!("{DEPLOY}/controller.yaml")]);
    for (pods, problems) in [(0, &["no-operator"][..]), (1, &[])] {
        let status =
            json!({"observedGeneration": 1, "replicas": pods, "readyReplicas": pods, "availableReplicas": pods});
        let patch = json!({ "status": status }).to_string();
        cluster.kubectl(&[
            "-n",
            SYSTEM,
            "patch",
            "deployment/sealblk-controller",
            "--subresource=status",
            "-p",
            &patch,
        ]);
        await_problems(fixture, problems);
    }
}

fn pending_pvc_and_cordon_are_shown(fixture: &Fixture) {
    let cluster = &fixture.cluster.cluster;
    let namespace = &fixture.cluster.namespace;
    for (name, driver) in [("ours", "csi.sealblk.io"), ("foreign", "csi.example.com")] {
        let annotations = json!({"volume.kubernetes.io/storage-provisioner": driver});
        cluster.create(&json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "metadata": {"namespace": namespace, "name": name, "annotations": annotations},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "64Mi"}}},
        }));
    }
    cluster.kubectl(&["cordon", &name(1)]);
    let status = await_status(fixture, &format!("kubectl -n {namespace} describe pvc ours"));
    assert!(!status.contains("foreign"), "{status}");
    assert!(status.lines().any(|line| line.starts_with(&name(1)) && line.contains("cordoned")), "{status}");
    cluster.kubectl(&["uncordon", &name(1)]);
    cluster.kubectl(&["-n", namespace, "delete", "pvc", "ours", "foreign", "--wait=false"]);
}

fn volume_made_by_hand_is_well(fixture: &Fixture) {
    let nodes = &fixture.cluster;
    nodes.cluster.apply(&nodes.manifest().to_string());
    succeed(&mut nodes.create(&[]));
    let object = || nodes.cluster.get(&nodes.namespace, &format!("volumes.sealblk.io/{VOLUME}"));
    wait_until("the proof of a person's key", || condition(&object(), "KeyProven")["reason"] == "Proven");
    await_status(fixture, "with all copies in sync");
    await_problems(fixture, &[]);
    succeed(&mut nodes.delete());
}

/// A retained volume keeps the name of its PVC, which a tenant may use again.
fn second_volume_of_a_pvc_name_has_its_own_proofs(fixture: &Fixture) {
    let cluster = &fixture.cluster.cluster;
    let mut request = fixture.create_request("pvc-2");
    request.parameters.insert("replicas".to_owned(), "1".to_owned());
    let made: CreateVolumeResponse = fixture.controller().succeed("Controller/CreateVolume", &request);
    await_proof(cluster, "pvc-2", "CopiesProven", "True OneCopy");
    await_proof(cluster, "pvc-1", "CopiesProven", "True Proven");
    wait_until("a proof of copies for each volume", || {
        let printed = in_tools(fixture, "status", &["--json"]).output().unwrap().stdout;
        let report: Value = serde_json::from_slice(&printed).unwrap();
        let of_copies = report["proofs"].as_array().unwrap().iter().filter(|proof| proof["guarantee"] == "copies");
        let mut states: Vec<&str> = of_copies.filter_map(|proof| proof["state"].as_str()).collect();
        states.sort();
        states == ["proven", "warning"]
    });
    fixture.delete_volume(&made.volume.unwrap().volume_id);
}

fn lost_and_wrong_keys_fail(fixture: &Fixture) {
    let cluster = &fixture.cluster.cluster;
    let mut saved = cluster.get(SYSTEM, "secret/pvc-1");
    saved["metadata"] = json!({"namespace": SYSTEM, "name": "pvc-1", "annotations": saved["metadata"]["annotations"],
                               "labels": saved["metadata"]["labels"]});
    cluster.patch(SYSTEM, "secret/pvc-1", &json!({"metadata": {"finalizers": null}}));
    cluster.delete(SYSTEM, "secret/pvc-1");
    await_problems(fixture, &["secret-lost"]);

    let other = format!("--from-literal=key={}{}", "a".repeat(32), "b".repeat(32));
    cluster.kubectl(&["-n", SYSTEM, "create", "secret", "generic", "pvc-1", &other]);
    await_problems(fixture, &["secret-wrong"]);
    // The controller tries a key at once when its place changes.
    cluster.patch(SYSTEM, "volumes.sealblk.io/pvc-1", &json!({"spec": {"claim": {"secretName": "other"}}}));
    await_proof(cluster, "pvc-1", "KeyProven", "False SecretWrong");
    cluster.delete(SYSTEM, "secret/pvc-1");
    cluster.create(&saved);
    await_proof(cluster, "pvc-1", "KeyProven", "True Proven");
}

fn driver_is_upgraded_and_stops(fixture: &mut Fixture, id: &str) {
    let cluster = fixture.cluster.cluster.clone();
    let program = fixture.program.replace(releases::program());
    fixture.start_node_as_kubelet(0);
    let mut guest = fixture.boot(0, id);
    guest.write(0, &[1; 4096]);
    await_proof(&cluster, "pvc-1", "ServedProven", "True NoHeartbeat");
    await_problems(fixture, &[]);
    wait_until("an accepted warning", || {
        in_tools(fixture, "status", &["--accept", "no-heartbeat"]).output().unwrap();
        let printed = in_tools(fixture, "status", &["--json"]).output().unwrap().stdout;
        serde_json::from_slice::<Value>(&printed).unwrap()["accepted"][0]["code"] == "no-heartbeat"
    });

    fixture.kill_driver("node-0");
    fixture.program = program;
    fixture.start_node_as_kubelet(0);
    await_proof(&cluster, "pvc-1", "ServedProven", "True Proven");
    let mut of_disk = in_tools(fixture, "disk", &["status", &format!("{}/disk", fixture.cluster.namespace)]);
    wait_until("the five lines of the PVC", || {
        let printed = String::from_utf8(of_disk.output().unwrap().stdout).unwrap();
        let words = printed.split_whitespace().collect::<Vec<_>>().join(" ");
        let lines = ["served proven", "copies proven", "data proven", "key proven", "has no nightly job"];
        lines.iter().all(|line| words.contains(line))
    });

    let mut process = None;
    wait_until("the disk's process", || {
        process = server(&fixture.disks(0)[0]);
        process.is_some()
    });
    kill_process(process.unwrap(), Signal::STOP).unwrap();
    await_proof(&cluster, "pvc-1", "ServedProven", "False DiskFails");
    kill_process(process.unwrap(), Signal::CONT).unwrap();

    let pod = fixture.path("pod");
    fixture.node(0).succeed::<()>("Node/NodePublishVolume", &fixture.publish_request(id, &pod));
    fixture.kill_driver("node-0");
    kill_process(process.unwrap(), Signal::KILL).unwrap();
    wait_until("the end of the pod's folder", || fs::read_dir(&pod).is_err());
    let node = fixture.start_node_as_kubelet(0);
    wait_until("a repeated call", || {
        let is_published = node.call::<()>("Node/NodePublishVolume", &fixture.publish_request(id, &pod)).is_ok();
        is_published && fs::read_dir(&pod).is_ok()
    });
    await_status(fixture, "a pod has lost the disk's folder");
    let request = NodeUnpublishVolumeRequest { volume_id: id.to_owned(), target_path: pod.display().to_string() };
    wait_until("the end of the pod", || node.call::<()>("Node/NodeUnpublishVolume", &request).is_ok());
    guest.reconnect(&fixture.disks(0)[0].join("blk"));
    fixture.kill_driver("node-0");
    fixture.start_node_as_kubelet(0);
    await_proof(&cluster, "pvc-1", "ServedProven", "True Proven");

    fixture.kill_driver("node-0");
    let old = json!({"type": "sealblk.io/DriverSeen", "lastHeartbeatTime": "2020-01-01T00:00:00Z"});
    let patch = json!({"status": {"conditions": [old]}}).to_string();
    cluster.kubectl(&["patch", "node", &name(0), "--subresource=status", "-p", &patch]);
    await_proof(&cluster, "pvc-1", "ServedProven", "False DriverStopped");
    await_problems(fixture, &["driver-stopped"]);
    drop(guest);
    let node = fixture.start_node_as_kubelet(0);
    wait_until("the end of the disk", || {
        node.call::<()>("Node/NodeUnstageVolume", &fixture.unstage_request(id)).is_ok()
    });
}

/// Waits until the status has exactly these problems, apart from the free space of this machine.
fn await_problems(fixture: &Fixture, codes: &[&str]) {
    let mut status = in_tools(fixture, "status", &["--json"]);
    wait_until(&format!("the problems {codes:?}"), || {
        let report: Value = serde_json::from_slice(&status.output().unwrap().stdout).unwrap();
        println!("{}", report["problems"]);
        let found = report["problems"].as_array().unwrap().iter().map(|problem| problem["code"].as_str().unwrap());
        found.filter(|code| *code != "space-low").eq(codes.iter().copied())
    });
}

/// A command with the account and the defaults of the tools' pod.
fn in_tools(fixture: &Fixture, subcommand: &str, words: &[&str]) -> Command {
    let mut command = fixture.cluster.command(subcommand);
    command.args(words).env("KUBECONFIG", fixture.cluster.cluster.kubeconfig(SYSTEM, "sealblk-tools"));
    let folder = command.get_current_dir().expect("the folder of the nodes");
    let [cert, key, ca] = ["cert", "key", "ca"].map(|file| folder.join(format!("{PKI}/{}/{file}.pem", name(NODES))));
    let defaults = fixture.path("defaults.yaml");
    let text = format!("tls-cert: {}\ntls-key: {}\ntls-ca: {}\n", cert.display(), key.display(), ca.display());
    fs::write(&defaults, text).unwrap();
    command.env("SEALBLK_DEFAULTS", defaults);
    command
}
