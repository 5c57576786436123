//! Shuts removed nodes out of etcd, by a list of revoked certificates that etcd reads for each connection.
//!
//! A removed host that has the authority's key can make itself a new certificate. Only a [new authority](crate::replace_ca)
//! shuts such a host out.

use std::collections::BTreeSet;
use std::path::Path;

use crate::files::{self, PUBLIC};
use crate::host_state::HostState;
use crate::roster::Roster;
use crate::seating::Seating;
use crate::{SiteError, SiteFiles};
use tls::certificate::{revoked_serials, unsigned_revocation_list};
use view_store::site::{RecordKind, SiteStore};

/// Revokes the certificates of removed nodes that have no seat any more. A node that was added again gets its present
/// certificate back.
pub(crate) fn revoke_removed(roster: &Roster, seating: &Seating, store: &mut dyn SiteStore) -> Result<(), SiteError> {
    for name in roster.removed().filter(|name| seating.seat_named(name).is_none()) {
        let Some(state) = HostState::of(&roster.dump, name) else { continue };
        for serial in state.serials.iter().filter(|serial| roster.dump.record(RecordKind::Revoked, serial).is_none()) {
            store.put(RecordKind::Revoked, serial, b"{}")?;
            log::info!("etcd refuses the certificate {serial} of the removed node {name} from now on");
        }
    }
    for certificate in roster.states().filter_map(|(_, state)| state?.certificate()) {
        if roster.is_revoked(&certificate) {
            store.remove(RecordKind::Revoked, &certificate.serial)?;
        }
    }
    Ok(())
}

/// The serial numbers that the site has revoked, and those in the lists that the setting `tls-crl` names.
pub(crate) fn revoked(roster: &Roster, own_lists: Option<&Path>) -> Result<BTreeSet<String>, SiteError> {
    let mut serials: BTreeSet<_> = roster.dump.records(RecordKind::Revoked).map(|(name, _)| name.to_owned()).collect();
    if let Some(file) = own_lists {
        serials.extend(revoked_serials(&files::read_present(file)?));
    }
    Ok(serials)
}

pub(crate) fn write_list(files: &SiteFiles, serials: &BTreeSet<String>) -> Result<(), SiteError> {
    files::write_bytes(&files.revocation_list(), &unsigned_revocation_list(serials.iter())?, PUBLIC)
}

/// Writes an empty list if there is none. Without the file, etcd refuses every connection.
pub(crate) fn create_missing_list(files: &SiteFiles) -> Result<(), SiteError> {
    if files::exists(&files.revocation_list())? { Ok(()) } else { write_list(files, &BTreeSet::new()) }
}
