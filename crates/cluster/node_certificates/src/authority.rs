//! The authority that signs the certificates of nodes, and the ConfigMap from which nodes learn about it.
//!
//! | object | field | contents |
//! | --- | --- | --- |
//! | Secret | `tls.crt`, `tls.key` | the authority that signs, in PEM |
//! | ConfigMap [`AUTHORITIES`] | `ca.crt` | all authorities that nodes trust. An admin changes it |
//! | | `signing.crt` | the one of them that signs. Nodes with a certificate of another ask for a new one |
//! | | `secret` | the name of the Secret, for `sealblk status` |
//!
//! Invariant: the controller never creates a second authority, because nodes that trust the first would refuse the new
//! certificates. Nothing is signed before the ConfigMap exists. So if the ConfigMap exists and the Secret does not, the
//! Secret was lost, and the controller waits until an administrator restores it.

use std::time::{Duration, SystemTime};

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, Client};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use keys::names::{COMPONENT_LABEL, MANAGED_BY_LABEL, NAME_LABEL, SEALBLK};
use kubernetes::name::{Namespace, ObjectName};
use tls::authority::{Authority, AuthorityError, Life};

/// The Secret and the ConfigMap that store the certificate authority in the cluster.
#[derive(Clone)]
pub struct AuthorityStore {
    pub client: Client,
    /// The namespace of the Secret and of the ConfigMap.
    pub namespace: Namespace,
    pub secret: ObjectName,
}

/// Why the authority cannot sign at the moment.
#[derive(Debug, thiserror::Error)]
pub enum AuthorityStoreError {
    #[error(
        "Secret {secret}, the authority of the nodes' certificates, is lost: restore it from a backup, or replace the authority as docs/kubernetes/certificates.md says"
    )]
    Lost { secret: String },
    #[error(
        "nodes do not trust the authority in Secret {secret} yet: add its certificate to ca.crt in ConfigMap {AUTHORITIES} of the same namespace"
    )]
    Untrusted { secret: String },
    #[error("Secret {secret} has an authority that has expired: replace it as docs/kubernetes/certificates.md says")]
    Expired { secret: String },
    #[error("Secret {secret}: {source}")]
    Damaged { secret: String, source: AuthorityError },
    #[error("cannot read or write {object}: {source}")]
    Request { object: String, source: kube::Error },
}

impl AuthorityStore {
    /// Returns the authority to sign with. The first call in a cluster creates the authority.
    pub async fn open(&self, now: SystemTime) -> Result<Authority, AuthorityStoreError> {
        let map = self.api::<ConfigMap>().get_opt(AUTHORITIES).await.map_err(self.failed("ConfigMap", AUTHORITIES))?;
        let secret = self.api::<Secret>().get_opt(self.secret.as_str()).await;
        let authority = match secret.map_err(self.failed("Secret", self.secret.as_str()))? {
            Some(secret) => self.parse(&secret)?,
            None if map.is_some() => return Err(AuthorityStoreError::Lost { secret: self.display() }),
            None => self.create(now).await?,
        };
        if authority.life().end <= now {
            return Err(AuthorityStoreError::Expired { secret: self.display() });
        }
        match map {
            None => self.publish(&authority).await?,
            Some(map) => self.compare(&authority, &map).await?,
        }
        Ok(authority)
    }

    fn parse(&self, secret: &Secret) -> Result<Authority, AuthorityStoreError> {
        let field = |name| {
            let value = secret.data.as_ref().and_then(|data| data.get(name));
            value.and_then(|value| std::str::from_utf8(&value.0).ok()).unwrap_or_default()
        };
        Authority::from_pem(field(CERTIFICATE), field(KEY)).map_err(self.damaged())
    }

    /// Creates the authority and its Secret. Fails if another controller created the Secret first; the next `open` then
    /// finds that Secret.
    async fn create(&self, now: SystemTime) -> Result<Authority, AuthorityStoreError> {
        let authority = Authority::create(Life::from_now(now, LIFE)).map_err(self.damaged())?;
        let encode = |text: &str| ByteString(text.as_bytes().to_vec());
        let secret = json!({
            "metadata": metadata(self.secret.as_str()), "type": "kubernetes.io/tls",
            "data": { CERTIFICATE: encode(authority.certificate()), KEY: encode(&authority.key()) },
        });
        self.create_object::<Secret>("Secret", self.secret.as_str(), secret).await?;
        log::info!("created the authority of the nodes' certificates in Secret {}: back it up", self.display());
        Ok(authority)
    }

