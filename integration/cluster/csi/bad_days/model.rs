//! What each volume of a story should be, and which steps can come next.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;

use super::step::{Form, Object, Policy, Pvc, Step};
use crate::volumes::fixture::NODES;

/// The cluster as the manual promises it.
#[derive(Default)]
pub struct Model {
    pub volumes: BTreeMap<Pvc, Volume>,
    /// The PVCs whose volumes have gone to other PVCs.
    pub moved: BTreeSet<Pvc>,
    pub has_saved_key: bool,
    /// The node that has stayed away after a blackout.
    pub away: Option<usize>,
    /// The PVCs in the backup of etcd. `None` without such a backup.
    pub in_saved_etcd: Option<BTreeSet<Pvc>>,
}

/// The volume that was made for a PVC.
#[derive(Clone, Copy)]
pub struct Volume {
    pub state: State,
    pub form: Form,
    pub policy: Policy,
    pub has_guest: bool,
    pub has_snapshot: bool,
    pub has_backup: bool,
    /// True if the volume has had an earlier PVC.
    pub was_reused: bool,
    /// True for a clone, and for the parent of one.
    pub has_relatives: bool,
    pub is_large: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum State {
    Bound,
    /// Its PVC is deleted, and its PersistentVolume is released.
    Retained,
    Shredded,
    Deleted,
}

impl Model {
    pub fn in_state(&self, state: State) -> impl Iterator<Item = Pvc> {
        self.volumes.iter().filter(move |(_, volume)| volume.state == state).map(|(pvc, _)| *pvc)
    }

    pub fn allows(&self, step: Step) -> bool {
        let is = |pvc, state| self.volumes.get(&pvc).filter(|volume| volume.state == state);
        let bound = |pvc| is(pvc, State::Bound);
        let has_pvcs = self.in_state(State::Bound).next().is_some();
        match step {
            Step::Return(node) => self.away == Some(node),
            _ if self.away.is_some() => false,
            Step::Create(pvc, ..) | Step::SaveEtcdWithPending(pvc) => self.is_unused(pvc),
            Step::Grow(pvc) => bound(pvc).is_some_and(|volume| !volume.is_large),
            Step::Clone(parent, pvc)
            | Step::CloneAcrossClasses(parent, pvc)
            | Step::RestoreUnderCordon(parent, pvc, _) => {
                let is_idle = bound(parent).is_some_and(|volume| !volume.has_guest && !volume.is_large);
                is_idle && parent % 2 == pvc % 2 && self.is_unused(pvc)
            }
            Step::Boot(pvc) | Step::ToggleSnapshot(pvc) => bound(pvc).is_some_and(|volume| !volume.has_guest),
            Step::Write(pvc) | Step::Drill(pvc) | Step::RotateNamespaceKey(pvc) => bound(pvc).is_some(),
            Step::Delete(pvc) => bound(pvc).is_some_and(|volume| !volume.has_snapshot),
            Step::Move(from, to) => bound(from).is_some_and(|volume| !volume.has_backup) && self.is_unused(to),
            Step::Reuse(pvc) => is(pvc, State::Retained).is_some(),
            Step::Shred(pvc) => is(pvc, State::Retained).is_some_and(|volume| !volume.has_relatives),
            Step::SaveKey | Step::SaveEtcd | Step::RestartReplica(_) | Step::Drain(_) | Step::Blackout(_) => true,
            Step::BackUp => has_pvcs,
            Step::Lose(pvc, _) | Step::RestoreObjects(pvc) => self.has_saved_key && bound(pvc).is_some(),
            Step::RestoreEtcd => self.has_saved_key && self.in_saved_etcd.is_some(),
            Step::RotateKey | Step::NewCluster => self.has_saved_key,
            Step::NewDrives => self.has_saved_key && self.volumes.values().any(|volume| volume.has_backup),
        }
    }

