//! Handshakes over real sockets, with a thread at each end.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;

use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{AlertDescription, RootCertStore};

use super::super::authority::Issued;
use super::super::configs::{ALPN, ALPN_5, Configs};
use super::super::files::TlsPaths;
use super::super::fixture::{Fixture, configs, life, over_and_early, revocation_list};
use super::super::provider::suites;
use super::*;

type Outcome = Result<Established, TlsError>;

/// The two ends of a new connection.
fn pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    (client, listener.accept().unwrap().0)
}

fn deadline() -> Instant {
    Instant::now() + Duration::from_secs(20)
}

/// A handshake of a client that wants to reach `name` with a server: the result at each end.
fn meet(client: Arc<ClientConfig>, server: Arc<ServerConfig>, name: &str) -> (Outcome, Outcome) {
    let (client_stream, server_stream) = pair();
    thread::scope(|scope| {
        let server = scope.spawn(|| accept(server_stream, server, deadline()));
        let client = connect(client_stream, client, name, deadline());
        (client, server.join().unwrap())
    })
}

/// Node a connects to node b.
fn meet_nodes(a: &Configs, b: &Configs) -> (Outcome, Outcome) {
    meet(a.client.clone(), b.server.clone(), "node-b")
}

fn reason(outcome: Outcome) -> Reason {
    outcome.unwrap_err().reason
}

/// The server's alert. It arrives with the first read, also if the client has sent data that the server never reads.
fn refusal(outcome: Outcome) -> Reason {
    let Established { stream, mut connection, .. } = outcome.unwrap();
    connection.writer().write_all(b"hello").unwrap();
    connection.write_tls(&mut &stream).unwrap();
    let error = loop {
        assert_ne!(connection.read_tls(&mut &stream).unwrap(), 0, "the server sends an alert before it closes");
        if let Err(error) = connection.process_new_packets() {
            break error;
        }
    };
    TlsError::after(Peer { node: None, address: None }, error).reason
}

/// The same configurations with another certificate, which could not be loaded from a file.
fn showing(configs: &Configs, issued: &Issued) -> Configs {
    let key = PrivateKeyDer::from_pem_slice(issued.key.as_bytes()).unwrap();
    let chain = vec![CertificateDer::from(issued.certificate_der().to_vec())];
    let key = aws_lc_rs::sign::any_supported_type(&key).unwrap();
    let shown = Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key)));
    let (mut client, mut server) = ((*configs.client).clone(), (*configs.server).clone());
    client.client_auth_cert_resolver = shown.clone();
    server.cert_resolver = shown;
    Configs { client: Arc::new(client), server: Arc::new(server), names: configs.names.clone(), ..configs.clone() }
}

#[test]
fn both_ends_learn_the_other_name_and_share_an_exporter() {
    let fixture = Fixture::create();
    let (a, b) = (configs(&fixture.node("node-a")), configs(&fixture.node("node-b")));
    let mut exporters = Vec::new();
    for _ in 0..2 {
        let (client, server) = meet_nodes(&a, &b);
        let (mut client, mut server) = (client.unwrap(), server.unwrap());
        assert!(client.peer.has("node-b") && !client.peer.has("node-a"));
        assert!(server.peer.has("node-a") && !server.peer.has("node-b"));
        assert_eq!(client.exporter, server.exporter);
        exporters.push(client.exporter);
        let suite = client.connection.negotiated_cipher_suite().unwrap().suite();
        assert_eq!(suite, rustls::CipherSuite::TLS13_AES_128_GCM_SHA256);
        let group = client.connection.negotiated_key_exchange_group().unwrap().name();
        assert_eq!(group, rustls::NamedGroup::X25519MLKEM768);
        assert_eq!(client.connection.handshake_kind(), Some(rustls::HandshakeKind::Full));

        send_hello(&mut client, &mut server);
        assert_eq!(server.stream.read_timeout().unwrap(), None);
        assert_eq!(server.stream.write_timeout().unwrap(), None);
    }
    assert_ne!(exporters[0], exporters[1]);
    assert_ne!(exporters[0], [0; 32]);
}

/// Sends a few bytes from one end to the other.
fn send_hello(from: &mut Established, to: &mut Established) {
    from.connection.writer().write_all(b"hello").unwrap();
    from.connection.write_tls(&mut &from.stream).unwrap();
    let mut bytes = [0; 5];
    while let Err(error) = to.connection.reader().read_exact(&mut bytes) {
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
        to.connection.read_tls(&mut &to.stream).unwrap();
        to.connection.process_new_packets().unwrap();
    }
    assert_eq!(&bytes, b"hello");
}

