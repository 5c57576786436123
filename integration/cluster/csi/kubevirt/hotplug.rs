//! A hotplugged disk, whose `disk.img` KubeVirt mounts from the attachment pod into the VM's pod.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use csi::messages::NodeUnpublishVolumeRequest;
use rustix::mount::{UnmountFlags, mount_bind, unmount};
use support::wait_until;
use tonic::Code;

use crate::csi::fixture::Fixture;

#[test]
fn disk_outlasts_its_attachment_pod_until_the_machine_lets_go() {
    let mut fixture = Fixture::start();
    let node = fixture.start_node(0);
    let id = fixture.create("pvc-1");
    let attachment = fixture.path("hp-volume");
    let stage = fixture.stage_request(&id);
    let unstage = fixture.unstage_request(&id);
    node.succeed::<()>("Node/NodeStageVolume", &stage);
    node.succeed::<()>("Node/NodePublishVolume", &fixture.publish_request(&id, &attachment));
    let in_launcher = fixture.path("data.img");
    File::create(&in_launcher).unwrap();
    mount_bind(attachment.join("disk.img"), &in_launcher).unwrap();
    let open = || File::options().read(true).write(true).open(&in_launcher).unwrap();
    let assert_refused = |reason: &str| {
        let refusal = node.call::<()>("Node/NodeUnstageVolume", &unstage).unwrap_err();
        assert!(refusal.code() == Code::FailedPrecondition && refusal.message().contains(reason), "{refusal}");
    };

    // The attachment pod is deleted under the VM.
    let image = open();
    let unpublish = NodeUnpublishVolumeRequest { volume_id: id.clone(), target_path: attachment.display().to_string() };
    node.succeed::<()>("Node/NodeUnpublishVolume", &unpublish);
    assert_refused("has it open");
    image.write_all_at(&[7; 4096], 0).unwrap();
    image.sync_all().unwrap();

    // A new pod takes the call back.
    let note = fixture.disks(0)[0].join("unstaged");
    assert!(note.exists());
    node.succeed::<()>("Node/NodeStageVolume", &stage);
    assert!(!note.exists());

    // KubeVirt looks at its mount after QEMU has closed the file, and then detaches the mount.
    drop(image);
    assert_refused("it is mounted at");
    let image = open();
    unmount(&in_launcher, UnmountFlags::DETACH).unwrap();
    assert_refused("has it open");

    // The disk ends without a further call, also under a new driver.
    fixture.kill_driver("node-0");
    let node = fixture.start_node(0);
    image.write_all_at(&[8; 4096], 4096).unwrap();
    image.sync_all().unwrap();
    drop(image);
    wait_until("the end of the disk", || fixture.disks(0).is_empty());
    node.succeed::<()>("Node/NodeUnstageVolume", &unstage);

    node.succeed::<()>("Node/NodeStageVolume", &stage);
    node.succeed::<()>("Node/NodePublishVolume", &fixture.publish_request(&id, &attachment));
    assert!(fs::read(attachment.join("disk.img")).unwrap()[..8192] == [[7; 4096], [8; 4096]].concat());
}
