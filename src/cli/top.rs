//! `sealblk top`: what all disks of this host are doing, and where their time goes.

use std::collections::HashMap;
use std::io::{self, IsTerminal, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};

use super::volume::activity::{bandwidth, latency, time_spent};
use super::{CliError, output, signals, unseen, usage};
use admin::discovery::{SERVED, search};
use admin::volume_status::VolumeStatus;
use block_io::statistics::{Activity, Requests};
use manager::words::counted;
use process::wait;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct TopArgs {
    /// Where to look for sockets of `sealblk serve`, including subdirectories
    #[arg(value_name = "DIR", default_values = [SERVED])]
    dirs: Vec<PathBuf>,
}

const EXAMPLES: &str = "  \
  sealblk top
  sealblk top | head";

/// Shows the disks every second until a key ends that. Without a terminal, prints them once.
pub fn run(args: &TopArgs) -> Result<(), CliError> {
    let mut disks = Disks::default();
    disks.look(&args.dirs);
    if !io::stdout().is_terminal() || !io::stdin().is_terminal() {
        wait::pause(INTERVAL);
        disks.look(&args.dirs);
        unseen::report(&args.dirs, disks.rows.len(), disks.unseen.take())?;
        return output::show(&(disks.lines(Order::Requests).join("\n") + "\n"));
    }
    if disks.rows.is_empty() {
        unseen::report(&args.dirs, 0, disks.unseen.take())?;
    }
    let stop = signals::stop().map_err(CliError::Signals)?;
    let resized = signals::resized().map_err(CliError::Signals)?;
    let mut screen = Screen::open().map_err(CliError::Output)?;
    let mut order = Order::Requests;
    let mut next = Instant::now() + INTERVAL / 4;
    loop {
        screen.show(&disks.lines(order)).map_err(CliError::Output)?;
        match screen.wait(&stop, &resized, next).map_err(CliError::Output)? {
            Event::End => return Ok(()),
            Event::Key(key) => order = Order::by(key).unwrap_or(order),
            Event::Resized => {}
            Event::Time => {
                disks.look(&args.dirs);
                next = Instant::now() + INTERVAL;
            }
        }
    }
}

/// The disks as they were seen last.
#[derive(Default)]
struct Disks {
    rows: Vec<DiskRow>,
    /// The counters at the last look, by the socket of each disk.
    earlier: HashMap<PathBuf, Counters>,
    /// The folders that were searched.
    searched: String,
    /// Why disks may be missing.
    unseen: Option<String>,
}

/// The counters of a disk. They begin anew with each process.
struct Counters {
    process: u32,
    activity: Activity,
}

/// One line of the table.
struct DiskRow {
    name: String,
    status: VolumeStatus,
    /// The activity since the last look.
    lately: Activity,
    /// The requests of all kinds in `lately`.
    all: Requests,
}

impl Disks {
    /// Asks all disks for their status.
    fn look(&mut self, dirs: &[PathBuf]) {
        let earlier = std::mem::take(&mut self.earlier);
        self.rows.clear();
        let found = search(dirs);
        self.searched = unseen::searched(dirs);
        self.unseen = unseen::sentence(&found.unread, &found.unanswered);
        for (socket, status) in found.served {
            let process = status.device.process;
            let now = &status.device.activity;
            let lately = match earlier.get(&socket) {
                Some(before) if before.process == process => now.since(&before.activity),
                _ => now.clone(),
            };
            self.earlier.insert(socket, Counters { process, activity: now.clone() });
            let name = Path::new(&status.device.name).file_name().unwrap_or_default().display().to_string();
            self.rows.push(DiskRow { name, all: lately.all(), lately, status });
        }
    }

    fn lines(&self, order: Order) -> Vec<String> {
        let mut rows: Vec<&DiskRow> = self.rows.iter().collect();
        rows.sort_by(|one, other| order.of(other).total_cmp(&order.of(one)).then_with(|| one.name.cmp(&other.name)));
        let sum = |number: fn(&DiskRow) -> f64| self.rows.iter().map(number).sum::<f64>();
        let requests = sum(|row| row.lately.rate(row.all.latencies.count()));
        let mib = sum(|row| row.lately.rate(row.all.bytes)) / f64::from(1 << 20);
        let disks = counted(self.rows.len(), "disk");
        let warning = match &self.unseen {
            Some(unseen) => format!("INCOMPLETE: {unseen}"),
            None => String::new(),
        };
        let mut lines = vec![
            format!("{disks} in {}, {requests:.0} requests/s, {mib:.1} MiB/s. Keys: {KEYS}", self.searched),
            warning,
            format!(
                "{:16} {:16} {:>8} {:>8} {:>9} {:>9} {:>9} {:>6} {:>6}  TIME GOES TO",
                "DISK", "VM", "READ/s", "WRITE/s", "BYTES/s", "P50", "P99", "DEPTH", "COPIES"
            ),
        ];
        lines.extend(rows.into_iter().map(DiskRow::line));
        lines
    }
}

