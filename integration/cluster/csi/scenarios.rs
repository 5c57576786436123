//! Volumes are made, given to pods, enlarged and deleted, and processes are killed meanwhile.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

use admin::client::volume_status;
use block_io::throttle::IoLimits;
use csi::messages::*;
use rustix::process::{Signal, kill_process};
use serde_json::json;
use support::guest::Guest;
use support::nodes::fail;
use support::paths::sealblk_program;
use support::pattern::pattern;
use support::wait_until;
use tonic::Code;
use vhost::vhost_user::VhostUserFrontend;

use super::client::Client;
use super::fixture::{Fixture, SIZE, capability, server};
use crate::kubernetes::controller::SYSTEM;
use crate::volumes::fixture::{NODES, SECRET, name, succeed};

#[test]
fn claim_to_guest_and_back() {
    let mut fixture = Fixture::start();
    let (controller, node) = (fixture.controller(), fixture.start_node(0));
    let id = fixture.create("pvc-1");
    let mut other = fixture.create_request("pvc-1");
    other.mutable_parameters = [("iops".to_owned(), "5000".to_owned())].into();
    let made: CreateVolumeResponse = controller.succeed("Controller/CreateVolume", &other);
    assert_eq!((made.volume.unwrap().volume_id, fixture.copies().len()), (id.clone(), 3));
    other.capacity_range = Some(CapacityRange { required_bytes: 2 * SIZE, limit_bytes: 0 });
    assert_eq!(controller.code::<CreateVolumeResponse>("Controller/CreateVolume", &other), Code::AlreadyExists);

    let (stage, target) = (fixture.stage_request(&id), fixture.path("pod"));
    let publish = fixture.publish_request(&id, &target);
    for _ in 0..2 {
        node.succeed::<()>("Node/NodeStageVolume", &stage);
        node.succeed::<()>("Node/NodePublishVolume", &publish);
    }
    let seen: Vec<_> = fs::read_dir(&target).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(seen, ["disk.img"], "a pod sees neither the key nor the sockets for administration");
    let limits = |fixture: &Fixture, node| {
        let disk = fixture.disks(node).remove(0);
        let IoLimits { iops, bandwidth, .. } = volume_status(&disk.join("blk")).unwrap().unwrap().device.limits;
        (iops, bandwidth)
    };
    assert_eq!(limits(&fixture, 0), (Some(5000), None));

    let mut guest = Guest::connect(&target.join("blk"));
    guest.write(0, &[7; 4096]);
    // The driver's process can end, and the disk goes on.
    fixture.kill_driver("node-0");
    assert_eq!(guest.read(0, 4096), [7; 4096]);
    let node = fixture.start_node(0);
    node.succeed::<()>("Node/NodeStageVolume", &stage);
    assert_eq!(guest.read(0, 4096), [7; 4096]);
    let stats = |node: &Client, volume_path: &Path| {
        let (volume_id, volume_path) = (id.clone(), volume_path.display().to_string());
        let request = NodeGetVolumeStatsRequest { volume_id, volume_path, ..NodeGetVolumeStatsRequest::default() };
        node.call::<NodeGetVolumeStatsResponse>("Node/NodeGetVolumeStats", &request)
    };
    let NodeGetVolumeStatsResponse { usage, volume_condition } = stats(&node, &target).unwrap();
    let [VolumeUsage { available, total, used, unit }] = usage[..] else { panic!("{usage:?}") };
    assert_eq!(unit, i32::from(volume_usage::Unit::Bytes));
    assert!(total == SIZE && (4096..1 << 20).contains(&used) && available == total - used, "{usage:?}");
    let condition = VolumeCondition { abnormal: false, message: "3 of 3 copies are in sync".to_owned() };
    assert_eq!(volume_condition, Some(condition));
    assert_eq!(stats(&node, &fixture.path("elsewhere")).unwrap_err().code(), Code::NotFound);

    let modify = |name: &str, value: &str| {
        let mutable_parameters = [(name.to_owned(), value.to_owned())].into();
        let request = ControllerModifyVolumeRequest { volume_id: id.clone(), mutable_parameters, ..Default::default() };
        controller.call::<()>("Controller/ControllerModifyVolume", &request)
    };
    modify("bandwidth", "100Mi").unwrap();
    assert_eq!(modify("Iops", "1").unwrap_err().code(), Code::InvalidArgument);

    let wanted = Some(CapacityRange { required_bytes: 2 * SIZE, limit_bytes: 0 });
    let expand = ControllerExpandVolumeRequest {
        volume_id: id.clone(),
        capacity_range: wanted,
        volume_capability: None,
        ..Default::default()
    };
    // Without a range, the node takes the size that the controller has stored.
    for capacity_range in [None, wanted] {
        let expanded: ControllerExpandVolumeResponse = controller.succeed("Controller/ControllerExpandVolume", &expand);
        assert_eq!((expanded.capacity_bytes, expanded.node_expansion_required), (2 * SIZE, true));
        let (volume_id, volume_path) = (id.clone(), target.display().to_string());
        let grow = NodeExpandVolumeRequest { volume_id, volume_path, capacity_range, ..Default::default() };
        let grown: NodeExpandVolumeResponse = node.succeed("Node/NodeExpandVolume", &grow);
        assert_eq!(grown.capacity_bytes, 2 * SIZE);
    }
    guest.write(SIZE as u64, &[8; 4096]);

    // As before a live migration: the other node has the volume on standby, and the guest goes on here.
    let elsewhere = fixture.start_node(3);
    elsewhere.succeed::<()>("Node/NodeStageVolume", &stage);
    guest.write(4096, &[9; 4096]);
    let limited = (Some(5000), Some(100 << 20));
    assert_eq!(limits(&fixture, 3), limited);
    wait_until("the new limits under the guest", || limits(&fixture, 0) == limited);
    guest.write(4096, &[9; 4096]);
    assert_eq!(guest.read(SIZE as u64, 4096), [8; 4096]);

    let delete = DeleteVolumeRequest { volume_id: id.clone(), secrets: fixture.secrets.clone() };
    assert_eq!(controller.code::<()>("Controller/DeleteVolume", &delete), Code::FailedPrecondition);
    drop(guest);
    let unpublish = NodeUnpublishVolumeRequest { volume_id: id.clone(), target_path: target.display().to_string() };
    for _ in 0..2 {
        node.succeed::<()>("Node/NodeUnpublishVolume", &unpublish);
        node.succeed::<()>("Node/NodeUnstageVolume", &fixture.unstage_request(&id));
    }
    assert!(!target.exists() && fixture.disks(0).is_empty());

    // That node has no copy.
    elsewhere.succeed::<()>("Node/NodePublishVolume", &publish);
    let mut guest = Guest::connect(&target.join("blk"));
    assert_eq!(guest.read(0, 8192), [[7; 4096], [9; 4096]].concat());
    assert_eq!(guest.read(SIZE as u64, 4096), [8; 4096]);
    let [VolumeUsage { total, used, .. }] = stats(&elsewhere, &target).unwrap().usage[..] else { panic!("no usage") };
    assert!(total == 2 * SIZE && (3 * 4096..1 << 20).contains(&used), "{used} of {total} bytes");
    drop(guest);
    elsewhere.succeed::<()>("Node/NodeUnpublishVolume", &unpublish);
    elsewhere.succeed::<()>("Node/NodeUnstageVolume", &fixture.unstage_request(&id));

    for _ in 0..2 {
        controller.succeed::<()>("Controller/DeleteVolume", &delete);
    }
    assert_eq!((fixture.objects().as_str(), fixture.copies().len()), ("", 0));
}

