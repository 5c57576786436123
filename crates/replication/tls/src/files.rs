//! Reads a node's certificate, its key, and the authorities that it trusts, from PEM files.
//!
//! Mistakes that would make every handshake fail are found here, and the error names the file: a key that belongs to
//! another certificate, a certificate that has expired or is not for both ends of a connection, an empty revocation
//! list. A file of more than [`PEM_MEBIBYTES_MAX`] MiB is not read.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use rustls::RootCertStore;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls::server::VerifierBuilderError;
use rustls::sign::CertifiedKey;
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};

use super::authority::Life;
use super::expiry;
use super::peer::{NamesError, PeerNames, time};
use process::sandbox::helper;
use process::small_file::{self, Content, PEM_MEBIBYTES_MAX};

/// The paths of a node's files, all in PEM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsPaths {
    /// The certificate chain, with the node's own certificate first.
    pub cert: PathBuf,
    pub key: PathBuf,
    /// The authorities that the node trusts.
    pub ca: PathBuf,
    /// The certificate revocation lists. If given, the file must contain a list for every authority.
    pub crl: Option<PathBuf>,
}

impl TlsPaths {
    /// The optional file beside the authorities with the serial numbers of removed nodes, a line each.
    pub fn removed(&self) -> PathBuf {
        self.ca.with_file_name("removed-serials")
    }

    /// The serial numbers of removed nodes. The service of a site keeps that file, and other hosts have none.
    pub(super) fn read_removed(&self) -> BTreeSet<String> {
        let Ok(content) = read(&self.removed()) else { return BTreeSet::new() };
        String::from_utf8_lossy(&content).split_whitespace().map(str::to_owned).collect()
    }
}

/// A node's certificate, key, trusted authorities and revocation lists, which were valid when they were loaded.
pub struct NodeIdentity {
    pub(super) certified_key: Arc<CertifiedKey>,
    pub(super) roots: Arc<RootCertStore>,
    pub(super) crls: Vec<CertificateRevocationListDer<'static>>,
    pub(super) names: PeerNames,
    pub(super) not_after: SystemTime,
    /// The validity period of the certificate in the chain that expires first.
    pub(super) life: Life,
    /// The validity period of the authority that expires last.
    pub(super) authority_life: Life,
    pub(super) crl_next_update: Option<SystemTime>,
}

/// A file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FilesError {
    /// A file is missing or cannot be read.
    #[error("cannot read {}: {source}: check its path and permissions", .path.display())]
    Read { path: PathBuf, source: io::Error },
    /// A file holds no certificate.
    #[error("{} has no certificate in PEM: check that it is the right file", .path.display())]
    NoCertificate { path: PathBuf },
    /// A certificate cannot be parsed.
    #[error("a certificate in {} is damaged: replace the file", .path.display())]
    Damaged { path: PathBuf },
    /// A file holds no private key.
    #[error("{} has no private key in PEM: check that it is the right file", .path.display())]
    NoKey { path: PathBuf },
    /// TLS cannot use a key of this kind.
    #[error("TLS cannot use the kind of private key in {}: create one of ECDSA over P-256", .path.display())]
    KeyKind { path: PathBuf },
    /// The key belongs to another certificate.
    #[error("the private key in {} does not fit the certificate in {}: replace both files", .key.display(), .cert.display())]
    Mismatch { key: PathBuf, cert: PathBuf },
    /// A certificate has expired.
    #[error("a certificate in {} has expired ({end}): renew it", .path.display())]
    Expired { path: PathBuf, end: String },
    /// A certificate is not valid yet.
    #[error("a certificate in {} is not valid before {begin}: check this host's clock", .path.display())]
    Early {
        path: PathBuf,
        /// The time at which the certificate becomes valid.
        begin: String,
    },
    /// The certificate's key usage does not allow both client and server authentication.
    #[error("the certificate in {} is not for both clients and servers: create one with both usages", .path.display())]
    Purpose { path: PathBuf },
    /// The certificate has no name of a node.
    #[error("{}: {source}", .path.display())]
    Names { path: PathBuf, source: NamesError },
    /// TLS cannot use a certificate as that of an authority.
    #[error("{} has a certificate that is not an authority's: {source}: check that it is the right file", .path.display())]
    Authority { path: PathBuf, source: rustls::Error },
    /// A file holds no revocation list.
    #[error("{} has no revocation list in PEM: check the file, or leave out --tls-crl", .path.display())]
    NoRevocationList { path: PathBuf },
    /// A revocation list cannot be used.
    #[error("a revocation list in {} is damaged or of an unknown kind: replace the file", .path.display())]
    RevocationList { path: PathBuf },
    /// TLS cannot check certificates with these authorities.
    #[error("{} cannot be used to check certificates: {source}: replace the file", .path.display())]
    Verifier { path: PathBuf, source: VerifierBuilderError },
}

