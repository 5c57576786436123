//! Runs each call on a thread of its own, because a call may wait for nodes and processes.

use std::sync::Arc;

use tonic::{Request, Response, Status};

use crate::controller::ControllerService;
use crate::identity::IdentityService;
use crate::messages::controller_server::Controller;
use crate::messages::identity_server::Identity;
use crate::messages::node_server::Node;
use crate::messages::*;
use crate::node::NodeService;
use process::alloc::Wiping;

/// Offers a service with blocking methods as the asynchronous trait that is generated from the specification.
pub struct OnThreads<S>(pub Arc<S>);

impl<S: Send + Sync + 'static> OnThreads<S> {
    /// Answers a request by a method of the service, on a thread that wipes all memory that it frees.
    async fn answer<Q: Send + 'static, A: Send + 'static>(
        &self,
        request: Request<Q>,
        method: fn(&S, Q) -> Result<A, Status>,
    ) -> Result<Response<A>, Status> {
        let service = self.0.clone();
        let thread = tokio::task::spawn_blocking(move || {
            let _wiping = Wiping::start();
            method(&service, request.into_inner())
        });
        match thread.await {
            Ok(answer) => answer.map(Response::new),
            Err(_) => Err(Status::internal("the call has failed: see the log")),
        }
    }
}

/// Implements each call of a generated trait by the service's blocking method of the same name.
macro_rules! implement {
    ($generated:ident for $service:ident { $($call:ident($request:ident) -> $response:ident;)* }) => {
        #[tonic::async_trait]
        impl $generated for OnThreads<$service> {
            $(async fn $call(&self, request: Request<$request>) -> Result<Response<$response>, Status> {
                self.answer(request, $service::$call).await
            })*
        }
    };
}

implement!(Identity for IdentityService {
    get_plugin_info(GetPluginInfoRequest) -> GetPluginInfoResponse;
    get_plugin_capabilities(GetPluginCapabilitiesRequest) -> GetPluginCapabilitiesResponse;
    probe(ProbeRequest) -> ProbeResponse;
});

implement!(Controller for ControllerService {
    controller_get_capabilities(ControllerGetCapabilitiesRequest) -> ControllerGetCapabilitiesResponse;
    create_volume(CreateVolumeRequest) -> CreateVolumeResponse;
    delete_volume(DeleteVolumeRequest) -> DeleteVolumeResponse;
    validate_volume_capabilities(ValidateVolumeCapabilitiesRequest) -> ValidateVolumeCapabilitiesResponse;
    controller_get_volume(ControllerGetVolumeRequest) -> ControllerGetVolumeResponse;
    list_volumes(ListVolumesRequest) -> ListVolumesResponse;
    controller_modify_volume(ControllerModifyVolumeRequest) -> ControllerModifyVolumeResponse;
    controller_expand_volume(ControllerExpandVolumeRequest) -> ControllerExpandVolumeResponse;
    controller_publish_volume(ControllerPublishVolumeRequest) -> ControllerPublishVolumeResponse;
    controller_unpublish_volume(ControllerUnpublishVolumeRequest) -> ControllerUnpublishVolumeResponse;
    get_capacity(GetCapacityRequest) -> GetCapacityResponse;
    create_snapshot(CreateSnapshotRequest) -> CreateSnapshotResponse;
    delete_snapshot(DeleteSnapshotRequest) -> DeleteSnapshotResponse;
    get_snapshot(GetSnapshotRequest) -> GetSnapshotResponse;
    list_snapshots(ListSnapshotsRequest) -> ListSnapshotsResponse;
});

implement!(Node for NodeService {
    node_get_capabilities(NodeGetCapabilitiesRequest) -> NodeGetCapabilitiesResponse;
    node_get_info(NodeGetInfoRequest) -> NodeGetInfoResponse;
    node_stage_volume(NodeStageVolumeRequest) -> NodeStageVolumeResponse;
    node_unstage_volume(NodeUnstageVolumeRequest) -> NodeUnstageVolumeResponse;
    node_publish_volume(NodePublishVolumeRequest) -> NodePublishVolumeResponse;
    node_unpublish_volume(NodeUnpublishVolumeRequest) -> NodeUnpublishVolumeResponse;
    node_expand_volume(NodeExpandVolumeRequest) -> NodeExpandVolumeResponse;
    node_get_volume_stats(NodeGetVolumeStatsRequest) -> NodeGetVolumeStatsResponse;
});
