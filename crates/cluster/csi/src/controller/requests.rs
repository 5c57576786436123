//! The requests of a command to the API server. They block, and need no runtime of the caller.

use std::io;
use std::time::Duration;

use kube::Client;

use backup::BackupError;
use keys::{Cluster, KeyError};
use kubernetes::ConnectError;
use manager::ManagerError;
use view_store::ViewStoreError;

/// Why a command has not read or changed a cluster.
#[derive(Debug, thiserror::Error)]
pub enum SiteError {
    #[error("cannot prepare a request: {0}: check the limit of open files")]
    Prepare(#[from] io::Error),
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("cannot {action}: {}", reason(source))]
    Request { action: String, source: Box<kube::Error> },
    #[error("cannot {action}: the API server does not answer")]
    Timeout { action: String },
    #[error("cannot list the PVCs and PersistentVolumes: apply deploy/tools of this release")]
    NoPvcs,
    #[error(
        "no pod sealblk-csi of this release reports on the drives: check its log, and apply this release's manifests"
    )]
    NoController,
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(transparent)]
    View(#[from] ViewStoreError),
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Manager(#[from] Box<ManagerError>),
}

impl SiteError {
    /// Whether the API server has answered with this HTTP status.
    pub fn has_code(&self, code: u16) -> bool {
        let SiteError::Request { source, .. } = self else { return false };
        matches!(&**source, kube::Error::Api(status) if status.code == code)
    }
}

/// The words of the API server, without the rest of its answer.
fn reason(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        other => other.to_string(),
    }
}

/// Connects to the API server, and sends requests. `action` names them in an error.
pub fn request<T>(
    cluster: &Cluster<'_>,
    action: &str,
    send: impl AsyncFnOnce(Client) -> Result<T, kube::Error>,
) -> Result<T, SiteError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let answer = runtime.block_on(async {
        let client = kubernetes::connect(&cluster.access).await?;
        match tokio::time::timeout(ANSWER_TIME, send(client)).await {
            Ok(answer) => {
                answer.map_err(|source| SiteError::Request { action: action.to_owned(), source: source.into() })
            }
            Err(_) => Err(SiteError::Timeout { action: action.to_owned() }),
        }
    });
    // Does not wait for a name server that has not answered.
    runtime.shutdown_background();
    answer
}

pub const LIST_SITE: &str = "list the cluster's nodes and volumes";
const ANSWER_TIME: Duration = Duration::from_secs(60);
