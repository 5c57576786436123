//! Makes a copy of a volume that this node does not have yet, and removes one.
//!
//! A copy is made in a draft folder and renamed when it is complete: superblock, empty data, region table and its first
//! view. To remove a copy, its folder gets the draft's name first. So a crash leaves no copy or a complete one. The
//! next attempt or start removes an unfinished draft.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::ServerState;
use super::drive::Drive;
use super::handshake_limit::HandshakeSlot;
use super::refusal_log::Denied;
use super::renew::install;
use super::takeover::WriterRequest;
use crate::copy::record_view;
use crate::transport::Connection;
use crate::wire::Report;
use disk_format::node_root::volume_of;
use disk_format::{RegionTableFile, Store, StoreError, Superblock};
use model::{DriveId, NodeName, View};
use process::durable;
use process::locks::lock;
use replication::region::Regions;

/// Creates and opens a copy for a sender that may write the volume.
///
/// After an error there is no new copy, or a complete one if only opening it has failed.
pub fn create(
    state: &ServerState,
    connection: &Connection,
    superblock: &Superblock,
    view: &View,
    slot: &mut Option<HandshakeSlot>,
) -> Result<Report, Denied> {
    let sender = check_order(state, connection, superblock, view)?;
    let volume = superblock.id;
    if let Some(drive) = state.drives.links.find(volume) {
        state.drives.sound(drive)?;
        return Err(Denied::Exists { volume });
    }
    let visit = state.drives.choose(view, None)?.visit(slot)?;
    let _opening = state.descriptors.admit(connection, false)?;
    make(state, &visit.0, superblock, view, None)?;
    let has_key = superblock.writer_public_key.is_some();
    let claim = WriterRequest { volume, node: sender, view: view.number, has_key };
    let lease = visit.0.copies.enter(claim, Instant::now() + ENTER_PATIENCE)?;
    let replica = lease.replica().copy().replica();
    log::info!("created a copy of volume {volume}, in view {}", view.number);
    Ok(Report::Created(replica.welcome()))
}

/// Checks an order to make a copy, and returns the node that has sent it.
pub fn check_order<'a>(
    state: &ServerState,
    connection: &Connection,
    superblock: &Superblock,
    view: &'a View,
) -> Result<&'a NodeName, Denied> {
    if superblock.id != view.volume {
        return Err(Denied::Mismatch("the view is of another volume than the superblock"));
    }
    // The sender has to be the view's writer, or a member if the view has no writer yet.
    let names = connection.peer();
    let sender = match &view.writer {
        Some(writer) if names.has(writer.node.as_str()) => Some(&writer.node),
        Some(_) => None,
        None => view.members.iter().map(|member| &member.node).find(|node| names.has(node.as_str())),
    };
    let Some(sender) = sender else {
        return Err(Denied::Mismatch("the sender's certificate is not that of the view's writer"));
    };
    let own = &state.tls.current().names;
    if !view.members.iter().any(|member| own.has(member.node.as_str())) {
        return Err(Denied::Mismatch("this node is not a member of the view"));
    }

    state.drives.root.trials.check()?;
    Ok(sender)
}

/// Returns true if `root` contains a copy.
pub fn has_copies(root: &Path) -> bool {
    let is_copy = |entry: std::fs::DirEntry| entry.file_name().to_str().and_then(volume_of).is_some();
    std::fs::read_dir(root).is_ok_and(|entries| entries.flatten().any(is_copy))
}

/// Removes unfinished copies. No other process may use `root`.
pub fn clear(root: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(root)? {
        let entry = entry?;
        let name = entry.file_name();
        if let Some(name) = name.to_str()
            && let Some(id) = name.strip_prefix(DRAFT_PREFIX)
            && volume_of(id).is_some()
        {
            log::info!("{}: removing the rest of a copy", entry.path().display());
            std::fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

/// Removes the copy or former copy in `dir`, on the drive with the folder `root`. No process may have it open.
///
/// After an error the copy is either intact, or the next start removes the rest.
pub fn remove(root: &Path, dir: &Path) -> Result<(), Denied> {
    let draft = unique_draft(root);
    let renamed = disk_format::with_node_reserve(root, || durable::rename(dir, &draft));
    let renamed = renamed.map_err(failed("rename", dir))?;
    File::open(root).and_then(|root| renamed.sync(&root)).map_err(failed("sync", root))?;
    remove_draft(&draft)
}

/// A path for a draft in `root`, apart from that of any copy in the making.
pub fn unique_draft(root: &Path) -> PathBuf {
    root.join(format!("{DRAFT_PREFIX}{}", Uuid::new_v4()))
}

pub fn remove_draft(draft: &Path) -> Result<(), Denied> {
    match std::fs::remove_dir_all(draft) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed("remove", draft)(error)),
        _ => Ok(()),
    }
}

pub fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Denied + use<> {
    let path = path.to_owned();
    move |source| StoreError::Io { action, path, source }.into()
}

/// Makes an empty copy on a drive, in the place of the copy on the drive `from`.
pub fn make(
    state: &ServerState,
    drive: &Drive,
    superblock: &Superblock,
    view: &View,
    from: Option<DriveId>,
) -> Result<(), Denied> {
    let volume = superblock.id;
    let _naming = lock(&drive.naming);
    drive.copies.close_gone(volume, Instant::now() + ENTER_PATIENCE)?;
    let folder = drive.open()?;
    if state.drives.links.find(volume) != from {
        return Err(Denied::Exists { volume });
    }
    let name = format!("{DRAFT_PREFIX}{volume}");
    let draft = if drive.id.is_root() { drive.copies.root().join(name) } else { folder.path().join(name) };
    remove_draft(&draft)?;
    let made =
        fill(&draft, superblock, view).and_then(|()| install(&state.drives, drive, &folder, &draft, volume, from));
    if made.is_err() {
        // The next attempt removes what is left.
        let _ = std::fs::remove_dir_all(&draft);
    }
    made
}

/// Creates all files of a new copy in `dir`.
fn fill(dir: &Path, superblock: &Superblock, view: &View) -> Result<(), Denied> {
    // The superblock has the size with which the volume began.
    let store = match view.upkeep.sums {
        Some(true) => Store::create(dir, superblock, None)?,
        Some(false) | None => Store::create_without_sums(dir, superblock)?,
    };
    store.lengthen(view.size_bytes)?;
    drop(store);
    let regions = Regions::of(superblock.size_bytes.max(view.size_bytes));
    let table = RegionTableFile::create(dir, superblock.id, regions.region_bytes(), regions.count());
    let mut table = table.map_err(|error| Denied::Copy(error.into()))?;
    record_view(dir, view)?;
    table.set_accepted(view.number.0, &[]).map_err(|error| Denied::Copy(error.into()))
}

const DRAFT_PREFIX: &str = ".new-";
const ENTER_PATIENCE: Duration = Duration::from_secs(15);
