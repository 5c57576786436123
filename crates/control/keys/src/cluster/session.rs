//! Requests to an API server about Secrets, and about the PVCs that name them.

use std::collections::BTreeMap;
use std::time::Duration;

use hyper::body::Bytes;
use kube::Client;
use serde_json::{Value, json};

use super::error::{ClusterError, PvcName};
use crate::error::{KeyError, KeyOrigin};
use crate::generate;
use crate::manifest::{self, Secret};
use crate::names::{Namespace, ObjectName, SECRET_NAME_ANNOTATION, SECRET_NAMESPACE_ANNOTATION, text_copy};
use crate::secret;
use kubernetes::{self, Access, RequestError, Retries};

/// A client of one API server. Its thread holds a [`Wiping`](process::alloc::Wiping) guard for as long as it lives.
pub struct ClusterClient {
    client: Client,
    server: String,
    retries: Retries,
}

impl ClusterClient {
    /// A client that retries for at most `patience` in all. Sends nothing yet.
    pub async fn open(access: &Access, patience: Duration) -> Result<ClusterClient, ClusterError> {
        let configuration = kubernetes::configuration(access).await?;
        let server = configuration.cluster_url.to_string();
        let server = server.trim_end_matches('/').to_owned();
        let client = kubernetes::client(configuration)?;
        Ok(ClusterClient { client, server, retries: Retries::new(patience) })
    }

    /// The same over an existing client. `server` is its name in errors.
    pub fn over(client: Client, server: &str, patience: Duration) -> ClusterClient {
        ClusterClient { client, server: server.to_owned(), retries: Retries::new(patience) }
    }

    /// Gives the following requests the whole patience again. A command that goes through all keys of a namespace calls
    /// this for each key, as their number has no bound.
    pub(super) fn renew_patience(&mut self) {
        self.retries.restart();
    }

    /// Gets a Secret.
    pub async fn secret(&mut self, namespace: &Namespace, name: &ObjectName) -> Result<Secret, KeyError> {
        let origin = KeyOrigin::cluster(namespace, name);
        let object = format!("Secret {namespace}/{name}");
        let answer = match self.get(SECRETS, namespace, name, &object).await {
            Err(ClusterError::Request { source: RequestError::NotFound { .. }, server, .. }) => {
                return Err(ClusterError::NoSecret { origin, server }.into());
            }
            answer => answer?,
        };
        let secret = manifest::parse_object(origin, &answer);
        Ok(secret.ok_or_else(|| ClusterError::NotTheObject { server: self.server.clone(), object })?)
    }

    /// Gets a PVC and returns the Secret that its annotations name.
    pub async fn secret_of_pvc(
        &mut self,
        namespace: &Namespace,
        name: &ObjectName,
    ) -> Result<(Namespace, ObjectName), KeyError> {
        let pvc = PvcName { namespace: namespace.clone(), name: name.clone() };
        let object = format!("PVC {pvc}");
        let answer = match self.get(PVCS, namespace, name, &object).await {
            Err(ClusterError::Request { source: RequestError::NotFound { .. }, server, .. }) => {
                return Err(ClusterError::NoPvc { pvc, server }.into());
            }
            answer => answer?,
        };
        let not_it = || ClusterError::NotTheObject { server: self.server.clone(), object: object.clone() };
        let secret = secret_of_answer(pvc, &answer).ok_or_else(not_it)??;
        log::debug!("{object} names Secret {namespace}/{secret}");
        Ok((namespace.clone(), secret))
    }

    /// All Secrets of a namespace with a volume key, in order of their names.
    pub async fn volume_secrets(&mut self, namespace: &Namespace) -> Result<Vec<(ObjectName, Secret)>, ClusterError> {
        let object = format!("the Secrets of namespace {namespace}");
        let mut secrets = Vec::new();
        let mut next = String::new();
        let mut page_length = PAGE_LENGTH;
        loop {
            let path = format!("/api/v1/namespaces/{namespace}/{SECRETS}?limit={page_length}{next}");
            let answer = self.retries.get(&self.client, &path, &object).await;
            // Secrets of other programs may be large.
            if page_length > 1 && matches!(answer, Err(RequestError::TooLong { .. })) {
                page_length /= 4;
                continue;
            }
            let answer = answer.map_err(|source| self.action(format!("list {object}"), source))?;
            let page = manifest::parse_page(namespace, &answer)
                .filter(|page| is_token(&page.next))
                .ok_or_else(|| ClusterError::NotTheObject { server: self.server.clone(), object: object.clone() })?;
            secrets.extend(page.secrets.into_iter().filter(|(name, secret)| secret::is_of_volume(name, secret)));
            if page.next.is_empty() {
                return Ok(secrets);
            }
            next = format!("&continue={}", page.next);
        }
    }

