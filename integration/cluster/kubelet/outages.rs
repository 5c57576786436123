//! The faults from which databases come back while nobody types a command.

use std::process::Stdio;

use csi::notices::tag;
use serde_json::Value;
use support::wait_until;

use super::applications::{HOME, SPARE};
use super::database::{Database, Load, run_databases_on};
use super::fixture::{COMPONENT, Fixture};
use super::steps::Steps;
use super::{backups, registrar};
use crate::kubernetes::controller::{SYSTEM, condition};

/// A database, and the clients that write to it.
pub struct Loaded {
    pub name: &'static str,
    pub load: Load,
}

/// One database loses its bridge, and the file system of another shuts down.
pub fn pods_with_failed_mounts_are_replaced(fixture: &Fixture, steps: &mut Steps) {
    let databases = ["restored", "saved"].map(|name| Database { fixture, name });
    let pods = databases.each_ref().map(Database::pod);
    let transactions = databases.each_ref().map(|database| database.connect().transactions());
    let [unmapped, shut_down] = databases.each_ref().map(|database| tag(&database.volume()));
    let host = &fixture.nodes[HOME].host;
    host.run(&format!("pkill -KILL --full 'sealblk [m]ap /run/sealblk/csi/{unmapped}'"));
    host.run(&format!("xfs_io -x -c shutdown {}", staging_of(&shut_down)));

    for (index, cause) in ["the block device has failed", "the file system has shut down"].into_iter().enumerate() {
        let database = &databases[index];
        database.await_pod_after(&pods[index]);
        let server = database.connect();
        assert_eq!(server.transactions(), transactions[index]);
        server.query("create table after_failure (); checkpoint");
        assert!(events_of(fixture, &format!("data-{}-0", database.name)).contains(cause));
    }
    steps.done("new pods after a failed device and a failed file system");
}

/// The node of the databases also has a copy of each volume, the pod of the tools, and the controller that leads.
pub fn databases_and_controller_leave_a_node_that_is_cut_off(fixture: &Fixture, loads: [Loaded; 2], steps: &mut Steps) {
    let home = &fixture.nodes[HOME];
    backups::move_tools(fixture, &home.name);
    move_leader_home(fixture);
    run_databases_on(fixture, SPARE);
    let databases = loads.each_ref().map(|loaded| Database { fixture, name: loaded.name });
    let pods = databases.each_ref().map(Database::pod);
    let volume = databases[0].volume();
    steps.done("leading controller on node-a");

    home.set_connected(false);
    let late = format!("dd if=/dev/zero of={}/postgres/late bs=4k count=1 conv=fsync", staging_of(&tag(&volume)));
    let mut late_writer = home.host.command(&late).stderr(Stdio::null()).spawn().expect("running nsenter");
    wait_until("another leader", || fixture.leader().is_some_and(|pod| !is_home(fixture, &pod)));
    steps.done("another controller leads");
    let object = format!("volumes.sealblk.io/{}", volume.split_once('/').expect("an id").1);
    wait_until("a true status", || fixture.cluster.get(SYSTEM, &object)["status"]["inSync"] == "2/3");
    steps.done("another controller at work");
    let node = format!("node/{}", home.name);
    wait_until("NotReady", || condition(&fixture.cluster.get("", &node), "Ready")["status"] != "True");
    steps.done("node-a is not ready");

    for (database, pod) in databases.iter().zip(&pods) {
        database.await_pod_after(pod);
        database.connect().query("create table after_move ()");
    }
    steps.done("databases commit on node-d");
    for (database, Loaded { name, load }) in databases.iter().zip(loads) {
        let committed = load.committed();
        let server = database.connect();
        assert!(committed > 0 && server.transactions() >= committed, "{name} lacks some of {committed} transactions");
        assert!(events_of(fixture, &format!("{name}-0")).contains("Fenced"));
    }
    let controllers = ["-n", SYSTEM, "get", "pods", "-l", &format!("{COMPONENT} in (csi, controller)"), "-o", "json"];
    wait_until("two of each controller on other nodes", || {
        let pods: Value = serde_json::from_str(&fixture.cluster.kubectl(&controllers)).expect("a list");
        let running = pods["items"].as_array().expect("pods").iter().filter(|pod| pod["status"]["phase"] == "Running");
        running.filter(|pod| !is_home(fixture, pod)).count() == 4
    });
    let status = backups::status_in_tools(fixture);
    assert!(status.contains("node node-a: does not answer"), "{status}");
    steps.done("status from the tools on another node");

    home.set_connected(true);
    wait_until("the end of the late write", || late_writer.try_wait().expect("its state").is_some());
    assert!(!late_writer.wait().expect("its status").success());
    assert!(!fixture.await_container(&fixture.namespace, databases[0].name, "postgres").join("data/late").exists());
    wait_until("node-a without disks", || home.has_no_disk());
    databases.iter().for_each(|database| database.connect().assert_consistent());
    steps.done("node-a is back, and has written nothing");
}