#[test]
fn killed_disk_is_served_again() {
    let mut fixture = Fixture::start();
    let node = fixture.start_node(0);
    let (id, target) = (fixture.create("pvc-1"), fixture.path("pod"));
    node.succeed::<()>("Node/NodeStageVolume", &fixture.stage_request(&id));
    node.succeed::<()>("Node/NodePublishVolume", &fixture.publish_request(&id, &target));
    let mut guest = Guest::connect(&target.join("blk"));
    guest.write(0, &[7; 4096]);

    let disk = fixture.disks(0).remove(0);
    let first = server(&disk).unwrap();
    kill_process(first, Signal::KILL).unwrap();
    // A call meanwhile does not wait for the process, which it would keep from being started.
    let grow = NodeExpandVolumeRequest {
        volume_id: id,
        volume_path: target.display().to_string(),
        capacity_range: None,
        ..Default::default()
    };
    node.succeed::<NodeExpandVolumeResponse>("Node/NodeExpandVolume", &grow);
    wait_until("another process", || server(&disk).is_some_and(|process| process != first));
    // The guest's front end connects again by the same name.
    guest.reconnect(&target.join("blk"));
    assert_eq!(guest.read(0, 4096), [7; 4096]);
    guest.write(4096, &[8; 4096]);
}

