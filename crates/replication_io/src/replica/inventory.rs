//! Lists the copies of this node, for upkeep. Every node of the cluster may ask, and no copy is opened.

use std::path::Path;
use std::time::SystemTime;

use uuid::Uuid;

use super::examine::records;
use super::leftover::copies_in;
use super::open_copies::OpenCopies;
use super::refusal_log::Denied;
use super::room::free_bytes;
use crate::wire::{InventoryPage, ListedCopy, PAGE_COPIES_MAX, RefusalCode, Report};
use disk_format::{LockMode, Store, StoreError};

/// Reports the page of copies whose ids follow `after`.
///
/// Fails if the folder of the copies cannot be read. An empty list would make upkeep replace all of them.
pub fn inventory(copies: &OpenCopies, after: Option<Uuid>) -> Result<Report, Denied> {
    let root = copies.root();
    let unread = |source| StoreError::Io { action: "list", path: root.to_owned(), source };
    let mut found = copies_in(root).map_err(unread)?;
    found.retain(|(volume, _)| Some(*volume) > after);
    let more = found.len() > PAGE_COPIES_MAX;
    found.truncate(PAGE_COPIES_MAX);

    let mut page = InventoryPage { free_bytes: free_bytes(root)?, copies: Vec::new(), more };
    for (volume, dir) in found {
        let mut copy = ListedCopy { volume, is_in_use: copies.has_user(volume), ..ListedCopy::default() };
        if let Err(denied) = inspect(&dir, &mut copy) {
            // Other errors may pass, such as a lack of file descriptors. A writer changes a copy's files at any time.
            copy.is_damaged = denied.code() == RefusalCode::Damaged && !copy.is_in_use;
        }
        page.copies.push(copy);
    }
    Ok(Report::Inventory(page))
}

/// Checks the records of the copy in `dir`, and fills in its size and its age.
fn inspect(dir: &Path, copy: &mut ListedCopy) -> Result<(), Denied> {
    let store = Store::open(dir, LockMode::Inspect)?;
    copy.bytes = store.allocated_bytes()?;
    copy.made_s = made_s(dir).unwrap_or(0);
    records(dir, copy.volume)?;
    Ok(())
}

/// When a copy was made. Its superblock is written only then.
fn made_s(dir: &Path) -> Option<u64> {
    let modified = dir.join(disk_format::SUPERBLOCK_FILE).metadata().ok()?.modified().ok()?;
    Some(modified.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_secs())
}