/// The node has no copy, so the last writes of the databases need the network.
pub fn reboot_without_a_drain_ends_databases_in_order(
    fixture: &mut Fixture,
    names: [&'static str; 2],
    steps: &mut Steps,
) {
    fixture.nodes[SPARE].host.shut_down();
    steps.done("shutdown of node-d");
    fixture.nodes[SPARE].boot_again();
    registrar::register(&fixture.nodes[SPARE]);
    for name in names {
        Database { fixture, name }.connect();
        let logs = ["-n", &fixture.namespace, "logs", &format!("{name}-0")];
        let log = || String::from_utf8_lossy(&fixture.cluster.try_kubectl(&logs).stdout).into_owned();
        wait_until("a start after a clean end", || log().contains("database system was shut down at"));
    }
    steps.done("databases after the reboot of node-d");
}

/// Leaves one controller on the node of the databases, and has it lead.
fn move_leader_home(fixture: &Fixture) {
    let cluster = &fixture.cluster;
    let home = &fixture.nodes[HOME].name;
    let controllers = |node: String| {
        let selectors = ["-l", &format!("{COMPONENT}=csi"), "--field-selector", &node];
        let names = cluster.kubectl(&[&["-n", SYSTEM, "get", "pods", "-o", "name"], &selectors[..]].concat());
        names.lines().map(str::to_owned).collect::<Vec<_>>()
    };
    let replace = |pod: &str| {
        cluster.kubectl(&["-n", SYSTEM, "delete", "--grace-period=1", pod]);
        cluster.kubectl(&["-n", SYSTEM, "rollout", "status", "deployment/sealblk-csi", "--timeout=180s"]);
    };
    if let [first, _] = &controllers(format!("spec.nodeName!={home}"))[..] {
        let others = format!("kubernetes.io/hostname!={home}");
        cluster.kubectl(&["taint", "nodes", "-l", &others, "test=true:NoSchedule"]);
        replace(first);
        cluster.kubectl(&["taint", "nodes", "-l", &others, "test-"]);
    }
    wait_until("a leader on node-a", || match fixture.leader() {
        Some(pod) if is_home(fixture, &pod) => true,
        Some(pod) => {
            replace(&format!("pod/{}", pod["metadata"]["name"].as_str().expect("a name")));
            false
        }
        None => false,
    });
    assert_eq!(controllers(format!("spec.nodeName={home}")).len(), 1);
}

fn is_home(fixture: &Fixture, pod: &Value) -> bool {
    pod["spec"]["nodeName"] == fixture.nodes[HOME].name.as_str()
}

/// The words by which a shell on the node finds where the disk with this tag is staged.
fn staging_of(tag: &str) -> String {
    format!("$(findmnt --first-only --noheadings --output TARGET --source $(readlink /run/sealblk/csi/{tag}/device))")
}

fn events_of(fixture: &Fixture, object: &str) -> String {
    let selector = format!("involvedObject.name={object}");
    fixture.cluster.kubectl(&["-n", &fixture.namespace, "get", "events", "--field-selector", &selector])
}
