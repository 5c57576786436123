//! The service Identity: tells Kubernetes what this driver is.

use std::collections::HashMap;
use std::time::Duration;

use tonic::Status;

use crate::messages::plugin_capability::{self, Service, VolumeExpansion, service, volume_expansion};
use crate::messages::{
    GetPluginCapabilitiesRequest, GetPluginCapabilitiesResponse, GetPluginInfoRequest, GetPluginInfoResponse,
    PluginCapability, ProbeRequest, ProbeResponse, Topology,
};
use crate::server::CsiService;
use keys::names::CSI_DRIVER;

/// The service Identity, which the controller and each node offer.
pub struct IdentityService(pub CsiService);

impl IdentityService {
    pub fn get_plugin_info(&self, _: GetPluginInfoRequest) -> Result<GetPluginInfoResponse, Status> {
        Ok(GetPluginInfoResponse {
            name: CSI_DRIVER.to_owned(),
            vendor_version: env!("CARGO_PKG_VERSION").to_owned(),
            manifest: HashMap::new(),
        })
    }

    /// Returns the capabilities of the driver as a whole, whichever of its processes is asked.
    pub fn get_plugin_capabilities(
        &self,
        _: GetPluginCapabilitiesRequest,
    ) -> Result<GetPluginCapabilitiesResponse, Status> {
        let kinds = [
            plugin_capability::Type::Service(Service { r#type: service::Type::ControllerService.into() }),
            plugin_capability::Type::Service(Service { r#type: service::Type::VolumeAccessibilityConstraints.into() }),
            plugin_capability::Type::VolumeExpansion(VolumeExpansion { r#type: volume_expansion::Type::Online.into() }),
        ];
        let capabilities = kinds.map(|kind| PluginCapability { r#type: Some(kind) });
        Ok(GetPluginCapabilitiesResponse { capabilities: capabilities.into() })
    }

    /// Says whether the process is ready. A controller is ready once it leads, and its sidecars begin only then.
    pub fn probe(&self, _: ProbeRequest) -> Result<ProbeResponse, Status> {
        let is_ready = match &self.0 {
            CsiService::Controller(controller) => controller.lead.wait(PROBE_TIME),
            CsiService::Node(_) => true,
        };
        Ok(ProbeResponse { ready: Some(is_ready) })
    }
}

/// The topology of every volume: all nodes that run this driver. The kubelet gives these nodes the label.
pub fn topology() -> Topology {
    Topology { segments: [(NODE_LABEL.to_owned(), "installed".to_owned())].into() }
}

const NODE_LABEL: &str = "csi.sealblk.io/driver";
/// How long a probe waits for the lead. A sidecar logs each answer, and asks again after a second.
const PROBE_TIME: Duration = Duration::from_secs(30);
