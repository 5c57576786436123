//! Chooses the kind of a new volume: whether its pods get a virtual machine's disk, a block device or a file system.
//!
//! A clone has the kind of its source, whatever its class says. So a node mounts only file systems that a node has
//! made. A tenant could otherwise write any bytes to a disk, and have the node's kernel take them for a file system.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;
use tonic::Status;

use super::ControllerService;
use super::clones::CloneSource;
use crate::messages::CapacityRange;
use crate::request::{Capability, file_system_of, is_in_range};
use block_io::size::exact;
use view_store::kubernetes::{VolumeKind, VolumeName};

impl ControllerService {
    /// Chooses the kind of the volume `name`. INVALID_ARGUMENT unless that kind offers all capabilities.
    pub(super) fn choose_kind(
        &self,
        name: &VolumeName,
        capabilities: &[Capability],
        source: Option<&CloneSource>,
        pvc: Option<&PersistentVolumeClaim>,
    ) -> Result<VolumeKind, Status> {
        // An earlier call may have made the volume. Since then its source may have gone, or the driver been upgraded.
        let mut inherited = self.kind_of(name)?;
        if inherited.is_none()
            && let Some(source) = source
        {
            inherited = self.kind_of(&source.snapshot.volume)?;
        }
        let kind = choose(capabilities, inherited, pvc.is_some_and(is_for_machine))?;
        for capability in capabilities {
            capability.check(kind)?;
        }
        Ok(kind)
    }

    fn kind_of(&self, volume: &VolumeName) -> Result<Option<VolumeKind>, Status> {
        Ok(self.with_copies(volume)?.map(|(spec, _)| spec.kind))
    }
}

fn choose(capabilities: &[Capability], source: Option<VolumeKind>, is_for_machine: bool) -> Result<VolumeKind, Status> {
    let refused = |reason: String| Err(Status::invalid_argument(reason));
    let Some(first) = capabilities.first() else { return Ok(VolumeKind::Disk) };
    let is_shared = capabilities.iter().any(|capability| capability.is_shared);
    match (source, first.fs_type.as_str()) {
        _ if first.is_block => Ok(VolumeKind::Block),
        (None | Some(VolumeKind::Block), "") => Ok(VolumeKind::Disk),
        (Some(VolumeKind::Block), _) => {
            refused("the source is a block device, and cannot become a file system: use volumeMode Block".to_owned())
        }
        (Some(kind), _) => Ok(kind),
        // Up to version 0.6 a class's file system had no effect, and such PVCs go on working.
        (None, _) if is_shared && is_for_machine => Ok(VolumeKind::Disk),
        (None, "ext4") => Ok(VolumeKind::Ext4),
        (None, "xfs") => Ok(VolumeKind::Xfs),
        (None, other) => refused(format!("the StorageClass asks for the file system {other:?}, and not ext4 or xfs")),
    }
}

/// Whether KubeVirt's importer has made a PVC.
fn is_for_machine(pvc: &PersistentVolumeClaim) -> bool {
    pvc.annotations().keys().any(|name| name.starts_with("cdi.kubevirt.io/"))
}

/// Raises a size to the least that a file system needs. OUT_OF_RANGE if the request forbids that.
pub fn size_for(kind: VolumeKind, size_bytes: u64, range: Option<CapacityRange>) -> Result<u64, Status> {
    let Some(file_system) = file_system_of(kind) else { return Ok(size_bytes) };
    let size_bytes = size_bytes.max(file_system.size_bytes_min());
    if !is_in_range(range, size_bytes) {
        return Err(Status::out_of_range(format!("{} needs at least {}", file_system.name(), exact(size_bytes))));
    }
    Ok(size_bytes)
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;
    use crate::messages::VolumeCapability;
    use crate::messages::volume_capability::access_mode::Mode;
    use crate::messages::volume_capability::{AccessMode, AccessType, MountVolume};

    fn capability(fs_type: &str, mode: Mode) -> Capability {
        let mount = MountVolume { fs_type: fs_type.to_owned(), ..MountVolume::default() };
        let access_mode = Some(AccessMode { mode: mode.into() });
        let message = VolumeCapability { access_type: Some(AccessType::Mount(mount)), access_mode };
        Capability::parse(Some(&message), Code::InvalidArgument).unwrap()
    }

    #[test]
    fn only_a_file_system_is_cloned_into_a_file_system() {
        use VolumeKind::{Block, Disk, Ext4, Xfs};
        for (fs_type, source, expected) in [
            ("", None, Some(Disk)),
            ("ext4", None, Some(Ext4)),
            ("xfs", None, Some(Xfs)),
            ("btrfs", None, None),
            ("ext4", Some(Disk), Some(Disk)),
            ("ext4", Some(Block), None),
            ("ext4", Some(Xfs), Some(Xfs)),
            ("", Some(Ext4), Some(Ext4)),
            ("", Some(Block), Some(Disk)),
        ] {
            let chosen = choose(&[capability(fs_type, Mode::SingleNodeWriter)], source, false);
            assert_eq!(chosen.ok(), expected, "{fs_type:?} from {source:?}");
        }
    }

    #[test]
    fn shared_disk_of_a_machine_stays_a_disk_in_a_class_with_a_file_system() {
        let shared = [capability("ext4", Mode::MultiNodeMultiWriter)];
        assert_eq!(choose(&shared, None, true).unwrap(), VolumeKind::Disk);
        assert!(shared[0].check(choose(&shared, None, false).unwrap()).is_err());
    }
}
