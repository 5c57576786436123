//! Keeps a node's certificate, its key and the authorities that it trusts in a folder, and renews them.
//!
//! The key is made here and does not leave the machine. `serve`, `replica` and `csi` read the files again when they
//! change.
//!
//! Invariants:
//!
//! - Files from another program or a person are left alone; the organization in the certificate tells them apart. Only
//!   a missing `ca.crt` is added and kept up to date, because in the first release such nodes got that file from a
//!   ConfigMap.
//! - Working files are replaced only by files that were checked to work, too. A controller's clock can be wrong, and
//!   people edit the ConfigMap.
//! - The certificate is written last, so a folder with a certificate is complete. After a crash between writing the key
//!   and the certificate, the two do not match, and the next start requests a new pair.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Write};
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::PostParams;
use kube::{Api, Client, ResourceExt};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::json;
use x509_parser::prelude::{FromDer, X509Certificate};
use zeroize::Zeroizing;

use super::SIGNER;
use super::authority::{AUTHORITIES, SIGNING, TRUSTED};
use super::policy::USAGES;
use kubernetes::name::Namespace;
use kubernetes::{self, Access, ConnectError};
use model::NodeName;
use process::backoff::Backoff;
use process::durable::{self, Draft, ReplaceError};
use process::small_file::{self, PEM_MEBIBYTES_MAX, as_plain_pem};
use tls::authority::{AuthorityError, Life, SigningRequest};
use tls::{self, FilesError, NodeIdentity, TlsPaths};

#[derive(Clone, Debug)]
pub struct Options {
    pub access: Access,
    /// Where the files are written.
    pub folder: PathBuf,
    /// The name in the certificate.
    pub name: NodeName,
    /// The namespace of the controller, with the ConfigMap of the authorities.
    pub namespace: Namespace,
    /// Whether to exit as soon as the folder holds a certificate.
    pub is_once: bool,
}

/// Why the node could not get or renew its certificate.
#[derive(Debug, thiserror::Error)]
pub enum RequesterError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("cannot start: {0}: check the limit of open files")]
    Runtime(#[source] std::io::Error),
    #[error("there is no ConfigMap {namespace}/{AUTHORITIES} yet: check that `sealblk controller` runs")]
    NoAuthorities { namespace: Namespace },
    #[error(
        "ConfigMap {namespace}/{AUTHORITIES}, or the one in {EARLIER}, is damaged, and this node goes on with the authorities that it has: {source}"
    )]
    Authorities { namespace: Namespace, source: FilesError },
    #[error(
        "{} is from an authority that other nodes do not trust: add that to {TRUSTED} in ConfigMap {EARLIER}/{AUTHORITIES}, or delete the file to get another certificate", .path.display()
    )]
    Untrusted { path: PathBuf },
    #[error("cannot use the certificate that this node has: {0}")]
    Foreign(#[source] FilesError),
    #[error(
        "ConfigMap {namespace}/{AUTHORITIES}: {TRUSTED} lacks the authority in {SIGNING}, which signs the nodes' certificates: add it. Until then, this node goes on with the authorities that it has"
    )]
    Unsafe { namespace: Namespace },
    #[error(
        "a certificate cannot name a node {name}, as that is an IP address: give the kubelet another name by --hostname-override"
    )]
    Name { name: NodeName },
    #[error("certificate signing request {request} was refused: {message}")]
    Refused { request: String, message: String },
    #[error("cannot {verb} {object}: {source}")]
    Request { verb: &'static str, object: String, source: kube::Error },
    #[error("cannot create a certificate signing request: {0}")]
    Create(#[from] AuthorityError),
    #[error("cannot read {}: {source}: check its permissions", .path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Write(#[from] ReplaceError),
    #[error("the new certificate cannot be used: {0}")]
    Unusable(#[source] FilesError),
    #[error(
        "the new certificate cannot be used: the authorities in {TRUSTED} do not vouch for it: check the constraints in their certificates"
    )]
    Unaccepted,
}

