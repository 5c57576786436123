//! A volume and its key stay until somebody says otherwise: after their namespace, after the loss of a Secret, and after an attempt to
//! uninstall sealblk.

use serde_json::{Value, json};
use support::wait_until;

use super::fixture::Fixture;
use super::other_claims::retain_for;
use super::platform::{Platform, SECRET_NAME};
use super::proofs::await_proof;
use super::sidecars::Volume;
use crate::kubernetes::commands::{documented, replaced, run_commands};
use crate::kubernetes::controller::{DEPLOY, SYSTEM, await_obstacle, condition};
use crate::volumes::fixture::succeed;

fn retained_volume_outlives_its_namespace(platform: &Platform<'_>) {
    let [first, second] = ["first", "second"].map(|prefix| platform.controller.namespace(prefix));
    let volume = retained_disk(platform, &first, 3);
    platform.delete("", &format!("namespace/{first}"));
    await_decision(platform, &volume);

    let commands = documented("kubernetes/pvcs.md", "## Give a retained volume to a PVC");
    run_commands(platform.cluster, &replaced(&replaced(&commands, "pvc-5b8e", &volume.name), "vms", &second));
    platform.claim((&second, "disk-0"), &Value::Null, &json!({"volumeName": volume.name}));
    platform.assert_has((&second, "disk-0"), &volume, 3);
}

fn tenant_shreds_retained_volume(platform: &Platform<'_>) {
    let vms = platform.controller.namespace("vms");
    let volume = retained_disk(platform, &vms, 4);
    let secret = platform.assert_has((&vms, "disk"), &volume, 4);
    let backup = platform.backup(&vms, &secret);
    platform.delete(&vms, "pvc/disk");
    platform.delete(&vms, &format!("secret/{secret}"));
    await_proof(platform.cluster, &volume.name, "KeyProven", "True Shredded");
    await_decision(platform, &volume);
    assert!(!platform.cluster.exists(SYSTEM, &format!("secret/{}", volume.name)));

    // Another key is not taken for the volume's.
    let other = platform.controller.claim(&vms, "unrelated")["metadata"]["annotations"][SECRET_NAME].clone();
    let bind = |name: &str, secret: &Value| {
        platform.change(&volume, &json!({"claimRef": {"name": name, "uid": null, "resourceVersion": null}}));
        platform.claim(
            (&vms, name),
            &json!({"annotations": {SECRET_NAME: secret}}),
            &json!({"volumeName": volume.name}),
        );
    };
    bind("wrong", &other);
    await_obstacle(platform.cluster, &vms, "wrong", "names no Secret with the volume's key");
    assert!(!platform.cluster.exists(SYSTEM, &format!("secret/{}", volume.name)));
    platform.delete(&vms, "pvc/wrong");

    // A backup of the key undoes it.
    platform.cluster.create(&backup);
    bind("restored", &json!(secret));
    assert_eq!(platform.assert_has((&vms, "restored"), &volume, 4), secret);
}

/// The first volume has a second PersistentVolume without a Secret, which is promised to a PVC.
fn only_the_key_of_an_unclaimed_volume_is_shredded(platform: &Platform<'_>) {
    let vms = platform.controller.namespace("vms");
    let volume = retained_disk(platform, &vms, 8);
    let secret = platform.assert_has((&vms, "disk"), &volume, 8);
    platform.delete(&vms, "pvc/disk");
    let mut spec = platform.cluster.get("", &format!("pv/{}", volume.name))["spec"].clone();
    spec["claimRef"] = json!({"namespace": vms, "name": "later"});
    spec["csi"] = json!({"driver": spec["csi"]["driver"], "volumeHandle": spec["csi"]["volumeHandle"]});
    platform.cluster.create(
        &json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "renamed"}, "spec": spec}),
    );
    platform.delete(&vms, &format!("secret/{secret}"));
    tenant_shreds_retained_volume(platform);
    assert!(platform.cluster.exists(SYSTEM, &format!("secret/{}", volume.name)));
}

