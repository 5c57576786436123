//! All storage nodes are replaced, and die, and nobody types a command of sealblk.
//!
//! No kubelet runs here, so the test marks the guards' pods as running. `kubectl drain` and Kubernetes' own controllers
//! are the real ones.

use std::fs;
use std::net::Ipv4Addr;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use csi::messages::*;
use serde_json::{Value, json};
use support::clones::golden;
use support::nodes::free_ports;
use support::timing::repeat_if_late;
use support::wait_until;

use super::clones::create;
use super::fixture::{Fixture, LABEL, SIZE};
use super::guests::verify_during;
use crate::kubernetes::controller::{SYSTEM, condition};
use crate::volumes::fixture::{NODES, name, succeed};

/// The node of the controller and of the guests. It has no replica.
const GUESTS: usize = NODES;

/// A cluster whose nodes all run the driver.
struct Upkept {
    fixture: Fixture,
    metrics_port: u16,
}

/// The ids of one volume of each kind. All but the served one have the content `golden()`.
struct Kinds {
    served: String,
    idle: String,
    /// The snapshot of a volume that was deleted.
    snapshot: String,
    /// The clone of a parent that was deleted with its snapshot.
    clone: String,
}

impl Upkept {
    fn start(options: &[&str]) -> Upkept {
        let metrics_port = free_ports(1)[0];
        let listen = format!("--metrics-listen=127.0.0.1:{metrics_port}");
        let mut fixture = Fixture::start_with(&[options, &[listen.as_str()]].concat());
        for node in 0..=NODES {
            fixture.start_node(node);
        }
        Upkept { fixture, metrics_port }
    }

    fn make_all_kinds(&self) -> Kinds {
        let fixture = &self.fixture;
        let [served, idle, kept, parent] = ["pvc-served", "pvc-idle", "pvc-kept", "pvc-parent"].map(|name| {
            let id = fixture.create(name);
            fixture.import(&id, &golden());
            id
        });
        let snapshot = fixture.controller().snapshot(&kept, "monday").snapshot_id;
        fixture.delete_volume(&kept);
        let origin = fixture.controller().snapshot(&parent, "tuesday").snapshot_id;
        let clone = create(fixture, &fixture.restore_request("pvc-clone", &origin)).volume_id;
        fixture.delete_volume(&parent);
        fixture.controller().delete_snapshot(&origin);
        Kinds { served, idle, snapshot, clone }
    }

    /// Runs `work` while a guest writes to the served volume and compares. Then checks every sector of all volumes.
    fn keep_all_data(&mut self, kinds: &Kinds, work: impl FnOnce(&mut Upkept) + Send) {
        let mut guest = self.fixture.boot(GUESTS, &kinds.served);
        verify_during(&mut guest, golden(), || work(self));
        let restored = create(&self.fixture, &self.fixture.restore_request("pvc-restored", &kinds.snapshot));
        for id in [&kinds.idle, &kinds.clone, &restored.volume_id] {
            self.fixture.assert_content(id, &golden(), SIZE);
        }
    }

    fn add_node(&mut self) -> usize {
        let node = self.fixture.add_storage_node();
        self.fixture.start_node(node);
        node
    }

    /// Ends all processes of a node at once, and destroys its disk.
    fn destroy(&mut self, node: usize) {
        self.fixture.kill_driver(&format!("node-{node}"));
        self.fixture.cluster.kill_replica(node);
        fs::remove_dir_all(self.fixture.cluster.copies(node)).expect("the node's copies");
    }

    fn kubectl(&self, line: &str) -> String {
        self.fixture.cluster.cluster.kubectl(&line.split(' ').collect::<Vec<_>>())
    }

    fn volumes(&self) -> Vec<Value> {
        self.fixture.cluster.cluster.get(SYSTEM, "volumes.sealblk.io")["items"].as_array().expect("a list").clone()
    }

    fn status(&self, object: &str) -> Value {
        self.fixture.cluster.cluster.get(SYSTEM, &format!("volumes.sealblk.io/{object}"))["status"].clone()
    }

    /// Waits until every volume has three copies in sync, none of them on these nodes.
    fn await_whole_without(&self, nodes: &[usize]) {
        let is_whole = |volume: &Value| {
            let status = &volume["status"];
            let listed = status["nodes"].as_str().unwrap_or_default();
            let has_moved = nodes.iter().all(|node| !listed.contains(&name(*node)));
            status["inSync"] == "3/3" && status["observed"].is_null() && has_moved
        };
        wait_until("whole volumes", || self.volumes().iter().all(is_whole));
    }

