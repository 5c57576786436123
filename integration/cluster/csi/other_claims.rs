//! Programs fill a volume under a claim of their own, and then bind it to the user's claim. These stories make the same objects in the
//! same order as their sources: CDI's `pkg/controller/clone` and `populators`, Velero's `pkg/exposer/generic_restore.go`, and KubeVirt's
//! `pkg/storage/snapshot/restore.go`.

use std::process::Command;

use serde_json::{Value, json};
use support::pattern::pattern;
use support::{releases, wait_until};

use super::fixture::Fixture;
use super::platform::{Platform, SECRET_NAME, SECRET_NAMESPACE};
use super::sidecars::{Sidecars, Volume};
use crate::kubernetes::commands::{documented, replaced, run_commands};
use crate::kubernetes::controller::{SYSTEM, await_key, await_obstacle, condition};
use crate::volumes::fixture::succeed;

/// CDI copies the annotations of the user's claim before the controller has seen that, or afterwards.
fn golden_image_is_cloned_in_both_directions(platform: &Platform<'_>) {
    let [images, vms] = ["images", "vms"].map(|prefix| platform.controller.namespace(prefix));
    let published = platform.claim((&images, "golden"), &Value::Null, &populated("VolumeCloneSource"));
    let golden = clone_by_cdi(platform, &vms, &published, 1);
    platform.assert_has((&images, "golden"), &golden, 1);

    platform.claim((&vms, "disk"), &Value::Null, &populated("VolumeCloneSource"));
    await_obstacle(platform.cluster, &vms, "disk", "comes with the volume");
    let volume = clone_by_cdi(platform, &images, &platform.cluster.get(&vms, "pvc/disk"), 2);
    let secret = platform.assert_has((&vms, "disk"), &volume, 2);
    wait_until("the end of the helpers' keys", || platform.keys(&images).len() == 1 && platform.keys(&vms).len() == 1);

    platform.delete("", &format!("namespace/{images}"));
    assert_eq!(platform.assert_has((&vms, "disk"), &volume, 2), secret);
    platform.sidecars().delete(&golden);
    assert!(!platform.cluster.exists(SYSTEM, &format!("secret/{}", golden.name)));

    // What a tenant sees of the volume is at the claim.
    wait_until("the copies at the claim", || {
        let told = condition(&platform.cluster.get(&vms, "pvc/disk"), "sealblk.io/CopiesInSync");
        (&told["status"], &told["message"]) == (&json!("True"), &json!("3 of 3, last used on node-d"))
    });
    let columns = platform.cluster.kubectl(&["-n", SYSTEM, "get", "volume", &volume.name]);
    assert!(columns.split_whitespace().collect::<Vec<_>>().windows(2).any(|two| two == ["disk", &vms]), "{columns}");
    let mut status = platform.fixture.cluster.command("volume");
    status.args(["status", &format!("{vms}/disk"), "--kubeconfig"]).arg(platform.fixture.cluster.kubeconfig());
    assert!(String::from_utf8_lossy(&succeed(&mut status).stdout).contains("3 of 3"));
}

/// The user's claim has waited since an earlier version, which gave it a key at once. So the helper names a Secret of another namespace.
fn clone_for_claim_that_has_a_key_already(platform: &Platform<'_>) {
    let [images, vms] = ["images", "vms"].map(|prefix| platform.controller.namespace(prefix));
    platform.claim((&vms, "disk"), &Value::Null, &Value::Null);
    let target = await_key(platform.cluster, &vms, "disk");
    let volume = clone_by_cdi(platform, &images, &target, 3);
    let secret = platform.assert_has((&vms, "disk"), &volume, 3);
    assert_ne!(
        target["metadata"]["annotations"][SECRET_NAME],
        secret.as_str(),
        "a backup has another key under this name"
    );
    wait_until("the end of the helper's key", || platform.keys(&images).is_empty());
    // An earlier version may have let others use it.
    assert_eq!(json!(unneeded_keys(platform, &vms)), json!([target["metadata"]["annotations"][SECRET_NAME]]));
}

fn imported_disk_has_one_secret(platform: &Platform<'_>) {
    let vms = platform.controller.namespace("vms");
    let target = platform.claim((&vms, "disk"), &Value::Null, &populated("VolumeImportSource"));
    let volume = platform.disk((&vms, "prime"), &Value::Null, 4);
    rebind(platform, &volume, (&vms, "prime"), &target);
    let secret = platform.assert_has((&vms, "disk"), &volume, 4);
    wait_until("the end of the helper's key", || platform.keys(&vms) == [secret.clone()]);
    // Checking it has attached the volume.
    wait_until("an event at the claim", || {
        let events = platform.cluster.get(&vms, "events");
        let is_it = |event: &Value| event["involvedObject"]["name"] == "disk" && event["reason"] == "Attached";
        events["items"].as_array().expect("events").iter().any(is_it)
    });
}

