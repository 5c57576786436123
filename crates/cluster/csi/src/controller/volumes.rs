//! The calls that describe, list and change existing volumes.

use std::collections::HashMap;

use tokio::runtime::Handle;
use tonic::{Code, Status};

use super::parameters::Parameters;
use super::{ControllerService, PAGE_ENTRIES_MAX, TIME_EACH, is_offered, message, placement};
use crate::growth;
use crate::messages::controller_get_volume_response::VolumeStatus;
use crate::messages::list_volumes_response::Entry;
use crate::messages::validate_volume_capabilities_response::Confirmed;
use crate::messages::{
    ControllerExpandVolumeRequest, ControllerExpandVolumeResponse, ControllerGetVolumeRequest,
    ControllerGetVolumeResponse, ControllerPublishVolumeRequest, ControllerPublishVolumeResponse,
    ControllerUnpublishVolumeRequest, ControllerUnpublishVolumeResponse, GetCapacityRequest, GetCapacityResponse,
    ListVolumesRequest, ListVolumesResponse, ValidateVolumeCapabilitiesRequest, ValidateVolumeCapabilitiesResponse,
};
use crate::request::{
    Capability, UNIT_BYTES, is_in_range, missing, no_volume, of_store, page_length, size_bytes, unavailable,
    volume_name,
};
use kubernetes::RequestError;
use manager::in_cluster;
use model::View;
use replication_io::growth_check::GrowthObstacle;
use view_store::kubernetes::{Spec, VolumeName, list};

impl ControllerService {
    pub fn validate_volume_capabilities(
        &self,
        request: ValidateVolumeCapabilitiesRequest,
    ) -> Result<ValidateVolumeCapabilitiesResponse, Status> {
        let id = &request.volume_id;
        let name = volume_name(id)?;
        if request.volume_capabilities.is_empty() {
            return Err(missing("volume_capabilities"));
        }
        let name = name.ok_or_else(|| no_volume(id))?;
        let (spec, _) = in_cluster(&name, &self.cluster).read().map_err(of_store)?;
        if !is_offered(&spec) {
            return Err(no_volume(id));
        }

        let refused = |reason: Status| {
            Ok(ValidateVolumeCapabilitiesResponse { confirmed: None, message: reason.message().to_owned() })
        };
        for capability in &request.volume_capabilities {
            let capability = Capability::parse(Some(capability), Code::InvalidArgument);
            if let Err(reason) = capability.and_then(|capability| capability.check(spec.kind)) {
                return refused(reason);
            }
        }
        if let Err(reason) = Parameters::parse(&request.parameters) {
            return refused(reason);
        }
        let confirmed = Confirmed {
            volume_context: request.volume_context,
            volume_capabilities: request.volume_capabilities,
            parameters: request.parameters,
            mutable_parameters: HashMap::new(),
        };
        Ok(ValidateVolumeCapabilitiesResponse { confirmed: Some(confirmed), message: String::new() })
    }

    pub fn controller_get_volume(
        &self,
        request: ControllerGetVolumeRequest,
    ) -> Result<ControllerGetVolumeResponse, Status> {
        let id = &request.volume_id;
        let name = volume_name(id)?.ok_or_else(|| no_volume(id))?;
        let (_, view) = self.read_offered(&name)?;
        // The specification requires a status, whose fields are for drivers that attach volumes by their controller.
        let status = VolumeStatus::default();
        Ok(ControllerGetVolumeResponse { volume: Some(message(&name, view.size_bytes)), status: Some(status) })
    }

    /// Lists the volumes of the cluster that have copies. A page may be shorter than the request allows.
    pub fn list_volumes(&self, request: ListVolumesRequest) -> Result<ListVolumesResponse, Status> {
        let limit = page_length(request.max_entries, PAGE_ENTRIES_MAX)?;
        let token = &request.starting_token;
        let invalid_token =
            || Status::aborted("starting_token is not valid, or too old: list the volumes from the beginning");
        if !token.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_=".contains(&byte)) {
            return Err(invalid_token());
        }
        let page = Handle::current().block_on(list(&self.cluster.access, limit, token));
        let page = page.map_err(|error| match error.request() {
            Some(RequestError::Refused { .. }) if !token.is_empty() => invalid_token(),
            _ => unavailable(error),
        })?;