#[test]
fn the_server_chooses_the_cheapest_cipher_suite_and_both_libraries_have_it() {
    let fixture = Fixture::create();
    let (a, b) = (configs(&fixture.node("node-a")), configs(&fixture.node("node-b")));
    for by_ring in [false, true] {
        let mut provider = (**a.client.crypto_provider()).clone();
        provider.cipher_suites = suites(by_ring).into_iter().rev().collect();
        let mut client = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(&[&TLS13])
            .unwrap()
            .with_root_certificates(roots(&fixture))
            .with_client_cert_resolver(a.client.client_auth_cert_resolver.clone());
        client.alpn_protocols = vec![ALPN.to_vec()];
        let (client, server) = meet(Arc::new(client), b.server.clone(), "node-b");
        let (mut client, mut server) = (client.unwrap(), server.unwrap());
        let suite = client.connection.negotiated_cipher_suite().unwrap().suite();
        assert_eq!(suite, rustls::CipherSuite::TLS13_AES_128_GCM_SHA256);
        send_hello(&mut client, &mut server);
        send_hello(&mut server, &mut client);
    }
}

#[test]
fn a_non_blocking_socket_is_accepted() {
    let fixture = Fixture::create();
    let (a, b) = (configs(&fixture.node("node-a")), configs(&fixture.node("node-b")));
    let (client_stream, server_stream) = pair();
    client_stream.set_nonblocking(true).unwrap();
    server_stream.set_nonblocking(true).unwrap();
    thread::scope(|scope| {
        let server = scope.spawn(|| accept(server_stream, b.server.clone(), deadline()));
        assert!(connect(client_stream, a.client.clone(), "node-b", deadline()).is_ok());
        assert!(server.join().unwrap().is_ok());
    });
}

#[test]
fn a_peer_without_a_certificate_is_refused() {
    let fixture = Fixture::create();
    let b = configs(&fixture.node("node-b"));
    let (client, server) = meet(anonymous(&fixture, &[&TLS13]), b.server.clone(), "node-b");
    assert!(matches!(reason(server), Reason::NoCertificate));
    assert!(matches!(refusal(client), Reason::Refused(AlertDescription::CertificateRequired)));
}

/// A client without a certificate, but with everything else.
fn anonymous(fixture: &Fixture, versions: &[&'static rustls::SupportedProtocolVersion]) -> Arc<ClientConfig> {
    let mut config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_protocol_versions(versions)
        .unwrap()
        .with_root_certificates(roots(fixture))
        .with_no_client_auth();
    config.alpn_protocols = vec![ALPN.to_vec()];
    Arc::new(config)
}

fn roots(fixture: &Fixture) -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(fixture.authority.certificate().as_bytes()).unwrap()).unwrap();
    roots
}

#[test]
fn a_peer_of_another_authority_is_refused_by_either_end() {
    let (fixture, other) = (Fixture::create(), Fixture::create());
    let (a, b) = (configs(&fixture.node("node-a")), configs(&fixture.node("node-b")));
    let stranger_b = configs(&other.node("node-b"));
    let (client, server) = meet_nodes(&a, &stranger_b);
    assert!(matches!(reason(client), Reason::UnknownAuthority));
    assert!(matches!(reason(server), Reason::Refused(AlertDescription::UnknownCA)));

    // This client trusts both authorities, so only the server refuses.
    let mut paths = other.node("node-a");
    paths.ca = other.write("ca-of-both", fixture.authority.certificate().to_owned() + other.authority.certificate());
    let (client, server) = meet_nodes(&configs(&paths), &b);
    assert!(matches!(reason(server), Reason::UnknownAuthority));
    assert!(matches!(refusal(client), Reason::Refused(AlertDescription::UnknownCA)));
}

#[test]
fn an_expired_or_early_certificate_is_refused_by_either_end() {
    let fixture = Fixture::create();
    let (a, b) = (configs(&fixture.node("node-a")), configs(&fixture.node("node-b")));
    let (over, early) = over_and_early();
    for (life, is_expected) in [
        (over, (|reason| matches!(reason, Reason::Expired)) as fn(Reason) -> bool),
        (early, |reason| matches!(reason, Reason::NotYetValid)),
    ] {
        let untimely = |name: &str| fixture.authority.issue(&[name.to_owned()], life).unwrap();
        let (client, server) = meet_nodes(&a, &showing(&b, &untimely("node-b")));
        assert!(is_expected(reason(client)));
        assert!(matches!(reason(server), Reason::Refused(AlertDescription::CertificateExpired)));

        let (client, server) = meet_nodes(&showing(&a, &untimely("node-a")), &b);
        assert!(is_expected(reason(server)));
        assert!(matches!(refusal(client), Reason::Refused(AlertDescription::CertificateExpired)));
    }
}

