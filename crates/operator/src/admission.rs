//! Answers an API server's review of a new PVC: no if it asks for encryption and could not get it.
//!
//! This changes nothing, neither the PVC nor the cluster. The [`reconciler`](super::reconciler) gives a PVC its key once
//! it is stored.

#[cfg(any(test, feature = "testing"))]
#[path = "../../../fuzz/harness/admission.rs"]
pub mod fuzz;

use std::time::Duration;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::core::admission::{AdmissionRequest, AdmissionResponse, AdmissionReview, Operation};
use kube::{Client, Resource, ResourceExt};
use serde::de::DeserializeOwned;

use super::classes;
use super::encryption::{self, EncryptionError};
use super::key_place;
use super::provisioning;
use super::pvc::Pvc;
use super::server::{Review, Reviewed};
use super::{machines, migrations};
use keys::names::{NameError, SECRET_NAME_ANNOTATION};
use process::log_limit::LogLimit;

pub struct Admission {
    client: Client,
    /// Names of the provisioners whose volumes sealblk encrypts.
    provisioners: Vec<String>,
    log_limit: LogLimit,
}

#[derive(Debug, thiserror::Error)]
pub enum BadReview {
    #[error("this is no AdmissionReview of admission.k8s.io/v1: {0}")]
    Syntax(#[from] serde_json::Error),
    #[error("this is no AdmissionReview of admission.k8s.io/v1")]
    Kind,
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
        Ok(serde_json::to_vec(&response.into_review())?)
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
            Reviewed::Migration => migrations::review(&self.client, body).await,
        }
    }
}

/// The request in an AdmissionReview.
pub(super) fn parse<T: Resource + DeserializeOwned>(body: &[u8]) -> Result<AdmissionRequest<T>, BadReview> {
    let review: AdmissionReview<T> = serde_json::from_slice(body)?;
    if (review.types.kind.as_str(), review.types.api_version.as_str()) != ("AdmissionReview", "admission.k8s.io/v1") {
        return Err(BadReview::Kind);
    }
    review.try_into().map_err(|_| BadReview::Kind)
}

/// The PVC that a request creates.
fn new_pvc(request: &AdmissionRequest<PersistentVolumeClaim>) -> Option<Pvc<'_>> {
    let is_pvc = request.resource.group.is_empty() && request.resource.resource == "persistentvolumeclaims";
    let is_new = is_pvc && request.operation == Operation::Create;
    request.object.as_ref().filter(|_| is_new).and_then(Pvc::new)
}
