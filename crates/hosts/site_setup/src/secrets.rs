//! The site's authority, its wrapping key, and the certificate of a node.

use std::path::Path;
use std::time::{Duration, SystemTime};

use nix::unistd::User;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::files::{self, NewFile, PUBLIC};
use crate::{SiteError, SiteFiles, SiteNode};
use crypto::xts::XtsKey;
use host_disks::lock;
use keys::saved::{self, new_wrapping_key};
use process::durable::OWNER_ONLY;
use process::small_file;
use tls::TlsPaths;
use tls::authority::{Authority, Life};
use tls::certificate::Certificate;

/// The certificate of a node, with its key and its authority, in PEM.
#[derive(Serialize, Deserialize)]
pub(crate) struct NodeCertificate {
    pub authority: String,
    pub certificate: String,
    #[serde(with = "crate::secret_text")]
    pub key: Zeroizing<String>,
}

/// The keys that all hosts of a site share, except for those that only store copies.
#[derive(Serialize, Deserialize)]
pub(crate) struct SiteKeys {
    /// The private key of the authority, in PEM.
    #[serde(with = "crate::secret_text")]
    pub authority_key: Zeroizing<String>,
    /// The content of the wrapping key's file.
    #[serde(with = "crate::secret_text")]
    pub wrapping_key: Zeroizing<String>,
}

impl NodeCertificate {
    /// Makes a certificate with the node's name and address.
    pub fn issue(authority: &Authority, node: &SiteNode) -> Result<NodeCertificate, SiteError> {
        let issued = authority.issue(&node.certified_names(), life_under(authority)?)?;
        Ok(NodeCertificate {
            authority: authority.certificate().to_owned(),
            certificate: issued.certificate,
            key: issued.key,
        })
    }

    /// Reads the files of a folder. `None` unless they are all there.
    pub fn read(dir: &Path) -> Result<Option<NodeCertificate>, SiteError> {
        let paths = certificate_paths(dir);
        let [Some(authority), Some(certificate), Some(key)] =
            [files::read(&paths.ca)?, files::read(&paths.cert)?, files::read(&paths.key)?]
        else {
            return Ok(None);
        };
        Ok(Some(NodeCertificate { authority: authority.to_string(), certificate: certificate.to_string(), key }))
    }

    /// Writes the files into a folder. A file of authorities that is there stays, as it may trust a successor, too.
    pub fn write(&self, dir: &Path, owner: Option<&User>) -> Result<(), SiteError> {
        files::make_folder(dir, 0o755)?;
        let paths = certificate_paths(dir);
        if !files::exists(&paths.ca)? {
            files::write(&paths.ca, &self.authority, PUBLIC, owner)?;
        }
        let key = NewFile { path: &paths.key, content: self.key.as_bytes(), mode: OWNER_ONLY };
        let certificate = NewFile { path: &paths.cert, content: self.certificate.as_bytes(), mode: PUBLIC };
        files::write_together(&[key, certificate], owner)
    }
}

impl SiteKeys {
    /// Reads the keys of this host.
    pub fn read(files: &SiteFiles, authority: &Authority) -> Result<SiteKeys, SiteError> {
        let ring = manager::wrapped_keys::load_ring(&files.wrapping_key())?;
        Ok(SiteKeys { authority_key: authority.key(), wrapping_key: saved::for_host(&ring.present)? })
    }

    /// The wrapping key itself.
    pub fn parse_wrapping_key(&self) -> Result<XtsKey, SiteError> {
        Ok(keys::parse(Path::new("the invitation"), self.wrapping_key.as_bytes())?)
    }

    /// Writes the files that are missing. No key is ever replaced.
    pub fn write(&self, files: &SiteFiles, authority_certificate: &str) -> Result<(), SiteError> {
        if !has_authority(files)? {
            write_authority(files, &Authority::from_pem(authority_certificate, &self.authority_key)?)?;
        }
        if !files::exists(&files.wrapping_key())? {
            write_key(files, &files.wrapping_key(), &self.wrapping_key)?;
        }
        Ok(())
    }
}