impl NodeIdentity {
    /// Reads and checks the files. Fails if a file is unusable, or a certificate is not valid at `now`.
    pub fn load(paths: &TlsPaths, now: SystemTime) -> Result<NodeIdentity, FilesError> {
        let chain = certificates(&paths.cert)?;
        let first = chain.first().ok_or_else(|| FilesError::NoCertificate { path: paths.cert.clone() })?;
        let names = PeerNames::of(first).map_err(|source| FilesError::Names { path: paths.cert.clone(), source })?;
        check_purpose(&paths.cert, first)?;
        let mut not_after = names.end();
        for certificate in &chain {
            not_after = not_after.min(check_time(&paths.cert, certificate, now)?);
        }
        let life = chain.iter().filter_map(|certificate| expiry::life(certificate)).min_by_key(|life| life.end);
        let life = life.ok_or_else(|| FilesError::Damaged { path: paths.cert.clone() })?;
        let key = private_key(&paths.key)?;
        let key =
            aws_lc_rs::sign::any_supported_type(&key).map_err(|_| FilesError::KeyKind { path: paths.key.clone() })?;
        let certified_key = CertifiedKey::new(chain, key);
        certified_key
            .keys_match()
            .map_err(|_| FilesError::Mismatch { key: paths.key.clone(), cert: paths.cert.clone() })?;
        let (crls, crl_next_update) = match &paths.crl {
            Some(path) => revocation_lists(path)?,
            None => (Vec::new(), None),
        };
        let (roots, authority_life) = roots(&paths.ca, now)?;
        Ok(NodeIdentity {
            certified_key: Arc::new(certified_key),
            roots: Arc::new(roots),
            crls,
            names,
            not_after,
            life,
            authority_life,
            crl_next_update,
        })
    }

    /// The node's names in its certificate.
    pub fn names(&self) -> &PeerNames {
        &self.names
    }

    /// The earliest expiry time in the chain.
    pub fn not_after(&self) -> SystemTime {
        self.not_after
    }
}

/// Checks that a file is usable as a node's bundle of trusted authorities.
pub fn check_authorities(path: &Path, now: SystemTime) -> Result<(), FilesError> {
    roots(path, now).map(drop)
}

impl fmt::Debug for NodeIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let NodeIdentity { names, not_after, .. } = self;
        f.debug_struct("Identity").field("names", names).field("not_after", not_after).finish_non_exhaustive()
    }
}

/// Loads the authorities in a file. Also returns the validity period of the authority that expires last. At least one
/// authority must be valid at `now`.
///
/// An expired authority is skipped: after a renewal, the old authority stays in the file for a while. An authority that
/// is not valid yet is included, because the file is not read again when that authority becomes valid. The certificates
/// that it has signed have their own dates.
fn roots(path: &Path, now: SystemTime) -> Result<(RootCertStore, Life), FilesError> {
    let mut roots = RootCertStore::empty();
    let mut last: Option<Life> = None;
    let mut refusal = Some(FilesError::NoCertificate { path: path.to_owned() });
    for certificate in certificates(path)? {
        match check_time(path, &certificate, now) {
            Ok(_) => refusal = None,
            Err(early @ FilesError::Early { .. }) => refusal = refusal.map(|_| early),
            Err(error) => {
                refusal = refusal.map(|_| error);
                continue;
            }
        }
        last = last.into_iter().chain(expiry::life(&certificate)).max_by_key(|life| life.end);
        roots.add(certificate).map_err(|source| FilesError::Authority { path: path.to_owned(), source })?;
    }
    match (refusal, last) {
        (Some(refusal), _) => Err(refusal),
        (None, Some(last)) => Ok((roots, last)),
        (None, None) => Err(FilesError::NoCertificate { path: path.to_owned() }),
    }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, FilesError> {
    let content = read(path)?;
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&content).collect();
    let all = all.map_err(|_| FilesError::Damaged { path: path.to_owned() })?;
    if !all.is_empty() && all.len() < certificate_ends(&content) {
        log::warn!("a certificate in {} is ignored: it has to begin with -----BEGIN CERTIFICATE-----", path.display());
    }
    Ok(all)
}

