//! Opens volumes in the controller's process, which has no copy of any.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tonic::Status;
use uuid::Uuid;

use super::snapshots::SnapshotId;
use crypto::xts::XtsKey;
use keys::Cluster;
use manager::copies::open::{Opened, Opening, Options, open};
use manager::copies::snapshot::{self, Reading};
use manager::{ManagerError, Views, in_cluster};
use model::{NodeName, View};
use ownership::copies::Sharing;
use replication::presence::Availability;
use replication_io::presence;
use tls::Reloading;
use view_store::KubernetesViews;
use view_store::kubernetes::VolumeName;
use volume::snapshot::SnapshotContent;

#[derive(Clone)]
pub struct Opener {
    /// The name in the certificate of this process.
    pub name: NodeName,
    pub tls: Arc<Reloading>,
    pub cluster: Cluster<'static>,
    /// The folder for admin sockets. A writer needs one.
    pub sockets: PathBuf,
}

impl Opener {
    /// Whether the copies know no writer. That is no proof: the loan of the volume makes sure.
    pub fn is_free(&self, view: &View) -> bool {
        presence::ask(view, &self.name, &self.sockets, &self.tls.current(), ANSWER_TIME).0 == Availability::Free
    }

    /// Checks the key, and claims nothing yet.
    ///
    /// # Errors
    ///
    /// FAILED_PRECONDITION for another volume's key, and otherwise UNAVAILABLE.
    pub fn open(&self, volume: &VolumeName, view: &View, key: &XtsKey) -> Result<Opened, Status> {
        let opened = open(Opening {
            view,
            views: self.views(volume, view),
            key: Some(key),
            node: self.name.clone(),
            tls: self.tls.clone(),
            dir: None,
            root: &self.sockets,
            socket: self.sockets.join(Uuid::new_v4().simple().to_string()),
            pvc: None,
            options: Options { sharing: Sharing::Unserved, ..Options::default() },
            // The process goes on for the other volumes.
            end: |volume, reason| log::warn!("volume {volume} has stopped: {reason}"),
        });
        opened.map_err(|error| {
            let message = format!("cannot open volume {volume}: {error}");
            match error {
                ManagerError::Volume(_) => Status::failed_precondition(message),
                _ => Status::unavailable(message),
            }
        })
    }

    /// Opens a snapshot for reading. A virtual machine may use its volume.
    pub fn read(&self, id: &SnapshotId, view: &View, key: &XtsKey) -> Result<SnapshotContent, Status> {
        let opened = snapshot::read(Reading {
            view,
            views: Some(self.views(&id.volume, view)),
            name: &id.name,
            key: Some(key),
            node: self.name.clone(),
            tls: self.tls.clone(),
            dir: None,
        });
        opened.map_err(|error| Status::unavailable(format!("cannot read snapshot {id}: {error}")))
    }

    fn views(&self, volume: &VolumeName, view: &View) -> Views {
        let (object, id) = (in_cluster(volume, &self.cluster), view.volume);
        Arc::new(move || Box::new(KubernetesViews::new(object.clone(), id)))
    }
}

const ANSWER_TIME: Duration = Duration::from_secs(1);
