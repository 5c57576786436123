//! The call ControllerModifyVolume, which applies a VolumeAttributesClass.
//!
//! All attributes go into the volume's spec. The node that serves the volume [follows](crate::node::changes) the limits
//! and the class of drives there. Upkeep adds, removes and moves the copies after the call has ended.

use std::time::Duration;

use tonic::{Code, Status};

use super::parameters::attributes;
use super::placement::Demand;
use super::{ControllerService, placement};
use crate::messages::{ControllerModifyVolumeRequest, ControllerModifyVolumeResponse};
use crate::request::{missing, no_volume, of_store, unavailable, volume_name};
use manager::in_cluster;
use manager::orders::{NoCourier, Order, Terms, give};
use model::{DriveClass, View};
use process::wait::poll_while;
use view_store::kubernetes::{Attributes, VolumeName};

impl ControllerService {
    pub fn controller_modify_volume(
        &self,
        request: ControllerModifyVolumeRequest,
    ) -> Result<ControllerModifyVolumeResponse, Status> {
        let id = &request.volume_id;
        let name = volume_name(id)?;
        if request.mutable_parameters.is_empty() {
            return Err(missing("mutable_parameters"));
        }
        let name = name.ok_or_else(|| no_volume(id))?;
        let _turn = self.await_turn(&name)?;
        let (spec, view) = self.read_offered(&name)?;
        let attributes = attributes(spec.limits.into(), view.failure_mode, &request.mutable_parameters)?;
        self.apply_attributes(&name, &view, &attributes)?;
        Ok(ControllerModifyVolumeResponse {})
    }

    /// Stores attributes in the spec of the volume with this view, and returns when the view has their class of drives.
    pub(super) fn apply_attributes(
        &self,
        name: &VolumeName,
        view: &View,
        attributes: &Attributes,
    ) -> Result<(), Status> {
        let new_class = attributes.drive_class.as_ref().filter(|class| *class != view.class());
        if let Some(class) = new_class {
            // In a class without room, such as a misspelled one, no lost copy could be rebuilt.
            let copies = attributes.copies.unwrap_or(view.wanted_copies());
            let configs = self.tls.current();
            let bytes = self.data_bytes(name).unwrap_or(view.size_bytes);
            let demand = Demand { copies, failure_mode: view.failure_mode, class, bytes, consumer: None };
            placement::choose(&self.cluster.access, &configs, &demand).map_err(as_final)?;
        }
        in_cluster(name, &self.cluster).modify(attributes).map_err(of_store)?;
        self.wake_nodes(&name.to_string());
        match new_class {
            Some(class) => self.await_class(name, class),
            None => Ok(()),
        }
    }

    /// Waits until the volume's node has stored the class in the view. Borrows a volume that no node serves.
    fn await_class(&self, name: &VolumeName, class: &DriveClass) -> Result<(), Status> {
        let awaits_node = |view: &View| view.class() != class && view.serving_node().is_some();
        let read = || self.read_offered(name);
        let last =
            poll_while(POLL_INTERVAL, NODE_TIME, read, |read| matches!(read, Ok((_, view)) if awaits_node(view)));
        let (spec, view) = last?;
        if view.class() == class {
            return Ok(());
        }
        let volume = self.handle(name, &view, self.key_of(name, &spec, &view)?);
        let terms = Terms { courier: &NoCourier, ..Terms::default() };
        give(&volume, &Order::set_class(class.clone()), terms).map_err(unavailable)
    }
}

/// Gives a refusal a code after which the resizer knows that nothing has changed. It would otherwise never try another class.
fn as_final(refusal: Status) -> Status {
    match refusal.code() {
        // Only after this code can a user take the VolumeAttributesClass off the PVC again.
        Code::ResourceExhausted => Status::invalid_argument(refusal.message()),
        _ => Status::failed_precondition(refusal.message()),
    }
}

/// How long the node that has served a volume last may take to follow the spec.
const NODE_TIME: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
