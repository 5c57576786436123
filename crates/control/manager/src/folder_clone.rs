//! Makes a clone in a folder, with its hold on the parent.

use std::path::{Path, PathBuf};

use uuid::Uuid;

use crate::catalog::{Catalog, FolderCatalog};
use crate::{ManagerError, collect, holds};
use crypto::xts::XtsKey;
use disk_format::holds::Hold;
use model::OriginSource;
use volume::origin::NewOrigin;
use volume::{Creation, Volume, VolumeError};

/// Makes a clone of a snapshot or an image in the folder `dir`, and returns its id. After an error nothing is left.
pub fn create(
    dir: &Path,
    creation: Creation<'_>,
    key: Option<&XtsKey>,
    origin: &NewOrigin,
) -> Result<Uuid, ManagerError> {
    let clone = NewClone { dir, id: Uuid::new_v4(), creation, key, origin };
    match (origin.source(), origin.path()) {
        (OriginSource::Parent(parent), Some(parent_dir)) => {
            clone.create_held(&mut FolderCatalog::of_volume(parent_dir, parent.volume))?;
        }
        _ => clone.create_folder()?,
    }
    Ok(clone.id)
}

/// A clone that is to be made.
pub(crate) struct NewClone<'a> {
    pub dir: &'a Path,
    pub id: Uuid,
    pub creation: Creation<'a>,
    pub key: Option<&'a XtsKey>,
    pub origin: &'a NewOrigin,
}

impl NewClone<'_> {
    /// Stores the clone's hold in its parent's catalog, and then makes the clone.
    pub(crate) fn create_held(&self, catalog: &mut dyn Catalog) -> Result<(), ManagerError> {
        // A clone that is impossible gets no hold.
        let record = self.origin.record(self.id, self.creation, self.key)?;
        let parent = record.parent().expect("the origin is a snapshot");
        let place = resolved(self.dir);
        if let (Some(place), Some(parent_dir)) = (&place, self.origin.path())
            && place.starts_with(parent_dir)
        {
            let reason = "it would be in its parent's directory, which moves when that is deleted".to_owned();
            return Err(VolumeError::Unfit { origin: parent.name.clone(), reason }.into());
        }

        let hold = Hold { clone: self.id, layer: parent.layer, place: place.map(|place| place.display().to_string()) };
        let created = holds::hold(catalog, &hold, parent).and_then(|()| self.create_folder());
        if created.is_err()
            && let Err(error) = collect::release(catalog, self.id)
        {
            log::warn!("{} keeps a hold of volume {}, which does not exist: {error}", catalog.label(), self.id);
        }
        created
    }

    fn create_folder(&self) -> Result<(), ManagerError> {
        Ok(Volume::create_clone(self.dir, self.id, self.creation, self.key, self.origin)?)
    }
}

/// The absolute path, without links, of a folder that need not exist yet.
fn resolved(dir: &Path) -> Option<PathBuf> {
    let dir = std::path::absolute(dir).ok()?;
    match dir.canonicalize() {
        Ok(canonical) => Some(canonical),
        Err(_) => Some(resolved(dir.parent()?)?.join(dir.file_name()?)),
    }
}
