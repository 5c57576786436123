//! Creates a certificate authority, and issues certificates for nodes.
//!
//! All keys are ECDSA over P-256, which every implementation of TLS 1.3 supports. A node is both a client and a server,
//! so its certificate is valid for both. Serial numbers are derived from the certificate's new key, so a revocation
//! list never means two certificates at once.

use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType,
    SubjectPublicKeyInfo,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use uuid::Uuid;
use x509_parser::prelude::{FromDer, X509Certificate};
use zeroize::Zeroizing;

use super::certificate;
use super::peer::time;
use process::small_file;

/// The certificate authority of a cluster, with its private key.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate: String,
    life: Life,
}

/// A request for a certificate, made by the owner of the private key.
pub struct SigningRequest(CertificateSigningRequestParams);

/// A new certificate and its key.
pub struct Issued {
    der: CertificateDer<'static>,
    /// The certificate, in PEM.
    pub certificate: String,
    /// The private key, in PEM (PKCS #8).
    pub key: Zeroizing<String>,
}

/// The validity period of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Life {
    pub begin: SystemTime,
    pub end: SystemTime,
}

/// A certificate cannot be made.
#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    /// The `rcgen` library cannot create the certificate or its key.
    #[error("cannot make a certificate: {0}: check the names that it is for")]
    Make(#[source] rcgen::Error),
    /// The authority's certificate or key is damaged.
    #[error("the authority's certificate or key is damaged: {0}: restore them from a backup")]
    Damaged(#[source] rcgen::Error),
    /// The certificate is not that of an authority, or the key belongs to another certificate.
    #[error("the authority's certificate cannot sign others, or does not fit its key: restore both from a backup")]
    NoAuthority,
    /// Another program has made the authority.
    #[error("sealblk has not made the authority, and cannot renew it: run `sealblk site replace-ca`")]
    Foreign,
}

impl Life {
    /// Returns a period that ends `length` after `now`. It begins a little before `now`, for nodes whose clocks are
    /// behind.
    pub fn from_now(now: SystemTime, length: Duration) -> Life {
        Life { begin: now - CLOCK_DIFFERENCE_MAX, end: now + length }
    }
}

impl Authority {
    /// Creates an authority with a new key and a unique name.
    pub fn create(life: Life) -> Result<Authority, AuthorityError> {
        let id = Uuid::new_v4().simple().to_string();
        Authority::with_key(new_key()?, &format!("sealblk authority {}", &id[..12]), life)
    }

    /// The same authority with a later end. Its name and its key stay, so the certificates of both are interchangeable.
    pub fn renewed(&self, end: SystemTime) -> Result<Authority, AuthorityError> {
        let parsed = |authority: &Authority| certificate::Certificate::parse(&authority.certificate);
        let own = parsed(self).ok_or(AuthorityError::NoAuthority)?;
        let key = KeyPair::from_pem(&self.key()).map_err(AuthorityError::Damaged)?;
        let renewed = Authority::with_key(key, &own.common_name, Life { end, ..self.life })?;
        if parsed(&renewed).is_none_or(|new| new.subject != own.subject) {
            return Err(AuthorityError::Foreign);
        }
        Ok(renewed)
    }

    fn with_key(key: KeyPair, common_name: &str, life: Life) -> Result<Authority, AuthorityError> {
        let mut parameters = CertificateParams::default();
        parameters.distinguished_name = name(common_name);
        parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        parameters.not_before = life.begin.into();
        parameters.not_after = life.end.into();
        let certificate = parameters.self_signed(&key).map_err(AuthorityError::Make)?.pem();
        Ok(Authority { issuer: Issuer::new(parameters, key), certificate, life })
    }

    /// Reads an authority from its certificate and key in PEM.
    ///
    /// # Errors
    ///
    /// [`AuthorityError::Damaged`] if either cannot be parsed. [`AuthorityError::NoAuthority`] if the certificate is
    /// not a CA certificate, or does not match the key.
    pub fn from_pem(certificate: &str, key: &str) -> Result<Authority, AuthorityError> {
        let key = small_file::as_plain_pem(key.as_bytes());
        let key = KeyPair::from_pem(&String::from_utf8_lossy(&key)).map_err(AuthorityError::Damaged)?;
        let certificate = String::from_utf8_lossy(&small_file::as_plain_pem(certificate.as_bytes())).into_owned();
        let damaged = || AuthorityError::Damaged(rcgen::Error::CouldNotParseCertificate);
        let der = CertificateDer::from_pem_slice(certificate.as_bytes()).map_err(|_| damaged())?;
        let (_, parsed) = X509Certificate::from_der(&der).map_err(|_| damaged())?;
        let is_its_key = parsed.public_key().subject_public_key.data.as_ref() == key.public_key_raw();
        if !parsed.is_ca() || !is_its_key {
            return Err(AuthorityError::NoAuthority);
        }
        let begin = parsed.validity().not_before;
        let end = parsed.validity().not_after;
        let life = Life { begin: time(begin.timestamp()), end: time(end.timestamp()) };
        let issuer = Issuer::from_ca_cert_der(&der, key).map_err(AuthorityError::Damaged)?;
        Ok(Authority { issuer, certificate, life })
    }

    /// The certificate, in PEM.
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// The private key, in PEM.
    pub fn key(&self) -> Zeroizing<String> {
        Zeroizing::new(self.issuer.key().serialize_pem())
    }

    /// The time for which the authority itself is valid.
    pub fn life(&self) -> Life {
        self.life
    }

    /// Makes the certificate of a node with these DNS names and IP addresses.
    ///
    /// # Errors
    ///
    /// [`AuthorityError::Make`], such as for a name that is not ASCII.
    pub fn issue(&self, names: &[String], life: Life) -> Result<Issued, AuthorityError> {
        let key = new_key()?;
        let subject = name(names.first().map_or("sealblk node", String::as_str));
        let certificate = self.certify(names, subject, &key, life)?;
        Ok(Issued { certificate: certificate.pem(), der: certificate.into(), key: Zeroizing::new(key.serialize_pem()) })
    }

    /// Issues a certificate, in PEM, for a node that already has its private key. Only the public key is taken from the
    /// request. `organization` goes into the subject, and says on whose behalf the certificate was signed.
    pub fn sign(
        &self,
        request: &SigningRequest,
        node: &str,
        organization: &str,
        life: Life,
    ) -> Result<String, AuthorityError> {
        let mut subject = name(node);
        subject.push(DnType::OrganizationName, organization);
        Ok(self.certify(&[node.to_owned()], subject, &request.0.public_key, life)?.pem())
    }

    /// Issues a certificate, in PEM, for the key of an `earlier` one.
    pub fn sign_again(
        &self,
        earlier: &certificate::Certificate,
        names: &[String],
        life: Life,
    ) -> Result<String, AuthorityError> {
        let key = SubjectPublicKeyInfo::from_der(&earlier.public_key_info).map_err(AuthorityError::Make)?;
        Ok(self.certify(names, name(&earlier.common_name), &key, life)?.pem())
    }

    fn certify(
        &self,
        names: &[String],
        subject: DistinguishedName,
        key: &impl PublicKeyData,
        life: Life,
    ) -> Result<Certificate, AuthorityError> {
        let mut parameters = CertificateParams::new(names).map_err(AuthorityError::Make)?;
        parameters.distinguished_name = subject;
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        parameters.use_authority_key_identifier_extension = true;
        parameters.not_before = life.begin.into();
        parameters.not_after = life.end.into();
        parameters.signed_by(key, &self.issuer).map_err(AuthorityError::Make)
    }

    pub(super) fn issuer(&self) -> &Issuer<'static, KeyPair> {
        &self.issuer
    }
}

