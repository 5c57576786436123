//! Snapshots while processes hang or are killed, and with the definitions of a `Volume` that earlier releases had.

use std::fs;
use std::thread;

use csi::messages::volume_capability::AccessMode;
use csi::messages::volume_capability::access_mode::Mode;
use csi::messages::*;
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};
use support::guest::Guest;
use support::wait_until;
use tonic::Code;

use super::fixture::{Fixture, SIZE, server};
use crate::kubernetes::controller::SYSTEM;
use crate::volumes::fixture::{NODES, deployed, name};

mod tier_long {
    use super::*;

    #[test]
    fn failed_call_makes_no_late_snapshot() {
        let mut fixture = Fixture::start();
        let (driver, id) = (fixture.controller(), fixture.create("pvc-1"));
        let mut guest = guest(&mut fixture, &id);
        // On a busy drive, the snapshots take minutes.
        guest.stay();
        guest.write(0, &[1; 4096]);

        // The node finds the orders in its watch when it goes on.
        fixture.drivers["node-0"].signal(Signal::STOP);
        let failed = driver.try_snapshot(&id, "late").unwrap_err();
        assert!(failed.code() == Code::Unavailable && failed.message().contains("has not answered"), "{failed}");
        fixture.drivers["node-0"].signal(Signal::CONT);
        fixture.drivers.get_mut("node-0").unwrap().await_line("too late");
        assert_eq!(driver.snapshots("", ""), [""; 0]);

        // A driver that starts finds the last order in the ConfigMap.
        fixture.kill_driver("node-0");
        thread::scope(|scope| {
            let call = scope.spawn(|| driver.try_snapshot(&id, "killed"));
            wait_until("the order", || {
                fixture.cluster.cluster.get(SYSTEM, "configmap/sealblk-notices").to_string().contains("killed")
            });
            fixture.kill_driver(&format!("controller-{NODES}"));
            assert!(call.join().unwrap().is_err());
        });
        fixture.start_node(0);
        fixture.start_controller();
        let again = driver.snapshot(&id, "late").snapshot_id;
        assert_eq!(driver.snapshots("", ""), [again.as_str()]);

        for number in 1..64 {
            guest.write(4096, &[number; 4096]);
            driver.snapshot(&id, &format!("snapshot-{number}"));
        }
        assert_eq!(driver.try_snapshot(&id, "more").unwrap_err().code(), Code::FailedPrecondition);
        let delete = DeleteVolumeRequest { volume_id: id.clone(), secrets: fixture.secrets.clone() };
        assert_eq!(driver.code::<()>("Controller/DeleteVolume", &delete), Code::FailedPrecondition);
        driver.delete_snapshot(&again);
        driver.snapshot(&id, "more");
        assert_eq!(guest.read(0, 8192), [[1; 4096], [63; 4096]].concat());
    }

    /// A claim by the controller would fence the node for good.
    #[test]
    fn snapshot_leaves_read_write_once_volume_to_its_restarting_node() {
        let mut fixture = Fixture::start();
        let (driver, id) = (fixture.controller(), fixture.create("pvc-1"));
        let (node, mut stage) = (fixture.start_node(0), fixture.stage_request(&id));
        stage.volume_capability.as_mut().unwrap().access_mode =
            Some(AccessMode { mode: Mode::SingleNodeWriter.into() });
        node.succeed::<()>("Node/NodeStageVolume", &stage);
        driver.snapshot(&id, "before");
        let disk = fixture.disks(0).remove(0);
        kill_process(server(&disk).unwrap(), Signal::KILL).unwrap();
        driver.snapshot(&id, "meanwhile");
        let object = fixture.cluster.cluster.get(SYSTEM, "volumes.sealblk.io/pvc-1");
        assert_eq!(object["status"]["view"]["writer"]["node"], name(0).as_str());
        Guest::connect(&disk.join("blk")).write(0, &[1; 4096]);
    }

    /// The replicas have forgotten the node's session, and neither its driver nor the disk's process answers.
    #[test]
    fn snapshot_leaves_read_write_once_volume_to_its_slow_node() {
        let mut fixture = Fixture::start();
        let (driver, id) = (fixture.controller(), fixture.create("pvc-1"));
        let mut stage = fixture.stage_request(&id);
        stage.volume_capability.as_mut().unwrap().access_mode =
            Some(AccessMode { mode: Mode::SingleNodeWriter.into() });
        fixture.start_node(0).succeed::<()>("Node/NodeStageVolume", &stage);
        let disk = fixture.disks(0).remove(0);
        let mut guest = Guest::connect(&disk.join("blk"));
        guest.stay();
        guest.write(0, &[1; 4096]);
        let process = server(&disk).unwrap();
        kill_process(process, Signal::STOP).unwrap();
        fixture.drivers["node-0"].signal(Signal::STOP);
        for node in 0..NODES {
            fixture.cluster.kill_replica(node);
            fixture.cluster.start_replica(node);
        }
        let view = || fixture.cluster.cluster.get(SYSTEM, "volumes.sealblk.io/pvc-1")["status"]["view"].clone();
        let before = view();
        driver.try_snapshot(&id, "meanwhile").unwrap_err();
        assert_eq!(view(), before, "nothing was claimed");
        kill_process(process, Signal::CONT).unwrap();
        fixture.drivers["node-0"].signal(Signal::CONT);
        guest.write(4096, &[2; 4096]);
        assert_eq!(guest.read(0, 4096), [1; 4096]);
    }

