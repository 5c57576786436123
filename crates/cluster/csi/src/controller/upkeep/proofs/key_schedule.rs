//! Decides when the controller tries the key of a volume.
//!
//! No account may watch Secrets. So a key is tried seldom, and also when the operator changes its word on the PVC's key.

use std::collections::HashMap;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::key_trials::{KeyTester, Trial, Tried};
use crate::controller::upkeep::Round;
use health::status::site::cluster::KeyState;
use process::wait::Wait;
use view_store::kubernetes::{Holder, KeyPlace, WatchedVolume};

/// The last trial of each volume's key, and those that run.
#[derive(Default)]
pub struct KeySchedule {
    last: HashMap<Uuid, LastTrial>,
    running: Option<Batch>,
}

struct LastTrial {
    state: KeyState,
    at: Instant,
    signs: Signs,
}

struct Batch {
    results: Receiver<Tried>,
    /// The signs of each volume when the batch began.
    signs: HashMap<Uuid, Signs>,
}

/// What the watches show of a volume's key. A change makes a trial due.
#[derive(PartialEq)]
struct Signs {
    place: Option<KeyPlace>,
    holder: Option<Holder>,
    key_ready: Option<String>,
}

impl KeySchedule {
    /// Begins the trials that are due, and takes the results that have come.
    pub fn update(&mut self, round: &Round<'_>) {
        self.last.retain(|id, _| round.volumes.contains_key(id));
        let mut batch = self.running.take().unwrap_or_else(|| self.begin(round));
        let deadline = Instant::now() + TIME_IN_A_ROUND;
        loop {
            match batch.results.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(Tried { volume, state }) => {
                    if let Some(signs) = batch.signs.remove(&volume) {
                        self.last.insert(volume, LastTrial { state, at: Instant::now(), signs });
                    }
                }
                Err(RecvTimeoutError::Timeout) => break,
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
        self.running = Some(batch);
    }

    pub fn state_of(&self, volume: &WatchedVolume) -> KeyState {
        self.last.get(&volume.view.volume).map_or(KeyState::Untried, |last| last.state.clone())
    }

    fn begin(&self, round: &Round<'_>) -> Batch {
        let failures = self.last.values().filter(|last| last.has_failed()).count();
        let retry_pause = RETRY_PAUSE.duration().max(RETRY_PAUSE_EACH * failures as u32);
        let mut volumes = round.objects.volumes.clone();
        volumes.retain(|volume| round.plan.health.contains_key(&volume.view.volume));
        volumes.sort_by_cached_key(|volume| self.last.get(&volume.view.volume).map(|last| last.at));
        let mut trials = Vec::new();
        let mut signs = HashMap::new();
        for volume in &volumes {
            let present = Signs {
                place: volume.spec.key.clone(),
                holder: volume.spec.pvc.clone(),
                key_ready: round.objects.pvc_of(volume).and_then(|pvc| pvc.key_ready.clone()),
            };
            if self.last.get(&volume.view.volume).is_none_or(|last| last.is_outdated(&present, retry_pause)) {
                trials.extend(Trial::of(volume, &round.site, |name| round.site.nodes[name].is_silent()));
                signs.insert(volume.view.volume, present);
            }
        }
        let tester = KeyTester {
            cluster: round.service.cluster.clone(),
            namespace: round.service.namespace.clone(),
            configs: round.service.tls.current(),
            answer_time: ANSWER_TIME,
        };
        Batch { results: tester.begin(trials, BATCH_TIME), signs }
    }
}

impl LastTrial {
    fn has_failed(&self) -> bool {
        !matches!(self.state, KeyState::Fits | KeyState::OutOfReach(_))
    }

    fn is_outdated(&self, signs: &Signs, retry_pause: Duration) -> bool {
        let pause = if self.has_failed() { retry_pause } else { PAUSE };
        self.signs != *signs || self.at.elapsed() >= pause
    }
}

const PAUSE: Duration = Duration::from_secs(600);
const RETRY_PAUSE: Wait = Wait { real: Duration::from_secs(15), short: Duration::from_secs(2) };
/// What each failed key adds to that pause, which bounds the requests however many have failed.
const RETRY_PAUSE_EACH: Duration = Duration::from_millis(100);
/// How long a round waits for results, so that the conditions of a new volume are mostly written once.
const TIME_IN_A_ROUND: Duration = Duration::from_millis(200);
const BATCH_TIME: Duration = Duration::from_secs(2);
const ANSWER_TIME: Duration = Duration::from_secs(3);
