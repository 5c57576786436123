//! Descriptions and examinations of a copy, which any node of the cluster may ask for.

use std::fs;

use super::log_lines::LogLines;
use super::*;
use crate::transport::{examine, measure};
use disk_format::{LockHolder, LockMode, Store, once_free};
use model::Checkpoint;

#[test]
fn any_node_gets_description() {
    for scene in [Scene::new(), Scene::plain()] {
        let replica = scene.run();
        scene.create(&replica).unwrap();
        assert_eq!(scene.describe_as("node-z", &replica, scene.volume).unwrap(), scene.superblock());
    }
}

#[test]
fn description_does_not_contain_key() {
    let scene = Scene::new();
    let description = scene.superblock().render();
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let text = String::from_utf8(description).unwrap();
    let bytes: Vec<u8> = (0..64).collect();
    for window in bytes.windows(8) {
        assert!(!text.contains(&hex(window)), "{text}");
    }
}

#[test]
fn description_does_not_disturb_writer_or_lock_holder() {
    let scene = Scene::new();
    let replica = scene.run();
    scene.create(&replica).unwrap();
    let mut client = scene.open(&replica, &scene.hello(1, 1)).unwrap();
    assert_eq!(client.accept(scene.view(3)), Reply::Done);
    assert_eq!(scene.describe_as("node-z", &replica, scene.volume).unwrap(), scene.superblock());
    assert_eq!(client.write(0, &[1; 512]), Reply::Done, "the writer keeps its session");
    drop(client);
    replica.end().unwrap();

    // Another process keeps the lock, and the copy does not change.
    let held = once_free(|| Store::open(&scene.dir(), LockMode::Exclusive));
    let replica = scene.run();
    let state = || {
        let files = fs::read_dir(scene.dir()).unwrap().map(|file| file.unwrap());
        let mut files: Vec<_> =
            files.map(|file| (file.file_name(), file.metadata().unwrap().modified().unwrap())).collect();
        files.sort();
        files
    };
    let before = state();
    assert_eq!(scene.describe_as("node-z", &replica, scene.volume).unwrap(), scene.superblock());
    assert_eq!(state(), before, "nothing was written");
    assert!(Store::open(&scene.dir(), LockMode::Exclusive).is_err(), "it is still held");
    assert!(LockHolder::read(&scene.dir()).unwrap().is_none_or(|holder| holder.pid() != std::process::id()));
    drop(held);
}

#[test]
fn examination_reports_accepted_view_while_copy_is_in_use() {
    let scene = Scene::new();
    let replica = scene.run();
    scene.create(&replica).unwrap();
    let mut client = scene.open(&replica, &scene.hello(1, 1)).unwrap();
    assert_eq!(client.accept(scene.view(3)), Reply::Done);
    assert_eq!(client.write(0, &[1; 512]), Reply::Done);
    let examine = || examine(&replica.address, &node("node-b"), &scene.node("node-z"), scene.volume, deadline());
    let (examined, presence) = examine().unwrap();
    assert_eq!(
        (&*examined.view, examined.checkpoint, examined.noted_s, examined.open_regions),
        (&scene.view(3), Checkpoint(0), 0, 1)
    );
    assert_eq!(presence.attachment, scene.view(3).writer.map(|writer| writer.attachment));
    assert!(!presence.guest_is_running && presence.silent_ms < 10_000, "{presence:?}");

    assert_eq!(client.reply(&Request::Flush), Reply::Done);
    let regions = vec![(RegionIndex(0), ViewNumber(3).into())];
    assert_eq!(client.reply(&Request::Settle { checkpoint: Checkpoint(7), regions }), Reply::Done);
    let (examined, presence) = examine().unwrap();
    assert_eq!((examined.checkpoint, examined.open_regions), (Checkpoint(7), 0));
    assert!(examined.noted_s > 0 && !presence.guest_is_running);
    assert_eq!(client.write(0, &[1; 512]), Reply::Done, "the writer keeps its session");
    drop(client);
    let client = scene.open(&replica, &scene.hello(3, 2)).unwrap();
    assert_eq!(client.welcome.checkpoint, Checkpoint(7));
}

#[test]
fn any_node_learns_how_much_room_there_is() {
    let scene = Scene::new();
    let replica = scene.run();
    scene.create(&replica).unwrap();
    let measure = |volume| measure(&replica.address, &node("node-b"), &scene.node("node-z"), volume, deadline());
    assert_eq!(measure(Some(scene.volume)).unwrap().copy_bytes, 0);
    let mut client = scene.open(&replica, &scene.hello(1, 1)).unwrap();
    assert_eq!(client.accept(scene.view(3)), Reply::Done);
    assert_eq!(client.write(0, &[1; 4096]), Reply::Done);
    // Until then the file system may not have chosen a place for it.
    assert_eq!(client.reply(&Request::Flush), Reply::Done);
    let room = measure(Some(scene.volume)).unwrap();
    assert!(room.copy_bytes >= 4096 && room.free_bytes > 0, "{room:?}");
    for volume in [None, Some(Uuid::new_v4())] {
        assert_eq!(measure(volume).unwrap().copy_bytes, 0);
    }
}

#[test]
fn missing_or_damaged_copy_is_refused_and_logged_once() {
    let lines = LogLines::listen();
    let scene = Scene::new();
    let replica = scene.run();
    scene.create(&replica).unwrap();
    let unknown = Uuid::new_v4();
    for _ in 0..2 {
        let error = scene.describe_as("node-z", &replica, unknown).unwrap_err();
        assert_eq!(code(&error), Some(RefusalCode::NoSuchVolume), "{error}");
    }
    let is_it = |line: &str| line.contains(&unknown.to_string()) && line.contains("there is no copy of volume");
    let line = lines.await_one(is_it);
    assert!(line.starts_with("refused a connection from 127.0.0.1:") && line.contains("node-z"), "{line}");
    assert_eq!(lines.count(is_it), 1);

    let path = scene.dir().join("volume.json");
    let mut content = fs::read(&path).unwrap();
    content[10] ^= 1;
    fs::write(scene.dir().join("volume.json.spare"), &content).unwrap();
    fs::write(&path, content).unwrap();
    let error = scene.describe_as("node-z", &replica, scene.volume).unwrap_err();
    assert_eq!(code(&error), Some(RefusalCode::Damaged), "{error}");
    assert!(!error.to_string().contains(&*scene.dir().to_string_lossy()), "{error}");

    // A folder that is named for another volume than it holds describes neither.
    let stray = scene.root.path().join(unknown.to_string());
    Store::create(&stray, &scene.superblock(), None).unwrap();
    let error = scene.describe_as("node-z", &replica, unknown).unwrap_err();
    assert_eq!(code(&error), Some(RefusalCode::NoSuchVolume), "{error}");
}

#[test]
fn description_requires_certificate_of_cluster() {
    let scene = Scene::new();
    let replica = scene.run();
    scene.create(&replica).unwrap();
    let elsewhere = Fixture::create();
    let stranger = configs(&elsewhere.node("node-a"));
    let asked = describe(&replica.address, &node("node-b"), &stranger, scene.volume, deadline());
    assert!(matches!(asked, Err(OpenError::Tls(_))), "{asked:?}");
}
