//! The ConfigMap with the warnings that a user has accepted.

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use serde_json::json;

use crate::notices::get_or_create;
use health::status::acceptance::Accepted;
use keys::names::SYSTEM_NAMESPACE;

pub async fn read(client: Client) -> Result<Accepted, kube::Error> {
    let map = Api::<ConfigMap>::namespaced(client, SYSTEM_NAMESPACE).get_opt(NAME).await?;
    Ok(map.as_ref().and_then(parse).unwrap_or_default())
}

/// Changes the list. Fails if another command does so at the same time.
pub async fn change(client: Client, edit: impl FnOnce(&mut Accepted)) -> Result<(), kube::Error> {
    let maps = Api::<ConfigMap>::namespaced(client, SYSTEM_NAMESPACE);
    let map = get_or_create(&maps, NAME).await?;
    let mut accepted = parse(&map).unwrap_or_default();
    edit(&mut accepted);
    let version = map.metadata.resource_version;
    let patch = json!({"metadata": {"resourceVersion": version}, "data": {FIELD: json!(accepted).to_string()}});
    maps.patch(NAME, &PatchParams::default(), &Patch::Merge(patch)).await.map(drop)
}

fn parse(map: &ConfigMap) -> Option<Accepted> {
    serde_json::from_str(map.data.as_ref()?.get(FIELD)?).ok()
}

pub const NAME: &str = "sealblk-accepted";
const FIELD: &str = "warnings";
