//! What the controller knows of the keys that belong to no single volume: the wrapping key, the CA, and the KMS.

use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::{Api, Client};
use tokio::runtime::Handle;

use super::Round;
use crate::controller::records::saved_key::SavedKey;
use health::status::site::cluster::{KeyFacts, WrappingFacts};
use keys::cluster::wrapping_key;
use keys::names::{SYSTEM_NAMESPACE, WRAPPING_KEY_SECRET};
use keys::ring::{KeyId, KeyRing};
use keys::{Cluster, KeyError};
use kubernetes::{RequestError, request};
use process::wait::Wait;

/// The last reading of the cluster's keys.
pub struct ClusterKeys {
    pub ring: Option<KeyRing>,
    pub facts: KeyFacts,
    saved: Option<Arc<SavedKey>>,
    read_at: Instant,
}

impl ClusterKeys {
    /// Reads the keys again if their ConfigMap has changed, and otherwise seldom.
    pub fn refresh(last: Option<ClusterKeys>, round: &Round<'_>) -> ClusterKeys {
        let saved = round.objects.saved_key.clone();
        if let Some(last) = last
            && last.saved == saved
            && last.read_at.elapsed() < last.pause()
        {
            return last;
        }
        let namespace = &round.service.namespace;
        let cluster = Cluster { patience: PATIENCE, ..round.service.cluster.clone() };
        let ring = wrapping_key::load(namespace, &cluster);
        // The account of `sealblk key save` may change a Secret, and create none.
        if matches!(ring, Ok(None))
            && saved.as_ref().is_some_and(|saved| saved.id.is_some())
            && let Err(error) = wrapping_key::prepare(namespace, &cluster)
        {
            log::warn!("cannot make the Secret {WRAPPING_KEY_SECRET}: {error}");
        }
        let facts = Handle::current().block_on(read_facts(round.client.clone(), &ring, saved.as_deref()));
        ClusterKeys { ring: ring.ok().flatten(), facts, saved, read_at: Instant::now() }
    }

    fn pause(&self) -> Duration {
        if self.facts.is_sound() { PAUSE } else { RETRY_PAUSE.duration() }
    }
}

/// Gathers the facts around a `ring` that was just read.
pub async fn read_facts(
    client: Client,
    ring: &Result<Option<KeyRing>, KeyError>,
    saved: Option<&SavedKey>,
) -> KeyFacts {
    let wrapping = match (ring, saved) {
        (Ok(ring), Some(saved)) => Ok(WrappingFacts {
            keys: ring.iter().flat_map(KeyRing::keys).map(KeyId::of).collect(),
            saved: saved.id,
            replaced: saved.replaced.clone(),
        }),
        (Err(KeyError::Cluster(error)), _) if error.is_transient() => {
            Err(format!("the API server does not hand out the Secret {WRAPPING_KEY_SECRET}"))
        }
        (Err(error), _) => Err(error.to_string()),
        (_, None) => Err("its ConfigMap cannot be read".to_owned()),
    };
    let authority = tokio::time::timeout(PATIENCE, find_lost_authority(client.clone()));
    let (authority, is_kms_failing) = futures::join!(authority, is_kms_failing(&client));
    let lost_authority = match authority {
        Ok(Ok(lost)) => Ok(lost),
        Ok(Err(_)) | Err(_) => Err("its Secret or its ConfigMap cannot be read".to_owned()),
    };
    KeyFacts { wrapping, lost_authority, is_kms_failing }
}

/// The name of the Secret with the CA, if that is missing. A cluster without the ConfigMap has its certificates from elsewhere.
async fn find_lost_authority(client: Client) -> Result<Option<String>, kube::Error> {
    let map = Api::<ConfigMap>::namespaced(client.clone(), SYSTEM_NAMESPACE).get_opt("sealblk-authorities").await?;
    let Some(mut data) = map.and_then(|map| map.data).filter(|data| data.contains_key("signing.crt")) else {
        return Ok(None);
    };
    let name = data.remove("secret").unwrap_or_else(|| "sealblk-authority".to_owned());
    let secret = Api::<Secret>::namespaced(client, SYSTEM_NAMESPACE).get_metadata_opt(&name).await?;
    Ok(secret.is_none().then_some(name))
}

/// Whether the API server says that its KMS provider fails. It hands Secrets out from its cache until it restarts.
async fn is_kms_failing(client: &Client) -> bool {
    // Every account may read this path, and none below it.
    let health = request::get(client, "/healthz", PATIENCE).await;
    let without_kms = "/healthz?exclude=kms-providers&exclude=kms-provider-0&exclude=kms-provider-1";
    matches!(health, Err(RequestError::Unable { .. }))
        && request::get(client, without_kms, PATIENCE).await.is_ok()
        && request::get(client, "/healthz", PATIENCE).await.is_err()
}

const PAUSE: Duration = Duration::from_secs(600);
const RETRY_PAUSE: Wait = Wait { real: Duration::from_secs(3), short: Duration::from_secs(1) };
const PATIENCE: Duration = Duration::from_secs(3);
