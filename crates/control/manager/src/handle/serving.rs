//! Tells `sealblk serve` what its argument names.
//!
//! `serve` opens the volume itself, in a thread that a signal can end, and `check-config` must work while a cluster is
//! away. So, unlike [`Handle::kind`], this reads neither a `Volume` object nor the volume's folder.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use uuid::Uuid;

use super::{Handle, Target};
use crate::holds::FolderClones;
use crate::{ManagerError, ViewPlace, VolumeOptions};
use ownership::clones::Clones;
use view_store::kubernetes::VolumeName;

/// A volume that is to be served, and the complete options for that.
pub struct Servable {
    pub storage: Storage,
    pub options: VolumeOptions,
}

/// Where the sectors of a volume come from.
pub enum Storage {
    /// From one folder.
    Folder(PathBuf),
    /// From the copies that a view names.
    Copies { place: ViewPlace, volume: CopiesOf },
}

/// How a replicated volume was named.
pub enum CopiesOf {
    /// By the folder of this node's copy.
    Copy(PathBuf),
    Id(Uuid),
    /// By its `Volume` object, whose spec describes how to serve it.
    Object(VolumeName),
}

impl Handle {
    /// Completes the options for serving the volume. A read-only process serves one folder, even if that is a copy.
    pub fn into_servable(self, is_read_only: bool) -> Result<Servable, ManagerError> {
        let mut own_view = None;
        let volume = match &self.target {
            Target::Path(dir) if self.options.view.is_none() && (is_read_only || !self.is_live(dir)) => {
                return Ok(Servable { storage: Storage::Folder(dir.clone()), options: self.options });
            }
            Target::Path(dir) => CopiesOf::Copy(dir.clone()),
            Target::Id(id) => CopiesOf::Id(*id),
            Target::Name(name, id) => CopiesOf::Id(self.by_name(name, *id)?.id),
            Target::Object(name) => {
                self.check_no_view()?;
                own_view = Some(ViewPlace::Kubernetes(name.clone()));
                CopiesOf::Object(name.clone())
            }
        };
        let options = self.options_of_disk(own_view)?.with_defaults()?;
        if options.view.is_none()
            && let CopiesOf::Copy(dir) = volume
        {
            return Ok(Servable { storage: Storage::Folder(dir), options: self.options });
        }
        let place = options.view_place()?.clone();
        Ok(Servable { storage: Storage::Copies { place, volume }, options })
    }
}

/// The clones of the volume in a folder, as the process that serves the volume has to know them.
pub fn clones_of_folder(dir: &Path) -> Arc<dyn Clones> {
    Arc::new(FolderClones(dir.to_owned()))
}
