//! Changes a volume as a VolumeAttributesClass does, and looks at what upkeep makes of it.

use csi::messages::{CapacityRange, ControllerExpandVolumeRequest, ControllerModifyVolumeRequest};
use serde_json::Value;
use support::wait_until;
use tonic::Status;

use super::fixture::Fixture;
use crate::volumes::fixture::NODES;

impl Fixture {
    /// Starts a cluster in which the storage nodes run the driver, so that upkeep works.
    pub fn start_upkept(options: &[&str]) -> Fixture {
        let mut fixture = Fixture::start_with(options);
        for node in 0..NODES {
            fixture.start_node(node);
        }
        fixture
    }

    /// Applies a VolumeAttributesClass with one parameter. Repeats the call as the resizer does.
    pub fn modify(&self, id: &str, name: &str, value: &str) -> Result<(), Status> {
        let mutable_parameters = [(name.to_owned(), value.to_owned())].into();
        let request =
            ControllerModifyVolumeRequest { volume_id: id.to_owned(), mutable_parameters, ..Default::default() };
        self.controller().call_as_resizer("Controller/ControllerModifyVolume", &request)
    }

    /// Asks the controller for a larger volume, as the resizer does.
    pub fn expand(&self, id: &str, required_bytes: i64) -> Result<(), Status> {
        let capacity_range = Some(CapacityRange { required_bytes, limit_bytes: 0 });
        let request = ControllerExpandVolumeRequest { volume_id: id.to_owned(), capacity_range, ..Default::default() };
        self.controller().call_as_resizer("Controller/ControllerExpandVolume", &request)
    }

    /// The `Volume` with this id.
    pub fn object(&self, id: &str) -> Value {
        let (namespace, name) = id.split_once('/').expect("an id");
        self.cluster.cluster.get(namespace, &format!("volumes.sealblk.io/{name}"))
    }

    /// Waits until a volume has this many copies, all in sync, and upkeep has nothing to say about it.
    pub fn await_whole(&self, id: &str, copies: usize) {
        wait_until("a whole volume", || {
            let status = &self.object(id)["status"];
            status["inSync"] == format!("{copies}/{copies}") && status["observed"].is_null()
        });
    }

    /// Waits for an event with this reason, whose message has these words.
    pub fn await_event(&self, namespace: &str, reason: &str, words: &str) {
        let get = ["-n", namespace, "get", "events", "-o=json", &format!("--field-selector=reason={reason}")];
        wait_until(&format!("an event with {words:?}"), || self.cluster.cluster.kubectl(&get).contains(words));
    }
}
