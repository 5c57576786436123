//! Certificates that become invalid while connections last.

use super::log_lines::LogLines;
use super::*;
use tls::authority::{Issued, Life};
use tls::fixture::life;

/// Opens a channel of one session as node-a, with this certificate.
fn open_showing(scene: &Scene, replica: &Running, issued: &Issued, channel: u16) -> Client {
    let configs = configs(&scene.tls.write_issued("node-a", issued));
    let hello = Hello { channel, ..scene.hello(1, 1) };
    let opened = open(&replica.address, &node("node-b"), &configs, &hello, scene.signer().as_ref(), deadline());
    let (connection, welcome, _) = opened.unwrap();
    Client { connection, welcome, view: hello.view, next_id: 0 }
}

/// Three connections, the second with another certificate, and a replica that accepts both.
fn three(scene: &Scene, odd: &Issued) -> (Running, [Client; 3]) {
    let mut paths = scene.tls.node("node-b");
    paths.crl = Some(scene.tls.write("crl", scene.tls.revoke(&[])));
    let replica = Running::start_with(scene, Reloading::open(paths).unwrap(), ReplicaSettings::default());
    scene.create(&replica).unwrap();
    let usual = scene.tls.issue("node-a");
    let clients =
        [(0, &usual), (1, odd), (2, &usual)].map(|(channel, issued)| open_showing(scene, &replica, issued, channel));
    (replica, clients)
}

/// Checks that the replica ends the second connection and no other.
fn assert_middle_ends([first, middle, last]: &mut [Client; 3]) {
    middle.await_end();
    for client in [first, last] {
        assert_eq!(client.write(0, &[1; 512]), Reply::Done);
    }
}

#[test]
fn revoked_certificate_ends_its_connections_only() {
    let lines = LogLines::listen();
    let scene = Scene::new();
    let revoked = scene.tls.issue("node-a");
    let (_replica, mut clients) = three(&scene, &revoked);
    assert_eq!(clients[1].write(512, &[7; 512]), Reply::Done);
    scene.tls.write("crl", scene.tls.revoke(&[&revoked]));
    assert_middle_ends(&mut clients);
    let is_it =
        |line: &str| line.starts_with("closed 1 connections") && line.contains("node-a") && line.contains("revoked");
    lines.await_one(is_it);
    assert_eq!(clients[0].read(512, 512), [7; 512], "its acknowledged writes stay");
}

#[test]
fn expired_certificate_ends_connection() {
    let scene = Scene::new();
    let end = std::time::SystemTime::now() + Duration::from_secs(5);
    let short = scene.tls.authority.issue(&["node-a".to_owned()], Life { end, ..life() }).unwrap();
    let (_replica, mut clients) = three(&scene, &short);
    assert_middle_ends(&mut clients);
    assert!(std::time::SystemTime::now() > end - Duration::from_secs(2), "the certificate was still valid");
}

#[test]
fn removed_authority_ends_connections() {
    let lines = LogLines::listen();
    let scene = Scene::new();
    let (_replica, mut clients) = three(&scene, &scene.tls.issue("node-a"));
    let others = Fixture::create();
    // The revocation list has to be replaced first: it must cover the new authority.
    scene.tls.write("crl", scene.tls.revoke(&[]) + &others.revoke(&[]));
    scene.tls.write("ca", others.authority.certificate());
    for client in &mut clients {
        client.await_end();
    }
    lines.await_one(|line| line.starts_with("closed 2 connections") && line.contains("from another authority"));
}
