//! Finds out where a volume is stored: in a folder, or on the nodes that its view names.
//!
//! Only a replicated volume gets the host's defaults. A command for a volume in one folder does not even read them.
//! Nor does a command for the backup of a copy, which a view would turn into the live volume.

use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::{Handle, Kind, Replicated, Target, process, resolve};
use crate::installed::{DiskFile, is_copy, is_live_copy, volume_of_copy};
use crate::{ManagerError, ViewPlace, VolumeOptions, in_cluster};
use disk_format::node_root::copy_dir;
use model::DiskName;
use view_store::kubernetes::VolumeName;
use view_store::{ClusterVolume, ViewStoreError};

impl Handle {
    pub(super) fn locate(&self) -> Result<Kind, ManagerError> {
        match &self.target {
            Target::Path(path) if path.is_dir() || self.is_disk_named => self.locate_folder(path),
            Target::Path(path) => self.locate_other_path(path),
            target => self.locate_target(target),
        }
    }

    /// Locates a replicated volume whose stored view, or whose copy on this node, may be lost.
    pub fn locate_for_recovery(&self) -> Result<Replicated, ManagerError> {
        if let Some(id) = self.disk.as_ref().and_then(DiskFile::replicated_id) {
            return self.by_id(id, MISSING_VIEW);
        }
        match &self.target {
            Target::Id(id) => return self.by_id(*id, MISSING_VIEW),
            Target::Name(name, id) => {
                return match self.by_name(name, *id) {
                    Err(ManagerError::Views(ViewStoreError::NotFound { .. })) => self.by_id(*id, MISSING_VIEW),
                    found => found,
                };
            }
            Target::Path(_) | Target::Object(_) => {}
        }
        let kind = match self.kind() {
            // The object may have been restored without its status, which has the volume's id.
            Err(ManagerError::NotMade { volume }) => {
                return Err(ManagerError::Usage(format!(
                    "volume {volume} has no list of copies: run `sealblk site recover`. Or give --view kubernetes:{volume}, and the name of its copies' \
                     directories as --id"
                )));
            }
            kind => kind?,
        };
        match kind {
            Kind::Copies(replicated) => Ok(Replicated::clone(replicated)),
            Kind::OneCopy(_) => Err(ManagerError::usage(MISSING_VIEW)),
            Kind::Folder(dir) if dir.is_dir() => Err(ManagerError::NotReplicated { dir: dir.clone() }),
            Kind::Folder(path) => Err(ManagerError::not_served_at(path)),
        }
    }

    fn locate_target(&self, target: &Target) -> Result<Kind, ManagerError> {
        let replicated = match target {
            Target::Path(dir) => return self.locate_folder(dir),
            Target::Id(id) => self.by_id(*id, "a volume's id needs --view")?,
            Target::Name(name, id) => self.by_name(name, *id)?,
            Target::Object(name) => self.by_object(name)?,
        };
        Ok(Kind::Copies(Box::new(replicated)))
    }

    fn locate_folder(&self, dir: &Path) -> Result<Kind, ManagerError> {
        if self.options.view.is_some() || self.is_live(dir) {
            let options = self.options_for_copies()?;
            if let Some(place) = options.view.clone() {
                options.warn_of_unused(false)?;
                let id = volume_of_copy(dir)?;
                return Ok(Kind::Copies(Box::new(Replicated::new(id, place, Some(dir.to_owned()), options))));
            }
        }
        if self.options.tls.is_some() {
            return Err(needless("--tls-cert without --view"));
        }
        self.options.warn_of_unused(false)?;
        if is_copy(dir) {
            return Ok(Kind::OneCopy(dir.to_owned()));
        }
        Ok(Kind::Folder(dir.to_owned()))
    }

    /// Whether a folder stands for a replicated volume with all its copies.
    pub(super) fn is_live(&self, dir: &Path) -> bool {
        match &self.disk {
            Some(disk) => dir.is_dir() && disk.is_replicated(),
            None => is_live_copy(dir),
        }
    }

    /// Locates a path that is no folder: a socket, a PVC, or a folder that is missing.
    fn locate_other_path(&self, path: &Path) -> Result<Kind, ManagerError> {
        if let Some(pvc) = self.pvc() {
            // It may as well be a mistyped path, on a host without a cluster.
            let not_found = |source| ManagerError::NoPvc { place: path.to_owned(), source: Box::new(source) };
            return self.locate_target(&Target::Object(pvc)).map_err(not_found);
        }
        if process::answers(path) {
            return self.locate_served(path);
        }
        self.locate_folder(path)
    }

