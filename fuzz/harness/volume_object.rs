//! Untrusted bytes as a `Volume`, the custom resource that holds a view.

use k8s_openapi::jiff::Timestamp;
use serde_json::json;

use super::Spec;
use super::object::VolumeObject;
use super::status::Status;

/// Parses `bytes` as an API server's answer. Asserts that a valid spec or status is the same when it is written and read
/// again.
pub fn parse(bytes: &[u8]) -> bool {
    let Some(object) = VolumeObject::parse(bytes) else { return false };
    let spec = object.spec();
    if let Ok(spec) = &spec {
        let again: Spec = serde_json::from_value(json!(spec)).expect("a spec that was read can be read again");
        assert_eq!(again, *spec);
    }
    let status = object.status();
    let view = status.as_ref().ok().and_then(|status| status.view.as_ref()?.view().ok());
    if let (Ok(status), Some(view)) = (&status, &view) {
        let next = status.next(view, object.generation, Timestamp::UNIX_EPOCH);
        let again: Status = serde_json::from_value(json!(next)).expect("a status that was read can be read again");
        assert_eq!(again, next);
        assert_eq!(again.view.and_then(|stored| stored.view().ok()).as_ref(), Some(view));
    }
    spec.is_ok() || view.is_some()
}

#[cfg(test)]
mod tests {
    use serde_json::Value;
    use uuid::Uuid;

    use super::*;
    use crate::tests::first_view;

    #[test]
    fn seeds_are_up_to_date() {
        let volume = |status: Value| {
            json!({
                "apiVersion": "sealblk.io/v1alpha1",
                "kind": "Volume",
                "metadata": {"namespace": "vms", "name": "disk", "uid": "u", "resourceVersion": "7", "generation": 3},
                "spec": {
                    "size": "10Gi",
                    "key": {"claimName": "disk"},
                    "members": [{"node": "node-1", "address": "10.0.0.1:7420"}],
                    "failureMode": "2",
                    "belowMin": "error",
                },
                "status": status,
            })
        };
        let view = first_view(Uuid::from_bytes([7; 16]));
        let status = Status::default().next(&view, Some(3), Timestamp::UNIX_EPOCH);
        for (name, status) in [("volume-new", Value::Null), ("volume", json!(status))] {
            seeds::assert_seed("views", name, volume(status).to_string().as_bytes());
        }
    }
}
