//! The ConfigMap that says which wrapping key a person has saved. No account may watch Secrets, so a change of this ConfigMap also
//! tells the controller to read the keys again.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use serde::{Deserialize, Serialize};
use serde_json::json;
use uuid::Uuid;

use crate::notices::get_or_create;
use keys::names::SYSTEM_NAMESPACE;
use keys::ring::KeyId;

/// The content of the ConfigMap.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SavedKey {
    /// The key of the file that a person has saved or loaded last.
    pub id: Option<KeyId>,
    /// The keys that a command has last stored or seen in the Secret, the present one first.
    pub stored: Vec<KeyId>,
    /// The keys that a person has replaced. A record under such a key may be overwritten.
    pub replaced: BTreeSet<KeyId>,
    /// The places of the targets that have wrapped keys, each with a label of each target that was seen there.
    pub targets: BTreeMap<String, BTreeSet<Uuid>>,
    #[serde(default)]
    pub origin: KeyOrigin,
    /// A command's request for a report on the drives. The controller's report repeats it.
    pub request: Option<Uuid>,
}

/// How a cluster has come by its present key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum KeyOrigin {
    #[default]
    Made,
    Loaded,
    /// A person has loaded several keys, and nothing says which of them is the latest.
    Unordered,
}

impl SavedKey {
    /// A damaged ConfigMap says nothing.
    pub fn of(map: &ConfigMap) -> SavedKey {
        let text = map.data.as_ref().and_then(|data| data.get(FIELD));
        text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    pub async fn read(client: Client) -> Result<SavedKey, kube::Error> {
        let map = Api::<ConfigMap>::namespaced(client, SYSTEM_NAMESPACE).get_opt(NAME).await?;
        Ok(map.as_ref().map(SavedKey::of).unwrap_or_default())
    }

    /// Changes the ConfigMap. Fails if another process does so at the same time.
    pub async fn change(client: Client, edit: impl FnOnce(&mut SavedKey)) -> Result<(), kube::Error> {
        let maps = Api::<ConfigMap>::namespaced(client, SYSTEM_NAMESPACE);
        let map = get_or_create(&maps, NAME).await?;
        let mut saved = SavedKey::of(&map);
        edit(&mut saved);
        if saved == SavedKey::of(&map) {
            return Ok(());
        }
        let version = map.metadata.resource_version;
        let patch = json!({"metadata": {"resourceVersion": version}, "data": {FIELD: json!(saved).to_string()}});
        maps.patch(NAME, &PatchParams::default(), &Patch::Merge(patch)).await.map(drop)
    }
}

pub const NAME: &str = "sealblk-saved-key";
const FIELD: &str = "wrapping-key";
