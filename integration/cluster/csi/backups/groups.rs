//! The PVCs of one VM or pod are backed up at one instant, and come back together.

use std::fs;
use std::process::Command;

use csi::messages::NodeStageVolumeRequest;
use serde_json::{Value, json};
use support::counting::{assert_is_one_instant, count_of, while_counting};
use support::guest::Guest;
use support::nodes::fail;
use support::wait_until;

use super::agent::Agents;
use super::{Site, folder_with_target, printed};
use crate::csi::fencing::Tenant;
use crate::csi::fixture::Fixture;
use crate::csi::kubevirt::objects::{Disks, Machine, define_kinds};
use crate::csi::sidecars::{Volume, text};
use crate::kubernetes::controller::{SYSTEM, await_key};
use crate::volumes::fixture::{name, succeed};

#[test]
fn disks_of_a_vm_are_frozen_backed_up_and_restored_together() {
    let folder = folder_with_target();
    let mut fixture = Fixture::start();
    fixture.start_node_as_kubelet(0);
    let site = Site::start(&fixture, folder.path());
    let cluster = site.platform.cluster;
    let vms = site.platform.controller.namespace("vms");
    let tenant = Tenant { cluster, namespace: &vms };
    define_kinds(&tenant);
    let agents = Agents::start(cluster);
    let [data, log, other, still] = ["data", "log", "other", "still"].map(|pvc| site.provision_small(&vms, pvc));
    Machine::define(&tenant, "db", None, Disks { fixed: &["data"], hotplugged: &["log"] }).run_on(&[0]);
    Machine::define(&tenant, "paused", None, Disks { fixed: &["other"], hotplugged: &[] }).run_on(&[0]);
    Machine::define(&tenant, "frozen", None, Disks { fixed: &["still"], hotplugged: &[] }).run_on(&[0]);
    let guests = [&data, &log].map(|volume| site.boot(0, volume));
    let _idle = [&other, &still].map(|volume| site.boot(0, volume));
    site.await_user(&still, "vm/frozen");
    [&data, &log].into_iter().for_each(|volume| site.await_user(volume, "vm/db"));
    site.await_user(&other, "vm/paused");
    site.await_desk(0);
    // The disk `log` follows its VM into this group, which also has an idle PVC.
    site.provision_small(&vms, "idle");
    cluster.kubectl(&["-n", &vms, "label", "pvc", "data", "idle", "sealblk.io/backup-group=db"]);
    let night = format!("pvcs target --namespace {vms} --key-is-saved --keep-last 1");

    while_counting(guests, || {
        let done = succeed(site.backup(&night).env("RUST_LOG", "warn,manager::orders=debug"));
        let said = String::from_utf8(done.stderr).unwrap();
        assert!(said.contains(&format!("VM {vms}/paused is not frozen")) && !said.contains("instant"), "{said}");
        let freeze = |vm: &str| format!(r#"{vm}/freeze {{"unfreezeTimeout":"5s"}}"#);
        assert_eq!(agents.take_calls(), [freeze("db"), "db/unfreeze {}".to_owned(), freeze("paused")]);
        assert!(!said.contains("cannot be borrowed"), "each such attempt takes two seconds: {said}");
        assert_eq!(site.group_sizes(), [3; 3]);

        let pieces = folder.path().join("target").join(text(&fixture.object(&log.id)["status"]["view"]["volume"]));
        let (pieces, aside) = (pieces.join("pieces"), folder.path().join("aside"));
        fs::rename(&pieces, &aside).unwrap();
        fs::write(&pieces, "").unwrap();
        assert!(fail(&mut site.backup(&night)).contains(&format!("{vms}/log")));
        fs::remove_file(&pieces).unwrap();
        fs::rename(&aside, &pieces).unwrap();
    });

    let restored = site.platform.controller.namespace("restored");
    let said = printed(&site.restore(&format!("restore-pvcs {vms} target --namespace {restored}")));
    assert!(said.contains(&format!("left out the backups of {vms}/data after")), "{said}");
    assert_is_one_instant(["data", "log"].map(|pvc| site.count_in(&restored, pvc)));

    // No restore begins, as the namespace is missing. The backups stay for the next attempt.
    fail(&mut site.backup(&format!("restore-pvcs {vms} target --namespace missing")));
    let marks = succeed(Command::new("find").arg(folder.path().join("target")).args(["-name", "*.held-*"]));
    assert_eq!(String::from_utf8(marks.stdout).unwrap().lines().count(), 5);
}

mod tier_long {
    use super::*;

    #[test]
    fn pvcs_of_a_pod_stay_a_group_without_it_and_a_label_joins_others() {
        let folder = folder_with_target();
        let mut fixture = Fixture::start();
        (0..2).for_each(|node| drop(fixture.start_node_as_kubelet(node)));
        let site = Site::start(&fixture, folder.path());
        let cluster = site.platform.cluster;
        let vms = site.platform.controller.namespace("vms");
        let [data, log, far] = ["data", "log", "far"].map(|pvc| site.provision_small(&vms, pvc));
        let volumes = ["data", "log"].map(|pvc| json!({"name": pvc, "persistentVolumeClaim": {"claimName": pvc}}));
        cluster.create(&json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"namespace": vms, "name": "db-0"},
            "spec": {"nodeName": name(0), "containers": [{"name": "a", "image": "a"}], "volumes": volumes},
        }));
        let guests = [&data, &log].map(|volume| site.boot(0, volume));
        let _far = site.boot(1, &far);
        [&data, &log].into_iter().for_each(|volume| site.await_user(volume, "pod/db-0"));
        (0..2).for_each(|node| site.await_desk(node));
        let night = format!("pvcs target --namespace {vms} --key-is-saved --keep-last 1");
        while_counting(guests, || drop(succeed(&mut site.backup(&night))));
        let restored = site.platform.controller.namespace("restored");
        site.restore(&format!("restore-pvcs {vms} target --namespace {restored}"));
        assert_is_one_instant(["data", "log"].map(|pvc| site.count_in(&restored, pvc)));
        assert_eq!(site.group_sizes(), [2, 2]);

        cluster.kubectl(&["-n", &vms, "label", "pvc", "--all", "sealblk.io/backup-group=shop"]);
        assert!(fail(&mut site.backup(&night)).contains("is in use on another host than the others"));
        let later = site.platform.controller.namespace("later");
        let said =
            String::from_utf8(site.restore(&format!("restore-pvcs {vms} target --namespace {later}")).stderr).unwrap();
        assert!(said.contains(&format!("Their last common instant is {vms}/log@")), "{said}");

        cluster.kubectl(&["-n", &vms, "delete", "pod", "db-0", "--force"]);
        for volume in [&data, &log] {
            fixture.node(0).succeed::<()>("Node/NodeUnstageVolume", &fixture.unstage_request(&volume.id));
        }
        succeed(&mut site.backup(&night));
        assert_eq!(site.group_sizes(), [3, 3, 3]);
        cluster.kubectl(&["-n", &vms, "label", "pvc", "--all", "sealblk.io/backup-group-"]);
        succeed(&mut site.backup(&night));
        assert_eq!(site.group_sizes().iter().filter(|size| **size == 2).count(), 2);
    }

    #[test]
    fn instant_outlasts_an_interrupted_restore_and_a_lost_persistent_volume() {
        let folder = folder_with_target();
        let mut fixture = Fixture::start();
        fixture.start_node_as_kubelet(0);
        let site = Site::start(&fixture, folder.path());
        let cluster = site.platform.cluster;
        let vms = site.platform.controller.namespace("vms");
        let [data, log] = ["data", "log"].map(|pvc| site.provision_small(&vms, pvc));
        let guests = [&data, &log].map(|volume| site.boot(0, volume));
        site.await_desk(0);
        let night = format!("pvcs target --namespace {vms} --key-is-saved --keep-last 1");
        let restored = site.platform.controller.namespace("restored");
        let restore = format!("restore-pvcs {vms} target --namespace {restored}");

        while_counting(guests, || {
            let said = String::from_utf8(succeed(&mut site.backup(&night)).stderr).unwrap();
            assert!(said.contains(&format!("{vms}/data is backed up by itself")), "{said}");
            cluster.kubectl(&["-n", &vms, "label", "pvc", "--all", "sealblk.io/backup-group=shop"]);
            succeed(&mut site.backup(&night));
            // This command holds both backups, and restores none. The next one stands for its first half.
            fail(&mut site.backup(&format!("restore-pvcs {vms} target --namespace missing")));
            site.restore(&format!("restore-pvcs {vms}/data target --namespace {restored}"));
            succeed(&mut site.backup(&night));
        });
        site.restore(&restore);
        assert_is_one_instant(["data", "log"].map(|pvc| site.count_in(&restored, pvc)));

        cluster.kubectl(&["delete", "pv", &log.name, "--wait=false"]);
        cluster.kubectl(&["patch", "pv", &log.name, "--type=merge", "-p", r#"{"metadata":{"finalizers":null}}"#]);
        assert!(fail(&mut site.backup(&night)).contains("does not exist"));
        assert_eq!(site.group_sizes(), [2; 5]);
    }
}

impl Site<'_> {
    fn provision_small(&self, namespace: &str, pvc: &str) -> Volume {
        self.platform.sidecars().provision(&self.platform.claim((namespace, pvc), &Value::Null, &Value::Null))
    }

    /// Stages a volume on a node, and connects a guest.
    fn boot(&self, node: usize, volume: &Volume) -> Guest {
        let fixture = self.platform.fixture;
        let secrets = self.platform.sidecars().secrets(SYSTEM, &volume.name);
        fixture.boot_by(node, &NodeStageVolumeRequest { secrets, ..fixture.stage_request(&volume.id) })
    }

    fn await_user(&self, volume: &Volume, user: &str) {
        let noted =
            || self.platform.fixture.object(&volume.id)["metadata"]["annotations"]["sealblk.io/used-by"].clone();
        wait_until("the note of the user", || noted() == user);
    }

    fn await_desk(&self, node: usize) {
        let object = || self.platform.cluster.get("", &format!("node/{}", name(node)));
        wait_until("the address for orders", || {
            object()["metadata"]["annotations"]["sealblk.io/order-address"].is_string()
        });
    }

    fn count_in(&self, namespace: &str, pvc: &str) -> u64 {
        let bound = await_key(self.platform.cluster, namespace, pvc);
        let volume = format!("kubernetes:{SYSTEM}/{}", text(&bound["spec"]["volumeName"]));
        let mut export = self.platform.fixture.administer("export");
        count_of(&succeed(export.args([&volume, "-", &format!("--key=pvc:{namespace}/{pvc}")])).stdout)
    }

    /// For each backup in the target that has a group, how many volumes that group has.
    fn group_sizes(&self) -> Vec<usize> {
        let archives = fs::read_dir(self.folder.join("target")).unwrap().flatten();
        let files =
            archives.filter_map(|archive| fs::read_dir(archive.path().join("backups")).ok()).flatten().flatten();
        let manifests = files.filter(|file| file.path().extension().is_some_and(|suffix| suffix == "manifest"));
        let size_in = |text: String| {
            let manifest: Value = serde_json::from_str(text.lines().next()?).ok()?;
            Some(manifest["provenance"]["group"]["volumes"].as_array()?.len())
        };
        manifests.filter_map(|file| size_in(fs::read_to_string(file.path()).unwrap())).collect()
    }
}
