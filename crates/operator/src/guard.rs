//! Keeps the definition of a `Volume`, and the namespace with the volumes' keys, from being deleted while there are volumes.
//!
//! `kubectl delete -k deploy` would delete both. Kubernetes cannot take back such a deletion: it marks all volumes as deleted at once,
//! and allows no new one until the last old one is gone. So a policy, which the API servers apply by themselves, refuses it. It is not
//! in `deploy/`, since it has to stay when all of that is deleted.

use std::time::Duration;

use kube::Client;
use kubernetes::{RequestError, request};
use serde_json::{Value, json};

/// Makes the policy when there are volumes, and deletes it when there are none, until the caller drops the future.
pub async fn run(client: &Client) {
    let mut is_told = false;
    loop {
        match keep(client).await {
            // There is no definition yet, or the API server is older than 1.30.
            Ok(()) | Err(RequestError::NotFound { .. } | RequestError::NoSuchKind { .. }) => is_told = false,
            Err(error) if !is_told => {
                is_told = true;
                log::warn!("nothing keeps people from deleting the definition of volumes by mistake: {error}");
            }
            Err(_) => {}
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn keep(client: &Client) -> Result<(), RequestError> {
    let volumes = request::get(client, "/apis/sealblk.io/v1alpha1/volumes?limit=1", TIME_MAX).await?;
    let volumes: Value = serde_json::from_slice(&volumes).unwrap_or_default();
    // Only a clear answer takes the policy away.
    let has_volumes = volumes["items"].as_array().is_none_or(|items| !items.is_empty());
    let binding = format!("{BINDINGS}/{NAME}");
    let present = match request::get(client, &binding, TIME_MAX).await {
        Ok(answer) => serde_json::from_slice::<Value>(&answer).ok(),
        Err(RequestError::NotFound { .. }) => None,
        Err(error) => return Err(error),
    };
    match present {
        None if has_volumes => {
            let policy = policy(client.default_namespace()).to_string().into_bytes();
            request::apply(client, &format!("{POLICIES}/{NAME}"), policy, TIME_MAX).await?;
            request::apply(client, &binding, binding_of_policy().to_string().into_bytes(), TIME_MAX).await?;
        }
        Some(present) if !has_volumes => {
            let uid = present["metadata"]["uid"].as_str().unwrap_or_default();
            request::delete(client, &binding, uid, TIME_MAX).await?;
            let policy = format!("{POLICIES}/{NAME}");
            let present: Value =
                serde_json::from_slice(&request::get(client, &policy, TIME_MAX).await?).unwrap_or_default();
            request::delete(client, &policy, present["metadata"]["uid"].as_str().unwrap_or_default(), TIME_MAX).await?;
        }
        _ => {}
    }
    Ok(())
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
    json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingAdmissionPolicy", "metadata": metadata(),
        "spec": {
            "failurePolicy": "Fail",
            "matchConstraints": {"resourceRules": [
                rule("", "namespaces", namespace),
                rule("apiextensions.k8s.io", "customresourcedefinitions", "volumes.sealblk.io"),
            ]},
            "validations": [{"expression": "false", "message": message}],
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
const INTERVAL: Duration = Duration::from_secs(5);
const TIME_MAX: Duration = Duration::from_secs(10);
