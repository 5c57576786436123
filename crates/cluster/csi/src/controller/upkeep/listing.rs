//! The nodes and the volumes of a cluster, read once for a command that lists them.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::batch::v1::CronJob;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::{Api, Client};
use uuid::Uuid;

use super::fencing::record::{self, Record};
use super::label_of;
use super::watched::Objects;
use keys::Cluster;
use keys::names::SYSTEM_NAMESPACE;
use kubernetes::ConnectError;
use manager::in_cluster;
use manager::operations::backup::NightlyJob;
use manager::site::Site;
use upkeep::{VolumeLabel, Waiting};
use view_store::ViewStoreError;
use view_store::kubernetes::WatchedVolume;

/// The site of a cluster.
pub struct ClusterSite {
    cluster: Cluster<'static>,
    /// The volumes of the last [`read`](Self::read), by their ids.
    volumes: HashMap<Uuid, Arc<WatchedVolume>>,
    /// The nodes that were not ready then, each with the time of its loss.
    lost: BTreeMap<String, Timestamp>,
}

/// Why the site of a cluster cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum SiteError {
    #[error("cannot prepare a request: {0}: check the limit of open files")]
    Prepare(#[from] io::Error),
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("cannot list the cluster's nodes and volumes: {0}")]
    Request(#[from] Box<kube::Error>),
    #[error("cannot list the cluster's nodes and volumes: the API server does not answer")]
    Timeout,
    #[error("cannot read the CronJob {BACKUP_JOB}: {0}")]
    NightlyJob(#[source] Box<kube::Error>),
    #[error("cannot read the ConfigMap {name}: {0}", name = record::NAME)]
    Waiting(#[source] Box<kube::Error>),
    #[error(transparent)]
    View(#[from] ViewStoreError),
}

impl ClusterSite {
    pub fn new(cluster: Cluster<'static>) -> ClusterSite {
        ClusterSite { cluster, volumes: HashMap::new(), lost: BTreeMap::new() }
    }

    /// Reads all nodes and all views. No node is asked yet.
    pub fn read(&mut self) -> Result<Site, SiteError> {
        let objects = self.request(Objects::read)?;
        self.volumes = objects.volumes.iter().map(|volume| (volume.view.volume, volume.clone())).collect();
        self.lost = objects.lost_nodes();
        Ok(objects.site())
    }

    /// Reads which pods and VMs wait on the nodes that were not ready at the last [`read`](Self::read).
    pub fn waiting(&self) -> Result<Waiting, SiteError> {
        if self.lost.is_empty() {
            return Ok(Waiting::default());
        }
        match self.request(Record::read) {
            Err(SiteError::Request(error)) => Err(SiteError::Waiting(error)),
            answer => Ok(answer?.waiting_on(&self.lost)),
        }
    }

    /// Reads the CronJob of the nightly backups. `None` if the cluster has none.
    pub fn nightly_job(&self) -> Result<Option<NightlyJob>, SiteError> {
        let read = async |client| Api::<CronJob>::namespaced(client, SYSTEM_NAMESPACE).get_opt(BACKUP_JOB).await;
        let job = match self.request(read) {
            Err(SiteError::Request(error)) => return Err(SiteError::NightlyJob(error)),
            answer => answer?,
        };
        let Some(job) = job else { return Ok(None) };
        let seconds = |time: Time| u64::try_from(time.0.as_second()).unwrap_or(0);
        let status = job.status.unwrap_or_default();
        Ok(Some(NightlyJob {
            created_s: job.metadata.creation_timestamp.map_or(0, seconds),
            scheduled_s: status.last_schedule_time.map(seconds),
            succeeded_s: status.last_successful_time.map(seconds),
            is_running: status.active.is_some_and(|jobs| !jobs.is_empty()),
        }))
    }

    fn request<T>(&self, read: impl AsyncFnOnce(Client) -> Result<T, kube::Error>) -> Result<T, SiteError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let answer = runtime.block_on(async {
            let client = kubernetes::connect(&self.cluster.access).await?;
            let answer = tokio::time::timeout(LIST_TIME, read(client)).await;
            Ok(answer.map_err(|_| SiteError::Timeout)?.map_err(Box::new)?)
        });
        // Does not wait for a name server that has not answered.
        runtime.shutdown_background();
        answer
    }

    /// Calls [`Site::find_stale_views`] after a survey.
    pub fn find_stale_views(&self, site: &mut Site) -> Result<(), SiteError> {
        site.find_stale_views(|id| {
            let found = in_cluster(&self.volumes[&id].name, &self.cluster).find()?;
            Ok(found.and_then(|found| Some(found.view?.number)))
        })
    }

    /// What people call a volume of the site.
    pub fn label(&self, volume: Uuid) -> VolumeLabel {
        label_of(&self.volumes[&volume])
    }
}

/// The name of the CronJob in deploy/backup.
const BACKUP_JOB: &str = "sealblk-backup";
const LIST_TIME: Duration = Duration::from_secs(60);
