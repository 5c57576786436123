//! CreateVolume from a snapshot and from a volume: with nodes that fill the clones, and a controller that is killed.

use std::time::{Duration, Instant};
use std::{fs, thread};

use csi::messages::*;
use serde_json::json;
use support::clones::{assert_reads, change, golden, rounds};
use support::guest::Guest;
use support::pattern::pattern;
use support::wait_until;
use tonic::{Code, Status};

use super::client::Client;
use super::fixture::{Fixture, SIZE};
use crate::kubernetes::controller::{SYSTEM, condition};
use crate::volumes::fixture::{NODES, succeed};

/// Repeats the call as the provisioner does.
pub fn create(fixture: &Fixture, request: &CreateVolumeRequest) -> Volume {
    create_by(&fixture.controller(), request)
}

/// The same with any controller.
pub fn create_by(controller: &Client, request: &CreateVolumeRequest) -> Volume {
    let mut made = None;
    wait_until("the volume", || {
        made = match controller.call::<CreateVolumeResponse>("Controller/CreateVolume", request) {
            Err(error) if [Code::Aborted, Code::Unavailable].contains(&error.code()) => None,
            made => made.unwrap().volume,
        };
        made.is_some()
    });
    made.unwrap()
}

pub fn assert_nothing_is_left(fixture: &Fixture) {
    wait_until("the end of all volumes", || fixture.objects().is_empty());
    let secrets = fixture.cluster.cluster.kubectl(&["get", "secrets", "-n", SYSTEM, "-o", "name"]);
    assert!(fixture.copies().is_empty() && !secrets.contains("pvc-"), "{secrets}");
}

#[test]
fn volume_in_use_is_cloned_and_the_controller_frees_what_nodes_have_filled() {
    let mut fixture = Fixture::start();
    let (driver, id, mut content) = (fixture.controller(), fixture.create("pvc-1"), golden());
    fixture.import(&id, &content);
    let [first, second] = [0, 1].map(|node| fixture.start_node(node));
    first.succeed::<()>("Node/NodeStageVolume", &fixture.stage_request(&id));
    let mut parents = Guest::connect(&fixture.disks(0)[0].join("blk"));
    change(&mut parents, &mut content, 1);

    let sized = |required_bytes| CreateVolumeRequest {
        capacity_range: Some(CapacityRange { required_bytes, limit_bytes: 0 }),
        ..fixture.clone_request("pvc-2", &id)
    };
    for (request, code) in [
        (sized(SIZE / 2), Code::OutOfRange),
        (fixture.clone_request("pvc-2", "none"), Code::NotFound),
        (fixture.clone_request("pvc-2", "vms/none"), Code::NotFound),
    ] {
        assert_eq!(driver.code::<()>("Controller/CreateVolume", &request), code);
    }
    let clone = create(&fixture, &sized(2 * SIZE));
    assert_eq!((clone.capacity_bytes, &clone.content_source), (2 * SIZE, &sized(0).volume_content_source));
    parents.write(0, &[7; 4096]);
    assert_eq!((create(&fixture, &sized(2 * SIZE)), driver.snapshots("", "")), (clone.clone(), vec![]));
    let object = |name: &str| fixture.cluster.cluster.get(SYSTEM, &format!("volumes.sealblk.io/{name}"));
    assert_eq!(condition(&object("pvc-2"), "Origin")["status"], "True");

    second.succeed::<()>("Node/NodeStageVolume", &fixture.stage_request(&clone.volume_id));
    let socket = fixture.disks(1)[0].join("blk");
    let mut guest = Guest::connect(&socket);
    assert_eq!(guest.read_config(0)[..8], (2 * SIZE as u64 / 512).to_le_bytes());
    change(&mut guest, &mut content, 2);
    assert_reads(&mut guest, &content);
    succeed(fixture.cluster.command("volume").arg("fill").arg(&socket));
    wait_until("the end of the snapshot", || object("pvc-1")["status"]["view"]["snapshots"].is_null());
    change(&mut guest, &mut content, 3);
    parents.write(4096, &[8; 4096]);
    assert_reads(&mut guest, &content);
    assert_eq!(parents.read(0, 4096), [7; 4096]);
}