    /// Locates the volume that a process serves on a socket.
    fn locate_served(&self, socket: &Path) -> Result<Kind, ManagerError> {
        let served = process::ask(socket)?;
        let name = &served.status.device.name;
        let target = if let Some(disk) = &self.disk {
            resolve::target_of(disk)?
        } else if Path::new(name).is_absolute() {
            Target::Path(name.into())
        } else if self.options.view.is_none()
            && let Ok(object) = name.parse()
        {
            Target::Object(object)
        } else {
            Target::Id(served.id)
        };
        let kind = self.locate_target(&target)?;
        let found = match &kind {
            Kind::Copies(replicated) => Some(replicated.id),
            Kind::Folder(dir) | Kind::OneCopy(dir) => disk_format::read_superblock(dir).ok().map(|found| found.id),
        };
        // The process may run in a container, or the settings may have changed since it started.
        if found != Some(served.id) {
            return Err(ManagerError::ServedElsewhere { socket: socket.to_owned(), name: name.clone() });
        }
        Ok(kind)
    }

    /// The PVC that the argument may name: `NAMESPACE/NAME`, unless there is such a file.
    pub(super) fn pvc(&self) -> Option<VolumeName> {
        let Target::Path(path) = &self.target else { return None };
        if !self.accepts_pvc || path.symlink_metadata().is_ok() {
            return None;
        }
        path.to_str()?.parse().ok()
    }

    fn by_id(&self, id: Uuid, without_view: &str) -> Result<Replicated, ManagerError> {
        let options = self.options_for_copies()?;
        let Some(place) = options.view.clone() else { return Err(ManagerError::usage(without_view)) };
        options.warn_of_unused(false)?;
        Ok(Replicated::new(id, place, None, options))
    }

    pub(super) fn by_name(&self, name: &DiskName, id: Uuid) -> Result<Replicated, ManagerError> {
        let replicated = self.by_id(id, "a replicated volume needs --view")?;
        if replicated.store().read()?.name.as_ref() != Some(name) {
            return Err(ManagerError::Renamed { volume: id, name: name.clone() });
        }
        Ok(replicated)
    }

    fn by_object(&self, name: &VolumeName) -> Result<Replicated, ManagerError> {
        self.check_no_view()?;
        let mut object = in_cluster(name, &self.options.cluster());
        let id = match object.volume_id() {
            Err(missing @ ViewStoreError::NotFound { .. }) if self.accepts_pvc => {
                object = object.of_pvc()?.ok_or(missing)?;
                object.volume_id()?
            }
            id => id?,
        };
        let Some(id) = id else { return Err(ManagerError::NotMade { volume: object.name }) };
        let ClusterVolume { name, access, .. } = object;
        let place = ViewPlace::Kubernetes(name);
        let options = self.options_of_disk(Some(place.clone()))?.with_defaults()?;
        options.warn_of_unused(true)?;
        (options.hooks.found_in_cluster)(&access);
        Ok(Replicated::new(id, place, None, options))
    }

    /// Fails if `--view` is given for a `Volume` object, which contains its own view.
    pub(super) fn check_no_view(&self) -> Result<(), ManagerError> {
        match self.options.view {
            Some(_) => Err(needless("--view")),
            None => Ok(()),
        }
    }

    /// The options as a replicated volume needs them, filled from the disk's settings and the host's defaults.
    pub fn options_for_copies(&self) -> Result<VolumeOptions, ManagerError> {
        self.options_of_disk(None)?.with_defaults()
    }

    /// The options, filled from the settings of a replicated disk. `view` is given for a volume that brings its own.
    pub(super) fn options_of_disk(&self, view: Option<ViewPlace>) -> Result<VolumeOptions, ManagerError> {
        let mut options = self.options.clone();
        if view.is_some() {
            options.view = view;
        }
        if let Some(disk) = &self.disk {
            options.fill_for_copies(&disk.file, &disk.settings)?;
        }
        Ok(options)
    }

    /// The folder of the volume, or of this node's copy, as far as this host can tell. It may not exist.
    pub fn local_folder(&self) -> Option<PathBuf> {
        match &self.target {
            Target::Path(path) => Some(path.clone()),
            Target::Id(id) | Target::Name(_, id) => match (&self.options.root, &self.disk) {
                (None, Some(disk)) => disk.folder(),
                _ => Some(copy_dir(self.options.root(), *id)),
            },
            Target::Object(_) => None,
        }
    }
}

fn needless(option: &str) -> ManagerError {
    ManagerError::Usage(format!("{option} has no effect here: leave it out"))
}

const MISSING_VIEW: &str = "missing --view <PLACE>";
