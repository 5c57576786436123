//! What nodes do with a volume besides serving it: they keep it to one node, show it read-only, and follow changes.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Instant, UNIX_EPOCH};

use admin::client::volume_status;
use csi::messages::volume_capability::AccessMode;
use csi::messages::volume_capability::access_mode::Mode;
use csi::messages::*;
use health::status::site::cluster::trouble_of_process;
use kubernetes::Access;
use model::WriterId;
use rustix::process::{Signal, kill_process};
use serde_json::json;
use support::guest::Guest;
use support::{PATIENCE, wait_until};
use tonic::{Code, Status};
use uuid::Uuid;
use view_store::kubernetes::ClusterVolume;
use view_store::{KubernetesViews, Swap, ViewStore};

use super::client::Client;
use super::fixture::{Fixture, SIZE, server};
use crate::kubernetes::controller::SYSTEM;
use crate::volumes::fixture::{NODES, name};

#[test]
fn read_write_once_stays_on_one_node_and_fences_one_that_was_away() {
    let mut fixture = Fixture::start();
    // The first has no copy, so that stopping its process stops nothing else.
    let (first, second, id) = (fixture.start_node(3), fixture.start_node(0), fixture.create("pvc-1"));
    let mut stage = fixture.stage_request(&id);
    stage.volume_capability.as_mut().unwrap().access_mode = Some(AccessMode { mode: Mode::SingleNodeWriter.into() });
    let try_stage = |node: &Client| node.call::<()>("Node/NodeStageVolume", &stage).map(drop);
    let publish = |node: &Client, pod: &str| -> Result<PathBuf, Status> {
        let target = fixture.path(pod);
        node.call::<()>("Node/NodePublishVolume", &fixture.publish_request(&id, &target))?;
        Ok(target.join("disk.img"))
    };
    try_stage(&first).unwrap();
    let old = publish(&first, "old").unwrap();
    write(&old, 1).unwrap();

    // No program has the file open.
    let refused = try_stage(&second).unwrap_err();
    assert!(refused.message().contains("ReadWriteOnce, and node node-d has it"), "{refused}");
    assert_eq!(fixture.disks(0).len(), 0);
    // The disk stays with its node while that starts another process.
    let disk = fixture.disks(3).remove(0);
    let restart = || {
        let process = server(&disk).unwrap();
        kill_process(process, Signal::KILL).unwrap();
        wait_until("another process", || server(&disk).is_some_and(|next| next != process));
    };
    restart();
    write(&old, 2).unwrap();

    let away = server(&disk).unwrap();
    kill_process(away, Signal::STOP).unwrap();
    wait_until("the end of the first node's lease", || try_stage(&second).is_ok());
    let new = publish(&second, "new").unwrap();
    write(&new, 3).unwrap();
    kill_process(away, Signal::CONT).unwrap();
    assert!(write(&old, 4).is_err());
    assert!(publish(&first, "next").unwrap_err().message().contains("node node-a has it"));
    assert_eq!(fs::read_to_string(disk.join("one-node")).unwrap(), "keep", "it would take the volume later");
    assert_eq!(read(&new), 3);

    // A new pod gets it on the first node, which the kubelet has not unstaged.
    second.succeed::<()>("Node/NodeUnstageVolume", &fixture.unstage_request(&id));
    let next = publish(&first, "next").unwrap();
    assert!(write(&old, 5).is_err());
    assert_eq!(read(&next), 3);

    // The same, although the process on the first node has not heard of the other node's claim.
    let status = volume_status(&disk.join("blk.writer")).unwrap().unwrap();
    let mut views = views_of(&fixture, &id, status.copies.unwrap().volume.parse().unwrap());
    wait_until("the claim of the other node", || {
        let view = views.load().unwrap();
        let claim = view.claimed_by(WriterId { node: name(0).parse().unwrap(), attachment: Uuid::new_v4() });
        views.swap(view.number, &claim).unwrap() == Swap::Stored
    });
    let next = publish(&first, "later").unwrap();
    assert_eq!(views.load().unwrap().holder().unwrap().node.as_str(), "node-d");
    assert_eq!(read(&next), 3);

    // Fenced for good: also when the other node has left, and in a new process.
    let away = server(&disk).unwrap();
    kill_process(away, Signal::STOP).unwrap();
    wait_until("the end of the first node's lease", || try_stage(&second).is_ok());
    second.succeed::<()>("Node/NodeUnstageVolume", &fixture.unstage_request(&id));
    restart();
    assert!(write(&next, 6).is_err());
    wait_until("the reason", || fs::read_to_string(disk.join("log")).unwrap().contains("has gone to node node-a"));
    let status = volume_status(&disk.join("blk.writer")).unwrap().unwrap();
    assert!(trouble_of_process(&status).unwrap().contains("has gone to node node-a"), "the heartbeat does not tell");

    // The kubelet names only the first of several modes.
    first.succeed::<()>("Node/NodeUnstageVolume", &fixture.unstage_request(&id));
    fixture.cluster.cluster.create(&json!({
        "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "pvc-1"},
        "spec": {
            "accessModes": ["ReadWriteOnce", "ReadWriteMany"], "capacity": {"storage": "1Gi"},
            "csi": {"driver": "csi.sealblk.io", "volumeHandle": id},
        },
    }));
    try_stage(&first).and_then(|()| try_stage(&second)).unwrap();
    assert_eq!(read(&publish(&second, "new").unwrap()), 3);
}

