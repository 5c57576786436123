//! The `spec` of a `Volume`, which administrators write. It also describes a new volume that is not in a cluster.
//!
//! `deploy/volumes.yaml` has a schema with the same rules. But the API server may have an older one, so this module
//! checks the important ones again.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};

use crate::kubernetes::VolumeName;
use block_io::statistics::PvcRef;
use block_io::throttle::IoLimits;
use model::{DriveClass, FailureMode, Layer, NewMember, NodeName};

/// The properties of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Spec {
    pub size: Size,
    /// What pods get. It is chosen when the CSI driver makes the volume, and never changes.
    #[serde(default, skip_serializing_if = "VolumeKind::is_disk")]
    pub kind: VolumeKind,
    /// The size of a sector in bytes.
    #[serde(default = "sector_size_default")]
    pub sector_size: u32,
    #[serde(default = "encrypted_default")]
    pub encrypted: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<KeyPlace>,
    /// The PVC that is, or last was, bound to the volume. Only volumes of the CSI driver name one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "claim")]
    pub pvc: Option<Holder>,
    /// The key was made for this volume alone, so each of its PVCs may get it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_own_key: bool,
    /// The nodes that keep copies.
    pub members: Vec<NewMember>,
    /// The number of copies that upkeep brings about. With `None` the volume keeps as many as it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copies: Option<usize>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas_label: Option<ReplicasLabel>,
    /// The class that the volume's writer is to store in the view. With `None` the view keeps its class.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drive_class: Option<DriveClass>,
    /// True if a copy follows the volume to the node that serves it, unless a label of the PVC forbids that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub data_locality: bool,
    /// Nodes that may write a volume without encryption beside its members.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub writers: Vec<NodeName>,
    /// How many copies must be in sync for writes.
    #[serde(default = "failure_mode_default")]
    pub failure_mode: FailureMode,
    /// What happens to writes while too few copies are in sync.
    #[serde(default)]
    pub below_min: BelowMinimum,
    /// See [`View::lease_ms`](model::View::lease_ms).
    #[serde(default = "lease_default")]
    pub lease_milliseconds: u32,
    #[serde(default, skip_serializing_if = "Limits::is_none")]
    pub limits: Limits,
    /// The snapshot of which the CSI driver has made the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<Source>,
    /// Kubernetes has deleted the volume. Its copies and its key stay until the CSI driver deletes its last snapshot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub kept_for_snapshots: bool,
}

impl Spec {
    /// The spec of an encrypted volume without a PVC, with the defaults for all other fields.
    pub fn new(size_bytes: u64, sector_size: u32, members: Vec<NewMember>) -> Spec {
        Spec {
            size: Size(size_bytes),
            kind: VolumeKind::default(),
            sector_size,
            encrypted: encrypted_default(),
            key: None,
            pvc: None,
            has_own_key: false,
            members,
            copies: None,
            replicas_label: None,
            drive_class: None,
            data_locality: false,
            writers: Vec::new(),
            failure_mode: failure_mode_default(),
            below_min: BelowMinimum::default(),
            lease_milliseconds: lease_default(),
            limits: Limits::default(),
            source: None,
            kept_for_snapshots: false,
        }
    }

    /// Whether the driver of version 0.5 has left the volume half copied.
    pub fn is_half_copied(&self) -> bool {
        self.source.as_ref().is_some_and(|source| source.copied_bytes < source.size_bytes)
    }

    /// Whether the view may have this node as a member. A member can read and write all of a volume without encryption.
    /// So the spec of such a volume, which nodes cannot change, has to name it.
    pub fn may_be_member(&self, node: &NodeName) -> bool {
        self.encrypted || self.members.iter().any(|member| member.node == *node)
    }

    /// The PVC that the volume is for.
    pub fn pvc_of(&self, volume: &VolumeName) -> Option<PvcRef> {
        match (&self.pvc, &self.key) {
            (Some(holder), _) => Some(holder.pvc()),
            (None, Some(KeyPlace::PvcName(name))) => {
                Some(PvcRef { namespace: volume.namespace().to_owned(), name: name.clone() })
            }
            (None, _) => None,
        }
    }
}

/// The label `storageos.com/replicas` of a volume's PVC, as the CSI driver saw it last. Only a change of it counts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicasLabel {
    #[serde(rename = "claimUid")]
    pub pvc_uid: String,
    /// Empty if the PVC has no such label.
    pub value: String,
}

