//! Plays a story, through the restarts that some faults need.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use serde_json::Value;
use support::content::{Content, Ledger};
use support::guest::Guest;
use support::nodes::free_ports;
use tempfile::TempDir;

use super::model::Model;
use super::step::{Pvc, Step};
use crate::csi::fixture::Fixture;
use crate::csi::platform::Platform;
use crate::csi::sidecars::Volume;
use crate::kubernetes::commands::replaced;
use crate::kubernetes::controller::DEPLOY;
use crate::volumes::fixture::NODES;

/// What outlasts a cluster.
pub struct Story {
    pub model: Model,
    pub disks: BTreeMap<Pvc, Disk>,
    /// It has the target, the saved file, and the backups of etcd.
    pub folder: TempDir,
    /// The port on which the controller has its metrics.
    pub metrics_port: u16,
}

/// The volume of a PVC, and what it should contain.
pub struct Disk {
    pub volume: Volume,
    /// The id in the volume's view.
    pub id: String,
    /// The volume's key, as its Secret has had it.
    pub key: Value,
    pub ledger: Ledger,
    pub in_backup: Option<Content>,
    pub snapshot: Option<String>,
    /// It never connects again, as a file that is open on `disk.img` cannot.
    pub guest: Option<Guest>,
}

/// A story on a running control plane.
pub struct Run<'a> {
    pub platform: Platform<'a>,
    pub story: &'a mut Story,
}

/// Takes the steps, and judges the cluster after each fault.
pub fn play(steps: &[Step]) {
    play_and(steps, |_| ());
}

