//! Reasons why a TLS connection fails, worded for the person who has to fix it.
//!
//! Two certificates are involved, and each message says which one is wrong. This node knows exactly what is wrong with
//! the peer's certificate. About this node's certificate, the peer only sends an alert (RFC 8446 §6.2):
//! [`Reason::Refused`]. In TLS 1.3 a client finishes its handshake before the server has seen the client's certificate,
//! so the alert arrives with the first read after the handshake. [`TlsError::after`] turns that late alert into the
//! same message.

use std::fmt;
use std::io;
use std::net::SocketAddr;

use rustls::{AlertDescription, CertificateError, PeerIncompatible};

use super::peer::NamesError;

/// There is no connection with a peer, or it has broken.
#[derive(Debug, thiserror::Error)]
#[error("no TLS connection with {peer}: {reason}")]
pub struct TlsError {
    pub peer: Peer,
    #[source]
    pub reason: Reason,
}

/// The other end of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The node that this one wanted to reach. `None` for a connection that was accepted.
    pub node: Option<String>,
    /// `None` if the connection was gone already.
    pub address: Option<SocketAddr>,
}

/// The reason why there is no connection.
#[derive(Debug, thiserror::Error)]
pub enum Reason {
    /// The peer has sent no certificate.
    #[error("it has no certificate: check its --tls-cert and --tls-key")]
    NoCertificate,
    /// This node does not trust the authority of the peer's certificate.
    #[error("its certificate is from another authority: give both nodes certificates of the same one")]
    UnknownAuthority,
    /// The peer's certificate has expired.
    #[error("its certificate has expired: renew it there, or check the clocks")]
    Expired,
    /// The peer's certificate is not valid yet.
    #[error("its certificate is not valid yet: check the clocks of both hosts")]
    NotYetValid,
    /// The peer's certificate has the name of another node.
    #[error("its certificate is for {}: check its address and its certificate", list(.presented))]
    WrongName {
        /// The first names in the certificate.
        presented: Vec<String>,
    },
    /// The peer's certificate has no name of a node.
    #[error(transparent)]
    Names(NamesError),
    /// The peer's certificate is on a revocation list.
    #[error("its certificate has been revoked: create another one, or remove the node")]
    Revoked,
    /// The authority of the peer's certificate has no revocation list here.
    #[error("the authority of its certificate has no revocation list here: add one of each authority")]
    RevocationUnknown,
    /// The key usage of the peer's certificate does not allow the peer's role, client or server.
    #[error("its certificate is not for both clients and servers: create one with both usages")]
    Purpose,
    /// The peer's certificate is invalid for another reason.
    #[error("its certificate is refused: {0}: create another one")]
    Certificate(#[source] Box<rustls::Error>),
    /// The peer has sent an alert, mostly about this node's certificate.
    #[error("it refuses us: {}", refusal(*.0))]
    Refused(AlertDescription),
    /// The peer does not support TLS 1.3.
    #[error("it does not speak TLS 1.3: check that it is a sealblk replica")]
    Version,
    /// The peer uses TLS for another protocol.
    #[error("it does not speak sealblk's protocol: check its address, and its version of sealblk")]
    Protocol,
    /// The peer does not use TLS at all.
    #[error("it does not speak TLS: check that the address and port are those of a sealblk replica")]
    NotTls,
    /// The handshake has taken too long.
    #[error("the TLS handshake took too long: check the network and the load of both hosts")]
    Timeout,
    /// The peer has closed the connection during the handshake.
    #[error("it closed the connection: see its log")]
    Closed,
    /// The name that this node wants to reach cannot be in a certificate.
    #[error("its name is no DNS name, so it cannot be in a certificate: rename the node")]
    NodeName,
    /// A system call on the socket has failed.
    #[error("{0}: check the network")]
    Network(#[source] io::Error),
    /// Another error of the TLS library.
    #[error("{0}: see the logs of both nodes")]
    Other(#[source] Box<rustls::Error>),
}

impl TlsError {
    /// Wraps an error that occurred on a connection after its handshake.
    pub fn after(peer: Peer, error: rustls::Error) -> TlsError {
        TlsError { peer, reason: error.into() }
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.node, &self.address) {
            (Some(node), Some(address)) => write!(f, "node {node} at {address}"),
            (Some(node), None) => write!(f, "node {node}"),
            (None, Some(address)) => address.fmt(f),
            (None, None) => f.write_str("a peer that has disconnected"),
        }
    }
}

impl From<rustls::Error> for Reason {
    fn from(error: rustls::Error) -> Reason {
        match error {
            rustls::Error::NoCertificatesPresented => Reason::NoCertificate,
            rustls::Error::InvalidCertificate(why) => why.into(),
            rustls::Error::AlertReceived(AlertDescription::ProtocolVersion) => Reason::Version,
            rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol) => Reason::Protocol,
            rustls::Error::AlertReceived(alert) => Reason::Refused(alert),
            rustls::Error::NoApplicationProtocol => Reason::Protocol,
            rustls::Error::PeerIncompatible(
                PeerIncompatible::Tls12NotOffered
                | PeerIncompatible::Tls12NotOfferedOrEnabled
                | PeerIncompatible::ServerDoesNotSupportTls12Or13
                | PeerIncompatible::ServerTlsVersionIsDisabledByOurConfig
                | PeerIncompatible::SupportedVersionsExtensionRequired,
            ) => Reason::Version,
            rustls::Error::InvalidMessage(_) => Reason::NotTls,
            error => Reason::Other(Box::new(error)),
        }
    }
}

impl From<CertificateError> for Reason {
    fn from(error: CertificateError) -> Reason {
        match error {
            // If the peer's authority has the name of ours but another key, the signature is bad.
            CertificateError::UnknownIssuer | CertificateError::BadSignature => Reason::UnknownAuthority,
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => Reason::Expired,
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => Reason::NotYetValid,
            CertificateError::NotValidForNameContext { presented, .. } => {
                let names = presented.iter().filter_map(|name| plain_name(name)).take(NAMES_SHOWN_MAX);
                Reason::WrongName { presented: names.map(str::to_owned).collect() }
            }
            CertificateError::NotValidForName => Reason::WrongName { presented: Vec::new() },
            CertificateError::Revoked => Reason::Revoked,
            CertificateError::UnknownRevocationStatus
            | CertificateError::ExpiredRevocationList
            | CertificateError::ExpiredRevocationListContext { .. } => Reason::RevocationUnknown,
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => Reason::Purpose,
            error => Reason::Certificate(Box::new(rustls::Error::InvalidCertificate(error))),
        }
    }
}

/// Extracts the DNS name or IP address from rustls's notation, `DnsName("node-a")` or `IpAddress(10.0.0.1)`.
fn plain_name(reported: &str) -> Option<&str> {
    let within = |start, end| reported.strip_prefix(start)?.strip_suffix(end);
    within("DnsName(\"", "\")").or_else(|| within("IpAddress(", ")"))
}

fn refusal(alert: AlertDescription) -> String {
    let text = match alert {
        AlertDescription::CertificateRequired => {
            "it requires a certificate of this node: check --tls-cert and \
            --tls-key"
        }
        AlertDescription::UnknownCA => {
            "our certificate is from another authority than its own, or its revocation lists do not cover it: give \
             both nodes certificates of the same one"
        }
        AlertDescription::CertificateExpired => {
            "our certificate has expired or is not valid yet: renew it, or check the clocks"
        }
        AlertDescription::CertificateRevoked => "our certificate has been revoked: get a new one",
        AlertDescription::BadCertificate => {
            "our certificate is for another name, or damaged: check this node's certificate and address"
        }
        AlertDescription::UnsupportedCertificate => {
            "our certificate is not for both clients and servers: get one with both usages"
        }
        AlertDescription::DecryptError => "our certificate is not signed by its authority: get another one",
        alert => return format!("alert {alert:?}: see its log"),
    };
    text.to_owned()
}

fn list(names: &[String]) -> String {
    if names.is_empty() { "another node".to_owned() } else { names.join(", ") }
}

/// The most names of a wrong certificate that an error message lists.
const NAMES_SHOWN_MAX: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_name_the_peer_the_reason_and_the_remedy() {
        let peer = Peer { node: Some("node-b".into()), address: Some("127.0.0.1:7000".parse().unwrap()) };
        let revoked = rustls::Error::InvalidCertificate(CertificateError::Revoked);
        assert_eq!(
            TlsError::after(peer.clone(), revoked).to_string(),
            "no TLS connection with node node-b at 127.0.0.1:7000: its certificate has been revoked: create another \
             one, or remove the node"
        );
        let refused = rustls::Error::AlertReceived(AlertDescription::CertificateRevoked);
        assert_eq!(
            TlsError::after(Peer { node: None, ..peer }, refused).to_string(),
            "no TLS connection with 127.0.0.1:7000: it refuses us: our certificate has been revoked: get a new one"
        );
        assert_eq!(
            Reason::WrongName { presented: vec!["node-c".into(), "node-d".into()] }.to_string(),
            "its certificate is for node-c, node-d: check its address and its certificate"
        );
    }

    #[test]
    fn every_alert_about_a_certificate_has_its_own_message() {
        let mut sentences: Vec<_> = [
            AlertDescription::CertificateRequired,
            AlertDescription::UnknownCA,
            AlertDescription::CertificateExpired,
            AlertDescription::CertificateRevoked,
            AlertDescription::BadCertificate,
            AlertDescription::UnsupportedCertificate,
            AlertDescription::DecryptError,
            AlertDescription::InternalError,
        ]
        .map(refusal)
        .into();
        sentences.sort();
        sentences.dedup();
        assert_eq!(sentences.len(), 8);
    }
}
