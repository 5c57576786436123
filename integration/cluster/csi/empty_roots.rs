//! A restore of etcd has lost a clone, and the node with its only copy starts with an empty root. Only the parent's copies know that clone.

use std::path::PathBuf;
use std::time::Duration;
use std::{fs, thread};

use csi::messages::{CreateVolumeRequest, DeleteSnapshotRequest, DeleteVolumeRequest};
use support::wait_until;

use super::bad_days::{RECORD_FILE, printed};
use super::clones::create;
use super::fixture::Fixture;
use super::sidecars::text;
use crate::volumes::fixture::{NODES, name, succeed};

#[test]
fn controller_keeps_the_snapshot_until_a_person_drops_the_hold() {
    let mut story = Story::until_restore(3);
    story.fixture.start_controller();
    story.delete_snapshot();
    story.assert_is_held();

    let Story { fixture, parent, clone, record, .. } = &story;
    fixture.await_whole(parent, 3);
    let drop_hold = [&format!("kubernetes:{parent}"), "--drop-hold", clone, "--yes"];
    wait_until("the end of the hold", || fixture.administer("gc").args(drop_hold).status().unwrap().success());
    wait_until("a record without the hold", || !fs::read_to_string(record).unwrap().contains(clone));
    assert!(!fixture.object(parent)["metadata"]["annotations"].to_string().contains(clone));
}

#[test]
fn command_keeps_the_snapshot_without_a_controller() {
    let story = Story::until_restore(3);
    succeed(story.fixture.in_tools("delete-snapshot").args([&format!("kubernetes:{}", story.parent), "early"]));
    story.assert_is_held();
}

#[test]
fn parent_in_the_same_root_outlasts_its_deletion() {
    let mut story = Story::until_restore(1);
    story.fixture.start_controller();
    let request = DeleteVolumeRequest { volume_id: story.parent.clone(), secrets: story.fixture.secrets.clone() };
    wait_until("the deletion", || story.fixture.controller().call::<()>("Controller/DeleteVolume", &request).is_ok());
    story.delete_snapshot();
    wait_until("the end of the Volume", || story.fixture.objects().is_empty());

    let Story { fixture, home, .. } = &mut story;
    let root = fixture.cluster.copies(*home);
    fixture.cluster.kill_replica(*home);
    fs::remove_dir_all(&root).unwrap();
    fs::rename(root.with_extension("unmounted"), &root).unwrap();
    fixture.cluster.start_replica(*home);
    // Upkeep would have deleted the copy by then.
    thread::sleep(Duration::from_secs(12));
    assert_eq!(fixture.copies().len(), 2);
}

struct Story {
    fixture: Fixture,
    parent: String,
    snapshot: String,
    /// The id of the lost clone.
    clone: String,
    /// The node with the clone's copy.
    home: usize,
    /// The record of one of the parent's copies. That copy is on another node, if the parent has one there.
    record: PathBuf,
}

impl Story {
    /// Ends without a controller. The parent has so many `copies`.
    fn until_restore(copies: usize) -> Story {
        let mut fixture = Fixture::start_upkept(&[]);
        let parent = create(&fixture, &with_copies(copies, fixture.create_request("pvc-1"))).volume_id;
        let id_of = |volume: &str| text(&fixture.object(volume)["status"]["view"]["volume"]).to_owned();
        let parent_id = id_of(&parent);
        let copy_on = |node: usize| fixture.cluster.copies(node).join(&parent_id);
        let home = (0..NODES).find(|node| copy_on(*node).exists()).expect("a copy");
        let witness = (0..NODES).rfind(|node| copy_on(*node).exists()).expect("a copy");
        let record = copy_on(witness).join(RECORD_FILE);
        let snapshot = fixture.controller().snapshot(&parent, "early").snapshot_id;
        fixture.cluster.cluster.save_store(&fixture.path("etcd"));

        for node in (0..NODES).filter(|node| *node != home) {
            fixture.cluster.cluster.kubectl(&["cordon", &name(node)]);
        }
        let request = with_copies(1, fixture.restore_request("pvc-2", &snapshot));
        let clone = id_of(&create(&fixture, &request).volume_id);
        assert!(fixture.cluster.copies(home).join(&clone).exists(), "the clone is not on {}", name(home));
        wait_until("the hold on a copy", || fs::read_to_string(&record).is_ok_and(|text| text.contains(&clone)));

        fixture.kill_driver(&format!("controller-{NODES}"));
        fixture.cluster.kill_replica(home);
        let root = fixture.cluster.copies(home);
        fs::rename(&root, root.with_extension("unmounted")).unwrap();
        fs::create_dir(&root).unwrap();
        fixture.cluster.cluster.restore_store(&fixture.path("etcd"));
        fixture.cluster.start_replica(home);
        Story { fixture, parent, snapshot, clone, home, record }
    }

    fn delete_snapshot(&self) {
        let request = DeleteSnapshotRequest { snapshot_id: self.snapshot.clone(), ..Default::default() };
        wait_until("the deletion", || {
            self.fixture.controller().call::<()>("Controller/DeleteSnapshot", &request).is_ok()
        });
    }

    fn assert_is_held(&self) {
        let said = printed(&succeed(self.fixture.administer("gc").arg(format!("kubernetes:{}", self.parent))));
        assert!(said.contains("stays for clone sealblk-system/pvc-2"), "{said}");
    }
}

fn with_copies(copies: usize, mut request: CreateVolumeRequest) -> CreateVolumeRequest {
    request.parameters.insert("replicas".to_owned(), copies.to_string());
    request
}
