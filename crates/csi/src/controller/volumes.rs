//! The calls that describe, list and change existing volumes.

use tokio::runtime::Handle;
use tonic::{Code, Status};

use super::parameters::{Parameters, changed_limits};
use super::{ControllerService, PAGE_ENTRIES_MAX, TIME_EACH, is_in_range, is_offered, message, placement};
use crate::messages::{
    Confirmed, ControllerExpandVolumeRequest, ControllerExpandVolumeResponse, ControllerGetVolumeRequest,
    ControllerGetVolumeResponse, ControllerModifyVolumeRequest, Empty, GetCapacityRequest, GetCapacityResponse,
    ListVolumesRequest, ListVolumesResponse, ListedVolume, ValidateVolumeCapabilitiesRequest,
    ValidateVolumeCapabilitiesResponse,
};
use crate::notices::Notices;
use crate::request::{UNIT_BYTES, check_capability, missing, no_volume, of_store, size_bytes, volume_name};
use kubernetes::RequestError;
use manager::in_cluster;
use model::View;
use view_store::kubernetes::{Spec, VolumeName, list};

impl ControllerService {
    /// The spec and the view of a volume that exists for Kubernetes.
    fn read(&self, name: &VolumeName) -> Result<(Spec, View), Status> {
        let (spec, view) = in_cluster(name, &self.cluster).read().map_err(of_store)?;
        let view = view.filter(|_| is_offered(&spec)).ok_or_else(|| no_volume(&name.to_string()))?.sized(spec.size.0);
        Ok((spec, view))
    }

    pub fn validate_volume_capabilities(
        &self,
        request: ValidateVolumeCapabilitiesRequest,
    ) -> Result<ValidateVolumeCapabilitiesResponse, Status> {
        let (id, capabilities) = (&request.volume_id, request.volume_capabilities);
        let name = volume_name(id)?;
        if capabilities.is_empty() {
            return Err(missing("volume_capabilities"));
        }
        let name = name.ok_or_else(|| no_volume(id))?;
        if !is_offered(&in_cluster(&name, &self.cluster).read().map_err(of_store)?.0) {
            return Err(no_volume(id));
        }
        let checked =
            capabilities.iter().try_for_each(|capability| check_capability(Some(capability), Code::InvalidArgument));
        Ok(match checked.and_then(|()| Parameters::parse(&request.parameters)) {
            Ok(_) => {
                let (volume_context, parameters) = (request.volume_context, request.parameters);
                let confirmed = Confirmed { volume_context, volume_capabilities: capabilities, parameters };
                ValidateVolumeCapabilitiesResponse { confirmed: Some(confirmed), message: String::new() }
            }
            Err(error) => ValidateVolumeCapabilitiesResponse { confirmed: None, message: error.message().to_owned() },
        })
    }

    pub fn get_volume(&self, request: ControllerGetVolumeRequest) -> Result<ControllerGetVolumeResponse, Status> {
        let id = &request.volume_id;
        let name = volume_name(id)?.ok_or_else(|| no_volume(id))?;
        let (_, view) = self.read(&name)?;
        Ok(ControllerGetVolumeResponse { volume: Some(message(&name, view.size_bytes)), status: Some(Empty {}) })
    }

    /// Lists all volumes of the cluster that have copies. A page may have fewer than there are.
    pub fn list_volumes(&self, request: ListVolumesRequest) -> Result<ListVolumesResponse, Status> {
        let limit = usize::try_from(request.max_entries);
        let limit = limit.map_err(|_| Status::invalid_argument("max_entries is negative"))?;
        let limit = if limit == 0 { PAGE_ENTRIES_MAX } else { limit.min(PAGE_ENTRIES_MAX) };
        let token = &request.starting_token;
        let invalid =
            || Status::aborted("starting_token is not valid, or too old: list the volumes from the beginning");
        if !token.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_=".contains(&byte)) {
            return Err(invalid());
        }
        let page = Handle::current().block_on(list(&self.cluster.access, limit, token));
        let page = page.map_err(|error| match error.request() {
            Some(RequestError::Refused { .. }) if !token.is_empty() => invalid(),
            _ => Status::unavailable(error.to_string()),
        })?;
        let offered = page.volumes.iter().filter(|(_, spec, _)| is_offered(spec));
        let entries = offered.map(|(name, _, view)| ListedVolume { volume: Some(message(name, view.size_bytes)) });
        Ok(ListVolumesResponse { entries: entries.collect(), next_token: page.next })
    }

    /// Stores the new limits. The nodes that have the volume [follow](super::node::changes) them.
    pub fn modify_volume(&self, request: ControllerModifyVolumeRequest) -> Result<Empty, Status> {
        let id = &request.volume_id;
        let name = volume_name(id)?;
        if request.mutable_parameters.is_empty() {
            return Err(missing("mutable_parameters"));
        }
        let name = name.ok_or_else(|| no_volume(id))?;
        let _turn = self.await_turn(&name)?;
        let volume = in_cluster(&name, &self.cluster);
        let (spec, _) = volume.read().map_err(of_store)?;
        let limits = changed_limits(spec.limits.into(), &request.mutable_parameters)?;
        volume.limit(limits).map_err(of_store)?;
        self.wake(id);
        Ok(Empty {})
    }

    /// Has the nodes that serve a volume read its spec. Otherwise they do so later.
    fn wake(&self, id: &str) {
        let woken = Handle::current().block_on(async {
            let client = kubernetes::connect(&self.cluster.access).await.map_err(|error| error.to_string())?;
            let notices = Notices::new(client, &self.namespace);
            let woken = tokio::time::timeout(TIME_EACH, notices.wake(id)).await;
            woken.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
        });
        if let Err(reason) = woken {
            log::warn!("the node that serves volume {id} learns of its change late: {reason}");
        }
    }

    /// The size of the largest volume that can be made. It is the same for all nodes, as each can serve every volume.
    pub fn capacity(&self, request: GetCapacityRequest) -> Result<GetCapacityResponse, Status> {
        let parameters = Parameters::parse(&request.parameters)?;
        let is_possible =
            request.volume_capabilities.iter().all(|one| check_capability(Some(one), Code::InvalidArgument).is_ok());
        let bytes = match is_possible {
            true => placement::capacity(&self.cluster.access, &self.tls.current(), parameters.redundancy.copies())?,
            false => 0,
        };
        Ok(GetCapacityResponse { available_capacity: (bytes / UNIT_BYTES * UNIT_BYTES) as i64 })
    }

    /// Stores the new size. The node that serves the volume makes it larger, now or when it is served next.
    pub fn expand_volume(
        &self,
        request: ControllerExpandVolumeRequest,
    ) -> Result<ControllerExpandVolumeResponse, Status> {
        let id = &request.volume_id;
        let name = volume_name(id)?;
        let range = request.capacity_range.ok_or_else(|| missing("capacity_range"))?;
        let name = name.ok_or_else(|| no_volume(id))?;
        let _turn = self.await_turn(&name)?;
        let volume = in_cluster(&name, &self.cluster);
        let (spec, view) = self.read(&name)?;
        let present = view.size_bytes.max(spec.size.0);
        let wanted = size_bytes(Some(range), present)?.max(present);
        if !is_in_range(Some(range), wanted) {
            return Err(Status::out_of_range(format!(
                "volume {id} has {} and never becomes smaller",
                block_io::size::exact(present)
            )));
        }
        volume.enlarge(wanted).map_err(of_store)?;
        self.wake(id);
        Ok(ControllerExpandVolumeResponse { capacity_bytes: wanted as i64, node_expansion_required: true })
    }
}
