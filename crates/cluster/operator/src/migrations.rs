//! Refuses the live migrations of KubeVirt machines that would fail because of a disk of sealblk.
//!
//! - **A disk that is used as the file `disk.img` cannot be shared.** The source keeps the volume until it closes the
//!   file, which is after the migration. The target would fail at its first read. KubeVirt tells libvirt that the
//!   folder is shared, so libvirt does not refuse by itself.
//! - **A disk on its socket cannot be copied**, as a volume migration does. KubeVirt copies only files and block
//!   devices.
//!
//! The rules for which disks are files follow `deploy/kubevirt/plugin.yaml`. If the operator cannot read what it needs
//! for them, it allows the migration.

use kube::api::ListParams;
use kube::core::admission::AdmissionResponse;
use kube::core::object::Object;
use kube::core::{ApiResource, DynamicObject, GroupVersionKind, NotUsed};
use kube::{Api, Client, ResourceExt};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::machines::{DISKS_ANNOTATION, MachineVolume, VOLUMES_MAX, is_disk};
use crate::review::{BadReview, encode, parse};
use keys::names::{Namespace, ObjectName};

/// Answers the review of a VirtualMachineInstanceMigration.
pub async fn review(client: &Client, body: &[u8]) -> Result<Vec<u8>, BadReview> {
    let request = parse::<Object<MigrationSpec, NotUsed>>(body)?;
    let mut response = AdmissionResponse::from(&request);
    // Everybody on the network can send a review, and these names go into the paths of requests.
    let namespace = request.namespace.as_deref().unwrap_or_default().parse::<Namespace>();
    if let Some(migration) = &request.object
        && let Some(name) = migration.spec.machine()
        && let Ok(namespace) = namespace
    {
        match obstacle(client, &namespace, &name, &migration.spec).await {
            Ok(Some(obstacle)) => response = response.deny(format!("VM {name} cannot migrate live: {obstacle}")),
            Ok(None) => {}
            Err(error) => log::warn!("cannot tell whether virtual machine {namespace}/{name} can migrate: {error}"),
        }
    }
    encode(response)
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct MigrationSpec {
    vmi_name: Option<String>,
    send_to: Option<IgnoredAny>,
    receive: Option<IgnoredAny>,
}

impl MigrationSpec {
    /// The name of the machine. `None` if it comes from another namespace or cluster, and does not run here yet.
    fn machine(&self) -> Option<ObjectName> {
        if self.receive.is_some() {
            return None;
        }
        self.vmi_name.as_deref()?.parse().ok()
    }

    /// Whether the migration copies a volume to another PVC. A migration to another namespace or
    /// cluster copies all volumes.
    fn copies(&self, machine: &RunningMachine, volume: &MachineVolume) -> bool {
        let mut migrated = machine.status.iter().flat_map(|status| &status.migrated_volumes);
        self.send_to.is_some() || migrated.any(|migrated| migrated.volume_name == volume.name)
    }
}

/// A running VirtualMachineInstance with the fields that decide how it uses its disks.
type RunningMachine = Object<RunningSpec, RunningStatus>;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct RunningSpec {
    volumes: Vec<MachineVolume>,
    domain: Domain,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Domain {
    devices: Devices,
    launch_security: Option<IgnoredAny>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Devices {
    disks: Vec<MachineDisk>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct MachineDisk {
    name: String,
    /// None for a CD-ROM or a LUN.
    disk: Option<DiskTarget>,
    shareable: bool,
    changed_block_tracking: bool,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct DiskTarget {
    bus: String,
    readonly: bool,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct RunningStatus {
    /// The volumes that the migration copies to other PVCs.
    migrated_volumes: Vec<MigratedVolume>,
    changed_block_tracking: Tracking,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct MigratedVolume {
    volume_name: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Tracking {
    state: String,
}

/// How a disk keeps a machine from migrating.
#[derive(Debug, PartialEq, Eq)]
enum Trouble {
    /// Both nodes would open its file, for this reason.
    SharedFile(&'static str),
    /// KubeVirt would have to copy it from its socket.
    CopiedSocket,
}

/// The first disk of sealblk with which the migration would fail, and the reason.
async fn obstacle(
    client: &Client,
    namespace: &Namespace,
    name: &ObjectName,
    migration: &MigrationSpec,
) -> Result<Option<String>, kube::Error> {
    let kind = resource("kubevirt.io", "v1", "VirtualMachineInstance", "virtualmachineinstances");
    let machines = Api::<RunningMachine>::namespaced_with(client.clone(), namespace.as_str(), &kind);
    let Some(machine) = machines.get_opt(name.as_str()).await? else { return Ok(None) };
    let has_plugin = has_plugin(client).await?;
    for volume in machine.spec.volumes.iter().take(VOLUMES_MAX) {
        let Some(pvc) = volume.any_pvc() else { continue };
        let disk = &volume.name;
        match trouble(migration, &machine, volume, has_plugin) {
            Some(Trouble::SharedFile(reason)) if is_disk(client, namespace, pvc).await? => {
                return Ok(Some(format!(
                    "it uses disk {disk} as the file disk.img, which one node has at a time. {reason}"
                )));
            }
            // The volume names its new PVC already. The annotation says that the old one is sealblk's.
            Some(Trouble::CopiedSocket) => {
                return Ok(Some(format!(
                    "KubeVirt cannot copy disk {disk}, which the VM uses by sealblk's socket. Keep the present PVC, or stop \
                     the VM and copy the PVC with a DataVolume"
                )));
            }
            Some(Trouble::SharedFile(_)) | None => {}
        }
    }
    Ok(None)
}

/// Whether KubeVirt has a plugin, of whatever name.
async fn has_plugin(client: &Client) -> Result<bool, kube::Error> {
    let kind = resource("plugin.kubevirt.io", "v1alpha1", "Plugin", "plugins");
    match Api::<DynamicObject>::all_with(client.clone(), &kind).list_metadata(&ListParams::default().limit(1)).await {
        // KubeVirt before 1.9 has no plugins, and a later KubeVirt may serve them in another API version.
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(true),
        found => Ok(!found?.items.is_empty()),
    }
}

/// Why a migration would fail if this volume is sealblk's, and what helps.
fn trouble(
    migration: &MigrationSpec,
    machine: &RunningMachine,
    volume: &MachineVolume,
    has_plugin: bool,
) -> Option<Trouble> {
    let disk = machine.spec.domain.devices.disks.iter().find(|disk| disk.name == volume.name)?;
    match (file_reason(machine, volume, disk, has_plugin), migration.copies(machine, volume)) {
        (Some(reason), false) => Some(Trouble::SharedFile(reason)),
        (None, true) => Some(Trouble::CopiedSocket),
        (Some(_), true) | (None, false) => None,
    }
}

/// Why the machine would use a volume of sealblk as a file, and what helps.
fn file_reason(
    machine: &RunningMachine,
    volume: &MachineVolume,
    disk: &MachineDisk,
    has_plugin: bool,
) -> Option<&'static str> {
    if volume.is_ephemeral() {
        return Some("It is the backing file of an ephemeral volume: stop the VM instead");
    }
    if volume.is_hotplugged() {
        return Some("It is hotplugged: unplug it");
    }
    if volume.pvc().is_none() || disk.shareable {
        return Some("It is read-only or shareable: stop the VM instead");
    }
    let Some(target) = &disk.disk else { return Some("It is a CD-ROM or a LUN: stop the VM instead") };
    if target.readonly {
        return Some("It is read-only: stop the VM instead");
    }
    if target.bus != "virtio" {
        return Some("Give it the bus virtio, and restart the VM");
    }
    if machine.spec.domain.launch_security.is_some() {
        return Some("That is because of launchSecurity: stop the VM instead");
    }
    if disk.changed_block_tracking
        && let Some(status) = &machine.status
        && status.changed_block_tracking.state == "Enabled"
    {
        return Some("KubeVirt tracks its changes: stop the VM instead");
    }
    if !has_plugin {
        return Some("KubeVirt lacks the plugin: apply deploy/kubevirt, and restart the VM");
    }
    if let Some(named) = machine.annotations().get(DISKS_ANNOTATION)
        && named.split(',').any(|name| name == volume.name)
    {
        return None;
    }
    Some(
        "The disk was not known as sealblk's when the VM started, as after a volume migration: restart the \
         VM",
    )
}

fn resource(group: &str, version: &str, kind: &str, plural: &str) -> ApiResource {
    ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(group, version, kind), plural)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// For a machine on its socket, after this change.
    fn reason(pointer: &str, value: Value) -> Option<&'static str> {
        let disk = json!({"name": "root", "disk": {"bus": "virtio", "readonly": false}, "shareable": false,
            "changedBlockTracking": true});
        let source = json!({"claimName": "root", "hotpluggable": false, "readOnly": false});
        let mut machine = json!({
            "metadata": {"name": "vm", "annotations": {DISKS_ANNOTATION: "data,root"}},
            "spec": {
                "volumes": [{"name": "root", "persistentVolumeClaim": source}],
                "domain": {"devices": {"disks": [disk]}, "launchSecurity": null},
            },
            "status": {"changedBlockTracking": {"state": "Disabled"}, "migratedVolumes": []},
        });
        *machine.pointer_mut(pointer).unwrap() = value;
        let machine: RunningMachine = serde_json::from_value(machine).unwrap();
        let migration = MigrationSpec { vmi_name: None, send_to: None, receive: None };
        match trouble(&migration, &machine, &machine.spec.volumes[0], true)? {
            Trouble::SharedFile(reason) => Some(reason),
            Trouble::CopiedSocket => panic!("nothing is copied"),
        }
    }

    #[test]
    fn disks_that_the_plugin_leaves_alone_are_files() {
        assert_eq!(reason("/metadata/name", json!("other")), None);
        for (pointer, value, word) in [
            ("/spec/volumes/0/persistentVolumeClaim/hotpluggable", json!(true), "unplug"),
            ("/spec/volumes/0/persistentVolumeClaim/readOnly", json!(true), "read-only"),
            ("/spec/domain/devices/disks/0/disk/readonly", json!(true), "read-only"),
            ("/spec/domain/devices/disks/0/shareable", json!(true), "shareable"),
            ("/spec/domain/devices/disks/0/disk", json!(null), "CD-ROM"),
            ("/spec/domain/devices/disks/0/disk/bus", json!("sata"), "virtio"),
            ("/spec/domain/launchSecurity", json!({"sev": {}}), "launchSecurity"),
            ("/status/changedBlockTracking/state", json!("Enabled"), "tracks"),
            ("/metadata/annotations", json!({DISKS_ANNOTATION: "root-2"}), "volume migration"),
            (
                "/spec/volumes/0",
                json!({"name": "root", "ephemeral": {"persistentVolumeClaim": {"claimName": "a"}}}),
                "ephemeral",
            ),
        ] {
            assert!(reason(pointer, value).is_some_and(|reason| reason.contains(word)), "{pointer}");
        }
        // The volume is no disk, as for virtiofs.
        assert_eq!(reason("/spec/domain/devices/disks", json!([])), None);
    }

    #[test]
    fn migration_copies_a_disk_from_its_file_and_not_from_its_socket() {
        let moved = json!({"migratedVolumes": [{"volumeName": "root"}]});
        let within = json!({"vmiName": "vm"});
        let away = json!({"vmiName": "vm", "sendTo": {}});
        for (migration, status, named, expected) in [
            (&within, &moved, "root", Some(Trouble::CopiedSocket)),
            (&within, &moved, "data", None),
            (&away, &json!({}), "root", Some(Trouble::CopiedSocket)),
            (&away, &json!({}), "data", None),
        ] {
            let machine = json!({
                "metadata": {"name": "vm", "annotations": {DISKS_ANNOTATION: named}},
                "spec": {
                    "volumes": [{"name": "root", "dataVolume": {"name": "root"}}],
                    "domain": {"devices": {"disks": [{"name": "root", "disk": {"bus": "virtio"}}]}},
                },
                "status": status,
            });
            let machine: RunningMachine = serde_json::from_value(machine).unwrap();
            let migration: MigrationSpec = serde_json::from_value(migration.clone()).unwrap();
            assert_eq!(
                trouble(&migration, &machine, &machine.spec.volumes[0], true),
                expected,
                "{migration:?} {named}"
            );
        }
        let arriving: MigrationSpec = serde_json::from_value(json!({"vmiName": "vm", "receive": {}})).unwrap();
        assert_eq!(arriving.machine(), None);
    }
}
