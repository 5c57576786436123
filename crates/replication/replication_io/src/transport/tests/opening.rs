//! Openings, against a replica that does what a test wants.

use std::io::Write;

use uuid::Uuid;

use super::*;
use crate::proof;
use crate::wire::{
    Answer, Opening, OpeningRefusal, Order, OrderFrame, ProtocolVersion, RefusalCode, Report, WireError,
};
use crypto::derive::{WriterKey, verify_writer, writer_public_key};
use crypto::xts::XtsKey;
use model::{Checkpoint, Incarnation, Member, MemberState, View, WriterId};
use replication::message::{Hello, Welcome};
use tls::{Configs, Reason};

/// What node a gets from `attempt` at the address of node b, which does `serve` with the connection.
fn meet<T>(
    serve: impl FnOnce(Established) + Send,
    attempt: impl FnOnce(&str, &Configs) -> Result<T, OpenError>,
) -> Result<T, OpenError> {
    let fixture = Fixture::create();
    let (a, b) = (configs(&fixture.node("node-a")), configs(&fixture.node("node-b")));
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    thread::scope(|scope| {
        scope.spawn(|| {
            let stream = listener.accept().unwrap().0;
            if let Ok(established) = tls::accept(stream, b.server.clone(), deadline()) {
                serve(established);
            }
        });
        attempt(&address, &a)
    })
}

/// The same for a hello without signer.
fn greet(serve: impl FnOnce(Established) + Send, deadline: Instant) -> Result<Welcome, OpenError> {
    meet(serve, |address, a| open(address, &"node-b".parse().unwrap(), a, &hello(), None, deadline))
        .map(|(_, welcome, _)| welcome)
}

/// Reads an opening and gives this answer to it.
fn answering(answer: Answer) -> impl FnOnce(Established) + Send {
    move |established| {
        let mut connection = Connection::new(established).unwrap();
        next(&mut connection).unwrap();
        let mut frame = Vec::new();
        answer.encode(&mut frame).unwrap();
        connection.queue(&frame, &[]);
        send_all(&mut connection);
        connection.close();
    }
}

fn hello() -> Hello {
    let writer = WriterId { node: "node-a".parse().unwrap(), attachment: Uuid::from_u128(2) };
    Hello { volume: VOLUME, view: ViewNumber(5), writer, session: 9, channel: 3, proof: None }
}

fn view() -> View {
    let member = Member::example("node-b", MemberState::Behind);
    View { volume: VOLUME, number: ViewNumber(5), ..View::example([member]) }
}

fn welcome() -> Answer {
    Answer::Welcome { version: ProtocolVersion::V2, welcome: WELCOME }
}

#[test]
fn hello_is_signed_for_its_connection() {
    let key = XtsKey::from_bytes(&std::array::from_fn::<u8, 64, _>(|index| index as u8)).unwrap();
    let signer = WriterKey::derive(&key, VOLUME).unwrap();
    let public = writer_public_key(&key, VOLUME);
    let node = "node-b".parse().unwrap();
    let serve = |established: Established| {
        let mut connection = Connection::new(established).unwrap();
        let (header, body) = next(&mut connection).unwrap();
        let (Opening::Hello(heard), _) = Opening::decode(&header, &body).unwrap() else { panic!("a hello") };
        let message = proof::message(connection.exporter(), VOLUME, ViewNumber(5), 3, 9);
        assert!(verify_writer(&public, &message, &heard.proof.unwrap()));
        assert_eq!(Hello { proof: None, ..heard }, hello());
        let mut frame = Vec::new();
        welcome().encode(&mut frame).unwrap();
        // What comes right behind it is not lost.
        connection.queue(&[frame, reply(1, &Reply::Done)].concat(), &[]);
        send_all(&mut connection);
        connection.close();
    };
    let opened = meet(serve, |address, a| open(address, &node, a, &hello(), Some(&signer), deadline()));
    let (mut connection, welcome, version) = opened.unwrap();
    assert_eq!((welcome, version), (WELCOME, ProtocolVersion::V2));
    assert_eq!(next(&mut connection).unwrap().0, header_of(&reply(1, &Reply::Done)));
    assert!(matches!(next(&mut connection), Err(TransportError::Closed { .. })));

    let serve = |established: Established| {
        let mut connection = Connection::new(established).unwrap();
        let (header, body) = next(&mut connection).unwrap();
        let (opening, _) = Opening::decode(&header, &body).unwrap();
        let Opening::Order(OrderFrame { proof: Some(proof), order, .. }) = opening else { panic!("{opening:?}") };
        let Order::Create { superblock, view: made } = order else { panic!("{order:?}") };
        let message = proof::message(connection.exporter(), VOLUME, ViewNumber(5), 0, 0);
        assert!(verify_writer(&public, &message, &proof));
        assert_eq!((superblock, *made), (b"{}".to_vec(), view()));
        let mut frame = Vec::new();
        let created = Answer::Report { version: ProtocolVersion::V5, report: Report::Created(WELCOME) };
        created.encode(&mut frame).unwrap();
        connection.queue(&frame, &[]);
        send_all(&mut connection);
    };
    let created =
        meet(serve, |address, a| create(address, &node, a, b"{}".to_vec(), &view(), Some(&signer), deadline()));
    assert_eq!(created.unwrap(), WELCOME);
}

