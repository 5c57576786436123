//! What a certificate says, for the programs that renew and revoke certificates.

use std::net::IpAddr;
use std::time::SystemTime;

use rcgen::{CertificateRevocationListParams, KeyIdMethod, RevokedCertParams, SerialNumber, SigningKey};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::prelude::{CertificateRevocationList, FromDer, GeneralName, X509Certificate};

use super::authority::{Authority, AuthorityError, Life};
use super::configs::accepts;
use super::expiry::life;
use process::small_file;

/// One certificate, of a node or of an authority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    pub pem: String,
    der: CertificateDer<'static>,
    pub life: Life,
    /// The serial number, in hexadecimal digits.
    pub serial: String,
    /// The public key, in hexadecimal digits. A renewed authority keeps its key.
    pub key_id: String,
    /// The DNS names, and then the IP addresses.
    pub names: Vec<String>,
    pub(super) public_key_info: Vec<u8>,
    pub(super) subject: Vec<u8>,
    pub(super) common_name: String,
}

impl Certificate {
    /// The first certificate in a text of PEM.
    pub fn parse(pem: &str) -> Option<Certificate> {
        Certificate::parse_all(pem).into_iter().next()
    }

    /// All certificates in a text of PEM that can be read.
    pub fn parse_all(pem: &str) -> Vec<Certificate> {
        let plain = small_file::as_plain_pem(pem.as_bytes());
        String::from_utf8_lossy(&plain).split_inclusive(END).filter_map(Certificate::of_section).collect()
    }

    fn of_section(text: &str) -> Option<Certificate> {
        let pem = format!("{}\n", &text[text.find(BEGIN)?..]);
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
        let (_, parsed) = X509Certificate::from_der(&der).ok()?;
        let alternatives = parsed.subject_alternative_name().ok()?;
        let alternatives = alternatives.iter().flat_map(|extension| &extension.value.general_names);
        let common_name = parsed.subject().iter_common_name().find_map(|name| name.as_str().ok());
        Some(Certificate {
            life: life(&der)?,
            serial: serial_of(&parsed),
            key_id: hex(&parsed.public_key().subject_public_key.data),
            names: alternatives.filter_map(name_of).collect(),
            public_key_info: parsed.public_key().raw.to_vec(),
            subject: parsed.subject().as_raw().to_vec(),
            common_name: common_name.unwrap_or_default().to_owned(),
            der: der.clone(),
            pem,
        })
    }

    /// Whether an authority has made this certificate of a node, which may have expired since.
    pub fn is_from(&self, authority: &Certificate) -> bool {
        accepts(&authority.der, &self.der, self.life.begin)
    }

    /// Whether this authority has [signed a statement](Authority::sign_statement).
    pub fn has_signed(&self, statement: &str, signature: &str) -> bool {
        let (Some(key), Some(signature)) = (bytes_of(&self.key_id), bytes_of(signature)) else { return false };
        let message = signed_message(statement);
        let algorithms = super::provider::provider().signature_verification_algorithms.all;
        algorithms.iter().any(|algorithm| algorithm.verify_signature(&key, &message, &signature).is_ok())
    }

    /// Whether the certificate has this DNS name or IP address.
    pub fn has_name(&self, name: &str) -> bool {
        self.names.iter().any(|own| own.eq_ignore_ascii_case(name))
    }
}

impl Authority {
    /// Signs a text that is no certificate. Returns the signature in hexadecimal digits.
    pub fn sign_statement(&self, statement: &str) -> Result<String, AuthorityError> {
        let signature = self.issuer().key().sign(&signed_message(statement)).map_err(AuthorityError::Make)?;
        Ok(hex(&signature))
    }
}

/// No certificate and no revocation list begins as this message does.
fn signed_message(statement: &str) -> Vec<u8> {
    format!("sealblk v1 statement: {statement}").into_bytes()
}

/// The serial numbers in revocation lists, which are given in PEM.
pub fn revoked_serials(pem: &str) -> Vec<String> {
    let mut serials = Vec::new();
    for der in CertificateRevocationListDer::pem_slice_iter(pem.as_bytes()).flatten() {
        if let Ok((_, list)) = CertificateRevocationList::from_der(&der) {
            serials.extend(list.iter_revoked_certificates().map(|revoked| hex(&revoked.serial().to_bytes_be())));
        }
    }
    serials
}

/// A revocation list in DER, for a program that takes only the serial numbers from it, as etcd does. An authority that
/// nobody trusts signs the list.
pub fn unsigned_revocation_list<'a>(serials: impl Iterator<Item = &'a String>) -> Result<Vec<u8>, AuthorityError> {
    let life = Life { begin: SystemTime::UNIX_EPOCH, end: SystemTime::now() };
    let revoked = serials.filter_map(|serial| bytes_of(serial)).map(|serial| RevokedCertParams {
        serial_number: SerialNumber::from_slice(&serial),
        revocation_time: life.begin.into(),
        reason_code: None,
        invalidity_date: None,
    });
    let parameters = CertificateRevocationListParams {
        this_update: life.begin.into(),
        next_update: life.end.into(),
        crl_number: SerialNumber::from(1),
        issuing_distribution_point: None,
        revoked_certs: revoked.collect(),
        key_identifier_method: KeyIdMethod::Sha256,
    };
    let list = parameters.signed_by(Authority::create(life)?.issuer()).map_err(AuthorityError::Make)?;
    Ok(list.der().to_vec())
}

/// The serial number of a certificate, in hexadecimal digits.
pub(super) fn serial_of(certificate: &X509Certificate<'_>) -> String {
    hex(&certificate.serial.to_bytes_be())
}

fn name_of(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let address = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            let address = address.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from));
            Some(address.ok()?.to_string())
        }
        _ => None,
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn bytes_of(hex: &str) -> Option<Vec<u8>> {
    (0..hex.len()).step_by(2).map(|index| u8::from_str_radix(hex.get(index..index + 2)?, 16).ok()).collect()
}

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn certificates_stay_valid_under_a_renewed_authority_and_keep_their_key_when_signed_again() {
        let hours = |count: u64| Life::from_now(SystemTime::now(), Duration::from_secs(count * 3600));
        let names = ["node-a".to_owned(), "fd00::1".to_owned()];
        let authority = Authority::create(hours(1)).unwrap();
        let node = Certificate::parse(&authority.issue(&names, hours(1)).unwrap().certificate).unwrap();
        assert_eq!(node.names, names);

        let renewed = authority.renewed(hours(9).end).unwrap();
        let other = Authority::create(hours(1)).unwrap();
        let all = [&authority, &renewed, &other].map(Authority::certificate).concat();
        let [first, second, third] = Certificate::parse_all(&all).try_into().unwrap();
        assert!(node.is_from(&first) && node.is_from(&second) && !node.is_from(&third));
        assert!(second.life.end > first.life.end && second.key_id == first.key_id);

        let again = Certificate::parse(&other.sign_again(&node, &names, hours(2)).unwrap()).unwrap();
        assert!(again.key_id == node.key_id && again.is_from(&third));
    }
}
