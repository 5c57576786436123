//! The calls on snapshots answer as the specification says, here for volumes that no node serves.

use std::time::Instant;

use csi::messages::*;
use serde_json::json;
use support::pattern::pattern;
use support::wait_until;
use tonic::Code;

use super::fixture::{Fixture, SIZE};
use super::snapshot_calls::{ids, request};
use crate::kubernetes::controller::SYSTEM;
use crate::volumes::fixture::{VOLUME, succeed};

#[test]
fn snapshots_are_taken_once_listed_and_refused() {
    let fixture = Fixture::start();
    let driver = fixture.controller();
    let [a, b] = ["pvc-a", "pvc-b"].map(|name| fixture.create(name));
    let began = Instant::now();
    let first = driver.snapshot(&a, "first");
    println!("a snapshot without a writer took {:.0?}", began.elapsed());
    assert_eq!((first.size_bytes, first.ready_to_use, &first.source_volume_id), (SIZE, true, &a));
    assert!(first.creation_time.as_ref().is_some_and(|time| time.seconds > 1_700_000_000));
    assert_eq!(driver.snapshot(&a, "first"), first);
    let longest = driver.snapshot(&a, &"ä/".repeat(42)).snapshot_id;
    assert!(longest.len() <= 128);
    let third = driver.snapshot(&b, "6c1f1f0a-62b4-4f5e-9d55-3f2a9f2b8c11").snapshot_id;

    for (volume, name, code) in [
        (b.as_str(), "first", Code::AlreadyExists),
        (&a, "", Code::InvalidArgument),
        ("", "other", Code::InvalidArgument),
        ("none", "other", Code::NotFound),
        ("vms/none", "other", Code::NotFound),
    ] {
        assert_eq!(driver.try_snapshot(volume, name).unwrap_err().code(), code, "{volume} {name}");
    }
    let odd =
        CreateSnapshotRequest { parameters: [("type".to_owned(), "x".to_owned())].into(), ..request(&a, "other") };
    assert_eq!(driver.code::<()>("Controller/CreateSnapshot", &odd), Code::InvalidArgument);

    let all = [first.snapshot_id.clone(), longest, third];
    assert_eq!(driver.snapshots("", ""), all);
    assert_eq!(driver.snapshots(&a, ""), all[..2]);
    assert_eq!(driver.snapshots("", &all[1]), all[1..2]);
    assert_eq!(driver.snapshots(&b, &all[2]), all[2..]);
    for (volume, id) in [(b.as_str(), all[0].as_str()), ("none", ""), ("vms/none", ""), ("", "none"), ("", "a/b@c")] {
        assert_eq!(driver.snapshots(volume, id), [""; 0], "{volume} {id}");
    }
    let page = |max_entries, token: &str| {
        let request = ListSnapshotsRequest { max_entries, starting_token: token.to_owned(), ..Default::default() };
        driver.call::<ListSnapshotsResponse>("Controller/ListSnapshots", &request).map_err(|error| error.code())
    };
    let head = page(2, "").unwrap();
    assert_eq!(ids(&head), all[..2]);
    assert_eq!((page(-1, ""), page(1, "x")), (Err(Code::InvalidArgument), Err(Code::Aborted)));

    let get = |id: &str| {
        let answer = driver.call::<GetSnapshotResponse>(
            "Controller/GetSnapshot",
            &GetSnapshotRequest { snapshot_id: id.into(), ..Default::default() },
        );
        answer.map(|answer| answer.snapshot.unwrap()).map_err(|error| error.code())
    };
    assert_eq!((get(&all[0]), get(""), get("none")), (Ok(first), Err(Code::InvalidArgument), Err(Code::NotFound)));
    for id in [&all[1], &all[1], "none", "vms/none@x"] {
        driver.delete_snapshot(id);
    }
    assert_eq!(driver.code::<()>("Controller/DeleteSnapshot", &()), Code::InvalidArgument);
    assert_eq!(get(&all[1]), Err(Code::NotFound));
    let tail = page(2, &head.next_token).unwrap();
    assert_eq!((ids(&tail), tail.next_token.as_str()), (all[2..].to_vec(), ""), "the token's snapshot is gone");

    let mut plain = fixture.cluster.manifest();
    plain["spec"]["encrypted"] = json!(false);
    plain["spec"].as_object_mut().unwrap().remove("key");
    fixture.cluster.cluster.create(&plain);
    succeed(&mut fixture.cluster.create(&[]));
    let refused = driver.try_snapshot(&format!("{}/{VOLUME}", fixture.cluster.namespace), "plain").unwrap_err();
    assert!(refused.code() == Code::FailedPrecondition && refused.message().contains("not encrypted"), "{refused}");
}

