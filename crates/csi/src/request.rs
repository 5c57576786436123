//! What all calls check, and the errors that the specification asks for.

mod turns;

use std::collections::HashMap;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::Api;
use tokio::runtime::Handle;
use tonic::{Code, Status};
use zeroize::Zeroizing;

use super::messages::{CapacityRange, MULTI_NODE_MULTI_WRITER, SINGLE_NODE_WRITER, VolumeCapability};
use admin::snapshots::{Cause, SnapshotFailure};
use block_io::statistics::ClaimRef;
use crypto::xts::XtsKey;
use kubernetes::Access;
pub use turns::{BusyVolume, BusyVolumes};
use view_store::ViewStoreError;
use view_store::kubernetes::VolumeName;

/// # Errors
///
/// INVALID_ARGUMENT if a field that the specification requires is empty.
pub fn required<'a>(name: &str, value: &'a str) -> Result<&'a str, Status> {
    if value.is_empty() { Err(missing(name)) } else { Ok(value) }
}

pub fn missing(name: &str) -> Status {
    Status::invalid_argument(format!("the request lacks {name}"))
}

/// The volume that an id names. `None` if no volume can have this id.
///
/// # Errors
///
/// INVALID_ARGUMENT if there is no id.
pub fn volume_name(id: &str) -> Result<Option<VolumeName>, Status> {
    Ok(required("volume_id", id)?.parse().ok())
}

pub fn no_volume(id: &str) -> Status {
    Status::not_found(format!("there is no volume {id}"))
}

/// # Errors
///
/// INVALID_ARGUMENT if a field is missing, and `refusal` for what these volumes cannot do. The specification asks the controller
/// for INVALID_ARGUMENT there, too, and the node for FAILED_PRECONDITION.
pub fn check_capability(capability: Option<&VolumeCapability>, refusal: Code) -> Result<(), Status> {
    let capability = capability.ok_or_else(|| missing("volume_capability"))?;
    let mode = capability.access_mode.ok_or_else(|| missing("volume_capability.access_mode"))?.mode;
    let refused = |what: &str| Err(Status::new(refusal, what));
    match (&capability.block, &capability.mount) {
        (Some(_), _) => refused("a volume is a folder with the socket `blk`: use volumeMode Filesystem"),
        (None, None) => Err(missing("volume_capability.mount")),
        (None, Some(mount)) if !mount.mount_flags.is_empty() => refused("mount options have no effect: leave them out"),
        (None, Some(_)) if [SINGLE_NODE_WRITER, MULTI_NODE_MULTI_WRITER].contains(&mode) => Ok(()),
        (None, Some(_)) => refused("the access mode has to be ReadWriteOnce or ReadWriteMany"),
    }
}

/// The size for a volume: the smallest possible one in the range, or `default` if it has no lower bound.
///
/// # Errors
///
/// OUT_OF_RANGE.
pub fn size_bytes(range: Option<CapacityRange>, default: u64) -> Result<u64, Status> {
    let CapacityRange { required_bytes, limit_bytes } = range.unwrap_or_default();
    let (Ok(required), Ok(limit)) = (u64::try_from(required_bytes), u64::try_from(limit_bytes)) else {
        return Err(Status::out_of_range("a size in capacity_range is negative"));
    };
    let limit = if limit == 0 { i64::MAX as u64 } else { limit };
    let size = if required == 0 { default.min(limit / UNIT_BYTES * UNIT_BYTES) } else { round_up(required) };
    if size == 0 || size > limit {
        let what = format!("no size from {required} to {limit} bytes is a multiple of {UNIT_BYTES}");
        return Err(Status::out_of_range(what));
    }
    Ok(size)
}

fn round_up(bytes: u64) -> u64 {
    bytes.div_ceil(UNIT_BYTES) * UNIT_BYTES
}

/// The key in a request's secrets, and the same as the manifest of a Secret, for a key file.
///
/// # Errors
///
/// INVALID_ARGUMENT. No message contains a part of the key.
pub fn key(secrets: &HashMap<String, String>, parameter: &str) -> Result<(XtsKey, Zeroizing<Vec<u8>>), Status> {
    if secrets.is_empty() {
        return Err(Status::invalid_argument(format!(
            "the request has no key, and every volume is encrypted: name the key's Secret by the parameter {parameter} of \
             the StorageClass"
        )));
    }
    keys::passed(secrets).map_err(|error| Status::invalid_argument(error.to_string()))
}

/// The claim that a volume is for, if it exists.
///
/// # Errors
///
/// UNAVAILABLE if the API server does not answer.
pub fn read_claim(access: &Access, claim: &ClaimRef) -> Result<Option<PersistentVolumeClaim>, Status> {
    let ClaimRef { namespace, name } = claim;
    Handle::current().block_on(async {
        let client = kubernetes::connect(access).await.map_err(|error| Status::unavailable(error.to_string()))?;
        let claims = Api::<PersistentVolumeClaim>::namespaced(client, namespace);
        let found = claims.get_opt(name).await;
        found.map_err(|error| Status::unavailable(format!("cannot read claim {namespace}/{name}: {error}")))
    })
}

