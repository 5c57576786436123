//! Refuses a change that would drop a namespace's key.
//!
//! The conditions in `deploy/webhooks.yaml` pick out such changes, so the API server sends no other Secret here.

use kube::core::DynamicObject;
use kube::core::admission::AdmissionResponse;

use crate::review::{BadReview, encode, parse};

/// Answers the review of a namespace key's Secret.
pub fn review(body: &[u8]) -> Result<Vec<u8>, BadReview> {
    let request = parse::<DynamicObject>(body)?;
    encode(AdmissionResponse::from(&request).deny(REFUSAL))
}

const REFUSAL: &str = "this change would make the volume keys that are wrapped with the namespace key unreadable. Use `sealblk key \
                       rotate-namespace`. To replace a wrong key, give the annotation sealblk.io/replace-key a new value in the \
                       same change";
