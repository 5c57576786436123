//! The record by which a site says that it signs deeds.
//!
//! A node can delete a deed before any drive has it. So a missing deed allows no deletion, apart from those that this record lists.
//! A node can change the record, too. So each host keeps its digest, and its drive has no other list.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::digest_of;
use view_store::ViewStoreError;
use view_store::dump::Dump;
use view_store::site::{RecordKind, SiteStore};

/// The content of the record.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Signing {
    /// The volumes that were deleted before the site began to sign.
    pub earlier_deletions: BTreeSet<Uuid>,
}

impl Signing {
    /// Reads the record that a drive has. The list in etcd is not believed. `None` for a site that does not sign.
    pub fn read(on_drive: &Dump, site: &mut dyn SiteStore) -> Result<Option<Signing>, ViewStoreError> {
        Ok(match on_drive.record(RecordKind::Site, SIGNING) {
            Some(record) => Some(serde_json::from_str(record).unwrap_or_default()),
            None => site.get(RecordKind::Site, SIGNING)?.map(|_| Signing::default()),
        })
    }
}

/// Whether the site of a dump signs deeds.
pub fn has_begun(dump: &Dump) -> bool {
    dump.record(RecordKind::Site, SIGNING).is_some()
}

/// The digest of the record in a dump.
pub fn signing_digest(dump: &Dump) -> Option<String> {
    dump.record(RecordKind::Site, SIGNING).map(|record| digest_of(record.as_bytes()))
}

/// Gives a dump a record that allows no deletion.
pub fn allow_no_earlier_deletion(dump: &mut Dump) {
    let record = serde_json::to_string(&Signing::default()).expect("a list of ids");
    dump.set_record(RecordKind::Site, SIGNING, record);
}

/// Lets a site sign deeds. A host of release 0.9.0 would rename and delete volumes against them.
pub fn begin_signing(site: &mut dyn SiteStore) -> Result<(), ViewStoreError> {
    let deleted = site.views()?.views.into_iter().filter(|view| view.is_deleted() || view.is_kept);
    let signing = Signing { earlier_deletions: deleted.map(|view| view.volume).collect() };
    site.put(RecordKind::Site, SIGNING, &serde_json::to_vec(&signing).expect("a list of ids"))
}

/// The name of the record.
pub(super) const SIGNING: &str = "deeds";
