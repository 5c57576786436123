//! Three nodes without a spare are rebooted, shut down and lose their power, under a pod that verifies its data.

use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;
use support::wait_until;

use super::fixture::{COMPONENT, COPIES, Fixture};
use super::host::run_isolated;
use super::node::Node;
use super::registrar;
use super::steps::Steps;
use crate::kubernetes::commands::{documented, replaced, run_commands};
use crate::kubernetes::controller::SYSTEM;

mod tier_long {
    use super::*;

    #[test]
    fn nodes_are_rebooted_in_turn_and_shut_down_in_each_way() {
        run_isolated(|| {
            let mut site = Site::start();
            site.shut_down_all("power-off without a drain", |fixture| {
                fixture.nodes.iter().for_each(|node| node.host.begin_shutdown());
            });
            site.shut_down_all("power-off that reaches the pod's node last", |fixture| {
                let pod = fixture.cluster.get(&fixture.namespace, POD);
                let is_home = |node: &&Node| pod["spec"]["nodeName"] == node.name.as_str();
                fixture.nodes.iter().filter(|node| !is_home(node)).for_each(|node| node.host.begin_shutdown());
                thread::sleep(Duration::from_secs(25));
                fixture.nodes.iter().filter(is_home).for_each(|node| node.host.begin_shutdown());
            });
            site.shut_down_all("power-off that signals all containers at once", |fixture| {
                fixture.nodes.iter().for_each(|node| drop(node.host.run(SIGNAL_REPLICA_AT_SHUTDOWN)));
                fixture.nodes.iter().for_each(|node| node.host.begin_shutdown());
            });
            site.shut_down_all("graceful node shutdown", |fixture| {
                fixture.nodes.iter().for_each(|node| drop(node.host.run(ENABLE_GRACEFUL_SHUTDOWN)));
                fixture.nodes.iter().for_each(|node| drop(node.host.run(ASK_LOGIND_FOR_A_REBOOT)));
            });
            site.shut_down_all("drain of all nodes", |fixture| {
                fixture.nodes.iter().for_each(|node| drop(node.host.run(DISABLE_GRACEFUL_SHUTDOWN)));
                run_commands(&fixture.cluster, &documented(PAGE, "## Shut all nodes down"));
                fixture.nodes.iter().for_each(|node| node.host.begin_shutdown());
            });
            (0..COPIES).for_each(|node| site.reboot(node));
        });
    }

    #[test]
    fn pod_moves_after_a_blackout_whichever_node_stays_away() {
        run_isolated(|| {
            let mut site = Site::start();
            let home = site.node_of_pod();
            // The pod stays where it is in the first two.
            for away in [1, 2, 0].map(|distance| (home + distance) % COPIES) {
                site.black_out(away);
            }
        });
    }
}

/// The cluster with its pod.
struct Site {
    fixture: Fixture,
    /// The name of the pod's `Volume`.
    volume: String,
    steps: Steps,
}

/// What a container has said since its start.
#[derive(Debug, PartialEq)]
struct Log {
    container: String,
    /// The lines that the journal had at the start.
    found: u64,
    /// The lines that the last orderly end has saved.
    saved: Option<u64>,
    flushed: u64,
}

