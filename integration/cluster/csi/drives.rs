//! Storage nodes with several drives, and StorageClasses that name a class of them.

use std::fs;
use std::path::PathBuf;

use admin::client::{change_drive, replica_status};
use admin::messages::DriveChange;
use csi::messages::*;
use model::{DriveReport, DriveState};
use support::clones::golden;
use support::loopback::{BindMount, SmallMemory};
use support::wait_until;
use tonic::Code;

use super::clones::create;
use super::fixture::{Fixture, SIZE};
use super::guests::verify_during;
use super::sidecars::text;
use crate::kubernetes::controller::SYSTEM;
use crate::volumes::fixture::NODES;

#[test]
fn volumes_and_capacity_keep_to_single_drives_of_their_class() {
    let fixture = Fixture::start();
    let _drives = ["default/a", "default/b"].map(|drive| mount_on_all(&fixture, drive, 512 << 20));
    let _slow = mount_on_all(&fixture, "hdd/a", 2 << 30);
    assert!((384 << 20..=512 << 20).contains(&capacity(&fixture, "default")));
    assert!((1 << 30..=2 << 30).contains(&capacity(&fixture, "hdd")));
    assert_eq!(capacity(&fixture, "nvme"), 0);

    // Two default drives together would do, and so would the drive of the other class.
    let capacity_range = Some(CapacityRange { required_bytes: 600 << 20, limit_bytes: 0 });
    let large = CreateVolumeRequest { capacity_range, ..fixture.create_request("pvc-large") };
    let code = |request| fixture.controller().code::<CreateVolumeResponse>("Controller/CreateVolume", &request);
    assert_eq!(code(large.clone()), Code::ResourceExhausted);
    assert_eq!(code(of_class("nvme", fixture.create_request("pvc-fast"))), Code::ResourceExhausted);
    assert_eq!(fixture.objects(), "");
    let id = create(&fixture, &of_class("hdd", large.clone())).volume_id;
    assert!(is_on_class(&fixture, &id, "hdd"));
    assert_eq!(code(large), Code::AlreadyExists);
    let view = &fixture.object(&id)["status"]["view"];
    assert!(view["upkeep"]["class"] == "hdd" && view["features"][0] == "drive-class", "{view}");
    assert!(fixture.cluster.cluster.kubectl(&["get", "volumes", "-A", "-o", "wide"]).contains(" hdd "));

    let parent = create(&fixture, &of_class("hdd", fixture.create_request("pvc-parent"))).volume_id;
    fixture.import(&parent, &golden());
    let snapshot = fixture.controller().snapshot(&parent, "monday").snapshot_id;
    for (request, class) in [
        (of_class("hdd", fixture.clone_request("pvc-clone", &parent)), "hdd"),
        (of_class("hdd", fixture.restore_request("pvc-restored", &snapshot)), "hdd"),
        (fixture.restore_request("pvc-default", &snapshot), "default"),
    ] {
        let id = create(&fixture, &request).volume_id;
        assert!(is_on_class(&fixture, &id, class), "{id}");
        fixture.assert_content(&id, &golden(), SIZE);
    }
}

#[test]
fn copy_that_does_not_open_keeps_the_snapshot_of_a_clone_that_a_restore_of_etcd_has_lost() {
    keep_snapshot_of_hidden_clone(Hidden::Copy);
}

/// What a node cannot read for a while.
enum Hidden {
    Drive,
    Copy,
}

