//! Gets a `Volume` from the API server, and changes it.
//!
//! Each conversation makes a new connection with the current credentials. Days can pass between two changes of a view.
//! Without an open connection, a volume costs the API server nothing then, and never finds its connection dead.

use std::collections::BTreeMap;
use std::time::Duration;

use kube::Client;
use serde::Deserialize;
use serde_json::{Value, json};

use super::holds::HELD_LABEL;
use super::name::VolumeName;
use super::status::{SnapshotRefusal, Status};
use crate::spec::Spec;
use cluster_names::name::CSI_DRIVER;
use kubernetes::name::ObjectName;
use kubernetes::{self, Access, ConnectError, RequestError, Retries, request};
use model::{NodeName, View};

/// A `Volume`, as it was read.
#[derive(Clone, Debug)]
pub struct VolumeObject {
    /// The UID. A later object of the same name gets another UID.
    pub uid: String,
    /// Changes with every change of the object.
    pub resource_version: String,
    /// Counts the changes of the spec.
    pub generation: Option<i64>,
    /// The object stays until all of these are removed.
    pub finalizers: Vec<String>,
    pub annotations: BTreeMap<String, String>,
    spec: Value,
    status: Value,
}

/// A connection to the API server, for one volume.
pub struct Conversation<'a> {
    client: Client,
    server: String,
    volume: &'a VolumeName,
}

