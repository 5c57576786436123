//! Reports the pods whose block device or file system has failed, and replaces those that have a controller.
//!
//! A container that restarts gets its pod's mounts again, so such a pod would crash for ever. Only a new pod gets a
//! [new device](super::devices).

mod search;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::api::DeleteParams;
use kube::{Api, Client, Resource, ResourceExt};

use super::NodeService;
use crate::{events, pods};
use admin::client;
use admin::failed_devices::{FailedDevice, FailedDevices};
use kubernetes::ConnectError;
use process::log_limit::LogLimit;
use search::{FailedMounts, Tables};

/// Looks after the devices of this node, until the caller drops the future.
pub async fn follow(node: Arc<NodeService>) {
    let mut follower = Follower {
        records: FailedDevices::of_driver(node.disks.dir()),
        node,
        searches: HashMap::new(),
        incidents: HashMap::new(),
        replaced: HashMap::new(),
        log_limit: LogLimit::new(5, Duration::from_secs(600)),
    };
    loop {
        follower.begin_searches();
        tokio::time::sleep(INTERVAL).await;
        follower.end_searches().await;
    }
}

/// All maps have the ids of volumes as their keys.
struct Follower {
    node: Arc<NodeService>,
    /// Each search has a thread, so that a disk that is away holds no other up.
    searches: HashMap<String, JoinHandle<Option<FailedMounts>>>,
    incidents: HashMap<String, Incident>,
    /// When the pods of a volume were last replaced.
    replaced: HashMap<String, Instant>,
    records: FailedDevices,
    log_limit: LogLimit,
}

/// What was done about the failed mounts of a volume.
#[derive(Default)]
struct Incident {
    /// The mounts for which nothing is left to do.
    settled: BTreeSet<PathBuf>,
    /// The UIDs of the pods that have got their event.
    told: HashSet<String>,
}

#[derive(Debug, thiserror::Error)]
enum ReportError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    Request(#[from] kube::Error),
    #[error("the API server does not answer")]
    Timeout,
}

impl Follower {
    fn begin_searches(&mut self) {
        let mut volumes = self.node.disks.volumes();
        volumes.retain(|volume| !self.node.disks.disk(volume).kind().is_disk());
        self.incidents.retain(|volume, _| volumes.contains(volume));
        self.replaced.retain(|_, time| time.elapsed() < REPLACEMENT_PAUSE);
        let stored = self.records.update(|name| self.incidents.contains_key(name));
        if let Err(error) = stored {
            self.warn(&format!("cannot note failed devices for the exporter: {error}"));
        }
        volumes.retain(|volume| !self.searches.contains_key(volume));
        if volumes.is_empty() {
            return;
        }
        let tables = Arc::new(Tables::read());
        for volume in volumes {
            let node = self.node.clone();
            let tables = tables.clone();
            let id = volume.clone();
            let search = move || {
                let disk = node.disks.disk(&id);
                tables.failed_mounts(&disk)?;
                // The volume may have been unstaged since the tables were read.
                Tables::read().failed_mounts(&disk)
            };
            // After a failure the next round tries again.
            if let Ok(thread) = thread::Builder::new().name("failures".to_owned()).spawn(search) {
                self.searches.insert(volume, thread);
            }
        }
    }

    async fn end_searches(&mut self) {
        let ended: Vec<_> = self.searches.extract_if(|_, thread| thread.is_finished()).collect();
        for (volume, thread) in ended {
            let Ok(Some(failed)) = thread.join() else {
                self.incidents.remove(&volume);
                continue;
            };
            if self.incidents.get(&volume).is_some_and(|incident| failed.dirs.is_subset(&incident.settled)) {
                continue;
            }
            let handled = tokio::time::timeout(REQUEST_TIME, self.handle(&volume, &failed)).await;
            if let Err(error) = handled.unwrap_or(Err(ReportError::Timeout)) {
                self.note(&volume);
                self.warn(&format!("volume {volume}: {}, and its pods are not replaced: {error}", failed.cause));
            }
        }
    }

    async fn handle(&mut self, volume: &str, failed: &FailedMounts) -> Result<(), ReportError> {
        self.incidents.entry(volume.to_owned()).or_default();
        let client = kubernetes::connect(&self.node.cluster.access).await?;
        let mut pods = pods::of_node(&client, self.node.name.as_str()).await?;
        pods.retain(|pod| pod.metadata.deletion_timestamp.is_none() && has_one_of(pod, &failed.dirs));
        for pod in &pods {
            let uid = pod.uid().unwrap_or_default();
            if self.incidents.entry(volume.to_owned()).or_default().told.insert(uid) {
                let record = self.note(volume);
                self.tell(&client, pod, &record, failed).await;
            }
        }

        pods.retain(|pod| pods::controller_kind(pod).is_some());
        if !pods.is_empty() {
            // A file system that fails after each mount must not keep Kubernetes busy.
            if self.replaced.contains_key(volume) {
                return Ok(());
            }
            for pod in &pods {
                pods::delete(&client, pod, DeleteParams::default()).await?;
            }
            self.replaced.insert(volume.to_owned(), Instant::now());
        }
        self.incidents.entry(volume.to_owned()).or_default().settled = failed.dirs.clone();
        Ok(())
    }

    /// Notes a failure for the exporter.
    fn note(&mut self, volume: &str) -> FailedDevice {
        let status = client::volume_status(&self.node.disks.disk(volume).admin_socket()).unwrap_or_default();
        let record = FailedDevice::now(volume, status.and_then(|status| status.device.pvc));
        self.records.add(record.clone());
        record
    }

    /// Gives an event to a pod, and to the PVC, which outlasts the pod.
    async fn tell(&self, client: &Client, pod: &Pod, record: &FailedDevice, failed: &FailedMounts) {
        let remedy = match pods::controller_kind(pod) {
            Some(_) => "is replaced",
            None => "has no controller: delete it, and create it again",
        };
        let message = format!("volume {}: {}. Pod {} {remedy}", record.name, failed.cause, pods::full_name(pod));
        log::error!("{message}");
        let send = async {
            events::warn(client, pod.object_ref(&()), REASON, &message).await?;
            let Some(pvc) = &record.pvc else { return Ok(()) };
            let pvc = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &pvc.namespace).get(&pvc.name).await?;
            events::warn(client, pvc.object_ref(&()), REASON, &message).await
        };
        if let Err(error) = send.await {
            self.warn(&format!("cannot send an event of volume {}: {error}", record.name));
        }
    }

    fn warn(&self, text: &str) {
        if let Some(held_back) = self.log_limit.allow() {
            log::warn!("{text}{held_back}");
        }
    }
}

/// Whether one of these mounts is the pod's. A kubelet has the pod's UID in the path of each.
fn has_one_of(pod: &Pod, dirs: &BTreeSet<PathBuf>) -> bool {
    let Some(uid) = pod.uid() else { return false };
    dirs.iter().any(|dir| dir.iter().any(|part| *part == *uid))
}

const REASON: &str = "VolumeFailed";
const INTERVAL: Duration = Duration::from_secs(2);
const REQUEST_TIME: Duration = Duration::from_secs(20);
/// The shortest time between two replacements of a volume's pods.
const REPLACEMENT_PAUSE: Duration = Duration::from_secs(60);
