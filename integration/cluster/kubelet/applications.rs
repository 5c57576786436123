//! Databases on file systems, and a pod with a block device.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;
use std::thread;

use serde_json::{Value, json};
use support::nodes::succeed;
use support::wait_until;

use super::database::{Database, Load, Server, run_databases_on};
use super::fixture::{COMPONENT, COPIES, Fixture};
use super::node::PROGRAM;
use super::steps::Steps;
use super::{backups, monitoring, outages};
use crate::csi::clones::create_by;
use crate::csi::sidecars::{Volume, of};
use crate::csi::snapshot_calls::source;
use crate::kubernetes::deploy::create_claim;

/// The node on which the databases begin. It has a copy of each volume.
pub const HOME: usize = 0;
/// The node without copies.
pub const SPARE: usize = 3;
/// Text that the databases store.
const SECRET_TEXT: &str = "the tenant has written this";

/// A database under load.
struct Busy {
    name: &'static str,
    claim: Value,
    volume: Volume,
    server: Server,
    load: Load,
}

/// Two databases go through everything that can happen to their volumes. The cluster has no volume yet, and loses a node.
pub fn databases_lose_nothing(fixture: &mut Fixture, steps: &mut Steps) {
    give_nodes_small_disks(fixture);
    fixture.cluster.apply(include_str!("classes.yaml"));
    backups::install(fixture, SPARE);
    run_databases_on(fixture, HOME);
    let mut databases = thread::scope(|scope| {
        let fixture = &*fixture;
        let begin = |(name, class)| scope.spawn(move || begin(fixture, name, class));
        [("ext4", "ondat-encryption"), ("xfs", "xfs")].map(begin).map(|thread| thread.join().expect("a database"))
    });
    steps.done("two databases under load");

    for (event, node, command) in EVENTS {
        fixture.nodes[node].host.run(command);
        assert_unaware(fixture, &mut databases);
        steps.done(event);
    }
    fill_nodes_for_a_while(fixture, &databases[0].server);
    assert_unaware(fixture, &mut databases);
    steps.done("full nodes");

    // Only some hosts of tests let a mounted ext4 grow. A guest tests that.
    let larger = r#"{"spec": {"resources": {"requests": {"storage": "512Mi"}}}}"#;
    let [ext4, xfs] = &databases;
    fixture.cluster.kubectl(&[&["patch"], &of(&xfs.claim)[..], &["-p", larger]].concat());
    fixture.sidecars().expand(&xfs.volume, &xfs.claim);
    let found =
        rustix::fs::statvfs(fixture.await_container(&fixture.namespace, "xfs", "postgres").join("data")).unwrap();
    assert!(found.f_blocks * found.f_frsize > 400 << 20);
    steps.done("larger file system");
    restore_snapshot(fixture, ext4);
    assert_unaware(fixture, &mut databases);
    steps.done("database from a snapshot");
    restore_backup(fixture, &databases[0]);
    assert_unaware(fixture, &mut databases);
    steps.done("database from a backup");
    block_device_keeps_what_its_pod_writes(fixture);
    steps.done("pod with a block device");
    for node in &fixture.nodes[..COPIES] {
        node.host.run(&format!("! grep --recursive --files-with-matches '{SECRET_TEXT}' /var/lib/sealblk"));
    }

    let prometheus = monitoring::Prometheus::start(fixture);
    outages::pods_with_failed_mounts_are_replaced(fixture, steps);
    prometheus.assert_source_of_each_rule(fixture);
    drop(prometheus);
    steps.done("a source for each alert");
    fixture.cluster.kubectl(&["-n", &fixture.namespace, "delete", "statefulset", "restored", "saved"]);

    let loads = databases.map(|busy| outages::Loaded { name: busy.name, load: busy.load });
    outages::databases_and_controller_leave_a_node_that_is_cut_off(fixture, loads, steps);
    outages::reboot_without_a_drain_ends_databases_in_order(fixture, ["ext4", "xfs"], steps);
    for name in ["ext4", "xfs"] {
        assert_eq!(Database { fixture, name }.connect().query("select text from secrets"), SECRET_TEXT);
    }
}

