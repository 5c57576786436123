//! Volumes whose pods get a file system or a block device.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use csi::messages::volume_capability::access_mode::Mode;
use csi::messages::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};
use csi::messages::*;
use rustix::process::{Signal, kill_process};
use support::loopback::run;
use support::mapped::Application;
use support::pattern::pattern;
use support::process::Process;
use support::wait_until;
use tonic::Code;

use super::client::Client;
use super::clones::create;
use super::fixture::{Fixture, SIZE, server};

/// The use of a volume on one node, as a kubelet has it.
struct Use {
    driver: Client,
    stage: NodeStageVolumeRequest,
    /// What the first pod sees.
    target: PathBuf,
}

impl Use {
    /// Stages a volume, and publishes it for one pod.
    fn begin(fixture: &Fixture, node: usize, id: &str, capability: &VolumeCapability) -> Use {
        let name = format!("{node}-{}", id.replace('/', "-"));
        let stage = NodeStageVolumeRequest {
            staging_target_path: fixture.path(&format!("staging-{name}")).display().to_string(),
            volume_capability: Some(capability.clone()),
            ..fixture.stage_request(id)
        };
        let used = Use { driver: fixture.node(node), stage, target: fixture.path(&format!("pod-{name}")) };
        used.repeat("Node/NodeStageVolume", &used.stage);
        used.publish(&used.target, false);
        used
    }

    /// Calls a method until it succeeds, as a kubelet does.
    fn repeat(&self, method: &str, request: &impl prost::Message) {
        wait_until(method, || {
            self.driver.call::<()>(method, request).inspect_err(|error| println!("{method}: {error}")).is_ok()
        });
    }

    fn publish(&self, target: &Path, readonly: bool) {
        let request = NodePublishVolumeRequest {
            volume_id: self.stage.volume_id.clone(),
            staging_target_path: self.stage.staging_target_path.clone(),
            target_path: target.display().to_string(),
            volume_capability: self.stage.volume_capability.clone(),
            readonly,
            ..Default::default()
        };
        self.repeat("Node/NodePublishVolume", &request);
    }

    fn unpublish(&self, target: &Path) {
        let volume_id = self.stage.volume_id.clone();
        let request = NodeUnpublishVolumeRequest { volume_id, target_path: target.display().to_string() };
        self.repeat("Node/NodeUnpublishVolume", &request);
        assert!(!target.exists());
    }

    fn stats(&self) -> NodeGetVolumeStatsResponse {
        let request = NodeGetVolumeStatsRequest {
            volume_id: self.stage.volume_id.clone(),
            volume_path: self.target.display().to_string(),
            staging_target_path: self.stage.staging_target_path.clone(),
        };
        self.driver.succeed("Node/NodeGetVolumeStats", &request)
    }

    fn grow(&self, fixture: &Fixture, size_bytes: i64) {
        let volume_id = self.stage.volume_id.clone();
        let capacity_range = Some(CapacityRange { required_bytes: size_bytes, limit_bytes: 0 });
        fixture.expand(&volume_id, size_bytes).unwrap();
        let volume_path = self.target.display().to_string();
        let request = NodeExpandVolumeRequest { volume_id, volume_path, capacity_range, ..Default::default() };
        self.repeat("Node/NodeExpandVolume", &request);
    }

    fn end(self) {
        self.unpublish(&self.target);
        let NodeStageVolumeRequest { volume_id, staging_target_path, .. } = self.stage.clone();
        self.repeat("Node/NodeUnstageVolume", &NodeUnstageVolumeRequest { volume_id, staging_target_path });
    }
}

fn file_system(fs_type: &str, options: &[&str]) -> VolumeCapability {
    let mount_flags = options.iter().map(ToString::to_string).collect();
    let mount = MountVolume { fs_type: fs_type.to_owned(), mount_flags, ..MountVolume::default() };
    VolumeCapability { access_type: Some(AccessType::Mount(mount)), ..block() }
}

fn block() -> VolumeCapability {
    let access_mode = Some(AccessMode { mode: Mode::SingleNodeWriter.into() });
    VolumeCapability { access_type: Some(AccessType::Block(BlockVolume {})), access_mode }
}

fn make(fixture: &Fixture, request: CreateVolumeRequest, capability: &VolumeCapability) -> String {
    create(fixture, &CreateVolumeRequest { volume_capabilities: vec![capability.clone()], ..request }).volume_id
}

#[test]
fn each_kind_gives_its_pods_what_it_was_made_for() {
    let mut fixture = Fixture::start();
    fixture.start_node(0);
    xfs_grows_and_its_clone_mounts_beside_it(&fixture);
    block_device_grows_and_can_be_read_only(&fixture);
    size_that_cannot_be_keeps_no_pod_from_starting(&fixture);
    disk_stays_a_disk_whatever_its_class_says(&fixture);
    for kind in ["ext4", "xfs"] {
        next_pod_gets_a_new_mount_after_a_shutdown(&fixture, kind);
    }
    mount_in_another_namespace_does_not_keep_the_volume(&fixture);
    assert!(fixture.disks(0).is_empty());
    assert!(!fixture.drivers["node-0"].said().contains("reading all"), "a large new volume would take hours");
}

