//! QEMU's monitor: the QEMU Machine Protocol (QMP), one JSON object a line.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::PATIENCE;

/// A connection with the monitor of a machine.
pub struct Monitor {
    stream: BufReader<UnixStream>,
    /// What happened to the machine, and has not been asked for yet.
    events: Vec<Event>,
}

/// Something that QEMU reported by itself.
#[derive(Clone, Debug)]
pub struct Event {
    pub name: String,
    /// Since 1970, by the clock of this machine.
    pub time: Duration,
    pub data: Value,
}

impl Monitor {
    /// Connects to a socket that QEMU listens on.
    pub fn connect(socket: &Path) -> Monitor {
        Monitor::greet(socket, None).expect("QEMU's monitor")
    }

    /// Where each processor of a machine is, in one line. An error if QEMU does not answer, as when it waits for its disk.
    pub fn processors(socket: &Path) -> Result<String, String> {
        let mut monitor = Monitor::greet(socket, Some(PATIENCE))?;
        let registers = monitor.execute("human-monitor-command", json!({ "command-line": "info registers -a" }))?;
        let words = registers.as_str().unwrap_or_default().split_whitespace();
        let telling = words.filter(|word| ["RIP=", "EIP=", "HLT="].iter().any(|name| word.starts_with(name)));
        Ok(telling.collect::<Vec<_>>().join(" "))
    }

    fn greet(socket: &Path, patience: Option<Duration>) -> Result<Monitor, String> {
        let stream = UnixStream::connect(socket).map_err(|error| error.to_string())?;
        stream.set_read_timeout(patience).map_err(|error| error.to_string())?;
        let mut monitor = Monitor { stream: BufReader::new(stream), events: Vec::new() };
        monitor.next()?;
        monitor.execute("qmp_capabilities", json!({}))?;
        Ok(monitor)
    }

    /// Executes a command, and returns its result or the description of its error. A QEMU that has ended is an error, too.
    pub fn execute(&mut self, command: &str, arguments: Value) -> Result<Value, String> {
        let request = json!({ "execute": command, "arguments": arguments });
        writeln!(self.stream.get_mut(), "{request}").map_err(|error| error.to_string())?;
        loop {
            let mut answer = self.next()?;
            if let Some(name) = answer["event"].as_str() {
                let part = |name: &str| answer["timestamp"][name].as_u64().expect("a time");
                let time = Duration::from_secs(part("seconds")) + Duration::from_micros(part("microseconds"));
                self.events.push(Event { name: name.to_owned(), time, data: answer["data"].clone() });
            } else if let Some(error) = answer["error"]["desc"].as_str() {
                return Err(error.to_owned());
            } else {
                return Ok(answer["return"].take());
            }
        }
    }

    /// The events that came with the answers since this was last called.
    pub fn events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }

    /// The state of the machine: `running`, `inmigrate`, `postmigrate`, …
    pub fn status(&mut self) -> String {
        let status = self.execute("query-status", json!({})).expect("the machine's status");
        status["status"].as_str().expect("a word").to_owned()
    }

    /// Waits until the machine is in a state.
    pub fn await_status(&mut self, wanted: &str) {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let status = self.status();
            if status == wanted {
                return;
            }
            assert!(Instant::now() < deadline, "the machine is {status} and not {wanted}");
            thread::sleep(Duration::from_millis(1));
        }
    }

    fn next(&mut self) -> Result<Value, String> {
        let mut line = String::new();
        match self.stream.read_line(&mut line) {
            Ok(0) => Err("QEMU has ended".to_owned()),
            Ok(_) => Ok(serde_json::from_str(&line).expect("QEMU speaks JSON")),
            Err(error) => Err(error.to_string()),
        }
    }
}