    /// The PVCs of a namespace that have a volume, each with the Secret that it names in this namespace.
    pub async fn secrets_of_pvcs(&mut self, namespace: &Namespace) -> Result<Vec<(PvcName, ObjectName)>, ClusterError> {
        let object = format!("the PVCs of namespace {namespace}");
        let mut named = Vec::new();
        let mut next = String::new();
        loop {
            self.renew_patience();
            let path = format!("/api/v1/namespaces/{namespace}/{PVCS}?limit={PVC_PAGE_LENGTH}&continue={next}");
            let answer = self.retries.get(&self.client, &path, &object).await;
            let answer = answer.map_err(|source| self.action(format!("list {object}"), source))?;
            let page: Value = serde_json::from_slice(&answer).unwrap_or_default();
            for item in page["items"].as_array().into_iter().flatten() {
                let Some(Ok(name)) = item["metadata"]["name"].as_str().map(str::parse) else { continue };
                let pvc = PvcName { namespace: namespace.clone(), name };
                let annotations = serde_json::from_value(item["metadata"]["annotations"].clone()).unwrap_or_default();
                if item["spec"]["volumeName"].is_string()
                    && let Ok(secret) = annotated_secret(pvc.clone(), &annotations)
                {
                    named.push((pvc, secret));
                }
            }
            match page["metadata"]["continue"].as_str() {
                Some(token) if !token.is_empty() && is_token(token) => token.clone_into(&mut next),
                _ => return Ok(named),
            }
        }
    }

    /// Creates a Secret. None if one of that name exists.
    pub async fn create_secret(
        &mut self,
        namespace: &Namespace,
        name: &ObjectName,
        object: Vec<u8>,
    ) -> Result<Option<Secret>, ClusterError> {
        let what = format!("Secret {namespace}/{name}");
        let path = format!("/api/v1/namespaces/{namespace}/{SECRETS}");
        match kubernetes::request::create(&self.client, &path, object, CHANGE_TIME_MAX).await {
            Ok(answer) => match manifest::parse_object(KeyOrigin::cluster(namespace, name), &answer) {
                Some(secret) => Ok(Some(secret)),
                None => Err(ClusterError::NotTheObject { server: self.server.clone(), object: what }),
            },
            Err(RequestError::Exists { .. }) => Ok(None),
            Err(source) => Err(self.action(format!("create {what}"), source)),
        }
    }

    /// Changes fields of a Secret if it has not changed since it was read. Removes fields with `None`.
    ///
    /// # Errors
    ///
    /// [`ClusterError::Action`]. Its source is [`RequestError::Conflict`] or [`RequestError::NotFound`] when another
    /// client has changed or deleted the Secret.
    pub async fn change_secret(
        &mut self,
        namespace: &Namespace,
        name: &ObjectName,
        read: &Secret,
        fields: &[(&str, Option<&[u8]>)],
    ) -> Result<Secret, ClusterError> {
        let object = format!("Secret {namespace}/{name}");
        let path = format!("/api/v1/namespaces/{namespace}/{SECRETS}/{name}");
        let patch = manifest::merge_patch(read.resource_version().unwrap_or_default(), fields);
        let answer = kubernetes::request::merge_patch(&self.client, &path, patch, CHANGE_TIME_MAX).await;
        let answer = answer.map_err(|source| self.action(format!("change {object}"), source))?;
        manifest::parse_object(KeyOrigin::cluster(namespace, name), &answer)
            .ok_or_else(|| ClusterError::NotTheObject { server: self.server.clone(), object })
    }