/// The form in which pods get a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum VolumeKind {
    /// A folder with the file `disk.img`, and with a socket for a virtual machine.
    #[default]
    Disk,
    /// A block device.
    Block,
    Ext4,
    Xfs,
}

impl VolumeKind {
    pub const ALL: [VolumeKind; 4] = [VolumeKind::Disk, VolumeKind::Block, VolumeKind::Ext4, VolumeKind::Xfs];

    pub fn is_disk(&self) -> bool {
        *self == VolumeKind::Disk
    }

    /// The word in a spec.
    pub fn name(self) -> &'static str {
        match self {
            VolumeKind::Disk => "disk",
            VolumeKind::Block => "block",
            VolumeKind::Ext4 => "ext4",
            VolumeKind::Xfs => "xfs",
        }
    }
}

/// The snapshot of which a volume was made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Source {
    /// The snapshot's id for the CSI driver.
    pub snapshot: String,
    /// The snapshot's layer, which distinguishes it from a later snapshot of the same name.
    pub layer: Layer,
    pub size_bytes: u64,
    /// How many bytes of the snapshot the volume shows. A clone shows all. Version 0.5 copied the snapshot instead, and
    /// may have been interrupted.
    pub copied_bytes: u64,
}

/// The PVC, in any namespace, that is or last was bound to a volume. The operator keeps this up to date.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Holder {
    pub namespace: String,
    pub name: String,
    /// The PVC's UID, because a later PVC can have the same name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uid: Option<String>,
    /// The name of the PVC's Secret, which also contains the volume's key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_name: Option<String>,
    /// The namespace's UID, because a later namespace can have the same name. The operator notes the UID, and removes
    /// it once the PVC's Secret is gone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace_uid: Option<String>,
}

impl Holder {
    pub fn pvc(&self) -> PvcRef {
        PvcRef { namespace: self.namespace.clone(), name: self.name.clone() }
    }
}

/// The place of the key. It is always in the volume's own namespace, so that a volume cannot use keys of others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum KeyPlace {
    /// The name of a Secret.
    SecretName(String),
    /// The name of a PVC, which names the Secret.
    #[serde(rename = "claimName")]
    PvcName(String),
}

/// What happens to writes while too few copies are in sync.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BelowMinimum {
    /// They wait.
    #[default]
    Suspend,
    /// They fail.
    Error,
}

/// The limits on a virtual machine's requests, as a spec stores them. [`IoLimits`] explains the fields.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Limits {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub iops: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub iops_burst: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bandwidth: Option<Size>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bandwidth_burst: Option<Size>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub burst_seconds: Option<u64>,
}

impl Limits {
    fn is_none(&self) -> bool {
        *self == Limits::default()
    }

    /// The JSON merge patch that sets these limits and removes all others.
    pub fn as_patch(&self) -> Value {
        json!({
            "iops": self.iops,
            "iopsBurst": self.iops_burst,
            "bandwidth": self.bandwidth,
            "bandwidthBurst": self.bandwidth_burst,
            "burstSeconds": self.burst_seconds,
        })
    }
}

impl From<Limits> for IoLimits {
    fn from(limits: Limits) -> IoLimits {
        IoLimits {
            iops: limits.iops,
            iops_burst: limits.iops_burst,
            bandwidth: limits.bandwidth.map(|size| size.0),
            bandwidth_burst: limits.bandwidth_burst.map(|size| size.0),
            burst_ms: limits.burst_seconds.map(|seconds| seconds.saturating_mul(1000)),
        }
    }
}

impl From<IoLimits> for Limits {
    fn from(limits: IoLimits) -> Limits {
        Limits {
            iops: limits.iops,
            iops_burst: limits.iops_burst,
            bandwidth: limits.bandwidth.map(Size),
            bandwidth_burst: limits.bandwidth_burst.map(Size),
            burst_seconds: limits.burst_ms.map(|time| time.div_ceil(1000)),
        }
    }
}

/// A number of bytes, written as in Kubernetes: alone, or with Ki, Mi, Gi or Ti.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size(pub u64);

impl Size {
    pub fn parse(text: &str) -> Option<Size> {
        let mut digits = text;
        let mut unit_bytes = 1;
        for (unit, bytes) in UNITS {
            if let Some(number) = text.strip_suffix(unit) {
                digits = number;
                unit_bytes = bytes;
            }
        }
        if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        digits.parse::<u64>().ok()?.checked_mul(unit_bytes).map(Size)
    }
}