fn xfs_grows_and_its_clone_mounts_beside_it(fixture: &Fixture) {
    let xfs = file_system("xfs", &["noexec"]);
    let id = make(fixture, fixture.create_request("pvc-xfs"), &xfs);
    let used = Use::begin(fixture, 0, &id, &xfs);
    let reader = fixture.path("reader");
    used.publish(&reader, true);
    let mounted = run(Command::new("findmnt").arg(&reader));
    assert!(mounted.contains(" xfs ") && mounted.contains("ro,noexec"), "{mounted}");
    used.unpublish(&reader);

    let before = used.stats().usage;
    fs::write(used.target.join("unflushed"), pattern(1, 8 << 20)).unwrap();
    let after = used.stats().usage;
    assert!(after[0].used >= before[0].used + (8 << 20) && after[1].used == before[1].used + 1, "{after:?}");
    let application = Application::start(&used.target);
    application.await_progress();
    let snapshot = fixture.controller().snapshot(&id, "monday").snapshot_id;
    used.grow(fixture, 512 << 20);
    assert!(used.stats().usage[0].total > before[0].total + (200 << 20));
    application.await_progress();
    application.finish().assert_in(&used.target);

    // The clone has the file system of its source, whatever its class says.
    let ext4 = file_system("ext4", &[]);
    let capacity_range = Some(CapacityRange { required_bytes: 400 << 20, limit_bytes: 0 });
    let request = CreateVolumeRequest { capacity_range, ..fixture.restore_request("pvc-clone", &snapshot) };
    let clone = Use::begin(fixture, 0, &make(fixture, request, &ext4), &ext4);
    assert!(fs::read(clone.target.join("unflushed")).unwrap() == pattern(1, 8 << 20));
    assert!(clone.stats().usage[0].total > before[0].total + (90 << 20));
    clone.end();
    used.end();
}

fn block_device_grows_and_can_be_read_only(fixture: &Fixture) {
    let id = make(fixture, fixture.create_request("pvc-block"), &block());
    let stage =
        NodeStageVolumeRequest { volume_capability: Some(file_system("ext4", &[])), ..fixture.stage_request(&id) };
    assert_eq!(fixture.node(0).code::<()>("Node/NodeStageVolume", &stage), Code::FailedPrecondition);
    let used = Use::begin(fixture, 0, &id, &block());
    assert!(fs::metadata(&used.target).unwrap().file_type().is_block_device());
    let reader = fixture.path("reader");
    used.publish(&reader, true);
    used.grow(fixture, 2 * SIZE);
    let mut content = vec![0; 2 * SIZE as usize];
    content[SIZE as usize..][..8192].copy_from_slice(&pattern(2, 8192));
    {
        let device = File::options().write(true).open(&used.target).unwrap();
        device.write_all_at(&pattern(2, 8192), SIZE as u64).unwrap();
        device.sync_all().unwrap();
    }
    assert!(fs::read(&reader).unwrap() == content);
    assert!(File::options().write(true).open(&reader).and_then(|mut device| device.write_all(&[1; 4096])).is_err());
    assert_eq!(used.stats().usage[0].total, 2 * SIZE);
    used.unpublish(&reader);
    used.end();
    fixture.assert_content(&id, &content, 2 * SIZE);
}

/// Release 0.9.0 has stored every size that a PVC asked for.
fn size_that_cannot_be_keeps_no_pod_from_starting(fixture: &Fixture) {
    let id = make(fixture, fixture.create_request("pvc-large"), &block());
    let store_size = |bytes: i64| {
        let (namespace, name) = id.split_once('/').unwrap();
        let patch = serde_json::json!({"spec": {"size": bytes.to_string()}});
        fixture.cluster.cluster.patch(namespace, &format!("volumes.sealblk.io/{name}"), &patch);
    };
    store_size(5 << 40);
    let used = Use::begin(fixture, 0, &id, &block());
    used.grow(fixture, 5 << 40);
    assert_eq!(used.stats().usage[0].total, 5 << 40);
    used.grow(fixture, 9 << 40);
    assert_eq!(used.stats().usage[0].total, 9 << 40);

    let Some(impossible) = support::nodes::impossible_length(&fixture.cluster.copies(0)) else { return used.end() };
    assert_eq!(fixture.expand(&id, impossible as i64).unwrap_err().code(), Code::OutOfRange);
    assert_eq!(fixture.object(&id)["spec"]["size"], "9Ti");
    used.end();
    store_size(impossible as i64);
    let used = Use::begin(fixture, 0, &id, &block());
    let volume_path = used.target.display().to_string();
    let grow = NodeExpandVolumeRequest { volume_id: id.clone(), volume_path, ..Default::default() };
    // Only after this code does a kubelet go on with the mount.
    assert_eq!(used.driver.code::<()>("Node/NodeExpandVolume", &grow), Code::FailedPrecondition);
    used.end();
}

