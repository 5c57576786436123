//! What tenants do with their PVCs, Secrets and guests.

use csi::messages::NodeStageVolumeRequest;
use serde_json::{Value, json};
use support::content::{Content, Ledger, SECTOR_BYTES, Version, Write};
use support::guest::Guest;
use support::wait_until;

use super::run::{Disk, Run};
use super::step::{Form, Policy, Pvc, name_of, namespace_of};
use crate::csi::platform::{SECRET_NAME, SECRET_NAMESPACE};
use crate::csi::sidecars::{Volume, text};
use crate::kubernetes::controller::{SYSTEM, await_key};
use crate::volumes::fixture::{NODES, succeed};

impl Run<'_> {
    pub fn create(&mut self, pvc: Pvc, form: Form, policy: Policy) {
        self.provide_namespace(pvc);
        let form = if form == Form::Wrapped { "wrapped" } else { "clear" };
        let labels = json!({"labels": {"sealblk.io/key-form": form}});
        let claim = self.platform.claim((namespace_of(pvc), &name_of(pvc)), &labels, &Value::Null);
        let volume = self.platform.sidecars().provision(&claim);
        if policy == Policy::Retain {
            self.platform.change(&volume, &json!({"persistentVolumeReclaimPolicy": "Retain"}));
        }
        self.add_disk(pvc, volume, Content::default());
        self.write(pvc);
    }

    /// Makes a PVC that is pending during `meanwhile`.
    pub fn create_after(&mut self, pvc: Pvc, meanwhile: impl FnOnce(&Self)) {
        self.provide_namespace(pvc);
        let claim = self.platform.claim((namespace_of(pvc), &name_of(pvc)), &Value::Null, &Value::Null);
        await_key(self.platform.cluster, namespace_of(pvc), &name_of(pvc));
        meanwhile(self);
        let volume = self.platform.sidecars().provision(&claim);
        self.add_disk(pvc, volume, Content::default());
        self.write(pvc);
    }

    pub fn create_clone(&mut self, parent: Pvc, pvc: Pvc) {
        let source = json!({"dataSource": {"kind": "PersistentVolumeClaim", "name": name_of(parent)}});
        let claim = self.platform.claim((namespace_of(pvc), &name_of(pvc)), &Value::Null, &source);
        let volume = self.platform.sidecars().provision(&claim);
        let content = self.disk(parent).content();
        self.add_disk(pvc, volume, content);
    }

    /// Enters a volume that has just been bound.
    pub fn add_disk(&mut self, pvc: Pvc, volume: Volume, content: Content) {
        await_key(self.platform.cluster, namespace_of(pvc), &name_of(pvc));
        let id = text(&self.platform.fixture.object(&volume.id)["status"]["view"]["volume"]).to_owned();
        let key = self.platform.cluster.get(SYSTEM, &format!("secret/{}", volume.name))["data"]["key"].clone();
        assert!(key.is_string());
        let disk = Disk { volume, id, key, ledger: Ledger::new(content), in_backup: None, snapshot: None, guest: None };
        self.story.disks.insert(pvc, disk);
    }

    pub fn provide_namespace(&self, pvc: Pvc) {
        let metadata = json!({"name": namespace_of(pvc), "labels": {"sealblk.io/backup": "true"}});
        self.platform
            .cluster
            .apply(&json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata}).to_string());
    }

    /// Stages the volume as a kubelet does, and connects a guest.
    pub fn boot(&mut self, pvc: Pvc) {
        let fixture = self.platform.fixture;
        let volume = &self.story.disks[&pvc].volume;
        let secrets = self.platform.sidecars().secrets(SYSTEM, &volume.name);
        let request = NodeStageVolumeRequest { secrets, ..fixture.stage_request(&volume.id) };
        let before = fixture.disks(node_of(pvc));
        wait_until("a staged volume", || {
            let staged = fixture.node(node_of(pvc)).call::<()>("Node/NodeStageVolume", &request);
            staged.inspect_err(|refused| println!("not staged yet: {refused}")).is_ok()
        });
        let disk = fixture.disks(node_of(pvc)).into_iter().find(|disk| !before.contains(disk));
        let socket = disk.expect("a new disk").join("blk");
        let mut guest = Guest::connect(&socket);
        guest.stay();
        self.disk(pvc).guest = Some(guest);
        self.write(pvc);
    }

    pub fn stop_guest(&mut self, pvc: Pvc) {
        let fixture = self.platform.fixture;
        let disk = self.disk(pvc);
        if disk.guest.take().is_some() {
            let request = fixture.unstage_request(&disk.volume.id);
            wait_until("an unstaged volume", || {
                let unstaged = fixture.node(node_of(pvc)).call::<()>("Node/NodeUnstageVolume", &request);
                unstaged.inspect_err(|refused| println!("not unstaged yet: {refused}")).is_ok()
            });
        }
    }

    /// Writes and flushes some sectors, with a guest of its own unless the PVC has one.
    pub fn write(&mut self, pvc: Pvc) {
        let disk = self.disk(pvc);
        let Some(guest) = &mut disk.guest else {
            self.boot(pvc);
            return self.stop_guest(pvc);
        };
        let first = disk.ledger.written_pieces(WRITTEN_SECTORS).len() as u64 * WRITTEN_SECTORS / 2;
        let writes = [Write { sectors: first..first + 2 * WRITTEN_SECTORS, version: Version::unique() }];
        disk.ledger.begin(&writes);
        guest.write(first * SECTOR_BYTES, &writes[0].bytes());
        disk.ledger.acknowledge(&writes);
        guest.flush();
        disk.ledger.flush();
    }

    pub fn toggle_snapshot(&mut self, pvc: Pvc) {
        let driver = self.platform.fixture.controller();
        let disk = self.disk(pvc);
        match disk.snapshot.take() {
            Some(snapshot) => driver.delete_snapshot(&snapshot),
            None => {
                let name = format!("snapshot-{}", uuid::Uuid::new_v4());
                wait_until("a snapshot", || {
                    disk.snapshot = driver.try_snapshot(&disk.volume.id, &name).ok().map(|made| made.snapshot_id);
                    disk.snapshot.is_some()
                });
            }
        }
    }

    pub fn delete(&mut self, pvc: Pvc) {
        self.stop_guest(pvc);
        self.platform.delete(namespace_of(pvc), &format!("pvc/{}", name_of(pvc)));
        let volume = &self.story.disks[&pvc].volume;
        if self.story.model.volumes[&pvc].policy == Policy::Delete {
            return self.platform.sidecars().delete(volume);
        }
        let phase = || self.platform.cluster.get("", &format!("pv/{}", volume.name))["status"]["phase"].clone();
        wait_until("a released volume", || phase() == "Released");
    }

    pub fn reuse(&mut self, pvc: Pvc) {
        self.provide_namespace(pvc);
        let volume = &self.story.disks[&pvc].volume;
        self.platform.change(volume, &json!({"claimRef": {"namespace": namespace_of(pvc), "name": name_of(pvc), "uid": null, "resourceVersion": null}}));
        self.platform.claim((namespace_of(pvc), &name_of(pvc)), &Value::Null, &json!({"volumeName": volume.name}));
        await_key(self.platform.cluster, namespace_of(pvc), &name_of(pvc));
    }

    pub fn move_volume(&mut self, from: Pvc, to: Pvc) {
        self.stop_guest(from);
        let disk = self.story.disks.remove(&from).expect("a disk");
        self.platform.change(&disk.volume, &json!({"persistentVolumeReclaimPolicy": "Retain"}));
        self.platform.delete(namespace_of(from), &format!("pvc/{}", name_of(from)));
        self.story.disks.insert(to, disk);
        self.reuse(to);
    }

    /// Deletes the Secret that a retained volume's PVC has had, and the volume's backups.
    pub fn shred(&mut self, pvc: Pvc) {
        let Disk { volume, id, .. } = &self.story.disks[&pvc];
        let cluster = self.platform.cluster;
        let holder = self.platform.fixture.object(&volume.id)["spec"]["claim"].clone();
        let secret = format!("secret/{}", text(&holder["secretName"]));
        if cluster.exists(namespace_of(pvc), &secret) {
            self.platform.delete(namespace_of(pvc), &secret);
        } else {
            // A recovery gives a volume without a PVC only its own Secret.
            self.reuse(pvc);
            self.delete(pvc);
            return self.shred(pvc);
        }
        wait_until("the end of the volume's Secret", || !cluster.exists(SYSTEM, &format!("secret/{}", volume.name)));
        let _ = std::fs::remove_dir_all(self.story.path("target").join(id));
        self.await_shredded(pvc);
    }

    pub fn drill(&mut self, pvc: Pvc) {
        let cluster = self.platform.cluster;
        let namespace = cluster.namespace("drill");
        let original = cluster.get(namespace_of(pvc), &format!("pvc/{}", name_of(pvc)));
        let secret = text(&original["metadata"]["annotations"][SECRET_NAME]);
        for name in [secret, "storageos-namespace-key"] {
            if cluster.exists(namespace_of(pvc), &format!("secret/{name}")) {
                let mut restored = self.platform.backup(namespace_of(pvc), name);
                restored["metadata"]["namespace"] = json!(namespace);
                cluster.create(&restored);
            }
        }
        let mut spec = cluster.get("", &format!("pv/{}", self.disk(pvc).volume.name))["spec"].clone();
        spec["claimRef"] = json!({"namespace": namespace, "name": "drill"});
        spec["persistentVolumeReclaimPolicy"] = json!("Retain");
        let metadata = json!({ "name": namespace });
        cluster.create(&json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec}));
        let annotations = json!({"annotations": {SECRET_NAME: secret, SECRET_NAMESPACE: namespace}});
        self.platform.claim((&namespace, "drill"), &annotations, &json!({ "volumeName": namespace }));
        await_key(cluster, &namespace, "drill");
        self.platform.delete("", &format!("namespace/{namespace}"));
        self.platform.delete("", &format!("pv/{namespace}"));
    }

    pub fn rotate_namespace_key(&mut self, pvc: Pvc) {
        if self.platform.cluster.exists(namespace_of(pvc), "secret/storageos-namespace-key") {
            let mut rotate = self.platform.fixture.cluster.command("key");
            rotate.args(["rotate-namespace", namespace_of(pvc), "--kubeconfig"]);
            succeed(rotate.arg(self.platform.cluster.admin_kubeconfig()));
        }
    }
}

impl Disk {
    /// What the disk has now.
    pub fn content(&mut self) -> Content {
        self.ledger.begin_capture();
        self.ledger.end_capture()
    }
}

pub fn node_of(pvc: Pvc) -> usize {
    pvc % NODES
}

const WRITTEN_SECTORS: u64 = 16;
