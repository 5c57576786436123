//! Warns people by events, which `kubectl describe` and `kubectl get events` show.

use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::jiff::Timestamp;
use kube::api::PostParams;
use kube::{Api, Client};

/// Gives an object an event of the type `Warning`.
pub async fn warn(client: &Client, object: ObjectReference, reason: &str, message: &str) -> Result<(), kube::Error> {
    let events = Api::<Event>::namespaced(client.clone(), object.namespace.as_deref().unwrap_or("default"));
    let now = Time(Timestamp::now());
    let event = Event {
        metadata: ObjectMeta { generate_name: Some("sealblk-".to_owned()), ..ObjectMeta::default() },
        involved_object: object,
        type_: Some("Warning".to_owned()),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        source: Some(EventSource { component: Some("sealblk-csi".to_owned()), host: None }),
        first_timestamp: Some(now.clone()),
        last_timestamp: Some(now),
        count: Some(1),
        ..Event::default()
    };
    events.create(&PostParams::default(), &event).await.map(drop)
}