/// Makes the authority and the wrapping key of a new site, unless an interrupted command has made them.
pub(crate) fn create_missing_keys(files: &SiteFiles) -> Result<(), SiteError> {
    create_missing_authority(files)?;
    if !files::exists(&files.wrapping_key())? {
        let manifest = saved::for_host(&new_wrapping_key()?)?;
        write_key(files, &files.wrapping_key(), &manifest)?;
    }
    Ok(())
}

pub(crate) fn create_missing_authority(files: &SiteFiles) -> Result<(), SiteError> {
    if has_authority(files)? {
        return Ok(());
    }
    write_authority(files, &Authority::create(Life::from_now(SystemTime::now(), AUTHORITY_LIFE))?)
}

/// The life of a new certificate. It begins with that of the authority, so a clock that runs ahead does no harm.
pub(crate) fn life_under(authority: &Authority) -> Result<Life, SiteError> {
    let now = SystemTime::now();
    let Life { begin, end } = authority.life();
    if end <= now {
        return Err(SiteError::AuthorityExpired);
    }
    Ok(Life { begin, end: end.min(now + CERTIFICATE_LIFE) })
}

pub(crate) fn own_certificate(files: &SiteFiles) -> Result<Certificate, SiteError> {
    let path = certificate_paths(&files.certificate()).cert;
    let text = files::read_present(&path)?;
    Certificate::parse(&text).ok_or(tls::FilesError::NoCertificate { path }.into())
}

pub(crate) fn certificate_of(authority: &Authority) -> Certificate {
    Certificate::parse(authority.certificate()).expect("an authority has a certificate")
}

pub(crate) fn read_authority(files: &SiteFiles) -> Result<Authority, SiteError> {
    let file = files.root.authority_key();
    if !files::exists(&file)? {
        return Err(SiteError::NoAuthority { file });
    }
    keys::protection::lock_all_memory();
    let key = small_file::as_utf8(&keys::read_plain(&file)?);
    let certificate = files::read_present(&files.authority().join(AUTHORITY))?;
    Ok(Authority::from_pem(&certificate, str::from_utf8(&key).unwrap_or_default())?)
}

pub(crate) fn has_authority(files: &SiteFiles) -> Result<bool, SiteError> {
    files::exists(&files.root.authority_key())
}

/// Writes the key last, so that an authority with a key is whole.
pub(crate) fn write_authority(files: &SiteFiles, authority: &Authority) -> Result<(), SiteError> {
    let dir = files.authority();
    files::make_folder(&dir, 0o700)?;
    let file = files.root.authority_key();
    // This fails on a host whose keys are shut, which must keep the certificate of its key.
    let key = lock::stored_form(&files.root, &file, authority.key().as_bytes())?;
    files::write(&dir.join(AUTHORITY), authority.certificate(), PUBLIC, None)?;
    files::write_bytes(&file, &key, OWNER_ONLY)
}

fn write_key(files: &SiteFiles, file: &Path, plain: &str) -> Result<(), SiteError> {
    files::write_bytes(file, &lock::stored_form(&files.root, file, plain.as_bytes())?, OWNER_ONLY)
}

/// The files of a node's certificate in a folder.
pub(crate) fn certificate_paths(dir: &Path) -> TlsPaths {
    TlsPaths { cert: dir.join("cert.pem"), key: dir.join("key.pem"), ca: dir.join(AUTHORITY), crl: None }
}

const AUTHORITY: &str = "ca.pem";
pub(crate) const DAY: Duration = Duration::from_secs(24 * 3600);
pub(crate) const AUTHORITY_LIFE: Duration = DAY.saturating_mul(3652);
const CERTIFICATE_LIFE: Duration = DAY.saturating_mul(365);