/// CDI's importer runs as user 107, deletes the file and makes it anew.
#[test]
fn image_is_imported_through_disk_img() {
    let mut fixture = Fixture::start();
    let node = fixture.start_node(0);
    let (id, target) = (fixture.create("pvc-1"), fixture.path("pod"));
    node.succeed::<()>("Node/NodeStageVolume", &fixture.stage_request(&id));
    node.succeed::<()>("Node/NodePublishVolume", &fixture.publish_request(&id, &target));
    let (image, source) = (target.join("disk.img"), fixture.path("image"));
    fs::write(&source, pattern(1, 3 << 20)).unwrap();
    for path in [source.parent().unwrap(), &source] {
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }
    let import = "rm $2 && qemu-img convert -t none -f raw -O raw $1 $2 && chmod 0660 $2";
    let mut importer = Command::new("sh");
    succeed(importer.args(["-ec", import, "sh"]).args([&source, &image]).uid(107).gid(107));

    let disk = fixture.disks(0).remove(0);
    // The folder that the pod has stays the same, whichever process ends: `serve`, the driver, and `serve` under a new driver.
    for restarts_driver in [false, true] {
        if restarts_driver {
            fixture.kill_driver("node-0");
            let node = fixture.start_node(0);
            node.succeed::<()>("Node/NodeStageVolume", &fixture.stage_request(&id));
        }
        let first = server(&disk).unwrap();
        kill_process(first, Signal::KILL).unwrap();
        wait_until("another process", || server(&disk).is_some_and(|process| process != first));
        assert!(fs::read(&image).unwrap()[..3 << 20] == pattern(1, 3 << 20));
        let mut guest = Guest::connect(&target.join("blk"));
        assert!(guest.read(0, 3 << 20) == pattern(1, 3 << 20));
        assert_eq!(fs::read(&image).unwrap_err().kind(), ErrorKind::ResourceBusy);

        // A paused guest goes on, unless the file was written.
        guest.enable(0, false);
        assert!(fs::read(&image).unwrap()[..3 << 20] == pattern(1, 3 << 20));
        guest.enable(0, true);
        guest.enable(0, false);
        fs::File::options().write(true).open(&image).unwrap().write_all_at(&pattern(1, 1), 0).unwrap();
        assert!(guest.frontend.set_vring_enable(0, true).is_err());
    }
}

