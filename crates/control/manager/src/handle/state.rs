//! Finds the most recent state of a volume that this host can know. Only the answer of another host needs a key
//! and a certificate.

use std::path::{Path, PathBuf};
use std::time::Duration;

use uuid::Uuid;

use super::{Handle, Kind, Replicated, Target, process};
use crate::orders::site::SiteCourier;
use crate::orders::{Courier, Delivery, Errand, Missed, Order, Outcome};
use crate::{ManagerError, VolumeOptions, in_cluster};
use admin::volume_status::VolumeStatus;
use disk_format::{LockMode, Store};
use keys::Cluster;
use model::View;
use replication_io::copy::recorded_view;
use replication_io::own_drive::does_drive_hang;
use view_store::kubernetes::VolumeName;
use view_store::{ClusterVolume, ViewStoreError};

/// The state of a volume, from the best source that is at hand.
pub enum VolumeState {
    /// The answer of the process that serves the volume on this host.
    Served(Box<VolumeStatus>),
    /// The stored view of a replicated volume.
    Stored { view: View, copy: Option<Box<LocalCopy>> },
    /// The last view that this node's copy has recorded. The place of the stored view is not known.
    Recorded(View),
    /// A volume in one folder that no virtual machine uses.
    Unused(Box<Store>),
}

/// What the other hosts of a site say of a volume.
pub enum StateElsewhere {
    Served(Box<VolumeStatus>),
    NoWriter,
    Missed(Missed),
    Failed(ManagerError),
}

/// This node's copy of a replicated volume.
pub struct LocalCopy {
    pub dir: PathBuf,
    /// The last view that the copy has recorded.
    pub recorded: View,
}

impl Handle {
    /// Asks the process that serves the volume on this host. Without a process, reads the
    /// [stored state](Self::stored_state).
    pub fn state(&self) -> Result<VolumeState, ManagerError> {
        let process = match self.target {
            Target::Id(_) | Target::Name(..) => self.process()?,
            // A folder's status tells scripts whether a virtual machine uses it. So an idle process is not searched
            // for.
            Target::Path(_) | Target::Object(_) => self.named_process(),
        };
        match process {
            Some(place) => Ok(VolumeState::Served(Box::new(process::ask(&place)?.status))),
            None => self.stored_state(),
        }
    }

    /// Asks the host of the site that serves the volume, for a volume whose writer is not on this host.
    pub fn state_elsewhere(&self) -> StateElsewhere {
        if self.pvc().is_some() || matches!(self.target, Target::Object(_)) {
            return StateElsewhere::NoWriter;
        }
        match SiteCourier.carry(&Errand::new(self, &Order::Status, &|_| true)) {
            Ok(Delivery::Done(Outcome::Status(status))) => StateElsewhere::Served(status),
            Ok(Delivery::Done(_) | Delivery::NoWriter) => StateElsewhere::NoWriter,
            Ok(Delivery::Missed(missed)) => StateElsewhere::Missed(missed),
            Err(error) => StateElsewhere::Failed(error),
        }
    }

    /// Reads the stored view, or else the volume's folder. Asks no process.
    pub fn stored_state(&self) -> Result<VolumeState, ManagerError> {
        let is_bare_id = matches!(self.target, Target::Id(_)) && !self.is_disk_named;
        if !is_bare_id
            && let Some(dir) = self.local_folder()
            && !self.must_bypass(&dir)
            && dir.is_dir()
        {
            let has_store = || {
                matches!(self.target, Target::Id(_) | Target::Name(..))
                    && self.options_for_view().is_ok_and(|options| options.view.is_some())
            };
            match self.state_of_folder(&dir) {
                Err(error) if has_store() => log::debug!("the copy on this host tells nothing: {error}"),
                state => return state,
            }
        }
        let view = match &self.target {
            Target::Id(id) | Target::Name(_, id) => {
                let view = stored_view(*id, self.options_for_view()?)?;
                view.ok_or_else(|| ManagerError::usage("a volume's id needs --view"))?
            }
            Target::Object(name) => view_in_cluster(name, &self.options.cluster())?,
            Target::Path(path) => {
                let Some(pvc) = self.pvc() else { return Err(ManagerError::not_served_at(path)) };
                // It may as well be a mistyped path, on a host without a cluster.
                let cluster = Cluster { patience: PVC_PATIENCE, ..self.options.cluster() };
                let not_found = |source| ManagerError::NoPvc { place: path.clone(), source: Box::new(source) };
                view_in_cluster(&pvc, &cluster).map_err(not_found)?
            }
        };
        Ok(VolumeState::Stored { view, copy: None })
    }

