//! The messages on snapshots. Their secrets are left out: the driver reads a volume's key itself.

use std::collections::HashMap;

use prost::Message;

#[derive(Clone, PartialEq, Message)]
pub struct CreateSnapshotRequest {
    #[prost(string, tag = "1")]
    pub source_volume_id: String,
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(map = "string, string", tag = "4")]
    pub parameters: HashMap<String, String>,
}

/// The request of DeleteSnapshot and GetSnapshot.
#[derive(Clone, PartialEq, Message)]
pub struct SnapshotRequest {
    #[prost(string, tag = "1")]
    pub snapshot_id: String,
}

/// The answer of CreateSnapshot and GetSnapshot, and an entry of that of ListSnapshots.
#[derive(Clone, PartialEq, Message)]
pub struct SnapshotResponse {
    #[prost(message, optional, tag = "1")]
    pub snapshot: Option<SnapshotMessage>,
}

#[derive(Clone, PartialEq, Message)]
pub struct SnapshotMessage {
    #[prost(int64, tag = "1")]
    pub size_bytes: i64,
    #[prost(string, tag = "2")]
    pub snapshot_id: String,
    #[prost(string, tag = "3")]
    pub source_volume_id: String,
    #[prost(message, optional, tag = "4")]
    pub creation_time: Option<Timestamp>,
    #[prost(bool, tag = "5")]
    pub ready_to_use: bool,
}

/// Since 1970.
#[derive(Clone, PartialEq, Message)]
pub struct Timestamp {
    #[prost(int64, tag = "1")]
    pub seconds: i64,
}

#[derive(Clone, PartialEq, Message)]
pub struct ListSnapshotsRequest {
    #[prost(int32, tag = "1")]
    pub max_entries: i32,
    #[prost(string, tag = "2")]
    pub starting_token: String,
    #[prost(string, tag = "3")]
    pub source_volume_id: String,
    #[prost(string, tag = "4")]
    pub snapshot_id: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct ListSnapshotsResponse {
    #[prost(message, repeated, tag = "1")]
    pub entries: Vec<SnapshotResponse>,
    #[prost(string, tag = "2")]
    pub next_token: String,
}

/// Has one of its fields.
#[derive(Clone, PartialEq, Message)]
pub struct VolumeContentSource {
    #[prost(message, optional, tag = "1")]
    pub snapshot: Option<SnapshotSource>,
    #[prost(message, optional, tag = "2")]
    pub volume: Option<VolumeSource>,
}

#[derive(Clone, PartialEq, Message)]
pub struct VolumeSource {
    #[prost(string, tag = "1")]
    pub volume_id: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct SnapshotSource {
    #[prost(string, tag = "1")]
    pub snapshot_id: String,
}

/// Of `ControllerServiceCapability.RPC`.
pub const CREATE_DELETE_SNAPSHOT: i32 = 5;
/// Of `ControllerServiceCapability.RPC`.
pub const LIST_SNAPSHOTS: i32 = 6;
/// Of `ControllerServiceCapability.RPC`.
pub const GET_SNAPSHOT: i32 = 15;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_of_snapshot_fields_are_those_of_the_specification() {
        let snapshot = SnapshotMessage {
            size_bytes: 7,
            snapshot_id: "s".to_owned(),
            source_volume_id: "v".to_owned(),
            creation_time: Some(Timestamp { seconds: 9 }),
            ready_to_use: true,
        };
        assert_eq!(snapshot.encode_to_vec(), b"\x08\x07\x12\x01s\x1a\x01v\x22\x02\x08\x09\x28\x01");
        let with_secrets = CreateSnapshotRequest::decode(&b"\x0a\x01v\x12\x01n\x1a\x06\x0a\x01k\x12\x01t"[..]).unwrap();
        assert_eq!(with_secrets.encode_to_vec(), b"\x0a\x01v\x12\x01n");
    }
}