    pub fn apply(&mut self, step: Step) {
        match step {
            Step::Create(pvc, form, policy) => _ = self.volumes.insert(pvc, Volume::new(form, policy)),
            Step::Grow(pvc) => self.volume(pvc).is_large = true,
            Step::Blackout(node) => {
                self.volumes.values_mut().for_each(|volume| volume.has_guest = false);
                self.away = Some(node);
            }
            Step::Return(_) => self.away = None,
            Step::Clone(parent, pvc)
            | Step::CloneAcrossClasses(parent, pvc)
            | Step::RestoreUnderCordon(parent, pvc, _) => {
                self.volume(parent).has_relatives = true;
                self.volumes.insert(pvc, Volume { has_relatives: true, ..Volume::new(Form::Clear, Policy::Delete) });
            }
            Step::Boot(pvc) => self.volume(pvc).has_guest = true,
            Step::ToggleSnapshot(pvc) => self.volume(pvc).has_snapshot ^= true,
            Step::Delete(pvc) => {
                let volume = self.volume(pvc);
                volume.has_guest = false;
                volume.state = if volume.policy == Policy::Retain { State::Retained } else { State::Deleted };
            }
            Step::Reuse(pvc) => {
                self.volume(pvc).state = State::Bound;
                self.volume(pvc).was_reused = true;
            }
            Step::Move(from, to) => {
                let volume = self.volumes.remove(&from).expect("a volume");
                self.volumes.insert(to, Volume { policy: Policy::Retain, has_guest: false, ..volume });
                self.moved.insert(from);
            }
            Step::Shred(pvc) => {
                self.volume(pvc).state = State::Shredded;
                // The manual has both kinds of backups destroyed.
                self.volume(pvc).has_backup = false;
                self.in_saved_etcd = None;
            }
            Step::SaveKey => self.has_saved_key = true,
            Step::BackUp => {
                self.volumes.values_mut().for_each(|volume| volume.has_backup |= volume.state == State::Bound);
            }
            Step::SaveEtcd => self.in_saved_etcd = Some(self.in_state(State::Bound).collect()),
            Step::SaveEtcdWithPending(pvc) => {
                self.apply(Step::Create(pvc, Form::Clear, Policy::Delete));
                self.apply(Step::SaveEtcd);
            }
            Step::NewCluster => {
                self.volumes.values_mut().for_each(|volume| volume.has_guest = false);
                self.in_saved_etcd = None;
            }
            Step::NewDrives => {
                self.volumes.retain(|_, volume| volume.has_backup);
                for volume in self.volumes.values_mut() {
                    *volume = Volume {
                        has_backup: true,
                        is_large: volume.is_large,
                        ..Volume::new(volume.form, Policy::Delete)
                    };
                }
                self.in_saved_etcd = None;
            }
            Step::Write(_)
            | Step::Drill(_)
            | Step::RotateNamespaceKey(_)
            | Step::RotateKey
            | Step::RestartReplica(_)
            | Step::Drain(_)
            | Step::Lose(..)
            | Step::RestoreObjects(_)
            | Step::RestoreEtcd => {}
        }
    }

    fn is_unused(&self, pvc: Pvc) -> bool {
        !self.volumes.contains_key(&pvc) && !self.moved.contains(&pvc)
    }

    fn volume(&mut self, pvc: Pvc) -> &mut Volume {
        self.volumes.get_mut(&pvc).expect("a volume")
    }
}

impl Volume {
    fn new(form: Form, policy: Policy) -> Volume {
        let state = State::Bound;
        Volume {
            state,
            form,
            policy,
            has_guest: false,
            has_snapshot: false,
            has_backup: false,
            was_reused: false,
            has_relatives: false,
            is_large: false,
        }
    }
}

/// The random story of a seed. It ends with the loss of the cluster.
pub fn story(seed: u64) -> Vec<Step> {
    let mut random = Rng::with_seed(seed);
    let mut model = Model::default();
    let mut steps = Vec::new();
    while steps.len() < STEPS || model.away.is_some() {
        let step = match model.away {
            Some(node) => Step::Return(node),
            None if steps.len() >= STEPS_BEFORE_KEY && !model.has_saved_key => Step::SaveKey,
            None => any_step(&mut random),
        };
        if model.allows(step) {
            model.apply(step);
            steps.push(step);
        }
    }
    steps.push(if random.bool() && model.allows(Step::NewDrives) { Step::NewDrives } else { Step::NewCluster });
    steps
}

fn any_step(random: &mut Rng) -> Step {
    let pvc = random.usize(..PVCS);
    let form = if random.u8(..3) == 0 { Form::Wrapped } else { Form::Clear };
    let policy = if random.bool() { Policy::Retain } else { Policy::Delete };
    let weighted = [
        (5, Step::Create(pvc, form, policy)),
        (8, Step::Clone(pvc, random.usize(..PVCS))),
        (4, Step::Boot(pvc)),
        (5, Step::Write(pvc)),
        (3, Step::ToggleSnapshot(pvc)),
        (6, Step::Delete(pvc)),
        (8, Step::Reuse(pvc)),
        (4, Step::Move(pvc, random.usize(..PVCS))),
        (8, Step::Shred(pvc)),
        (2, Step::Drill(pvc)),
        (2, Step::RotateNamespaceKey(pvc)),
        (1, Step::RotateKey),
        (3, Step::BackUp),
        (2, Step::SaveEtcd),
        (1, Step::RestartReplica(random.usize(..NODES))),
        (8, Step::Lose(pvc, random.choice(Object::ALL).expect("an object"))),
        (2, Step::RestoreObjects(pvc)),
        (3, Step::RestoreEtcd),
        (1, Step::NewCluster),
        (4, Step::Grow(pvc)),
        (8, Step::CloneAcrossClasses(pvc, random.usize(..PVCS))),
        (8, Step::RestoreUnderCordon(pvc, random.usize(..PVCS), random.usize(..NODES))),
        (2, Step::Drain(random.usize(..NODES))),
        (2, Step::Blackout(random.usize(..NODES))),
    ];
    let all: Vec<Step> = weighted.into_iter().flat_map(|(weight, step)| vec![step; weight]).collect();
    random.choice(all).expect("a step")
}

const STEPS: usize = 24;
const STEPS_BEFORE_KEY: usize = 3;
const PVCS: usize = 6;