        let mut entries = Vec::new();
        for (name, spec, view) in &page.volumes {
            if is_offered(spec) {
                entries.push(Entry { volume: Some(message(name, view.size_bytes)), status: None });
            }
        }
        Ok(ListVolumesResponse { entries, next_token: page.next })
    }

    /// Stores a new size for a volume. The node that serves the volume enlarges it, now or when it next serves it.
    pub fn controller_expand_volume(
        &self,
        request: ControllerExpandVolumeRequest,
    ) -> Result<ControllerExpandVolumeResponse, Status> {
        let id = &request.volume_id;
        let name = volume_name(id)?;
        let range = request.capacity_range.ok_or_else(|| missing("capacity_range"))?;
        let name = name.ok_or_else(|| no_volume(id))?;
        let _turn = self.await_turn(&name)?;
        let (spec, view) = self.read_offered(&name)?;
        let present_bytes = view.size_bytes.max(spec.size.0);
        let wanted_bytes = size_bytes(Some(range), present_bytes)?.max(present_bytes);
        if !is_in_range(Some(range), wanted_bytes) {
            let present = block_io::size::exact(present_bytes);
            return Err(Status::out_of_range(format!("volume {id} has {present} and never becomes smaller")));
        }
        // Kubernetes never lowers a size that the controller has accepted.
        if wanted_bytes > spec.size.0 {
            growth::check(&view, wanted_bytes, &self.tls.current()).map_err(|obstacle| not_grown(id, &obstacle))?;
        }
        in_cluster(&name, &self.cluster).enlarge(wanted_bytes).map_err(of_store)?;
        self.wake_nodes(id);
        Ok(ControllerExpandVolumeResponse { capacity_bytes: wanted_bytes as i64, node_expansion_required: true })
    }

    pub fn controller_publish_volume(
        &self,
        _: ControllerPublishVolumeRequest,
    ) -> Result<ControllerPublishVolumeResponse, Status> {
        Err(Status::unimplemented(NOT_ATTACHED))
    }

    pub fn controller_unpublish_volume(
        &self,
        _: ControllerUnpublishVolumeRequest,
    ) -> Result<ControllerUnpublishVolumeResponse, Status> {
        Err(Status::unimplemented(NOT_ATTACHED))
    }

    /// Returns the size of the largest volume that can be made. Every node can serve every volume, so the size does not
    /// depend on the topology.
    pub fn get_capacity(&self, request: GetCapacityRequest) -> Result<GetCapacityResponse, Status> {
        let parameters = Parameters::parse(&request.parameters)?;
        if request.volume_capabilities.iter().any(Capability::is_impossible) {
            return Ok(GetCapacityResponse::default());
        }
        let copies = parameters.redundancy.copies();
        let mode = parameters.redundancy.failure_mode();
        let bytes =
            placement::capacity(&self.cluster.access, &self.tls.current(), copies, mode, &parameters.drive_class)?;
        let available_capacity = (bytes / UNIT_BYTES * UNIT_BYTES) as i64;
        // The scheduler would hold a pod back whose PVC is larger than the capacity, although a clone needs only the space of its data.
        let maximum_volume_size = (available_capacity > 0).then_some(i64::MAX / UNIT_BYTES as i64 * UNIT_BYTES as i64);
        Ok(GetCapacityResponse { available_capacity, maximum_volume_size, ..GetCapacityResponse::default() })
    }

    /// Reads the spec and the view of a volume that exists for Kubernetes.
    pub(super) fn read_offered(&self, name: &VolumeName) -> Result<(Spec, View), Status> {
        let (spec, view) = in_cluster(name, &self.cluster).read().map_err(of_store)?;
        match view {
            Some(view) if is_offered(&spec) => {
                let view = view.sized(spec.size.0);
                Ok((spec, view))
            }
            _ => Err(no_volume(&name.to_string())),
        }
    }

    /// Asks the nodes that serve a volume to read its spec now. Without this notice they read it some seconds later.
    pub(super) fn wake_nodes(&self, id: &str) {
        if let Err(reason) = self.notify(TIME_EACH, async |notices| notices.wake(id).await) {
            log::warn!("the node that serves volume {id} learns of its change late: {reason}");
        }
    }
}

/// The error for a size that is not stored. Each of these codes is final for the resizer, so that a user can ask for less.
fn not_grown(id: &str, obstacle: &GrowthObstacle) -> Status {
    let message = format!("volume {id} cannot grow that far: {obstacle}");
    match obstacle {
        GrowthObstacle::TooLarge { .. } => Status::out_of_range(message),
        // After this code the resizer soon tries again.
        _ => Status::internal(message),
    }
}

const NOT_ATTACHED: &str = "sealblk's controller attaches no volumes: set attachRequired to false in the CSIDriver";