    /// The names of the guards' pods on a node.
    fn guards_on(&self, node: usize) -> String {
        self.kubectl(&format!("-n {SYSTEM} get pods -o name --field-selector spec.nodeName={}", name(node)))
    }

    /// Begins to drain a node, whose guard runs by then.
    fn drain(&self, node: usize) -> Child {
        wait_until("a guard", || !self.guards_on(node).is_empty());
        let status = json!({"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}});
        self.kubectl(&format!("-n {SYSTEM} patch {} --subresource=status -p {status}", self.guards_on(node).trim()));
        let cluster = &self.fixture.cluster.cluster;
        let mut drain = Command::new(cluster.kubectl_path());
        drain.arg("--kubeconfig").arg(cluster.admin_kubeconfig());
        drain.args([
            "drain",
            &name(node),
            "--ignore-daemonsets",
            "--delete-emptydir-data",
            "--grace-period=0",
            "--timeout=170s",
        ]);
        drain.stdout(Stdio::null()).spawn().expect("kubectl")
    }

    /// The value of a metric of the controller, in the first line that has all these parts.
    fn metric(&self, parts: &[&str]) -> Option<u64> {
        use std::io::{Read, Write};
        let mut stream = std::net::TcpStream::connect((Ipv4Addr::LOCALHOST, self.metrics_port)).expect("metrics");
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").expect("a request");
        let mut text = String::new();
        stream.read_to_string(&mut text).expect("an answer");
        let line = text.lines().find(|line| !line.starts_with('#') && parts.iter().all(|part| line.contains(part)))?;
        line.rsplit(' ').next()?.parse().ok()
    }

    /// How many requests the controller has made, without watches.
    fn requests(&self) -> usize {
        let requests = self.fixture.cluster.cluster.requests();
        let own = requests.iter().filter(|request| request.user.ends_with(":sealblk-csi") && request.verb != "watch");
        // The search for parents is one request for all volumes, and so is the renewal of the controller's Lease.
        own.filter(|request| !request.uri.contains("has-clones") && !request.uri.contains("/leases/")).count()
    }
}

#[test]
fn drain_waits_until_the_copy_of_a_hard_volume_has_moved() {
    let mut upkept = Upkept::start(&[]);
    let _controllers = upkept.fixture.cluster.cluster.start_controller_manager();
    let mut request = upkept.fixture.create_request("pvc-hard");
    request.parameters.insert("failureMode".to_owned(), "hard".to_owned());
    let id = create(&upkept.fixture, &request).volume_id;
    upkept.fixture.import(&id, &golden());
    let mut guest = upkept.fixture.boot(GUESTS, &id);
    verify_during(&mut guest, golden(), || {
        let mut drain = upkept.drain(0);
        let events = || upkept.kubectl("-n default get events --field-selector reason=DrainWaits -o json");
        wait_until("the reason for the wait", || events().contains("need all copies in the failure mode hard"));
        assert!(drain.try_wait().unwrap().is_none());
        upkept.add_node();
        assert!(drain.wait().unwrap().success());
        assert!(!upkept.status("pvc-hard")["nodes"].as_str().unwrap().contains(&name(0)));
        upkept.destroy(0);
    });
}

mod tier_long {
    use super::*;

    #[test]
    fn all_nodes_are_replaced_by_adding_draining_and_deleting() {
        let mut upkept = Upkept::start(&[]);
        let _controllers = upkept.fixture.cluster.cluster.start_controller_manager();
        let kinds = upkept.make_all_kinds();
        upkept.keep_all_data(&kinds, |upkept| {
            assert!(upkept.drain(0).wait().unwrap().success());
            assert!(
                upkept.volumes().iter().all(|volume| volume["status"]["view"]["members"][3].is_null()),
                "no copy moves"
            );
            upkept.destroy(0);
            upkept.kubectl("delete node node-a");

            // There is no node for a new copy yet.
            let mut drain = upkept.drain(1);
            let events = || upkept.kubectl("-n default get events --field-selector reason=DrainWaits -o json");
            wait_until("the reason for the wait", || {
                events().contains("2/3: node-a is lost; no node can take a new copy")
            });
            assert!(drain.try_wait().unwrap().is_none());
            upkept.add_node();
            assert!(drain.wait().unwrap().success());
            upkept.destroy(1);
            upkept.kubectl("delete node node-b");

            upkept.add_node();
            assert!(upkept.drain(2).wait().unwrap().success());
            upkept.destroy(2);
            upkept.kubectl("delete node node-c");
            upkept.add_node();
            upkept.await_whole_without(&[0, 1, 2]);
        });
    }

    #[test]
    fn nodes_die_one_by_one_and_every_status_says_so() {
        repeat_if_late(|timing| {
            let mut upkept = Upkept::start(&["--replace-after=2s"]);
            let kinds = upkept.make_all_kinds();
            let cluster = &upkept.fixture.cluster;
            let namespace = cluster.namespace.clone();
            cluster.cluster.create(&json!({
                "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"namespace": namespace, "name": "disk"},
                "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "64Mi"}},
                         "storageClassName": "", "volumeName": "pvc-idle"},
            }));
            let pvc = |upkept: &Upkept| upkept.fixture.cluster.cluster.get(&namespace, "persistentvolumeclaims/disk");
            upkept.keep_all_data(&kinds, |upkept| {
                upkept.destroy(0);
                let lost = Instant::now();
                wait_until("a true status", || {
                    upkept.volumes().iter().all(|volume| volume["status"]["inSync"] == "2/3")
                });
                timing.expect_below("a true status of all volumes", lost.elapsed(), Duration::from_secs(30));
                assert_eq!(upkept.status("pvc-kept")["nodes"].as_str().unwrap().len(), "node-b,node-c".len());
                assert_eq!(upkept.status("pvc-clone")["observed"]["origin"], "2/3");
                let message = condition(&pvc(upkept), "sealblk.io/Degraded")["message"].to_string();
                assert!(message.contains("2 of 3 copies are in sync: node-a"), "{message}");
                assert_eq!(upkept.metric(&["upkeep_copies_in_sync", "pvc-parent"]), Some(2));
                assert_eq!(upkept.metric(&["upkeep_origin_copies_in_sync", "pvc-clone"]), Some(2));
                assert_eq!(upkept.metric(&["upkeep_node_answers", "node-a"]), Some(0));

                upkept.add_node();
                upkept.await_whole_without(&[0]);
                assert!(!pvc(upkept)["status"].to_string().contains("Degraded"));
                for node in [1, 2] {
                    upkept.add_node();
                    upkept.destroy(node);
                    upkept.await_whole_without(&[node]);
                }
            });
        });
    }

    #[test]
    fn nodes_come_back_empty_leave_by_label_and_clean_up_after_themselves() {
        let mut upkept = Upkept::start(&[]);
        let [kept, deleted] = ["pvc-kept", "pvc-deleted"].map(|name| upkept.fixture.create(name));
        upkept.fixture.import(&kept, &golden());
        let copies_on = |upkept: &Upkept, node| {
            let entries = fs::read_dir(upkept.fixture.cluster.copies(node)).unwrap().flatten();
            entries.filter(|entry| entry.path().is_dir()).count()
        };
        wait_until("the guards", || (0..NODES).all(|node| !upkept.guards_on(node).is_empty()));
        let round = |upkept: &Upkept| upkept.metric(&["upkeep_round_timestamp"]).unwrap();
        let await_rounds = |upkept: &Upkept| {
            let last = round(upkept);
            wait_until("two rounds", || round(upkept) > last + 5);
        };
        let are_rounds_quiet = || {
            let before = upkept.requests();
            await_rounds(&upkept);
            upkept.requests() == before
        };
        wait_until("the one look at the controllers' pods", || {
            let requests = upkept.fixture.cluster.cluster.requests();
            requests.iter().any(|request| request.uri.contains("component%3Dcontroller"))
        });
        wait_until("the last requests for the new volumes", are_rounds_quiet);
        assert!(are_rounds_quiet(), "whole volumes cost the API server nothing");

        // A snapshot is taken while a node reboots, and another node is installed anew under its name.
        upkept.fixture.cluster.kill_replica(0);
        upkept.fixture.controller().snapshot(&kept, "monday");
        upkept.fixture.cluster.start_replica(0);
        upkept.await_whole_without(&[]);
        upkept.destroy(1);
        fs::create_dir(upkept.fixture.cluster.copies(1)).unwrap();
        upkept.fixture.cluster.start_replica(1);
        upkept.fixture.start_node(1);
        wait_until("new copies", || copies_on(&upkept, 1) == 2);
        upkept.await_whole_without(&[]);

        // The deletion of a volume does not wait for a deleted node, which removes its copy when it returns.
        upkept.fixture.cluster.kill_replica(2);
        upkept.kubectl("delete node node-c");
        let request = DeleteVolumeRequest { volume_id: deleted, secrets: upkept.fixture.secrets.clone() };
        upkept.fixture.controller().call::<()>("Controller/DeleteVolume", &request).unwrap();
        assert_eq!(upkept.volumes().len(), 1);
        upkept.fixture.cluster.start_replica(2);
        upkept.fixture.register(2);
        wait_until("the end of the leftover", || copies_on(&upkept, 2) == 1);

        upkept.add_node();
        upkept.kubectl(&format!("label node node-a {LABEL}-"));
        assert!(upkept.kubectl("get node node-a --show-labels").contains("sealblk-copies"), "its replica has to stay");
        upkept.await_whole_without(&[0]);
        upkept.add_node();
        upkept.kubectl("annotate node node-b sealblk.io/evacuate=true");
        upkept.await_whole_without(&[0, 1]);
        wait_until("empty nodes", || copies_on(&upkept, 0) + copies_on(&upkept, 1) == 0);
        wait_until("a plain node", || !upkept.kubectl("get node node-a --show-labels").contains("sealblk"));
        upkept.fixture.assert_content(&kept, &golden(), SIZE);
    }

    #[test]
    fn scrub_repairs_an_idle_volume_and_makes_way_for_a_machine_and_for_a_deletion() {
        repeat_if_late(|timing| {
            let upkept = Upkept::start(&["--scrub-every=1s"]);
            let small = upkept.fixture.create("pvc-small");
            // The import takes the volume from any scrub.
            upkept.fixture.import(&small, &golden());
            let volume = upkept.status("pvc-small")["view"]["volume"].as_str().unwrap().to_owned();
            let data = |node| upkept.fixture.cluster.copies(node).join(&volume).join("data");
            let file = fs::File::options().write(true).open(data(1)).unwrap();
            std::os::unix::fs::FileExt::write_all_at(&file, &[0xEE; 4096], 8192).unwrap();
            file.sync_all().unwrap();
            wait_until("equal copies", || fs::read(data(0)).unwrap() == fs::read(data(1)).unwrap());
            upkept.fixture.assert_content(&small, &golden(), SIZE);
            upkept.fixture.delete_volume(&small);

            let capacity_range = Some(CapacityRange { required_bytes: 8 << 30, limit_bytes: 0 });
            let request = CreateVolumeRequest { capacity_range, ..upkept.fixture.create_request("pvc-large") };
            let large = create(&upkept.fixture, &request).volume_id;
            // A scrub passes over holes. These zeros give it something to read.
            let volume = upkept.status("pvc-large")["view"]["volume"].as_str().unwrap().to_owned();
            let data = upkept.fixture.cluster.copies(0).join(volume).join("data");
            let mut file = fs::File::options().write(true).open(data).unwrap();
            let zeros = vec![0; 1 << 20];
            for _ in 0..1024 {
                std::io::Write::write_all(&mut file, &zeros).unwrap();
            }
            file.sync_all().unwrap();
            let await_repair = || {
                let is_repair =
                    |view: &Value| view["writer"]["attachment"].as_str().is_some_and(|id| id.starts_with("6d656e64"));
                wait_until("a repair", || is_repair(&upkept.status("pvc-large")["view"]));
                let status =
                    || succeed(upkept.fixture.cluster.command("replica").args(["status", "node-a", "--json"])).stdout;
                wait_until("its connection", || {
                    String::from_utf8_lossy(&status()).replace(' ', "").contains("\"connections\":1")
                });
            };
            await_repair();
            let began = Instant::now();
            let mut guest = upkept.fixture.boot(GUESTS, &large);
            guest.write(0, &[7; 4096]);
            timing.expect_below("the machine's first write", began.elapsed(), Duration::from_secs(20));
            drop(guest);
            upkept
                .fixture
                .node(GUESTS)
                .succeed::<()>("Node/NodeUnstageVolume", &upkept.fixture.unstage_request(&large));
            await_repair();
            upkept.fixture.delete_volume(&large);
            assert_eq!(upkept.fixture.copies().len(), 0);
        });
    }
}
