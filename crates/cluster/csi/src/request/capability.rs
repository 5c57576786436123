//! How a request wants to use a volume, and whether a volume of some kind allows that.

use tonic::{Code, Status};

use super::missing;
use crate::messages::VolumeCapability;
use crate::messages::volume_capability::AccessType;
use crate::messages::volume_capability::access_mode::Mode;
use block_device::file_system::FileSystemType;
use view_store::kubernetes::VolumeKind;

/// A capability in a request.
#[derive(Clone, Debug)]
pub struct Capability {
    /// True for `volumeMode: Block`.
    pub is_block: bool,
    /// True for ReadWriteMany, and false for ReadWriteOnce.
    pub is_shared: bool,
    /// The file system that the StorageClass names. It counts only for a new volume. Empty if there is none.
    pub fs_type: String,
    pub mount_options: Vec<String>,
    /// The code of a refusal.
    refusal: Code,
}

impl Capability {
    /// Reads a capability, and refuses one that no volume offers.
    ///
    /// A missing field is INVALID_ARGUMENT. A capability that a volume lacks gets the code `refusal`: the specification
    /// asks the controller for INVALID_ARGUMENT, and the node for FAILED_PRECONDITION.
    pub fn parse(capability: Option<&VolumeCapability>, refusal: Code) -> Result<Capability, Status> {
        let capability = capability.ok_or_else(|| missing("volume_capability"))?;
        let mode = capability.access_mode.ok_or_else(|| missing("volume_capability.access_mode"))?.mode();
        let (is_block, mount) = match &capability.access_type {
            Some(AccessType::Mount(mount)) => (false, mount.clone()),
            Some(AccessType::Block(_)) => (true, Default::default()),
            None => return Err(missing("volume_capability.mount")),
        };
        let is_shared = match mode {
            Mode::SingleNodeWriter => false,
            Mode::MultiNodeMultiWriter if is_block => return Err(Status::new(refusal, SHARED_BLOCK)),
            Mode::MultiNodeMultiWriter => true,
            _ => return Err(Status::new(refusal, "the access mode has to be ReadWriteOnce or ReadWriteMany")),
        };
        Ok(Capability { is_block, is_shared, fs_type: mount.fs_type, mount_options: mount.mount_flags, refusal })
    }

    /// Whether no volume offers a capability for which the capacity is asked. The provisioner asks with a placeholder,
    /// whose access mode is unknown.
    pub fn is_impossible(capability: &VolumeCapability) -> bool {
        let is_placeholder = capability.access_mode.is_some_and(|mode| mode.mode() == Mode::Unknown);
        !is_placeholder && Capability::parse(Some(capability), Code::InvalidArgument).is_err()
    }

    /// Fails unless a volume of this kind offers the capability.
    pub fn check(&self, kind: VolumeKind) -> Result<(), Status> {
        // With SELinux the kubelet adds this option for every volume of the driver.
        let has_options = self.mount_options.iter().any(|option| !option.starts_with("context="));
        let reason = match kind {
            VolumeKind::Block if !self.is_block => "the volume is a block device: use volumeMode Block",
            VolumeKind::Block => return Ok(()),
            _ if self.is_block => "the volume is no block device: use volumeMode Filesystem",
            VolumeKind::Disk if has_options => {
                "mount options have no effect on a virtual machine's disk: leave them out"
            }
            VolumeKind::Ext4 | VolumeKind::Xfs if self.is_shared => SHARED_FILE_SYSTEM,
            VolumeKind::Disk | VolumeKind::Ext4 | VolumeKind::Xfs => return Ok(()),
        };
        Err(Status::new(self.refusal, reason))
    }
}

/// The file system that a volume of this kind has.
pub fn file_system_of(kind: VolumeKind) -> Option<FileSystemType> {
    match kind {
        VolumeKind::Disk | VolumeKind::Block => None,
        VolumeKind::Ext4 => Some(FileSystemType::Ext4),
        VolumeKind::Xfs => Some(FileSystemType::Xfs),
    }
}

const SHARED_BLOCK: &str = "a block device cannot be ReadWriteMany: use ReadWriteOnce. A virtual machine that is to \
                            migrate needs volumeMode Filesystem, and a StorageClass without fstype";
const SHARED_FILE_SYSTEM: &str = "a file system cannot be ReadWriteMany, as only one node may mount it: use \
                                  ReadWriteOnce. The disk of a virtual machine needs a StorageClass without fstype";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::volume_capability::{AccessMode, BlockVolume, MountVolume};

    fn mounted(mode: Mode, options: &[&str]) -> VolumeCapability {
        let mount =
            MountVolume { mount_flags: options.iter().map(ToString::to_string).collect(), ..Default::default() };
        let access_mode = Some(AccessMode { mode: mode.into() });
        VolumeCapability { access_type: Some(AccessType::Mount(mount)), access_mode }
    }

    fn block(mode: Mode) -> VolumeCapability {
        VolumeCapability { access_type: Some(AccessType::Block(BlockVolume {})), ..mounted(mode, &[]) }
    }

    #[test]
    fn each_kind_offers_its_own_capabilities() {
        use Mode::{MultiNodeMultiWriter as Many, MultiNodeReaderOnly, SingleNodeWriter as Once};
        for (capability, expected) in [
            (mounted(Once, &[]), &["disk", "ext4", "xfs"][..]),
            (mounted(Once, &["context=\"a:b\""]), &["disk", "ext4", "xfs"]),
            (mounted(Once, &["noatime"]), &["ext4", "xfs"]),
            (mounted(Many, &[]), &["disk"]),
            (mounted(MultiNodeReaderOnly, &[]), &[]),
            (block(Once), &["block"]),
            (block(Many), &[]),
        ] {
            let mut offering = Vec::new();
            for kind in VolumeKind::ALL {
                let parsed = Capability::parse(Some(&capability), Code::FailedPrecondition);
                match parsed.and_then(|parsed| parsed.check(kind)) {
                    Ok(()) => offering.push(kind.name()),
                    Err(refusal) => assert_eq!(refusal.code(), Code::FailedPrecondition),
                }
            }
            assert_eq!(offering, expected, "{capability:?}");
        }
    }

    #[test]
    fn missing_field_is_an_invalid_argument() {
        let bare = VolumeCapability { access_type: None, ..block(Mode::SingleNodeWriter) };
        let any = VolumeCapability { access_mode: None, ..block(Mode::SingleNodeWriter) };
        for capability in [None, Some(&bare), Some(&any)] {
            let refusal = Capability::parse(capability, Code::FailedPrecondition).unwrap_err();
            assert_eq!(refusal.code(), Code::InvalidArgument);
        }
    }

    #[test]
    fn placeholder_of_the_provisioner_has_capacity() {
        assert!(!Capability::is_impossible(&mounted(Mode::Unknown, &[])));
        assert!(Capability::is_impossible(&block(Mode::MultiNodeMultiWriter)));
    }
}