/// Makes calls side by side. On a slow machine a call may be refused after it has waited for most of the sidecars' minute, and is
/// repeated then.
fn at_once(count: usize, call: impl Fn(usize) -> Result<(), Status> + Sync) {
    let succeeds = |number: usize| {
        let began = Instant::now();
        let Err(refused) = call(number) else { return true };
        let is_turn = refused.code() == Code::Aborted;
        assert!(is_turn || refused.code() == Code::Unavailable, "{refused}");
        let is_hasty = (is_turn || refused.message().contains("another")) && began.elapsed() < Duration::from_secs(30);
        assert!(!is_hasty, "{refused}");
        println!("again after {:?}: {refused}", began.elapsed());
        false
    };
    let began = Instant::now();
    thread::scope(|scope| {
        for number in 0..count {
            scope.spawn(move || wait_until("the call's success", || succeeds(number)));
        }
    });
    println!("{count} calls took {:.1?}", began.elapsed());
}

mod tier_long {
    use super::*;

    #[test]
    fn parallel_calls_for_one_volume_take_turns() {
        let mut fixture = Fixture::start();
        let (driver, id) = (fixture.controller(), fixture.create("pvc-1"));
        let node = fixture.start_node(0);
        node.succeed::<()>("Node/NodeStageVolume", &fixture.stage_request(&id));
        let mut guest = Guest::connect(&fixture.disks(0)[0].join("blk"));
        guest.stay();
        guest.write(0, &[1; 4096]);
        let call_at_once = |round: &str, snapshots: usize, clones: usize| {
            at_once(snapshots, |number| driver.try_snapshot(&id, &format!("s{number}")).map(drop));
            at_once(snapshots, |number| {
                let request = DeleteSnapshotRequest { snapshot_id: format!("{id}@s{number}"), ..Default::default() };
                driver.call::<()>("Controller/DeleteSnapshot", &request).map(drop)
            });
            let requests: Vec<_> =
                (0..clones).map(|number| fixture.clone_request(&format!("{round}-{number}"), &id)).collect();
            at_once(clones, |number| {
                driver.call::<CreateVolumeResponse>("Controller/CreateVolume", &requests[number]).map(drop)
            });
            assert_eq!(driver.snapshots("", ""), [""; 0]);
            fixture.assert_content(&format!("{SYSTEM}/{round}-0"), &[1; 4096], SIZE);
        };
        call_at_once("served", 30, 20);
        drop(guest);
        node.succeed::<()>("Node/NodeUnstageVolume", &fixture.unstage_request(&id));
        call_at_once("idle", 10, 5);
    }

