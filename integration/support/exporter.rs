//! A `sealblk metrics` process, and what it answers.

use std::ffi::OsStr;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::PATIENCE;
use super::process::Process;
use crate::paths::sealblk_program;

/// Killed on drop.
pub struct Exporter {
    pub address: SocketAddr,
    _process: Process,
    _log: TempDir,
}

/// The text of one scrape.
pub struct Scrape(pub String);

impl Exporter {
    pub fn start(arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Exporter {
        Exporter::start_by(Command::new(sealblk_program()), arguments)
    }

    /// `program` runs `sealblk`, and has no arguments for it yet.
    pub fn start_by(mut program: Command, arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Exporter {
        let log = TempDir::new().expect("a directory for the log");
        program.args(["metrics", "--listen", "127.0.0.1:0"]).args(arguments);
        let mut process = Process::start("metrics", log.path(), &mut program);
        process.await_line("/metrics\n");
        let said = process.said();
        let address = said.split_once("http://").and_then(|(_, rest)| rest.split_once('/')?.0.parse().ok());
        Exporter { address: address.unwrap_or_else(|| panic!("no address in {said}")), _process: process, _log: log }
    }

    /// Scrapes until a condition holds. On a busy machine, any answer can come too late for one scrape.
    pub fn await_that(&self, what: &str, is_so: impl Fn(&Scrape) -> bool) -> Scrape {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let scrape = Scrape(get(self.address, "/metrics").1);
            if is_so(&scrape) {
                return scrape;
            }
            assert!(Instant::now() < deadline, "{what} did not come:\n{}", scrape.0);
            thread::sleep(Duration::from_millis(50));
        }
    }

    /// Scrapes until a metric has one series with these labels, and that has this value.
    pub fn await_value(&self, metric: &str, labels: &str, value: f64) -> Scrape {
        self.await_that(&format!("{metric}{{{labels}}} {value}"), |scrape| scrape.values(metric, labels) == [value])
    }
}

impl Scrape {
    /// The values of a metric's series whose labels contain this text.
    pub fn values(&self, metric: &str, labels: &str) -> Vec<f64> {
        let series = self.0.lines().filter_map(|line| line.strip_prefix(metric)?.strip_prefix('{')?.rsplit_once("} "));
        series.filter(|(all, _)| all.contains(labels)).map(|(_, value)| value.parse().expect("a number")).collect()
    }
}

/// The head and the body of an answer.
pub fn get(address: SocketAddr, path: &str) -> (String, String) {
    let mut stream = TcpStream::connect(address).expect("a connection");
    stream.set_read_timeout(Some(PATIENCE)).expect("a timeout");
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n").expect("sending");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("an answer");
    let (head, body) = answer.split_once("\r\n\r\n").expect("a head");
    (head.to_owned(), body.to_owned())
}
