//! How the driver's controller tells all nodes that something has changed: by one ConfigMap, which they watch.
//!
//! A node may read a `Volume` by its name, but cannot watch only its own. So the ConfigMap says which one to read
//! again.
//!
//! | field | |
//! | --- | --- |
//! | `changed` | the [`tag`] of the volume whose spec has changed last, and a random word that makes each notice a change |
//! | `snapshot` | the last [`SnapshotOrder`] in JSON, and such a word |
//! | `upkeep` | [`UpkeepOffers`] in JSON: the repairs that should begin now |
//! | `addresses` | [`Moves`] in JSON: where the replicas of nodes listen, and where they did |

use std::pin::pin;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Patch, PatchParams, PostParams};
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, Client};
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest, Sha256};
use uuid::Uuid;

use crate::offers::UpkeepOffers;
use admin::snapshots::SnapshotEdit;
use kubernetes::Access;
use kubernetes::name::Namespace;
use process::log_limit::LogLimit;
use replication_io::transport::{Moves, follow_moves};

/// The ConfigMap of one cluster.
pub struct Notices(Api<ConfigMap>);

/// What the ConfigMap has said at one moment.
#[derive(Clone)]
pub struct Notice {
    /// The tag of the volume whose spec has changed last, and a random word.
    pub changed: String,
    /// Where the replicas of nodes listen.
    pub moves: Moves,
    /// True for the first notice of a watch. This process may have missed earlier notices then.
    pub is_first: bool,
    /// The last order, and the word that tells one notice of it from the next.
    pub snapshot: Option<(SnapshotOrder, String)>,
    pub upkeep: UpkeepOffers,
}

/// An order for the node that serves a volume, to take or delete a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SnapshotOrder {
    /// Identifies the order. The controller repeats an order until it sees the result, and a node carries it out once.
    pub id: String,
    /// The [`tag`] of the volume.
    pub volume: String,
    pub edit: SnapshotEdit,
    /// No node begins after this time, in seconds since 1970.
    pub expires_seconds: u64,
}

impl Notices {
    pub fn new(client: Client, namespace: &Namespace) -> Notices {
        Notices(Api::namespaced(client, namespace.as_str()))
    }

    /// Asks the nodes that serve this volume to read its spec.
    pub async fn wake(&self, volume: &str) -> Result<(), kube::Error> {
        let patch = Patch::Merge(json!({"data": {CHANGED: format!("{} {}", tag(volume), Uuid::new_v4().simple())}}));
        self.get_or_create().await?;
        self.0.patch(NAME, &PatchParams::default(), &patch).await.map(drop)
    }

    /// Sends an order to all nodes.
    pub async fn order(&self, order: &SnapshotOrder) -> Result<(), kube::Error> {
        let text = json!([order, Uuid::new_v4().simple().to_string()]).to_string();
        let patch = Patch::Merge(json!({"data": {SNAPSHOT: text}}));
        self.get_or_create().await?;
        self.0.patch(NAME, &PatchParams::default(), &patch).await.map(drop)
    }

    /// Replaces the work that upkeep offers to the nodes.
    pub async fn offer(&self, offers: &UpkeepOffers) -> Result<(), kube::Error> {
        let patch = Patch::Merge(json!({"data": {UPKEEP: json!(offers).to_string()}}));
        self.get_or_create().await?;
        self.0.patch(NAME, &PatchParams::default(), &patch).await.map(drop)
    }

    /// Reads the addresses of the nodes, and the resource version for [`store_moves`](Self::store_moves).
    pub async fn moves(&self) -> Result<(Moves, Option<String>), kube::Error> {
        let map = self.get_or_create().await?;
        Ok((Notice::of(&map, true).moves, map.metadata.resource_version))
    }

    /// Stores the addresses of the nodes. Fails if the ConfigMap has changed since this resource version.
    pub async fn store_moves(&self, moves: &Moves, version: Option<String>) -> Result<(), kube::Error> {
        let patch = json!({"metadata": {"resourceVersion": version}, "data": {ADDRESSES: json!(moves).to_string()}});
        self.0.patch(NAME, &PatchParams::default(), &Patch::Merge(patch)).await.map(drop)
    }

