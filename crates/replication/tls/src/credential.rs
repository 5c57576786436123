//! Checks a peer's certificate again while its connection lasts.
//!
//! A handshake proves that a certificate is valid at that moment. Later it can expire, be revoked, or lose its
//! authority, and TLS does not notice. So writers and replicas keep a [`CheckedCredential`] with each connection and
//! check it regularly. That is cheap: signatures are verified only after this node has read its files again, or when
//! the certificate has expired.

use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::configs::Configs;
use super::error::Reason;
use super::peer::time;

/// The certificates that a peer has shown in its handshake.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Credential {
    /// The certificate chain, with the peer's own certificate first.
    chain: Vec<CertificateDer<'static>>,
    /// The name that this node wanted to reach. `None` for a peer that connected to this node.
    called: Option<ServerName<'static>>,
    end: SystemTime,
}

impl Credential {
    /// Records a certificate chain that the handshake has already verified.
    pub(super) fn new(chain: &[CertificateDer<'_>], called: Option<ServerName<'static>>) -> Credential {
        let chain: Vec<_> = chain.iter().map(|certificate| certificate.clone().into_owned()).collect();
        // A certificate that cannot be parsed here was valid for TLS, or was not needed.
        let end = chain.iter().filter_map(|certificate| end(certificate)).min().unwrap_or(SystemTime::UNIX_EPOCH);
        Credential { chain, called, end }
    }

    /// The earliest expiry time in the chain.
    pub fn end(&self) -> SystemTime {
        self.end
    }

    /// Whether the peer has connected to this node with the certificate of a removed node.
    pub fn is_of_removed_node(&self, configs: &Configs) -> bool {
        if configs.removed.is_empty() || self.called.is_some() {
            return false;
        }
        let own = self.chain.first().and_then(|der| X509Certificate::from_der(der).ok());
        own.is_some_and(|(_, own)| configs.removed.contains(&super::certificate::serial_of(&own)))
    }

    /// Checks whether a handshake with these configurations would accept the certificates at `now`.
    pub fn check(&self, configs: &Configs, now: SystemTime) -> Result<(), Reason> {
        let (own, others) = self.chain.split_first().ok_or(Reason::NoCertificate)?;
        if self.is_of_removed_node(configs) {
            return Err(rustls::Error::from(rustls::CertificateError::Revoked).into());
        }
        let now = UnixTime::since_unix_epoch(now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default());
        match &self.called {
            Some(name) => configs.servers.verify_server_cert(own, others, name, &[], now).map(|_verified| ())?,
            None => configs.clients.verify_client_cert(own, others, now).map(|_verified| ())?,
        }
        Ok(())
    }
}

impl fmt::Debug for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credential").field("called", &self.called).field("end", &self.end).finish_non_exhaustive()
    }
}

/// A credential, and the configurations with which it was last checked.
#[derive(Clone, Debug)]
pub struct CheckedCredential {
    credential: Arc<Credential>,
    checked_with: Arc<Configs>,
}

impl CheckedCredential {
    /// Wraps a credential that was just verified in a handshake with `configs`.
    pub fn new(credential: Arc<Credential>, configs: Arc<Configs>) -> CheckedCredential {
        CheckedCredential { credential, checked_with: configs }
    }

    pub fn credential(&self) -> &Arc<Credential> {
        &self.credential
    }

    /// Whether the last check was made with these configurations.
    pub fn is_by(&self, configs: &Arc<Configs>) -> bool {
        Arc::ptr_eq(&self.checked_with, configs)
    }

    /// Whether the credential must be checked again.
    pub fn is_due(&self, current: &Arc<Configs>, now: SystemTime) -> bool {
        !self.is_by(current) || now >= self.credential.end
    }

    /// Notes that a check with these configurations has succeeded.
    pub fn passed(&mut self, current: &Arc<Configs>) {
        self.checked_with = current.clone();
    }
}

fn end(certificate: &[u8]) -> Option<SystemTime> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    Some(time(certificate.validity().not_after.timestamp()))
}

#[cfg(test)]
mod tests {
    use super::super::authority::Issued;
    use super::super::files::TlsPaths;
    use super::super::fixture::{Fixture, HOUR, configs, life};
    use super::*;

    fn credential(issued: &Issued, called: Option<&str>) -> Credential {
        let chain = [CertificateDer::from(issued.certificate_der().to_vec())];
        Credential::new(&chain, called.map(|name| ServerName::try_from(name.to_owned()).unwrap()))
    }

    #[test]
    fn a_credential_is_refused_once_it_is_expired_revoked_or_without_authority() {
        let fixture = Fixture::create();
        let issued = fixture.issue("node-b");
        let own = fixture.node("node-a");
        let crl = Some(fixture.write("crl", fixture.revoke(&[&issued])));
        let others = Fixture::create();
        for called in [None, Some("node-b")] {
            let credential = credential(&issued, called);
            let now = SystemTime::now();
            let check = |paths: &TlsPaths, now| credential.check(&configs(paths), now);
            check(&own, now).unwrap();
            assert!(credential.end() > now + HOUR / 2 && credential.end() <= life().end);
            assert!(matches!(check(&own, credential.end() + HOUR), Err(Reason::Expired)));
            let revoking = TlsPaths { crl: crl.clone(), ..own.clone() };
            assert!(matches!(check(&revoking, now), Err(Reason::Revoked)));
            assert!(matches!(check(&others.node("node-a"), now), Err(Reason::UnknownAuthority)));
        }
        let other = credential(&issued, Some("node-c"));
        assert!(matches!(other.check(&configs(&own), SystemTime::now()), Err(Reason::WrongName { .. })));
    }

    #[test]
    fn a_check_is_due_when_the_files_have_changed_or_the_certificate_has_expired() {
        let fixture = Fixture::create();
        let [first, second] = [0, 1].map(|_| Arc::new(configs(&fixture.node("node-a"))));
        let credential = Arc::new(credential(&fixture.issue("node-b"), None));
        let now = SystemTime::now();
        let mut checked = CheckedCredential::new(credential.clone(), first.clone());
        assert!(!checked.is_due(&first, now));
        assert!(checked.is_due(&second, now));
        checked.passed(&second);
        assert!(!checked.is_due(&second, now));
        assert!(checked.is_due(&second, credential.end()));
    }
}