#[test]
fn restarted_driver_upgrades_disks_under_their_guests() {
    let mut fixture = Fixture::start();
    let node = fixture.start_node(0);
    let (id, target) = (fixture.create("pvc-1"), fixture.path("pod"));
    node.succeed::<()>("Node/NodeStageVolume", &fixture.stage_request(&id));
    node.succeed::<()>("Node/NodePublishVolume", &fixture.publish_request(&id, &target));
    let mut guest = Guest::connect(&target.join("blk"));
    guest.write(0, &[7; 4096]);
    let disk = fixture.disks(0).remove(0);
    let old = server(&disk).unwrap();

    let program = fixture.path("sealblk");
    fs::copy(sealblk_program(), &program).unwrap();
    fixture.kill_driver("node-0");
    fixture.program = Some(program);
    let node = fixture.start_node(0);
    wait_until("the new version", || !disk.join("lock.next").exists() && server(&disk).is_some_and(|new| new != old));
    // On the same connection.
    assert_eq!(guest.read(0, 4096), [7; 4096]);
    guest.write(4096, &[8; 4096]);
    drop(guest);
    assert_eq!(fs::read(target.join("disk.img")).unwrap()[..4096], [7; 4096]);
    assert_eq!(Guest::connect(&target.join("blk")).read(0, 4096), [7; 4096]);
    let unpublish = NodeUnpublishVolumeRequest { volume_id: id.clone(), target_path: target.display().to_string() };
    node.succeed::<()>("Node/NodeUnpublishVolume", &unpublish);
    node.succeed::<()>("Node/NodeUnstageVolume", &fixture.unstage_request(&id));
    assert_eq!(fixture.disks(0), [] as [std::path::PathBuf; 0]);
}

#[test]
fn volume_whose_key_is_lost_can_be_deleted() {
    let fixture = Fixture::start();
    let id = fixture.create("pvc-1");
    let delete = DeleteVolumeRequest { volume_id: id.clone(), ..DeleteVolumeRequest::default() };
    let controller = fixture.controller();
    let refused = controller.call::<()>("Controller/DeleteVolume", &delete).unwrap_err();
    let advice = format!("`sealblk replica clean --view kubernetes:{id}`");
    assert!(refused.code() == Code::Unavailable && refused.message().contains(&advice), "{refused}");
    for node in 0..NODES {
        let mut command = fixture.cluster.command("replica");
        command.args(["clean", &name(node), "--yes", "--view", &format!("kubernetes:{id}")]);
        succeed(command.arg("--kubeconfig").arg(fixture.cluster.kubeconfig()));
    }
    controller.succeed::<()>("Controller/DeleteVolume", &delete);
    assert_eq!((fixture.objects().as_str(), fixture.copies().len()), ("", 0));
}

#[test]
fn wrong_keys_leave_nothing_behind() {
    let mut fixture = Fixture::start();
    let (node, id) = (fixture.start_node(0), fixture.create("pvc-1"));
    let code = |secrets: &[(&str, &str)]| {
        let mut request = fixture.stage_request(&id);
        request.secrets = secrets.iter().map(|&(name, text)| (name.to_owned(), text.to_owned())).collect();
        let refused = node.call::<()>("Node/NodeStageVolume", &request).unwrap_err();
        assert!(!refused.message().contains("AAAA"), "{refused}");
        refused.code()
    };
    assert_eq!(code(&[]), Code::InvalidArgument);
    assert_eq!(code(&[("key", "AAAA")]), Code::InvalidArgument);
    assert_eq!(code(&[("key", "\u{fffd}AAAA")]), Code::InvalidArgument);
    let manifest = fixture.cluster.command("key").arg("generate").output().unwrap().stdout;
    let manifest = String::from_utf8(manifest).unwrap();
    let other: serde_json::Value = serde_saphyr::from_str(manifest.split("---\n").next().unwrap()).unwrap();
    let mut request = fixture.stage_request(&id);
    request.secrets = serde_json::from_value(other["data"].clone()).unwrap();
    let refused = node.call::<()>("Node/NodeStageVolume", &request).unwrap_err();
    assert!(refused.code() == Code::Internal && refused.message().contains("key"), "{refused}");
    assert_eq!(fixture.disks(0), [] as [std::path::PathBuf; 0]);
    node.succeed::<()>("Node/NodeStageVolume", &fixture.stage_request(&id));
}

