//! Reads the AdmissionReview that an API server sends to a webhook, and writes the answer.

use kube::Resource;
use kube::core::admission::{AdmissionRequest, AdmissionResponse, AdmissionReview};
use serde::de::DeserializeOwned;
use serde_json::Value;

/// The body of a request is not an AdmissionReview.
#[derive(Debug, thiserror::Error)]
pub enum BadReview {
    #[error("this is no AdmissionReview of admission.k8s.io/v1: {0}")]
    Syntax(#[from] serde_json::Error),
    #[error("this is no AdmissionReview of admission.k8s.io/v1")]
    Kind,
}

/// Returns the request in an AdmissionReview.
pub fn parse<T: Resource + DeserializeOwned>(body: &[u8]) -> Result<AdmissionRequest<T>, BadReview> {
    let review: AdmissionReview<T> = serde_json::from_slice(body)?;
    if review.types.kind != "AdmissionReview" || review.types.api_version != "admission.k8s.io/v1" {
        return Err(BadReview::Kind);
    }
    review.try_into().map_err(|_| BadReview::Kind)
}

/// Returns the AdmissionReview that admits a request. A JSON `patch` changes the object first.
pub fn admit<T: Resource>(request: &AdmissionRequest<T>, patch: Option<Value>) -> Result<Vec<u8>, BadReview> {
    let mut response = AdmissionResponse::from(request);
    if let Some(patch) = patch {
        response = response.with_patch(serde_json::from_value(patch)?).expect("a JSON patch is JSON");
    }
    encode(response)
}

/// Returns the AdmissionReview with this response.
pub fn encode(response: AdmissionResponse) -> Result<Vec<u8>, BadReview> {
    Ok(serde_json::to_vec(&response.into_review())?)
}

/// The path of an annotation in a JSON patch.
pub fn annotation_path(name: &str) -> String {
    format!("/metadata/annotations/{}", name.replace('/', "~1"))
}
