//! Answers the certificate signing requests of nodes.
//!
//! Several controllers can sign at the same time. Each patch names the request's `resourceVersion`, so the API server
//! accepts only one of two competing patches. If a controller is killed, the next one continues its work.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::{FutureExt, StreamExt};
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use kube::api::{Patch, PatchParams};
use kube::runtime::controller::{self, Action, Config, applier, trigger_self};
use kube::runtime::{WatchStreamExt, reflector, watcher};
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};

use super::SIGNER;
use super::authority::{AuthorityStore, AuthorityStoreError};
use super::policy::{Accounts, Denial};
use kubernetes::name::{Namespace, ObjectName};
use kubernetes::watch;
use process::log_limit::LogLimit;
use tls::authority::{AuthorityError, Life};

#[derive(Clone, Debug)]
pub struct SignerSettings {
    /// Namespace and name of the Secret with the authority.
    pub namespace: Namespace,
    pub secret: ObjectName,
    pub accounts: Accounts,
}

/// Answers signing requests until the caller drops the future. Runs on the caller's thread, which must hold a
/// [`Wiping`](process::alloc::Wiping) guard.
pub async fn run(client: Client, settings: SignerSettings) -> Infallible {
    let requests = Api::<CertificateSigningRequest>::all(client.clone());
    let SignerSettings { namespace, secret, accounts } = settings;
    let authority = AuthorityStore { client, namespace, secret };
    let signer = Arc::new(Signer { requests, authority, accounts, log_limit: LogLimit::new(5, MINUTE) });

    let ours = watcher::Config::default().fields(&format!("spec.signerName={SIGNER}"));
    let (store, writer) = reflector::store();
    let changed = watch::events(signer.requests.clone(), ours).modify(trim).reflect(writer).applied_objects();
    let answer = |request: Arc<CertificateSigningRequest>, signer: Arc<Signer>| {
        async move { signer.answer(&request).await }.boxed_local()
    };
    let config = Config::default().concurrency(CONCURRENCY);
    let answers = applier(answer, Signer::failed, signer.clone(), store, trigger_self(changed, ()), config);
    let answers = answers.for_each(|result| async {
        if let Err(controller::Error::QueueError(error)) = result {
            log::warn!("cannot watch certificate signing requests: {error}; trying again");
        }
    });
    futures::future::join(answers, signer.authority.keep()).await.1
}

struct Signer {
    requests: Api<CertificateSigningRequest>,
    authority: AuthorityStore,
    accounts: Accounts,
    log_limit: LogLimit,
}