#[test]
fn a_server_with_the_name_of_another_node_is_refused() {
    let fixture = Fixture::create();
    let (a, c) = (configs(&fixture.node("node-a")), configs(&fixture.node("node-c")));
    let (client, server) = meet_nodes(&a, &c);
    let error = client.unwrap_err();
    assert!(error.to_string().contains("node node-b at 127.0.0.1:"), "{error}");
    assert!(error.to_string().contains("is for"), "{error}");
    match error.reason {
        Reason::WrongName { presented } => assert_eq!(presented[0], "node-c"),
        reason => panic!("{reason:?}"),
    }
    assert!(matches!(reason(server), Reason::Refused(AlertDescription::BadCertificate)));

    let (client, _) = pair();
    let error = connect(client, a.client.clone(), "127.0.0.1", deadline()).unwrap_err();
    assert!(matches!(error.reason, Reason::NodeName));
}

#[test]
fn a_wildcard_name_means_no_node() {
    let fixture = Fixture::create();
    let a = configs(&fixture.node("node-a"));
    let names = ["*.nodes.example", "node-c.nodes.example"].map(str::to_owned);
    let issued = fixture.authority.issue(&names, life()).unwrap();
    let server_of = || showing(&configs(&fixture.node("node-b")), &issued).server;
    let (client, _) = meet(a.client.clone(), server_of(), "node-b.nodes.example");
    assert!(matches!(reason(client), Reason::WrongName { presented } if presented == ["node-c.nodes.example"]));
    let (client, server) = meet(a.client, server_of(), "node-c.nodes.example");
    assert!(client.is_ok() && server.is_ok());
}

#[test]
fn a_peer_without_a_dns_name_is_refused() {
    let fixture = Fixture::create();
    let b = configs(&fixture.node("node-b"));
    let issued = fixture.authority.issue(&["10.0.0.1".to_owned()], life()).unwrap();
    let (_, server) = meet_nodes(&showing(&configs(&fixture.node("node-a")), &issued), &b);
    assert!(matches!(reason(server), Reason::Names(_)));
}

#[test]
fn a_revoked_certificate_is_refused_by_either_end() {
    let fixture = Fixture::create();
    let (issued_a, issued_b) = (fixture.issue("node-a"), fixture.issue("node-b"));
    let (paths_a, paths_b) = (fixture.write_issued("node-a", &issued_a), fixture.write_issued("node-b", &issued_b));
    let with_list = |paths: &TlsPaths, list: String| {
        let crl = Some(fixture.write("crl", list));
        configs(&TlsPaths { crl, ..paths.clone() })
    };
    let (a, b) = (configs(&paths_a), configs(&paths_b));

    let (client, server) = meet_nodes(&with_list(&paths_a, fixture.revoke(&[&issued_b])), &b);
    assert!(matches!(reason(client), Reason::Revoked));
    assert!(matches!(reason(server), Reason::Refused(AlertDescription::CertificateRevoked)));

    let (client, server) = meet_nodes(&a, &with_list(&paths_b, fixture.revoke(&[&issued_a])));
    assert!(matches!(reason(server), Reason::Revoked));
    assert!(matches!(refusal(client), Reason::Refused(AlertDescription::CertificateRevoked)));

    // A list does not touch other certificates.
    let list = fixture.revoke(&[&fixture.issue("node-c")]);
    let (client, server) = meet_nodes(&with_list(&paths_a, list.clone()), &with_list(&paths_b, list));
    assert!(client.is_ok() && server.is_ok());

    // With a list of another authority only, ours has none.
    let list = revocation_list(&Fixture::create().authority, &[]);
    let (client, _) = meet_nodes(&with_list(&paths_a, list), &b);
    assert!(matches!(reason(client), Reason::RevocationUnknown));
}

#[test]
fn older_tls_is_refused() {
    let fixture = Fixture::create();
    let b = configs(&fixture.node("node-b"));
    let (client, server) = meet(anonymous(&fixture, &[&TLS12]), b.server.clone(), "node-b");
    assert!(matches!(reason(server), Reason::Version));
    assert!(matches!(reason(client), Reason::Version));
}

