//! The lines of text between the helper and its caller.

use std::ffi::OsStr;
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::MARKER_EXTENSION;
use crate::loop_device::LoopDevice;

/// The caller's only line: `TASK DEVICE MARKER`.
pub(super) struct Request {
    pub task: Task,
    pub device: LoopDevice,
    pub marker: PathBuf,
}

#[derive(Clone, Copy)]
pub(super) enum Task {
    Freeze,
    /// Thaws what a killed helper has left frozen.
    Thaw,
}

/// A line of the helper.
pub(super) enum Report {
    /// A file system is not frozen, or no longer.
    Warning(String),
    Frozen,
    Thawed,
    Failed(String),
}

impl Request {
    pub fn to_line(&self) -> Vec<u8> {
        let task = match self.task {
            Task::Freeze => "freeze",
            Task::Thaw => "thaw",
        };
        let mut line = format!("{task} {} ", self.device.path().display()).into_bytes();
        line.extend(self.marker.as_os_str().as_bytes());
        line.push(b'\n');
        line
    }

    /// Returns `None` unless the line names a device of sealblk and a marker.
    pub fn parse(line: &[u8]) -> Option<Request> {
        let mut words = line.strip_suffix(b"\n")?.splitn(3, |byte| *byte == b' ');
        let task = match words.next()? {
            b"freeze" => Task::Freeze,
            b"thaw" => Task::Thaw,
            _ => return None,
        };
        let device = LoopDevice::named(Path::new(OsStr::from_bytes(words.next()?)))?;
        let marker = words.next()?;
        if !device.backing_file()?.starts_with("/sealblk:") || !marker.ends_with(MARKER_EXTENSION.as_bytes()) {
            return None;
        }
        Some(Request { task, device, marker: OsStr::from_bytes(marker).into() })
    }
}

impl Report {
    pub fn parse(line: &str) -> Report {
        match line.trim_end() {
            "frozen" => Report::Frozen,
            "thawed" => Report::Thawed,
            line => match line.strip_prefix(WARNING) {
                Some(warning) => Report::Warning(warning.to_owned()),
                None => Report::Failed(line.to_owned()),
            },
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The name of a mount point may contain a line break.
        match self {
            Report::Warning(warning) => write!(f, "{WARNING}{}", warning.replace('\n', " ")),
            Report::Frozen => f.write_str("frozen"),
            Report::Thawed => f.write_str("thawed"),
            Report::Failed(reason) => f.write_str(&reason.replace('\n', " ")),
        }
    }
}

const WARNING: &str = "warning: ";