/// Gives the copies of each node a disk that can be filled. The replica's next container has that disk.
fn give_nodes_small_disks(fixture: &Fixture) {
    let await_replicas = || {
        for node in &fixture.nodes[..COPIES] {
            let mut status = node.host.command(&format!("{PROGRAM} replica status /var/lib/sealblk"));
            wait_until("a replica", || status.output().expect("running nsenter").status.success());
        }
    };
    await_replicas();
    for node in &fixture.nodes[..COPIES] {
        node.host.run("mount -t tmpfs -o size=2G,mode=711 tmpfs /var/lib/sealblk");
        node.host.run(KILL_REPLICA);
    }
    await_replicas();
}

fn begin(fixture: &Fixture, name: &'static str, class: &str) -> Busy {
    let database = Database { fixture, name };
    let claim = database.create(class, "320Mi");
    let volume = fixture.sidecars().provision(&claim);
    let server = database.connect();
    server.prepare();
    server.query(&format!("create table secrets as select text '{SECRET_TEXT}'; checkpoint"));
    Busy { name, claim, volume, load: server.begin_load(), server }
}

/// Checks that the databases go on, and that neither a server nor a client has had an error.
fn assert_unaware(fixture: &Fixture, databases: &mut [Busy]) {
    for busy in databases {
        busy.server.await_progress();
        busy.load.assert_running();
        assert_eq!(Database { fixture, name: busy.name }.pod()["status"]["containerStatuses"][0]["restartCount"], 0);
    }
}

fn fill_nodes_for_a_while(fixture: &Fixture, server: &Server) {
    let nodes = &fixture.nodes[..COPIES];
    for node in nodes {
        node.host.run(FILL);
    }
    thread::scope(|scope| {
        let insert = scope.spawn(|| server.query("create table more as select generate_series(1, 200000); checkpoint"));
        let log = || nodes[HOME].host.run("journalctl --unit sealblk-csi --output cat");
        wait_until("a write that waits", || log().contains("disk is full"));
        let has_waited = !insert.is_finished();
        for node in nodes {
            node.host.run("mount -o remount,size=2G /var/lib/sealblk && rm /var/lib/sealblk/filling");
        }
        assert!(has_waited);
    });
}

/// Starts a third database from a snapshot of a busy one, beside it.
fn restore_snapshot(fixture: &Fixture, busy: &Busy) {
    let sidecars = fixture.sidecars();
    let before = busy.server.transactions();
    let snapshot = sidecars.driver.snapshot(&busy.volume.id, "monday").snapshot_id;
    let after = busy.server.transactions();
    let database = Database { fixture, name: "restored" };
    sidecars.provision_by(&database.create("sealblk-ext4", "400Mi"), |request| {
        let mut request = request.clone();
        request.volume_content_source = Some(source(&snapshot));
        create_by(&sidecars.driver, &request)
    });
    let server = database.connect();
    // Each of the two clients may have had a commit on the disk that the server had not shown yet.
    assert!((before..=after + 2).contains(&server.transactions()));
    server.assert_consistent();
}

/// Has the CronJob back the busy databases up, and starts another database on a restored PVC.
fn restore_backup(fixture: &Fixture, busy: &Busy) {
    let namespace = &fixture.namespace;
    let before = busy.server.transactions();
    let log = backups::back_up(fixture);
    let after = busy.server.transactions();
    assert_eq!(log.matches("backed up ").count(), 3, "{log}");
    let pvc = format!("{namespace}/data-{}-0", busy.name);
    backups::run_in_tools(fixture, &format!("backup restore-pvcs {pvc} /backups --name data-saved-0"));
    assert!(backups::run_in_tools(fixture, &format!("volume snapshots {pvc}")).contains("backup-"));
    assert!(backups::run_in_tools(fixture, "volume list --all").contains(&pvc));
    assert!(backups::run_in_tools(fixture, "node list").contains("node-c"));
    let status = backups::status_in_tools(fixture);
    assert!(status.contains("with all copies in sync") && status.contains("of PVCs each night"), "{status}");

    let database = Database { fixture, name: "saved" };
    database.create("sealblk-ext4", "320Mi");
    let server = database.connect();
    assert!((before..=after).contains(&server.transactions()));
    server.assert_consistent();
}

