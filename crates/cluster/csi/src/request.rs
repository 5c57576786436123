//! What all calls check, and the errors that the specification asks for.

mod capability;
mod turns;

use std::collections::HashMap;
use std::fmt::Display;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::Api;
use kube::api::ListParams;
use tokio::runtime::Handle;
use tonic::{Code, Status};
use zeroize::Zeroizing;

use crate::messages::CapacityRange;
use block_device::DeviceError;
use block_io::statistics::PvcRef;
pub use capability::{Capability, file_system_of};
use crypto::xts::XtsKey;
use kubernetes::Access;
use manager::ManagerError;
use manager::orders::Refusal;
pub use turns::{BusyVolume, BusyVolumes};
use view_store::ViewStoreError;
use view_store::kubernetes::VolumeName;

/// Returns the value of a field that the specification requires, or INVALID_ARGUMENT if the field is empty.
pub fn required<'a>(field: &str, value: &'a str) -> Result<&'a str, Status> {
    if value.is_empty() { Err(missing(field)) } else { Ok(value) }
}

/// The error for a request without a required field.
pub fn missing(field: &str) -> Status {
    Status::invalid_argument(format!("the request lacks {field}"))
}

/// Parses the required field `volume_id`. `None` if no volume can have this id.
pub fn volume_name(id: &str) -> Result<Option<VolumeName>, Status> {
    Ok(required("volume_id", id)?.parse().ok())
}

pub fn no_volume(id: &str) -> Status {
    Status::not_found(format!("there is no volume {id}"))
}

/// The error for a failure that may pass, so that Kubernetes repeats the call.
pub fn unavailable(error: impl Display) -> Status {
    Status::unavailable(error.to_string())
}

/// Chooses a volume's size: the smallest possible size in the range, or `default` if the range has no lower bound.
/// OUT_OF_RANGE if the range contains no possible size.
pub fn size_bytes(range: Option<CapacityRange>, default: u64) -> Result<u64, Status> {
    let range = range.unwrap_or_default();
    if range.required_bytes < 0 || range.limit_bytes < 0 {
        return Err(Status::out_of_range("a size in capacity_range is negative"));
    }
    // Zero means that a bound is not given.
    let required = range.required_bytes as u64;
    let limit = match range.limit_bytes {
        0 => i64::MAX as u64,
        limit => limit as u64,
    };
    let size = match required {
        0 => default.min(limit / UNIT_BYTES * UNIT_BYTES),
        _ => required.next_multiple_of(UNIT_BYTES),
    };
    if size == 0 || size > limit {
        let reason = format!("no size from {required} to {limit} bytes is a multiple of {UNIT_BYTES}");
        return Err(Status::out_of_range(reason));
    }
    Ok(size)
}

/// Whether a size is within a request's range.
pub fn is_in_range(range: Option<CapacityRange>, size_bytes: u64) -> bool {
    let CapacityRange { required_bytes, limit_bytes } = range.unwrap_or_default();
    let size = size_bytes as i64;
    required_bytes <= size && (limit_bytes == 0 || size <= limit_bytes)
}

/// How many entries a page of a list may have, given the request's `max_entries` and the driver's own limit.
pub fn page_length(max_entries: i32, own_limit: usize) -> Result<usize, Status> {
    match usize::try_from(max_entries) {
        Ok(0) => Ok(own_limit),
        Ok(wanted) => Ok(wanted.min(own_limit)),
        Err(_) => Err(Status::invalid_argument("max_entries is negative")),
    }
}

/// Whether a request's secrets are those of a key. A class of StorageOS names the password of its own API instead.
pub fn has_key(secrets: &HashMap<String, String>) -> bool {
    !secrets.is_empty() && !secrets.contains_key("password")
}

/// Returns the key in a request's secrets, both parsed and as the manifest of a Secret for a key file.
///
/// `parameter` is the parameter of a StorageClass that names the Secret. No error contains a part of the key.
pub fn key(secrets: &HashMap<String, String>, parameter: &str) -> Result<(XtsKey, Zeroizing<Vec<u8>>), Status> {
    if !has_key(secrets) {
        return Err(Status::invalid_argument(format!(
            "the request has no key, and every volume is encrypted: name the key's Secret by the parameter \
             {parameter} of the StorageClass"
        )));
    }
    keys::passed(secrets, None).map_err(|error| Status::invalid_argument(error.to_string()))
}

/// Reads the PVC that a volume is for. `None` if the PVC does not exist.
pub fn read_pvc(access: &Access, pvc: &PvcRef) -> Result<Option<PersistentVolumeClaim>, Status> {
    let PvcRef { namespace, name } = pvc;
    Handle::current().block_on(async {
        let client = kubernetes::connect(access).await.map_err(unavailable)?;
        let found = Api::<PersistentVolumeClaim>::namespaced(client, namespace).get_opt(name).await;
        found.map_err(|error| unavailable(format!("cannot read PVC {namespace}/{name}: {error}")))
    })
}

