//! The cryptography of connections between nodes.
//!
//! All of it comes from aws-lc, except for AES-GCM on processors that have VAES but no AVX-512. There, ring is twice as
//! fast (`docs/decisions/0020-aes-gcm-from-two-libraries.md`).

use rustls::SupportedCipherSuite;
use rustls::crypto::{CryptoProvider, aws_lc_rs, ring};

/// Returns the crypto provider for rustls. AES-128 is preferred because it is the cheapest cipher; the data of
/// encrypted volumes is already encrypted with AES-256. The hybrid key exchange with ML-KEM comes first, so that a recorded
/// connection stays secret from a quantum computer.
pub(super) fn provider() -> CryptoProvider {
    use aws_lc_rs::kx_group::{SECP256R1, SECP384R1, X25519, X25519MLKEM768};
    let kx_groups = vec![X25519MLKEM768, X25519, SECP256R1, SECP384R1];
    CryptoProvider { cipher_suites: suites(has_vaes_alone()), kx_groups, ..aws_lc_rs::default_provider() }
}

pub(super) fn suites(by_ring: bool) -> Vec<SupportedCipherSuite> {
    if by_ring {
        use ring::cipher_suite::*;
        vec![TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256]
    } else {
        use aws_lc_rs::cipher_suite::*;
        vec![TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256]
    }
}

/// Whether the processor has VAES for 256-bit registers only.
fn has_vaes_alone() -> bool {
    #[cfg(target_arch = "x86_64")]
    return is_x86_feature_detected!("vaes")
        && is_x86_feature_detected!("vpclmulqdq")
        && is_x86_feature_detected!("avx2")
        && !is_x86_feature_detected!("avx512f");
    #[cfg(not(target_arch = "x86_64"))]
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_libraries_have_the_same_cipher_suites() {
        let names = |by_ring| suites(by_ring).iter().map(SupportedCipherSuite::suite).collect::<Vec<_>>();
        assert_eq!(names(true), names(false));
    }
}