impl Serialize for Size {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        for (unit, bytes) in UNITS {
            if self.0 > 0 && self.0.is_multiple_of(bytes) {
                return serializer.collect_str(&format_args!("{}{unit}", self.0 / bytes));
            }
        }
        serializer.collect_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for Size {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Size, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged, expecting = "a number of bytes, or one with Ki, Mi, Gi or Ti")]
        enum Written {
            Number(u64),
            Text(String),
        }
        match Written::deserialize(deserializer)? {
            Written::Number(bytes) => Ok(Size(bytes)),
            Written::Text(text) => Size::parse(&text)
                .ok_or_else(|| serde::de::Error::custom("a size is a number of bytes, or one with Ki, Mi, Gi or Ti")),
        }
    }
}

/// The units of a [`Size`], the largest first.
const UNITS: [(&str, u64); 4] = [("Ti", 1 << 40), ("Gi", 1 << 30), ("Mi", 1 << 20), ("Ki", 1 << 10)];

fn sector_size_default() -> u32 {
    512
}

fn encrypted_default() -> bool {
    true
}

fn failure_mode_default() -> FailureMode {
    FailureMode::Soft
}

fn lease_default() -> u32 {
    4000
}

#[cfg(test)]
mod tests {
    use super::*;

    fn least() -> Value {
        json!({"size": "1Gi", "members": [{"node": "node-a", "address": "10.0.0.1:7420"}]})
    }

    #[test]
    fn a_spec_needs_a_size_and_members_only() {
        let spec: Spec = serde_json::from_value(least()).unwrap();
        assert_eq!((spec.size, spec.sector_size, spec.encrypted), (Size(1 << 30), 512, true));
        assert_eq!((spec.failure_mode, spec.below_min), (FailureMode::Soft, BelowMinimum::Suspend));
        assert_eq!((spec.key.clone(), spec.lease_milliseconds), (None, 4000));
        assert_eq!(serde_json::from_value::<Spec>(serde_json::to_value(&spec).unwrap()).unwrap(), spec);
    }

    #[test]
    fn a_key_has_the_name_of_a_secret_or_of_a_pvc() {
        let key = |value: Value| serde_json::from_value::<KeyPlace>(value);
        assert_eq!(key(json!({"secretName": "s"})).unwrap(), KeyPlace::SecretName("s".to_owned()));
        assert_eq!(key(json!({"claimName": "c"})).unwrap(), KeyPlace::PvcName("c".to_owned()));
        assert!(key(json!({})).is_err());
        assert!(key(json!({"secretName": "s", "claimName": "c"})).is_err());
    }

    #[test]
    fn limits_are_those_of_a_disk() {
        let mut spec = least();
        spec["limits"] = json!({"iops": 1000, "bandwidth": "100Mi", "burstSeconds": 5});
        let limits = serde_json::from_value::<Spec>(spec).unwrap().limits;
        let disk = IoLimits::from(limits);
        assert_eq!((disk.iops, disk.bandwidth, disk.burst_ms), (Some(1000), Some(100 << 20), Some(5000)));
        assert_eq!(Limits::from(disk), limits);
        assert_eq!(limits.as_patch().as_object().unwrap().len(), 5, "a patch removes what it gives as null");
    }

    #[test]
    fn wrong_values_are_refused() {
        for (field, value) in [
            ("size", json!("1.5Gi")),
            ("size", json!(-1)),
            ("size", json!("Gi")),
            ("size", json!("99999999Ti")),
            ("failureMode", json!("9")),
            ("belowMin", json!("panic")),
            ("members", json!([{"node": "Node_A", "address": "a:1"}])),
            ("members", json!([{"node": "node-a", "address": "a:1", "zone": "-"}])),
            ("members", json!({})),
            ("encrypted", json!("yes")),
            ("limits", json!({"bandwidth": "fast"})),
        ] {
            let mut spec = least();
            spec[field] = value.clone();
            assert!(serde_json::from_value::<Spec>(spec).is_err(), "{field}: {value}");
        }
    }

    #[test]
    fn sizes_are_written_in_the_largest_unit() {
        for (bytes, text) in [(0, "0"), (512, "512"), (1 << 20, "1Mi"), (10 << 30, "10Gi"), (3 << 39, "1536Gi")] {
            assert_eq!(serde_json::to_value(Size(bytes)).unwrap(), json!(text));
            assert_eq!(Size::parse(text), Some(Size(bytes)));
        }
    }
}