#[test]
fn interrupted_and_simultaneous_creations_make_one_volume() {
    let mut fixture = Fixture::start();
    for round in 0..8 {
        let (client, request) = (fixture.controller(), fixture.create_request(&format!("pvc-{round}")));
        let call = thread::spawn(move || client.call::<CreateVolumeResponse>("Controller/CreateVolume", &request));
        thread::sleep(Duration::from_millis(40 * round));
        fixture.kill_driver("controller-3");
        // A node may still work on the last request.
        fixture.copies();
        // It may have succeeded before.
        let _ = call.join().unwrap();
        fixture.start_controller();
        fixture.create(&format!("pvc-{round}"));
        assert_eq!(fixture.copies().len(), 3 * (round as usize + 1));
    }

    let calls: Vec<_> = (0..4)
        .map(|_| {
            let (client, request) = (fixture.controller(), fixture.create_request("pvc-8"));
            thread::spawn(move || client.call::<CreateVolumeResponse>("Controller/CreateVolume", &request))
        })
        .collect();
    let answers: Vec<_> = calls.into_iter().map(|call| call.join().unwrap()).collect();
    assert!(answers.iter().any(Result::is_ok), "{answers:?}");
    assert!(answers.iter().flat_map(|answer| answer.as_ref().err()).all(|refused| refused.code() == Code::Aborted));
    assert_eq!(fixture.copies().len(), 27);

    let (mut listed, mut token) = (Vec::new(), String::new());
    loop {
        let request = ListVolumesRequest { max_entries: 2, starting_token: token };
        let page: ListVolumesResponse = fixture.controller().succeed("Controller/ListVolumes", &request);
        assert!(page.entries.len() <= 2);
        listed.extend(page.entries.into_iter().map(|entry| entry.volume.unwrap().volume_id));
        token = page.next_token;
        if token.is_empty() {
            break;
        }
    }
    let all: Vec<_> = (0..9).map(|number| format!("{SYSTEM}/pvc-{number}")).collect();
    assert_eq!(listed, all);
    let get = ControllerGetVolumeRequest { volume_id: all[0].clone() };
    let found: ControllerGetVolumeResponse = fixture.controller().succeed("Controller/ControllerGetVolume", &get);
    assert_eq!(found.volume.map(|volume| (volume.volume_id, volume.capacity_bytes)), Some((all[0].clone(), SIZE)));
    for token in ["nonsense", "a b", "ä"] {
        let request = ListVolumesRequest { max_entries: 0, starting_token: token.to_owned() };
        assert_eq!(fixture.controller().code::<ListVolumesResponse>("Controller/ListVolumes", &request), Code::Aborted);
    }

    let validate = ValidateVolumeCapabilitiesRequest {
        volume_id: fixture.create("pvc-8"),
        volume_capabilities: vec![capability()],
        ..ValidateVolumeCapabilitiesRequest::default()
    };
    let valid = fixture.controller().call("Controller/ValidateVolumeCapabilities", &validate);
    let valid: ValidateVolumeCapabilitiesResponse = valid.unwrap();
    assert_eq!(valid.confirmed.unwrap().volume_capabilities, [capability()]);
}

