//! Watches all objects of a kind in bounded memory.
//!
//! Every tenant can create objects as large as the API server allows, 1.5 MB each. So lists are fetched in small pages,
//! and callers keep only the fields that they need, with [`modify`](kube::runtime::WatchStreamExt::modify).

use std::fmt::Debug;

use futures::Stream;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::runtime::WatchStreamExt;
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Api, Resource};
use serde::de::DeserializeOwned;

/// Streams all selected objects, and then their changes. After an error, the watch resumes with backoff.
pub fn events<K>(api: Api<K>, selection: watcher::Config) -> impl Stream<Item = watcher::Result<Event<K>>>
where
    K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
{
    watcher(api, selection.page_size(PAGE_LENGTH)).default_backoff()
}

/// Returns a copy of `metadata` with only the name, namespace, UID, resource version and deletion time.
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

/// The number of objects in a page of a list. Each object takes several times its size in memory while it is parsed.
const PAGE_LENGTH: u32 = 10;
