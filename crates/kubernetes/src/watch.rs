//! Watches all objects of a kind in bounded memory.
//!
//! Every tenant can make objects that are as large as the API server allows, 1.5 MB each. So answers have few objects,
//! and callers keep only those parts that they need, by [`modify`](kube::runtime::WatchStreamExt::modify).

use std::fmt::Debug;

use futures::Stream;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::runtime::WatchStreamExt;
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, Resource};
use serde::de::DeserializeOwned;

/// All objects, and then their changes. After an error, the watch goes on when some time has passed.
pub fn events<K>(api: Api<K>, selection: watcher::Config) -> impl Stream<Item = watcher::Result<Event<K>>>
where
    K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
{
    watcher(api, selection.page_size(PAGE_LENGTH)).default_backoff()
}

/// The object's identity and version, and when it was deleted. All the rest is left out.
pub fn identity(metadata: &ObjectMeta) -> ObjectMeta {
    ObjectMeta {
        name: metadata.name.clone(),
        namespace: metadata.namespace.clone(),
        uid: metadata.uid.clone(),
        resource_version: metadata.resource_version.clone(),
        deletion_timestamp: metadata.deletion_timestamp.clone(),
        ..ObjectMeta::default()
    }
}

/// Objects in one answer. Each takes several times its size while it is parsed.
const PAGE_LENGTH: u32 = 10;
