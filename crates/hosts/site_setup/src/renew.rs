//! Renews the certificates of nodes, and the site's authority.
//!
//! A host with the authority's key needs no etcd for that, as etcd is out of reach once the certificates have expired. Such
//! a host also signs the certificates of the hosts for storage only again, and leaves the results in etcd.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use crate::files::{self, PUBLIC};
use crate::host_state::HostState;
use crate::local_etcd::LocalEtcd;
use crate::memory::Memory;
use crate::node::HostAddress;
use crate::record::HostRecord;
use crate::roster::Roster;
use crate::secrets::{self, AUTHORITY_LIFE, DAY, NodeCertificate, certificate_paths};
use crate::{SiteError, SiteFiles, SiteNode, install, replace_ca, revocation, trust};
use host_disks::Host;
use tls::Configs;
use tls::authority::Authority;
use tls::certificate::Certificate;
use view_store::site::{RecordKind, SiteStore};

/// The record with a new certificate for a host that cannot sign. Both fields are in PEM.
#[derive(Serialize, Deserialize)]
struct Offer {
    certificate: String,
    authority: String,
}

/// Gives sealblk and etcd on this host a new certificate, and returns when that ends.
pub fn renew(host: &Host) -> Result<SystemTime, SiteError> {
    let files = SiteFiles::new(&host.root);
    let node = HostRecord::member(&files)?.node;
    let _lock = files.lock()?;
    renew_own(&files, &node)?;
    let installed = Configs::load(&certificate_paths(&files.certificate()), SystemTime::now())?;
    Ok(installed.not_after)
}

pub(crate) fn renew_own(files: &SiteFiles, node: &SiteNode) -> Result<(), SiteError> {
    let certificate = NodeCertificate::issue(&lasting_authority(files)?, node)?;
    install::install_certificate(files, &certificate)
}

/// Renews this host's certificate if it ends soon or lacks the host's address, and the host can sign.
pub(crate) fn renew_own_if_due(files: &SiteFiles, node: &SiteNode) -> Result<(), SiteError> {
    if !secrets::has_authority(files)? {
        return Ok(());
    }
    let own = secrets::own_certificate(files)?;
    if ends_soon(&own) || !own.has_name(&node.address.to_string()) {
        renew_own(files, node)?;
        log::info!("renewed this host's certificate");
    }
    Ok(())
}

/// Reads the authority, and renews it first if a new certificate would outlast it.
fn lasting_authority(files: &SiteFiles) -> Result<Authority, SiteError> {
    let mut authority = secrets::read_authority(files)?;
    let now = SystemTime::now();
    if authority.life().end < now + AUTHORITY_LIFE_MIN {
        match authority.renewed(now + AUTHORITY_LIFE) {
            Ok(renewed) => authority = renewed,
            // A new certificate still helps, unless the present one lasts as long as the authority.
            Err(_) if secrets::own_certificate(files)?.life.end + DAY < authority.life().end => return Ok(authority),
            Err(error) => return Err(error.into()),
        }
        trust::add(files, &secrets::certificate_of(&authority))?;
        secrets::write_authority(files, &authority)?;
        log::info!("renewed the site's authority");
    }
    Ok(authority)
}

/// Signs the certificates of the hosts that cannot do so themselves, if they are due.
///
/// The key and the DNS names stay those of a certificate that the site has made. So a false record gains nothing.
pub(crate) fn offer_to_others(files: &SiteFiles, roster: &Roster, store: &mut dyn SiteStore) -> Result<(), SiteError> {
    let memory = Memory::read(files)?;
    // The thief of the earlier authority could show a certificate for any node.
    if !secrets::has_authority(files)? || memory.handover.is_some() {
        return Ok(());
    }
    for (name, state) in roster.states() {
        let Some(state) = state.filter(|state| !state.can_sign) else { continue };
        let Some(present) = state.certificate() else { continue };
        let is_ours = trust::trusted(files)?.iter().any(|trusted| present.is_from(trusted));
        if !is_ours
            || !present.has_name(name.as_str())
            || roster.is_revoked(&present)
            || revocation::is_remembered(&memory, &present)
        {
            continue;
        }
        let authority = lasting_authority(files)?;
        let signer = secrets::certificate_of(&authority);
        let is_successor = replace_ca::successor(roster).is_some_and(|next| next.key_id == signer.key_id);
        let names = names_for(&present, &state);
        let is_good = |certificate: &Certificate| {
            let lasts = !ends_soon(certificate) || certificate.life.end + DAY >= signer.life.end;
            let is_from_signer = !is_successor || certificate.is_from(&signer);
            lasts && is_from_signer && certificate.key_id == present.key_id && certificate.names == names
        };
        let offered = offer_for(roster, name.as_str()).and_then(|offer| Certificate::parse(&offer.certificate));
        if is_good(&present) || offered.as_ref().is_some_and(is_good) {
            continue;
        }
        let certificate = authority.sign_again(&present, &names, secrets::life_under(&authority)?)?;
        let offer = serde_json::to_vec(&Offer { certificate, authority: signer.pem }).expect("a record of strings");
        store.put(RecordKind::Certificate, name.as_str(), &offer)?;
        log::info!("signed a new certificate for node {name}");
    }
    Ok(())
}

/// Installs the certificate that another host has signed for this one, if there is one.
pub(crate) fn accept_offer(
    files: &SiteFiles,
    node: &SiteNode,
    roster: &Roster,
    store: &mut dyn SiteStore,
) -> Result<(), SiteError> {
    let Some(offer) = offer_for(roster, node.name.as_str()) else { return Ok(()) };
    let own = secrets::own_certificate(files)?;
    if let [Some(offered), Some(authority)] = [&offer.certificate, &offer.authority].map(|pem| Certificate::parse(pem))
        && offered.key_id == own.key_id
        && offered.life.end > SystemTime::now()
        && trust::trusted(files)?.iter().any(|trusted| trusted.key_id == authority.key_id && offered.is_from(trusted))
    {
        trust::add(files, &authority)?;
        let of_etcd = certificate_paths(&files.etcd_certificate()).cert;
        files::write(&of_etcd, &offered.pem, PUBLIC, Some(&LocalEtcd::user()?))?;
        files::write(&certificate_paths(&files.certificate()).cert, &offered.pem, PUBLIC, None)?;
        log::info!("installed the new certificate that another host has signed");
    }
    Ok(store.remove(RecordKind::Certificate, node.name.as_str())?)
}

fn offer_for(roster: &Roster, node: &str) -> Option<Offer> {
    serde_json::from_str(roster.dump.record(RecordKind::Certificate, node)?).ok()
}

/// The names of a certificate, with the IP address that its host has now.
fn names_for(certificate: &Certificate, state: &HostState) -> Vec<String> {
    let is_ip = |name: &str| matches!(name.parse(), Ok(HostAddress::Ip(_)));
    let mut names = certificate.names.clone();
    if is_ip(&state.address) && !certificate.has_name(&state.address) {
        names.retain(|name| !is_ip(name));
        names.push(state.address.clone());
    }
    names
}

fn ends_soon(certificate: &Certificate) -> bool {
    certificate.life.end < SystemTime::now() + CERTIFICATE_LIFE_MIN
}

/// A host can be off for so long, and still have a valid certificate.
const CERTIFICATE_LIFE_MIN: Duration = DAY.saturating_mul(270);
const AUTHORITY_LIFE_MIN: Duration = DAY.saturating_mul(2 * 365);