#[test]
fn snapshots_outlive_their_volume_and_are_restored() {
    let fixture = Fixture::start();
    let (driver, cluster) = (fixture.controller(), &fixture.cluster.cluster);
    let id = fixture.create("pvc-1");
    let monday = [pattern(1, 5 << 20), vec![0; 30 << 20], pattern(2, 4096)].concat();
    fixture.import(&id, &monday);
    let first = driver.snapshot(&id, "monday").snapshot_id;
    let tuesday = pattern(3, 1 << 20);
    fixture.import(&id, &tuesday);
    let second = driver.snapshot(&id, "tuesday").snapshot_id;

    let sized = |required_bytes| CreateVolumeRequest {
        capacity_range: Some(CapacityRange { required_bytes, limit_bytes: 0 }),
        ..fixture.restore_request("pvc-2", &first)
    };
    let mut other_sectors = sized(SIZE);
    other_sectors.parameters.remove("sectorSize");
    let clone = Some(super::snapshot_calls::volume_source(""));
    for (request, code) in [
        (sized(SIZE / 2), Code::OutOfRange),
        (other_sectors, Code::InvalidArgument),
        (CreateVolumeRequest { volume_content_source: clone, ..sized(SIZE) }, Code::InvalidArgument),
        (fixture.restore_request("pvc-2", "non-existing-snapshot-id"), Code::NotFound),
        (fixture.restore_request("pvc-2", &format!("{id}@sunday")), Code::NotFound),
        (fixture.restore_request("pvc-1", &first), Code::AlreadyExists),
    ] {
        assert_eq!(driver.code::<()>("Controller/CreateVolume", &request), code);
    }
    assert!(!cluster.exists(SYSTEM, "secret/pvc-2"));

    for _ in 0..2 {
        fixture.delete_volume(&id);
    }
    assert_eq!((driver.volumes(), driver.snapshots(&id, "")), (vec![], vec![first.clone(), second.clone()]));
    assert_eq!(driver.try_snapshot(&id, "wednesday").unwrap_err().code(), Code::NotFound);
    assert_eq!(driver.code::<()>("Controller/CreateVolume", &fixture.create_request("pvc-1")), Code::AlreadyExists);
    driver.delete_snapshot(&second);

    let restore =
        || driver.succeed::<CreateVolumeResponse>("Controller/CreateVolume", &sized(2 * SIZE)).volume.unwrap();
    let restored = restore();
    assert_eq!((restored.capacity_bytes, &restored.content_source), (2 * SIZE, &sized(0).volume_content_source));
    assert_eq!(driver.code::<()>("Controller/CreateVolume", &fixture.create_request("pvc-2")), Code::AlreadyExists);

    for _ in 0..2 {
        driver.delete_snapshot(&first);
    }
    assert_eq!((driver.snapshots("", ""), restore()), (vec![], restored.clone()));
    succeed(fixture.administer("fill").arg(format!("kubernetes:{}", restored.volume_id)));
    wait_until("the end of the parent", || !cluster.exists(SYSTEM, "volumes.sealblk.io/pvc-1"));
    assert!(!cluster.exists(SYSTEM, "secret/pvc-1"));
    assert_eq!((restore(), fixture.copies().len()), (restored.clone(), 3));
    fixture.assert_content(&restored.volume_id, &monday, 2 * SIZE);

    // The other order.
    driver.delete_snapshot(&driver.snapshot(&restored.volume_id, "monday").snapshot_id);
    fixture.assert_content(&restored.volume_id, &monday, 2 * SIZE);
    fixture.delete_volume(&restored.volume_id);
    assert_eq!((fixture.objects().as_str(), fixture.copies().len()), ("", 0));
    assert!(!cluster.exists(SYSTEM, "secret/pvc-2"));
}
