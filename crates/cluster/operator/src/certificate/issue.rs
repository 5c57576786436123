//! Makes a certificate together with the authority that API servers have to trust.
//!
//! Each certificate has its own authority, whose key is dropped as soon as it has signed the certificate. So to trust
//! the authority means to trust this one certificate. Every renewal therefore replaces the trusted authority too, which
//! exercises that path regularly and not once in ten years.

use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use zeroize::Zeroizing;

use super::CertificateError;

/// A certificate, its key and its authority, each in PEM.
pub struct IssuedPem {
    pub certificate: String,
    pub key: Zeroizing<String>,
    pub authority: String,
}

/// Makes a certificate for DNS names or IP addresses, valid for `life` from `now` on.
pub fn issue(names: &[String], life: Duration, now: SystemTime) -> Result<IssuedPem, CertificateError> {
    let begin = now - CLOCK_DIFFERENCE_MAX;
    let end = now + life;
    let authority_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(CertificateError::Make)?;
    let mut authority = CertificateParams::default();
    authority.distinguished_name = name("sealblk webhook authority");
    authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    authority.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    authority.not_before = begin.into();
    authority.not_after = end.into();
    let authority_certificate = authority.self_signed(&authority_key).map_err(CertificateError::Make)?;
    let issuer = Issuer::new(authority, authority_key);

    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(CertificateError::Make)?;
    let mut parameters = CertificateParams::new(names).map_err(CertificateError::Make)?;
    parameters.distinguished_name = name("sealblk webhook");
    parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    parameters.use_authority_key_identifier_extension = true;
    parameters.not_before = begin.into();
    parameters.not_after = end.into();
    let certificate = parameters.signed_by(&key, &issuer).map_err(CertificateError::Make)?;
    Ok(IssuedPem {
        certificate: certificate.pem(),
        key: Zeroizing::new(key.serialize_pem()),
        authority: authority_certificate.pem(),
    })
}

fn name(common_name: &str) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, common_name);
    name
}

/// How far an API server's clock may be behind ours.
const CLOCK_DIFFERENCE_MAX: Duration = Duration::from_secs(5 * 60);

#[cfg(test)]
mod tests {
    use super::super::Identity;
    use super::super::identity::IdentityError;
    use super::*;

    #[test]
    fn issued_certificate_has_its_key_names_and_validity() {
        let now = SystemTime::now();
        let life = Duration::from_secs(3600);
        let names = ["sealblk.system.svc".to_owned(), "127.0.0.1".to_owned(), "::1".to_owned()];
        let issued = issue(&names, life, now).unwrap();
        let identity = |now| Identity::from_pem(issued.certificate.as_bytes(), issued.key.as_bytes(), now);
        let read = identity(now).unwrap();
        assert!(names.iter().all(|name| read.is_for(name)) && !read.is_for("sealblk.system"));
        assert!(read.end() <= now + life && read.end() > now + life - Duration::from_secs(1));
        assert_eq!(identity(now + life).unwrap_err(), IdentityError::Expired);
        assert_eq!(identity(now - CLOCK_DIFFERENCE_MAX * 2).unwrap_err(), IdentityError::Early);

        let other = issue(&names, life, now).unwrap();
        let mixed = Identity::from_pem(issued.certificate.as_bytes(), other.key.as_bytes(), now);
        assert_eq!(mixed.unwrap_err(), IdentityError::Mismatch);
        for (certificate, key, expected) in [
            (&b""[..], issued.key.as_bytes(), IdentityError::Certificate),
            (b"nonsense", issued.key.as_bytes(), IdentityError::Certificate),
            (issued.certificate.as_bytes(), b"", IdentityError::Key),
        ] {
            assert_eq!(Identity::from_pem(certificate, key, now).unwrap_err(), expected);
        }
    }
}
