//! Why a PVC was not backed up or restored.

use std::io;

use tonic::Status;

use crate::controller::SiteError;
use backup::BackupError;
use keys::KeyError;
use keys::ring::KeyId;
use kubernetes::{ConnectError, RequestError};
use manager::ManagerError;

/// The failure of an operation on the backups of PVCs. The caller names the PVC.
#[derive(Debug, thiserror::Error)]
pub enum PvcBackupError {
    #[error("cannot prepare for the work: {0}")]
    Prepare(#[source] io::Error),
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("cannot {action} by the API server: {source}")]
    Request { action: String, source: RequestError },
    /// A step that this process shares with the driver's controller has failed.
    #[error("{0}")]
    Driver(String),
    #[error(transparent)]
    Manager(Box<ManagerError>),
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Site(#[from] SiteError),
    #[error(transparent)]
    NotCurrent(#[from] crate::controller::records::NotCurrent),
    #[error("the backup needs the file with the wrapping key {0}: give it to `sealblk key load`, or as --wrapping-key")]
    NoWrappingKey(KeyId),
    #[error("there is no namespace {0}")]
    NoNamespace(String),
    #[error("its PersistentVolume {0} does not exist")]
    NoPersistentVolume(String),
    #[error("its volume {volume} has no list of copies: see `sealblk disk status`")]
    NoCopies { volume: String },
    #[error("its volume is not encrypted, and a backup is ciphertext")]
    NotEncrypted,
    #[error(
        "no key in this cluster opens the backup. Restore the Secret {wanted} from the saved keys, or give --namespace-key or --key"
    )]
    NoKey { wanted: String },
    #[error("the PVC exists already, and a restore overwrites nothing: delete the PVC, or choose another with --name")]
    Exists,
    #[error("a PVC of this name is being deleted: stop the pods that use it, and run this command again")]
    BeingDeleted,
    #[error("this cluster has no StorageClass {0}: choose a class with --storage-class")]
    NoClass(String),
    #[error("{reason}: choose another class with --storage-class")]
    UnfitClass { reason: String },
    #[error(
        "{what} after {minutes} minutes: see `kubectl -n {namespace} describe pvc {name}`, and run this command again"
    )]
    Stuck { what: &'static str, minutes: u64, namespace: String, name: String },
}

impl From<Status> for PvcBackupError {
    fn from(status: Status) -> PvcBackupError {
        PvcBackupError::Driver(status.message().to_owned())
    }
}

impl From<ManagerError> for PvcBackupError {
    fn from(error: ManagerError) -> PvcBackupError {
        match error {
            // The caller knows the volume by its PVC.
            ManagerError::NotBackedUp { reason, .. } => PvcBackupError::Driver(reason),
            ManagerError::Backup(error) => PvcBackupError::Backup(error),
            error => PvcBackupError::Manager(Box::new(error)),
        }
    }
}