fn next_pod_gets_a_new_mount_after_a_shutdown(fixture: &Fixture, kind: &str) {
    let capability = file_system(kind, &[]);
    let id = make(fixture, fixture.create_request(&format!("pvc-failing-{kind}")), &capability);
    let used = Use::begin(fixture, 0, &id, &capability);
    fs::write(used.target.join("kept"), "text").unwrap();
    run(Command::new("xfs_io").args(["-x", "-c", "syncfs", "-c", "shutdown"]).arg(&used.target));
    let condition = used.stats().volume_condition.unwrap();
    assert!(condition.abnormal && condition.message.contains("has shut down"), "{condition:?}");

    let next = fixture.path("next");
    used.publish(&next, false);
    assert_eq!(fs::read_to_string(next.join("kept")).unwrap(), "text");
    fs::write(next.join("new"), "text").unwrap();
    used.unpublish(&next);
    used.end();
}

/// As with a log agent that has the node's `/var/lib`.
fn mount_in_another_namespace_does_not_keep_the_volume(fixture: &Fixture) {
    let ext4 = file_system("ext4", &[]);
    let used = Use::begin(fixture, 0, &make(fixture, fixture.create_request("pvc-seen"), &ext4), &ext4);
    // The namespace must not keep the mounts of other tests.
    let script = r#"findmnt -rno TARGET -t ext4,xfs,fuse | grep ^/tmp/ | grep -v "^$0" | tac | xargs -r umount -lc
        echo ready >&2; exec sleep 600"#;
    let mut agent = Command::new("unshare");
    agent.args(["--mount", "--propagation", "private", "sh", "-c", script]).arg(fixture.path(""));
    let mut agent = Process::start("agent", &fixture.path(""), &mut agent);
    agent.await_line("ready");
    used.end();
    assert!(agent.is_running());
}

fn disk_stays_a_disk_whatever_its_class_says(fixture: &Fixture) {
    let used = Use::begin(fixture, 0, &fixture.create("pvc-disk"), &file_system("ext4", &[]));
    assert!(used.target.join("disk.img").exists());
    used.end();

    let access_mode = Some(AccessMode { mode: Mode::MultiNodeMultiWriter.into() });
    for capability in [block(), file_system("ext4", &[])] {
        let volume_capabilities = vec![VolumeCapability { access_mode, ..capability }];
        let request = CreateVolumeRequest { volume_capabilities, ..fixture.create_request("pvc-shared") };
        let refusal =
            fixture.controller().call::<CreateVolumeResponse>("Controller/CreateVolume", &request).unwrap_err();
        assert!(refusal.message().contains("cannot be ReadWriteMany"), "{refusal}");
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn node_that_was_cut_off_cannot_write_to_its_file_system_again() {
        let mut fixture = Fixture::start();
        fixture.start_node(0);
        fixture.start_node(3);
        let ext4 = file_system("ext4", &[]);
        let id = make(&fixture, fixture.create_request("pvc-1"), &ext4);
        let first = Use::begin(&fixture, 3, &id, &ext4);
        let application = Application::start(&first.target);
        application.await_progress();
        let flushed = application.finish();
        let stage = NodeStageVolumeRequest { volume_capability: Some(ext4.clone()), ..fixture.stage_request(&id) };
        assert!(fixture.node(0).call::<()>("Node/NodeStageVolume", &stage).is_err(), "it is mounted on two nodes");

        let cut_off = server(&fixture.disks(3)[0]).unwrap();
        let mut late = File::create(first.target.join("late")).unwrap();
        late.write_all(b"text").unwrap();
        kill_process(cut_off, Signal::STOP).unwrap();
        let second = Use::begin(&fixture, 0, &id, &ext4);
        flushed.assert_in(&second.target);
        fs::write(second.target.join("new"), "text").unwrap();
        kill_process(cut_off, Signal::CONT).unwrap();
        assert!(late.sync_all().is_err());
        drop(late);
        second.end();

        // A new pod on the first node gets a new device, while the old pod is still there.
        let again = fixture.path("again");
        first.publish(&again, false);
        flushed.assert_in(&again);
        assert_eq!(fs::read_to_string(again.join("new")).unwrap(), "text");
        assert_eq!(fs::read_to_string(again.join("late")).unwrap_or_default(), "");
        let condition = first.stats().volume_condition.unwrap();
        assert!(condition.abnormal && condition.message.contains("start the pod again"), "{condition:?}");
        first.unpublish(&again);
        first.end();
    }
}
