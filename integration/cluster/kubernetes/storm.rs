//! A boot storm: many volumes are attached at once through one API server, each by its own process. Every attach
//! succeeds with as few requests as one alone needs, and an API server that answers "too many requests" is given the
//! time that it asks for.
//!
//! On an overloaded machine the API server does not answer in time, and requests are repeated. So
//! `.config/nextest.toml` gives each of these tests a core.

use std::process::Output;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use support::cluster::Cluster;
use support::serving::Serving;
use support::timing::repeat_if_late;

use super::proxy::{Gate, Proxy};
use super::tenant::{Form, Tenant, altered, assert_success, stderr};

mod tier_long {
    use super::*;

    #[test]
    fn concurrent_attaches_take_one_request_each() {
        let tenant = Tenant::new(Cluster::shared(), "storm", Form::Clear);
        let count = VOLUMES;
        let outcome = storm(&tenant, count, &[]);
        outcome.print("clear keys", tenant.requests().len());
        assert!(
            outcome.outputs.iter().all(|output| stderr(output).is_empty()),
            "a storm on a server in order is silent"
        );
        assert_eq!(tenant.asked(), vec!["get secrets 200"; count]);
    }

    /// The same with servers that go on. The requests of the first half are held back, and reach the API server in one
    /// moment. On a slow machine they are fewer, as a request that is held for too long is repeated.
    #[test]
    fn concurrent_servers_take_one_request_each() {
        repeat_if_late(|timing| {
            // With its usual limits, an API server on a slow machine turns some requests away.
            // `attach_retries_after_429` is about that.
            let cluster = Cluster::start(&["--max-requests-inflight=0", "--enable-priority-and-fairness=false"]);
            let tenant = Tenant::new(&cluster, "servers", Form::Clear);
            let source = tenant.source();
            assert_success(&tenant.create("d", &source, &[]).output().expect("running sealblk"));
            let (before, count) = (tenant.asked().len(), VOLUMES);
            let gate = Arc::new(Gate::default());
            let held = gate.clone();
            let proxy = Proxy::start(tenant.cluster.port(), move || held.pass());
            let kubeconfig =
                altered(&tenant.kubeconfig, "held", &tenant.cluster.url(), &proxy.url()).display().to_string();
            let arguments = ["--key", &source, "--kubeconfig", &kubeconfig, "--read-only"];
            let begin = Instant::now();
            let directory = tenant.directory("d");
            let start = |_| {
                if proxy.connections() >= count / 2 || begin.elapsed() >= HELD_MAX {
                    gate.open();
                }
                Serving::begin(&directory, &arguments)
            };
            let mut servers: Vec<_> = (0..count).map(start).collect();
            gate.open();
            let started = begin.elapsed();
            servers.iter_mut().for_each(Serving::wait_for_socket);
            let ready = begin.elapsed();
            let asked = tenant.asked().split_off(before);
            let (started, ready) = (started.as_secs_f64(), ready.as_secs_f64());
            println!(
                "{count} servers: begun after {started:.1} s, all ready after {ready:.1} s; {} requests",
                asked.len()
            );
            if servers.iter().any(|server| server.log().contains("did not answer within")) {
                timing.note_late("a request was repeated after its time limit");
            } else {
                assert!(servers.iter().all(|server| !server.log().contains("WARN")), "one of them had to wait");
                assert_eq!(asked, vec!["get secrets 200"; count]);
            }
            servers.iter().for_each(Serving::ask_to_end);
            servers.iter_mut().for_each(Serving::assert_ends);
        });
    }

    #[test]
    fn concurrent_attaches_with_wrapped_keys_take_two_requests_each() {
        let tenant = Tenant::new(Cluster::shared(), "wrapped-storm", Form::Wrapped);
        let count = VOLUMES;
        let outcome = storm(&tenant, count, &[]);
        outcome.print("wrapped keys", tenant.requests().len());
        assert_eq!(tenant.asked(), vec!["get secrets 200"; 2 * count]);
    }

    /// An API server that accepts one request at a time, and whose etcd stops now and then.
    #[test]
    fn attach_retries_after_429() {
        let flags = ["--max-requests-inflight=1", "--enable-priority-and-fairness=false"];
        let cluster = Cluster::start(&flags);
        let tenant = Tenant::new(&cluster, "overload", Form::Clear);
        let (outcome, asked) = thread::scope(|scope| {
            let storm = scope.spawn(|| {
                let outcome = storm(&tenant, 200, &["--key-timeout", "2m"]);
                (outcome, tenant.asked())
            });
            while !storm.is_finished() {
                cluster.pause_store(Duration::from_millis(200));
                thread::sleep(Duration::from_millis(600));
            }
            storm.join().expect("the storm")
        });
        outcome.print("a server that turns requests away", asked.len());
        let turned_away = asked.iter().filter(|asked| *asked == "get secrets 429").count();
        let served = asked.iter().filter(|asked| *asked == "get secrets 200").count();
        println!("turned away: {turned_away}");
        assert!(turned_away > 0, "the server was never overloaded");
        assert_eq!((served, asked.len()), (200, served + turned_away));
        // Two lines from a process that had to wait, however often it asked, and none from the others.
        for output in &outcome.outputs {
            let said = stderr(output);
            assert!(matches!(said.lines().count(), 0 | 2), "{said}");
        }
    }
}

struct Outcome {
    outputs: Vec<Output>,
    /// The duration of each attach, shortest first.
    times: Vec<Duration>,
    total: Duration,
}

/// Makes `count` volumes, [`AT_ONCE`] at a time, all with the tenant's key.
fn storm(tenant: &Tenant<'_>, count: usize, more: &[&str]) -> Outcome {
    let next = AtomicUsize::new(0);
    let begin = Instant::now();
    let source = tenant.source();
    let attach = || {
        let mut attached = Vec::new();
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            if index >= count {
                return attached;
            }
            let begin = Instant::now();
            let mut command = tenant.create(&format!("d{index}"), &source, more);
            let output = command.output().expect("running sealblk");
            assert_success(&output);
            attached.push((output, begin.elapsed()));
        }
    };
    let attached: Vec<_> = thread::scope(|scope| {
        let workers: Vec<_> = (0..AT_ONCE).map(|_| scope.spawn(attach)).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("a worker")).collect()
    });
    let total = begin.elapsed();
    let (outputs, mut times): (Vec<_>, Vec<_>) = attached.into_iter().unzip();
    assert_eq!(outputs.len(), count);
    times.sort();
    Outcome { outputs, times, total }
}

impl Outcome {
    fn print(&self, what: &str, requests: usize) {
        let at = |share: f64| self.times[((self.times.len() - 1) as f64 * share) as usize].as_secs_f64();
        println!(
            "{} attaches, {what}, {AT_ONCE} at a time: {:.1} s in all; each {:.2} s (median), {:.2} s (95 %), \
             {:.2} s (longest); {:.2} requests each",
            self.times.len(),
            self.total.as_secs_f64(),
            at(0.5),
            at(0.95),
            at(1.0),
            requests as f64 / self.times.len() as f64,
        );
    }
}

const VOLUMES: usize = 500;
/// A fifth of the time for which a process waits for an answer.
const HELD_MAX: Duration = Duration::from_secs(2);
/// More would only measure how this machine starts processes.
const AT_ONCE: usize = 50;
