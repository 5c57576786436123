//! Clones whose objects are lost and come back from a backup, whose parents' nodes move, and whose creation was given up.

use csi::messages::*;
use serde_json::{Value, json};
use support::clones::golden;
use support::nodes::fail;
use support::wait_until;
use tonic::Code;

use super::clones::{assert_nothing_is_left, create};
use super::fixture::{Fixture, SIZE};
use crate::kubernetes::controller::SYSTEM;
use crate::volumes::fixture::{NODES, succeed};

/// The ids of `pvc-1`, of its snapshot, and of `pvc-2`, which is a clone of that.
fn family(fixture: &Fixture) -> [String; 3] {
    let parent = fixture.create("pvc-1");
    fixture.import(&parent, &golden());
    let snapshot = fixture.controller().snapshot(&parent, "monday").snapshot_id;
    let clone = create(fixture, &fixture.restore_request("pvc-2", &snapshot)).volume_id;
    [parent, snapshot, clone]
}

/// Removes a `Volume` by force, and returns it.
fn lose(fixture: &Fixture, name: &str) -> Value {
    let (cluster, object) = (&fixture.cluster.cluster, format!("volumes.sealblk.io/{name}"));
    let lost = cluster.get(SYSTEM, &object);
    cluster.patch(SYSTEM, &object, &json!({"metadata": {"finalizers": null}}));
    cluster.kubectl(&["-n", SYSTEM, "delete", &object]);
    lost
}

/// The first step of a backup program.
fn restore_spec(fixture: &Fixture, lost: &Value) {
    let mut object = lost.clone();
    object.as_object_mut().unwrap().remove("status");
    object["metadata"].as_object_mut().unwrap().retain(|name, _| !["uid", "resourceVersion"].contains(&name.as_str()));
    fixture.cluster.cluster.create(&object);
}

fn restore_status(fixture: &Fixture, lost: &Value) {
    let object = format!("volumes.sealblk.io/{}", lost["metadata"]["name"].as_str().unwrap());
    let patch = json!({"status": lost["status"]}).to_string();
    fixture.cluster.cluster.kubectl(&[
        "-n",
        SYSTEM,
        "patch",
        &object,
        "--subresource=status",
        "--type=merge",
        "-p",
        &patch,
    ]);
}

#[test]
fn provisioned_volume_whose_view_is_not_restored_yet_keeps_its_key_and_is_not_made_anew() {
    let fixture = Fixture::start();
    let [.., clone] = family(&fixture);
    fixture.cluster.cluster.create(&json!({
        "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "pvc-2"},
        "spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"},
                 "csi": {"driver": "csi.sealblk.io", "volumeHandle": clone}},
    }));
    let lost = lose(&fixture, "pvc-2");
    restore_spec(&fixture, &lost);
    let request = DeleteVolumeRequest { volume_id: clone.clone(), secrets: fixture.secrets.clone() };
    assert_eq!(fixture.controller().code::<()>("Controller/DeleteVolume", &request), Code::FailedPrecondition);
    let said = fail(fixture.administer("create").args(["--view", &format!("kubernetes:{clone}")]));
    assert!(said.contains("is a clone of"), "{said}");
    restore_status(&fixture, &lost);
    fixture.assert_content(&clone, &golden(), SIZE);
}

mod tier_long {
    use super::*;

    #[test]
    fn deleted_parent_stays_while_the_object_of_its_clone_is_lost() {
        let fixture = Fixture::start();
        let [parent, snapshot, clone] = family(&fixture);
        let other = create(&fixture, &fixture.restore_request("pvc-3", &snapshot)).volume_id;
        fixture.delete_volume(&parent);
        fixture.controller().delete_snapshot(&snapshot);
        let lost = lose(&fixture, "pvc-2");
        // Then the controller looks at the parent at once.
        fixture.delete_volume(&other);
        restore_spec(&fixture, &lost);
        restore_status(&fixture, &lost);
        fixture.assert_content(&clone, &golden(), SIZE);
        fixture.delete_volume(&clone);
        assert_nothing_is_left(&fixture);
    }

    #[test]
    fn parent_whose_view_is_not_restored_yet_is_not_reported_as_deleted() {
        let fixture = Fixture::start();
        let ([parent, snapshot, clone], driver) = (family(&fixture), fixture.controller());
        let lost = lose(&fixture, "pvc-1");
        restore_spec(&fixture, &lost);
        let of_snapshot = DeleteSnapshotRequest { snapshot_id: snapshot, ..Default::default() };
        assert_eq!(driver.code::<()>("Controller/DeleteSnapshot", &of_snapshot), Code::FailedPrecondition);
        let of_volume = DeleteVolumeRequest { volume_id: parent, secrets: fixture.secrets.clone() };
        assert_eq!(driver.code::<()>("Controller/DeleteVolume", &of_volume), Code::FailedPrecondition);
        restore_status(&fixture, &lost);
        fixture.assert_content(&clone, &golden(), SIZE);
    }

    #[test]
    fn clone_is_filled_by_a_command_after_all_nodes_of_its_deleted_parent_have_moved() {
        let mut fixture = Fixture::start();
        let [parent, snapshot, clone] = family(&fixture);
        fixture.delete_volume(&parent);
        fixture.controller().delete_snapshot(&snapshot);
        fixture.move_replicas();
        let notices = || fixture.cluster.cluster.kubectl(&["-n", SYSTEM, "get", "configmaps", "-o", "json"]);
        wait_until("the new addresses", || (0..NODES).all(|node| notices().contains(&fixture.cluster.address(node))));
        succeed(fixture.administer("fill").arg(format!("kubernetes:{clone}")));
        wait_until("the end of the parent", || !fixture.objects().contains("pvc-1"));
        fixture.assert_content(&clone, &golden(), SIZE);
    }

    #[test]
    fn snapshot_for_a_clone_that_was_never_made_does_not_keep_its_volume() {
        let fixture = Fixture::start();
        let id = fixture.create("pvc-1");
        // As a controller leaves it that is killed, if the claim is deleted meanwhile.
        let name = "for-pvc-6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11";
        succeed(fixture.administer("snapshot").args([&format!("kubernetes:{id}"), name]));
        assert!(fixture.controller().snapshots("", "").is_empty());
        let gc = |more: &[&str]| {
            let output = fixture.administer("gc").arg(format!("kubernetes:{id}")).args(more).output().expect("sealblk");
            assert!(output.status.success(), "{output:?}");
            String::from_utf8_lossy(&output.stdout).into_owned()
        };
        assert!(gc(&[]).contains("--drop-temporary-snapshots"));
        assert!(gc(&["--drop-temporary-snapshots"]).contains(&format!("dropped snapshot {name}")));
        assert_eq!(gc(&[]), "there is nothing to free\n");

        succeed(fixture.administer("snapshot").args([&format!("kubernetes:{id}"), name]));
        fixture.delete_volume(&id);
        assert_nothing_is_left(&fixture);
    }
}
