//! `sealblk replica` as a node runs it: its certificates are made by `sealblk tls bootstrap`, and a writer
//! on another node speaks to it over real TLS.

mod connection_limits;
mod mounts;
mod node;
mod renewal;
mod writer;

use std::net::TcpListener;
use std::os::unix::fs::FileExt;
use std::process::Command;

use model::ViewNumber;
use replication::message::{Reply, Request, Welcome};
use replication_io::transport::OpenError;
use support::escape::{assert_confined, assert_no_escape};
use support::process::Process;

use node::{Node, TwoNodes};
use writer::Writer;

#[test]
fn copy_survives_replica_restart() {
    let (nodes, writer) = (TwoNodes::new(), Writer::new());
    let mut node = Node::start(&nodes);
    assert_ne!(node.address().port(), 0);
    let made = writer.create(&nodes, node.address()).unwrap();
    let mut session = writer.open(&nodes, node.address(), 1, 1, true).unwrap();
    assert_eq!(Welcome { last_flush: None, ..session.welcome }, made);
    assert_eq!(session.accept(writer.view(2)), Reply::Done);
    let data: Vec<u8> = (0..16384_u32).map(|index| (index % 251) as u8 + 1).collect();
    assert_eq!(session.write(4096, &data), Reply::Done);
    assert_eq!(session.ask(&Request::Flush, &[]).0, Reply::Done);
    assert_eq!(session.read(4096, 16384), data);
    assert_eq!(session.read(0, 4096), [0; 4096]);

    let error = writer.open(&nodes, node.address(), 2, 2, false).unwrap_err();
    assert!(matches!(error, OpenError::Refused { .. }), "{error}");
    let line = node.await_line("refused ");
    assert!(line.contains("node-a") && line.contains(&writer.volume().to_string()), "{line}");

    let (status, said) = node.terminate();
    assert_eq!(status.code(), Some(0), "{said}");
    assert!(said.contains("all writes are on disk"), "{said}");
    let mut stored = vec![0; data.len()];
    let file = nodes.copies().join(writer.volume().to_string()).join("data");
    std::fs::File::open(file).unwrap().read_exact_at(&mut stored, 4096).unwrap();
    assert_eq!(stored, data, "the very bytes lie where they belong");

    let node = Node::start(&nodes);
    let mut session = writer.open(&nodes, node.address(), 2, 1, true).unwrap();
    assert_eq!(session.welcome.accepted, ViewNumber(2));
    assert_ne!(session.welcome.incarnation, made.incarnation, "it may have lost what was not flushed");
    assert_eq!(session.read(4096, 16384), data);
}

#[test]
fn replica_startup_errors_name_the_cause() {
    let nodes = TwoNodes::new();
    let port = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = port.local_addr().unwrap().to_string();
    fails(nodes.command(&taken), 1, &[&taken, "in use", "free port"]);
    fails(nodes.command("nowhere"), 2, &["nowhere", "--listen"]);

    std::fs::remove_dir(nodes.copies()).unwrap();
    fails(nodes.command("127.0.0.1:0"), 1, &["copies", "No such file", "check the directory"]);
    std::fs::write(nodes.copies(), "a file").unwrap();
    fails(nodes.command("127.0.0.1:0"), 1, &["copies", "check the directory"]);
    std::fs::remove_file(nodes.copies()).unwrap();
    std::fs::create_dir(nodes.copies()).unwrap();

    let node = Node::start(&nodes);
    fails(nodes.command("127.0.0.1:0"), 1, &["another replica", "copies", "stop that one first"]);
    assert_eq!(node.terminate().0.code(), Some(0));

    let mut other = nodes.command("127.0.0.1:0");
    other.args(["--node", "node-z"]);
    fails(other, 1, &["certificate is for node-b", "node node-z", "check --tls-cert and --node"]);
    let mut without = nodes.command("127.0.0.1:0");
    without.args(["--tls-crl", "nothing.pem"]);
    fails(without, 1, &["nothing.pem", "No such file"]);
    let certificate = nodes.files("node-b").cert;
    std::fs::write(&certificate, "no certificate").unwrap();
    fails(nodes.command("127.0.0.1:0"), 1, &[certificate.to_str().unwrap()]);
    std::fs::copy(nodes.files("node-a").cert, &certificate).unwrap();
    fails(nodes.command("127.0.0.1:0"), 1, &[certificate.to_str().unwrap(), "key"]);
}

/// As by the service file of an earlier version.
#[test]
fn outdated_poll_us_is_accepted_with_warning() {
    let nodes = TwoNodes::new();
    let (status, said) = Node::start_by(nodes.command("127.0.0.1:0").args(["--poll-us", "50"])).terminate();
    assert_eq!((status.code(), said.matches("--poll-us has no effect").count()), (Some(0), 1), "{said}");
}

#[test]
fn taken_over_replica_reaches_only_its_copies() {
    let (nodes, other) = (TwoNodes::new(), tempfile::tempdir().unwrap());
    std::fs::create_dir(other.path().join("volume")).unwrap();
    std::fs::write(other.path().join("volume/data"), "").unwrap();
    let mut replica = nodes.command("127.0.0.1:0");
    let mut process = Process::start("replica", nodes.path(), replica.env("SEALBLK_ESCAPE", other.path()));
    process.await_line("listening on ");
    // It asks writers on its own node to give up their copies.
    assert_no_escape(&mut process, other.path(), &["connect to a process"]);
    assert_confined(process.pid());
    process.terminate();
}

#[test]
fn replica_status_is_local() {
    let nodes = TwoNodes::new();
    fails(nodes.status(&[]), 1, &["no replica is running for", "copies", "--root"]);
    let node = Node::start(&nodes);
    let output = nodes.status(&["--ready"]).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout).unwrap();
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!((lines[0], lines[3]), ("node          node-b", "copies        0 in use"));
    assert!(lines[1].starts_with("certificate   expires in ") && lines.len() == 4, "{text}");
    for signal in [libc::SIGHUP, libc::SIGUSR1] {
        node.signal(signal);
        assert!(nodes.status(&["--ready"]).output().unwrap().status.success(), "it ended by signal {signal}");
    }
    let mut both = nodes.status(&[]);
    both.args(["--listen", "127.0.0.1:0"]);
    fails(both, 2, &["--listen"]);
    assert_eq!(node.terminate().0.code(), Some(0));
    fails(nodes.status(&[]), 1, &["no replica is running for"]);
}

/// Runs a command that must fail with this status and one line that has all of `parts`.
fn fails(mut command: Command, status: i32, parts: &[&str]) {
    let output = command.output().unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(status), "{error}");
    let own: Vec<&str> = error.lines().filter(|line| line.starts_with("sealblk: ")).collect();
    assert_eq!(own.len(), 1, "{error}");
    assert!(parts.iter().all(|part| own[0].contains(part)), "{parts:?} are not in {error}");
}