/// The same, and then goes on with the cluster beyond what the model knows.
pub fn play_and(steps: &[Step], more: impl FnOnce(&mut Run<'_>)) {
    println!("{steps:?}");
    let began = Instant::now();
    let mut story = Story {
        model: Model::default(),
        disks: BTreeMap::new(),
        folder: TempDir::new().unwrap(),
        metrics_port: free_ports(1)[0],
    };
    fs::create_dir(story.path("target")).unwrap();
    let mut fixture = story.install();
    let mut steps = steps.iter().copied();
    let mut outage = None;
    loop {
        let mut run = Run { platform: Platform::start_for_all_namespaces(&fixture), story: &mut story };
        if let Some(step) = outage {
            run.recover_from(step);
        }
        outage = steps.find(|&step| {
            println!("{:4.0} s: {step:?}", began.elapsed().as_secs_f32());
            assert!(run.story.model.allows(step), "the model does not allow {step:?}");
            !run.take(step)
        });
        let Some(step) = outage else {
            run.judge();
            return more(&mut run);
        };
        run.await_records();
        if let Step::Drain(node) = step {
            run.await_turn_to_drain(node);
        }
        if matches!(step, Step::NewCluster | Step::NewDrives) {
            Vec::from_iter(run.story.disks.keys().copied()).into_iter().for_each(|pvc| run.stop_guest(pvc));
        }
        drop(run);
        fixture = story.strike(step, fixture);
        story.model.apply(step);
    }
}

impl Story {
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Starts a cluster with empty drives, and keeps its etcd for [`Step::NewCluster`].
    fn install(&self) -> Fixture {
        let mut fixture = Fixture::start_with(&[&format!("--metrics-listen=127.0.0.1:{}", self.metrics_port)]);
        (0..NODES).for_each(|node| drop(fixture.start_node_as_kubelet(node)));
        fixture.cluster.cluster.kubectl(&["apply", "-f", &format!("{DEPLOY}/tools/permissions.yaml")]);
        // The test runs the job, so Kubernetes must not.
        let schedule = fs::read_to_string(format!("{DEPLOY}/backup/schedule.yaml")).unwrap();
        fixture.cluster.cluster.apply(&replaced(&schedule, "concurrencyPolicy: Forbid", "suspend: true"));
        let _ = fs::remove_dir_all(self.path(INSTALLED_ETCD));
        fixture.cluster.cluster.save_store(&self.path(INSTALLED_ETCD));
        fixture
    }

    /// Lets a fault strike that restarts processes.
    fn strike(&mut self, step: Step, mut fixture: Fixture) -> Fixture {
        match step {
            Step::RestartReplica(node) | Step::Drain(node) => {
                fixture.cluster.kill_replica(node);
                fixture.cluster.start_replica(node);
            }
            Step::Blackout(away) => {
                fixture.kill_driver(&format!("controller-{NODES}"));
                (0..NODES).for_each(|node| fixture.cut_power(node));
                self.disks.values_mut().for_each(|disk| disk.guest = None);
                (0..NODES).filter(|node| *node != away).for_each(|node| fixture.power_on(node));
                fixture.start_controller();
            }
            Step::Return(node) => fixture.power_on(node),
            // The drivers and the guests of the nodes run on.
            Step::RestoreEtcd => {
                fixture.kill_driver(&format!("controller-{NODES}"));
                fixture.cluster.cluster.restore_store(&self.path(SAVED_ETCD));
                fixture.start_controller();
            }
            Step::NewCluster => {
                fixture.drivers.clear();
                fixture.cluster.cluster.restore_store(&self.path(INSTALLED_ETCD));
                fixture.move_replicas();
                fixture.start_controller();
                (0..NODES).for_each(|node| drop(fixture.start_node_as_kubelet(node)));
            }
            _ => {
                drop(fixture);
                return self.install();
            }
        }
        fixture
    }
}

impl Run<'_> {
    /// Takes a step. Returns false, and does nothing, for one that restarts processes.
    fn take(&mut self, step: Step) -> bool {
        match step {
            Step::Create(pvc, form, policy) => self.create(pvc, form, policy),
            Step::Clone(parent, pvc) => self.create_clone(parent, pvc),
            Step::Boot(pvc) => self.boot(pvc),
            Step::Write(pvc) => self.write(pvc),
            Step::ToggleSnapshot(pvc) => self.toggle_snapshot(pvc),
            Step::Delete(pvc) => self.delete(pvc),
            Step::Reuse(pvc) => self.reuse(pvc),
            Step::Move(from, to) => self.move_volume(from, to),
            Step::Shred(pvc) => self.shred(pvc),
            Step::Drill(pvc) => self.drill(pvc),
            Step::RotateNamespaceKey(pvc) => self.rotate_namespace_key(pvc),
            Step::SaveKey => self.save_key(),
            Step::RotateKey => self.rotate_key(),
            Step::BackUp => self.back_up(),
            Step::SaveEtcd => self.save_etcd(),
            Step::SaveEtcdWithPending(pvc) => self.create_after(pvc, Run::save_etcd),
            Step::Lose(pvc, object) => {
                self.await_records();
                self.lose(pvc, object);
            }
            Step::RestoreObjects(pvc) => self.restore_objects(pvc),
            Step::Grow(pvc) => self.grow(pvc),
            Step::CloneAcrossClasses(parent, pvc) => self.clone_across_classes(parent, pvc),
            Step::RestoreUnderCordon(parent, pvc, node) => self.restore_under_cordon(parent, pvc, node),
            Step::RestartReplica(_) | Step::Drain(_) | Step::Blackout(_) | Step::Return(_) => return false,
            Step::RestoreEtcd | Step::NewCluster | Step::NewDrives => return false,
        }
        self.story.model.apply(step);
        if matches!(step, Step::Lose(..) | Step::RestoreObjects(_)) {
            self.recover_from(step);
        }
        true
    }

    fn save_etcd(&self) {
        let _ = fs::remove_dir_all(self.story.path(SAVED_ETCD));
        self.platform.cluster.save_store(&self.story.path(SAVED_ETCD));
    }

    pub fn disk(&mut self, pvc: Pvc) -> &mut Disk {
        self.story.disks.get_mut(&pvc).expect("a disk")
    }
}

const INSTALLED_ETCD: &str = "installed-etcd";
const SAVED_ETCD: &str = "saved-etcd";
