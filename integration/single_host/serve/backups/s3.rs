//! Backups to a real S3 server, SeaweedFS, over a line that throttles, fails and breaks.

use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use serde_json::json;
use support::configuration::Configuration;
use support::nodes::{fail, free_ports, succeed};
use support::pattern::pattern;
use support::process::Process;
use support::served::Served;
use support::wait_until;

use super::{CREATE, Disk, MIB};

/// A SeaweedFS with the bucket `backups`.
struct Server {
    port: u16,
    _process: Process,
}

impl Server {
    fn start(folder: &Path) -> Server {
        let fetched = succeed(&mut Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.ci/seaweedfs")));
        let program = String::from_utf8(fetched.stdout).unwrap();
        let credentials = json!({"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY});
        let identity =
            json!({"name": "backups", "credentials": [credentials], "actions": ["Admin", "Read", "Write", "List"]});
        fs::write(folder.join("s3.json"), json!({"identities": [identity]}).to_string()).unwrap();
        fs::create_dir(folder.join("s3")).unwrap();

        let mut command = Command::new(program.trim());
        command.args(["server", "-dir=s3", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3", "-s3.config=s3.json"]);
        command.args([
            "-master.telemetry=false",
            "-master.volumeSizeLimitMB=64",
            "-volume.max=20",
            "-s3.port.iceberg=0",
        ]);
        command.args(["-volume.minFreeSpace=0", "-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"]);
        let ports = free_ports(PORT_OPTIONS.len());
        for (option, port) in PORT_OPTIONS.iter().zip(&ports) {
            command.arg(format!("-{option}={port}"));
        }
        let process = Process::start("seaweedfs", folder, command.current_dir(folder));
        let server = Server { port: ports[0], _process: process };
        wait_until("the bucket", || server.put("backups"));
        wait_until("a stored object", || server.put("backups/ready"));
        server
    }

    fn put(&self, path: &str) -> bool {
        self.request(path).args(["--request", "PUT"]).output().expect("running curl").status.success()
    }

    /// A signed request that goes to the server itself.
    fn request(&self, path: &str) -> Command {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--fail", "--noproxy", "*", "--aws-sigv4", "aws:amz:us-east-1:s3"]);
        curl.args([
            "--user",
            &format!("{ACCESS_KEY}:{SECRET_KEY}"),
            "--header",
            "x-amz-content-sha256: UNSIGNED-PAYLOAD",
        ]);
        curl.arg(format!("http://127.0.0.1:{}/{path}", self.port));
        curl
    }
}

/// The first is the port of S3.
const PORT_OPTIONS: [&str; 8] = [
    "s3.port",
    "s3.port.grpc",
    "master.port",
    "master.port.grpc",
    "volume.port",
    "volume.port.grpc",
    "filer.port",
    "filer.port.grpc",
];
const ACCESS_KEY: &str = "tester";
const SECRET_KEY: &str = "secret-of-the-test";

/// What the line does with one request.
#[derive(Clone, Copy, PartialEq)]
enum Fault {
    None,
    /// It answers with this status, and the server gets nothing.
    Status(&'static str),
    /// The server does the work, and its answer is lost.
    AnswerLost,
    /// The connection ends in the middle of a large answer.
    AnswerCut,
    /// Nothing happens until the client gives up.
    Silence,
}

const FAULTS: [Fault; 5] = [
    Fault::Status("503 Slow Down"),
    Fault::AnswerLost,
    Fault::Status("500 Internal Error"),
    Fault::AnswerCut,
    Fault::Silence,
];

/// A proxy that has one request on each connection, and a fault in every so many.
struct Line {
    port: u16,
    /// Every how many requests one has a fault.
    period: Arc<AtomicUsize>,
}

impl Line {
    fn start(server_port: u16, period: usize) -> Line {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let line = Line { port: listener.local_addr().unwrap().port(), period: Arc::new(period.into()) };
        let period = line.period.clone();
        thread::spawn(move || {
            for (count, client) in listener.incoming().enumerate() {
                let period = period.load(Ordering::Relaxed);
                let fault =
                    if count % period == period - 1 { FAULTS[count / period % FAULTS.len()] } else { Fault::None };
                thread::spawn(move || relay(client?, server_port, fault));
            }
        });
        line
    }
}

fn relay(client: TcpStream, server_port: u16, fault: Fault) -> io::Result<()> {
    let request = read_message(&client)?;
    match fault {
        Fault::Status(status) => {
            return write!(&client, "HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
        }
        Fault::Silence => return (&client).read_to_end(&mut Vec::new()).map(drop),
        Fault::None | Fault::AnswerLost | Fault::AnswerCut => {}
    }
    let mut server = TcpStream::connect(("127.0.0.1", server_port))?;
    server.write_all(&request)?;
    let mut answer = read_message(&server)?;
    if fault == Fault::AnswerLost {
        answer.clear();
    } else if fault == Fault::AnswerCut {
        answer.truncate(MIB / 2);
    }
    (&client).write_all(&answer)?;
    client.shutdown(Shutdown::Both)
}

/// Reads a request or an answer, and makes it the last one of its connection.
fn read_message(sender: &TcpStream) -> io::Result<Vec<u8>> {
    let mut reader = BufReader::new(sender);
    let mut message = Vec::new();
    let mut body_bytes = 0;
    let mut is_chunked = false;
    loop {
        let mut line = String::new();
        reader.read_line(&mut line)?;
        let header = line.trim().to_lowercase();
        if header.is_empty() {
            break;
        }
        if let Some(length) = header.strip_prefix("content-length: ") {
            body_bytes = length.parse().expect("a length");
        }
        is_chunked |= header == "transfer-encoding: chunked";
        if !header.starts_with("connection:") {
            message.extend(line.as_bytes());
        }
    }
    message.extend(b"Connection: close\r\n\r\n");
    // Only lists come in chunks, and they are text.
    while is_chunked && !message.ends_with(b"\r\n0\r\n\r\n") && reader.read_until(b'\n', &mut message)? > 0 {}
    reader.take(body_bytes).read_to_end(&mut message)?;
    Ok(message)
}

#[test]
fn backups_outlast_faults_of_the_line_and_long_lists() {
    let mut disk = Disk::new(Configuration::USUAL);
    let server = Server::start(disk.volume.folder());
    let line = Line::start(server.port, 4);
    disk.target = "s3://backups/site-a".to_owned();
    disk.variables = vec![
        ("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{}", line.port)),
        ("AWS_ALLOW_HTTP", "true".to_owned()),
        ("AWS_ACCESS_KEY_ID", ACCESS_KEY.to_owned()),
        ("AWS_SECRET_ACCESS_KEY", SECRET_KEY.to_owned()),
        ("AWS_READ_TIMEOUT", "3s".to_owned()),
        ("no_proxy", "127.0.0.1".to_owned()),
    ];
    let served = Served::start(&disk.volume);
    let mut guest = served.guest();
    disk.write(&mut guest, 0, &pattern(1, 12 * MIB));
    let first = disk.back_up();
    disk.write(&mut guest, MIB, &pattern(2, MIB));
    let second = disk.back_up();
    assert_eq!(second.read_mib, 1);
    disk.assert_restores(&first.name, &first.content);
    disk.run("backup prune TARGET --keep-last 1");
    disk.assert_restores("volume", &second.content);

    let refused = fail(disk.command(CREATE).env("AWS_SECRET_ACCESS_KEY", "wrong-secret"));
    assert!(refused.contains("403") && !refused.contains("wrong-secret"), "{refused}");
    let refused = fail(&mut disk.command("backup list s3://no-such-bucket"));
    assert!(refused.contains("NoSuchBucket"), "{refused}");
    assert_eq!(disk.snapshots().len(), 1);

    // A page of a list has 1000 objects. A prune that saw only the first page would leave pieces.
    line.period.store(101, Ordering::Relaxed);
    disk.run(&format!("volume resize volume {PIECES}M --key file:key"));
    drop(guest);
    let mut guest = served.guest();
    for piece in 0..PIECES {
        guest.write((piece * MIB) as u64, &[1; 512]);
    }
    let large = disk.back_up();
    disk.run("backup verify TARGET");
    disk.run(&format!("backup delete {} TARGET", large.name));
    let listed = String::from_utf8(succeed(&mut server.request("backups?list-type=2")).stdout).unwrap();
    assert_eq!(listed.matches("<Key>site-a/").count(), 12 + 3, "{listed}");
    disk.assert_restores("volume", &second.content);
}

const PIECES: usize = 1100;
