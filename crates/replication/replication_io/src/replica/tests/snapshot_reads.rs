//! Readers of a snapshot: who is served, for how long, and how many.

use std::fs::File;
use std::os::unix::fs::FileExt;

use super::*;
use crate::copy::record_view;
use crate::replica::readers::OF_NODE_MAX;
use crate::transport::{OrderScope, order_and_stay};
use crate::wire::{Finding, Order, Query, Report, Sought, Withheld};
use disk_format::layers::Stack;
use disk_format::{LockMode, Store};
use model::{Checkpoint, Layer, Snapshot};

/// Gives the replica a copy in sync with a snapshot, whose second block has sevens. Returns the view of that copy.
fn with_snapshot(scene: &Scene, replica: &Running) -> View {
    let incarnation = scene.create(replica).unwrap().incarnation;
    let data = File::options().write(true).open(scene.dir().join("data")).unwrap();
    data.write_all_at(&[7; 4096], 4096).unwrap();
    let store = Store::open(&scene.dir(), LockMode::Inspect).unwrap();
    store.prepare_snapshot().unwrap();
    Stack::open(&store, false).unwrap().take(&"monday".parse().unwrap(), 1, SIZE_BYTES).unwrap();
    let mut view = scene.view(1);
    view.members[1].state = MemberState::InSync(incarnation);
    view.snapshots = vec![Snapshot { committed: Some(Checkpoint(0)), ..store.layers().unwrap().snapshots().remove(0) }];
    record_view(&scene.dir(), &view).unwrap();
    view
}

fn order_as(
    scene: &Scene,
    replica: &Running,
    configs: &Configs,
    signer: Option<WriterKey>,
) -> Result<(Connection, Report), OpenError> {
    let order = Order::ReadSnapshot { node: node("node-b"), layer: Layer(1) };
    let place = OrderScope { volume: scene.volume, view: ViewNumber(1) };
    order_and_stay(&replica.address, &node("node-b"), configs, place, order, signer.as_ref(), deadline())
}

fn reader(scene: &Scene, replica: &Running, configs: &Configs) -> Connection {
    let (connection, report) = order_as(scene, replica, configs, scene.signer()).unwrap();
    assert!(matches!(report, Report::Reading { .. }), "{report:?}");
    connection
}

fn ask(connection: &mut Connection, query: Query) -> (Finding, Vec<u8>) {
    let mut frame = Vec::new();
    query.encode(&mut frame).unwrap();
    connection.queue(&frame, &[]);
    assert!(connection.send().unwrap());
    let (header, body) = next(connection).unwrap();
    (Finding::decode(&header, if header.is_payload() { &[] } else { &body }).unwrap(), body)
}

const SEVENS: Query = Query::Read { offset: 4096, len: 4096 };

#[test]
fn reader_gets_sectors_and_holes_within_the_snapshot() {
    let scene = Scene::new();
    let replica = scene.run();
    with_snapshot(&scene, &replica);
    let connection = &mut reader(&scene, &replica, &scene.node("node-x"));
    assert_eq!(ask(connection, SEVENS), (Finding::Data { len: 4096 }, vec![7; 4096]));
    assert_eq!(ask(connection, Query::Read { offset: 0, len: 4096 }).0, Finding::Zeros);
    let seeks = [
        (0, Sought::Data, 4096),
        (4096, Sought::Hole, 8192),
        (8192, Sought::Data, SIZE_BYTES),
        (u64::MAX, Sought::Hole, SIZE_BYTES),
    ];
    for (offset, sought, found) in seeks {
        assert_eq!(ask(connection, Query::Seek { offset, sought }).0, Finding::Found { offset: found });
    }
    assert_eq!(ask(connection, Query::Read { offset: SIZE_BYTES, len: 512 }).0, Finding::Withheld(Withheld::Failed));
    assert!(next(connection).is_err());
}

