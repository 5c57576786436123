//! Finds the ancestor whose loss makes a sound clone unreadable.

use std::path::Path;

use super::findings::{Findings, Scope};
use super::stored::{ParentState, parent_state};
use crate::copies::origin::views_of;
use crate::local_drives::{FolderFault, inspect};
use crate::{ManagerError, Views};
use disk_format::layers::{SnapshotFiles, read_list};
use disk_format::origin_link;
use model::{CopyState, Parent};
use tls::Configs;
use volume::origin::parent_folder;
use volume::snapshot::unfilled;

impl Findings {
    /// The nearest snapshot that this volume needs, and that no copy in sync offers.
    pub fn lost_origin(&self, views: &Views, configs: &Configs) -> Result<Option<Parent>, ManagerError> {
        let Some(view) = &self.stored else { return Ok(None) };
        let parent = match parent_state(views, view)? {
            ParentState::NotNeeded => return Ok(None),
            ParentState::WithoutSnapshot(parent) | ParentState::WithoutView(parent) => return Ok(Some(parent.clone())),
            ParentState::Present(parent) => parent,
        };
        let parent_views = views_of(&*views(), parent)?;
        let mut of_parent = Findings::gather(parent.volume, &parent_views, Scope::default(), configs)?;
        of_parent.discount_damaged_copies();
        if of_parent.copies().iter().all(|copy| copy.state != CopyState::InSync) {
            return Ok(Some(parent.clone()));
        }
        of_parent.lost_origin(&parent_views, configs)
    }
}

/// The nearest snapshot that the volume in `dir` needs, and that does not open.
pub fn lost_origin_of_folder(dir: &Path) -> Option<Parent> {
    let layers = read_list(dir).ok()?;
    let parent = unfilled(layers.origin())?.parent()?;
    let linked = origin_link(dir).read_link().ok().and_then(|target| parent_folder(&dir.join(target), parent.volume));
    // A clone does not read the layers above its snapshot.
    let opens = |dir: &Path| {
        !matches!(inspect(dir), Err(FolderFault::Drive(_)))
            && matches!(SnapshotFiles::of_layer(dir, parent.layer), Ok(Some(_)))
    };
    match linked {
        Some(above) if opens(&above) => lost_origin_of_folder(&above),
        _ => Some(parent.clone()),
    }
}