/// Two claims at once, through a namespace that has no key of its own. The backup has their old Secrets, which open nothing now.
fn velero_restores_through_its_own_namespace(platform: &Platform<'_>) {
    let [velero, vms] = ["velero", "vms"].map(|prefix| platform.controller.namespace(prefix));
    let disks = ["disk-0", "disk-1"].map(|name| {
        let mut generate = platform.fixture.cluster.command("key");
        let manifest = succeed(generate.args(["generate", "--namespace", &vms, "--pvc", name])).stdout;
        let manifest = String::from_utf8(manifest).expect("a manifest");
        let old: Value = serde_saphyr::from_str(manifest.split("---\n").next().expect("a Secret")).expect("a Secret");
        let metadata = json!({"annotations": {SECRET_NAME: old["metadata"]["name"], SECRET_NAMESPACE: vms}});
        let selector = json!({"matchLabels": {"velero.io/dynamic-pv-restore": format!("{vms}.{name}")}});
        platform.claim((&vms, name), &metadata, &json!({ "selector": selector }));
        platform.cluster.create(&old);
        (name, platform.claim((&velero, name), &metadata, &Value::Null), old)
    });
    for (name, helper, old) in disks {
        await_obstacle(platform.cluster, &vms, name, "comes with the volume");
        let volume = platform.sidecars().provision(&helper);
        platform.fill((&velero, name), 5);
        platform.change(&volume, &json!({"persistentVolumeReclaimPolicy": "Retain"}));
        platform.delete(&velero, &format!("pvc/{name}"));
        platform.cluster.patch(&vms, &format!("pvc/{name}"), &json!({"spec": {"volumeName": volume.name}}));
        let owner = json!({"namespace": vms, "name": name, "uid": null, "resourceVersion": null});
        platform.change(&volume, &json!({ "claimRef": owner }));
        let secret = platform.assert_has((&vms, name), &volume, 5);
        platform.change(&volume, &json!({"persistentVolumeReclaimPolicy": "Delete"}));
        let old_name = old["metadata"]["name"].as_str().expect("a name");
        assert_ne!(secret, old_name);
        assert_eq!(platform.cluster.get(&vms, &format!("secret/{old_name}"))["data"], old["data"]);
    }
    wait_until("the end of the helpers' keys", || platform.keys(&velero).is_empty());
}

/// KubeVirt's restore gives a new claim the annotations of the one that it has saved, but those of Kubernetes.
fn copied_annotations_share_no_key(platform: &Platform<'_>) {
    let vms = platform.controller.namespace("vms");
    let source = platform.disk((&vms, "source"), &Value::Null, 6);
    let first = platform.assert_has((&vms, "source"), &source, 6);
    let copied = json!({"annotations": {SECRET_NAME: first, SECRET_NAMESPACE: vms}});
    let restored = platform.disk((&vms, "restored"), &copied, 7);
    let second = platform.assert_has((&vms, "restored"), &restored, 7);
    let key = |name: &str| platform.cluster.get(&vms, &format!("secret/{name}"))["data"]["key"].clone();
    assert_ne!(key(&first), key(&second));
    assert_eq!(platform.assert_has((&vms, "source"), &source, 6), first);
}

fn clone_gets_no_key_that_it_names_beside_the_image(platform: &Platform<'_>) {
    let [images, vms] = ["images", "vms"].map(|prefix| platform.controller.namespace(prefix));
    let (other, key) = unused_key(platform, &images);
    let metadata = json!({"annotations": {SECRET_NAME: other, SECRET_NAMESPACE: images}});
    let target = platform.claim((&vms, "disk"), &metadata, &populated("VolumeCloneSource"));
    let volume = clone_by_cdi(platform, &images, &target, 9);
    let secret = platform.assert_has((&vms, "disk"), &volume, 9);
    assert_ne!(platform.cluster.get(&vms, &format!("secret/{secret}"))["data"]["key"], key);
}

fn key_of_a_class_is_not_handed_out(platform: &Platform<'_>) {
    let [keys, vms] = ["keys", "vms"].map(|prefix| platform.controller.namespace(prefix));
    let text = format!("{}-text", unused_key(platform, &keys).0);
    let mut class = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "one-key"}, "provisioner": "csi.sealblk.io",
    });
    for call in ["provisioner", "node-stage"] {
        class["parameters"][format!("csi.storage.k8s.io/{call}-secret-namespace")] = keys.as_str().into();
        class["parameters"][format!("csi.storage.k8s.io/{call}-secret-name")] = text.as_str().into();
    }
    platform.cluster.create(&class);
    platform.sidecars().provision(&platform.claim(
        (&vms, "disk"),
        &Value::Null,
        &json!({"storageClassName": "one-key"}),
    ));
    wait_until("the copies at the claim", || {
        condition(&platform.cluster.get(&vms, "pvc/disk"), "sealblk.io/CopiesInSync")["status"] == "True"
    });
    assert_eq!(platform.keys(&vms), [""; 0]);
}

