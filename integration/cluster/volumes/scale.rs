//! How many API requests volumes need: to attach, when a node is lost, and none at rest.
//!
//! The volumes are objects in a real API server. The nodes' own code changes their views, with the nodes' permissions,
//! but there are no copies and disks. `SCALE_VOLUMES=1000` made the figures in docs/performance.md: then all nodes work at
//! once, which an overloaded machine does not answer in time.

use std::thread;
use std::time::{Duration, Instant};

use kubernetes::Access;
use model::{Incarnation, Member, MemberIndex, MemberState, NodeName, View, ViewNumber, WriterId};
use serde_json::json;
use support::cluster::{Cluster, Request};
use uuid::Uuid;
use view_store::kubernetes::{ClusterVolume, Spec};
use view_store::{KubernetesViews, Swap, ViewStore};

use super::fixture::{DEPLOY, Fixture};

mod tier_long {
    use super::*;

    /// A real attach: it reads the object and the key, and changes the view.
    #[test]
    fn attach_takes_few_api_requests() {
        let mut fixture = Fixture::start_alone().with_volume();
        let before = fixture.asked();
        let writer = fixture.serve(0);
        fixture.await_column("IN-SYNC", "3/3");
        let asked = fixture.requests().split_off(before);
        println!("an attach: {} requests: {asked:#?}", asked.len());
        let gets_secret = |request: &&String| request.contains("/secrets/");
        assert_eq!(asked.iter().filter(gets_secret).count(), 1, "{asked:#?}");
        assert!(asked.len() <= ATTACH_REQUESTS + 1, "{asked:#?}");
        writer.process.terminate();
    }

    #[test]
    fn many_volumes_take_few_api_requests() {
        let count = std::env::var("SCALE_VOLUMES").map_or(VOLUMES, |text| text.parse().expect("how many volumes"));
        let cluster = Cluster::start(&[]);
        cluster.kubectl(&["apply", "-k", DEPLOY]);
        cluster.kubectl(&["wait", "--for=condition=Established", "--timeout=180s", "crd/volumes.sealblk.io"]);
        let namespace = cluster.namespace("vms");
        let admin = Access { kubeconfig: Some(cluster.admin_kubeconfig()), context: None };
        let nodes = Access { kubeconfig: Some(cluster.kubeconfig("sealblk-system", "sealblk-node")), context: None };
        let volumes: Vec<Volume> = (0..count).map(|index| Volume::new(&namespace, index)).collect();
        on_their_nodes(&volumes, |volume| volume.make(&admin));

        let (before, began) = (asked(&cluster), Instant::now());
        let times = on_their_nodes(&volumes, |volume| volume.attach(&nodes));
        tell("attach, all volumes at once", &times, began.elapsed(), asked(&cluster) - before);
        assert_eq!(asked(&cluster) - before, count * ATTACH_REQUESTS);

        let (before, began) = (asked(&cluster), Instant::now());
        let lost = 7;
        let hit: Vec<Volume> = volumes.iter().filter(|volume| volume.has_copy_on(lost)).cloned().collect();
        assert!(!hit.is_empty());
        let times = on_their_nodes(&hit, |volume| volume.lose(&nodes, lost));
        tell("the loss of a node, all its volumes at once", &times, began.elapsed(), asked(&cluster) - before);
        assert_eq!(asked(&cluster) - before, hit.len() * LOSS_REQUESTS);

        let text = cluster.kubectl(&["-n", &namespace, "get", "volumes.sealblk.io", "disk-0", "-o", "json"]);
        let object: serde_json::Value = serde_json::from_str(&text).expect("a Volume");
        println!("a Volume with three members takes {} bytes", object.to_string().len());

        let before = asked(&cluster);
        thread::sleep(REST);
        assert_eq!(asked(&cluster), before, "at rest nobody asks for anything");
    }
}

/// A volume with copies on three nodes, served on the first of them.
#[derive(Clone)]
struct Volume {
    at: ClusterVolume,
    id: Uuid,
    nodes: [usize; 3],
}

impl Volume {
    fn new(namespace: &str, index: usize) -> Volume {
        let name = format!("{namespace}/disk-{index}").parse().expect("a name");
        let access = Access { kubeconfig: None, context: None };
        // Each node's volumes have their other copies on different nodes.
        let (first, turn) = (index % NODES, index / NODES + 1);
        let nodes = [first, (first + turn) % NODES, (first + 2 * turn) % NODES];
        Volume { at: ClusterVolume { name, access, timeout: PATIENCE }, id: Uuid::from_u128(index as u128 + 1), nodes }
    }

    fn has_copy_on(&self, node: usize) -> bool {
        // Volumes that are served on the lost node do not count: they would be attached elsewhere.
        self.nodes[1..].contains(&node)
    }

