//! Writers that have a permit in place of the key, and the inventory by which upkeep finds their work.

use super::*;
use crate::permit::{Permit, WriteRight};
use crate::transport::{delete, inventory};
use admin::snapshots::now_s;
use model::ClaimKind;

impl Scene {
    /// With a writer on node a that is a repair.
    fn of_repair() -> Scene {
        let mut scene = Scene::new();
        scene.writer.attachment = ClaimKind::Repair.attachment(scene.writer.attachment);
        scene
    }

    fn permit(&self, expires_s: u64) -> Permit {
        Permit::issue(&self.signer().unwrap(), self.volume, node("node-a"), expires_s)
    }

    /// Opens a connection as the node that `hello` names.
    fn open_by(&self, permit: Permit, replica: &Running, hello: &Hello) -> Result<Client, OpenError> {
        let configs = self.node(hello.writer.node.as_str());
        let opened = open(&replica.address, &node("node-b"), &configs, hello, &WriteRight::Permit(permit), deadline());
        opened.map(|(connection, welcome, _)| Client { connection, welcome, view: hello.view, next_id: 0 })
    }
}

fn assert_not_permitted<T: std::fmt::Debug>(result: Result<T, OpenError>, what: &str) {
    let is_refused =
        matches!(&result, Err(OpenError::Refused { refusal, .. }) if refusal.code() == RefusalCode::NotPermitted);
    assert!(is_refused, "{what}: {result:?}");
}

#[test]
fn permit_makes_and_writes_a_copy_until_it_expires_and_deletes_none() {
    let scene = Scene::of_repair();
    let replica = scene.run();
    let right = WriteRight::Permit(scene.permit(now_s() + 3600));
    let configs = scene.node("node-a");
    let superblock = scene.superblock().render();
    create(&replica.address, &node("node-b"), &configs, superblock, &scene.view(1), &right, deadline()).unwrap();
    let deleted = delete(&replica.address, &node("node-b"), &configs, &scene.view(2), &right, deadline());
    assert_not_permitted(deleted, "a deletion");

    let permit = scene.permit(now_s() + 5);
    let mut client = scene.open_by(permit.clone(), &replica, &scene.hello(1, 1)).unwrap();
    assert_eq!(client.write(0, &[7; 512]), Reply::Done);
    assert!(client.receive().is_err(), "the replica ends the connection");
    assert_not_permitted(scene.open_by(permit, &replica, &scene.hello(1, 2)), "an expired permit");
}

#[test]
fn permit_opens_nothing_for_another_node_volume_time_or_claim() {
    let scene = Scene::of_repair();
    let replica = scene.run();
    scene.create(&replica).unwrap();
    let permit = scene.permit(now_s() + 3600);
    let hello = scene.hello(1, 1);
    let thief = Hello { writer: WriterId { node: node("node-c"), ..hello.writer.clone() }, ..hello.clone() };
    let guest = Hello { writer: WriterId { attachment: Uuid::new_v4(), ..hello.writer.clone() }, ..hello.clone() };
    let of_other_volume = Scene::of_repair().permit(permit.expires_s);
    for (what, permit, hello) in [
        ("another node", permit.clone(), &thief),
        ("another name", Permit { node: node("node-c"), ..permit.clone() }, &thief),
        ("a later end", Permit { expires_s: u64::MAX, ..permit.clone() }, &hello),
        ("another volume", of_other_volume, &hello),
        ("a claim for a guest", permit.clone(), &guest),
    ] {
        assert_not_permitted(scene.open_by(permit, &replica, hello), what);
    }
    scene.open_by(permit, &replica, &hello).unwrap();
}

#[test]
fn inventory_tells_used_and_damaged_copies_and_has_pages() {
    let scene = Scene::new();
    let replica = scene.run();
    let configs = scene.node("node-c");
    let listed = || inventory(&replica.address, &node("node-b"), &configs, deadline()).unwrap();
    assert!(listed().copies.is_empty() && listed().free_bytes > 0);
    scene.create(&replica).unwrap();
    let client = scene.open(&replica, &scene.hello(1, 1)).unwrap();
    let [copy] = listed().copies[..] else { panic!("{:?}", listed()) };
    assert!(copy.volume == scene.volume && copy.is_in_use && !copy.is_damaged && copy.made_s > 0, "{copy:?}");
    drop(client);

    for _ in 0..crate::wire::PAGE_COPIES_MAX {
        std::fs::create_dir(scene.root.path().join(Uuid::new_v4().to_string())).unwrap();
    }
    let copies = listed().copies;
    assert_eq!(copies.len(), crate::wire::PAGE_COPIES_MAX + 1);
    assert!(copies.iter().all(|copy| copy.is_damaged == (copy.volume != scene.volume)));
}