#[test]
fn describe_returns_superblock() {
    let node = "node-b".parse().unwrap();
    let ask = |answer: Answer| {
        let serve = move |established: Established| {
            let mut connection = Connection::new(established).unwrap();
            let (header, body) = next(&mut connection).unwrap();
            let (opening, _) = Opening::decode(&header, &body).unwrap();
            let described = OrderFrame { volume: VOLUME, view: ViewNumber::NONE, proof: None, order: Order::Describe };
            assert_eq!(opening, Opening::Order(described));
            let mut frame = Vec::new();
            answer.encode(&mut frame).unwrap();
            connection.queue(&frame, &[]);
            send_all(&mut connection);
            connection.close();
        };
        meet(serve, |address, a| describe(address, &node, a, VOLUME, deadline()))
    };
    let report = |report| Answer::Report { version: ProtocolVersion::V5, report };
    let description = || report(Report::Described { superblock: b"{}".to_vec() });
    assert_eq!(ask(description()).unwrap(), b"{}");
    let refused = ask(Answer::Refused(OpeningRefusal::new(RefusalCode::NoSuchVolume, "not here"))).unwrap_err();
    assert!(matches!(refused, OpenError::Refused { .. }), "{refused}");
    for other in [welcome(), report(Report::Done)] {
        let error = ask(other).unwrap_err();
        assert!(matches!(error, OpenError::Protocol { source: WireError::WrongAnswer, .. }), "{error}");
    }
    // Nor is a description a welcome.
    let error = greet(answering(description()), deadline()).unwrap_err();
    assert!(matches!(error, OpenError::Protocol { source: WireError::WrongAnswer, .. }), "{error}");
}

#[test]
fn refusal_carries_reason_and_view() {
    let refused = |refusal: OpeningRefusal| greet(answering(Answer::Refused(refusal)), deadline()).unwrap_err();
    let error = refused(OpeningRefusal::superseded(ViewNumber(8), "another writer has taken over"));
    assert_eq!(error.superseded(), Some(ViewNumber(8)));
    let error = refused(OpeningRefusal::new(RefusalCode::Busy, "64 sessions are open"));
    assert_eq!(error.superseded(), None);
    assert_eq!(
        error.to_string(),
        "the replica on node node-b refuses the connection: too busy, try again later: 64 sessions are open"
    );
}

#[test]
fn invalid_answers_are_protocol_errors() {
    let raw = |bytes: &'static [u8]| {
        greet(
            |mut peer| {
                peer.connection.writer().write_all(bytes).unwrap();
                peer.connection.write_tls(&mut &peer.stream).unwrap();
                // Until the other end has gone.
                let _ = std::io::Read::read_to_end(&mut &peer.stream, &mut Vec::new());
            },
            deadline(),
        )
        .unwrap_err()
    };
    assert!(matches!(raw(&[0x55; 32]), OpenError::Protocol { .. }));
    // A reply is a frame, but no answer to an opening.
    let mut done = [0; 32];
    done[0] = 0x83;
    assert!(matches!(raw(Vec::from(done).leak()), OpenError::Protocol { .. }));
    assert!(matches!(greet(drop, deadline()), Err(OpenError::Lost(TransportError::Closed { .. }))));
    let silent = |peer: Established| drop(std::io::Read::read_to_end(&mut &peer.stream, &mut Vec::new()));
    let error = greet(silent, Instant::now() + Duration::from_millis(300)).unwrap_err();
    assert!(matches!(error, OpenError::Timeout { .. }), "{error}");
}

#[test]
fn unreachable_and_wrong_replicas_have_their_own_errors() {
    let other = "node-c".parse().unwrap();
    let error = meet(drop, |address, a| open(address, &other, a, &hello(), None, deadline())).unwrap_err();
    let OpenError::Tls(error) = error else { panic!("{error}") };
    assert!(matches!(error.reason, Reason::WrongName { .. }), "{error}");

    let fixture = Fixture::create();
    let a = configs(&fixture.node("node-a"));
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    drop(listener);
    let error = open(&address, &other, &a, &hello(), None, deadline()).unwrap_err();
    assert!(matches!(error, OpenError::Unreachable { .. }), "{error}");
    let error = open("no port", &other, &a, &hello(), None, deadline()).unwrap_err();
    assert!(matches!(error, OpenError::Unresolved { .. }), "{error}");
    let error = open(&address, &other, &a, &hello(), None, Instant::now()).unwrap_err();
    assert!(matches!(error, OpenError::Timeout { .. }), "{error}");
}

const VOLUME: Uuid = Uuid::from_u128(1);
const WELCOME: Welcome = Welcome {
    incarnation: Incarnation(Uuid::from_u128(3)),
    accepted: ViewNumber(4),
    attachment: None,
    checkpoint: Checkpoint(5),
    last_flush: None,
};