impl DiskRow {
    fn line(&self) -> String {
        let DiskRow { name, status, lately, all } = self;
        let machine = match &status.device.machine {
            Some(machine) => machine.name.as_str(),
            None => "-",
        };
        let rate = |requests: &Requests| lately.rate(requests.latencies.count());
        let copies = status.copies.as_ref();
        let in_sync = match copies {
            Some(copies) => format!("{}/{}", copies.in_sync, copies.present().count()),
            None => "-".to_owned(),
        };
        let storage = if copies.is_some() { "copies" } else { "disk" };
        let time = match copies.and_then(|copies| copies.writes.as_ref()) {
            Some(reason) => format!("writes {reason}"),
            None if all.latencies.count() == 0 && lately.in_flight > 0 => {
                format!("{storage}: no answer to {} requests", lately.in_flight)
            }
            None if all.latencies.count() == 0 => "-".to_owned(),
            None => time_spent(lately, storage),
        };
        let failed = if all.failed > 0 { format!("{} FAILED; ", all.failed) } else { String::new() };
        format!(
            "{name:16.16} {machine:16.16} {:8.0} {:8.0} {:>9} {:>9} {:>9} {:6.1} {in_sync:>6}  {failed}{time}",
            rate(&lately.read),
            rate(&lately.write),
            bandwidth(lately, all),
            latency(all, 0.5),
            latency(all, 0.99),
            lately.depth(),
        )
    }
}

/// What the disks are sorted by, the largest first.
#[derive(Clone, Copy)]
enum Order {
    Requests,
    Bytes,
    Latency,
    Depth,
    Name,
}

impl Order {
    /// The order that a key selects.
    fn by(key: u8) -> Option<Order> {
        Some(match key {
            b'r' => Order::Requests,
            b'b' => Order::Bytes,
            b'l' => Order::Latency,
            b'd' => Order::Depth,
            b'n' => Order::Name,
            _ => return None,
        })
    }

    /// The number by which this order sorts a disk.
    fn of(self, row: &DiskRow) -> f64 {
        match self {
            Order::Requests => row.lately.rate(row.all.latencies.count()),
            Order::Bytes => row.lately.rate(row.all.bytes),
            Order::Latency => row.all.latencies.quantile(0.99).unwrap_or_default().as_secs_f64(),
            Order::Depth => row.lately.depth(),
            Order::Name => 0.0,
        }
    }
}

/// What ends a wait of the screen.
enum Event {
    End,
    Key(u8),
    Resized,
    Time,
}

/// The terminal, switched to its alternate screen and without echo. Dropping this restores the terminal.
struct Screen {
    before: Termios,
}

impl Screen {
    fn open() -> io::Result<Screen> {
        let before = tcgetattr(io::stdin())?;
        let mut quiet = before.clone();
        quiet.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
        tcsetattr(io::stdin(), OptionalActions::Now, &quiet)?;
        let screen = Screen { before };
        write_out("\x1b[?1049h\x1b[?25l")?;
        Ok(screen)
    }

    fn show(&mut self, lines: &[String]) -> io::Result<()> {
        let size = tcgetwinsize(io::stdout())?;
        let width = usize::from(size.ws_col);
        let height = usize::from(size.ws_row);
        let cut = |line: &String| output::printable(line).chars().take(width).collect::<String>() + "\x1b[K";
        let shown: Vec<String> = lines.iter().take(height).map(cut).collect();
        write_out(&format!("\x1b[H{}\x1b[J", shown.join("\r\n")))
    }

    fn wait(&mut self, stop: &UnixStream, resized: &UnixStream, until: Instant) -> io::Result<Event> {
        let stdin = io::stdin();
        let mut polled =
            [stop.as_fd(), stdin.as_fd(), resized.as_fd()].map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN));
        let left = Timespec::try_from(until.saturating_duration_since(Instant::now())).map_err(io::Error::other)?;
        match rustix::event::poll(&mut polled, Some(&left)) {
            Ok(0) => return Ok(Event::Time),
            Ok(_) => {}
            Err(rustix::io::Errno::INTR) => return Ok(Event::Resized),
            Err(error) => return Err(error.into()),
        }
        let [is_stopped, has_input, _] = polled.map(|fd| !fd.revents().is_empty());
        let mut byte = [0];
        if is_stopped {
            return Ok(Event::End);
        }
        if has_input {
            let read = rustix::io::read(&stdin, &mut byte)?;
            return Ok(if read == 0 || byte[0] == b'q' { Event::End } else { Event::Key(byte[0]) });
        }
        let _ = (&mut &*resized).read(&mut byte)?;
        Ok(Event::Resized)
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        let _ = write_out("\x1b[?25h\x1b[?1049l");
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.before);
    }
}

fn write_out(text: &str) -> io::Result<()> {
    output::standard_output()?.write_all(text.as_bytes())
}

const INTERVAL: Duration = Duration::from_secs(1);
const KEYS: &str = "q quits; sort by r requests, b bytes, l latency, d depth, n name";