/// Reads the PersistentVolumes that stand for a volume. A person may have given those any name.
pub fn persistent_volumes_of(access: &Access, volume: &VolumeName) -> Result<Vec<PersistentVolume>, Status> {
    let all = Handle::current().block_on(async {
        let client = kubernetes::connect(access).await.map_err(unavailable)?;
        let all = Api::<PersistentVolume>::all(client).list(&ListParams::default()).await;
        all.map_err(|error| unavailable(format!("cannot list the PersistentVolumes: {error}")))
    })?;
    Ok(all.items.into_iter().filter(|found| leads_to(found, volume)).collect())
}

/// Whether a PersistentVolume stands for this volume.
pub fn leads_to(persistent_volume: &PersistentVolume, volume: &VolumeName) -> bool {
    let Some(spec) = &persistent_volume.spec else { return false };
    let Some(csi) = &spec.csi else { return false };
    csi.volume_handle == volume.to_string()
}

/// The error for a volume whose object cannot be read or changed.
pub fn of_store(error: ViewStoreError) -> Status {
    let code = match error {
        ViewStoreError::NotFound { .. } | ViewStoreError::Deleted { .. } => Code::NotFound,
        ViewStoreError::Unavailable { .. } | ViewStoreError::Unknown { .. } => Code::Unavailable,
        ViewStoreError::DropsSnapshots { .. } => Code::FailedPrecondition,
        _ => Code::Internal,
    };
    Status::new(code, error.to_string())
}

/// The error for a block device or a file system that cannot be used.
pub fn of_device(error: DeviceError) -> Status {
    let code = match error {
        DeviceError::Busy { .. } => Code::Aborted,
        DeviceError::InUse { .. }
        | DeviceError::NoTool { .. }
        | DeviceError::Unformatted { .. }
        | DeviceError::OtherContent { .. }
        | DeviceError::Damaged { .. } => Code::FailedPrecondition,
        _ => Code::Internal,
    };
    Status::new(code, error.to_string())
}

/// The error for a snapshot that was not taken or deleted.
///
/// Kubernetes' snapshotter repeats a call after any error. But after UNAVAILABLE, ABORTED and RESOURCE_EXHAUSTED it
/// believes that the snapshot may still come, and keeps the VolumeSnapshot and its PVC from being deleted. So a
/// refusal that does not pass by itself is FAILED_PRECONDITION.
pub fn of_refusal(refusal: &Refusal) -> Status {
    let code = match refusal {
        Refusal::Unfit(_)
        | Refusal::Exhausted(_)
        | Refusal::Unsettled(_)
        | Refusal::TooLate
        | Refusal::UnknownOrder
        | Refusal::NoKey
        | Refusal::Denied(_) => Code::FailedPrecondition,
        Refusal::Elsewhere(_) => Code::Aborted,
        Refusal::NotServed
        | Refusal::Busy(_)
        | Refusal::NotFrozen(_)
        | Refusal::Silent(_)
        | Refusal::WrongAnswer
        | Refusal::Failed(_) => Code::Unavailable,
    };
    let message = match refusal {
        Refusal::NotServed => "the process that serves the disk is starting or ending: try again".to_owned(),
        Refusal::UnknownOrder => {
            "the disk's process is of an earlier release: restart sealblk-csi when no VM runs on its disk.img"
                .to_owned()
        }
        refusal => refusal.to_string(),
    };
    Status::new(code, message)
}

/// The status of a call, on its way through the manager. It is displayed without its code.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.message())]
pub struct CallError(pub Status);

/// The error for an order that has failed: see [`of_refusal`].
pub fn of_order(error: &ManagerError) -> Status {
    match error {
        ManagerError::Refused(refused) => of_refusal(&refused.refusal),
        ManagerError::Order(source) => match source.downcast_ref() {
            Some(CallError(status)) => status.clone(),
            None => unavailable(source),
        },
        // The key does not fit, for example.
        ManagerError::Volume(_) => Status::failed_precondition(format!("cannot open the volume: {error}")),
        _ => unavailable(format!("cannot open the volume: {error}")),
    }
}

/// Sizes of volumes are multiples of this unit, so that any sector size and page size fits.
pub const UNIT_BYTES: u64 = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;
    use admin::snapshots::{Cause, SnapshotFailure};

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

    /// The snapshotter takes these codes for "in progress", and does not let the VolumeSnapshot be deleted.
    #[test]
    fn refusals_that_do_not_pass_by_themselves_are_final() {
        let in_progress = [Code::Unavailable, Code::ResourceExhausted, Code::Aborted];
        for cause in [Cause::Unfit, Cause::Exhausted, Cause::Unsettled] {
            assert!(!in_progress.contains(&of_refusal(&SnapshotFailure::new(cause, "").into()).code()), "{cause:?}");
        }
        for cause in [Cause::Elsewhere, Cause::Busy, Cause::Other] {
            assert!(in_progress.contains(&of_refusal(&SnapshotFailure::new(cause, "").into()).code()), "{cause:?}");
        }
    }
}