fn keep_snapshot_of_hidden_clone(hidden: Hidden) {
    let mut fixture = Fixture::start_upkept(&[]);
    fs::create_dir(fixture.path("drive")).unwrap();
    let drive = SmallMemory::mount(fixture.path("drive"), 1 << 30);
    let parent = fixture.create("pvc-1");
    let snapshot = fixture.controller().snapshot(&parent, "early").snapshot_id;
    let drive_dir = mount_point(&fixture, 0, "fast/a");
    let mut plugged = Some(BindMount::mount(&drive.path, &drive_dir));
    await_drive(&fixture, 0, "fast/a");
    fixture.cluster.cluster.save_store(&fixture.path("etcd"));
    let mut request = of_class("fast", fixture.restore_request("pvc-2", &snapshot));
    request.parameters.insert("replicas".to_owned(), "1".to_owned());
    let clone = create(&fixture, &request).volume_id;
    let id = text(&fixture.object(&clone)["status"]["view"]["volume"]).to_owned();
    let hold = format!("clones.sealblk.io/{id}");
    fixture.kill_driver(&format!("controller-{NODES}"));
    fixture.cluster.kill_replica(0);
    let empty = fixture.cluster.copies(0).with_extension("empty");
    fs::create_dir(&empty).unwrap();
    let mut cover = None;
    match hidden {
        Hidden::Drive => plugged = None,
        Hidden::Copy => cover = Some(BindMount::mount(&empty, &drive_dir.join(&id))),
    }
    fixture.cluster.cluster.restore_store(&fixture.path("etcd"));
    fixture.cluster.start_replica(0);
    fixture.start_controller();

    fixture.controller().delete_snapshot(&snapshot);
    let has_snapshot = |fixture: &Fixture| fixture.object(&parent)["status"]["view"]["snapshots"][0].is_object();
    assert!(has_snapshot(&fixture));
    fixture.cluster.kill_replica(0);
    drop(cover);
    let _plugged = plugged.unwrap_or_else(|| BindMount::mount(&drive.path, &drive_dir));
    fixture.cluster.start_replica(0);
    let holds = || fixture.object(&parent)["metadata"]["annotations"].to_string();
    wait_until("the clone's own hold alone", || holds().contains(&hold) && !holds().contains("silent node"));
    assert!(has_snapshot(&fixture));
}

mod tier_long {
    use super::*;

    #[test]
    fn attributes_class_moves_served_and_idle_volumes_to_other_drives() {
        let fixture = Fixture::start_upkept(&[]);
        let [served, idle] = ["pvc-served", "pvc-idle"].map(|name| fixture.create(name));
        fixture.import(&served, &golden());
        assert_eq!(
            fixture.modify(&idle, "driveClass", "hdd").unwrap_err().code(),
            Code::InvalidArgument,
            "without data"
        );
        fixture.import(&idle, &golden());
        assert_eq!(fixture.modify(&idle, "driveClass", "hdd").unwrap_err().code(), Code::InvalidArgument);
        assert!(fixture.object(&idle)["spec"]["driveClass"].is_null());

        let _drives = mount_on_all(&fixture, "hdd/a", 1 << 30);
        verify_during(&mut fixture.boot(0, &served), golden(), || {
            for id in [&served, &idle] {
                fixture.modify(id, "driveClass", "hdd").unwrap();
                assert_eq!(fixture.object(id)["status"]["view"]["upkeep"]["class"], "hdd");
            }
            for id in [&served, &idle] {
                wait_until("copies on the new class", || is_on_class(&fixture, id, "hdd"));
                fixture.await_whole(id, 3);
            }
            wait_until("empty roots", || (0..NODES).all(|node| is_empty(&fixture, node, "root")));
        });
        fixture.assert_content(&idle, &golden(), SIZE);
    }

    #[test]
    fn lost_drive_is_rebuilt_beside_it_and_emptied_when_it_returns() {
        let fixture = Fixture::start_upkept(&["--replace-after=2s"]);
        fs::create_dir(fixture.path("drive")).unwrap();
        let drive = SmallMemory::mount(fixture.path("drive"), 1 << 30);
        let plug_in = || {
            let mount = BindMount::mount(&drive.path, &mount_point(&fixture, 0, "default/a"));
            await_drive(&fixture, 0, "default/a");
            mount
        };
        let plugged = plug_in();
        let [kept, early, deleted] = ["pvc-kept", "pvc-deleted-early", "pvc-deleted"].map(|name| fixture.create(name));
        fixture.import(&kept, &golden());
        let id = report(&fixture, 0, "default/a").unwrap().id;
        let set = |state| change_drive(&fixture.cluster.copies(0), DriveChange::Set { drive: id, state }).unwrap();
        // Otherwise the root would take the copies.
        let drain_root = DriveChange::Set { drive: model::DriveId::ROOT, state: DriveState::Draining };
        change_drive(&fixture.cluster.copies(0), drain_root).unwrap();
        set(DriveState::Draining);
        fixture.await_event(SYSTEM, "DriveWaits", "no drive of the class default has room");
        set(DriveState::Active);

        drop(plugged);
        wait_until("the drive in the status", || {
            fixture.object(&kept)["status"].to_string().contains("drive default/a")
        });
        let request = DeleteVolumeRequest { volume_id: early.clone(), secrets: fixture.secrets.clone() };
        assert_eq!(fixture.controller().code::<()>("Controller/DeleteVolume", &request), Code::Unavailable);
        let _other = mount(&fixture, 0, "default/b", 1 << 30);
        wait_until("new copies", || report(&fixture, 0, "default/b").is_some_and(|drive| drive.copies == 2));
        fixture.await_whole(&kept, 3);
        fixture.await_whole(&deleted, 3);
        fixture.delete_volume(&deleted);
        set(DriveState::Removed);
        fixture.delete_volume(&early);

        let folders = || fs::read_dir(&drive.path).unwrap().flatten().filter(|entry| entry.path().is_dir()).count();
        assert_eq!(folders(), 3);
        let _plugged = plug_in();
        wait_until("the end of the old copies", || folders() == 0);
        fixture.assert_content(&kept, &golden(), SIZE);
    }

