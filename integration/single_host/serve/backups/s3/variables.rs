//! The variables for S3 have their effect, or are named in an error.

use std::fs;
use std::io::{BufReader, Write};
use std::net::TcpListener;
use std::thread;

use openssl::pkey::PKey;
use openssl::ssl::{SslAcceptor, SslMethod};
use openssl::x509::X509;
use support::configuration::Configuration;
use support::nodes::{fail, succeed};

use super::line::Head;
use super::{Disk, server};

mod tier_system {
    use super::*;

    #[test]
    fn bundle_of_authorities_is_trusted_and_wrong_variables_are_named() {
        let mut disk = Disk::new(Configuration::USUAL);
        let (port, certificate) = serve_empty_bucket_with_tls();
        fs::write(disk.path("authority.pem"), certificate).unwrap();
        disk.variables = server::variables(port);
        disk.variables.push(("AWS_ENDPOINT_URL", format!("https://127.0.0.1:{port}")));
        disk.variables.push(("AWS_PROFILE", "work".to_owned()));
        let list = || disk.command("backup list s3://backups");

        succeed(list().env("AWS_CA_BUNDLE", "authority.pem"));
        let untrusted = fail(&mut list());
        assert!(untrusted.contains("is not trusted") && untrusted.contains("AWS_CA_BUNDLE"), "{untrusted}");
        let without_keys = fail(list().env_remove("AWS_ACCESS_KEY_ID").env_remove("AWS_SECRET_ACCESS_KEY"));
        assert!(without_keys.contains("AWS_PROFILE is not supported"), "{without_keys}");
        let wrong = fail(list().env("AWS_CONNECT_TIMEOUT", "5"));
        assert!(wrong.contains("AWS_CONNECT_TIMEOUT is not a duration"), "{wrong}");
    }
}

/// Answers each request with an empty list. Returns the port, and the certificate, which has signed itself.
fn serve_empty_bucket_with_tls() -> (u16, String) {
    let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let mut acceptor = SslAcceptor::mozilla_intermediate_v5(SslMethod::tls()).unwrap();
    acceptor.set_certificate(&X509::from_der(identity.cert.der()).unwrap()).unwrap();
    acceptor.set_private_key(&PKey::private_key_from_der(&identity.signing_key.serialize_der()).unwrap()).unwrap();
    let acceptor = acceptor.build();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for client in listener.incoming() {
            let Ok(mut client) = acceptor.accept(client.unwrap()) else { continue };
            Head::read(&mut BufReader::new(&mut client)).unwrap();
            let answer = "HTTP/1.1 200 OK\r\nContent-Length: 19\r\nConnection: close\r\n\r\n<ListBucketResult/>";
            client.write_all(answer.as_bytes()).unwrap();
        }
    });
    (port, identity.cert.pem())
}
