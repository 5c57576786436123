//! The replica releases a copy to another process, and stops in order.

use std::io::{Read, Write};

use super::openings::await_end;
use super::*;
use disk_format::{LockMode, Store, once_free};

#[test]
fn release_gives_copy_to_local_process() {
    let scene = Scene::new();
    let replica = scene.run();
    scene.create(&replica).unwrap();
    let mut client = scene.open(&replica, &scene.hello(1, 1)).unwrap();
    assert_eq!(client.write(0, &[1; 512]), Reply::Done);
    assert!(Store::open(&scene.dir(), LockMode::Exclusive).is_err(), "the replica holds it");
    let ask = |line: String| {
        let mut control = UnixStream::connect(replica.root.join(".control")).unwrap();
        control.write_all(line.as_bytes()).unwrap();
        let mut answer = String::new();
        control.read_to_string(&mut answer).unwrap();
        answer
    };
    assert!(ask("release nonsense\n".to_owned()).starts_with("{\"refused\":"));
    let release = format!("{{\"request\":\"release\",\"volume\":\"{}\"}}\n", scene.volume);
    let incarnation = client.welcome.incarnation.0;
    assert_eq!(ask(release), format!("{{\"outcome\":\"done\",\"incarnation\":\"{incarnation}\"}}\n"));
    client.await_end();
    let error = scene.open(&replica, &scene.hello(1, 2)).unwrap_err();
    assert_eq!(code(&error), Some(RefusalCode::InUse), "the copy is reserved for a moment: {error}");
    // A writer in a higher view must not get the copy before the process that asked for it.
    let (held, error) = thread::scope(|scope| {
        let later = scope.spawn(|| scene.open(&replica, &scene.hello(2, 2)).unwrap_err());
        await_attempts(&later);
        let held = once_free(|| Store::open(&scene.dir(), LockMode::Exclusive));
        (held, later.join().unwrap())
    });
    assert_eq!(code(&error), Some(RefusalCode::InUse), "{error}");
    drop(held);
    let mut client = scene.open(&replica, &scene.hello(2, 2)).unwrap();
    assert_eq!(client.accept(scene.view(2)), Reply::Done);
    assert_eq!(client.read(0, 512), [1; 512]);
}

#[test]
fn released_copy_that_no_process_has_is_free_before_a_lease_ends() {
    let scene = Scene::new();
    let replica = scene.run();
    scene.create(&replica).unwrap();
    admin::client::release(&replica.root, scene.volume).unwrap();
    // The process takes the copy, and finds that it must not claim the volume.
    drop(once_free(|| Store::open(&scene.dir(), LockMode::Exclusive)));

    let given_up = Instant::now();
    while scene.open(&replica, &scene.hello(2, 2)).is_err() {}

    assert!(given_up.elapsed() < Duration::from_secs(3), "{:?}", given_up.elapsed());
}

#[test]
fn stop_finishes_requests_and_closes_copies() {
    let scene = Scene::new();
    let replica = scene.run();
    scene.create(&replica).unwrap();
    let mut client = scene.open(&replica, &scene.hello(1, 1)).unwrap();
    assert_eq!(client.write(0, &[1; 512]), Reply::Done);
    let idle = TcpStream::connect(&replica.address).unwrap();
    let root = replica.root.clone();
    replica.end().unwrap();
    client.await_end();
    await_end(&idle);
    assert!(!root.join(".control").exists());
    once_free(|| Store::open(&scene.dir(), LockMode::Exclusive));
}

#[test]
fn second_replica_on_same_folder_fails() {
    let scene = Scene::new();
    let replica = scene.run();
    scene.create(&replica).unwrap();
    let second = Running::start(&scene, ReplicaSettings::default());
    let error = second.end().unwrap_err();
    assert!(matches!(error, ReplicaError::InUse { .. }), "{error}");
    assert_eq!(scene.open(&replica, &scene.hello(1, 1)).unwrap().reply(&Request::Ping), Reply::Done);
}