/// Gets the node's certificate and keeps renewing it, on the calling thread. With `is_once`, returns as soon as there
/// is a certificate; otherwise runs forever.
///
/// # Errors
///
/// Returns a [`RequesterError`] only at startup. Later failures are logged and retried.
pub fn run(options: Options) -> Result<(), RequesterError> {
    if !tls::is_node_name(options.name.as_str()) {
        return Err(RequesterError::Name { name: options.name });
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(RequesterError::Runtime)?.block_on(async {
        let client = kubernetes::connect(&options.access).await?;
        Requester { client, options, pending: None, is_foreign: false }.keep().await;
        Ok(())
    })
}

struct Requester {
    client: Client,
    options: Options,
    pending: Option<PendingRequest>,
    /// True if the last check found, and logged, a certificate that this module did not write.
    is_foreign: bool,
}

/// The certificate authorities that the cluster's ConfigMaps list.
struct Authorities {
    /// The authorities that nodes trust, in PEM.
    trusted: String,
    /// The authority that signs new certificates.
    signing: Option<CertificateDer<'static>>,
}

/// A request that is not answered yet.
struct PendingRequest {
    request: String,
    key: Zeroizing<String>,
    since: Instant,
}

enum Progress {
    /// The folder holds a certificate that needs no renewal yet.
    Done,
    Waiting,
}

/// The certificate in the folder.
enum Present {
    None,
    /// A certificate that another program or a person has put there.
    Foreign,
    Own {
        certificate: CertificateDer<'static>,
        renewal: SystemTime,
    },
}

impl Requester {
    async fn keep(mut self) {
        let mut backoff = Backoff::new(Duration::from_secs(1), INTERVAL);
        let mut last_error = None;
        loop {
            let result = self.look().await;
            let delay = match &result {
                Ok(Progress::Done) if self.options.is_once => return,
                Ok(Progress::Done) => INTERVAL,
                // The longer the request stays unanswered, the less often the node polls.
                Ok(Progress::Waiting) => {
                    let waited = self.pending.as_ref().map_or(Duration::ZERO, |pending| pending.since.elapsed());
                    (waited / 4).clamp(WAIT_MIN, WAIT_MAX)
                }
                // Retry slowly, because each request stays in the cluster for an hour.
                Err(RequesterError::Refused { .. } | RequesterError::Unusable(_) | RequesterError::Unaccepted) => {
                    REFUSAL_DELAY
                }
                Err(_) => backoff.pause(),
            };
            let error = result.err().map(|error| error.to_string());
            match &error {
                None => backoff.succeeded(),
                Some(text) if last_error.as_ref() != Some(text) => log::warn!("{text}; trying again"),
                Some(_) => {}
            }
            last_error = error;
            tokio::time::sleep(delay).await;
        }
    }

    /// Compares the files in the folder with the cluster's authorities, and takes the next step.
    async fn look(&mut self) -> Result<Progress, RequesterError> {
        let present = self.present()?;
        let was_foreign = std::mem::replace(&mut self.is_foreign, matches!(present, Present::Foreign));
        if self.is_foreign {
            if !was_foreign {
                log::info!("{} is from elsewhere, and stays as it is", self.paths().cert.display());
            }
            self.complete().await?;
            return Ok(Progress::Done);
        }
        let signing = self.update_authorities().await?;
        if let Some(pending) = self.pending.take() {
            return self.finish(pending).await;
        }
        let now = SystemTime::now();
        let is_good = match &present {
            Present::Own { certificate, renewal } => {
                let is_current = signing.is_none_or(|signing| tls::accepts(&signing, certificate, now));
                // The disk of a node may have been cloned from another one.
                let is_ours = |identity: NodeIdentity| identity.names().has(self.options.name.as_str());
                *renewal > now && is_current && NodeIdentity::load(&self.paths(), now).is_ok_and(is_ours)
            }
            _ => false,
        };
        if is_good {
            return Ok(Progress::Done);
        }
        self.pending = Some(self.request().await?);
        Ok(Progress::Waiting)
    }

    fn present(&self) -> Result<Present, RequesterError> {
        let path = self.paths().cert;
        let content = match small_file::read_pem(&path) {
            Ok(content) => content,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Present::None),
            Err(source) => return Err(RequesterError::Read { path, source }),
        };
        let Ok(der) = CertificateDer::from_pem_slice(&content) else { return Ok(Present::Foreign) };
        let Ok((_, certificate)) = X509Certificate::from_der(&der) else { return Ok(Present::Foreign) };
        if !certificate.subject().iter_organization().any(|organization| organization.as_str() == Ok(SIGNER)) {
            return Ok(Present::Foreign);
        }
        let Some(Life { begin, end }) = tls::life(&der) else { return Ok(Present::Foreign) };
        let renewal = begin + end.duration_since(begin).unwrap_or_default() / 3;
        Ok(Present::Own { certificate: der, renewal })
    }

    /// Writes or updates `ca.crt` beside a foreign certificate. Leaves a `ca.crt` alone that this module did not write.
    async fn complete(&self) -> Result<(), RequesterError> {
        let paths = self.paths();
        match small_file::read(&paths.ca, PEM_MEBIBYTES_MAX) {
            Ok(content) if !content.starts_with(MARK.as_bytes()) => return Ok(()),
            Err(source) if source.kind() != ErrorKind::NotFound => {
                return Err(RequesterError::Read { path: paths.ca, source });
            }
            _ => {}
        }
        let trusted = self.authorities().await?.trusted;
        let Some(draft) = self.draft_authorities(&format!("{MARK}{trusted}"))? else { return Ok(()) };
        let now = SystemTime::now();
        let with_draft = TlsPaths { ca: draft.new_path().to_owned(), ..self.paths() };
        if !NodeIdentity::load(&with_draft, now).map_err(RequesterError::Foreign)?.is_accepted(now) {
            return Err(RequesterError::Untrusted { path: paths.cert });
        }
        self.install_authorities(draft)
    }

    /// Writes the trusted authorities to `ca.crt`, if they have changed. Returns the signing authority.
    async fn update_authorities(&self) -> Result<Option<CertificateDer<'static>>, RequesterError> {
        let Authorities { trusted, signing } = self.authorities().await?;
        if let Some(draft) = self.draft_authorities(&trusted)? {
            let plain = as_plain_pem(trusted.as_bytes());
            let mut all = CertificateDer::pem_slice_iter(&plain).flatten();
            // If the signing authority were not trusted, all nodes would refuse each other.
            if signing.as_ref().is_some_and(|signing| !all.any(|trusted| trusted == *signing)) {
                return Err(RequesterError::Unsafe { namespace: self.options.namespace.clone() });
            }
            self.install_authorities(draft)?;
        }
        Ok(signing)
    }

    /// Reads the authorities from the cluster's ConfigMaps.
    async fn authorities(&self) -> Result<Authorities, RequesterError> {
        let namespace = &self.options.namespace;
        let data = self.config_map(namespace.as_str()).await?;
        let Some(trusted) = data.get(TRUSTED).filter(|trusted| !trusted.is_empty()) else {
            return Err(RequesterError::NoAuthorities { namespace: namespace.clone() });
        };
        let signing =
            data.get(SIGNING).and_then(|text| CertificateDer::from_pem_slice(&as_plain_pem(text.as_bytes())).ok());
        let mut trusted = trusted.clone();
        let earlier = match self.config_map(EARLIER).await {
            // The manifests of an earlier version do not allow reading this ConfigMap.
            Err(RequesterError::Request { source: kube::Error::Api(status), .. }) if status.is_forbidden() => None,
            data => data?.remove(TRUSTED),
        };
        if let Some(earlier) = earlier.filter(|earlier| !trusted.contains(earlier.trim())) {
            trusted = format!("{}\n{earlier}", trusted.trim_end());
        }
        Ok(Authorities { trusted, signing })
    }

    async fn config_map(&self, namespace: &str) -> Result<BTreeMap<String, String>, RequesterError> {
        let found = Api::<ConfigMap>::namespaced(self.client.clone(), namespace).get_opt(AUTHORITIES).await;
        let object = || format!("ConfigMap {namespace}/{AUTHORITIES}");
        let found = found.map_err(|source| RequesterError::Request { verb: "get", object: object(), source })?;
        Ok(found.and_then(|map| map.data).unwrap_or_default())
    }

    /// Writes and checks a draft of the next `ca.crt`. Returns `None` if the current file already has this content.
    fn draft_authorities(&self, content: &str) -> Result<Option<Draft>, RequesterError> {
        if small_file::read(&self.paths().ca, PEM_MEBIBYTES_MAX).is_ok_and(|present| *present == content.as_bytes()) {
            return Ok(None);
        }
        let draft = self.draft(TRUSTED, content.as_bytes())?;
        let damaged = |source| RequesterError::Authorities { namespace: self.options.namespace.clone(), source };
        tls::check_authorities(draft.new_path(), SystemTime::now()).map_err(damaged)?;
        Ok(Some(draft))
    }

    fn install_authorities(&self, draft: Draft) -> Result<(), RequesterError> {
        install([draft])?;
        log::info!("updated the authorities in {}", self.paths().ca.display());
        Ok(())
    }

    async fn request(&self) -> Result<PendingRequest, RequesterError> {
        let name = self.options.name.as_str();
        let (key, request) = SigningRequest::create(name)?;
        let object = json!({
            "metadata": { "generateName": format!("{name}-") },
            "spec": {
                "signerName": SIGNER, "usages": USAGES,
                "request": k8s_openapi::ByteString(request.into_bytes()),
            },
        });
        let object = serde_json::from_value(object).expect("the object has the fields of a request");
        let failed = |source| {
            let object = "a certificate signing request".to_owned();
            RequesterError::Request { verb: "create", object, source }
        };
        let request = self.requests().create(&PostParams::default(), &object).await.map_err(failed)?.name_any();
        log::info!("created certificate signing request {request}, and waiting for its answer");
        Ok(PendingRequest { request, key, since: Instant::now() })
    }

    /// Polls a pending request, and installs the key and the certificate once the request is signed.
    async fn finish(&mut self, pending: PendingRequest) -> Result<Progress, RequesterError> {
        let found = match self.requests().get_opt(&pending.request).await {
            Ok(found) => found,
            Err(source) => {
                let object = format!("certificate signing request {}", pending.request);
                self.pending = Some(pending);
                return Err(RequesterError::Request { verb: "get", object, source });
            }
        };
        // The cluster deletes requests that are not answered for a day.
        let Some(status) = found.map(|found| found.status.unwrap_or_default()) else { return Ok(Progress::Waiting) };
        if let Some(certificate) = status.certificate {
            let key = self.draft(KEY, pending.key.as_bytes())?;
            let certificate = self.draft(CERTIFICATE, &certificate.0)?;
            let paths =
                TlsPaths { cert: certificate.new_path().to_owned(), key: key.new_path().to_owned(), ..self.paths() };
            let now = SystemTime::now();
            if !NodeIdentity::load(&paths, now).map_err(RequesterError::Unusable)?.is_accepted(now) {
                return Err(RequesterError::Unaccepted);
            }
            install([key, certificate])?;
            log::info!("new certificate for {} in {}", self.options.name, self.options.folder.display());
            return Ok(Progress::Done);
        }
        let mut conditions = status.conditions.into_iter().flatten();
        match conditions.find(|condition| ["Denied", "Failed"].contains(&condition.type_.as_str())) {
            Some(condition) => {
                let message = condition.message.unwrap_or_default();
                Err(RequesterError::Refused { request: pending.request, message })
            }
            None => {
                self.pending = Some(pending);
                Ok(Progress::Waiting)
            }
        }
    }

    fn draft(&self, name: &str, content: &[u8]) -> Result<Draft, ReplaceError> {
        Draft::write(&self.options.folder, name, durable::Access::PRIVATE, |file| file.write_all(content))
    }

    fn requests(&self) -> Api<CertificateSigningRequest> {
        Api::all(self.client.clone())
    }

    fn paths(&self) -> TlsPaths {
        let path = |name| self.options.folder.join(name);
        TlsPaths { cert: path(CERTIFICATE), key: path(KEY), ca: path(TRUSTED), crl: None }
    }
}

/// Syncs the drafts and moves them into place, in the order given.
fn install<const N: usize>(drafts: [Draft; N]) -> Result<(), ReplaceError> {
    for mut draft in drafts {
        draft.sync()?;
        draft.install()?;
    }
    Ok(())
}

/// The namespace of the ConfigMap that administrators created for the first release, with the same name and field as
/// the current ConfigMap. Nodes trust its authorities as well, because nodes of the first release keep their
/// certificates.
const EARLIER: &str = "sealblk-replicas";

/// The first line of a `ca.crt` that this module has written beside a foreign certificate.
const MARK: &str = "# From the ConfigMaps sealblk-authorities, by `sealblk tls request`.\n";

const CERTIFICATE: &str = "tls.crt";
const KEY: &str = "tls.key";

/// How often the files are compared with the cluster.
const INTERVAL: Duration = Duration::from_secs(60);
const REFUSAL_DELAY: Duration = Duration::from_secs(600);
const WAIT_MIN: Duration = Duration::from_millis(200);
const WAIT_MAX: Duration = Duration::from_secs(30);