impl SigningRequest {
    /// Generates a private key, and a signing request for this DNS name. Returns both in PEM.
    pub fn create(node: &str) -> Result<(Zeroizing<String>, String), AuthorityError> {
        let key = new_key()?;
        let parameters = CertificateParams::new([node.to_owned()]).map_err(AuthorityError::Make)?;
        let request = parameters.serialize_request(&key).and_then(|request| request.pem());
        Ok((Zeroizing::new(key.serialize_pem()), request.map_err(AuthorityError::Make)?))
    }

    /// Reads a request in PEM. `None` if it is damaged, or not signed with the key that it is for.
    pub fn from_pem(pem: &[u8]) -> Option<SigningRequest> {
        let pem = std::str::from_utf8(pem).ok()?;
        CertificateSigningRequestParams::from_pem(pem).ok().map(SigningRequest)
    }

    /// Whether the request asks for this DNS name, and for no other name or address.
    pub fn is_for(&self, node: &str) -> bool {
        matches!(&self.0.params.subject_alt_names[..], [SanType::DnsName(name)] if name.as_str() == node)
    }
}

impl Issued {
    /// The certificate, in DER.
    pub fn certificate_der(&self) -> &[u8] {
        &self.der
    }
}

fn new_key() -> Result<KeyPair, AuthorityError> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(AuthorityError::Make)
}