/// Prevents the controller from shredding the second volume by deleting the Secret of the first one's earlier claim.
fn secret_of_two_volumes_stays(platform: &Platform<'_>) {
    let vms = platform.controller.namespace("vms");
    let first = retained_disk(platform, &vms, 6);
    let secret = platform.assert_has((&vms, "disk"), &first, 6);
    platform.delete(&vms, "pvc/disk");
    let second = platform.disk((&vms, "disk"), &json!({"annotations": {SECRET_NAME: secret}}), 7);
    assert_eq!(platform.assert_has((&vms, "disk"), &second, 7), secret);
    platform.change(&second, &json!({"persistentVolumeReclaimPolicy": "Retain"}));
    platform.delete(&vms, "pvc/disk");

    // The key opens the second disk, too, so another namespace does not get it.
    let other = platform.controller.namespace("other");
    platform.change(&first, &json!({"claimRef": {"namespace": other, "uid": null, "resourceVersion": null}}));
    platform.claim((&other, "disk"), &Value::Null, &json!({"volumeName": first.name}));
    await_obstacle(platform.cluster, &other, "disk", "not made for it alone");
    // It waits for a Secret that it names.
    platform.cluster.patch(&other, "pvc/disk", &json!({"metadata": {"annotations": {SECRET_NAME: "given"}}}));
    await_obstacle(platform.cluster, &other, "disk", "KeyAwaited: given: ");
    assert_eq!(platform.keys(&other), [""; 0]);
    let mut given = platform.backup(&vms, &secret);
    given["metadata"] = json!({"namespace": other, "name": "given"});
    platform.cluster.create(&given);
    assert_eq!(platform.assert_has((&other, "disk"), &first, 6), "given");

    retain_for(platform, &second, &vms, ("disk", "second"));
    assert_eq!(platform.assert_has((&vms, "second"), &second, 7), secret);
}

fn lost_secret_is_made_from_the_other(platform: &Platform<'_>) {
    let vms = platform.controller.namespace("vms");
    let claim = (vms.as_str(), "disk");
    let volume = platform.disk(claim, &Value::Null, 5);
    let secret = platform.assert_has(claim, &volume, 5);
    for (namespace, name) in [(vms.as_str(), &secret), (SYSTEM, &volume.name)] {
        platform.lose(namespace, name);
        platform.touch(claim);
        wait_until("the Secret", || platform.cluster.exists(namespace, &format!("secret/{name}")));
        assert_eq!(platform.assert_has(claim, &volume, 5), secret);
    }

    let both = [(vms.as_str(), &secret), (SYSTEM, &volume.name)];
    let exists = |&(namespace, name): &(&str, &String)| platform.cluster.exists(namespace, &format!("secret/{name}"));
    let is_lost = || condition(&platform.cluster.get(&vms, "pvc/disk"), "sealblk.io/KeyReady")["reason"] == "KeyLost";
    let backup = platform.backup(&vms, &secret);
    // The controller may make the first again before the second is gone.
    wait_until("the loss of both", || {
        both.iter().filter(|place| exists(place)).for_each(|(namespace, name)| platform.lose(namespace, name));
        platform.touch(claim);
        wait_until("the controller's look", || is_lost() || both.iter().any(exists));
        is_lost() && !both.iter().any(exists)
    });
    await_obstacle(platform.cluster, &vms, "disk", "restore one of them");
    platform.cluster.create(&backup);
    assert_eq!(platform.assert_has(claim, &volume, 5), secret);

    platform.delete(&vms, "pvc/disk");
    platform.sidecars().delete(&volume);
    assert!(!platform.cluster.exists(SYSTEM, &format!("secret/{}", volume.name)));
}

/// The claim `disk`.
fn retained_disk(platform: &Platform<'_>, namespace: &str, content: u64) -> Volume {
    let volume = platform.disk((namespace, "disk"), &Value::Null, content);
    platform.change(&volume, &json!({"persistentVolumeReclaimPolicy": "Retain"}));
    platform.assert_has((namespace, "disk"), &volume, content);
    volume
}

/// Waits until the controller has noticed that the claim's Secret is gone.
fn await_decision(platform: &Platform<'_>, volume: &Volume) {
    let object = || platform.cluster.get(SYSTEM, &format!("volumes.sealblk.io/{}", volume.name));
    wait_until("the controller's look", || object()["spec"]["claim"]["namespaceUid"].is_null());
}