/// A request cannot be answered yet.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Authority(#[from] AuthorityStoreError),
    #[error(transparent)]
    Sign(#[from] AuthorityError),
    #[error(transparent)]
    Request(#[from] kube::Error),
}

impl Signer {
    async fn answer(&self, request: &CertificateSigningRequest) -> Result<Action, Failure> {
        let is_signed = request.status.as_ref().is_some_and(|status| status.certificate.is_some());
        if is_signed || has(request, "Denied") || has(request, "Failed") {
            return Ok(Action::await_change());
        }
        let granted = match self.accounts.check(&request.spec) {
            Ok(granted) => granted,
            Err(refusal) => return self.refuse(request, &refusal).await,
        };
        let authority = self.authority.open(SystemTime::now()).await?;
        let mut life = Life::from_now(SystemTime::now(), LIFE);
        life.end = life.end.min(authority.life().end);
        let certificate = authority.sign(&granted.request, &granted.name, SIGNER, life)?;
        drop(authority);

        let approved = match has(request, "Approved") {
            true => request.clone(),
            false => {
                let message = format!("the request is from {}", granted.name);
                self.patch_approval(request, condition(request, "Approved", "OwnName", &message)).await?
            }
        };
        let status = json!({ "certificate": ByteString(certificate.into_bytes()) });
        let patch = json!({ "metadata": { "resourceVersion": approved.resource_version() }, "status": status });
        match self.requests.patch_status(&request.name_any(), &PatchParams::default(), &Patch::Merge(patch)).await {
            Err(kube::Error::Api(status)) if status.code == 422 => self.refuse(&approved, &Denial::Key).await,
            result => {
                result?;
                log::info!("signed a certificate for {}", granted.name);
                Ok(Action::await_change())
            }
        }
    }

    async fn refuse(&self, request: &CertificateSigningRequest, refusal: &Denial) -> Result<Action, Failure> {
        let name = request.name_any();
        if let Some(held_back) = self.log_limit.allow() {
            log::warn!("denied certificate signing request {name}: {refusal}{held_back}");
        }
        // An approved request can no longer be denied, so mark it as failed.
        if has(request, "Approved") {
            let failed = condition(request, "Failed", REFUSED, &refusal.to_string());
            self.requests.patch_status(&name, &PatchParams::default(), &Patch::Merge(failed)).await?;
        } else {
            self.patch_approval(request, condition(request, "Denied", REFUSED, &refusal.to_string())).await?;
        }
        Ok(Action::await_change())
    }

    async fn patch_approval(
        &self,
        request: &CertificateSigningRequest,
        patch: Value,
    ) -> Result<CertificateSigningRequest, kube::Error> {
        self.requests.patch_approval(&request.name_any(), &PatchParams::default(), &Patch::Merge(patch)).await
    }

    fn failed(request: Arc<CertificateSigningRequest>, failure: &Failure, signer: Arc<Signer>) -> Action {
        let is_conflict = match failure {
            Failure::Authority(error) => error.is_conflict(),
            Failure::Request(kube::Error::Api(status)) => status.code == 409,
            _ => false,
        };
        if is_conflict {
            return Action::requeue(CONFLICT_DELAY);
        }
        if let Some(held_back) = signer.log_limit.allow() {
            log::warn!("cannot answer {}: {failure}; trying again{held_back}", request.name_any());
        }
        Action::requeue(FAILURE_DELAY)
    }
}

impl AuthorityStore {
    /// Creates the authority at the first start in a cluster, and updates the ConfigMap when the signing authority
    /// changes.
    async fn keep(&self) -> Infallible {
        let mut last_error = None;
        loop {
            let error = self.open(SystemTime::now()).await.err();
            let is_conflict = error.as_ref().is_some_and(AuthorityStoreError::is_conflict);
            let text = error.map(|error| error.to_string());
            if let Some(text) = text.as_ref().filter(|&text| !is_conflict && last_error.as_ref() != Some(text)) {
                log::warn!("cannot sign certificates: {text}");
            }
            let delay = if is_conflict { CONFLICT_DELAY } else { text.as_ref().map_or(MINUTE, |_| FAILURE_DELAY) };
            last_error = text;
            tokio::time::sleep(delay).await;
        }
    }
}

/// Drops the fields that the answer does not depend on, because a compromised node can put a megabyte into each
/// request. An oversized request is emptied, and the policy then denies it.
fn trim(request: &mut CertificateSigningRequest) {
    request.metadata = watch::identity(&request.metadata);
    if request.spec.request.0.len() > REQUEST_BYTES_MAX {
        request.spec.request = ByteString::default();
    }
    if let Some(certificate) = request.status.as_mut().and_then(|status| status.certificate.as_mut()) {
        *certificate = ByteString::default();
    }
}

fn has(request: &CertificateSigningRequest, kind: &str) -> bool {
    let conditions = request.status.as_ref().and_then(|status| status.conditions.as_deref());
    conditions.unwrap_or_default().iter().any(|condition| condition.type_ == kind)
}

/// Builds a merge patch that adds a condition. The API server rejects the patch if the request has changed.
fn condition(request: &CertificateSigningRequest, kind: &str, reason: &str, message: &str) -> Value {
    let conditions = request.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    let new = json!({ "type": kind, "status": "True", "reason": reason, "message": message });
    let all: Vec<Value> = conditions.iter().map(|condition| json!(condition)).chain([new]).collect();
    json!({ "metadata": { "resourceVersion": request.resource_version() }, "status": { "conditions": all } })
}

/// How long a node's certificate is valid. Nodes renew after a third of that time, which leaves weeks to repair a
/// controller.
const LIFE: Duration = Duration::from_secs(30 * 24 * 3600);

/// The size limit for a request. A request with an 8192-bit RSA key and the longest name takes 4 KiB.
const REQUEST_BYTES_MAX: usize = 16 << 10;

/// Requests that are answered at the same time.
const CONCURRENCY: u16 = 8;

const REFUSED: &str = "Refused";
const CONFLICT_DELAY: Duration = Duration::from_millis(100);
const FAILURE_DELAY: Duration = Duration::from_secs(5);
const MINUTE: Duration = Duration::from_secs(60);