fn block_device_keeps_what_its_pod_writes(fixture: &Fixture) {
    let namespace = &fixture.namespace;
    let claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"namespace": namespace, "name": "block"},
        "spec": {
            "accessModes": ["ReadWriteOnce"], "volumeMode": "Block", "storageClassName": "sealblk-ext4",
            "resources": {"requests": {"storage": "1Mi"}},
        },
    });
    create_claim(&fixture.cluster, &claim);
    let volume = fixture.sidecars().provision(&claim);
    // udev makes this directory, and does not run on such a node.
    fixture.nodes[SPARE].host.run("mkdir --parents /run/udev");
    let start_pod = |name: &str, node: usize| {
        fixture.cluster.create(&json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"namespace": namespace, "name": name, "labels": {COMPONENT: name}},
            "spec": {
                "nodeName": fixture.nodes[node].name, "terminationGracePeriodSeconds": 0,
                "containers": [{
                    "name": "user", "image": "localhost/sleep:test",
                    "volumeDevices": [{"name": "disk", "devicePath": "/dev/xvda"}],
                }],
                "volumes": [{"name": "disk", "persistentVolumeClaim": {"claimName": "block"}}],
            },
        }));
        fixture.await_container(namespace, name, "user").join("dev/xvda")
    };
    let content = file_system_with_label("root");
    File::options().write(true).open(start_pod("writer", SPARE)).unwrap().write_all_at(&content, 0).unwrap();
    node_does_not_interpret_the_device(fixture, &volume, &content);
    fixture.delete_pod("writer", SPARE);
    assert!(fs::read(start_pod("reader", 1)).unwrap() == content);
    fixture.delete_pod("reader", 1);
}

/// One MiB that udev would recognize.
fn file_system_with_label(label: &str) -> Vec<u8> {
    let image = tempfile::NamedTempFile::new().unwrap();
    succeed(Command::new("mkfs.ext2").args(["-q", "-L", label]).arg(image.path()).arg("1M"));
    fs::read(image.path()).unwrap()
}

/// Has udev's own program apply the node's rules to the volume's device, and to the kubelet's loop device on it.
fn node_does_not_interpret_the_device(fixture: &Fixture, volume: &Volume, content: &[u8]) {
    let host = &fixture.nodes[SPARE].host;
    let has_label = |device: &str| {
        let found = host.run(&format!("udevadm test --action change /sys/block/$(basename {device}) 2>/dev/null"));
        found.contains("/dev/disk/by-label/root")
    };
    fs::write(host.path("srv/own"), content).unwrap();
    let own = host.run("losetup --find --show /srv/own");
    let is_own_labelled = has_label(own.trim());
    host.run(&format!("losetup --detach {own}"));
    assert!(is_own_labelled);
    assert!(!has_label("$(readlink /run/sealblk/csi/*/device)"));
    let of_kubelet = host.run(&format!("losetup --list --noheadings --output NAME,BACK-FILE | grep {}", volume.name));
    assert!(!has_label(of_kubelet.split(' ').next().unwrap()));
}

/// What an application must not notice, each with the node on which a command brings it about.
const EVENTS: [(&str, usize, &str); 4] = [
    ("killed disks", HOME, "pkill -KILL --full 'sealblk [s]erve'"),
    ("killed driver", HOME, "systemctl kill --kill-whom main --signal KILL sealblk-csi"),
    ("upgraded disks", HOME, UPGRADE),
    ("killed replica", 1, KILL_REPLICA),
];
/// A driver that is just starting would begin the upgrade, and be stopped before it can log the end.
const UPGRADE: &str = "\
systemctl stop sealblk-csi && cd /home/kubernetes/bin && cp sealblk new && mv new sealblk && systemctl start sealblk-csi
timeout 180 sh -c 'until [ $(journalctl --unit sealblk-csi | grep --count new.version) = 2 ]; do sleep 0.2; done'";
const KILL_REPLICA: &str = "pkill -KILL --full 'sealblk [r]eplica'";
const FILL: &str = "\
mount -o remount,size=$(($(df --output=used /var/lib/sealblk | tail -n 1) + 20000))k /var/lib/sealblk
! cat /dev/zero >/var/lib/sealblk/filling";
