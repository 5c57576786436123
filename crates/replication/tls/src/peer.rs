//! The node names in a certificate.
//!
//! Only DNS names count. An IP address says where a node can be reached, not which node it is. A wildcard name would
//! match many nodes, so it is ignored. A certificate without a name, or with too many, is refused.

use std::time::{Duration, SystemTime};

use model::NodeName;
use rustls::pki_types::DnsName;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

/// The DNS names in a certificate, in lower case, and when it expires. There are 1 to [`NAMES_MAX`] names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerNames {
    names: Vec<String>,
    end: SystemTime,
}

/// A certificate does not name a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NamesError {
    /// The certificate cannot be parsed.
    #[error("the certificate is damaged: create a new one")]
    Damaged,
    /// The certificate has no DNS name, or only wildcard names.
    #[error(
        "the certificate names no node: create one with the node's name as a DNS name in its subject alternative names"
    )]
    None,
    /// The certificate has too many names.
    #[error("the certificate has more than {NAMES_MAX} DNS names: create one for a single node")]
    TooMany,
}

impl PeerNames {
    /// Reads the names of a certificate in DER.
    pub fn of(certificate: &[u8]) -> Result<PeerNames, NamesError> {
        let (_, certificate) = X509Certificate::from_der(certificate).map_err(|_| NamesError::Damaged)?;
        let end = time(certificate.validity().not_after.timestamp());
        let extension = certificate.subject_alternative_name().map_err(|_| NamesError::Damaged)?;
        let all = extension.map(|extension| extension.value.general_names.as_slice()).unwrap_or_default();
        let dns = all.iter().filter_map(|name| match name {
            GeneralName::DNSName(name) if !name.contains('*') => Some(name.to_ascii_lowercase()),
            _ => None,
        });
        let names: Vec<_> = dns.take(NAMES_MAX + 1).collect();
        match names.len() {
            0 => Err(NamesError::None),
            1..=NAMES_MAX => Ok(PeerNames { names, end }),
            _ => Err(NamesError::TooMany),
        }
    }

    /// Whether the certificate has this name, in upper or lower case.
    pub fn has(&self, name: &str) -> bool {
        self.names.iter().any(|own| own.eq_ignore_ascii_case(name))
    }

    /// All names.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.names.iter().map(String::as_str)
    }

    /// When the certificate expires.
    pub fn end(&self) -> SystemTime {
        self.end
    }
}

/// Whether `name` is a valid node name that a certificate can carry. An IP address is not, because TLS does not look
/// for an address among the DNS names of a certificate.
pub fn is_node_name(name: &str) -> bool {
    name.parse::<NodeName>().is_ok() && DnsName::try_from(name).is_ok()
}

/// Converts a certificate's timestamp, in seconds since 1970. Earlier times are clamped to 1970.
pub(super) fn time(seconds: i64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}

/// The maximum number of DNS names in a certificate.
pub const NAMES_MAX: usize = 32;

#[cfg(test)]
mod tests {
    use super::super::authority::{Authority, Life};
    use super::*;

    fn names(names: &[&str]) -> Result<PeerNames, NamesError> {
        let life = Life::from_now(SystemTime::now(), Duration::from_secs(3600));
        let authority = Authority::create(life).unwrap();
        let names: Vec<_> = names.iter().map(|name| (*name).to_owned()).collect();
        let issued = authority.issue(&names, life).unwrap();
        let read = PeerNames::of(issued.certificate_der());
        if let Ok(read) = &read {
            assert!(read.end() <= life.end && read.end() > life.end - Duration::from_secs(1));
        }
        read
    }

    #[test]
    fn only_dns_names_are_node_names() {
        let read = names(&["node-a", "Node-A.example", "10.0.0.1", "::1"]).unwrap();
        assert!(read.has("node-a") && read.has("NODE-A") && read.has("node-a.example"));
        assert!(!read.has("10.0.0.1") && !read.has("::1") && !read.has("example") && !read.has(""));
        assert_eq!(read.iter().collect::<Vec<_>>(), ["node-a", "node-a.example"]);
    }

    #[test]
    fn a_wildcard_name_means_no_node() {
        let read = names(&["*.example", "node-a"]).unwrap();
        assert!(!read.has("*.example") && !read.has("node-b.example") && read.has("node-a"));
        assert_eq!(names(&["*.example"]), Err(NamesError::None));
    }

    #[test]
    fn a_certificate_has_1_to_32_names() {
        let many: Vec<_> = (0..=NAMES_MAX).map(|index| format!("node-{index}")).collect();
        let many: Vec<_> = many.iter().map(String::as_str).collect();
        assert!(names(&many[..NAMES_MAX]).unwrap().has("node-31"));
        assert_eq!(names(&many), Err(NamesError::TooMany));
        assert_eq!(names(&["10.0.0.1"]), Err(NamesError::None));
        assert_eq!(names(&[]), Err(NamesError::None));
        assert_eq!(PeerNames::of(b"nonsense"), Err(NamesError::Damaged));
    }
}
