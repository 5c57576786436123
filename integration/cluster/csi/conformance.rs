//! What the specification says of every call: codes for missing and wrong fields, and for what does not exist.

use csi::messages::volume_capability::{AccessType, BlockVolume};
use csi::messages::*;
use tonic::Code;

use super::fixture::{Fixture, capability};

#[test]
fn calls_without_required_fields_are_invalid_and_unknown_volumes_are_not_found() {
    let mut fixture = Fixture::start();
    let (controller, node) = (fixture.controller(), fixture.start_node(0));
    let info: GetPluginInfoResponse = node.succeed("Identity/GetPluginInfo", &());
    assert_eq!((info.name.as_str(), info.vendor_version.is_empty()), ("csi.sealblk.io", false));
    let ready: ProbeResponse = controller.succeed("Identity/Probe", &());
    assert_eq!(ready.ready, Some(true));
    let info: NodeGetInfoResponse = node.succeed("Node/NodeGetInfo", &());
    assert_eq!(info.node_id, "node-a");

    let create = |change: fn(&mut CreateVolumeRequest)| {
        let mut request = fixture.create_request("pvc-1");
        change(&mut request);
        controller.code::<CreateVolumeResponse>("Controller/CreateVolume", &request)
    };
    let invalid = Code::InvalidArgument;
    assert_eq!(create(|request| request.name.clear()), invalid);
    assert_eq!(create(|request| request.volume_capabilities.clear()), invalid);
    assert_eq!(create(|request| request.volume_capabilities[0].access_mode = None), invalid);
    assert_eq!(create(|request| request.volume_capabilities.push(raw())), invalid);
    assert_eq!(create(|request| request.secrets.clear()), invalid, "no volume without encryption");
    assert_eq!(create(|request| drop(request.secrets.remove("hmac"))), invalid);
    assert_eq!(create(|request| drop(request.secrets.insert("key".to_owned(), "AAAA".to_owned()))), invalid);
    assert_eq!(create(|request| request.volume_content_source = Some(VolumeContentSource::default())), invalid);
    assert_eq!(create(|request| drop(request.parameters.insert("replica".to_owned(), "3".to_owned()))), invalid);
    assert_eq!(
        create(|request| drop(request.mutable_parameters.insert("iops".to_owned(), "many".to_owned()))),
        invalid
    );
    let range = |request: &mut CreateVolumeRequest| {
        request.capacity_range = Some(CapacityRange { required_bytes: 2, limit_bytes: 1 });
    };
    assert_eq!(create(range), Code::OutOfRange);
    let many =
        |request: &mut CreateVolumeRequest| drop(request.parameters.insert("replicas".to_owned(), "4".to_owned()));
    assert_eq!(create(many), Code::ResourceExhausted);
    assert_eq!((fixture.objects().as_str(), fixture.copies().len()), ("", 0));

    // Whatever was never made, or is gone, can be deleted.
    let delete = |id: &str| DeleteVolumeRequest { volume_id: id.to_owned(), secrets: fixture.secrets.clone() };
    assert_eq!(controller.code::<()>("Controller/DeleteVolume", &delete("")), invalid);
    for id in ["vms/none", "nonsense"] {
        controller.succeed::<()>("Controller/DeleteVolume", &delete(id));
    }

    for (id, codes) in [("", [invalid; 7]), ("vms/none", [Code::NotFound; 7]), ("nonsense", [Code::NotFound; 7])] {
        let range = Some(CapacityRange { required_bytes: 1 << 30, limit_bytes: 0 });
        let validate = ValidateVolumeCapabilitiesRequest {
            volume_id: id.to_owned(),
            volume_capabilities: vec![capability()],
            ..ValidateVolumeCapabilitiesRequest::default()
        };
        let expand = ControllerExpandVolumeRequest {
            volume_id: id.to_owned(),
            capacity_range: range,
            volume_capability: None,
            ..Default::default()
        };
        let grow = NodeExpandVolumeRequest {
            volume_id: id.to_owned(),
            volume_path: "/x".to_owned(),
            capacity_range: None,
            ..Default::default()
        };
        let modify = ControllerModifyVolumeRequest {
            volume_id: id.to_owned(),
            mutable_parameters: [("iops".to_owned(), "5000".to_owned())].into(),
            ..Default::default()
        };
        let get = ControllerGetVolumeRequest { volume_id: id.to_owned() };
        let stats = NodeGetVolumeStatsRequest {
            volume_id: id.to_owned(),
            volume_path: "/x".to_owned(),
            staging_target_path: "/x".to_owned(),
        };
        let found = [
            controller.code::<ValidateVolumeCapabilitiesResponse>("Controller/ValidateVolumeCapabilities", &validate),
            controller.code::<ControllerExpandVolumeResponse>("Controller/ControllerExpandVolume", &expand),
            controller.code::<()>("Controller/ControllerModifyVolume", &modify),
            controller.code::<ControllerGetVolumeResponse>("Controller/ControllerGetVolume", &get),
            node.code::<()>("Node/NodeStageVolume", &fixture.stage_request(id)),
            node.code::<NodeExpandVolumeResponse>("Node/NodeExpandVolume", &grow),
            node.code::<NodeGetVolumeStatsResponse>("Node/NodeGetVolumeStats", &stats),
        ];
        assert_eq!(found, codes, "{id:?}");
    }

    let stage = |change: fn(&mut NodeStageVolumeRequest)| {
        let mut request = fixture.stage_request("vms/none");
        change(&mut request);
        node.code::<()>("Node/NodeStageVolume", &request)
    };
    assert_eq!(stage(|request| request.staging_target_path.clear()), invalid);
    assert_eq!(stage(|request| request.volume_capability = None), invalid);
    assert_eq!(stage(|request| request.secrets.clear()), invalid);
    assert_eq!(stage(|request| request.volume_capability = Some(raw())), Code::FailedPrecondition);

    let target = fixture.path("target");
    let publish = |change: fn(&mut NodePublishVolumeRequest)| {
        let mut request = fixture.publish_request("vms/none", &target);
        change(&mut request);
        node.code::<()>("Node/NodePublishVolume", &request)
    };
    assert_eq!(publish(|request| request.volume_id.clear()), invalid);
    assert_eq!(publish(|request| request.target_path.clear()), invalid);
    assert_eq!(publish(|request| request.volume_capability = None), invalid);
    assert_eq!(publish(|request| request.staging_target_path.clear()), Code::FailedPrecondition);
    assert_eq!(publish(|_| {}), Code::NotFound);
    assert_eq!(publish(|request| request.volume_id = "nonsense".to_owned()), Code::NotFound);
    assert!(!target.exists());

    let unpublish = |volume_id: &str, target_path: &str| NodeUnpublishVolumeRequest {
        volume_id: volume_id.to_owned(),
        target_path: target_path.to_owned(),
    };
    let unstage = |volume_id: &str, staging_target_path: &str| NodeUnstageVolumeRequest {
        volume_id: volume_id.to_owned(),
        staging_target_path: staging_target_path.to_owned(),
    };
    for (id, path) in [("", "/x"), ("vms/none", "")] {
        assert_eq!(node.code::<()>("Node/NodeUnpublishVolume", &unpublish(id, path)), invalid);
        assert_eq!(node.code::<()>("Node/NodeUnstageVolume", &unstage(id, path)), invalid);
    }
    node.succeed::<()>("Node/NodeUnpublishVolume", &unpublish("vms/none", target.to_str().unwrap()));
    node.succeed::<()>("Node/NodeUnstageVolume", &unstage("vms/none", "/x"));

    for (client, method) in [
        (&controller, "Controller/ControllerPublishVolume"),
        (&controller, "Node/NodeGetInfo"),
        (&node, "Controller/ControllerGetCapabilities"),
    ] {
        assert_eq!(client.code::<()>(method, &()), Code::Unimplemented, "{method}");
    }
}

fn raw() -> VolumeCapability {
    VolumeCapability { access_type: Some(AccessType::Block(BlockVolume {})), ..capability() }
}