    /// Stores the copy of a Secret in which all values are text.
    ///
    /// # Errors
    ///
    /// [`ClusterError::Action`], and [`KeyError`] if a field of the Secret cannot be decoded.
    pub async fn store_text(
        &mut self,
        namespace: &Namespace,
        name: &ObjectName,
        secret: &Secret,
    ) -> Result<(), KeyError> {
        self.store_text_for(namespace, name, &as_owner(name, secret), secret).await.map(drop)
    }

    /// Stores the text copy of `secret` as if that Secret had this namespace and name. Returns the copy's name.
    pub async fn store_text_for(
        &mut self,
        namespace: &Namespace,
        name: &ObjectName,
        owner: &Value,
        secret: &Secret,
    ) -> Result<ObjectName, KeyError> {
        let copy = text_copy(name).ok_or(ClusterError::LongName { name: name.clone() })?;
        self.apply(namespace, &copy, generate::text_copy(&copy, owner, secret, None)?).await?;
        Ok(copy)
    }

    /// Stores the text copy of a Secret if the copy has other values or has lost its owner, or if there is no copy and one is `wanted`.
    ///
    /// An existing copy stays as it is if `secret` is outdated, as after a rotation that has overtaken the caller.
    pub async fn refresh_text(
        &mut self,
        namespace: &Namespace,
        name: &ObjectName,
        secret: &Secret,
        wanted: bool,
    ) -> Result<(), KeyError> {
        let copy = match text_copy(name) {
            Some(copy) => copy,
            // No copy can have such a name.
            None if !wanted => return Ok(()),
            None => return Err(ClusterError::LongName { name: name.clone() }.into()),
        };
        for _ in 0..REFRESH_ATTEMPTS_MAX {
            let stored = match self.secret(namespace, &copy).await {
                Err(KeyError::Cluster(ClusterError::NoSecret { .. })) if !wanted => return Ok(()),
                Err(KeyError::Cluster(ClusterError::NoSecret { .. })) => {
                    return self.store_text(namespace, name, secret).await;
                }
                stored => stored?,
            };
            // The Secret is read after its copy, and only that version of the copy is replaced. So old values never
            // replace newer ones.
            let is_right = secret::is_text_of(&stored, secret)? && stored.is_owned_by(secret);
            if is_right || !self.is_current(namespace, name, secret).await? {
                return Ok(());
            }
            let object = generate::text_copy(&copy, &as_owner(name, secret), secret, stored.resource_version())?;
            match self.apply(namespace, &copy, object).await {
                Err(ClusterError::Action { source: RequestError::Conflict { .. }, .. }) => {}
                applied => return Ok(applied?),
            }
        }
        Err(ClusterError::Contended { object: KeyOrigin::cluster(namespace, &copy).to_string() }.into())
    }

