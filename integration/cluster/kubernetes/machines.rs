//! The webhook for virtual machines names their disks of sealblk for KubeVirt's plugin, and keeps no machine from
//! starting. The test does what KubeVirt's controller does with a machine.

use serde_json::{Value, json};
use support::cluster::Cluster;
use support::wait_until;

use super::admission::class;
use super::controller::{Controller, DEPLOY};
use super::tenant::{assert_success, stderr};

#[test]
fn webhooks_name_disks_of_machine_and_refuse_migration_on_disk_img() {
    let cluster = Cluster::shared();
    let mut controller = Controller::start(cluster, &[]);
    let namespace = controller.namespace("machines");
    for (kind, short) in [("VirtualMachineInstance", "vmi"), ("VirtualMachineInstanceMigration", "vmim")] {
        let name = cluster.create(&definition(kind, short))["metadata"]["name"].clone();
        cluster.kubectl(&["wait", "--for=condition=Established", "crd", name.as_str().expect("a name")]);
    }
    class(cluster, "machines-ours", "csi.sealblk.io", "true");
    class(cluster, "machines-theirs", "example.com/csi", "false");
    for (name, class) in [("early", "machines-ours"), ("theirs", "machines-theirs")] {
        assert_success(&controller.try_claim(&namespace, name, &json!({}), Some(class)));
    }

    let machine = |name: &str, volumes: Value| {
        let metadata = json!({ "namespace": namespace, "name": name, "annotations": { "kept": "yes" } });
        let disk = |volume: &Value| json!({ "name": volume["name"], "disk": { "bus": "virtio" } });
        let disks: Vec<Value> = volumes.as_array().expect("volumes").iter().map(disk).collect();
        let machine = json!({
            "apiVersion": "kubevirt.io/v1", "kind": "VirtualMachineInstance", "metadata": metadata,
            "spec": { "volumes": volumes, "domain": { "devices": { "disks": disks } } }, "status": { "phase": "Pending" },
        });
        assert_success(&cluster.try_with_manifest("create", &machine.to_string()));
    };
    let annotations = |name: &str| cluster.get(&namespace, &format!("vmi/{name}"))["metadata"]["annotations"].clone();
    let schedule = |name: &str| {
        let patch = r#"{"status":{"phase":"Scheduling"}}"#;
        cluster.kubectl(&["-n", &namespace, "patch", "vmi", name, "--type=merge", "-p", patch]);
        annotations(name)
    };
    let claim = |name: &str| json!({ "name": name, "persistentVolumeClaim": { "claimName": name } });

    // The API server reads a new configuration with a short delay.
    let mut attempts = 0;
    wait_until("the webhook", || {
        attempts += 1;
        let name = format!("first-{attempts}");
        machine(&name, json!([claim("early")]));
        schedule(&name)["sealblk.io/disks"] == "early"
    });

    // A claim may be made after the machine.
    let volumes = json!([
        claim("theirs"),
        claim("early"),
        { "name": "root", "dataVolume": { "name": "late" } },
        { "name": "cloud-init", "cloudInitNoCloud": { "userData": "#cloud-config" } },
    ]);
    machine("mixed", volumes);
    assert_eq!(annotations("mixed"), json!({ "kept": "yes" }));
    assert_success(&controller.try_claim(&namespace, "late", &json!({}), Some("machines-ours")));
    assert_eq!(schedule("mixed"), json!({ "kept": "yes", "sealblk.io/disks": "early,root" }));

    machine("other", json!([claim("theirs"), claim("missing")]));
    assert_eq!(schedule("other"), json!({ "kept": "yes" }));

    controller.remove_replica();
    machine("alone", json!([claim("early")]));
    assert_eq!(schedule("alone"), json!({ "kept": "yes" }), "it starts without the controller");

    // That one runs on disk.img, which cannot be open on two nodes.
    controller.add_replica();
    let migrate = |name: &str| {
        let migration = json!({
            "apiVersion": "kubevirt.io/v1", "kind": "VirtualMachineInstanceMigration",
            "metadata": { "namespace": namespace, "generateName": "migration-" }, "spec": { "vmiName": name },
        });
        cluster.try_with_manifest("create", &migration.to_string())
    };
    wait_until("a refusal", || stderr(&migrate("alone")).contains("uses disk early as the file disk.img"));
    for name in ["mixed", "other", "missing"] {
        assert_success(&migrate(name));
    }

    let overlay = json!({ "name": "overlay", "ephemeral": { "persistentVolumeClaim": { "claimName": "early" } } });
    machine("overlaid", json!([overlay]));
    assert!(stderr(&migrate("overlaid")).contains("backing file of an ephemeral volume"));

    // KubeVirt begins a volume migration by naming the new claim in the machine.
    let move_volume = |name: &str, volume: &str, claim: &str| {
        let volumes = json!([{ "name": volume, "persistentVolumeClaim": { "claimName": claim } }]);
        let status = json!({ "migratedVolumes": [{ "volumeName": volume }] });
        cluster.patch(&namespace, &format!("vmi/{name}"), &json!({ "spec": { "volumes": volumes }, "status": status }));
    };
    move_volume("mixed", "early", "theirs");
    assert!(stderr(&migrate("mixed")).contains("KubeVirt cannot copy disk early"));
    move_volume("other", "theirs", "late");
    assert_success(&migrate("other"));
    cluster.patch(&namespace, "vmi/other", &json!({ "status": { "migratedVolumes": null } }));
    assert!(stderr(&migrate("other")).contains("as after a volume migration"));
}

