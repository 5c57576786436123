//! A drive is pulled, and a new one takes its place, while the replica's pod and a guest go on.

use admin::replica_status::ReplicaStatus;
use model::DriveReport;
use serde_json::Value;
use support::clones::{MIB, golden};
use support::guest::Guest;
use support::wait_until;

use super::fixture::{COMPONENT, COPIES, Fixture};
use super::host::run_isolated;
use super::node::PROGRAM;
use super::steps::Steps;
use crate::csi::guests::verify_during;
use crate::csi::sidecars::{Volume, text};
use crate::kubernetes::controller::SYSTEM;
use crate::kubernetes::replicas::REPLICAS;

mod tier_long {
    use super::*;

    #[test]
    fn drive_is_pulled_and_replaced_under_a_guest() {
        run_isolated(|| {
            let mut steps = Steps::begin();
            let fixture = Fixture::start();
            let replica = ReplicaPod::find(&fixture);
            let container = replica.ready_container();
            steps.done("cluster with the driver on four nodes");
            replica.mount("first", "default/a");
            let volume = fixture.sidecars().provision(&fixture.claim("disk"));
            replica.await_copy_on("default/a", &volume);
            replica.mount("second", "default/b");
            let mut guest = Guest::connect(&fixture.start_pod("machine", NODE, "disk"));
            guest.stay();
            for (offset, part) in (0..).step_by(MIB).zip(golden().chunks(MIB)) {
                guest.write(offset, part);
            }
            steps.done("guest with a copy on a drive that was mounted after the pod's start");

            verify_during(&mut guest, golden(), || {
                fixture.nodes[NODE].host.run(PULL);
                // The volume's status names the drive only until the copy is rebuilt, which may take a second.
                wait_until("a faulty drive", || replica.drive("default/a").is_some_and(|drive| drive.fault.is_some()));
                replica.run("replica status --ready");
                let list = replica.run("drive list");
                println!("{list}");
                assert!(list.contains("FAULTY"));
                replica.run("drive remove default/a --yes");
                replica.await_copy_on("default/b", &volume);
                steps.done("copy of a pulled drive rebuilt beside it");

                fixture.nodes[NODE].host.run(&format!("umount --lazy {DRIVES}/default/a"));
                wait_until("the end of the pulled drive", || replica.drive("default/a").is_none());
                replica.mount("new", "default/a");
                replica.run("drive drain default/b");
                replica.await_copy_on("default/a", &volume);
                replica.run("drive remove default/b");
                // Neither a pod nor the guest's disk keeps the drive busy.
                let mut unmount = fixture.nodes[NODE].host.command(&format!("umount {DRIVES}/default/b"));
                wait_until("an unmounted drive", || unmount.status().expect("running nsenter").success());
                steps.done("copy drained to a new drive");
            });
            assert_eq!(replica.ready_container(), container);
            let sum_on = |node: usize| fixture.nodes[node].host.run("cat /var/lib/sealblk/*-*/data | sha256sum");
            assert!((0..COPIES).all(|node| sum_on(node) == sum_on(NODE)), "the copies differ");
            drop(guest);
            fixture.delete_pod("machine", NODE);
            replica.recall(&volume);
            steps.done("former copy recalled on its node");
        });
    }
}

/// The pod of the replica on the node [`NODE`].
struct ReplicaPod<'a> {
    fixture: &'a Fixture,
    /// As `pod/NAME`.
    name: String,
}

impl ReplicaPod<'_> {
    fn find(fixture: &Fixture) -> ReplicaPod<'_> {
        let label = format!("--selector={COMPONENT}=replica");
        let node = format!("--field-selector=spec.nodeName={}", fixture.nodes[NODE].name);
        let name = || fixture.cluster.kubectl(&["-n", REPLICAS, "get", "pods", "-o=name", &label, &node]);
        wait_until("the replica's pod", || !name().is_empty());
        ReplicaPod { fixture, name: name().trim().to_owned() }
    }

    /// Waits until the pod is ready, and returns the id of its container.
    fn ready_container(&self) -> String {
        let cluster = &self.fixture.cluster;
        cluster.kubectl(&["-n", REPLICAS, "wait", &self.name, "--for=condition=Ready", "--timeout=180s"]);
        text(&cluster.get(REPLICAS, &self.name)["status"]["containerStatuses"][0]["containerID"]).to_owned()
    }

    /// Runs `sealblk` with these words in the pod, and returns what it prints.
    fn run(&self, words: &str) -> String {
        let mut arguments = vec!["-n", REPLICAS, "exec", &self.name, "--", "sealblk"];
        arguments.extend(words.split(' '));
        self.fixture.cluster.kubectl(&arguments)
    }

    fn drive(&self, name: &str) -> Option<DriveReport> {
        let status: ReplicaStatus = serde_json::from_str(&self.run("replica status --json")).expect("a status");
        status.drives.into_iter().find(|drive| drive.name.to_string() == name)
    }

    /// Mounts a new file system on the node, and waits until the pod has that drive.
    fn mount(&self, image: &str, drive: &str) {
        let host = &self.fixture.nodes[NODE].host;
        host.run(&format!("mkfs.ext4 -q /srv/{image}.img 1G"));
        host.run(&format!("mount --mkdir -o loop /srv/{image}.img {DRIVES}/{drive}"));
        wait_until("the drive in the pod", || self.drive(drive).is_some_and(|drive| drive.fault.is_none()));
    }

    fn await_copy_on(&self, drive: &str, volume: &Volume) {
        wait_until("a copy on the drive", || self.drive(drive).is_some_and(|drive| drive.copies == 1));
        wait_until("a whole volume", || {
            let status = self.status_of(volume);
            status["inSync"] == "3/3" && status["observed"].is_null()
        });
    }

    /// Makes a former copy, and recalls it as the manual says. The commands find the node's credentials.
    fn recall(&self, volume: &Volume) {
        let node = &self.fixture.nodes[NODE];
        let status = self.status_of(volume);
        let id = text(&status["view"]["volume"]);
        let object = format!("kubernetes:{SYSTEM}/{}", volume.name);
        node.host.run(&format!("{PROGRAM} replica clean --given-up --view {object} --yes"));
        let mut recall = node.host.command(&format!(
            "cd {DRIVES}/default/a && cp -aT {id} .former-{id}-7 && {PROGRAM} drive recall {id} --view {object} --yes 2>&1"
        ));
        let next_step = format!("`sealblk disk recover {object} --node {}`", node.name);
        // Upkeep may be quicker, and delete the former copy.
        wait_until("the recall", || {
            String::from_utf8_lossy(&recall.output().expect("running nsenter").stdout).contains(&next_step)
        });
        assert_eq!(self.status_of(volume)["view"]["history"]["evidence"]["diverged"], node.name);
    }

    fn status_of(&self, volume: &Volume) -> Value {
        self.fixture.cluster.get(SYSTEM, &format!("volumes.sealblk.io/{}", volume.name))["status"].take()
    }
}

/// The node of the guest, and of the drives.
const NODE: usize = 0;
const DRIVES: &str = "/var/lib/sealblk/_drives";
/// A device without a size fails all requests, while its file system stays mounted.
const PULL: &str = "\
truncate --size 0 /srv/first.img &&
losetup --set-capacity $(findmnt --noheadings --output SOURCE /var/lib/sealblk/_drives/default/a)";
