//! The requests of backups and restores to the API server.
//!
//! All names that go into a path are valid names of objects.

use std::time::Duration;

use hyper::body::Bytes;
use k8s_openapi::api::core::v1::{Event, Namespace as NamespaceObject, Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::{List, ListableResource};
use kube::{Client, ResourceExt};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::runtime::Handle;

use super::{PvcBackupError, PvcName};
use keys::{Cluster, Namespace, ObjectName};
use kubernetes::{RequestError, Retries, request};

/// A blocking client of the API server. It repeats reads while the server is away.
pub(super) struct Objects {
    runtime: Handle,
    client: Client,
    patience: Duration,
}

impl Objects {
    pub fn connect(runtime: Handle, cluster: &Cluster<'_>) -> Result<Objects, PvcBackupError> {
        let client = runtime.block_on(kubernetes::connect(&cluster.access))?;
        Ok(Objects { runtime, client, patience: cluster.patience })
    }

    pub fn has_namespace(&self, namespace: &Namespace) -> Result<bool, PvcBackupError> {
        Ok(self.uid_of(namespace)?.is_some())
    }

    /// `None` if the namespace does not exist.
    pub fn uid_of(&self, namespace: &Namespace) -> Result<Option<String>, PvcBackupError> {
        let path = format!("/api/v1/namespaces/{namespace}");
        Ok(self.get::<NamespaceObject>(&path, &format!("namespace {namespace}"))?.and_then(|object| object.uid()))
    }

    /// The namespaces that have a label with the value `true`.
    pub fn namespaces_with(&self, label: &str) -> Result<Vec<Namespace>, PvcBackupError> {
        let path = format!("/api/v1/namespaces?labelSelector={label}%3Dtrue&");
        self.list(&path, "the namespaces", |namespace: NamespaceObject| namespace.name_any().parse().ok())
    }

    /// The names of the nodes that have a label.
    pub fn nodes_with(&self, label: &str) -> Result<Vec<String>, PvcBackupError> {
        self.list(&format!("/api/v1/nodes?labelSelector={label}&"), "the nodes", |node: Node| node.metadata.name)
    }

    pub fn pvcs_in(&self, namespace: &Namespace) -> Result<Vec<PvcName>, PvcBackupError> {
        let name_of = |pvc: PersistentVolumeClaim| {
            Some(PvcName { namespace: namespace.clone(), name: pvc.name_any().parse().ok()? })
        };
        self.list(&format!("{}?", pvcs_path(namespace)), &format!("the PVCs of namespace {namespace}"), name_of)
    }

    pub fn pvc(&self, name: &PvcName) -> Result<Option<PersistentVolumeClaim>, PvcBackupError> {
        self.get(&pvc_path(name), &format!("PVC {name}"))
    }

    /// The text of the newest warning about a PVC.
    pub fn last_warning(&self, name: &PvcName, pvc: &PersistentVolumeClaim) -> Result<Option<String>, PvcBackupError> {
        let uid = pvc.uid().unwrap_or_default();
        let path = format!(
            "/api/v1/namespaces/{}/events?fieldSelector=type%3DWarning,involvedObject.uid%3D{uid}&",
            name.namespace
        );
        let events = self.list(&path, &format!("the events of PVC {name}"), |event: Event| Some(event))?;
        Ok(events.into_iter().max_by_key(|event| event.last_timestamp.clone()).and_then(|event| event.message))
    }

    pub fn persistent_volume(&self, name: &str) -> Result<Option<PersistentVolume>, PvcBackupError> {
        let Ok(name) = name.parse::<ObjectName>() else { return Ok(None) };
        self.get(&persistent_volume_path(&name), &format!("PersistentVolume {name}"))
    }

    pub fn storage_class(&self, name: &str) -> Result<Option<StorageClass>, PvcBackupError> {
        let Ok(name) = name.parse::<ObjectName>() else { return Ok(None) };
        self.get(&format!("/apis/storage.k8s.io/v1/storageclasses/{name}"), &format!("StorageClass {name}"))
    }

    pub fn create_namespace(&self, name: &Namespace) -> Result<(), PvcBackupError> {
        let object = serde_json::json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name.as_str()}});
        match self.runtime.block_on(request::create(
            &self.client,
            "/api/v1/namespaces",
            object.to_string().into(),
            CHANGE_TIME,
        )) {
            Ok(_) | Err(RequestError::Exists { .. }) => Ok(()),
            Err(source) => Err(PvcBackupError::Request { action: format!("create namespace {name}"), source }),
        }
    }

    pub fn create_pvc(&self, name: &PvcName, pvc: &Value) -> Result<(), PvcBackupError> {
        self.post_pvc(name, pvc, "")
    }

    /// Fails if the API server would refuse a PVC, for example because of a quota.
    pub fn try_pvc(&self, name: &PvcName, pvc: &Value) -> Result<(), PvcBackupError> {
        self.post_pvc(name, pvc, "?dryRun=All")
    }

    fn post_pvc(&self, name: &PvcName, pvc: &Value, query: &str) -> Result<(), PvcBackupError> {
        let path = format!("{}{query}", pvcs_path(&name.namespace));
        match self.runtime.block_on(request::create(&self.client, &path, pvc.to_string().into(), CHANGE_TIME)) {
            Ok(_) => Ok(()),
            Err(RequestError::Exists { .. }) => Err(PvcBackupError::Exists),
            Err(source) => Err(PvcBackupError::Request { action: format!("create PVC {name}"), source }),
        }
    }

    pub fn patch_pvc(&self, name: &PvcName, patch: &Value) -> Result<(), PvcBackupError> {
        self.patch(&pvc_path(name), &format!("PVC {name}"), patch)
    }

    pub fn patch_persistent_volume(&self, name: &ObjectName, patch: &Value) -> Result<(), PvcBackupError> {
        self.patch(&persistent_volume_path(name), &format!("PersistentVolume {name}"), patch)
    }

    /// Deletes the PVC with this name and UID, if it exists.
    pub fn delete_pvc(&self, name: &PvcName, uid: &str) -> Result<(), PvcBackupError> {
        match self.runtime.block_on(request::delete(&self.client, &pvc_path(name), uid, CHANGE_TIME)) {
            Ok(_) | Err(RequestError::NotFound { .. }) => Ok(()),
            Err(source) => Err(PvcBackupError::Request { action: format!("delete PVC {name}"), source }),
        }
    }

    /// Asks for an action, once.
    pub fn put(&self, path: &str, document: &Value) -> Result<(), RequestError> {
        self.runtime.block_on(request::put(&self.client, path, document.to_string().into(), CHANGE_TIME)).map(drop)
    }

    /// Reads a document, without a second attempt.
    pub fn get_once(&self, path: &str) -> Result<Value, RequestError> {
        self.runtime.block_on(request::get(&self.client, path, CHANGE_TIME)).and_then(parse)
    }

    fn patch(&self, path: &str, what: &str, patch: &Value) -> Result<(), PvcBackupError> {
        let patched =
            self.runtime.block_on(request::merge_patch(&self.client, path, patch.to_string().into(), CHANGE_TIME));
        patched.map(drop).map_err(|source| PvcBackupError::Request { action: format!("change {what}"), source })
    }

    fn get<T: DeserializeOwned>(&self, path: &str, what: &str) -> Result<Option<T>, PvcBackupError> {
        let mut retries = Retries::new(self.patience);
        let answer = self.runtime.block_on(retries.get(&self.client, path, what));
        match answer.and_then(parse) {
            Ok(object) => Ok(Some(object)),
            Err(RequestError::NotFound { .. }) => Ok(None),
            Err(source) => Err(PvcBackupError::Request { action: format!("read {what}"), source }),
        }
    }

    /// Lists objects page by page, and keeps of each what `keep` returns. `path` ends with `?` or `&`.
    fn list<T: ListableResource + DeserializeOwned, Kept>(
        &self,
        path: &str,
        what: &str,
        keep: impl Fn(T) -> Option<Kept>,
    ) -> Result<Vec<Kept>, PvcBackupError> {
        let mut kept = Vec::new();
        let mut token = String::new();
        loop {
            let page: Option<List<T>> = self.get(&format!("{path}limit={PAGE_LENGTH}&continue={token}"), what)?;
            let Some(page) = page else { return Ok(kept) };
            kept.extend(page.items.into_iter().filter_map(&keep));
            token = page.metadata.continue_.unwrap_or_default();
            if token.is_empty() {
                return Ok(kept);
            }
        }
    }
}

fn parse<T: DeserializeOwned>(answer: Bytes) -> Result<T, RequestError> {
    serde_json::from_slice(&answer).map_err(|error| RequestError::Unexpected { code: 200, message: error.to_string() })
}

fn pvcs_path(namespace: &Namespace) -> String {
    format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims")
}

fn pvc_path(pvc: &PvcName) -> String {
    format!("{}/{}", pvcs_path(&pvc.namespace), pvc.name)
}

fn persistent_volume_path(name: &ObjectName) -> String {
    format!("/api/v1/persistentvolumes/{name}")
}

/// The PersistentVolume that a PVC names.
pub(super) fn volume_name(pvc: &PersistentVolumeClaim) -> Option<&str> {
    pvc.spec.as_ref()?.volume_name.as_deref().filter(|name| !name.is_empty())
}

/// The phase of a PVC: `Pending`, `Bound` or `Lost`.
pub(super) fn phase(pvc: &PersistentVolumeClaim) -> &str {
    pvc.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or("Pending")
}

const CHANGE_TIME: Duration = Duration::from_secs(30);
/// An answer may have 4 MiB, and the annotations of each object 256 KiB.
const PAGE_LENGTH: usize = 10;
