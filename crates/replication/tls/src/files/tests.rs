//! Good files, and every mistake that is found when they are read.

use std::fs;

use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, KeyPair};

use super::super::Configs;
use super::super::fixture::{Fixture, HOUR, over_and_early};
use super::*;

/// The error for these files. Its message must name `file`.
fn refusal(paths: &TlsPaths, file: &str) -> FilesError {
    let error = Configs::load(paths, SystemTime::now()).unwrap_err();
    assert!(error.to_string().contains(file), "{error}");
    error
}

#[test]
fn good_files_are_accepted() {
    let fixture = Fixture::create();
    let now = SystemTime::now();
    let identity = NodeIdentity::load(&fixture.node("node-a"), now).unwrap();
    assert!(identity.names().has("node-a"));
    assert!(identity.not_after() <= now + HOUR * 2 && identity.not_after() > now);
    let shown = format!("{identity:?}");
    assert!(shown.contains("node-a") && !shown.contains("key"), "{shown}");
}

#[test]
fn a_missing_or_damaged_file_is_named() {
    let fixture = Fixture::create();
    let good = fixture.node("node-a");
    let crl = fixture.write("node-a-crl", fixture.revoke(&[]));
    let good = TlsPaths { crl: Some(crl), ..good };
    Configs::load(&good, SystemTime::now()).unwrap();
    for file in ["node-a-cert", "node-a-key", "ca", "node-a-crl"] {
        let path = good.cert.with_file_name(file);
        let content = fs::read(&path).unwrap();

        fs::remove_file(&path).unwrap();
        assert!(matches!(refusal(&good, file), FilesError::Read { .. }), "{file}");
        for wrong in ["", "nonsense"] {
            fixture.write(file, wrong);
            let error = refusal(&good, file);
            let is_right = match file {
                "node-a-key" => matches!(error, FilesError::NoKey { .. }),
                "node-a-crl" => matches!(error, FilesError::NoRevocationList { .. }),
                _ => matches!(error, FilesError::NoCertificate { .. }),
            };
            assert!(is_right, "{file}: {error}");
        }
        File::create(&path).unwrap().set_len((PEM_MEBIBYTES_MAX << 20) + 1).unwrap();
        assert!(matches!(refusal(&good, file), FilesError::Read { .. }), "{file}");
        fixture.write(file, content);
    }
    for (file, label) in [("node-a-cert", "CERTIFICATE"), ("ca", "CERTIFICATE"), ("node-a-crl", "X509 CRL")] {
        let content = fs::read(good.cert.with_file_name(file)).unwrap();
        fixture.write(file, format!("-----BEGIN {label}-----\nMAA=\n-----END {label}-----\n"));
        refusal(&good, file);
        fixture.write(file, content);
    }
    Configs::load(&good, SystemTime::now()).unwrap();
}

#[test]
fn a_key_of_another_certificate_is_refused() {
    let fixture = Fixture::create();
    let paths = TlsPaths { key: fixture.node("node-b").key, ..fixture.node("node-a") };
    assert!(matches!(refusal(&paths, "node-b-key"), FilesError::Mismatch { .. }));
}

#[test]
fn certificates_must_be_valid_now() {
    let fixture = Fixture::create();
    let (over, early) = over_and_early();
    for (life, is_over) in [(over, true), (early, false)] {
        let issued = fixture.authority.issue(&["node-a".to_owned()], life).unwrap();
        let error = refusal(&fixture.write_issued("node-a", &issued), "node-a-cert");
        assert_eq!(matches!(error, FilesError::Expired { .. }), is_over, "{error}");
        assert_eq!(matches!(error, FilesError::Early { .. }), !is_over, "{error}");

        let authority = super::super::authority::Authority::create(life).unwrap();
        let paths = fixture.node("node-a");
        let ca = fixture.write("ca-untimely", authority.certificate());
        let paths = TlsPaths { ca, ..paths };
        let error = refusal(&paths, "ca-untimely");
        assert_eq!(matches!(error, FilesError::Expired { .. }), is_over, "{error}");

        // Beside a valid authority, an expired one is left out, and one that is not valid yet is included.
        fixture.write("ca-untimely", authority.certificate().to_owned() + fixture.authority.certificate());
        assert_eq!(NodeIdentity::load(&paths, SystemTime::now()).unwrap().roots.len(), if is_over { 1 } else { 2 });
    }
}

#[test]
fn a_certificate_must_be_for_both_ends_and_name_a_node() {
    let fixture = Fixture::create();
    let key = KeyPair::generate().unwrap();
    let paths = fixture.node("node-a");
    fixture.write("node-a-key", key.serialize_pem());
    let write = |names: &[&str], purposes: &[ExtendedKeyUsagePurpose]| {
        let names: Vec<_> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut parameters = CertificateParams::new(names).unwrap();
        parameters.extended_key_usages = purposes.to_vec();
        fixture.write("node-a-cert", parameters.signed_by(&key, fixture.authority.issuer()).unwrap().pem());
    };
    let (client, server) = (ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth);
    for one in [&client, &server] {
        write(&["node-a"], std::slice::from_ref(one));
        assert!(matches!(refusal(&paths, "node-a-cert"), FilesError::Purpose { .. }));
    }
    write(&["10.0.0.1"], &[client.clone(), server.clone()]);
    assert!(matches!(refusal(&paths, "node-a-cert"), FilesError::Names { .. }));
    write(&["node-a"], &[client, server]);
    Configs::load(&paths, SystemTime::now()).unwrap();
}

#[test]
fn byte_order_marks_and_joined_lines_hide_no_certificate() {
    let fixture = Fixture::create();
    let other = Fixture::create();
    let crl = fixture.write("crl", fixture.revoke(&[]));
    let paths = TlsPaths { crl: Some(crl.clone()), ..fixture.node("node-a") };
    for path in [&paths.cert, &paths.key, &crl] {
        fs::write(path, format!("\u{feff}{}", fs::read_to_string(path).unwrap())).unwrap();
    }
    let first = fixture.authority.certificate();
    let second = other.authority.certificate();
    for bundle in [format!("\u{feff}{first}\u{feff}{second}"), format!("{}{second}", first.trim_end())] {
        fs::write(&paths.ca, &bundle).unwrap();
        assert_eq!(NodeIdentity::load(&paths, SystemTime::now()).unwrap().roots.len(), 2, "{bundle}");
    }
}

#[test]
fn certificates_that_the_parser_skips_are_counted() {
    let skipped = b"-----END TRUSTED CERTIFICATE-----\n-----END CERTIFICATE-----\n";
    assert_eq!(certificate_ends(skipped), 2);
    assert_eq!(certificate_ends(b"# -----END CERTIFICATE-----\n-----END PRIVATE KEY-----\n"), 0);
}
