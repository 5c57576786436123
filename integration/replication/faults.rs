//! Random faults of replicas and of the network between nodes.

use std::time::Instant;

use rustix::process::Signal;
use support::networked::{Nodes, name};
use support::pattern::next;

/// Nodes, and which of their replicas are broken.
pub struct Faults {
    pub nodes: Nodes,
    replicas: Vec<Replica>,
    random: u64,
    began: Instant,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Replica {
    Running,
    Stopped,
    Dead,
}

impl Faults {
    /// Takes this many healthy nodes. The seed determines the faults.
    pub fn new(nodes: Nodes, count: usize, seed: u64) -> Faults {
        Faults { nodes, replicas: vec![Replica::Running; count], random: seed, began: Instant::now() }
    }

    /// Breaks or repairs a replica or the network.
    pub fn inject(&mut self) {
        let [node, other] = self.two_nodes();
        match self.random_below(13) {
            0..=2 => self.kill(node),
            3..=5 => self.stop(node),
            6..=7 => self.repair(node),
            8 => {
                self.log(&format!("the network between {} and {} is cut", name(node), name(other)));
                self.nodes.network.cut(node, other);
            }
            9 => {
                self.log(&format!("{} receives nothing from {}", name(node), name(other)));
                self.nodes.network.deafen(node, other);
            }
            10 => {
                self.log(&format!("{} is isolated", name(node)));
                self.nodes.network.isolate(node);
            }
            _ => {
                self.log("the network is repaired");
                self.nodes.network.heal();
            }
        }
    }

    /// Repairs the network and every replica.
    pub fn repair_all(&mut self) {
        self.nodes.network.heal();
        (0..self.replicas.len()).for_each(|node| self.repair(node));
    }

    /// Two different nodes.
    pub fn two_nodes(&mut self) -> [usize; 2] {
        let nodes = self.replicas.len();
        let node = self.random_below(nodes as u64) as usize;
        [node, (node + 1 + self.random_below(nodes as u64 - 1) as usize) % nodes]
    }

    /// A random number below a limit.
    pub fn random_below(&mut self, limit: u64) -> u64 {
        next(&mut self.random) % limit
    }

    /// Prints a fault with its time.
    pub fn log(&self, what: &str) {
        println!("{:6.2} {what}", self.began.elapsed().as_secs_f64());
    }

    fn kill(&mut self, node: usize) {
        if self.replicas[node] != Replica::Dead {
            self.log(&format!("{}'s replica is killed", name(node)));
            self.nodes.kill_replica(node);
            self.replicas[node] = Replica::Dead;
        }
    }

    fn stop(&mut self, node: usize) {
        if self.replicas[node] == Replica::Running {
            self.log(&format!("{}'s replica is stopped", name(node)));
            self.nodes.signal_replica(node, Signal::STOP);
            self.replicas[node] = Replica::Stopped;
        }
    }

    fn repair(&mut self, node: usize) {
        match self.replicas[node] {
            Replica::Running => return,
            Replica::Stopped => self.nodes.signal_replica(node, Signal::CONT),
            Replica::Dead => self.nodes.start_replica(node),
        }
        self.log(&format!("{}'s replica runs again", name(node)));
        self.replicas[node] = Replica::Running;
    }
}
