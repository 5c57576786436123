//! Tries the keys in the Secrets of volumes on their copies, in the background.

use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use uuid::Uuid;

use crypto::derive::key_check;
use disk_format::Superblock;
use health::status::site::cluster::KeyState;
use keys::cluster::ClusterError;
use keys::{Cluster, KeyError, Namespace};
use manager::ManagerError;
use manager::catalog::ObjectKey;
use manager::site::Site;
use model::{NewMember, NodeName};
use process::alloc::Wiping;
use process::locks::lock;
use replication_io::transport;
use tls::Configs;
use view_store::kubernetes::WatchedVolume;

/// The way to the Secrets and to the copies.
#[derive(Clone)]
pub struct KeyTester {
    pub cluster: Cluster<'static>,
    /// The namespace of the driver.
    pub namespace: Namespace,
    pub configs: Arc<Configs>,
    /// How long a copy may take to answer.
    pub answer_time: Duration,
}

/// A volume whose key is to be tried.
pub struct Trial {
    volume: Arc<WatchedVolume>,
    /// The copies that are asked, until one answers.
    copies: Vec<NewMember>,
}

/// The result of a [`Trial`].
pub struct Tried {
    pub volume: Uuid,
    pub state: KeyState,
}

impl Trial {
    /// `None` for a volume that needs no key. The nodes that `seem_away` are asked last.
    pub fn of(volume: &Arc<WatchedVolume>, site: &Site, seem_away: impl Fn(&NodeName) -> bool) -> Option<Trial> {
        let view = &volume.view;
        if !volume.spec.encrypted || view.is_kept || view.is_deleted() {
            return None;
        }
        let in_sync = view.present().map(|member| &member.node).filter(|name| view.is_in_sync(name));
        let mut copies: Vec<_> = in_sync.filter_map(|name| Some(site.nodes.get(name)?.as_member(name))).collect();
        copies.sort_by_key(|copy| seem_away(&copy.node));
        Some(Trial { volume: volume.clone(), copies })
    }
}

impl KeyTester {
    /// Begins trials in their order, for this `time`. The channel closes when the last of those has ended.
    pub fn begin(&self, trials: Vec<Trial>, time: Duration) -> Receiver<Tried> {
        let (sender, results) = channel();
        let deadline = Instant::now() + time;
        let threads = trials.len().min(TRIED_AT_ONCE);
        let waiting = Arc::new(Mutex::new(trials.into_iter()));
        for _ in 0..threads {
            let tester = self.clone();
            let waiting = waiting.clone();
            let sender = sender.clone();
            let work = move || {
                let _wiping = Wiping::start();
                while Instant::now() < deadline {
                    let Some(trial) = lock(&waiting).next() else { return };
                    let _ = sender.send(Tried { volume: trial.volume.view.volume, state: tester.run(&trial) });
                }
            };
            // Without a thread, the keys stay untried.
            let _ = thread::Builder::new().name("key trials".to_owned()).spawn(work);
        }
        results
    }

    fn run(&self, trial: &Trial) -> KeyState {
        let WatchedVolume { name, spec, view, is_of_driver, .. } = &*trial.volume;
        let id = view.volume;
        let cluster = Cluster { patience: PATIENCE, ..self.cluster.clone() };
        let places = ObjectKey { name, spec, id, cluster: &cluster, driver_namespace: Some(&self.namespace) };
        let check = match places.find() {
            Ok(Some(key)) => key_check(&key, id),
            Ok(None) if spec.key.is_none() => return KeyState::OutOfReach("its spec names no Secret"),
            Ok(None) => return KeyState::Missing,
            Err(ManagerError::Key(error)) => return state_after(&error, *is_of_driver),
            Err(error) => return KeyState::Unseen(error.to_string()),
        };
        match trial.copies.iter().find_map(|copy| self.superblock(copy, id)) {
            Some(superblock) if superblock.key_check == Some(check) => KeyState::Fits,
            Some(_) => KeyState::Wrong,
            None => KeyState::Unseen("no copy in sync has answered".to_owned()),
        }
    }

    fn superblock(&self, copy: &NewMember, volume: Uuid) -> Option<Superblock> {
        let deadline = Instant::now() + self.answer_time;
        let content = transport::describe(&copy.address, &copy.node, &self.configs, volume, deadline).ok()?;
        Superblock::parse(&content).ok().filter(|superblock| superblock.id == volume)
    }
}

/// What a failure to read a key means. A host that serves a person's volume has its own rights and files.
fn state_after(error: &KeyError, is_of_driver: bool) -> KeyState {
    match error {
        KeyError::Cluster(ClusterError::NoPvc { .. }) => KeyState::OutOfReach("the PVC that names its Secret is gone"),
        KeyError::Cluster(ClusterError::NoNamespaceKey { .. }) if is_of_driver => KeyState::Missing,
        KeyError::Cluster(ClusterError::NoNamespaceKey { .. }) => {
            KeyState::OutOfReach("the cluster lacks the namespace key that unwraps it")
        }
        KeyError::Cluster(error) if error.is_forbidden() && !is_of_driver => {
            KeyState::OutOfReach("this account may not read its Secret")
        }
        // The words of such an error may differ each time, and each change would be written.
        KeyError::Cluster(error) if error.is_transient() => {
            log::debug!("{error}");
            KeyState::Unseen("the API server does not hand out its Secret".to_owned())
        }
        KeyError::Cluster(_) | KeyError::Thread(_) | KeyError::Memory(_) | KeyError::Stopped => {
            KeyState::Unseen(error.to_string())
        }
        _ => KeyState::Wrong,
    }
}

const TRIED_AT_ONCE: usize = 4;
const PATIENCE: Duration = Duration::from_secs(5);