    /// After any other code, the snapshotter would not let the VolumeSnapshot be deleted.
    #[test]
    fn snapshot_without_a_usable_key_is_refused_for_good() {
        let fixture = Fixture::start();
        let (driver, id) = (fixture.controller(), fixture.create("pvc-1"));
        let cluster = &fixture.cluster.cluster;
        let assert_final = |reason: &str| {
            let refused = driver.try_snapshot(&id, "monday").unwrap_err();
            assert!(refused.code() == Code::FailedPrecondition && refused.message().contains(reason), "{refused}");
        };
        cluster.patch(SYSTEM, "secret/pvc-1", &json!({"metadata": {"finalizers": null}}));
        cluster.kubectl(&["-n", SYSTEM, "delete", "secret/pvc-1"]);
        assert_final("is lost");
        cluster.kubectl(&["-n", SYSTEM, "create", "secret", "generic", "pvc-1", "--from-literal=key=short"]);
        assert_final("restore the Secret");
    }

    #[test]
    fn earlier_definitions_of_a_volume_lose_no_snapshot() {
        let mut fixture = Fixture::start();
        let (driver, id) = (fixture.controller(), fixture.create("pvc-1"));
        let mut guest = guest(&mut fixture, &id);
        let cluster = &fixture.cluster.cluster;
        let view = || cluster.get(SYSTEM, "volumes.sealblk.io/pvc-1")["status"]["view"].clone();

        // That of 0.1 drops the fields of a view that it does not know.
        define(&fixture, Some("aad5bfd"), false);
        let before = view();
        let mut command = fixture.cluster.command("volume");
        let refused = command.arg("snapshot").arg(fixture.disks(0)[0].join("blk")).arg("dropped").output().unwrap();
        assert!(String::from_utf8_lossy(&refused.stderr).contains("apply deploy/volumes.yaml"), "{refused:?}");
        guest.write(0, &[1; 4096]);
        assert_eq!(view(), before);

        // Those since 0.2 keep them, and lack only what restoring and a deleted volume need.
        define(&fixture, Some("ed44270"), true);
        let snapshot = driver.snapshot(&id, "kept").snapshot_id;
        guest.write(0, &[2; 4096]);
        let restore = fixture.restore_request("pvc-2", &snapshot);
        for _ in 0..2 {
            let refused = driver.call::<()>("Controller/CreateVolume", &restore).unwrap_err();
            assert!(refused.message().contains("apply the manifests"), "{refused}");
        }

        // The way back hides the list and the feature.
        define(&fixture, Some("aad5bfd"), false);
        assert_eq!((&view()["snapshots"], &view()["features"]), (&Value::Null, &Value::Null));
        let refused = driver.try_snapshot(&id, "next").unwrap_err();
        assert!(refused.message().contains("drops their list"), "{refused}");
        guest.write(4096, &[3; 4096]);

        define(&fixture, None, true);
        let rules = format!("--patch-file={}", deployed("volume-rules.yaml").display());
        cluster.kubectl(&["patch", "crd", "volumes.sealblk.io", "--type=json", &rules]);
        wait_until("the rules", || !try_status(&fixture, &json!({"view": {"snapshots": null}})).status.success());
        driver.snapshot(&id, "next");
        let made: CreateVolumeResponse = driver.succeed("Controller/CreateVolume", &restore);
        fixture.assert_content(&made.volume.unwrap().volume_id, &[1; 4096], SIZE);
        driver.snapshots("", "").iter().for_each(|id| driver.delete_snapshot(id));
        assert_eq!(guest.read(0, 4096), [2; 4096]);
    }
}

/// Gives the cluster the definition of a released commit, or the present one. Waits until the API server uses it.
fn define(fixture: &Fixture, commit: Option<&str>, keeps_unknown: bool) {
    let definition: Value = match commit {
        Some(commit) => {
            let path = deployed(&format!("../integration/cluster/kubernetes/released/{commit}.json"));
            let all: Value = serde_json::from_slice(&fs::read(path).unwrap()).unwrap();
            all["items"]
                .as_array()
                .unwrap()
                .iter()
                .find(|one| one["kind"] == "CustomResourceDefinition")
                .unwrap()
                .clone()
        }
        None => serde_saphyr::from_str(&fs::read_to_string(deployed("volumes.yaml")).unwrap()).unwrap(),
    };
    let versions = json!({"spec": {"versions": definition["spec"]["versions"]}});
    fixture.cluster.cluster.patch("", "crd/volumes.sealblk.io", &versions);
    let trial = json!({"view": {"later": 1}, "snapshotRefusal": {"request": "a-trial", "code": 1, "message": ""}});
    wait_until("the definition", || {
        let stored: Value = serde_json::from_slice(&try_status(fixture, &trial).stdout).unwrap_or_default();
        let status = &stored["status"];
        status.is_object()
            && (status["view"]["later"] == 1, status["snapshotRefusal"].is_object())
                == (keeps_unknown, commit.is_none())
    });
}

fn try_status(fixture: &Fixture, status: &Value) -> std::process::Output {
    let patch = json!({ "status": status }).to_string();
    let how = ["--subresource=status", "--type=merge", "--dry-run=server", "-o", "json", "-p", &patch];
    fixture.cluster.cluster.try_kubectl(&[&["-n", SYSTEM, "patch", "volume", "pvc-1"], &how[..]].concat())
}

/// A guest of the volume on the first node.
fn guest(fixture: &mut Fixture, id: &str) -> Guest {
    fixture.start_node(0).succeed::<()>("Node/NodeStageVolume", &fixture.stage_request(id));
    Guest::connect(&fixture.disks(0)[0].join("blk"))
}