    #[test]
    fn lost_drive_keeps_the_snapshot_of_a_clone_that_a_restore_of_etcd_has_lost() {
        keep_snapshot_of_hidden_clone(Hidden::Drive);
    }

    #[test]
    fn class_is_refused_beside_a_replica_of_release_0_8() {
        let mut fixture = Fixture::start();
        let _drives = mount_on_all(&fixture, "hdd/a", 1 << 30);
        let old = fixture.add_storage_node();
        fixture.cluster.kill_replica(old);
        fixture.cluster.start_released_replica(old);
        let request = of_class("hdd", fixture.create_request("pvc-1"));
        let refused =
            fixture.controller().call::<CreateVolumeResponse>("Controller/CreateVolume", &request).unwrap_err();
        assert!(refused.message().contains("until sealblk is upgraded on node node-e"), "{refused}");
        assert_eq!(capacity(&fixture, "hdd"), 0);

        fixture.cluster.kill_replica(old);
        fixture.cluster.start_replica(old);
        assert!(is_on_class(&fixture, &create(&fixture, &request).volume_id, "hdd"));
    }
}

pub fn mount_on_all(fixture: &Fixture, drive: &str, bytes: u64) -> Vec<SmallMemory> {
    let mounts = (0..NODES).map(|node| mount(fixture, node, drive, bytes)).collect();
    (0..NODES).for_each(|node| await_drive(fixture, node, drive));
    mounts
}

/// Gives a node a drive in memory.
pub fn mount(fixture: &Fixture, node: usize, drive: &str, bytes: u64) -> SmallMemory {
    SmallMemory::mount(mount_point(fixture, node, drive), bytes)
}

fn mount_point(fixture: &Fixture, node: usize, drive: &str) -> PathBuf {
    let dir = fixture.cluster.copies(node).join("_drives").join(drive);
    fs::create_dir_all(&dir).unwrap();
    dir
}

fn await_drive(fixture: &Fixture, node: usize, drive: &str) {
    wait_until("a sound drive", || report(fixture, node, drive).is_some_and(|drive| drive.fault.is_none()));
}

fn report(fixture: &Fixture, node: usize, drive: &str) -> Option<DriveReport> {
    let status = replica_status(&fixture.cluster.copies(node)).ok()??;
    status.drives.into_iter().find(|report| report.name.to_string() == drive)
}

fn is_empty(fixture: &Fixture, node: usize, drive: &str) -> bool {
    report(fixture, node, drive).is_some_and(|drive| drive.copies + drive.former_copies == 0)
}

/// Whether all copies of a volume lie on mounted drives of this class.
fn is_on_class(fixture: &Fixture, id: &str, class: &str) -> bool {
    let object = fixture.object(id);
    (0..NODES).all(|node| {
        let copy = fixture.cluster.copies(node).join(text(&object["metadata"]["uid"]));
        copy.canonicalize().is_ok_and(|dir| dir.to_string_lossy().contains(&format!("/_drives/{class}/")))
    })
}

fn of_class(class: &str, mut request: CreateVolumeRequest) -> CreateVolumeRequest {
    request.parameters.insert("driveClass".to_owned(), class.to_owned());
    request
}

fn capacity(fixture: &Fixture, class: &str) -> i64 {
    let parameters = [("driveClass".to_owned(), class.to_owned())].into();
    let request = GetCapacityRequest { parameters, ..Default::default() };
    fixture.controller().succeed::<GetCapacityResponse>("Controller/GetCapacity", &request).available_capacity
}
