//! Chooses the catalog of a volume that a command names.

use super::{Catalog, FolderCatalog, Key, Life, ObjectAccess, ObjectCatalog, ObjectKey, ViewCatalog};
use crate::holds::{FolderClones, ViewClones};
use crate::{Handle, Kind, ManagerError, Replicated};
use admin::snapshots::CloneStatus;
use crypto::xts::XtsKey;
use model::SnapshotName;
use ownership::clones::Clones;

impl Handle {
    /// The volume's catalog. That of a replicated volume has the key if the options or the `Volume` object name one.
    pub fn catalog(&self) -> Result<Box<dyn Catalog + '_>, ManagerError> {
        let replicated = match self.kind()? {
            Kind::Folder(dir) => {
                // A mistyped path must not pass for a volume that is gone.
                disk_format::FolderRecord::read(dir)?;
                return Ok(Box::new(FolderCatalog::new(dir)));
            }
            Kind::OneCopy(dir) => return Err(ManagerError::OneCopy { dir: dir.clone() }),
            Kind::Copies(replicated) => replicated,
        };
        replicated.store().read()?;
        let options = &replicated.options().key;
        let is_given = options.source.is_some() || options.no_encryption;
        let key = if is_given { Key::or_absent(self.key()?) } else { Key::Unknown };
        Ok(replicated.catalog(ViewCatalog::new(replicated.views(), replicated.host()?, key)))
    }

    /// Whether the volume's record says that the volume is deleted. Its data may still be there.
    pub fn is_deleted(&self) -> Result<bool, ManagerError> {
        let record = match self.kind()? {
            Kind::Folder(dir) | Kind::OneCopy(dir) => FolderCatalog::new(dir).record()?,
            Kind::Copies(replicated) => ViewCatalog::for_reading(replicated.views()).record()?,
        };
        Ok(matches!(record, Some(record) if record.life == Life::Deleted))
    }

    /// Lists the clones that need the volume's snapshots, each with its snapshot's name. Returns `None` if the clones
    /// cannot be found out within seconds.
    pub fn clones(&self) -> Option<Vec<(SnapshotName, CloneStatus)>> {
        match self.kind().ok()? {
            Kind::Folder(dir) => FolderClones(dir.clone()).list(),
            Kind::OneCopy(_) => None,
            Kind::Copies(replicated) => ViewClones(replicated.views()).list(),
        }
    }
}

impl Replicated {
    /// Adds the `Volume` object to the catalog of the view, if the view is kept in a cluster.
    pub(crate) fn catalog<'a>(&self, views: ViewCatalog<'a>) -> Box<dyn Catalog + 'a> {
        let Some(object) = self.object() else { return Box::new(views) };
        let access = ObjectAccess { cluster: self.cluster(), driver: None };
        Box::new(ObjectCatalog::new(&object.name, views, access))
    }

    /// Loads the key that the CSI driver has put aside when it retired this volume, if it has.
    pub(crate) fn key_of_retired(&self) -> Result<Option<XtsKey>, ManagerError> {
        let Some(object) = self.object() else { return Ok(None) };
        let spec = object.spec()?;
        let cluster = self.cluster();
        ObjectKey { name: &object.name, spec: &spec, id: self.id, cluster: &cluster, driver_namespace: None }
            .find_retired()
    }
}