#[test]
fn changes_are_told_page_by_page_and_only_to_a_process_with_the_key() {
    let scene = Scene::new();
    let replica = scene.run();
    let snapshot = with_snapshot(&scene, &replica).snapshots.remove(0);
    let ask = |base: &Snapshot, page, signer: Option<WriterKey>| {
        let order = Order::FindChanges { node: node("node-b"), layer: Layer(1), base: base.clone(), page };
        let scope = OrderScope { volume: scene.volume, view: ViewNumber(1) };
        let configs = scene.node("node-x");
        crate::transport::order(&replica.address, &node("node-b"), &configs, scope, order, signer.as_ref(), deadline())
    };
    let changes = |units| Report::Changes { snapshot: snapshot.clone(), units };
    for page in [0, u64::MAX] {
        assert_eq!(ask(&snapshot, page, scene.signer()).unwrap(), changes(Some(Vec::new())));
    }
    let deleted = Snapshot { taken_s: 0, ..snapshot.clone() };
    assert_eq!(ask(&deleted, 0, scene.signer()).unwrap(), changes(None));
    assert!(matches!(ask(&snapshot, 0, None), Err(OpenError::Refused { .. })));
}

#[test]
fn reading_a_snapshot_requires_proof_of_the_key() {
    let scene = Scene::new();
    let replica = scene.run();
    with_snapshot(&scene, &replica);
    for signer in [None, Some(WriterKey::derive(&key(1), scene.volume).unwrap())] {
        let error = order_as(&scene, &replica, &scene.node("node-a"), signer).unwrap_err();
        assert!(matches!(error, OpenError::Refused { refusal, .. } if refusal.code() == RefusalCode::NotPermitted));
    }
}

#[test]
fn copy_is_asked_again_after_each_read() {
    let scene = Scene::new();
    let replica = scene.run();
    let (view, configs) = (with_snapshot(&scene, &replica), scene.node("node-x"));
    let mut changed = [view.clone(), view.clone(), view.clone()];
    changed[0].members[1].state = MemberState::Behind;
    changed[1].snapshots.clear();
    changed[2].snapshots[0].committed = Some(Checkpoint(1));
    let reasons = [Withheld::NotInSync, Withheld::Unknown { view: view.number }, Withheld::WentBack];
    for (changed, why) in changed.iter().zip(reasons) {
        record_view(&scene.dir(), &view).unwrap();
        let connection = &mut reader(&scene, &replica, &configs);
        record_view(&scene.dir(), changed).unwrap();
        assert_eq!(ask(connection, SEVENS).0, Finding::Withheld(why));
        assert_eq!(order_as(&scene, &replica, &configs, scene.signer()).unwrap().1, Report::Withheld(why));
    }
}

#[test]
fn readers_of_one_node_do_not_lock_out_others() {
    let scene = Scene::new();
    let replica = scene.run();
    with_snapshot(&scene, &replica);
    let configs = scene.node("node-x");
    let mut readers: Vec<_> = (0..OF_NODE_MAX).map(|_| reader(&scene, &replica, &configs)).collect();
    let error = order_as(&scene, &replica, &configs, scene.signer()).unwrap_err();
    assert!(error.to_string().contains("too many snapshots are being read"), "{error}");
    reader(&scene, &replica, &scene.node("node-y"));
    readers.pop();
    let end = deadline();
    while order_as(&scene, &replica, &configs, scene.signer()).is_err() {
        assert!(Instant::now() < end, "a reader that has left still counts");
    }
}

#[test]
fn reader_ends_with_its_certificate_and_with_the_replica() {
    let scene = Scene::new();
    let mut paths = scene.tls.node("node-b");
    paths.crl = Some(scene.tls.write("crl", scene.tls.revoke(&[])));
    let replica = Running::start_with(&scene, Reloading::open(paths).unwrap(), ReplicaSettings::default());
    with_snapshot(&scene, &replica);
    let issued = scene.tls.issue("node-x");
    let revoked = &mut reader(&scene, &replica, &configs(&scene.tls.write_issued("node-x", &issued)));
    let other = &mut reader(&scene, &replica, &scene.node("node-y"));
    let began = Instant::now();
    scene.tls.write("crl", scene.tls.revoke(&[&issued]));
    assert!(next(revoked).is_err());
    assert_eq!(ask(other, SEVENS).1, [7; 4096]);
    replica.end().unwrap();
    assert!(next(other).is_err());
    assert!(began.elapsed() < crate::wire::READER_IDLE_TIME, "they have ended only for being idle");
}
