//! A node's two configurations: one for connections that it makes, one for those that it accepts.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, VerifierBuilderError, WebPkiClientVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use super::authority::Life;
use super::files::{FilesError, NodeIdentity, TlsPaths};
use super::peer::PeerNames;
use super::provider::provider;

/// A node's TLS client and server configurations.
#[derive(Clone)]
pub struct Configs {
    pub client: Arc<ClientConfig>,
    pub server: Arc<ServerConfig>,
    /// `servers` and `clients` are the certificate verifiers that the two configurations use in a handshake.
    pub(super) servers: Arc<WebPkiServerVerifier>,
    pub(super) clients: Arc<dyn ClientCertVerifier>,
    /// When the node's certificate expires.
    pub not_after: SystemTime,
    /// Two validity periods: of the chain's first certificate to expire, and of the last authority to expire.
    pub(super) lives: [Life; 2],
    /// The node's names in its certificate.
    pub names: PeerNames,
    /// When a newer revocation list is due. The old lists stay in force after that.
    pub crl_next_update: Option<SystemTime>,
    /// The [serial numbers of removed nodes](TlsPaths::removed). A handshake accepts them, so that such a host can learn of its removal.
    pub(super) removed: BTreeSet<String>,
}

impl Configs {
    /// Builds the configurations from the files. Fails if a file is unusable, or a certificate is not valid at `now`.
    pub fn load(paths: &TlsPaths, now: SystemTime) -> Result<Configs, FilesError> {
        let identity = NodeIdentity::load(paths, now)?;
        Configs::new(&identity, paths.read_removed()).map_err(|source| match (&paths.crl, source) {
            (Some(path), VerifierBuilderError::InvalidCrl(_)) => FilesError::RevocationList { path: path.clone() },
            (_, source) => FilesError::Verifier { path: paths.ca.clone(), source },
        })
    }

    /// Builds the configurations from a loaded identity.
    ///
    /// If there are revocation lists, the verifiers by default refuse a certificate whose authority has no list. An
    /// overdue list stays in force, because stopping all replication for lack of a newer list would be worse.
    fn new(identity: &NodeIdentity, removed: BTreeSet<String>) -> Result<Configs, VerifierBuilderError> {
        let provider = Arc::new(provider());
        let shown = Arc::new(SingleCertAndKey::from(identity.certified_key.clone()));

        let servers = WebPkiServerVerifier::builder_with_provider(identity.roots.clone(), provider.clone())
            .with_crls(identity.crls.iter().cloned())
            .build()?;
        let mut client = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])
            .expect("the provider has suites of TLS 1.3")
            .with_webpki_verifier(servers.clone())
            .with_client_cert_resolver(shown.clone());
        client.alpn_protocols = ALPNS.map(<[u8]>::to_vec).to_vec();
        client.resumption = Resumption::disabled();

        let clients = WebPkiClientVerifier::builder_with_provider(identity.roots.clone(), provider.clone())
            .with_crls(identity.crls.iter().cloned())
            .build()?;
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .expect("the provider has suites of TLS 1.3")
            .with_client_cert_verifier(clients.clone())
            .with_cert_resolver(shown);
        server.alpn_protocols = ALPNS.map(<[u8]>::to_vec).to_vec();
        server.ignore_client_order = true;
        server.send_tls13_tickets = 0;
        server.session_storage = Arc::new(NoServerSessionStorage {});

        Ok(Configs {
            client: Arc::new(client),
            server: Arc::new(server),
            servers,
            clients,
            not_after: identity.not_after,
            lives: [identity.life, identity.authority_life],
            names: identity.names.clone(),
            crl_next_update: identity.crl_next_update,
            removed,
        })
    }
}

impl NodeIdentity {
    /// Whether nodes that trust the same authorities accept the certificate at `now`.
    pub fn is_accepted(&self, now: SystemTime) -> bool {
        are_accepted(self.roots.clone(), &self.certified_key.cert, now)
    }
}

/// Whether nodes that trust this authority alone accept the certificate at `now`.
pub fn accepts(authority: &CertificateDer<'_>, certificate: &CertificateDer<'_>, now: SystemTime) -> bool {
    let mut roots = RootCertStore::empty();
    let is_usable = roots.add(authority.clone().into_owned()).is_ok();
    is_usable && are_accepted(Arc::new(roots), std::slice::from_ref(certificate), now)
}

fn are_accepted(roots: Arc<RootCertStore>, chain: &[CertificateDer<'_>], now: SystemTime) -> bool {
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, Arc::new(provider())).build();
    let now = UnixTime::since_unix_epoch(now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default());
    let (Ok(verifier), Some((own, others))) = (verifier, chain.split_first()) else { return false };
    verifier.verify_client_cert(own, others, now).is_ok()
}

impl fmt::Debug for Configs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Configs { names, not_after, .. } = self;
        f.debug_struct("Configs").field("names", names).field("not_after", not_after).finish_non_exhaustive()
    }
}

/// The base application protocol (ALPN). Both ends must agree on this protocol or on `ALPN_5`.
pub const ALPN: &[u8] = b"sealblk/1";
/// The application protocol that nodes agree on if both speak version 5 of the replication protocol.
pub const ALPN_5: &[u8] = b"sealblk/5";
/// The application protocols to offer, in order of preference.
pub(super) const ALPNS: [&[u8]; 2] = [ALPN_5, ALPN];

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair};
    use rustls::pki_types::pem::PemObject;

    use super::super::authority::Authority;
    use super::*;

    /// People may give a new authority the name of the old one.
    #[test]
    fn authority_of_the_same_name_is_another_one() {
        let life = Life::from_now(SystemTime::now(), Duration::from_secs(3600));
        let authority = || {
            let key = KeyPair::generate().unwrap();
            let mut parameters = CertificateParams::default();
            parameters.distinguished_name.push(DnType::CommonName, "sealblk nodes");
            parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
            let certificate = parameters.self_signed(&key).unwrap().pem();
            Authority::from_pem(&certificate, &key.serialize_pem()).unwrap()
        };
        let (old, new) = (authority(), authority());
        let issued = old.issue(&["node-a".to_owned()], life).unwrap();
        let issued = CertificateDer::from(issued.certificate_der());
        let der = |authority: &Authority| CertificateDer::from_pem_slice(authority.certificate().as_bytes()).unwrap();
        assert!(accepts(&der(&old), &issued, SystemTime::now()));
        assert!(!accepts(&der(&new), &issued, SystemTime::now()));
        assert!(!accepts(&der(&old), &issued, life.end + Duration::from_secs(2)));
    }
}
