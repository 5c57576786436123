//! Shows that the driver of a node runs, by a condition of the Node. The kubelet's credentials allow that.

use std::error::Error;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use kube::api::{Patch, PatchParams};
use serde_json::json;

use super::NodeService;
use process::log_limit::LogLimit;

/// Sends heartbeats, until the caller drops the future.
pub async fn keep_sending(node: &NodeService) {
    let log_limit = LogLimit::new(1, Duration::from_secs(24 * 3600));
    let started = Time(Timestamp::now());
    loop {
        let sent = tokio::time::timeout(REQUEST_TIME, send(node, &started)).await;
        if let Err(error) = sent.unwrap_or_else(|elapsed| Err(elapsed.into()))
            && let Some(held_back) = log_limit.allow()
        {
            log::warn!("`sealblk status` cannot see that this driver runs: {error}{held_back}");
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// The time of a node's last heartbeat.
pub(crate) fn last_of(node: &Node) -> Option<&Time> {
    let conditions = node.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|condition| condition.type_ == CONDITION)?.last_heartbeat_time.as_ref()
}

async fn send(node: &NodeService, started: &Time) -> Result<(), Box<dyn Error>> {
    let condition = json!({
        "type": CONDITION,
        "status": "True",
        "reason": "Heartbeat",
        "message": "the service sealblk-csi ran at the time of the last heartbeat",
        "lastHeartbeatTime": Time(Timestamp::now()),
        "lastTransitionTime": started,
    });
    let patch = Patch::Strategic(json!({"status": {"conditions": [condition]}}));
    // A new client has the kubelet's renewed certificate.
    let nodes = Api::<Node>::all(kubernetes::connect(&node.cluster.access).await?);
    nodes.patch_status(node.name.as_str(), &PatchParams::default(), &patch).await?;
    Ok(())
}

const CONDITION: &str = "sealblk.io/DriverSeen";
/// A third of the age at which the status fails.
const INTERVAL: Duration = Duration::from_secs(20);
const REQUEST_TIME: Duration = Duration::from_secs(10);