    /// Logs a warning for each option that has no effect on [`state`](Self::state).
    pub fn warn_of_unused_options(&self) -> Result<(), ManagerError> {
        let is_cluster_volume = matches!(self.target, Target::Object(_)) || self.pvc().is_some();
        // The defaults may name an etcd, to which options for etcd belong.
        let options = self.options_for_view().unwrap_or_else(|_| self.options.clone());
        options.warn_of_unused(is_cluster_volume)
    }

    /// The folder of the volume, or of this node's copy. It may not exist.
    pub fn folder(&self) -> Result<PathBuf, ManagerError> {
        let is_socket_or_pvc = matches!(&self.target, Target::Path(path) if !path.is_dir());
        if !is_socket_or_pvc && let Some(dir) = self.local_folder() {
            return Ok(dir);
        }
        match self.kind()? {
            Kind::Folder(dir) | Kind::OneCopy(dir) => Ok(dir.clone()),
            Kind::Copies(replicated) => Ok(replicated.copy_dir()),
        }
    }

    /// Whether the drive of this node's copy hangs, and the stored view can be found without that copy.
    fn must_bypass(&self, dir: &Path) -> bool {
        let has_id = matches!(self.target, Target::Id(_) | Target::Name(..));
        let has_view = has_id && self.options_for_view().is_ok_and(|options| options.view.is_some());
        if !has_view || !does_drive_hang(dir) {
            return false;
        }
        log::warn!("the drive of {} does not answer", dir.display());
        true
    }

    fn state_of_folder(&self, dir: &Path) -> Result<VolumeState, ManagerError> {
        let store = Store::open(dir, LockMode::Inspect)?;
        let id = store.superblock().id;
        let Some(recorded) = recorded_view(dir, id)? else { return Ok(VolumeState::Unused(Box::new(store))) };
        if self.options.view.is_none() && !self.is_live(dir) {
            return Ok(VolumeState::Recorded(recorded));
        }
        let Some(view) = stored_view(id, self.options_for_view()?)? else { return Ok(VolumeState::Recorded(recorded)) };
        let copy = LocalCopy { dir: dir.to_owned(), recorded };
        Ok(VolumeState::Stored { view, copy: Some(Box::new(copy)) })
    }

    /// The options, with the place of the view from the disk's settings or the host's defaults.
    fn options_for_view(&self) -> Result<VolumeOptions, ManagerError> {
        self.options_of_disk(None)?.with_default_view()
    }
}

/// Reads the stored view of a volume. `None` if the options do not say where it is.
fn stored_view(id: Uuid, options: VolumeOptions) -> Result<Option<View>, ManagerError> {
    let Some(place) = options.view.clone() else { return Ok(None) };
    let view = Replicated::new(id, place, None, options).view_even_if_kept()?;
    Ok(Some(view))
}

fn view_in_cluster(name: &VolumeName, cluster: &Cluster<'_>) -> Result<View, ManagerError> {
    let (_, view) = object_or_pvc(name, cluster)?.read()?;
    view.ok_or_else(|| ManagerError::NotMade { volume: name.clone() })
}

/// The `Volume` object of this name, or else the `Volume` of the PVC of this name. If neither exists, the result is the
/// missing object, and reading it fails.
pub fn object_or_pvc(name: &VolumeName, cluster: &Cluster<'_>) -> Result<ClusterVolume, ViewStoreError> {
    let object = in_cluster(name, cluster);
    if object.find()?.is_some() {
        return Ok(object);
    }
    Ok(object.of_pvc()?.unwrap_or(object))
}

const PVC_PATIENCE: Duration = Duration::from_secs(1);
