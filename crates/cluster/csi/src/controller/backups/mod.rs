//! Backs PVCs up, and makes new PVCs from their backups.
//!
//! This runs in a pod of its own, with an account of `deploy/tools`. It has no copy of any volume: it orders
//! snapshots as the controller does, and reads and writes through the replicas.
//!
//! | file | contents |
//! | --- | --- |
//! | `objects` | the requests to the API server |
//! | `create` | chooses the PVCs of a namespace, and backs a group of them up |
//! | `groups` | finds the PVCs of one VM or pod |
//! | `freeze` | freezes the guest of a VM |
//! | `find` | finds the backups of PVCs in a target |
//! | `key` | names and wraps a PVC's key for a backup, and finds the key for a restore |
//! | `saved` | whether a saved key opens a backup |
//! | `archives` | keeps a PVC's key with its backups, under the cluster's wrapping key |
//! | `restore` | makes a PVC from a backup |
//! | `helper` | the temporary PVC through which a restore fills the new volume |

mod archives;
mod create;
mod error;
mod find;
mod freeze;
mod groups;
mod helper;
mod key;
mod objects;
mod restore;
mod saved;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use tempfile::TempDir;
use tokio::runtime::Runtime;

use super::ControllerService;
use crate::notices::follow_noted_moves;
use keys::Cluster;
use keys::names::CSI_DRIVER;
use kubernetes::name::system_namespace;
use manager::{Handle, ManagerError, in_cluster};
use model::NodeName;
use objects::Objects;
use tls::Reloading;
use view_store::kubernetes::{Found, Marks, Spec, VolumeName};

pub use archives::{WrappedArchives, note_target, wrap_target};
pub(super) use create::is_exempt;
pub use create::{BACKUP_LABEL, Deletions, GroupOutcome, Outcome, PvcBackupRequest, Skipped, VolumeFate};
pub use error::PvcBackupError;
pub use find::{FoundPvc, FoundPvcs, LeftOut, PvcName, WantedPvcs, find_pvcs};
pub use groups::PvcGroup;
pub(super) use groups::User;
pub(super) use helper::RestoreNeeds;
pub use restore::{GivenKey, PvcRestoreRequest, Restored};

/// The backups of one cluster's PVCs. Its methods block.
pub struct PvcBackups {
    service: ControllerService,
    objects: Objects,
    /// The directory for the admin sockets of the volumes that this process opens.
    _sockets: TempDir,
    runtime: Runtime,
}

/// The volume to which a PVC is bound.
struct BoundVolume {
    name: VolumeName,
    spec: Spec,
    marks: Marks,
    /// The handle has the volume's key.
    handle: Handle,
}

impl PvcBackups {
    /// Connects to a cluster. `name` is the name in the certificate of this process.
    pub fn connect(name: NodeName, tls: Reloading, cluster: Cluster<'static>) -> Result<PvcBackups, PvcBackupError> {
        let namespace = system_namespace();
        follow_noted_moves(&cluster.access, &namespace);
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.map_err(PvcBackupError::Prepare)?;
        let objects = Objects::connect(runtime.handle().clone(), &cluster)?;
        let sockets = TempDir::new().map_err(PvcBackupError::Prepare)?;
        let service = ControllerService::in_namespace(namespace, name, tls, cluster, sockets.path().to_owned());
        Ok(PvcBackups { service, objects, _sockets: sockets, runtime })
    }

    /// Finds the name of a bound PVC's `Volume`. Returns `None` if the volume is one of another driver.
    fn volume_name_of(&self, pvc: &PersistentVolumeClaim) -> Result<Option<VolumeName>, PvcBackupError> {
        let volume_name = objects::volume_name(pvc).unwrap_or_default();
        let persistent_volume = self.objects.persistent_volume(volume_name)?;
        let Some(persistent_volume) = persistent_volume else {
            return Err(PvcBackupError::NoPersistentVolume(volume_name.to_owned()));
        };
        let source = persistent_volume.spec.and_then(|spec| spec.csi);
        let Some(source) = source.filter(|source| source.driver == CSI_DRIVER) else { return Ok(None) };
        let name = source.volume_handle.parse();
        name.map(Some).map_err(|_| PvcBackupError::NoCopies { volume: source.volume_handle })
    }

    /// Finds the volume of a bound PVC, and loads its key. Returns `None` if the volume is one of another driver.
    fn volume_of(&self, pvc: &PersistentVolumeClaim) -> Result<Option<BoundVolume>, PvcBackupError> {
        let Some(name) = self.volume_name_of(pvc)? else { return Ok(None) };
        let absent = || PvcBackupError::NoCopies { volume: name.to_string() };
        let (spec, view) = self.service.with_copies(&name)?.ok_or_else(absent)?;
        if !spec.encrypted {
            return Err(PvcBackupError::NotEncrypted);
        }
        let key = self.service.key_of(&name, &spec, &view)?;
        let handle = self.service.handle(&name, &view, key);
        let found = in_cluster(&name, &self.service.cluster).find().map_err(ManagerError::from)?;
        let Found { marks, .. } = found.ok_or_else(absent)?;
        Ok(Some(BoundVolume { name, spec, marks, handle }))
    }
}
