//! The authorities that sealblk and etcd trust on this host.

use crate::files::{self, PUBLIC};
use crate::local_etcd::LocalEtcd;
use crate::secrets::certificate_paths;
use crate::{SiteError, SiteFiles};
use tls::certificate::Certificate;

pub(crate) fn trusted(files: &SiteFiles) -> Result<Vec<Certificate>, SiteError> {
    let text = files::read(&certificate_paths(&files.certificate()).ca)?;
    Ok(Certificate::parse_all(&text.unwrap_or_default()))
}

/// Whether an authority that this host trusts has signed a statement.
pub(crate) fn is_signed(files: &SiteFiles, statement: &str, signature: Option<&str>) -> Result<bool, SiteError> {
    let Some(signature) = signature else { return Ok(false) };
    Ok(trusted(files)?.iter().any(|authority| authority.has_signed(statement, signature)))
}

/// Trusts one more authority, or the later edition of one that is trusted.
pub(crate) fn add(files: &SiteFiles, authority: &Certificate) -> Result<(), SiteError> {
    let mut all = trusted(files)?;
    if all.iter().any(|known| known.key_id == authority.key_id && known.life.end >= authority.life.end) {
        return Ok(());
    }
    all.retain(|known| known.key_id != authority.key_id);
    all.push(authority.clone());
    set(files, &all)
}

/// Trusts these authorities, and no others.
pub(crate) fn set(files: &SiteFiles, authorities: &[Certificate]) -> Result<(), SiteError> {
    if trusted(files)? == authorities {
        return Ok(());
    }
    // etcd reads its authorities only when it starts.
    files::write(&files.restart_due(), "", PUBLIC, None)?;
    let text: String = authorities.iter().map(|authority| authority.pem.as_str()).collect();
    files::write(&certificate_paths(&files.etcd_certificate()).ca, &text, PUBLIC, Some(&LocalEtcd::user()?))?;
    files::write(&certificate_paths(&files.certificate()).ca, &text, PUBLIC, None)
}
