//! Certificates of `tls bootstrap`.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use tls::bootstrap::{NewNode, bootstrap};
use tls::{Configs, TlsPaths};
use x509_parser::pem::parse_x509_pem;

use crate::with_each;

mod tier_host {
    use super::*;

    /// Nothing but the clock makes a certificate worthless.
    #[test]
    fn certificates_are_valid_in_their_time() {
        with_each("certificates", |host| {
            for node in ["node-a", "node-b", "node-c"] {
                let of_node = |file: &str| host.path("certificates").join(node).join(file);
                for ca in [of_node("ca.pem"), host.path("certificates/ca.pem")] {
                    let paths = TlsPaths { cert: of_node("cert.pem"), key: of_node("key.pem"), ca, crl: None };
                    let configs = Configs::load(&paths, begin(&paths.cert) + HOUR);
                    assert!(configs.expect("certificates").names.has(node));
                }
            }
        });
    }

    /// New certificates come from the authority that all nodes trust.
    #[test]
    fn authority_makes_certificates_for_new_nodes() {
        with_each("certificates", |host| {
            let folder = host.path("certificates");
            let now = begin(&folder.join("ca.pem")) + HOUR;
            let node = NewNode { name: "node-d".to_owned(), addresses: Vec::new() };
            let done = bootstrap(&folder, &[node], HOUR, false, now).expect("a certificate");
            assert!(!done.made_authority);
            let of_node = |file| folder.join("node-d").join(file);
            let paths =
                TlsPaths { cert: of_node("cert.pem"), key: of_node("key.pem"), ca: folder.join("ca.pem"), crl: None };
            assert!(Configs::load(&paths, now).is_ok());
        });
    }
}

/// When a certificate became valid.
fn begin(certificate: &Path) -> SystemTime {
    let (_, pem) = parse_x509_pem(&fs::read(certificate).expect("a certificate")).expect("PEM");
    let begin = pem.parse_x509().expect("a certificate").validity().not_before.timestamp();
    SystemTime::UNIX_EPOCH + Duration::from_secs(begin as u64)
}

const HOUR: Duration = Duration::from_secs(3600);
