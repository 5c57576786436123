//! Peers that send nothing, malformed frames, or too little in time.

use std::io::{Read, Write};

use super::*;
use crate::transport::examine;
use crate::wire::{Answer, HEADER_BYTES, Opening, ProtocolVersion};
use admin::client::replica_status;
use replication::presence::Presence;

/// A connection after its TLS handshake.
fn established(scene: &Scene, replica: &Running) -> Connection {
    let stream = TcpStream::connect(&replica.address).unwrap();
    let established = tls::connect(stream, scene.node("node-a").client.clone(), "node-b", deadline()).unwrap();
    Connection::new(established).unwrap()
}

/// Sends bytes in place of a frame; the answer, or none if the connection ends without one.
fn send_raw(mut connection: Connection, bytes: &[u8]) -> Option<Answer> {
    connection.queue(bytes, &[]);
    connection.send().unwrap();
    let (header, body) = next(&mut connection).ok()?;
    Some(Answer::decode(&header, &body).unwrap())
}

fn header(kind: u8, body_bytes: u32) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[0] = kind;
    header[4..8].copy_from_slice(&body_bytes.to_le_bytes());
    // A valid view and id.
    (header[8], header[16]) = (1, 99);
    header
}

/// Reads until the replica has closed the connection, and fails if it does not.
pub(super) fn await_end(mut stream: &TcpStream) {
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut bytes = [0; 512];
    loop {
        match stream.read(&mut bytes) {
            Ok(0) => return,
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return,
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
fn malformed_frames_are_refused_or_end_connection() {
    let scene = Scene::new();
    let replica = scene.run();
    scene.create(&replica).unwrap();
    let mut client = scene.open(&replica, &scene.hello(1, 1)).unwrap();

    let mut plain = TcpStream::connect(&replica.address).unwrap();
    plain.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
    await_end(&plain);

    let mut hello = Vec::new();
    Opening::Hello(scene.hello(1, 2)).encode(ProtocolVersion::HIGHEST, &mut hello).unwrap();
    let mut magic = hello.clone();
    magic[HEADER_BYTES] ^= 1;
    let mut opening = header(0x01, u32::MAX);
    opening[16] = 0;
    for (what, bytes) in [
        ("no frame", vec![0x55; 64]),
        ("an absurd length", opening.to_vec()),
        ("a request before the hello", header(0x0a, 0).to_vec()),
        ("another protocol", magic),
    ] {
        match send_raw(established(&scene, &replica), &bytes) {
            Some(Answer::Refused(refusal)) => assert_eq!(refusal.code(), RefusalCode::Malformed, "{what}"),
            other => panic!("{what}: {other:?}"),
        }
    }
    assert_eq!(client.reply(&Request::Ping), Reply::Done, "other connections are not affected");

    // After the welcome, a malformed frame ends the connection.
    for (session, bytes) in [(2, header(0x04, u32::MAX)), (3, header(0x81, 18)), (4, [0xff; HEADER_BYTES])] {
        let mut client = scene.open(&replica, &scene.hello(1, session)).unwrap();
        client.connection.queue(&bytes, &[]);
        let _ = client.connection.send();
        client.await_end();
    }
    let mut client = scene.open(&replica, &scene.hello(1, 5)).unwrap();
    client.send(&write(0, 4096), &[7; 100]).unwrap();
    drop(client);
    let mut client = scene.open(&replica, &scene.hello(1, 6)).unwrap();
    assert_eq!(client.read(0, 4096), [0; 4096], "an incomplete write changes nothing");
}

/// It speaks version 1 alone. A rollout has to stop at the first replica that its writer cannot talk to.
#[test]
fn writer_of_first_release_is_refused_and_replica_is_not_ready() {
    let scene = Scene::new();
    let replica = scene.run();
    scene.create(&replica).unwrap();
    let status = || replica_status(&replica.root).unwrap().unwrap();
    assert_eq!(status().obstacle(), None);
    let mut hello = Vec::new();
    Opening::Hello(scene.hello(1, 1)).encode(ProtocolVersion::HIGHEST, &mut hello).unwrap();
    hello[HEADER_BYTES + 8..][..4].copy_from_slice(&[1, 0, 1, 0]);
    let answer = send_raw(established(&scene, &replica), &hello);
    let Some(Answer::Refused(refusal)) = answer else { panic!("{answer:?}") };
    assert_eq!(refusal.code(), RefusalCode::Version);
    assert!(refusal.text().ends_with("upgrade the writer's node first"), "{refusal}");
    let obstacle = status().obstacle().unwrap();
    assert!(obstacle.starts_with("refused node-a: ") && obstacle.contains("versions 1 to 1"), "{obstacle}");
    let asked = examine(&replica.address, &node("node-b"), &scene.node("node-a"), scene.volume, deadline());
    assert_eq!(asked.unwrap().1, Presence::FOREIGN, "its guest may be running");
}

#[test]
fn duplicate_request_id_ends_connection() {
    let scene = Scene::new();
    let replica = scene.run();
    scene.create(&replica).unwrap();
    let mut client = scene.open(&replica, &scene.hello(1, 1)).unwrap();
    // In one piece, so that the first cannot have been answered when the second is read.
    let mut frames = Vec::new();
    for _ in 0..2 {
        encode_request(ViewNumber(1), 7, &Request::Read { offset: 0, len: 4096, layer: None }, &mut frames).unwrap();
    }
    client.connection.queue(&frames, &[]);
    client.connection.send().unwrap();
    let ended = (0..2).map(|_| client.receive()).find(Result::is_err);
    assert!(ended.is_some(), "both were answered");
    assert_eq!(scene.open(&replica, &scene.hello(1, 2)).unwrap().reply(&Request::Ping), Reply::Done);
}

#[test]
fn idle_connections_do_not_block_others() {
    let scene = Scene::new();
    let replica = scene.run();
    let idle: Vec<TcpStream> = (0..200).map(|_| TcpStream::connect(&replica.address).unwrap()).collect();
    scene.create(&replica).unwrap();
    let mut client = scene.open(&replica, &scene.hello(1, 1)).unwrap();
    assert_eq!(client.write(0, &[1; 512]), Reply::Done);
    for mut stream in &idle {
        stream.set_nonblocking(true).unwrap();
        let error = stream.read(&mut [0]).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock, "idle connections stay open");
    }
}

#[test]
fn opening_timeout_ends_silent_and_slow_connections() {
    let scene = Scene::new();
    let settings = ReplicaSettings { opening_time: Duration::from_millis(500), ..ReplicaSettings::default() };
    let replica = Running::start(&scene, settings.clone());
    let begin = Instant::now();
    let silent = TcpStream::connect(&replica.address).unwrap();
    let mut slow = TcpStream::connect(&replica.address).unwrap();
    // The beginning of a TLS record that does not go on.
    slow.write_all(&[0x16, 3, 1, 2, 0, 1]).unwrap();
    await_end(&silent);
    await_end(&slow);
    assert!(begin.elapsed() >= settings.opening_time, "{:?}", begin.elapsed());
}

#[test]
fn opening_timeout_ends_partial_hello() {
    let scene = Scene::new();
    let settings = ReplicaSettings { opening_time: Duration::from_secs(3), ..ReplicaSettings::default() };
    let replica = Running::start(&scene, settings);
    let connection = established(&scene, &replica);
    let mut hello = Vec::new();
    Opening::Hello(scene.hello(1, 1)).encode(ProtocolVersion::HIGHEST, &mut hello).unwrap();
    assert_eq!(send_raw(connection, &hello[..HEADER_BYTES + 20]), None);
}
