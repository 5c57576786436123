//! The last step of a change of key: sees that the old key opens nothing on the drives any more.

use std::path::Path;
use std::time::{Duration, Instant};

use super::{Rekeying, folder};
use crate::catalog::{Catalog, FolderCatalog, Key, ViewCatalog};
use crate::collect::{Asking, Outcome, collect};
use crate::copies::delete::delete_copies_on;
use crate::plan::HoldState;
use crate::site::Standing;
use crate::site::hosts::HostSite;
use crate::{Handle, Kind, ManagerError, Replicated, holds, wrapped_keys};
use crypto::xts::XtsKey;
use disk_format::kept_folder;
use model::Member;
use process::wait;
use replication_io::transport::OpenError;

/// What the old key still opens.
#[derive(Debug, thiserror::Error)]
pub enum Remains {
    /// The old volume, which stays for the clones with these names.
    #[error("the old volume, which stays for {}. Run `sealblk disk fill` for each clone", .0.join(", "))]
    ForClones(Vec<String>),
    /// The old volume, which no clone is known to need.
    #[error("the old volume, which is not destroyed yet. See `sealblk disk gc {0}`")]
    Volume(String),
    /// The copies on the nodes that have failed so.
    #[error("copies of the old volume: {}. Start those nodes, or remove them", crate::reasons(.0))]
    Copies(Vec<OpenError>),
}

impl Rekeying {
    /// Destroys what is left of the old volume, and returns what has to stay. `new` is the filled clone, and `old_key`
    /// the source of the old key.
    pub fn clear_remains(&self, new: &Handle, old_key: &str) -> Result<Option<Remains>, ManagerError> {
        if let Some(place) = &self.folder {
            return self.clear_folder(place);
        }
        let old = Handle::of_id(self.old_id, new.options()?.with_other_key(Some(old_key.to_owned())));
        let Kind::Copies(replicated) = old.kind()? else { unreachable!("an id names a replicated volume") };
        // The user may have destroyed the old key. Nodes without a copy say so all the same.
        let key = old.key().ok().flatten();
        let remains = self.clear_copies(replicated, key)?;
        wrapped_keys::remove_of_destroyed(replicated.options())?;
        Ok(remains)
    }

    fn clear_folder(&self, place: &Path) -> Result<Option<Remains>, ManagerError> {
        let remains = destroy(&mut FolderCatalog::of_volume(place, self.old_id))?;
        if remains.is_none() {
            folder::take_files_of_user(&kept_folder(place, self.old_id), place)?;
        }
        Ok(remains)
    }

    fn clear_copies(&self, old: &Replicated, key: Option<&XtsKey>) -> Result<Option<Remains>, ManagerError> {
        let host = old.host()?;
        let mut store = old.store();
        if !store.read()?.is_deleted() {
            let key = key.map_or(Key::Unknown, Key::Borrowed);
            if let Some(remains) = destroy(&mut ViewCatalog::new(old.views(), host.clone(), key))? {
                return Ok(Some(remains));
            }
        }
        let deleted = store.read()?;
        let mut failures = Vec::new();
        for nodes in [deleted.members.clone(), self.former_members_in_site(old)] {
            match delete_copies_on(nodes, &deleted, &mut *store, host.tls.current(), key) {
                Err(ManagerError::CopiesLeft { left, .. }) => failures.extend(left),
                result => result?,
            }
        }
        Ok((!failures.is_empty()).then_some(Remains::Copies(failures)))
    }

    /// The former members that are still nodes of the site.
    fn former_members_in_site(&self, old: &Replicated) -> Vec<Member> {
        let mut members = self.former_members.clone();
        if members.is_empty() {
            return members;
        }
        if let Ok(read) = HostSite::open(old.options()).and_then(|mut store| store.read()) {
            let nodes = read.site.nodes;
            members.retain(|member| nodes.get(&member.node).is_some_and(|node| node.standing != Standing::Unlisted));
        }
        members
    }
}

/// Destroys the old volume unless a clone needs it. Waits a moment for the process that has ended the fill, which
/// does the same.
fn destroy(catalog: &mut dyn Catalog) -> Result<Option<Remains>, ManagerError> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match collect(catalog, Asking::All).map(|collection| collection.outcome) {
            Ok(Outcome::Gone(_)) => return Ok(None),
            Ok(Outcome::Needed(state)) => {
                let name = |held: &HoldState| holds::status_of(&held.hold, &catalog.need(&held.hold)).name;
                return Ok(Some(Remains::ForClones(state.holds.iter().map(name).collect())));
            }
            Err(ManagerError::CopiesLeft { left, .. }) => return Ok(Some(Remains::Copies(left))),
            _ if Instant::now() < deadline => wait::pause(RETRY),
            Ok(Outcome::Blocked { .. }) => return Ok(Some(Remains::Volume(catalog.label()))),
            Err(error) => return Err(error),
        }
    }
}

const PATIENCE: Duration = Duration::from_secs(3);
const RETRY: Duration = Duration::from_millis(200);
