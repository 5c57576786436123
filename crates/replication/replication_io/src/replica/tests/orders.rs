//! Orders, by peers of today and of version 4.

use crate::wire::NewLength;
use std::sync::Arc;

use super::*;
use crate::transport::{OrderScope, delete, examine, inventory, lengthen, measure, order};
use crate::wire::{Order, ProtocolVersion, Report};
use admin::snapshots::now_s;
use model::CopyDamage;
use tls::ALPN;

/// The configurations of node a, of today and as a node of version 4 has them.
fn releases(scene: &Scene) -> [(ProtocolVersion, Configs); 2] {
    let today = scene.node("node-a");
    let mut client = (*today.client).clone();
    client.alpn_protocols = vec![ALPN.to_vec()];
    let mut released = today.clone();
    released.client = Arc::new(client);
    [(ProtocolVersion::V5, today), (ProtocolVersion::V4, released)]
}

#[test]
fn peers_of_both_frame_formats_give_all_orders() {
    for encrypted in [true, false] {
        let scene = if encrypted { Scene::new() } else { Scene::plain() };
        let replica = scene.run();
        let (address, node_b, signer) = (&replica.address, &node("node-b"), scene.signer());
        let (superblock, signer) = (scene.superblock().render(), signer.as_ref());
        for (version, configs) in releases(&scene) {
            let made = create(address, node_b, &configs, superblock.clone(), &scene.view(1), signer, deadline());
            assert_eq!(made.unwrap().accepted, ViewNumber(1), "{version:?}");
            assert_eq!(describe(address, node_b, &configs, scene.volume, deadline()).unwrap(), superblock);
            let (examination, _) = examine(address, node_b, &configs, scene.volume, deadline()).unwrap();
            assert_eq!(*examination.view, scene.view(1));
            assert!(measure(address, node_b, &configs, Some(scene.volume), deadline()).unwrap().free_bytes > 0);
            let place = OrderScope { volume: scene.volume, view: ViewNumber(1) };
            lengthen(address, node_b, &configs, place, NewLength::of(2 * SIZE_BYTES), signer, deadline()).unwrap();
            assert_eq!(scene.dir().join("data").metadata().unwrap().len(), 2 * SIZE_BYTES);
            let error = delete(address, node_b, &configs, &scene.view(1), signer, deadline()).unwrap_err();
            assert_eq!(error.superseded(), Some(ViewNumber(1)), "the copy has accepted this view");
            delete(address, node_b, &configs, &scene.view(2), signer, deadline()).unwrap();
            assert!(!scene.dir().exists(), "{version:?}");
        }
    }
}

#[test]
fn orders_that_change_a_copy_require_its_writer() {
    for encrypted in [true, false] {
        let scene = if encrypted { Scene::new() } else { Scene::plain() };
        let replica = scene.run();
        scene.create(&replica).unwrap();
        let thief = encrypted.then(|| WriterKey::derive(&key(1), scene.volume).unwrap());
        for what in [Order::Delete, Order::Lengthen(NewLength::of(2 * SIZE_BYTES))] {
            for signer in [None, thief.as_ref()] {
                let (node_b, stranger, place) =
                    (node("node-b"), scene.node("node-z"), OrderScope { volume: scene.volume, view: ViewNumber(9) });
                let refused = order(&replica.address, &node_b, &stranger, place, what.clone(), signer, deadline());
                assert_eq!(code(&refused.unwrap_err()), Some(RefusalCode::NotPermitted), "{what:?}");
            }
        }
        assert_eq!(scene.dir().join("data").metadata().unwrap().len(), SIZE_BYTES);
    }
}

#[test]
fn order_of_later_release_is_refused_as_unknown() {
    let scene = Scene::new();
    let replica = scene.run();
    for (version, configs) in releases(&scene) {
        let place = OrderScope { volume: scene.volume, view: ViewNumber::NONE };
        let give = |what| order(&replica.address, &node("node-b"), &configs, place, what, None, deadline());
        let error = give(Order::Unknown).unwrap_err();
        assert!(error.is_not_understood() && code(&error) == Some(RefusalCode::UnknownOrder), "{version:?}: {error}");
        assert!(matches!(give(Order::Measure), Ok(Report::Measured(_))));
    }
}

#[test]
fn rot_of_a_copy_is_remembered_for_the_drive_after_its_deletion_and_a_restart() {
    // Places that were counted before the copy was made are those of another drive.
    for (since_s, is_rotting) in [(now_s() + 3600, true), (now_s() - 3600, false)] {
        let scene = Scene::new();
        let replica = scene.run();
        let node_b = node("node-b");
        let configs = scene.node("node-a");
        let signer = scene.signer();
        let mut view = scene.view(1);
        view.upkeep.damage.push(CopyDamage { places: 16, since_s, ..CopyDamage::new(node_b.clone()) });
        let superblock = scene.superblock().render();
        create(&replica.address, &node_b, &configs, superblock, &view, signer.as_ref(), deadline()).unwrap();
        delete(&replica.address, &node_b, &configs, &scene.view(2), signer.as_ref(), deadline()).unwrap();
        replica.end().unwrap();

        let replica = scene.run();
        assert_eq!(inventory(&replica.address, &node_b, &configs, deadline()).unwrap().is_rotting, is_rotting);
        assert_eq!(measure(&replica.address, &node_b, &configs, None, deadline()).unwrap().is_rotting, is_rotting);
    }
}

#[test]
fn renewal_needs_the_key_of_the_present_copy_and_a_view_without_it() {
    let mut scene = Scene::new();
    let replica = scene.run();
    scene.create(&replica).unwrap();
    let refusal = |scene: &Scene, view: View| {
        let scope = crate::transport::OrderScope::of(&view);
        let order = crate::wire::Order::Renew {
            to: None,
            superblock: scene.superblock().render(),
            view: Box::new(view),
            from: model::DriveId::ROOT,
        };
        let signer = scene.signer();
        let sent = crate::transport::order(
            &replica.address,
            &node("node-b"),
            &scene.node("node-a"),
            scope,
            order,
            signer.as_ref(),
            deadline(),
        );
        sent.unwrap_err().to_string()
    };
    assert!(refusal(&scene, scene.view(2)).contains("no drive of the class default"));
    let mut in_sync = scene.view(2);
    in_sync.members[1].state = MemberState::InSync(model::Incarnation(Uuid::new_v4()));
    assert!(refusal(&scene, in_sync).contains("calls the present copy in sync"));
    scene.key = None;
    assert!(refusal(&scene, scene.view(2)).contains("does not have the volume's key"));
}
