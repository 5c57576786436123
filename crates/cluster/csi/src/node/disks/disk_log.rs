//! The log of a disk's processes.
//!
//! `serve` writes to a file in the disk's folder, which needs neither the driver nor the journal. That folder goes with
//! the volume's last pod. So the driver copies each line into its own log, which is the journal. A second file says how
//! much was copied: a new driver goes on from there.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

use log::Level;

/// The log in the folder of one volume. Only the thread that has the volume's turn may change it.
pub struct DiskLog<'a> {
    pub volume: &'a str,
    pub dir: &'a Path,
}

/// A line that `serve` has written.
#[derive(Debug, PartialEq, Eq)]
struct Line<'a> {
    /// The time of the line. `None` for the error with which a process ends, and for a panic.
    time: Option<&'a str>,
    level: Level,
    text: &'a str,
}

impl DiskLog<'_> {
    /// Opens the file for a process that is about to start.
    pub fn open(&self) -> io::Result<File> {
        OpenOptions::new().append(true).create(true).open(self.dir.join(LOG))
    }

    /// Copies the new lines into the driver's log, and empties a file that has grown large. A pod can cause lines, and
    /// they must not take the space that the key needs.
    pub fn forward(&self) {
        let is_large = fs::metadata(self.dir.join(LOG)).is_ok_and(|found| found.len() > LOG_BYTES_MAX);
        if is_large {
            self.empty();
        } else {
            self.forward_new_lines();
        }
    }

    /// Copies the new lines into the driver's log, and empties the file.
    pub fn empty(&self) {
        self.forward_new_lines();
        // In this order a driver that is killed in between repeats lines, and skips none.
        let _ = fs::remove_file(self.dir.join(FORWARDED));
        let _ = OpenOptions::new().write(true).truncate(true).open(self.dir.join(LOG));
    }

    /// The last line, without its time.
    pub fn last_words(&self) -> String {
        let log = fs::read_to_string(self.dir.join(LOG)).unwrap_or_default();
        match log.lines().next_back() {
            Some(line) => Line::parse(line).text.to_owned(),
            None => "it has said nothing".to_owned(),
        }
    }

    fn forward_new_lines(&self) {
        // Before the first process there is no file.
        let Ok(lines) = self.take_new_lines() else { return };
        let volume = self.volume;
        for line in lines.lines() {
            let Line { time, level, text } = Line::parse(line);
            match time {
                // The driver may have been away, so its own time would mislead.
                Some(time) => log::log!(level, "disk {volume}: {text} ({time})"),
                None => log::log!(level, "disk {volume}: {text}"),
            }
        }
    }

    /// The whole lines that no driver has taken yet.
    fn take_new_lines(&self) -> io::Result<String> {
        let mut file = File::open(self.dir.join(LOG))?;
        let forwarded = fs::read_to_string(self.dir.join(FORWARDED)).unwrap_or_default();
        let mut start = forwarded.parse().unwrap_or(0);
        if start > file.metadata()?.len() {
            // A driver of an earlier release has emptied the file.
            start = 0;
        }
        file.seek(SeekFrom::Start(start))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        let Some(last) = bytes.iter().rposition(|&byte| byte == b'\n') else { return Ok(String::new()) };
        bytes.truncate(last + 1);
        // If this fails, the lines come again.
        let _ = fs::write(self.dir.join(FORWARDED), (start + bytes.len() as u64).to_string());
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

impl Line<'_> {
    /// Reads `[TIME LEVEL] TEXT`. Any other line is an error.
    fn parse(line: &str) -> Line<'_> {
        Line::parse_with_time(line).unwrap_or_else(|| Line {
            time: None,
            level: Level::Error,
            text: line.trim_start_matches("sealblk: "),
        })
    }

    fn parse_with_time(line: &str) -> Option<Line<'_>> {
        let (head, text) = line.strip_prefix('[')?.split_once("] ")?;
        let (time, level) = head.split_once(' ')?;
        Some(Line { time: Some(time), level: level.parse().ok()?, text })
    }
}

const LOG: &str = "log";
/// The file with the number of bytes of the log that a driver has copied.
const FORWARDED: &str = "log.forwarded";
/// The size from which the log is emptied: a quarter of the file system in memory.
const LOG_BYTES_MAX: u64 = 1 << 20;

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn large_log_is_emptied_and_goes_on() {
        let folder = tempfile::tempdir().unwrap();
        let log = DiskLog { volume: "default/vm", dir: folder.path() };
        let mut file = log.open().unwrap();
        for (bytes, left) in [(LOG_BYTES_MAX, LOG_BYTES_MAX), (1, 0), (5, 5)] {
            file.write_all(&vec![b'x'; bytes as usize]).unwrap();
            log.forward();
            assert_eq!(file.metadata().unwrap().len(), left);
        }
    }

    #[test]
    fn each_line_is_taken_once_and_whole() {
        let folder = tempfile::tempdir().unwrap();
        let log = DiskLog { volume: "default/vm", dir: folder.path() };
        let mut file = log.open().unwrap();
        for (written, taken) in [("one\ntw", "one\n"), ("", ""), ("o\nthree\n", "two\nthree\n")] {
            file.write_all(written.as_bytes()).unwrap();
            assert_eq!(log.take_new_lines().unwrap(), taken);
        }
        log.empty();
        file.write_all(b"a line that is longer than all before\n").unwrap();
        assert_eq!(log.take_new_lines().unwrap(), "a line that is longer than all before\n");
    }

    #[test]
    fn lines_keep_their_level() {
        let line = Line::parse("[2026-01-02T03:04:05Z WARN] slow [disk] here");
        assert_eq!(line, Line { time: Some("2026-01-02T03:04:05Z"), level: Level::Warn, text: "slow [disk] here" });
        assert_eq!(Line::parse("sealblk: no key"), Line { time: None, level: Level::Error, text: "no key" });
    }
}
