//! A certificate whose private key is wrapped under the site's wrapping key, as records in etcd have it.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use uuid::Uuid;
use zeroize::Zeroizing;

use crypto::wrap::Wrapping;
use crypto::xts::XtsKey;
use keys::ring::KeyRing;
use tls::certificate::Certificate;

/// A certificate, and its wrapped private key. No field is secret.
#[derive(Serialize, Deserialize)]
pub(crate) struct WrappedPem {
    /// In PEM.
    pub certificate: String,
    /// The private key in PEM, wrapped and in Base64.
    wrapped_key: String,
}

impl WrappedPem {
    pub fn new(wrapping_key: &XtsKey, certificate: String, key: &str) -> WrappedPem {
        let mut padded = Zeroizing::new(vec![b'\n'; key.len().next_multiple_of(WRAPPED_BLOCK_BYTES)]);
        padded[..key.len()].copy_from_slice(key.as_bytes());
        let parsed = Certificate::parse(&certificate).expect("a certificate that sealblk has made");
        WrappedPem { certificate, wrapped_key: STANDARD.encode(wrapping(wrapping_key, &parsed).wrap(&padded)) }
    }

    /// A certificate whose key takes another way.
    pub fn without_key(certificate: String) -> WrappedPem {
        WrappedPem { certificate, wrapped_key: String::new() }
    }

    pub fn has_key(&self) -> bool {
        !self.wrapped_key.is_empty()
    }

    pub fn certificate(&self) -> Option<Certificate> {
        Certificate::parse(&self.certificate)
    }

    /// The private key, if any key of the ring opens it.
    pub fn open(&self, ring: &KeyRing) -> Option<Zeroizing<String>> {
        ring.keys().find_map(|key| self.open_with(key))
    }

    pub fn open_with(&self, wrapping_key: &XtsKey) -> Option<Zeroizing<String>> {
        let wrapped = STANDARD.decode(&self.wrapped_key).ok()?;
        let key = wrapping(wrapping_key, &self.certificate()?).unwrap(&wrapped)?;
        Some(Zeroizing::new(str::from_utf8(&key).ok()?.to_owned()))
    }

    /// Whether only an earlier key of the ring opens the private key.
    pub fn is_outdated(&self, ring: &KeyRing) -> bool {
        ring.earlier.iter().any(|key| self.open_with(key).is_some())
    }

    pub fn rewrapped(&self, ring: &KeyRing) -> Option<WrappedPem> {
        Some(WrappedPem::new(&ring.present, self.certificate.clone(), &self.open(ring)?))
    }
}

fn wrapping<'a>(key: &'a XtsKey, certificate: &'a Certificate) -> Wrapping<'a> {
    Wrapping { key, volume: Uuid::nil(), context: certificate.key_id.as_bytes() }
}

const WRAPPED_BLOCK_BYTES: usize = 8;