/// A backup tool restores a Volume object without its status. The volume then looks like one that was never finished.
#[test]
fn repeated_creation_keeps_a_used_volume_whose_view_is_lost() {
    let fixture = Fixture::start();
    let id = fixture.create("pvc-1");
    let image = fixture.path("image");
    fs::write(&image, pattern(1, 4096)).unwrap();
    succeed(fixture.administer("import").arg(format!("kubernetes:{id}")).arg(&image));
    let cluster = &fixture.cluster.cluster;
    let object = "volumes.sealblk.io/pvc-1";
    let uid = cluster.get(SYSTEM, object)["metadata"]["uid"].clone();
    let copies = fixture.copies();
    let lose_view = r#"{"status": null}"#;
    cluster.kubectl(&["-n", SYSTEM, "patch", object, "--subresource=status", "--type=merge", "-p", lose_view]);

    let request = fixture.create_request("pvc-1");
    let refused = fixture.controller().call::<CreateVolumeResponse>("Controller/CreateVolume", &request).unwrap_err();
    assert!(refused.message().contains("sealblk disk recover"), "{refused}");
    assert_eq!(cluster.get(SYSTEM, object)["metadata"]["uid"], uid);
    assert_eq!(fixture.copies(), copies);

    let place = format!("kubernetes:{id}");
    assert!(fail(fixture.administer("restore-view").arg(&place)).contains("as --id"));
    let member = &cluster.get(SYSTEM, object)["spec"]["members"][0];
    let member = format!("{}={}", member["node"].as_str().unwrap(), member["address"].as_str().unwrap());
    let mut restore = fixture.administer("restore-view");
    succeed(restore.args(["--view", &place, "--id", uid.as_str().unwrap(), "--member", &member, "--yes"]));
    assert_eq!(fixture.create("pvc-1"), id);
    let exported = succeed(fixture.administer("export").args([&format!("kubernetes:{id}"), "-"])).stdout;
    assert!(exported[..4096] == pattern(1, 4096));
}

#[test]
fn creation_fails_cleanly_while_a_node_is_down() {
    let mut fixture = Fixture::start();
    fixture.cluster.kill_replica(1);
    let request = fixture.create_request("pvc-1");
    let controller = fixture.controller();
    assert_eq!(controller.code::<CreateVolumeResponse>("Controller/CreateVolume", &request), Code::Unavailable);
    assert_eq!((fixture.objects().as_str(), fixture.copies().len()), ("", 0));
    assert!(!fixture.cluster.cluster.exists(SYSTEM, "secret/pvc-1"));
    fixture.cluster.start_replica(1);
    fixture.create("pvc-1");
    assert_eq!(fixture.copies().len(), 3);

    fixture.cluster.kill_replica(1);
    let refused = controller.call::<CreateVolumeResponse>("Controller/CreateVolume", &fixture.create_request("pvc-2"));
    assert!(refused.is_err_and(|status| status.message().ends_with("to begin without a node, cordon it")));
    fixture.cluster.cluster.kubectl(&["cordon", "node-b"]);
    fixture.create("pvc-2");
    assert_eq!(fixture.copies().len(), 3 + 2);
}

#[test]
fn limits_that_the_api_server_drops_are_an_error() {
    let fixture = Fixture::start();
    let (controller, volume_id) = (fixture.controller(), fixture.create("pvc-1"));
    // The definition of an earlier version.
    let path = "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/limits";
    let older = json!([{"op": "remove", "path": path}]).to_string();
    fixture.cluster.cluster.kubectl(&["patch", "crd", "volumes.sealblk.io", "--type=json", "-p", &older]);
    let mut iops = 0;
    wait_until("the server uses it", || {
        iops += 1;
        let mutable_parameters = [("iops".to_owned(), iops.to_string())].into();
        let request =
            ControllerModifyVolumeRequest { volume_id: volume_id.clone(), mutable_parameters, ..Default::default() };
        match controller.call::<()>("Controller/ControllerModifyVolume", &request) {
            Ok(_) => false,
            Err(error) => error.code() == Code::Unavailable && error.message().contains("apply the manifests"),
        }
    });
    let mut request = fixture.create_request("pvc-2");
    request.mutable_parameters = [("iops".to_owned(), "100".to_owned())].into();
    assert_eq!(controller.code::<CreateVolumeResponse>("Controller/CreateVolume", &request), Code::Unavailable);
    fixture.create("pvc-2");
}