#[test]
fn read_only_pod_can_change_nothing_and_disk_follows_its_spec_and_its_nodes() {
    let mut fixture = Fixture::start();
    // It has no copy.
    let (node, id) = (fixture.start_node(3), fixture.create("pvc-1"));
    let (writer, reader) = (fixture.path("writer"), fixture.path("reader"));
    node.succeed::<()>("Node/NodeStageVolume", &fixture.stage_request(&id));
    node.succeed::<()>("Node/NodePublishVolume", &fixture.publish_request(&id, &writer));
    let time = || fs::metadata(writer.join("disk.img")).unwrap().modified().unwrap();
    assert_eq!(time(), UNIX_EPOCH, "`cp -u` would write nothing to a new disk");
    write(&writer.join("disk.img"), 7).unwrap();
    assert_ne!(time(), UNIX_EPOCH);
    let publish = NodePublishVolumeRequest { readonly: true, ..fixture.publish_request(&id, &reader) };
    for _ in 0..2 {
        node.succeed::<()>("Node/NodePublishVolume", &publish);
    }
    let other = fixture.publish_request(&id, &reader);
    assert_eq!(node.code::<()>("Node/NodePublishVolume", &other), Code::AlreadyExists);
    let image = reader.join("disk.img");
    assert_eq!(read(&image), 7);
    assert_eq!(write(&image, 8).unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
    assert_eq!(fs::remove_file(&image).unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
    assert!(!reader.join("blk").exists(), "the socket would let it write");
    let unpublish = NodeUnpublishVolumeRequest { volume_id: id.clone(), target_path: reader.display().to_string() };
    node.succeed::<()>("Node/NodeUnpublishVolume", &unpublish);

    // Only a notice makes the disk grow before the kubelet asks for it.
    let mut guest = Guest::connect(&writer.join("blk"));
    guest.write(4096, &[8; 4096]);
    let socket = fixture.disks(3).remove(0).join("blk");
    let status = || volume_status(&socket).unwrap().unwrap();
    let capacity_range = Some(CapacityRange { required_bytes: 2 * SIZE, limit_bytes: 0 });
    let expand = ControllerExpandVolumeRequest {
        volume_id: id.clone(),
        capacity_range,
        volume_capability: None,
        ..Default::default()
    };
    fixture.controller().succeed::<ControllerExpandVolumeResponse>("Controller/ControllerExpandVolume", &expand);
    let asked = Instant::now();
    wait_until("a larger disk", || status().device.size_bytes == 2 * SIZE as u64);
    println!("the disk was larger {:?} after the controller's answer", asked.elapsed());

    // Metrics have this name.
    let holder = json!({"spec": {"claim": {"namespace": "other", "name": "claim"}}});
    fixture.cluster.cluster.patch(SYSTEM, "volumes.sealblk.io/pvc-1", &holder);
    wait_until("the present claim", || status().device.name == "other/claim");

    // All nodes come back with other addresses, under the guest.
    fixture.move_replicas();
    guest.write(0, &[9; 4096]);
    let addresses: Vec<String> = (0..NODES).map(|node| fixture.cluster.address(node)).collect();
    wait_until("all copies at their new addresses", || {
        let copies = status().copies.unwrap();
        let has = |node: usize| copies.present().any(|copy| copy.node == name(node) && copy.address == addresses[node]);
        copies.in_sync == NODES && (0..NODES).all(has)
    });
    assert!(guest.read(0, 8192) == [[9; 4096], [8; 4096]].concat());
    drop(guest);
    node.succeed::<()>("Node/NodeUnstageVolume", &fixture.unstage_request(&id));

    // And while nothing serves the volume.
    fixture.move_replicas();
    wait_until("a disk", || node.call::<()>("Node/NodeStageVolume", &fixture.stage_request(&id)).is_ok());
    node.succeed::<()>("Node/NodePublishVolume", &fixture.publish_request(&id, &writer));
    assert_eq!(read(&writer.join("disk.img")), 9);
    node.succeed::<()>("Node/NodeUnstageVolume", &fixture.unstage_request(&id));
    fixture.move_replicas();
    let delete = DeleteVolumeRequest { volume_id: id.clone(), secrets: fixture.secrets.clone() };
    fixture.controller().succeed::<()>("Controller/DeleteVolume", &delete);
    assert_eq!(fixture.copies().len(), 0);
}

fn write(image: &Path, byte: u8) -> std::io::Result<()> {
    let file = File::options().write(true).open(image)?;
    file.write_all_at(&[byte; 4096], 0).and_then(|()| file.sync_all())
}

fn read(image: &Path) -> u8 {
    let mut byte = [0];
    File::open(image).unwrap().read_exact_at(&mut byte, 0).unwrap();
    byte[0]
}

fn views_of(fixture: &Fixture, id: &str, volume: Uuid) -> KubernetesViews {
    let access = Access { kubeconfig: Some(fixture.cluster.cluster.admin_kubeconfig()), context: None };
    KubernetesViews::new(ClusterVolume { name: id.parse().unwrap(), access, timeout: PATIENCE }, volume)
}