/// The name and the key of a Secret whose claim is gone.
fn unused_key(platform: &Platform<'_>, namespace: &str) -> (String, Value) {
    platform.claim((namespace, "gone"), &Value::Null, &Value::Null);
    let claim = await_key(platform.cluster, namespace, "gone");
    platform.delete(namespace, "pvc/gone");
    let name = claim["metadata"]["annotations"][SECRET_NAME].as_str().expect("a name");
    (name.to_owned(), platform.cluster.get(namespace, &format!("secret/{name}"))["data"]["key"].clone())
}

mod tier_upgrade {
    use super::*;

    /// As after going back to it.
    #[test]
    fn last_release_opens_and_deletes_a_new_volume() {
        let mut fixture = Fixture::start();
        fixture.start_released_controller();
        let platform = Platform::start(&fixture);
        let vms = platform.controller.namespace("vms");
        let volume = platform.disk((&vms, "disk"), &Value::Null, 10);
        let today = platform.fixture.administer("export");
        let mut export = Command::new(releases::program());
        export.args(today.get_args()).current_dir(today.get_current_dir().expect("the nodes' directory"));
        export.args([&format!("kubernetes:{}", volume.id), "-", &format!("--key=pvc:{vms}/disk")]);
        assert!(succeed(&mut export).stdout == pattern(10, 1 << 20));
        platform.delete(&vms, "pvc/disk");
        Sidecars { cluster: platform.cluster, driver: platform.fixture.released_controller() }.delete(&volume);
        assert!(!platform.cluster.exists(SYSTEM, &format!("volumes.sealblk.io/{}", volume.name)));
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn key_follows_its_volume_to_another_claim() {
        let fixture = Fixture::start();
        Platform::start(&fixture).tell(&[
            ("golden_image_is_cloned_in_both_directions", golden_image_is_cloned_in_both_directions),
            ("clone_for_claim_that_has_a_key_already", clone_for_claim_that_has_a_key_already),
            ("imported_disk_has_one_secret", imported_disk_has_one_secret),
            ("velero_restores_through_its_own_namespace", velero_restores_through_its_own_namespace),
            ("copied_annotations_share_no_key", copied_annotations_share_no_key),
            ("clone_gets_no_key_that_it_names_beside_the_image", clone_gets_no_key_that_it_names_beside_the_image),
            ("key_of_a_class_is_not_handed_out", key_of_a_class_is_not_handed_out),
            ("earlier_volume_in_the_same_namespace", earlier_volume_in_the_same_namespace),
            ("earlier_volume_in_another_namespace", earlier_volume_in_another_namespace),
        ]);
    }
}

fn earlier_volume_in_the_same_namespace(platform: &Platform<'_>) {
    let vms = platform.controller.namespace("vms");
    let (volume, secret) = earlier_disk(platform, &vms, &vms);
    assert_eq!(platform.assert_has((&vms, "disk"), &volume, 8), secret);
    let object = platform.cluster.get(&vms, &format!("volumes.sealblk.io/{}", volume.name));
    assert_eq!(object["spec"]["key"]["claimName"], "disk");
    let unused: Vec<String> = platform.keys(&vms).into_iter().filter(|name| *name != secret).collect();
    assert_eq!(unneeded_keys(platform, &vms), unused);

    // Its Secret is named after a claim that is gone.
    let copied = json!({"annotations": {SECRET_NAME: secret, SECRET_NAMESPACE: vms}});
    platform.claim((&vms, "restored"), &copied, &Value::Null);
    assert_ne!(await_key(platform.cluster, &vms, "restored")["metadata"]["annotations"][SECRET_NAME], secret.as_str());

    retain_for(platform, &volume, &vms, ("disk", "next"));
    assert_eq!(platform.assert_has((&vms, "next"), &volume, 8), secret);
}

fn earlier_volume_in_another_namespace(platform: &Platform<'_>) {
    let [images, vms] = ["images", "vms"].map(|prefix| platform.controller.namespace(prefix));
    let (volume, secret) = earlier_disk(platform, &images, &vms);
    wait_until("the end of the first label", || platform.labelled(&images, "helper").is_empty());
    platform.assert_has((&vms, "disk"), &volume, 8);
    assert_eq!(unneeded_keys(platform, &images), [""; 0]);

    // The claim before keeps nothing from being deleted.
    let next = platform.claim((&vms, "next"), &Value::Null, &populated("VolumeImportSource"));
    rebind(platform, &volume, (&vms, "disk"), &next);
    platform.assert_has((&vms, "next"), &volume, 8);

    // The namespace stays with the volume, and so does the key.
    platform.cluster.delete("", &format!("namespace/{images}"));
    let deleted = |name: &str| {
        platform.cluster.get(&images, &format!("secret/{name}"))["metadata"]["deletionTimestamp"].is_string()
    };
    wait_until("the deletion of the key", || deleted(&secret) && deleted(&format!("{secret}-text")));
    platform.touch((&vms, "next"));
    platform.assert_has((&vms, "next"), &volume, 8);
    platform.delete(&vms, "pvc/next");
    wait_until("the end of the key", || platform.keys(&images).is_empty());
    platform.sidecars().delete(&volume);
    wait_until("the end of the namespace", || !platform.cluster.exists("", &format!("namespace/{images}")));
}

/// The claim `disk`, which has had a key of its own, with a volume that the driver of version 0.3 has made for a helper. Returns the
/// helper's Secret, too.
fn earlier_disk(platform: &Platform<'_>, source: &str, target: &str) -> (Volume, String) {
    platform.claim((target, "disk"), &Value::Null, &Value::Null);
    let volume = platform.provision_beside_claim(&platform.claim((source, "helper"), &Value::Null, &Value::Null));
    platform.fill((source, "helper"), 8);
    let secret = platform.assert_has((source, "helper"), &volume, 8);
    rebind(platform, &volume, (source, "helper"), &await_key(platform.cluster, target, "disk"));
    let named = || platform.cluster.get(target, "pvc/disk")["metadata"]["annotations"][SECRET_NAME].clone();
    let own = format!(
        "storageos-volume-key-{}",
        platform.cluster.get(target, "pvc/disk")["metadata"]["uid"].as_str().expect("a UID")
    );
    wait_until("the volume's key", || named() != own.as_str());
    (volume, secret)
}

/// Deletes a claim, and gives its volume to a new one that has no annotations.
pub fn retain_for(platform: &Platform<'_>, volume: &Volume, namespace: &str, (old, new): (&str, &str)) {
    platform.change(volume, &json!({"persistentVolumeReclaimPolicy": "Retain"}));
    if platform.cluster.exists(namespace, &format!("pvc/{old}")) {
        platform.delete(namespace, &format!("pvc/{old}"));
    }
    platform.change(volume, &json!({"claimRef": {"name": new, "uid": null, "resourceVersion": null}}));
    platform.claim((namespace, new), &Value::Null, &json!({"volumeName": volume.name}));
}

/// What the commands of docs/kubernetes/keys.md list.
fn unneeded_keys(platform: &Platform<'_>, namespace: &str) -> Vec<String> {
    let commands = documented("kubernetes/keys.md", "## Delete keys that nothing needs");
    let commands = replaced(&commands, "-n vms", &format!("-n {namespace}"));
    run_commands(platform.cluster, &commands).lines().map(str::to_owned).collect()
}

/// The helper is in the source's namespace, and has all annotations of the user's claim.
fn clone_by_cdi(platform: &Platform<'_>, source: &str, target: &Value, content: u64) -> Volume {
    let helper = format!("tmp-pvc-{}", target["metadata"]["uid"].as_str().expect("a UID"));
    let mut annotations = target["metadata"]["annotations"].clone();
    let [namespace, name] = ["namespace", "name"].map(|field| target["metadata"][field].as_str().expect("text"));
    annotations["cdi.kubevirt.io/events.source"] = format!("{namespace}/{name}").into();
    let volume = platform.disk((source, &helper), &json!({ "annotations": annotations }), content);
    rebind(platform, &volume, (source, &helper), target);
    volume
}

/// Gives the volume to the user's claim, and deletes the helper when that has it.
fn rebind(platform: &Platform<'_>, volume: &Volume, (namespace, helper): (&str, &str), target: &Value) {
    let [place, name, uid] =
        ["namespace", "name", "uid"].map(|field| target["metadata"][field].as_str().expect("text"));
    platform
        .change(volume, &json!({"claimRef": {"namespace": place, "name": name, "uid": uid, "resourceVersion": null}}));
    wait_until("a bound claim", || platform.cluster.get(place, &format!("pvc/{name}"))["status"]["phase"] == "Bound");
    platform.delete(namespace, &format!("pvc/{helper}"));
}

/// The spec of a claim that one of CDI's populators fills.
fn populated(kind: &str) -> Value {
    json!({"dataSourceRef": {"apiGroup": "cdi.kubevirt.io", "kind": kind, "name": "source"}})
}