    /// Reads the ConfigMap, and creates it if it is missing. It is not among the manifests, because their next `apply`
    /// or `delete` must not take the addresses away.
    async fn get_or_create(&self) -> Result<ConfigMap, kube::Error> {
        get_or_create(&self.0, NAME).await
    }
}

/// Reads a ConfigMap of the driver, and creates it empty if it is missing.
pub(crate) async fn get_or_create(maps: &Api<ConfigMap>, name: &str) -> Result<ConfigMap, kube::Error> {
    if let Some(map) = maps.get_opt(name).await? {
        return Ok(map);
    }
    let mut map = ConfigMap::default();
    map.metadata.name = Some(name.to_owned());
    map.metadata.labels = Some([("app.kubernetes.io/name".to_owned(), "sealblk".to_owned())].into());
    match maps.create(&PostParams::default(), &map).await {
        Err(kube::Error::Api(status)) if status.is_already_exists() => maps.get(name).await,
        created => created,
    }
}

impl Notice {
    fn of(map: &ConfigMap, is_first: bool) -> Notice {
        let field = |name| map.data.as_ref().and_then(|data| data.get(name));
        let moves = field(ADDRESSES).and_then(|text| serde_json::from_str(text).ok());
        let snapshot = field(SNAPSHOT).and_then(|text| serde_json::from_str(text).ok());
        Notice {
            changed: field(CHANGED).cloned().unwrap_or_default(),
            moves: moves.unwrap_or_default(),
            is_first,
            snapshot,
            upkeep: field(UPKEEP).and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default(),
        }
    }
}

/// Makes a command connect to replicas by the addresses that are noted now. Does nothing if they cannot be read.
pub fn follow_noted_moves(access: &Access, namespace: &Namespace) {
    let read = async {
        let notices = Notices::new(kubernetes::connect(access).await.ok()?, namespace);
        Some(Notice::of(&notices.0.get(NAME).await.ok()?, true).moves)
    };
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else { return };
    let moves = runtime.block_on(async { tokio::time::timeout(READ_TIME, read).await });
    // Does not wait for a name server that has not answered.
    runtime.shutdown_background();
    if let Ok(Some(moves)) = moves {
        follow_moves(move || moves.clone());
    }
}

/// Hands each notice to `hear`, until the caller drops the future.
pub async fn watch(access: &Access, namespace: &Namespace, mut hear: impl FnMut(Notice)) {
    let log_limit = LogLimit::new(1, Duration::from_secs(3600));
    loop {
        // A new client has the kubelet's renewed certificate.
        let reason = match kubernetes::connect(access).await {
            Ok(client) => watch_once(Notices::new(client, namespace).0, &mut hear).await,
            Err(error) => error.to_string(),
        };
        if let Some(held_back) = log_limit.allow() {
            log::warn!("cannot watch ConfigMap {namespace}/{NAME}, so disks follow changes late: {reason}{held_back}");
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Watches the ConfigMap until an error, and returns that error.
async fn watch_once(maps: Api<ConfigMap>, hear: &mut impl FnMut(Notice)) -> String {
    let mut events = pin!(watcher(maps, watcher::Config::default().fields(&format!("metadata.name={NAME}"))));
    loop {
        match events.next().await {
            Some(Ok(Event::InitApply(map))) => hear(Notice::of(&map, true)),
            Some(Ok(Event::Apply(map))) => hear(Notice::of(&map, false)),
            Some(Ok(_)) => {}
            // The resource version is too old. The watcher reads the ConfigMap anew.
            Some(Err(watcher::Error::WatchError(status))) if status.code == 410 => {}
            Some(Err(error)) => return error.to_string(),
            None => return "the watch has ended".to_owned(),
        }
    }
}

/// A short hash of a volume's id, from which the id cannot be read.
pub fn tag(volume: &str) -> String {
    Sha256::digest(volume.as_bytes())[..8].iter().map(|byte| format!("{byte:02x}")).collect()
}

const READ_TIME: Duration = Duration::from_secs(5);
const NAME: &str = "sealblk-notices";
const CHANGED: &str = "changed";
const SNAPSHOT: &str = "snapshot";
const UPKEEP: &str = "upkeep";
const ADDRESSES: &str = "addresses";
/// The pause before a failed watch begins again.
pub const PAUSE: Duration = Duration::from_secs(5);