/// Users copy these machines. KubeVirt's and CDI's schemas are not checked here.
#[test]
fn example_machines_use_class_of_driver() {
    let read = |file: &str| -> Vec<Value> {
        let text = std::fs::read_to_string(format!("{DEPLOY}/{file}")).expect("a manifest");
        serde_saphyr::from_multiple(&text).expect("YAML")
    };
    let class = read("csi/class.yaml").into_iter().find(|object| object["kind"] == "StorageClass").expect("a class");
    let class = &class["metadata"]["name"];
    let profile = &read("kubevirt/storage-profile.yaml")[0];
    assert_eq!(&profile["metadata"]["name"], class);
    assert!(profile["spec"]["dataImportCronSourceFormat"].is_null(), "a cluster without snapshots would get no images");
    for file in ["kubevirt/examples/from-image.yaml", "kubevirt/examples/data-disk.yaml"] {
        let objects = read(file);
        let machine = objects.iter().find(|object| object["kind"] == "VirtualMachine").expect("a machine");
        let spec = &machine["spec"]["template"]["spec"];
        let names = |list: &Value| -> Vec<Value> {
            list.as_array().expect("a list").iter().map(|item| item["name"].clone()).collect()
        };
        assert_eq!(names(&spec["domain"]["devices"]["disks"]), names(&spec["volumes"]), "{file}");
        // The claim is an object of its own, or made for the machine.
        let made = &machine["spec"]["dataVolumeTemplates"][0];
        let (claim, used) = if made.is_null() {
            (&objects[0], &spec["volumes"][1]["persistentVolumeClaim"]["claimName"])
        } else {
            (made, &spec["volumes"][0]["dataVolume"]["name"])
        };
        assert_eq!(&claim["metadata"]["name"], used, "{file}");
        let storage = if made.is_null() { &claim["spec"] } else { &claim["spec"]["storage"] };
        assert_eq!(&storage["storageClassName"], class, "{file}");
    }
}

/// Of one of KubeVirt's kinds, as far as the webhooks are concerned. Its status is no subresource.
pub fn definition(kind: &str, short: &str) -> Value {
    let singular = kind.to_lowercase();
    let schema = json!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true });
    let names = json!({
        "plural": format!("{singular}s"), "singular": singular, "kind": kind, "shortNames": [short],
    });
    let version = json!({ "name": "v1", "served": true, "storage": true, "schema": { "openAPIV3Schema": schema } });
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": { "name": format!("{singular}s.kubevirt.io") },
        "spec": { "group": "kubevirt.io", "scope": "Namespaced", "names": names, "versions": [version] },
    })
}
