//! Keeps the definition of a `Volume`, the namespace with the volumes' keys, and the wrapping key from being deleted while there are
//! volumes.
//!
//! `kubectl delete -k deploy` would delete them. Kubernetes cannot take such a deletion back: it marks all volumes as
//! deleted at once, and allows no new volume until the last old one is gone. So a policy, which the API servers apply
//! by themselves, refuses the deletion. The policy is not in `deploy/`, because it has to stay when all of that goes.

use std::time::Duration;

use keys::names::WRAPPING_KEY_SECRET;
use kube::Client;
use kubernetes::{RequestError, request};
use process::wait::Wait;
use serde_json::{Value, json};

/// Makes the policy when there are volumes, and deletes it when there are none, until the caller drops the future.
pub async fn run(client: &Client) {
    let mut has_warned = false;
    // The policy of an earlier release has fewer rules.
    let mut is_current = false;
    loop {
        let kept = keep(client, is_current).await;
        is_current |= kept.is_ok();
        match kept {
            // There is no definition yet, or the API server is older than 1.30.
            Ok(()) | Err(RequestError::NotFound { .. } | RequestError::NoSuchKind { .. }) => has_warned = false,
            Err(error) if !has_warned => {
                has_warned = true;
                log::warn!("nothing keeps people from deleting the definition of volumes by mistake: {error}");
            }
            Err(_) => {}
        }
        tokio::time::sleep(INTERVAL.duration()).await;
    }
}

/// Makes or deletes the policy, as the cluster needs it now.
async fn keep(client: &Client, is_current: bool) -> Result<(), RequestError> {
    let volumes = read(client, "/apis/sealblk.io/v1alpha1/volumes?limit=1").await?;
    // Only a clear answer takes the policy away.
    let has_volumes = volumes["items"] != json!([]);
    let policy_path = format!("{POLICIES}/{NAME}");
    let binding_path = format!("{BINDINGS}/{NAME}");
    let binding = match read(client, &binding_path).await {
        Err(RequestError::NotFound { .. }) => Value::Null,
        binding => binding?,
    };
    if has_volumes && (binding.is_null() || !is_current) {
        let policy = policy(client.default_namespace());
        request::apply(client, &policy_path, policy.to_string().into_bytes(), TIME_MAX).await?;
        request::apply(client, &binding_path, binding_of_policy().to_string().into_bytes(), TIME_MAX).await?;
    } else if !has_volumes && !binding.is_null() {
        request::delete(client, &binding_path, uid(&binding), TIME_MAX).await?;
        let policy = read(client, &policy_path).await?;
        request::delete(client, &policy_path, uid(&policy), TIME_MAX).await?;
    }
    Ok(())
}

/// Reads an object. An answer that is not JSON counts as null.
async fn read(client: &Client, path: &str) -> Result<Value, RequestError> {
    let answer = request::get(client, path, TIME_MAX).await?;
    Ok(serde_json::from_slice(&answer).unwrap_or_default())
}

fn uid(object: &Value) -> &str {
    object["metadata"]["uid"].as_str().unwrap_or_default()
}

fn policy(namespace: &str) -> Value {
    let rule = |group: &str, resource: &str, name: &str| {
        json!({
            "apiGroups": [group], "apiVersions": ["*"], "operations": ["DELETE"], "resources": [resource],
            "resourceNames": [name],
        })
    };
    let message = format!(
        "there are volumes of sealblk, whose data would be lost with it. Delete them first. To do without, delete sealblk's \
         controller, and then: kubectl delete validatingadmissionpolicybinding {NAME}"
    );
    let is_of_tenant = format!(r#"request.resource.resource == "secrets" && request.namespace != "{namespace}""#);
    json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingAdmissionPolicy", "metadata": metadata(),
        "spec": {
            "failurePolicy": "Fail",
            "matchConstraints": {"resourceRules": [
                rule("", "namespaces", namespace),
                rule("", "secrets", WRAPPING_KEY_SECRET),
                rule("apiextensions.k8s.io", "customresourcedefinitions", "volumes.sealblk.io"),
            ]},
            "validations": [{"expression": is_of_tenant, "message": message}],
        },
    })
}

fn binding_of_policy() -> Value {
    json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingAdmissionPolicyBinding",
        "metadata": metadata(), "spec": {"policyName": NAME, "validationActions": ["Deny"]},
    })
}

fn metadata() -> Value {
    json!({"name": NAME, "labels": {"app.kubernetes.io/name": "sealblk"}})
}

const POLICIES: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies";
const BINDINGS: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings";
const NAME: &str = "sealblk-volumes";
const INTERVAL: Wait = Wait { real: Duration::from_secs(5), short: Duration::from_secs(1) };
const TIME_MAX: Duration = Duration::from_secs(10);