#[test]
fn namespace_with_its_own_bindings_for_keys_can_be_deleted() {
    let fixture = Fixture::start();
    let platform = Platform::start(&fixture);
    let cluster = platform.cluster;
    let vms = platform.controller.namespace("vms");
    for (binding, role, account) in [
        ("sealblk-controller-keys", "sealblk-controller-keys", "sealblk-controller"),
        ("sealblk-csi-keys", "sealblk-keys", "sealblk-csi"),
    ] {
        cluster.kubectl(&["delete", "clusterrolebinding", binding]);
        let account = format!("--serviceaccount={SYSTEM}:{account}");
        for namespace in [&vms, SYSTEM] {
            cluster.kubectl(&["-n", namespace, "create", "rolebinding", binding, "--clusterrole", role, &account]);
        }
    }
    let volume = platform.disk((&vms, "disk"), &Value::Null, 1);
    // The PVC outlasts the first attempts to empty the namespace, as while the controller restarts.
    let rights = cluster.get("", "clusterrole/sealblk-controller-keys")["rules"].clone();
    cluster.patch("", "clusterrole/sealblk-controller-keys", &json!({"rules": []}));
    cluster.kubectl(&["delete", "namespace", &vms, "--wait=false"]);
    wait_until("a first attempt", || cluster.get("", &format!("namespace/{vms}"))["status"]["conditions"].is_array());
    cluster.patch("", "clusterrole/sealblk-controller-keys", &json!({ "rules": rights }));
    wait_until("the end of the namespace", || !cluster.exists("", &format!("namespace/{vms}")));

    platform.sidecars().delete(&volume);
    assert!(fixture.copies().is_empty() && !cluster.exists(SYSTEM, &format!("secret/{}", volume.name)));
}

mod tier_long {
    use super::*;

    #[test]
    fn volume_and_key_stay_until_they_are_deleted_or_shredded() {
        let mut fixture = Fixture::start();
        let platform = Platform::start(&fixture);
        platform.tell(&[
            ("retained_volume_outlives_its_namespace", retained_volume_outlives_its_namespace),
            ("only_the_key_of_an_unclaimed_volume_is_shredded", only_the_key_of_an_unclaimed_volume_is_shredded),
            ("secret_of_two_volumes_stays", secret_of_two_volumes_stays),
            ("lost_secret_is_made_from_the_other", lost_secret_is_made_from_the_other),
        ]);
        let vms = platform.controller.namespace("vms");
        let volume = platform.disk((&vms, "disk"), &Value::Null, 1);
        let dry_run = ["delete", "crd/volumes.sealblk.io", "--dry-run=server"];
        wait_until("the guard", || !platform.cluster.try_kubectl(&dry_run).status.success());
        let uninstalled = platform.cluster.try_kubectl(&["delete", "-k", DEPLOY, "--ignore-not-found"]);
        let refusals = String::from_utf8_lossy(&uninstalled.stderr).matches("there are volumes of sealblk").count();
        assert!(!uninstalled.status.success() && refusals == 2, "{uninstalled:?}");
        let configuration = platform.controller.configuration.clone();
        platform.cluster.kubectl(&[
            "delete",
            "validatingwebhookconfiguration,mutatingwebhookconfiguration",
            &configuration,
        ]);
        wait_until("the end of the other namespace", || !platform.cluster.exists("", "namespace/sealblk-replicas"));
        drop(platform);

        fixture.cluster.cluster.kubectl(&["apply", "-k", DEPLOY]);
        fixture.kill_driver("controller-3");
        fixture.start_controller();
        let platform = Platform::start(&fixture);
        platform.assert_has((&vms, "disk"), &volume, 1);
        let other = platform.controller.namespace("vms");
        let new = platform.disk((&other, "new"), &Value::Null, 2);
        platform.assert_has((&other, "new"), &new, 2);

        let refused = fixture.administer("delete").args([&format!("{other}/new"), "--yes"]).output().unwrap();
        assert!(String::from_utf8_lossy(&refused.stderr).contains("kubectl delete pvc"), "{refused:?}");

        // Without volumes nothing is in the way, and no key is left.
        let volumes = platform.cluster.get(SYSTEM, "volumes.sealblk.io");
        for object in volumes["items"].as_array().expect("volumes") {
            let id = format!("kubernetes:{SYSTEM}/{}", object["metadata"]["name"].as_str().expect("a name"));
            succeed(fixture.administer("delete").args([&id, "--yes"]));
            let destroyed = platform.cluster.get(SYSTEM, "configmap/sealblk-destroyed");
            assert!(destroyed["data"][object["status"]["view"]["volume"].as_str().expect("an id")].is_string());
        }
        wait_until("the end of the guard", || platform.cluster.try_kubectl(&dry_run).status.success());
        let keys = platform.cluster.kubectl(&["-n", SYSTEM, "get", "secrets", "-o", "name"]);
        assert!(!keys.contains("pvc-") && fixture.copies().is_empty(), "{keys}");
    }
}