    fn with(&self, access: &Access) -> ClusterVolume {
        ClusterVolume { access: access.clone(), ..self.at.clone() }
    }

    fn views(&self, access: &Access) -> KubernetesViews {
        KubernetesViews::new(self.with(access), self.id)
    }

    fn make(&self, admin: &Access) {
        let member = |node: &usize| json!({"node": name(*node), "address": format!("{}:7420", name(*node))});
        let members: Vec<_> = self.nodes.iter().map(member).collect();
        let spec: Spec = serde_json::from_value(json!({"size": "10Gi", "members": members})).expect("a spec");
        self.with(admin).create(&spec).expect("an object");
        self.views(admin).create(&self.first_view()).expect("the first view");
    }

    /// Makes the requests of `sealblk serve`: read the object and the view, claim the volume, record the copies'
    /// incarnations.
    fn attach(&self, access: &Access) {
        self.with(access).read().expect("the volume");
        let mut views = self.views(access);
        let mut view = views.load().expect("its view");
        view.writer = Some(WriterId { node: name(self.nodes[0]), attachment: self.id });
        change(&mut views, &mut view);
        view.members[0].state = MemberState::InSync(Incarnation(Uuid::from_u128(2)));
        change(&mut views, &mut view);
    }

    /// Makes the requests for the loss of a copy: the writer knows its view and stores the next one.
    fn lose(&self, access: &Access, node: usize) {
        let mut views = self.views(access);
        let mut view = View { number: ViewNumber(3), ..self.view_as_attached() };
        let member = view.member_on(&name(node)).expect("a member");
        let MemberIndex(place) = member;
        view.members[usize::from(place)].state = MemberState::Behind;
        change(&mut views, &mut view);
    }

    fn view_as_attached(&self) -> View {
        let writer = Some(WriterId { node: name(self.nodes[0]), attachment: self.id });
        let mut view = View { number: ViewNumber(3), writer, ..self.first_view() };
        view.members[0].state = MemberState::InSync(Incarnation(Uuid::from_u128(2)));
        view
    }

    fn first_view(&self) -> View {
        let in_sync = MemberState::InSync(Incarnation(Uuid::from_u128(1)));
        let members = self.nodes.iter().map(|node| Member::example(name(*node).as_str(), in_sync));
        View { volume: self.id, ..View::example(members) }
    }
}

/// Replaces the view with the next one.
fn change(views: &mut KubernetesViews, view: &mut View) {
    let current = view.number;
    view.number = current.next();
    assert_eq!(views.swap(current, view).expect("a swap"), Swap::Stored);
}

/// Does something with each volume, one after the other on a node and on several nodes at once. Returns how long each
/// took.
fn on_their_nodes(volumes: &[Volume], work: impl Fn(&Volume) + Sync) -> Vec<Duration> {
    let work = &work;
    let at_once = if std::env::var_os("SCALE_VOLUMES").is_some() { NODES } else { NODES_AT_ONCE };
    thread::scope(|scope| {
        let workers: Vec<_> = (0..at_once)
            .map(|worker| {
                scope.spawn(move || {
                    let own = volumes.iter().filter(|volume| volume.nodes[0] % at_once == worker);
                    let timed = own.map(|volume| {
                        let began = Instant::now();
                        work(volume);
                        began.elapsed()
                    });
                    timed.collect::<Vec<_>>()
                })
            })
            .collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("a worker")).collect()
    })
}

fn tell(what: &str, times: &[Duration], all: Duration, asked: usize) {
    let mut times = times.to_vec();
    times.sort_unstable();
    let at = |part: usize| times[(times.len() * part / 100).min(times.len() - 1)].as_millis();
    println!(
        "{what}: {} volumes in {:.1} s, each in {} ms (median), {} ms (99 of 100), {} ms (longest); {asked} requests",
        times.len(),
        all.as_secs_f64(),
        at(50),
        at(99),
        at(100),
    );
}

fn asked(cluster: &Cluster) -> usize {
    let user = "system:serviceaccount:sealblk-system:sealblk-node";
    // Events are sent at any time.
    let is_meant = |request: &&Request| request.user == user && !request.uri.contains("/events");
    cluster.requests().iter().filter(is_meant).count()
}

fn name(node: usize) -> NodeName {
    format!("node-{node}").parse().expect("a node's name")
}

const NODES: usize = 50;
/// In `make test-long`, so that the API server answers in time on an overloaded machine too.
const NODES_AT_ONCE: usize = 5;
/// In `make test-long`.
const VOLUMES: usize = 150;
/// Two reads, and two changes of the view with a read and a write each.
const ATTACH_REQUESTS: usize = 6;
const LOSS_REQUESTS: usize = 2;
const PATIENCE: Duration = Duration::from_secs(60);
const REST: Duration = Duration::from_secs(5);