impl Site {
    fn start() -> Site {
        let mut steps = Steps::begin();
        let fixture = Fixture::start_without_spare();
        let labels = json!({COMPONENT: "journal"});
        let container = json!({
            "name": "journal", "image": "localhost/sleep:test", "command": ["/busybox", "sh", "-c", include_str!("journal").replace('$', "$$")],
            "volumeMounts": [{"name": "data", "mountPath": "/data"}],
        });
        let claim = json!({
            "accessModes": ["ReadWriteOnce"], "storageClassName": "sealblk-ext4", "resources": {"requests": {"storage": "128Mi"}},
        });
        fixture.cluster.create(&json!({
            "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"namespace": fixture.namespace, "name": "journal"},
            "spec": {
                "selector": {"matchLabels": labels},
                "template": {"metadata": {"labels": labels}, "spec": {"containers": [container]}},
                "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": claim}],
            },
        }));
        wait_until("its claim", || fixture.cluster.exists(&fixture.namespace, CLAIM));
        let volume = fixture.sidecars().provision(&fixture.cluster.get(&fixture.namespace, CLAIM)).name;
        steps.done("cluster of three nodes");
        let site = Site { fixture, volume, steps };
        site.await_log(None);
        site
    }

    /// Shuts all nodes down as `begin` does, and boots them again. The pod has to have saved its state.
    fn shut_down_all(&mut self, way: &str, begin: fn(&Fixture)) {
        let before = self.await_log(None);
        begin(&self.fixture);
        self.fixture.nodes.iter_mut().for_each(|node| node.host.await_shutdown());
        self.steps.done(way);
        self.boot(0..COPIES);
        run_commands(&self.fixture.cluster, &documented(PAGE, "After the boot"));
        let after = self.await_log(Some(&before));
        assert!(after.saved >= Some(before.flushed), "{way}: {before:?}, and then {after:?}");
        self.await_whole();
        self.steps.done("the pod has its saved state");
    }

    fn reboot(&mut self, node: usize) {
        let before = self.await_log(None);
        let is_home = self.node_of_pod() == node;
        let name = self.fixture.nodes[node].name.clone();
        run_commands(&self.fixture.cluster, &replaced(&documented(PAGE, "## Reboot a node"), "node-a", &name));
        let drained = self.await_log(is_home.then_some(&before));
        let began = Instant::now();
        self.fixture.nodes[node].host.shut_down();
        assert!(began.elapsed() < LONE_SHUTDOWN_TIME_MAX, "a node has waited for a pod that does not need it");
        wait_until("writes without the node", || self.await_log(None).flushed > drained.flushed + 100);
        self.boot([node]);
        self.fixture.cluster.kubectl(&["uncordon", &name]);
        self.await_whole();
        assert_eq!(self.await_log(None).container, drained.container);
        self.steps.done(&format!("drain and reboot of {name}"));
    }

    /// Cuts the power of another node and some seconds later that of all, so that the volume has one copy in sync without `away`.
    fn black_out(&mut self, away: usize) {
        let home = self.node_of_pod();
        let first = (0..COPIES).find(|node| ![home, away].contains(node)).expect("a third node");
        self.fixture.nodes[first].host.cut_power();
        thread::sleep(Duration::from_secs(10));
        let before = self.await_log(None);
        self.fixture.nodes.iter_mut().for_each(|node| node.host.cut_power());
        self.boot((0..COPIES).filter(|node| *node != away));
        self.steps.done(&format!("blackout, and a boot without {}", self.fixture.nodes[away].name));
        let booted = Instant::now();
        self.await_log(Some(&before));
        assert!(booted.elapsed() < RETURN_TIME_MAX, "the pod was down for {:?} after the boot", booted.elapsed());
        self.steps.done(if home == away { "the pod has moved" } else { "the pod runs again" });
        self.boot([away]);
        self.await_whole();
        self.steps.done("three copies");
    }

    fn boot(&mut self, nodes: impl IntoIterator<Item = usize> + Clone) {
        nodes.clone().into_iter().for_each(|node| self.fixture.nodes[node].boot_again());
        nodes.into_iter().for_each(|node| registrar::register(&self.fixture.nodes[node]));
    }

    fn await_whole(&self) {
        wait_until("three copies", || {
            let status = &self.fixture.cluster.get(SYSTEM, &format!("volumes.sealblk.io/{}", self.volume))["status"];
            status["inSync"] == "3/3" && status["observed"].is_null()
        });
    }

    fn node_of_pod(&self) -> usize {
        let pod = self.fixture.cluster.get(&self.fixture.namespace, POD);
        self.fixture.nodes.iter().position(|node| pod["spec"]["nodeName"] == node.name.as_str()).expect("its node")
    }

    /// Waits for a container that writes. It has to be another one than the `earlier` one, and to have found all lines of that.
    fn await_log(&self, earlier: Option<&Log>) -> Log {
        let mut log = None;
        wait_until("a pod that writes", || {
            log = self.read_log().filter(|log| earlier.is_none_or(|earlier| earlier.container != log.container));
            log.is_some()
        });
        let log = log.expect("its log");
        assert!(earlier.is_none_or(|earlier| log.found >= earlier.flushed), "{earlier:?}, and then {log:?}");
        log
    }

    fn read_log(&self) -> Option<Log> {
        let namespace = &self.fixture.namespace;
        let container = || {
            let pod = self.fixture.find(namespace, POD)?;
            Some(pod["status"]["containerStatuses"][0]["containerID"].as_str()?.to_owned())
        };
        let before = container()?;
        let output = self.fixture.cluster.try_kubectl(&["-n", namespace, "logs", POD, "--request-timeout=5s"]);
        let said = String::from_utf8_lossy(&output.stdout);
        assert!(!said.contains("cmp:") && !said.contains("differ"), "the journal is damaged: {said}");
        let (found, saved) = said.lines().next()?.strip_prefix("found ")?.split_once(" saved")?;
        let flushed = said.lines().rev().find_map(|line| line.strip_prefix("flushed "))?.parse().ok()?;
        let log =
            Log { container: container()?, found: found.parse().ok()?, saved: saved.trim().parse().ok(), flushed };
        (log.container == before).then_some(log)
    }
}

const PAGE: &str = "kubernetes/nodes.md";
const POD: &str = "pod/journal-0";
const CLAIM: &str = "pvc/data-journal-0";
/// A node counts as lost after 40 s, and the kubelet needs some more to start a pod.
const RETURN_TIME_MAX: Duration = Duration::from_secs(90);
const LONE_SHUTDOWN_TIME_MAX: Duration = Duration::from_secs(50);
/// What systemd does to a container that has a scope. These nodes have none, as their containerd manages the cgroups itself.
const SIGNAL_REPLICA_AT_SHUTDOWN: &str = r#"
systemd-run --service-type=oneshot --remain-after-exit --property='ExecStop=pkill --full "^sealblk replica --root"' true"#;
const ENABLE_GRACEFUL_SHUTDOWN: &str = r"
printf 'shutdownGracePeriod: 130s\nshutdownGracePeriodCriticalPods: 90s\n' >>/etc/kubernetes/kubelet.yaml
systemctl start systemd-logind
systemctl restart kubelet
timeout 60 sh -c 'until systemd-inhibit --list | grep kubelet; do sleep 0.2; done'";
const DISABLE_GRACEFUL_SHUTDOWN: &str = "sed -i /^shutdownGrace/d /etc/kubernetes/kubelet.yaml";
const ASK_LOGIND_FOR_A_REBOOT: &str =
    "busctl call org.freedesktop.login1 /org/freedesktop/login1 org.freedesktop.login1.Manager Reboot b false";