    #[test]
    fn every_order_of_deletions_succeeds_and_leaves_nothing() {
        let fixture = Fixture::start();
        let driver = fixture.controller();
        for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            let id = fixture.create("pvc-1");
            fixture.import(&id, &golden()[..8192]);
            let snapshot = driver.snapshot(&id, "monday").snapshot_id;
            let clone = create(&fixture, &fixture.restore_request("pvc-2", &snapshot)).volume_id;
            for step in order.into_iter().flat_map(|step| [step, step]) {
                match step {
                    0 => fixture.delete_volume(&id),
                    1 => driver.delete_snapshot(&snapshot),
                    _ => {
                        if driver.volumes().contains(&clone) {
                            fixture.assert_content(&clone, &golden()[..8192], SIZE);
                        }
                        fixture.delete_volume(&clone);
                    }
                }
            }
            assert_nothing_is_left(&fixture);
        }
    }

    #[test]
    fn administrator_deletes_parent_and_clones_by_the_command_line() {
        let fixture = Fixture::start();
        let delete = |id: &str| {
            let said = succeed(fixture.administer("delete").args([&format!("kubernetes:{id}"), "--yes"])).stdout;
            String::from_utf8(said).unwrap()
        };
        let id = fixture.create("pvc-1");
        fixture.import(&id, &golden()[..8192]);
        let last = create(&fixture, &fixture.clone_request("pvc-2", &id)).volume_id;
        let snapshot = fixture.controller().snapshot(&id, "monday").snapshot_id;
        fs::write(fixture.path("own-key"), pattern(33, 64)).unwrap();
        let (own, key) =
            (format!("kubernetes:{SYSTEM}/own"), format!("--key=file:{}", fixture.path("own-key").display()));
        succeed(fixture.administer("clone").args([&format!("kubernetes:{snapshot}"), &own, &key]));
        assert!(delete(&id).contains("Its clones still read its copies"));
        let parent = fixture.cluster.cluster.get(SYSTEM, "volumes.sealblk.io/pvc-1");
        assert_eq!(parent["spec"]["keptForSnapshots"], true);
        succeed(fixture.administer("fill").args([&own, &key]));
        // As a node leaves it that has filled the clone, and cannot remove the hold.
        let holds = json!({"metadata": {"annotations": parent["metadata"]["annotations"]}});
        fixture.cluster.cluster.patch(SYSTEM, "volumes.sealblk.io/pvc-1", &holds);
        succeed(fixture.administer("delete").args([&own, &key, "--yes"]));
        fixture.assert_content(&last, &golden()[..8192], SIZE);
        delete(&last);
        assert_nothing_is_left(&fixture);
    }

    #[test]
    fn long_line_of_clones_is_cut_by_a_fill() {
        let fixture = Fixture::start();
        let mut id = fixture.create("pvc-0");
        fixture.import(&id, &golden());
        for generation in 1..=9 {
            let mut request = fixture.clone_request(&format!("pvc-{generation}"), &id);
            request.parameters.insert("replicas".to_owned(), "1".to_owned());
            let clone = create(&fixture, &request).volume_id;
            fixture.delete_volume(&std::mem::replace(&mut id, clone));
        }
        wait_until("the end of all parents", || fixture.objects().lines().count() == 1);
        fixture.assert_content(&id, &golden(), SIZE);
        fixture.delete_volume(&id);
        assert_nothing_is_left(&fixture);
    }

    /// As a backup program makes them, which is killed in its turn. `ROUNDS=50` takes some minutes.
    #[test]
    fn clones_leave_nothing_whenever_the_controller_is_killed() {
        let mut fixture = Fixture::start();
        let (driver, id) = (fixture.controller(), fixture.create("pvc-1"));
        fixture.import(&id, &golden()[..8192]);
        for round in 0..rounds(6) as u64 {
            let request = fixture.clone_request(&format!("pvc-for-{round}"), &id);
            thread::scope(|scope| {
                scope.spawn(|| driver.call::<()>("Controller/CreateVolume", &request));
                thread::sleep(std::time::Duration::from_millis(100 + round * 170 % 1100));
                fixture.kill_driver(&format!("controller-{NODES}"));
            });
            fixture.start_controller();
            let clone = create(&fixture, &request).volume_id;
            fixture.assert_content(&clone, &golden()[..8192], SIZE);
            fixture.delete_volume(&clone);
        }
        let view = || fixture.cluster.cluster.get(SYSTEM, "volumes.sealblk.io/pvc-1")["status"]["view"].take();
        wait_until("the end of all snapshots", || view()["snapshots"].is_null());
        fixture.delete_volume(&id);
        assert_nothing_is_left(&fixture);
    }

    #[test]
    fn volume_that_version_0_5_has_half_copied_is_not_reported_and_made_anew() {
        let mut fixture = Fixture::start();
        let driver = fixture.controller();
        let id = fixture.create("pvc-1");
        fixture.import(&id, &golden());
        let snapshot = driver.snapshot(&id, "monday").snapshot_id;
        let whole = restore_by_copying(&fixture, "pvc-whole", &snapshot, SIZE);
        let half = restore_by_copying(&fixture, "pvc-half", &snapshot, 4096);
        fixture.kill_driver(&format!("controller-{NODES}"));
        fixture.import(&whole.volume_id, &[1; 4096]);
        fixture.import(&half.volume_id, &[2; 4096]);

        fixture.start_controller();
        assert_eq!(driver.volumes(), [id, whole.volume_id.clone()]);
        assert_eq!(create(&fixture, &fixture.restore_request("pvc-whole", &snapshot)), whole);
        assert_eq!(create(&fixture, &fixture.restore_request("pvc-half", &snapshot)), half);
        fixture.assert_content(&whole.volume_id, &[1; 4096], SIZE);
        fixture.assert_content(&half.volume_id, &golden(), SIZE);
        assert_eq!(fixture.copies().len(), 9);
    }
}

/// Makes a volume from the only snapshot of `pvc-1` as the driver of version 0.5 did, and returns that driver's answer. The volume is
/// no clone and has no hold: its spec names the snapshot, and how much of it was copied. The caller writes the content.
fn restore_by_copying(fixture: &Fixture, name: &str, snapshot: &str, copied_bytes: i64) -> Volume {
    let cluster = &fixture.cluster.cluster;
    let empty = create(fixture, &fixture.create_request(name));
    let parent = cluster.get(SYSTEM, "volumes.sealblk.io/pvc-1");
    let layer = &parent["status"]["view"]["snapshots"][0]["layer"];
    let source = json!({"snapshot": snapshot, "layer": layer, "sizeBytes": SIZE, "copiedBytes": copied_bytes});
    cluster.patch(SYSTEM, &format!("volumes.sealblk.io/{name}"), &json!({"spec": {"source": source}}));
    Volume { content_source: fixture.restore_request(name, snapshot).volume_content_source, ..empty }
}