    /// Whether a Secret still exists with the values that were read earlier.
    async fn is_current(&mut self, namespace: &Namespace, name: &ObjectName, read: &Secret) -> Result<bool, KeyError> {
        let now = match self.secret(namespace, name).await {
            Err(KeyError::Cluster(ClusterError::NoSecret { .. })) => return Ok(false),
            now => now?,
        };
        if now.uid() != read.uid() {
            return Ok(false);
        }
        for field in secret::FIELDS {
            if now.field(field)? != read.field(field)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn apply(&mut self, namespace: &Namespace, name: &ObjectName, object: Vec<u8>) -> Result<(), ClusterError> {
        let path = format!("/api/v1/namespaces/{namespace}/{SECRETS}/{name}");
        let stored = kubernetes::request::apply(&self.client, &path, object, CHANGE_TIME_MAX).await;
        stored.map(drop).map_err(|source| self.action(format!("store Secret {namespace}/{name}"), source))
    }

    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    pub(super) fn action(&self, what: String, source: RequestError) -> ClusterError {
        ClusterError::Action { what, server: self.server.clone(), source }
    }

    async fn get(
        &mut self,
        resource: &'static str,
        namespace: &Namespace,
        name: &ObjectName,
        object: &str,
    ) -> Result<Bytes, ClusterError> {
        // Valid names need no escaping in a path.
        let path = format!("/api/v1/namespaces/{namespace}/{resource}/{name}");
        self.retries.get(&self.client, &path, object).await.map_err(|source| {
            let server = self.server.clone();
            let object = object.to_owned();
            match source {
                RequestError::Forbidden { message } => {
                    let namespace = namespace.clone();
                    let name = name.clone();
                    ClusterError::Forbidden { server, message, namespace, resource, name }
                }
                source => ClusterError::Request { object, server, source },
            }
        })
    }
}

/// Whether the token that continues a list needs no escaping in a path.
fn is_token(text: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.=".contains(c))
}

/// The reference by which a text copy goes with its Secret.
fn as_owner(name: &ObjectName, secret: &Secret) -> Value {
    json!({"apiVersion": "v1", "kind": "Secret", "name": name.as_str(), "uid": secret.uid()})
}

/// The Secret that a PVC names, from the API server's answer. None if the answer is not a PVC.
pub fn secret_of_answer(pvc: PvcName, answer: &[u8]) -> Option<Result<ObjectName, ClusterError>> {
    let object: Object = serde_json::from_slice(answer).ok()?;
    if object.kind != "PersistentVolumeClaim" {
        return None;
    }
    Some(annotated_secret(pvc, &object.metadata.annotations))
}

/// The Secret that a PVC's annotations name. It must be in the PVC's own namespace.
fn annotated_secret(pvc: PvcName, annotations: &BTreeMap<String, String>) -> Result<ObjectName, ClusterError> {
    let Some(name) = annotations.get(SECRET_NAME_ANNOTATION) else {
        return Err(ClusterError::NotAnnotated { pvc });
    };
    match annotations.get(SECRET_NAMESPACE_ANNOTATION) {
        Some(namespace) if namespace != pvc.namespace.as_str() => Err(ClusterError::ForeignSecret { pvc }),
        _ => name.parse().map_err(|_| ClusterError::BadAnnotation { pvc }),
    }
}

#[derive(serde::Deserialize)]
struct Object {
    #[serde(default)]
    kind: String,
    metadata: Metadata,
}

#[derive(serde::Deserialize)]
struct Metadata {
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

const SECRETS: &str = "secrets";

/// Secrets in one answer. 500 of the size of a volume key's take half a megabyte.
const PAGE_LENGTH: usize = 256;

/// An answer may have 4 MiB, and the annotations of each PVC 256 KiB.
const PVC_PAGE_LENGTH: usize = 10;
/// Timeout of a request that changes an object.
const CHANGE_TIME_MAX: Duration = Duration::from_secs(10);
/// How often a text copy is read again because another process has just changed it.
const REFRESH_ATTEMPTS_MAX: usize = 5;
const PVCS: &str = "persistentvolumeclaims";

#[cfg(test)]
mod tests {
    use super::*;

    fn secret_of(annotations: &[(&str, &str)]) -> Result<ObjectName, ClusterError> {
        let pvc = PvcName { namespace: "vms".parse().unwrap(), name: "disk".parse().unwrap() };
        let annotations = annotations.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        annotated_secret(pvc, &annotations.collect())
    }

    #[test]
    fn pvc_may_name_only_a_secret_of_its_own_namespace() {
        let name = (SECRET_NAME_ANNOTATION, "key");
        assert_eq!(secret_of(&[name]).unwrap().as_str(), "key");
        assert_eq!(secret_of(&[name, (SECRET_NAMESPACE_ANNOTATION, "vms")]).unwrap().as_str(), "key");
        for other in ["", "kube-system", "vms ", "VMS"] {
            let error = secret_of(&[name, (SECRET_NAMESPACE_ANNOTATION, other)]).unwrap_err();
            assert!(matches!(error, ClusterError::ForeignSecret { .. }), "{error}");
        }
        for bad in ["", "a/b", "../x", "a?b", "A"] {
            let error = secret_of(&[(SECRET_NAME_ANNOTATION, bad)]).unwrap_err();
            assert!(matches!(error, ClusterError::BadAnnotation { .. }), "{error}");
        }
        assert!(matches!(secret_of(&[]), Err(ClusterError::NotAnnotated { .. })));
    }
}
