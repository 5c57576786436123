//! Decides which of a cluster's controllers works, by a Lease. The others wait, and one takes over when it stops renewing.
//!
//! No clocks are compared: a candidate measures for how long it has seen the Lease unchanged. The lead keeps two
//! controllers from doing the same work, and protects no data: each change of a volume names the version that it replaces.

use std::pin::pin;
use std::sync::{Condvar, Mutex};
use std::time::{Duration, Instant};

use futures::future::{Either, select};
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::api::PostParams;
use kube::{Api, Client, ResourceExt};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::timeout;

use super::ControllerService;
use crate::notices::tag;
use health::status::site::cluster::{ControllerFacts, UpkeepFacts};
use keys::names::SYSTEM_NAMESPACE;
use kubernetes::ConnectError;
use process::locks::{lock, unpoisoned};
use process::log_limit::LogLimit;

/// Whether this process has gained the lead. A process that loses the lead ends.
#[derive(Default)]
pub struct Lead {
    is_gained: Mutex<bool>,
    changed: Condvar,
}

/// This process, in its competition for the lead.
pub struct Candidate<'a> {
    service: &'a ControllerService,
    /// The name in the Lease, which a restarted process has again.
    identity: String,
    leases: Option<Api<Lease>>,
    /// The Lease of another controller, as it was last read.
    seen: Option<Seen>,
}

struct Seen {
    version: Option<String>,
    since: Instant,
}

/// What the leader tells `sealblk status` in an annotation of the Lease.
#[derive(Serialize, Deserialize)]
struct Note {
    /// The renewal that the note belongs to. A leader of release 0.9.0 leaves the note of the leader before.
    renewed_s: i64,
    upkeep: Option<UpkeepFacts>,
}

/// Who has the Lease.
enum Holder {
    Own,
    Other(String),
}

#[derive(Debug, thiserror::Error)]
enum LeaseError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    Request(#[from] kube::Error),
    #[error("the API server does not answer")]
    Timeout,
}

impl Lead {
    /// Waits up to this time for the lead, and returns whether this process has it.
    pub fn wait(&self, time: Duration) -> bool {
        *unpoisoned(self.changed.wait_timeout_while(lock(&self.is_gained), time, |is_gained| !*is_gained)).0
    }

    /// Waits until this process has the lead.
    pub fn await_gain(&self) {
        drop(unpoisoned(self.changed.wait_while(lock(&self.is_gained), |is_gained| !*is_gained)));
    }

    pub fn is_gained(&self) -> bool {
        *lock(&self.is_gained)
    }

    fn gain(&self) {
        if !std::mem::replace(&mut *lock(&self.is_gained), true) {
            log::info!("this controller leads");
        }
        self.changed.notify_all();
    }
}