#[test]
fn claim_decides_on_first_node_and_redundancy() {
    let fixture = Fixture::start();
    let (cluster, namespace) = (&fixture.cluster.cluster, &fixture.cluster.namespace);
    let claim = |name: &str, node: &str| {
        json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            // The scheduler writes it.
            "metadata": {"namespace": namespace, "name": name, "annotations": {"volume.kubernetes.io/selected-node": node}},
            "spec": {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}},
        })
    };
    for node in ["node-a", "node-b", "node-c"] {
        cluster.apply(&claim(node, node).to_string());
        let mut request = fixture.create_request(&format!("pvc-{node}"));
        request.parameters.insert("replicas".to_owned(), "1".to_owned());
        request.parameters.insert("csi.storage.k8s.io/pvc/name".to_owned(), node.to_owned());
        let made: CreateVolumeResponse = fixture.controller().succeed("Controller/CreateVolume", &request);
        let volume = made.volume.unwrap().volume_id;
        let (_, name) = volume.split_once('/').unwrap();
        let members = ["-n", SYSTEM, "get", "volume", name, "-o", "jsonpath={.spec.members[*].node}"];
        assert_eq!(cluster.kubectl(&members), node);
    }
    // The labels of StorageOS go before the parameters of the class.
    let mut labelled = claim("labelled", "node-a");
    labelled["metadata"]["labels"] = json!({"storageos.com/replicas": "1"});
    cluster.apply(&labelled.to_string());
    let mut request = fixture.create_request("pvc-labelled");
    request.parameters.insert("csi.storage.k8s.io/pvc/name".to_owned(), "labelled".to_owned());
    let _: CreateVolumeResponse = fixture.controller().succeed("Controller/CreateVolume", &request);
    let spec = cluster.get(SYSTEM, "volume/pvc-labelled")["spec"].clone();
    assert_eq!((spec["members"].as_array().unwrap().len(), &spec["failureMode"]), (2, &json!("hard")), "{spec}");
    // The provisioner has read the Secret that a helper of CDI has copied from another namespace's claim.
    let mut helper = claim("helper", "node-a");
    helper["metadata"]["annotations"] =
        json!({"cdi.kubevirt.io/events.source": "other/disk", "storageos.com/encryption-secret-name": SECRET});
    cluster.apply(&helper.to_string());
    let mut copied = fixture.create_request("pvc-helper");
    copied.parameters.insert("csi.storage.k8s.io/pvc/name".to_owned(), "helper".to_owned());
    let refused = fixture.controller().call::<CreateVolumeResponse>("Controller/CreateVolume", &copied).unwrap_err();
    assert!(
        refused.message().contains("waits for one of its own") && !cluster.exists(SYSTEM, "secret/pvc-helper"),
        "{refused}"
    );

    labelled["metadata"]["labels"] = json!({"storageos.com/nocompress": "false"});
    cluster.apply(&labelled.to_string());
    request.name = "pvc-compressed".to_owned();
    let refused = fixture.controller().code::<CreateVolumeResponse>("Controller/CreateVolume", &request);
    assert_eq!(refused, Code::FailedPrecondition);
}

#[test]
fn copies_go_to_nodes_that_answer_and_have_room() {
    let mut fixture = Fixture::start();
    // Kubernetes says that the node is ready.
    fixture.cluster.kill_replica(1);
    let controller = fixture.controller();
    let with = |name: &str, replicas: &str| {
        let mut request = fixture.create_request(name);
        request.parameters.insert("replicas".to_owned(), replicas.to_owned());
        request
    };
    for number in 0..4 {
        let request = with(&format!("pvc-{number}"), "2");
        controller.succeed::<CreateVolumeResponse>("Controller/CreateVolume", &request);
    }

    let capacity = |replicas: &str| {
        let request = GetCapacityRequest {
            volume_capabilities: vec![capability()],
            parameters: with("", replicas).parameters,
            ..Default::default()
        };
        controller.succeed::<GetCapacityResponse>("Controller/GetCapacity", &request).available_capacity
    };
    assert_eq!(capacity("3"), 0);
    let largest = capacity("2");
    let mut request = with("pvc-4", "2");
    request.capacity_range = Some(CapacityRange { required_bytes: 2 * largest, limit_bytes: 0 });
    let refused = controller.code::<CreateVolumeResponse>("Controller/CreateVolume", &request);
    assert_eq!((refused, fixture.copies().len()), (Code::ResourceExhausted, 8));
}
