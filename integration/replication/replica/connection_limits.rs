//! Ten thousand connections from one address compete with each other, and not with a writer's.

use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream};

use replication::message::Reply;
use rustix::net::{AddressFamily, SocketType, bind, connect, socket};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::node::{Node, TwoNodes};
use super::writer::Writer;

mod tier_long {
    use super::*;

    #[test]
    fn connection_flood_does_not_block_writer() {
        allow_descriptors(CROWD as u64 + 1000);
        let (nodes, writer) = (TwoNodes::new(), Writer::new());
        let node = Node::start(&nodes);
        writer.create(&nodes, node.address()).unwrap();
        let mut session = writer.open(&nodes, node.address(), 1, 1, true).unwrap();
        assert_eq!(session.accept(writer.view(2)), Reply::Done);
        let (resident, descriptors) = node.footprint();

        // Some send nothing. Others send the beginning of a TLS record and stop.
        let crowd: Vec<TcpStream> = (0..CROWD).filter_map(|index| knock(node.address(), index % 4 == 0)).collect();
        assert!(crowd.len() > CROWD / 2, "only {} got as far as the kernel", crowd.len());
        let data = vec![7; 65536];
        for round in 0..20 {
            assert_eq!(session.write(round * 65536, &data), Reply::Done, "of a session that was there before");
        }
        let mut late = writer.open(&nodes, node.address(), 2, 2, true).expect("a session in the middle of the crowd");
        assert_eq!(late.accept(writer.view(3)), Reply::Done);
        assert_eq!(late.read(19 * 65536, 65536), data);

        let (now_resident, now_descriptors) = node.footprint();
        assert!(now_resident < resident + RESIDENT_MAX, "{resident} bytes have become {now_resident}");
        assert!(now_descriptors < descriptors + DESCRIPTORS_MAX, "{descriptors} descriptors: {now_descriptors}");
        drop(crowd);
        assert_eq!(node.terminate().0.code(), Some(0));
    }

    #[test]
    fn replica_out_of_descriptors_keeps_open_copies() {
        let nodes = TwoNodes::new();
        let node = Node::start(&nodes);
        node.limit_descriptors(128);
        let mut sessions = Vec::new();
        let refused = loop {
            let writer = Writer::new();
            let opened =
                writer.create(&nodes, node.address()).and_then(|_| writer.open(&nodes, node.address(), 1, 1, true));
            match opened {
                Ok(session) => sessions.push((writer, session)),
                Err(error) => break error.to_string(),
            }
            assert!(sessions.len() < 128, "there is no end");
        };
        assert!(refused.contains("open files, which is 128"), "{refused}");
        assert!(sessions.len() > 2, "only {} were let in", sessions.len());
        for view in 2..5 {
            for (writer, session) in &mut sessions {
                // Each needs a file descriptor for a moment.
                assert_eq!(session.accept(writer.view(view)), Reply::Done);
                assert_eq!(session.write(view * 4096, &[7; 4096]), Reply::Done);
                let late = Writer::new();
                late.create(&nodes, node.address()).expect_err("there is no room");
            }
        }
        drop(sessions);
        let (status, said) = node.terminate();
        assert_eq!(status.code(), Some(0));
        assert_eq!(said.matches("refused ").count(), 1, "one line a minute says so:\n{said}");
    }
}

/// A connection from another address than the writer's.
fn knock(to: SocketAddr, speaks: bool) -> Option<TcpStream> {
    let SocketAddr::V4(to) = to else { panic!("{to} is no IPv4 address") };
    let socket = socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
    bind(&socket, &SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, 66), 0)).unwrap();
    connect(&socket, &to).ok()?;
    let mut stream = TcpStream::from(socket);
    if speaks {
        // The replica may have closed it already.
        let _ = stream.write_all(&[0x16, 0x03, 0x01, 0x40]);
    }
    Some(stream)
}

/// Raises the limit of file descriptors for the test itself.
fn allow_descriptors(count: u64) {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current.is_some_and(|current| current < count) {
        let maximum = maximum.map(|maximum| maximum.max(count));
        setrlimit(Resource::Nofile, Rlimit { current: Some(count), maximum }).expect("a higher limit: needs root");
    }
}

const CROWD: usize = 10_000;
/// The threads that accept connections need little memory, and unread data stays in the kernel.
const RESIDENT_MAX: usize = 64 << 20;
/// Waiting connections, those in a handshake, and a writer's.
const DESCRIPTORS_MAX: usize = 1024 + 4 * 64 + 64;