#[test]
fn another_application_protocol_is_refused() {
    let fixture = Fixture::create();
    let (a, b) = (configs(&fixture.node("node-a")), configs(&fixture.node("node-b")));
    for protocols in [vec![], vec![b"sealblk/0".to_vec()]] {
        let mut client = (*a.client).clone();
        client.alpn_protocols = protocols;
        let (_, server) = meet(Arc::new(client), b.server.clone(), "node-b");
        assert!(matches!(reason(server), Reason::Protocol));
    }
}

/// So a node knows before its first frame whether the other one speaks version 5 of the replication protocol.
#[test]
fn nodes_agree_on_the_newest_application_protocol_of_both() {
    let fixture = Fixture::create();
    let (a, b) = (configs(&fixture.node("node-a")), configs(&fixture.node("node-b")));
    let (mut old_client, mut old_server) = ((*a.client).clone(), (*b.server).clone());
    (old_client.alpn_protocols, old_server.alpn_protocols) = (vec![ALPN.to_vec()], vec![ALPN.to_vec()]);
    let (old_client, old_server) = (Arc::new(old_client), Arc::new(old_server));
    for (client, server, expected) in [
        (a.client.clone(), b.server.clone(), ALPN_5),
        (old_client, b.server.clone(), ALPN),
        (a.client.clone(), old_server, ALPN),
    ] {
        let (client, server) = meet(client, server, "node-b");
        for end in [client, server] {
            assert_eq!(end.unwrap().connection.alpn_protocol(), Some(expected));
        }
    }
}

#[test]
fn a_peer_without_tls_is_recognised() {
    let fixture = Fixture::create();
    let b = configs(&fixture.node("node-b"));
    let (mut client, server) = pair();
    client.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
    assert!(matches!(reason(accept(server, b.server.clone(), deadline())), Reason::NotTls));

    let (client, server) = pair();
    drop(client);
    assert!(matches!(reason(accept(server, b.server.clone(), deadline())), Reason::Closed));
}

#[test]
fn a_peer_that_sends_single_bytes_is_disconnected_at_the_deadline() {
    let fixture = Fixture::create();
    let b = configs(&fixture.node("node-b"));
    let (mut client, server) = pair();
    let (done, is_done) = mpsc::channel::<()>();
    let (time, begin) = (Duration::from_millis(300), Instant::now());
    let sent = thread::scope(|scope| {
        let peer = scope.spawn(move || {
            // The beginning of a record of 16 KiB, which is never complete.
            let mut sent = 0;
            let bytes = [0x16, 3, 1, 0x40, 0, 1, 0, 0x3f, 0xfc, 3, 3].into_iter().chain([0; 4096]);
            for byte in bytes {
                if client.write_all(&[byte]).is_ok() {
                    sent += 1;
                }
                if is_done.recv_timeout(Duration::from_millis(10)) != Err(RecvTimeoutError::Timeout) {
                    break;
                }
            }
            sent
        });
        let outcome = accept(server, b.server.clone(), begin + time);
        let took = begin.elapsed();
        drop(done);
        assert!(matches!(reason(outcome), Reason::Timeout));
        assert!(took >= time, "{took:?}");
        peer.join().unwrap()
    });
    assert!((2..4000).contains(&sent), "it never stopped sending: {sent}");
}

#[test]
fn a_silent_peer_is_disconnected_at_the_deadline() {
    let fixture = Fixture::create();
    let a = configs(&fixture.node("node-a"));
    let (client, _server) = pair();
    let (time, begin) = (Duration::from_millis(100), Instant::now());
    assert!(matches!(reason(connect(client, a.client.clone(), "node-b", begin + time)), Reason::Timeout));
    assert!(begin.elapsed() >= time);
}

#[test]
fn tune_sets_the_options_of_a_socket() {
    let (client, _server) = pair();
    tune(&client, Duration::from_secs(9)).unwrap();
    assert!(client.nodelay().unwrap() && sockopt::socket_keepalive(&client).unwrap());
    assert_eq!(sockopt::tcp_user_timeout(&client).unwrap(), 9000);
    assert_eq!(sockopt::tcp_keepidle(&client).unwrap(), Duration::from_secs(3));
    assert_eq!(sockopt::tcp_keepintvl(&client).unwrap(), Duration::from_secs(3));
    assert_eq!(sockopt::tcp_keepcnt(&client).unwrap(), 3);
}