/// Whether the volume has a PersistentVolume, which the provisioner makes once CreateVolume has succeeded.
///
/// # Errors
///
/// UNAVAILABLE if the API server does not answer.
pub fn is_provisioned(access: &Access, volume: &VolumeName) -> Result<bool, Status> {
    let found = Handle::current().block_on(async {
        let client = kubernetes::connect(access).await.map_err(|error| Status::unavailable(error.to_string()))?;
        let found = Api::<PersistentVolume>::all(client).get_opt(volume.name()).await;
        found.map_err(|error| Status::unavailable(format!("cannot read the PersistentVolume of {volume}: {error}")))
    })?;
    Ok(found.and_then(|found| found.spec?.csi).is_some_and(|csi| csi.volume_handle == volume.to_string()))
}

/// The error for a volume whose object cannot be read or changed.
pub fn of_store(error: ViewStoreError) -> Status {
    let message = error.to_string();
    match error {
        ViewStoreError::NotFound { .. } => Status::not_found(message),
        ViewStoreError::Unavailable { .. } | ViewStoreError::Unknown { .. } => Status::unavailable(message),
        ViewStoreError::Deleted { .. } => Status::not_found(message),
        ViewStoreError::DropsSnapshots { .. } => Status::failed_precondition(message),
        _ => Status::internal(message),
    }
}

/// The error for a snapshot that was not taken or deleted.
///
/// Kubernetes' snapshotter repeats a call after any error. But after UNAVAILABLE, ABORTED and RESOURCE_EXHAUSTED it believes that the
/// snapshot may still come, and keeps the VolumeSnapshot and its claim from being deleted. So a refusal that does not pass by itself
/// is FAILED_PRECONDITION.
pub fn of_snapshot(failure: SnapshotFailure) -> Status {
    let code = match failure.cause {
        Cause::Unfit | Cause::Exhausted | Cause::Unsettled => Code::FailedPrecondition,
        Cause::Elsewhere => Code::Aborted,
        Cause::Busy | Cause::Other => Code::Unavailable,
    };
    Status::new(code, failure.reason)
}

/// Sizes are multiples of this, so that any sector size and page size fits.
pub const UNIT_BYTES: u64 = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::{AccessMode, Empty, MountVolume};

    #[test]
    fn size_is_the_smallest_one_in_the_range() {
        let size = |required_bytes, limit_bytes| {
            size_bytes(Some(CapacityRange { required_bytes, limit_bytes }), 1 << 30).map_err(|error| error.code())
        };
        let mib = 1 << 20;
        assert_eq!(size_bytes(None, 1 << 30).unwrap(), 1 << 30);
        for (required, limit, expected) in
            [(0, 0, 1 << 30), (1, 0, mib), (mib, mib, mib), (mib + 1, 0, 2 * mib), (0, 5 * mib + 1, 5 * mib)]
        {
            assert_eq!(size(required, limit), Ok(expected as u64), "{required} to {limit}");
        }
        for (required, limit) in [(mib + 1, mib + 2), (2 * mib, mib), (0, 1), (-1, 0), (0, -1), (i64::MAX, 0)] {
            assert_eq!(size(required, limit), Err(Code::OutOfRange), "{required} to {limit}");
        }
    }

    #[test]
    fn only_folders_for_writing_are_possible() {
        let mount = Some(MountVolume::default());
        let with =
            |mode| VolumeCapability { mount: mount.clone(), access_mode: Some(AccessMode { mode }), block: None };
        let check = |capability: Option<&VolumeCapability>| {
            check_capability(capability, Code::FailedPrecondition).map_err(|error| error.code())
        };
        assert!([1, 5].into_iter().all(|mode| check(Some(&with(mode))).is_ok()));
        let raw = VolumeCapability { block: Some(Empty {}), mount: None, ..with(1) };
        let bare = VolumeCapability { mount: None, ..with(1) };
        let any = VolumeCapability { access_mode: None, ..with(1) };
        for capability in [None, Some(&bare), Some(&any)] {
            assert_eq!(check(capability), Err(Code::InvalidArgument));
        }
        for capability in [Some(&raw), Some(&with(0)), Some(&with(3))] {
            assert_eq!(check(capability), Err(Code::FailedPrecondition));
        }
    }

    /// The snapshotter takes these codes for "in progress", and does not let the VolumeSnapshot be deleted.
    #[test]
    fn refusals_that_do_not_pass_by_themselves_are_final() {
        let in_progress = [Code::Unavailable, Code::ResourceExhausted, Code::Aborted];
        for cause in [Cause::Unfit, Cause::Exhausted, Cause::Unsettled] {
            assert!(!in_progress.contains(&of_snapshot(SnapshotFailure::new(cause, "")).code()), "{cause:?}");
        }
        for cause in [Cause::Elsewhere, Cause::Busy, Cause::Other] {
            assert!(in_progress.contains(&of_snapshot(SnapshotFailure::new(cause, "")).code()), "{cause:?}");
        }
    }
}