impl<'a> Conversation<'a> {
    /// Reads the credentials, without sending anything yet.
    pub async fn open(access: &Access, volume: &'a VolumeName) -> Result<Conversation<'a>, AccessError> {
        let (client, server) = connect(access).await?;
        Ok(Conversation { client, server, volume })
    }

    /// Gets the object from etcd and not from the server's cache, because the request has no resource version.
    pub async fn get(&self) -> Result<VolumeObject, AccessError> {
        let answer = request::get(&self.client, &self.path(), ANSWER_TIME_MAX).await;
        self.parse(&answer.map_err(|source| self.failed(source))?)
    }

    /// Gets the object, and repeats the request for some time if the server is down or busy.
    pub async fn get_within(&self, timeout: Duration) -> Result<VolumeObject, AccessError> {
        let what = format!("volume {}", self.volume);
        let answer = Retries::new(timeout).get(&self.client, &self.path(), &what).await;
        self.parse(&answer.map_err(|source| self.failed(source))?)
    }

    /// Reads the PVC that has the same namespace and name as the volume, and returns the name of its PersistentVolume.
    pub async fn volume_of_pvc(&self) -> Result<Option<ObjectName>, AccessError> {
        let path =
            format!("/api/v1/namespaces/{}/persistentvolumeclaims/{}", self.volume.namespace(), self.volume.name());
        let pvc: Value = match request::get(&self.client, &path, ANSWER_TIME_MAX).await {
            Ok(answer) => serde_json::from_slice(&answer).unwrap_or_default(),
            Err(RequestError::NotFound { .. }) => return Ok(None),
            Err(source) => return Err(self.failed(source)),
        };
        Ok(pvc["spec"]["volumeName"].as_str().and_then(|name| name.parse().ok()))
    }

    /// Reads the volume that a PersistentVolume of the driver gives to the PVC with the volume's namespace and name.
    /// `None` also if this account may not read it.
    pub async fn handle_for_pvc(&self, persistent_volume: &ObjectName) -> Option<VolumeName> {
        let path = format!("/api/v1/persistentvolumes/{persistent_volume}");
        let answer = request::get(&self.client, &path, ANSWER_TIME_MAX).await.ok()?;
        let spec = &serde_json::from_slice::<Value>(&answer).ok()?["spec"];
        let claim = &spec["claimRef"];
        let is_for_pvc = claim["namespace"] == self.volume.namespace() && claim["name"] == self.volume.name();
        if is_for_pvc && spec["csi"]["driver"] == CSI_DRIVER {
            spec["csi"]["volumeHandle"].as_str()?.parse().ok()
        } else {
            None
        }
    }

    /// Whether the cluster has a Node of this name.
    pub async fn has_node(&self, node: &NodeName) -> Result<bool, AccessError> {
        match request::get(&self.client, &format!("/api/v1/nodes/{node}"), ANSWER_TIME_MAX).await {
            Ok(_) => Ok(true),
            Err(RequestError::NotFound { .. }) => Ok(false),
            Err(source) => Err(self.failed(source)),
        }
    }

    /// Reads the address at which the driver of a node takes orders. `None` if there is no such node or address.
    pub async fn order_address(&self, node: &NodeName) -> Result<Option<String>, AccessError> {
        let answer = match request::get(&self.client, &format!("/api/v1/nodes/{node}"), ANSWER_TIME_MAX).await {
            Ok(answer) => answer,
            Err(RequestError::NotFound { .. }) => return Ok(None),
            Err(source) => return Err(self.failed(source)),
        };
        let node: Value = serde_json::from_slice(&answer).unwrap_or_default();
        Ok(node["metadata"]["annotations"][ORDER_ADDRESS].as_str().map(str::to_owned))
    }

    /// Creates the object.
    pub async fn create(&self, spec: &Spec) -> Result<VolumeObject, AccessError> {
        let object = json!({
            "apiVersion": "sealblk.io/v1alpha1",
            "kind": "Volume",
            "metadata": {"namespace": self.volume.namespace(), "name": self.volume.name(), "finalizers": [FINALIZER]},
            "spec": spec,
        });
        let answer = request::create(&self.client, &self.folder(), object.to_string().into(), ANSWER_TIME_MAX).await;
        self.parse(&answer.map_err(|source| self.failed(source))?)
    }

    /// Replaces the status, if the object has not changed since it was read.
    pub async fn replace_status(&self, read: &VolumeObject, status: &Status) -> Result<VolumeObject, AccessError> {
        self.patch_status(read, status, "").await
    }

    /// Returns the object as [`replace_status`](Self::replace_status) would leave it, and changes nothing.
    pub async fn try_status(&self, read: &VolumeObject, status: &Status) -> Result<VolumeObject, AccessError> {
        self.patch_status(read, status, "?dryRun=All").await
    }

    async fn patch_status(
        &self,
        read: &VolumeObject,
        status: &Status,
        query: &str,
    ) -> Result<VolumeObject, AccessError> {
        let status = replacing(&read.status, json!(status));
        let patch = json!({"metadata": {"resourceVersion": read.resource_version}, "status": status});
        let answer = self.patch(&format!("/status{query}"), &patch).await?;
        self.parse(&answer)
    }

    /// Replaces all of the status but its view, if the object has not changed since it was read.
    pub async fn replace_summary(&self, read: &VolumeObject, status: &Status) -> Result<(), AccessError> {
        let mut status = replacing(&read.status, json!(status));
        if let Some(fields) = status.as_object_mut() {
            fields.remove("view");
        }
        self.patch("/status", &json!({"metadata": {"resourceVersion": read.resource_version}, "status": status}))
            .await?;
        Ok(())
    }

    /// Stores a refusal, and leaves the rest of the status as it is.
    pub async fn refuse_snapshot(&self, refusal: &SnapshotRefusal) -> Result<(), AccessError> {
        self.patch("/status", &json!({"status": {"snapshotRefusal": refusal}})).await?;
        Ok(())
    }

    /// Changes the spec by a JSON merge patch, if the object has not changed since it was read.
    pub async fn change_spec(&self, read: &VolumeObject, change: &Value) -> Result<VolumeObject, AccessError> {
        let patch = json!({"metadata": {"resourceVersion": read.resource_version}, "spec": change});
        self.parse(&self.patch("", &patch).await?)
    }

    /// Replaces the finalizers, if the object has not changed since it was read.
    pub async fn replace_finalizers(
        &self,
        read: &VolumeObject,
        finalizers: &[&str],
    ) -> Result<VolumeObject, AccessError> {
        let patch = json!({"metadata": {"resourceVersion": read.resource_version, "finalizers": finalizers}});
        self.parse(&self.patch("", &patch).await?)
    }

    /// Changes labels and annotations by a JSON merge patch.
    pub async fn change_metadata(&self, change: &Value) -> Result<(), AccessError> {
        self.patch("", &json!({"metadata": change})).await?;
        Ok(())
    }

    /// Sends a JSON merge patch to the object's path, followed by `suffix`. Returns the body of the answer.
    async fn patch(&self, suffix: &str, patch: &Value) -> Result<Vec<u8>, AccessError> {
        let path = format!("{}{suffix}", self.path());
        let answer = request::merge_patch(&self.client, &path, patch.to_string().into(), ANSWER_TIME_MAX).await;
        answer.map(|body| body.to_vec()).map_err(|source| self.failed(source))
    }

    /// Deletes the object that was read.
    pub async fn delete(&self, read: &VolumeObject) -> Result<(), AccessError> {
        let answer = request::delete(&self.client, &self.path(), &read.uid, ANSWER_TIME_MAX).await;
        answer.map(|_| ()).map_err(|source| self.failed(source))
    }

    fn folder(&self) -> String {
        format!("/apis/sealblk.io/v1alpha1/namespaces/{}/volumes", self.volume.namespace())
    }

    fn path(&self) -> String {
        format!("{}/{}", self.folder(), self.volume.name())
    }

    fn parse(&self, answer: &[u8]) -> Result<VolumeObject, AccessError> {
        VolumeObject::parse(answer).ok_or_else(|| AccessError::NotTheObject { server: self.server.clone() })
    }

    fn failed(&self, source: RequestError) -> AccessError {
        AccessError::Request { server: self.server.clone(), source }
    }
}

/// A part of the list of all volumes.
#[derive(Debug)]
pub struct VolumePage {
    /// Volumes that have copies. Each view has the volume's size.
    pub volumes: Vec<(VolumeName, Spec, View)>,
    /// Where the list goes on; empty at its end.
    pub next: String,
}

/// Lists the volumes of all namespaces, at most `limit`. `from` is empty, or the `next` of the page before.
pub async fn list(access: &Access, limit: usize, from: &str) -> Result<VolumePage, AccessError> {
    let list = get_list(access, &format!("limit={limit}&continue={from}")).await?;
    let volumes = list.items.iter().filter_map(Item::with_copies).collect();
    Ok(VolumePage { volumes, next: list.metadata.next })
}

/// Lists the names of the volumes that have holds, also of deleted ones. Returns one page, and where the list goes on.
pub async fn list_parents(access: &Access, from: &str) -> Result<(Vec<VolumeName>, String), AccessError> {
    let list = get_list(access, &format!("labelSelector={HELD_LABEL}&limit={LABELLED_MAX}&continue={from}")).await?;
    let names = list.items.iter().filter_map(Item::name).collect();
    Ok((names, list.metadata.next))
}

async fn get_list(access: &Access, query: &str) -> Result<List, AccessError> {
    let (client, server) = connect(access).await?;
    let path = format!("/apis/sealblk.io/v1alpha1/volumes?{query}");
    match request::get(&client, &path, LIST_TIME_MAX).await {
        Ok(answer) => serde_json::from_slice(&answer).map_err(|_| AccessError::NotTheObject { server }),
        Err(source) => Err(AccessError::Request { server, source }),
    }
}

/// Makes a client with the current credentials. Also returns the server's URL, for errors.
pub async fn connect(access: &Access) -> Result<(Client, String), AccessError> {
    let configuration = kubernetes::configuration(access).await?;
    let server = configuration.cluster_url.to_string().trim_end_matches('/').to_owned();
    Ok((kubernetes::client(configuration)?, server))
}

/// The length of a page of labelled volumes. Each volume may carry 256 KiB of annotations.
const LABELLED_MAX: usize = 12;

impl VolumeObject {
    /// Parses an answer of the API server. `None` if it is no `Volume`.
    pub fn parse(answer: &[u8]) -> Option<VolumeObject> {
        let answer = serde_json::from_slice::<Answer>(answer).ok().filter(|answer| answer.kind == "Volume")?;
        let Answer { metadata, spec, status, .. } = answer;
        let Metadata { uid, resource_version, generation, finalizers, annotations } = metadata;
        Some(VolumeObject { uid, resource_version, generation, finalizers, annotations, spec, status })
    }