fn name(common_name: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common_name);
    name
}

/// How far a node's clock may be behind the clock of the machine that makes certificates.
const CLOCK_DIFFERENCE_MAX: Duration = Duration::from_secs(5 * 60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_authority_is_read_back_with_its_own_key_only() {
        let life = Life::from_now(SystemTime::now(), Duration::from_secs(3600));
        let authority = Authority::create(life).unwrap();
        let again = Authority::from_pem(authority.certificate(), &authority.key()).unwrap();
        assert_eq!(again.certificate(), authority.certificate());
        assert_eq!(*again.key(), *authority.key());
        assert!(again.life().end <= life.end && again.life().end > life.end - Duration::from_secs(1));

        let other = Authority::create(life).unwrap();
        let refused = |certificate: &str, key: &str| Authority::from_pem(certificate, key).err().unwrap();
        assert!(matches!(refused(authority.certificate(), &other.key()), AuthorityError::NoAuthority));
        let node = authority.issue(&["node-a".to_owned()], life).unwrap();
        assert!(matches!(refused(&node.certificate, &node.key), AuthorityError::NoAuthority));
        assert!(matches!(refused("nonsense", &authority.key()), AuthorityError::Damaged(_)));
        assert!(matches!(refused(authority.certificate(), "nonsense"), AuthorityError::Damaged(_)));
    }

    #[test]
    fn a_node_certificate_is_for_clients_and_servers_and_signs_nothing() {
        let life = Life::from_now(SystemTime::now(), Duration::from_secs(3600));
        let issued = Authority::create(life).unwrap().issue(&["node-a".to_owned()], life).unwrap();
        let (_, parsed) = X509Certificate::from_der(issued.certificate_der()).unwrap();
        let usage = parsed.extended_key_usage().unwrap().unwrap().value;
        assert!(usage.server_auth && usage.client_auth && !usage.any);
        assert!(!parsed.is_ca());
    }

    #[test]
    fn a_signed_request_gives_a_certificate_for_the_nodes_key_and_name_only() {
        let life = Life::from_now(SystemTime::now(), Duration::from_secs(3600));
        let authority = Authority::create(life).unwrap();
        let (key, request) = SigningRequest::create("node-a").unwrap();
        let read = SigningRequest::from_pem(request.as_bytes()).unwrap();
        assert!(read.is_for("node-a") && !read.is_for("node-b") && !read.is_for(""));
        let certificate = authority.sign(&read, "node-a", "signer", life).unwrap();
        let der = CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap();
        let (_, parsed) = X509Certificate::from_der(&der).unwrap();
        let key = KeyPair::from_pem(&key).unwrap();
        assert_eq!(parsed.public_key().subject_public_key.data.as_ref(), key.public_key_raw());
        assert!(!parsed.is_ca());

        for names in [vec![], vec!["node-a", "node-b"], vec!["node-a", "10.0.0.1"]] {
            let names: Vec<_> = names.into_iter().map(str::to_owned).collect();
            let request = CertificateParams::new(names.clone()).unwrap().serialize_request(&key).unwrap();
            let read = SigningRequest::from_pem(request.pem().unwrap().as_bytes()).unwrap();
            assert!(!read.is_for("node-a"), "{names:?}");
        }
        assert!(SigningRequest::from_pem(b"nonsense").is_none());
        assert!(SigningRequest::from_pem(certificate.as_bytes()).is_none());
    }
}
