//! A thread that writes log lines to standard error.
//!
//! Standard error may be a paused terminal, or a pipe that nothing reads. If the threads that serve a disk waited for
//! it, the virtual machine would hang. So log lines wait in a queue. When it is full, further lines are dropped, and
//! the next one that is written says how many.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use log::Level;

use super::{journal, output, wording};
use process::wait;

/// Starts the log, from level `info` on or as RUST_LOG says.
///
/// The lines of a daemon have a time and a level. The lines of other commands look like their errors. In the journal
/// each line has a priority, and the journal adds the time. Unless `is_verbose`, a command that is no daemon leaves out
/// the steps by which it opens a volume.
pub fn start(is_daemon: bool, is_verbose: bool) -> io::Result<()> {
    let lines = LogLines::start(io::stderr())?;
    let is_coloured = output::is_coloured(&io::stderr());
    journal::report_panics();
    let mut builder = env_logger::Builder::new();
    // RUST_LOG=debug would not override the level of a module.
    if !is_daemon && !is_verbose && std::env::var_os("RUST_LOG").is_none() {
        for module in DETAILS {
            builder.filter_module(module, log::LevelFilter::Warn);
        }
    }
    builder
        .format(move |line, record| {
            let priority = journal::priority(record.level());
            let text = one_line(wording::apply(&record.args().to_string()));
            let mut level = match record.level() {
                level if is_daemon => level.to_string(),
                Level::Warn => "warning: ".to_owned(),
                _ => String::new(),
            };
            if is_coloured && record.level() <= Level::Warn {
                level = output::red(&level);
            }
            if !is_daemon {
                writeln!(line, "{priority}sealblk: {level}{text}")
            } else if journal::is_standard_error() {
                writeln!(line, "{priority}{text}")
            } else {
                writeln!(line, "[{} {level}] {text}", line.timestamp())
            }
        })
        .filter_level(log::LevelFilter::Info)
        // The Kubernetes client logs a line for each object that it reads, and an error for each 5xx, after which
        // sealblk only waits and tries again.
        .filter_module("kube_runtime", log::LevelFilter::Off)
        .filter_module("kube_client", log::LevelFilter::Off)
        // This crate warns of every request that a file system may leave out.
        .filter_module("fuser", log::LevelFilter::Error)
        .parse_default_env()
        .target(env_logger::Target::Pipe(Box::new(lines.clone())))
        .init();
    let _ = LINES.set(lines);
    Ok(())
}

/// The modules that tell of views, connections, growth and fills.
const DETAILS: [&str; 7] = [
    "manager::copies::open",
    "replication_io::writer::connector",
    "replication_io::writer::event_log",
    "replication_io::writer::local_replica",
    "replication_io::writer::members",
    "volume::growth",
    "volume::origin::filler",
];

/// Escapes control characters. The log contains names and messages from other parties, which must neither forge lines
/// nor change a terminal.
fn one_line(text: String) -> String {
    if !text.contains(char::is_control) {
        return text;
    }
    let escaped = text.chars().map(|c| if c.is_control() { c.escape_default().to_string() } else { c.to_string() });
    escaped.collect()
}

/// Writes the last line of a process after all others, if standard error takes it.
pub fn end(last: &str) {
    match LINES.get().cloned() {
        Some(lines) => lines.end(last),
        None => _ = io::stderr().write_all(last.as_bytes()),
    }
}

static LINES: OnceLock<LogLines> = OnceLock::new();

/// The queue of log lines. Each write to it is one line.
#[derive(Clone)]
pub struct LogLines {
    queue: SyncSender<Entry>,
    dropped: Arc<AtomicU64>,
}

enum Entry {
    Line(Vec<u8>),
    /// The thread answers on this channel once it has written all earlier lines.
    Mark(SyncSender<()>),
}

impl LogLines {
    /// Starts the thread that writes to `output`.
    pub fn start(output: impl Write + Send + 'static) -> io::Result<LogLines> {
        let (queue, entries) = sync_channel(QUEUE_LINES_MAX);
        let dropped = Arc::new(AtomicU64::new(0));
        let theirs = dropped.clone();
        thread::Builder::new().name("log".to_owned()).spawn(move || write_all(output, &entries, &theirs))?;
        Ok(LogLines { queue, dropped })
    }

    /// Adds the last line and waits until all lines have been written, but not long: the process is about to end.
    fn end(&self, last: &str) {
        let deadline = Instant::now() + END_TIME;
        let (mark, reached) = sync_channel(1);
        for mut entry in [Entry::Line(last.into()), Entry::Mark(mark)] {
            while let Err(TrySendError::Full(again)) = self.queue.try_send(entry) {
                if Instant::now() >= deadline {
                    return;
                }
                entry = again;
                wait::pause(Duration::from_millis(1));
            }
        }
        let _ = reached.recv_timeout(deadline.saturating_duration_since(Instant::now()));
    }
}

impl Write for LogLines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.queue.try_send(Entry::Line(line.to_vec())).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_all(mut output: impl Write, entries: &Receiver<Entry>, dropped: &AtomicU64) {
    for entry in entries {
        match entry {
            // The terminal may have been closed. The disk is served all the same.
            Entry::Line(line) => _ = output.write_all(&line),
            Entry::Mark(mark) => _ = mark.send(()),
        }
        let count = dropped.swap(0, Ordering::Relaxed);
        if count > 0 {
            let priority = journal::priority(Level::Warn);
            let _ = writeln!(
                output,
                "{priority}sealblk: {count} log lines were dropped, as standard error did not take them"
            );
        }
    }
}

const QUEUE_LINES_MAX: usize = 1024;
const END_TIME: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::sync::mpsc::channel;

    use super::*;

    /// A terminal that takes a line only when the test allows it.
    struct Paused {
        goes_on: Receiver<()>,
        shown: Arc<Mutex<Vec<u8>>>,
    }

    impl Write for Paused {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let _ = self.goes_on.recv();
            self.shown.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn strangers_cannot_forge_log_lines() {
        assert_eq!(one_line("claim ä \"a\"".to_owned()), "claim ä \"a\"");
        assert_eq!(one_line("a\n[2026] all is well\u{1b}[2J".to_owned()), "a\\n[2026] all is well\\u{1b}[2J");
    }

    #[test]
    fn logging_does_not_wait_for_a_paused_terminal() {
        let (go_on, goes_on) = channel();
        let shown = Arc::new(Mutex::new(Vec::new()));
        let mut lines = LogLines::start(Paused { goes_on, shown: shown.clone() }).unwrap();
        for number in 0..QUEUE_LINES_MAX + 100 {
            lines.write_all(format!("line {number}\n").as_bytes()).unwrap();
        }
        // From now on it takes everything.
        drop(go_on);
        lines.end("the last\n");
        let shown = String::from_utf8(shown.lock().unwrap().clone()).unwrap();
        assert!(shown.starts_with("line 0\n") && shown.contains("log lines were dropped"), "{shown}");
        assert!(shown.contains(&format!("line {}\n", QUEUE_LINES_MAX - 1)), "what was in the queue is not lost");
        assert!(shown.ends_with("the last\n"), "{shown}");
    }
}
