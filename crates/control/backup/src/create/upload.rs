//! Puts blobs into the target, unless it has them.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::blob::{BlobKind, BlobName};
use crate::inventory::{Condition, Inventory};
use crate::{Archive, BackupError, BackupId, Spool};

/// The stored blobs that a new backup may share, because no sweep deletes them while the backup has its claim.
pub struct Stock {
    /// The blobs of the base are counted in it.
    pub inventory: Inventory,
    /// The backups that had a claim after the new one had its own.
    pub owners: BTreeSet<BackupId>,
}

impl Stock {
    /// Whether a blob of the base is in the target, and not known to be damaged.
    pub fn has(&self, blob: BlobName) -> bool {
        self.inventory.condition(blob) == Some(Condition::Good)
    }
}

/// Stores the blobs of one backup.
pub struct Uploader<'a> {
    archive: Archive<'a>,
    id: BackupId,
    /// `None` for a full backup.
    stock: Option<&'a Stock>,
    added_bytes: AtomicU64,
}

impl<'a> Uploader<'a> {
    pub fn new(archive: Archive<'a>, id: BackupId, stock: Option<&'a Stock>) -> Uploader<'a> {
        Uploader { archive, id, stock, added_bytes: AtomicU64::new(0) }
    }

    pub fn added_bytes(&self) -> u64 {
        self.added_bytes.load(Ordering::Relaxed)
    }

    /// Returns the name of a blob with this content. If one of the `damaged` blobs should have that content, it is mended.
    pub fn provide(&self, kind: BlobKind, content: Vec<u8>, damaged: &[BlobName]) -> Result<BlobName, BackupError> {
        let name = BlobName { owner: self.id, digest: kind.digest(&content), kind };
        let content = Spool::from(content);
        if let Some(&lost) = damaged.iter().find(|lost| lost.kind == kind && lost.digest == name.digest)
            && self.mend(lost, &content)
        {
            return Ok(lost);
        }
        let stocked = self.stock.and_then(|stock| stock.inventory.find_equal(name, &stock.owners));
        if let Some(stocked) = stocked.filter(|stocked| !damaged.contains(stocked)) {
            return Ok(stocked);
        }
        self.archive.objects.put(&self.archive.blob_name(name), &content)?;
        self.added_bytes.fetch_add(content.length_bytes(), Ordering::Relaxed);
        Ok(name)
    }

    /// Stores a lost blob under its old name, so that the earlier backups are whole again, too. Returns false if the
    /// content needs a new name.
    pub fn mend(&self, blob: BlobName, content: &Spool) -> bool {
        let archive = self.archive;
        let stored = archive.objects.put(&archive.blob_name(blob), content);
        // What has damaged the blob may damage it again.
        let checked = stored.and_then(|()| archive.blob(blob));
        if let Err(error) = checked.and_then(|_| archive.objects.delete(&archive.note_name(blob))) {
            log::debug!("a blob gets a new name: {error}");
            return false;
        }
        self.added_bytes.fetch_add(content.length_bytes(), Ordering::Relaxed);
        true
    }
}
