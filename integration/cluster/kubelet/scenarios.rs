//! A claim, and the guest or the application on its volume.

use support::migration::Guest;
use support::wait_until;

use super::applications;
use super::fixture::{COPIES, Fixture};
use super::host::run_isolated;
use super::node::Node;
use super::registrar;
use super::steps::Steps;
use crate::csi::sidecars::{Volume, of};

mod tier_long {
    use super::*;

    #[test]
    fn guest_on_a_claim_moves_and_survives_the_loss_of_its_node() {
        run_isolated(|| {
            let mut steps = Steps::begin();
            let mut fixture = Fixture::start();
            steps.done("cluster with the driver on four nodes");
            guest_moves_and_restarts(&mut fixture, &mut steps);
        });
    }

    /// The databases get a cluster that has had a guest and a power cut.
    #[test]
    fn guest_and_databases_on_claims_survive_the_loss_of_their_nodes() {
        run_isolated(|| {
            let mut steps = Steps::begin();
            let mut fixture = Fixture::start();
            steps.done("cluster with the driver on four nodes");
            guest_moves_and_restarts(&mut fixture, &mut steps);
            fixture.namespace = fixture.cluster.namespace("databases");
            applications::databases_lose_nothing(&mut fixture, &mut steps);
        });
    }
}

/// A guest moves, and loses its node. In the end the fixture's namespace is deleted, and all nodes run.
fn guest_moves_and_restarts(fixture: &mut Fixture, steps: &mut Steps) {
    let claim = fixture.claim("disk");
    steps.done("claim with a key");
    let volume = fixture.sidecars().provision(&claim);
    assert_eq!(fixture.copies(), COPIES);
    steps.done("volume with three copies");
    assert!(!fixture.has_key(0, &volume), "a node without a pod");
    let disk = fixture.start_pod("source", 0, "disk");
    steps.done("pod with the disk");
    assert!(fixture.has_key(0, &volume));
    let guest = Guest::boot(&disk);
    steps.done("guest with a file system");
    let status = fixture.nodes[0].host.run(&format!("/usr/local/bin/sealblk volume status {}/disk", fixture.namespace));
    assert!(status.contains("3 of 3") && status.contains("\nVM "), "{status}");

    // The disk goes on.
    fixture.nodes[0].host.run("systemctl kill --kill-whom main --signal KILL kubelet sealblk-csi");
    let larger = r#"{"spec": {"resources": {"requests": {"storage": "256Mi"}}}}"#;
    fixture.cluster.kubectl(&[&["patch"], &of(&claim)[..], &["-p", larger]].concat());
    fixture.sidecars().expand(&volume, &claim);
    steps.done("larger disk, after a restart of kubelet and driver");

    // As KubeVirt does it, the target's pod is there long before the guest moves, and the source's pod ends afterwards.
    let disk = fixture.start_pod("target", 1, "disk");
    let (guest, _) = guest.move_to(&disk);
    steps.done("guest on node-b");
    fixture.delete_pod("source", 0);
    steps.done("no disk on node-a");
    wait_until("the end of the node's permission", || !fixture.has_key(0, &volume));

    fixture.nodes[1].host.cut_power();
    drop(guest);
    // It has no copy.
    let disk = fixture.start_pod("restarted", 3, "disk");
    let guest = Guest::boot_again(&disk);
    steps.done("guest on node-d after the loss of node-b");
    guest.end();
    fixture.delete_pod("restarted", 3);

    fixture.nodes[1].boot_again();
    registrar::register(&fixture.nodes[1]);
    fixture.delete_pod("target", 1);
    steps.done("node-b without its pod");
    // With the claim, its key, and all that belongs to them.
    fixture.cluster.kubectl(&["delete", "namespace", &fixture.namespace, "--wait=false"]);
    fixture.sidecars().delete(&volume);
    fixture.cluster.kubectl(&["wait", "--for=delete", &format!("namespace/{}", fixture.namespace), "--timeout=180s"]);
    steps.done("no namespace");
    assert_nothing_left(fixture, &volume);
}

fn assert_nothing_left(fixture: &Fixture, volume: &Volume) {
    let cluster = &fixture.cluster;
    assert_eq!(cluster.kubectl(&["get", "volumes.sealblk.io", "-A", "-o", "name"]), "");
    assert_eq!(fixture.copies(), 0);
    assert!(fixture.nodes.iter().all(Node::has_no_disk));
    // The driver has needed the key until the volume was deleted.
    let secrets = || cluster.kubectl(&["get", "secrets", "-A", "-o", "name"]);
    wait_until("the end of the key", || !secrets().contains(&volume.name));
}