/// Counts the PEM lines that end a certificate of any kind, to detect skipped sections: the parser skips a section
/// whose first line it does not know.
fn certificate_ends(content: &[u8]) -> usize {
    let lines = content.split(|byte| *byte == b'\n');
    lines.filter(|line| line.starts_with(b"-----END ") && line.ends_with(b"CERTIFICATE-----")).count()
}

fn private_key(path: &Path) -> Result<PrivateKeyDer<'static>, FilesError> {
    PrivateKeyDer::from_pem_slice(&read(path)?).map_err(|_| FilesError::NoKey { path: path.to_owned() })
}

/// The revocation lists in a file, and the earliest time at which one of them is due for an update.
type RevocationLists = (Vec<CertificateRevocationListDer<'static>>, Option<SystemTime>);

/// Loads the revocation lists in a file. A file without a list is an error, because then nothing would be checked.
fn revocation_lists(path: &Path) -> Result<RevocationLists, FilesError> {
    lists_of(path, &read(path)?)
}

pub(super) fn lists_of(path: &Path, content: &[u8]) -> Result<RevocationLists, FilesError> {
    let refused = || FilesError::RevocationList { path: path.to_owned() };
    let lists: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(content).collect();
    let lists = lists.map_err(|_| refused())?;
    if lists.is_empty() {
        return Err(FilesError::NoRevocationList { path: path.to_owned() });
    }
    let mut next_update: Option<SystemTime> = None;
    for list in &lists {
        let (_, list) = CertificateRevocationList::from_der(list).map_err(|_| refused())?;
        let due = list.next_update().map(|due| time(due.timestamp()));
        next_update = next_update.into_iter().chain(due).min();
    }
    Ok((lists, next_update))
}

/// Checks that a certificate is valid now. Returns when it expires.
pub(super) fn check_time(path: &Path, certificate: &[u8], now: SystemTime) -> Result<SystemTime, FilesError> {
    let damaged = |_| FilesError::Damaged { path: path.to_owned() };
    let (_, certificate) = X509Certificate::from_der(certificate).map_err(damaged)?;
    let begin = certificate.validity().not_before;
    let end = certificate.validity().not_after;
    if time(end.timestamp()) <= now {
        return Err(FilesError::Expired { path: path.to_owned(), end: end.to_string() });
    }
    if time(begin.timestamp()) > now {
        return Err(FilesError::Early { path: path.to_owned(), begin: begin.to_string() });
    }
    Ok(time(end.timestamp()))
}

pub(super) fn check_purpose(path: &Path, certificate: &[u8]) -> Result<(), FilesError> {
    let damaged = || FilesError::Damaged { path: path.to_owned() };
    let (_, certificate) = X509Certificate::from_der(certificate).map_err(|_| damaged())?;
    match certificate.extended_key_usage().map_err(|_| damaged())? {
        Some(usage) if !(usage.value.client_auth && usage.value.server_auth) => {
            Err(FilesError::Purpose { path: path.to_owned() })
        }
        _ => Ok(()),
    }
}

fn read(path: &Path) -> Result<Content, FilesError> {
    let read = || {
        let file = match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => helper::open(path)?,
            opened => opened?,
        };
        Ok(small_file::as_plain_pem(&small_file::read_open(file, PEM_MEBIBYTES_MAX)?))
    };
    read().map_err(|source| FilesError::Read { path: path.to_owned(), source })
}

#[cfg(test)]
mod tests;