    /// The spec, or what is wrong with it.
    pub fn spec(&self) -> Result<Spec, String> {
        Spec::deserialize(&self.spec).map_err(|error| format!("spec: {error}"))
    }

    /// The status, or what is wrong with it.
    pub fn status(&self) -> Result<Status, String> {
        match &self.status {
            Value::Null => Ok(Status::default()),
            status => Status::deserialize(status).map_err(|error| format!("status: {error}")),
        }
    }
}

/// The JSON merge patch (RFC 7396) that turns `before` into `after`. As a patch, `after` itself would not remove the
/// fields that it lacks, such as those that another version of sealblk has written.
fn replacing(before: &Value, mut after: Value) -> Value {
    if let (Some(before), Some(after)) = (before.as_object(), after.as_object_mut()) {
        for (name, value) in before {
            let next = after.remove(name).unwrap_or_default();
            after.insert(name.clone(), replacing(value, next));
        }
    }
    after
}

/// A request for a `Volume` has failed.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    /// There is no usable configuration for the API server.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The API server has not carried it out.
    #[error("the API server at {server} was asked for it: {source}")]
    Request { server: String, source: RequestError },
    /// The answer is no `Volume`.
    #[error(
        "the API server at {server} did not answer with a Volume of sealblk.io/v1alpha1: check its custom resource definitions"
    )]
    NotTheObject { server: String },
}

