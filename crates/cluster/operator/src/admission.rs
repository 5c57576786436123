//! The operator's webhook. It refuses a new PVC that asks for encryption and could not get it, and hands all other
//! reviews to their modules.
//!
//! The review of a new PVC changes neither the PVC nor the cluster. The [`reconciler`](crate::reconciler) gives a PVC
//! its key once the PVC is stored.

#[cfg(any(test, feature = "testing"))]
#[path = "../../../../fuzz/harness/admission.rs"]
pub mod fuzz;

use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::core::admission::{AdmissionRequest, AdmissionResponse, Operation};
use kube::{Client, ResourceExt};

use crate::encryption::{self, EncryptionError};
use crate::key_place;
use crate::provisioning;
use crate::pvc::Pvc;
use crate::review::{self, BadReview, parse};
use crate::server::{Review, Reviewed};
use crate::{classes, evictions, key_bindings, namespace_keys};
use crate::{machines, migrations};
use keys::names::{NameError, SECRET_NAME_ANNOTATION};
use process::log_limit::LogLimit;

/// Answers the reviews of API servers.
pub(crate) struct Admission {
    client: Client,
    /// Names of the provisioners whose volumes sealblk encrypts.
    provisioners: Vec<String>,
    log_limit: LogLimit,
}

/// Why a PVC is refused.
#[derive(Debug, thiserror::Error)]
enum PvcRefusal {
    #[error(transparent)]
    Encryption(#[from] EncryptionError),
    #[error(
        "annotation `{SECRET_NAME_ANNOTATION}` is {0}, or that Secret cannot hold a volume's key: correct it or leave it out"
    )]
    Name(#[from] NameError),
    #[error("cannot read the StorageClass: {0}: try again, and check the controller's log")]
    Class(#[source] kube::Error),
}

impl Admission {
    pub fn new(client: Client, provisioners: Vec<String>) -> Admission {
        Admission { client, provisioners, log_limit: LogLimit::new(20, Duration::from_secs(60)) }
    }

    async fn review_pvc(&self, body: &[u8]) -> Result<Vec<u8>, BadReview> {
        let request = parse(body)?;
        let mut response = AdmissionResponse::from(&request);
        if let Err(refusal) = self.check(&request).await {
            if let Some(held_back) = self.log_limit.allow() {
                let namespace = request.namespace.as_deref().unwrap_or_default();
                log::warn!("refused PVC {namespace}/{}: {refusal}{held_back}", request.name);
            }
            response = response.deny(&refusal);
            // 503 if the same PVC may succeed later.
            response.result.code = if matches!(refusal, PvcRefusal::Class(_)) { 503 } else { 403 };
        }
        review::encode(response)
    }

    async fn check(&self, request: &AdmissionRequest<PersistentVolumeClaim>) -> Result<(), PvcRefusal> {
        let Some(pvc) = new_pvc(request) else { return Ok(()) };
        let storage = classes::storage(&self.client, pvc.class_name()).await.map_err(PvcRefusal::Class)?;
        if encryption::requested_form(pvc.object.labels(), &storage, &self.provisioners)?.is_some() {
            pvc.key()?;
        }
        Ok(())
    }
}

impl Review for Admission {
    type Error = BadReview;

    async fn review(&self, reviewed: Reviewed, body: &[u8]) -> Result<Vec<u8>, BadReview> {
        match reviewed {
            Reviewed::Pvc => self.review_pvc(body).await,
            Reviewed::Provisioning => provisioning::review(&self.client, &self.provisioners, body).await,
            Reviewed::Volume => key_place::review(body),
            Reviewed::Machine => machines::review(&self.client, body).await,
            Reviewed::Eviction => evictions::review(&self.client, body).await,
            Reviewed::NamespaceKey => namespace_keys::review(body),
            Reviewed::KeyBinding => key_bindings::review(&self.client, body).await,
            Reviewed::Migration => migrations::review(&self.client, body).await,
        }
    }
}

/// The PVC that a request creates. `None` if the request does something else.
fn new_pvc(request: &AdmissionRequest<PersistentVolumeClaim>) -> Option<Pvc<'_>> {
    let is_pvc = request.resource.group.is_empty() && request.resource.resource == "persistentvolumeclaims";
    if !is_pvc || request.operation != Operation::Create {
        return None;
    }
    Pvc::new(request.object.as_ref()?)
}
