//! Refuses the eviction of a storage node's guard while the guard has a disruption budget.
//!
//! Kubernetes itself consults the budget only for a pod that runs. A guard is pending while its image is pulled, and
//! after each reboot of its node.

use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kube::core::DynamicObject;
use kube::core::admission::AdmissionResponse;
use kube::{Api, Client};

use crate::review::{BadReview, encode, parse};
use keys::names::{Namespace, ObjectName};

/// Answers the review of an Eviction. A guard's budget has the name of its pod.
pub async fn review(client: &Client, body: &[u8]) -> Result<Vec<u8>, BadReview> {
    let request = parse::<DynamicObject>(body)?;
    let response = AdmissionResponse::from(&request);
    // Everybody on the network can send a review, and these names go into the path of a request.
    let Ok(namespace) = request.namespace.as_deref().unwrap_or_default().parse::<Namespace>() else {
        return encode(response);
    };
    let Ok(name) = request.name.parse::<ObjectName>() else { return encode(response) };

    let budgets = Api::<PodDisruptionBudget>::namespaced(client.clone(), namespace.as_str());
    let reason = match budgets.get_metadata_opt(name.as_str()).await {
        Ok(None) => return encode(response),
        Ok(Some(_)) => "it would violate the pod's disruption budget: see the events of its node",
        Err(error) => {
            log::warn!("cannot read the disruption budget {namespace}/{name}: {error}");
            "its disruption budget cannot be read"
        }
    };
    let mut refusal = response.deny(format!("Cannot evict pod as {reason}"));
    // With this status, drains and autoscalers try again.
    refusal.result.code = 429;
    refusal.result.reason = "TooManyRequests".to_owned();
    encode(refusal)
}
