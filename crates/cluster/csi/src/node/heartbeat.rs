//! Shows that the driver of a node runs, and which of its disks fail, by a condition of the Node. The kubelet's credentials allow that.

use std::collections::BTreeMap;
use std::error::Error;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt};
use serde_json::json;

use super::NodeService;
use super::desk::NodeDesk;
use admin::client::volume_status;
use block_device::mapping::MappingState;
use health::status::site::cluster::{Heartbeat, trouble_of_process};
use process::log_limit::LogLimit;
use replication_io::each;
use view_store::kubernetes::ORDER_ADDRESS;

/// Sends heartbeats, and keeps the address of the `desk` in the Node, until the caller drops the future.
pub async fn keep_sending(node: &NodeService, mut desk: Option<NodeDesk>) {
    let log_limit = LogLimit::new(1, Duration::from_secs(24 * 3600));
    let started = Time(Timestamp::now());
    loop {
        let mut troubles = troubles_of(node, node.disks.volumes());
        if !troubles.is_empty() {
            // A process may just be starting or ending.
            tokio::time::sleep(SECOND_LOOK_AFTER).await;
            troubles = troubles_of(node, troubles.into_keys().collect());
        }
        let sent = tokio::time::timeout(REQUEST_TIME, send(node, &started, &troubles, desk.as_mut())).await;
        if let Err(error) = sent.unwrap_or_else(|elapsed| Err(elapsed.into()))
            && let Some(held_back) = log_limit.allow()
        {
            log::warn!("`sealblk status` cannot see that this driver runs: {error}{held_back}");
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Reads a node's last heartbeat.
pub(crate) fn last_of(node: &Node) -> Option<Heartbeat> {
    let conditions = node.status.as_ref()?.conditions.as_ref()?;
    let condition = conditions.iter().find(|condition| condition.type_ == CONDITION)?;
    let lines = condition.message.iter().flat_map(|message| message.lines()).filter_map(|line| line.split_once(": "));
    Some(Heartbeat {
        time_s: condition.last_heartbeat_time.as_ref()?.0.as_second().try_into().unwrap_or(0),
        troubles: lines.map(|(volume, trouble)| (volume.to_owned(), trouble.to_owned())).collect(),
    })
}

/// Asks the processes of these volumes. Returns what keeps each from its pod, if anything does.
fn troubles_of(node: &NodeService, volumes: Vec<String>) -> BTreeMap<String, String> {
    let look = |volume: String| {
        let disk = node.disks.disk(&volume);
        let trouble = match volume_status(&disk.admin_socket()) {
            _ if !disk.is_staged() => return None,
            Err(_) => "its process does not answer".to_owned(),
            Ok(None) => "no process serves it".to_owned(),
            Ok(_) if matches!(disk.mapping().state(), MappingState::Broken(_)) => {
                "its block device has failed".to_owned()
            }
            Ok(Some(status)) if disk.review_dead_mounts(status.device.machine.is_some()).unwrap_or(true) => {
                "a pod has lost the disk's folder, and has to be made anew".to_owned()
            }
            Ok(Some(status)) => trouble_of_process(&status)?,
        };
        Some((volume, trouble))
    };
    each(volumes, look).into_iter().flatten().collect()
}

async fn send(
    node: &NodeService,
    started: &Time,
    troubles: &BTreeMap<String, String>,
    desk: Option<&mut NodeDesk>,
) -> Result<(), Box<dyn Error>> {
    let mut message = "the service sealblk-csi ran at the time of the last heartbeat".to_owned();
    message.extend(troubles.iter().map(|(volume, trouble)| format!("\n{volume}: {trouble}")));
    let condition = json!({
        "type": CONDITION,
        "status": "True",
        "reason": "Heartbeat",
        "message": message,
        "lastHeartbeatTime": Time(Timestamp::now()),
        "lastTransitionTime": started,
    });
    let patch = Patch::Strategic(json!({"status": {"conditions": [condition]}}));
    // A new client has the kubelet's renewed certificate.
    let nodes = Api::<Node>::all(kubernetes::connect(&node.cluster.access).await?);
    let object = nodes.patch_status(node.name.as_str(), &PatchParams::default(), &patch).await?;
    let address = desk.and_then(|desk| desk.keep_open(&object));
    if object.annotations().get(ORDER_ADDRESS) != address.as_ref() {
        let patch = Patch::Merge(json!({"metadata": {"annotations": {ORDER_ADDRESS: address}}}));
        nodes.patch_status(node.name.as_str(), &PatchParams::default(), &patch).await?;
    }
    Ok(())
}

const CONDITION: &str = "sealblk.io/DriverSeen";
/// A third of the age at which the status fails.
const INTERVAL: Duration = Duration::from_secs(20);
const REQUEST_TIME: Duration = Duration::from_secs(10);
const SECOND_LOOK_AFTER: Duration = Duration::from_secs(5);