impl<'a> Candidate<'a> {
    /// `socket` tells this controller from others on the same host.
    pub fn new(service: &'a ControllerService, socket: &str) -> Candidate<'a> {
        Candidate { service, identity: format!("{}_{}", host_name(), tag(socket)), leases: None, seen: None }
    }

    /// Gains the lead and keeps it until `end`. Returns the name of a controller that has taken it away before that.
    pub async fn compete_until(&mut self, end: impl Future) -> Option<String> {
        if let Either::Left((other, _)) = select(pin!(self.compete()), pin!(end)).await {
            return Some(other);
        }
        if self.service.lead.is_gained() {
            self.resign().await;
        }
        None
    }

    async fn compete(&mut self) -> String {
        let lead = &self.service.lead;
        let log_limit = LogLimit::new(1, Duration::from_secs(600));
        loop {
            match timeout(REQUEST_TIME, self.try_to_hold()).await.unwrap_or(Err(LeaseError::Timeout)) {
                Ok(Holder::Own) => lead.gain(),
                Ok(Holder::Other(other)) if lead.is_gained() => return other,
                Ok(Holder::Other(_)) => {}
                Err(error) => {
                    // The leader may not reach the API server either, and gets its whole time afterwards.
                    self.seen = None;
                    self.leases = None;
                    if matches!(&error, LeaseError::Request(kube::Error::Api(status)) if status.is_forbidden()) {
                        // An installation without that right has only one controller.
                        lead.gain();
                    }
                    if let Some(held_back) = log_limit.allow() {
                        log::warn!("cannot use the Lease {NAME}: {error}{held_back}");
                    }
                }
            }
            tokio::time::sleep(if lead.is_gained() { RENEWAL_INTERVAL } else { LOOK_INTERVAL }).await;
        }
    }

    /// Lets another controller take over at once. If this fails, the Lease runs out.
    async fn resign(&mut self) {
        let resign = async {
            let leases = self.leases().await.ok()?;
            let mut lease = leases.get(NAME).await.ok()?;
            if holder_of(&lease) == Some(&self.identity) {
                lease.spec = None;
                leases.replace(NAME, &PostParams::default(), &lease).await.ok()?;
            }
            Some(())
        };
        let _ = timeout(REQUEST_TIME, resign).await;
    }

    /// Takes or renews the Lease, unless another controller renews it.
    async fn try_to_hold(&mut self) -> Result<Holder, LeaseError> {
        let leases = self.leases().await?;
        let mut lease = leases.get_opt(NAME).await?.unwrap_or_default();
        if let Some(other) = holder_of(&lease)
            && *other != self.identity
            && (self.service.lead.is_gained() || !self.has_run_out(&lease, other))
        {
            return Ok(Holder::Other(other.clone()));
        }
        lease.metadata.name = Some(NAME.to_owned());
        let now = Timestamp::now();
        let note = Note { renewed_s: now.as_second(), upkeep: self.service.upkeep_facts() };
        lease.annotations_mut().insert(NOTE.to_owned(), json!(note).to_string());
        lease.spec = Some(LeaseSpec {
            holder_identity: Some(self.identity.clone()),
            lease_duration_seconds: Some(DURATION.as_secs() as i32),
            renew_time: Some(MicroTime(now)),
            ..LeaseSpec::default()
        });
        match lease.resource_version() {
            Some(_) => leases.replace(NAME, &PostParams::default(), &lease).await?,
            None => leases.create(&PostParams::default(), &lease).await?,
        };
        Ok(Holder::Own)
    }

    fn has_run_out(&mut self, lease: &Lease, holder: &str) -> bool {
        match &self.seen {
            Some(seen) if seen.version == lease.resource_version() => return seen.since.elapsed() >= DURATION,
            Some(_) => {}
            None => log::info!("standing by, as controller {holder} leads"),
        }
        self.seen = Some(Seen { version: lease.resource_version(), since: Instant::now() });
        false
    }

    async fn leases(&mut self) -> Result<Api<Lease>, ConnectError> {
        if let Some(leases) = &self.leases {
            return Ok(leases.clone());
        }
        let client = kubernetes::connect(&self.service.cluster.access).await?;
        Ok(self.leases.insert(Api::namespaced(client, self.service.namespace.as_str())).clone())
    }
}

/// Reads what the Lease says of the controllers. `None` if there is no Lease.
pub(super) async fn read_facts(client: Client) -> Result<Option<ControllerFacts>, kube::Error> {
    let Some(lease) = Api::<Lease>::namespaced(client, SYSTEM_NAMESPACE).get_opt(NAME).await? else { return Ok(None) };
    let note = lease.annotations().get(NOTE).and_then(|text| serde_json::from_str::<Note>(text).ok());
    let renewed_s = lease.spec.and_then(|spec| spec.renew_time).map(|time| time.0.as_second());
    Ok(Some(ControllerFacts {
        renewed_s: renewed_s.and_then(|time_s| time_s.try_into().ok()),
        upkeep: note.filter(|note| Some(note.renewed_s) == renewed_s).and_then(|note| note.upkeep),
    }))
}

/// The name of this host, which in a pod is the name of the pod.
pub(super) fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}

fn holder_of(lease: &Lease) -> Option<&String> {
    lease.spec.as_ref()?.holder_identity.as_ref().filter(|holder| !holder.is_empty())
}

pub(super) const NAME: &str = "sealblk-csi";
const NOTE: &str = "sealblk.io/upkeep";
/// For how long a Lease has to stay unchanged before another controller takes it. The sidecars then wait for their own
/// Leases, and all of it has to fit into half a minute.
const DURATION: Duration = Duration::from_secs(8);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_TIME: Duration = Duration::from_secs(4);