    async fn publish(&self, authority: &Authority) -> Result<(), AuthorityStoreError> {
        let certificate = authority.certificate();
        let data = json!({ TRUSTED: certificate, SIGNING: certificate, SECRET: self.secret.as_str() });
        let map = json!({ "metadata": metadata(AUTHORITIES), "data": data });
        self.create_object::<ConfigMap>("ConfigMap", AUTHORITIES, map).await
    }

    /// Checks that the ConfigMap lists the authority as trusted, and records it there as the signing authority.
    async fn compare(&self, authority: &Authority, map: &ConfigMap) -> Result<(), AuthorityStoreError> {
        let field = |name| map.data.as_ref().and_then(|data| data.get(name)).map(String::as_str).unwrap_or_default();
        let own = CertificateDer::from_pem_slice(authority.certificate().as_bytes()).ok();
        let plain = process::small_file::as_plain_pem(field(TRUSTED).as_bytes());
        let mut trusted = CertificateDer::pem_slice_iter(&plain).map_while(Result::ok);
        if !trusted.any(|trusted| Some(trusted) == own) {
            return Err(AuthorityStoreError::Untrusted { secret: self.display() });
        }
        if field(SIGNING) == authority.certificate() && field(SECRET) == self.secret.as_str() {
            return Ok(());
        }
        let version = &map.metadata.resource_version;
        let data = json!({ SIGNING: authority.certificate(), SECRET: self.secret.as_str() });
        let patch = json!({ "metadata": { "resourceVersion": version }, "data": data });
        let patched = self.api::<ConfigMap>().patch(AUTHORITIES, &PatchParams::default(), &Patch::Merge(patch)).await;
        patched.map(drop).map_err(self.failed("ConfigMap", AUTHORITIES))
    }

    async fn create_object<K>(&self, kind: &'static str, name: &str, object: Value) -> Result<(), AuthorityStoreError>
    where
        K: kube::Resource<Scope = k8s_openapi::NamespaceResourceScope, DynamicType = ()>
            + serde::Serialize
            + DeserializeOwned
            + Clone
            + std::fmt::Debug,
    {
        let object: K = serde_json::from_value(object).expect("the object has its kind's fields");
        self.api::<K>().create(&PostParams::default(), &object).await.map(drop).map_err(self.failed(kind, name))
    }

    fn api<K>(&self) -> Api<K>
    where
        K: kube::Resource<Scope = k8s_openapi::NamespaceResourceScope, DynamicType = ()>,
    {
        Api::namespaced(self.client.clone(), self.namespace.as_str())
    }

    fn failed(&self, kind: &'static str, name: &str) -> impl FnOnce(kube::Error) -> AuthorityStoreError {
        let object = format!("{kind} {}/{name}", self.namespace);
        move |source| AuthorityStoreError::Request { object, source }
    }

    fn damaged(&self) -> impl FnOnce(AuthorityError) -> AuthorityStoreError {
        let secret = self.display();
        move |source| AuthorityStoreError::Damaged { secret, source }
    }

    fn display(&self) -> String {
        format!("{}/{}", self.namespace, self.secret)
    }
}

impl AuthorityStoreError {
    /// Whether another controller changed the object first, so that a retry should succeed.
    pub fn is_conflict(&self) -> bool {
        matches!(self, AuthorityStoreError::Request { source: kube::Error::Api(status), .. } if status.code == 409)
    }
}

fn metadata(name: &str) -> Value {
    let labels = json!({ NAME_LABEL: SEALBLK, COMPONENT_LABEL: COMPONENT, MANAGED_BY_LABEL: SEALBLK });
    json!({ "name": name, "labels": labels })
}

/// The name of the ConfigMap from which nodes read the authorities.
pub const AUTHORITIES: &str = "sealblk-authorities";
/// The ConfigMap's field with all authorities that nodes trust.
pub const TRUSTED: &str = "ca.crt";
/// The ConfigMap's field with the authority that signs.
pub const SIGNING: &str = "signing.crt";

const SECRET: &str = "secret";
const CERTIFICATE: &str = "tls.crt";
const KEY: &str = "tls.key";
const COMPONENT: &str = "authority";
const LIFE: Duration = Duration::from_secs(3652 * 24 * 3600);