impl AccessError {
    /// Whether a change that has failed like this may have happened, or may still happen.
    pub fn may_have_changed(&self) -> bool {
        match self {
            AccessError::Connect(_) => false,
            AccessError::NotTheObject { .. } => true,
            AccessError::Request { source, .. } => match source {
                // The connection may have broken after the change.
                RequestError::Unreachable { .. }
                | RequestError::Untrusted { .. }
                | RequestError::NoAnswer { .. }
                | RequestError::TooLong { .. } => true,
                RequestError::Unable { code, .. } => *code != TOO_MANY_REQUESTS,
                RequestError::Unexpected { code, .. } => !(400..500).contains(code),
                RequestError::Unauthorized
                | RequestError::NoCredentials { .. }
                | RequestError::Forbidden { .. }
                | RequestError::NotFound { .. }
                | RequestError::NoSuchKind { .. }
                | RequestError::Exists { .. }
                | RequestError::Conflict { .. }
                | RequestError::Refused { .. } => false,
            },
        }
    }

    /// Whether the request was refused because the object had changed since it was read.
    pub fn is_conflict(&self) -> bool {
        matches!(self.request(), Some(RequestError::Conflict { .. }))
    }

    /// The error of the request, if one was sent.
    pub fn request(&self) -> Option<&RequestError> {
        match self {
            AccessError::Request { source, .. } => Some(source),
            _ => None,
        }
    }
}

#[derive(Deserialize)]
struct Answer {
    kind: String,
    metadata: Metadata,
    #[serde(default)]
    spec: Value,
    #[serde(default)]
    status: Value,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    uid: String,
    resource_version: String,
    generation: Option<i64>,
    #[serde(default)]
    finalizers: Vec<String>,
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct List {
    metadata: ListMetadata,
    items: Vec<Item>,
}

#[derive(Deserialize)]
struct ListMetadata {
    #[serde(default, rename = "continue")]
    next: String,
}

#[derive(Deserialize)]
struct Item {
    metadata: ItemMetadata,
    spec: Value,
    #[serde(default)]
    status: Value,
}

impl Item {
    fn name(&self) -> Option<VolumeName> {
        format!("{}/{}", self.metadata.namespace, self.metadata.name).parse().ok()
    }

    /// The name, the spec and the view. `None` if the volume has no copies, or cannot be read.
    fn with_copies(&self) -> Option<(VolumeName, Spec, View)> {
        let status = Status::deserialize(&self.status).ok()?;
        let view = status.checked_view().ok()??;
        if view.is_deleted() {
            return None;
        }
        let spec = Spec::deserialize(&self.spec).ok()?;
        let view = view.sized(spec.size.0);
        Some((self.name()?, spec, view))
    }
}

#[derive(Deserialize)]
struct ItemMetadata {
    namespace: String,
    name: String,
}

/// The annotation of a Node that has the address at which its driver takes orders: HOST:PORT.
pub const ORDER_ADDRESS: &str = "sealblk.io/order-address";
/// The finalizer that keeps an object, and with it the view, until the copies are deleted.
pub const FINALIZER: &str = "sealblk.io/copies";
const TOO_MANY_REQUESTS: u16 = 429;

/// The timeout of a request. It is short, because the guest's writes may wait for a change of the view.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(3);
const LIST_TIME_MAX: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_is_replaced_as_a_whole() {
        let before =
            json!({"view": {"number": 1, "writers": ["a"], "writer": {"node": "a", "more": 1}}, "conditions": [1, 2]});
        let after = json!({"view": {"number": 2, "writer": {"node": "b"}}, "conditions": [3]});
        let patch =
            json!({"view": {"number": 2, "writers": null, "writer": {"node": "b", "more": null}}, "conditions": [3]});
        assert_eq!(replacing(&before, after.clone()), patch);
        assert_eq!(replacing(&Value::Null, after.clone()), after);
        assert_eq!(replacing(&before, json!({"view": null}))["view"], Value::Null);
    }

    #[test]
    fn only_a_clear_refusal_means_that_nothing_has_changed() {
        let failed = |source| AccessError::Request { server: String::new(), source };
        let unable = |code| failed(RequestError::Unable { code, message: String::new(), retry_after: None });
        let other = |code| failed(RequestError::Unexpected { code, message: String::new() });
        for (error, unknown) in [
            (unable(429), false),
            (unable(500), true),
            (unable(504), true),
            (other(422), false),
            (other(302), true),
            (failed(RequestError::NoAnswer { limit: ANSWER_TIME_MAX }), true),
            (failed(RequestError::Unreachable { reason: String::new() }), true),
            (failed(RequestError::Forbidden { message: String::new() }), false),
            (failed(RequestError::Conflict { message: String::new() }), false),
            (failed(RequestError::Refused { code: 500, message: String::new() }), false),
        ] {
            assert_eq!(error.may_have_changed(), unknown, "{error}");
        }
    }
}
