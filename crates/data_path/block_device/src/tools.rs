//! Runs the host's programs for file systems.
//!
//! Such a program may outlive the process that has started it. So each program inherits a locked file, and no second
//! program starts on the same device meanwhile.

use std::fs::File;
use std::path::Path;
use std::process::{Output, Stdio};

use crate::{DeviceError, lock_file};
use process::program;

/// A program of the host, and the Debian package that has it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tool {
    pub program: &'static str,
    pub package: &'static str,
}

pub(crate) const BLKID: Tool = Tool { program: "blkid", package: "util-linux" };
pub(crate) const PARTX: Tool = Tool { program: "partx", package: "util-linux" };
pub(crate) const MOUNT: Tool = Tool { program: "mount", package: "mount" };
pub(crate) const UMOUNT: Tool = Tool { program: "umount", package: "mount" };
pub(crate) const UDEVADM: Tool = Tool { program: "udevadm", package: "udev" };
pub(crate) const MKFS_EXT4: Tool = Tool { program: "mkfs.ext4", package: "e2fsprogs" };
pub(crate) const E2FSCK: Tool = Tool { program: "e2fsck", package: "e2fsprogs" };
pub(crate) const RESIZE2FS: Tool = Tool { program: "resize2fs", package: "e2fsprogs" };
pub(crate) const MKFS_XFS: Tool = Tool { program: "mkfs.xfs", package: "xfsprogs" };
pub(crate) const XFS_GROWFS: Tool = Tool { program: "xfs_growfs", package: "xfsprogs" };

/// The right to run programs on one device.
#[derive(Default)]
pub struct Tools {
    lock: Option<File>,
}

impl Tools {
    /// Locks a file for the programs. [`DeviceError::Busy`] while a program of an earlier process runs.
    pub fn locking(path: &Path, device: &Path) -> Result<Tools, DeviceError> {
        match lock_file::lock(path).map_err(DeviceError::of("lock", path))? {
            Some(lock) => Ok(Tools { lock: Some(lock) }),
            None => Err(DeviceError::Busy { device: device.to_owned() }),
        }
    }

    /// Runs a program that has to succeed.
    pub(crate) fn run(&self, tool: Tool, options: &[&str], paths: &[&Path]) -> Result<Output, DeviceError> {
        let output = self.try_run(tool, options, paths)?;
        if output.status.success() { Ok(output) } else { Err(failure(tool, &output)) }
    }

    /// Runs a program, whose exit status the caller judges.
    pub(crate) fn try_run(&self, tool: Tool, options: &[&str], paths: &[&Path]) -> Result<Output, DeviceError> {
        let Tool { program, package } = tool;
        let missing = |source| DeviceError::NoTool { program, package, source };
        let input = match &self.lock {
            Some(lock) => lock.try_clone().map_err(missing)?.into(),
            None => Stdio::null(),
        };
        let mut command = program::command(program);
        command.args(options).args(paths).env("LC_ALL", "C").stdin(input);
        command.output().map_err(missing)
    }

    /// The kind of content that `blkid` finds from byte `offset` of a device on, such as `ext4`.
    pub(crate) fn probe(&self, device: &Path, offset: u64) -> Result<Option<String>, DeviceError> {
        let offset = offset.to_string();
        let options = ["--probe", "--offset", &offset, "--output", "export"];
        let output = self.try_run(BLKID, &options, &[device])?;
        match output.status.code() {
            Some(0) => {}
            Some(BLKID_FOUND_NOTHING) => return Ok(None),
            _ => return Err(failure(BLKID, &output)),
        }
        let text = String::from_utf8_lossy(&output.stdout);
        Ok(text.lines().find_map(|line| line.strip_prefix("TYPE=")).map(str::to_owned))
    }
}

impl Drop for Tools {
    fn drop(&mut self) {
        // Closing the file may not unlock it: another thread may have copied the descriptor into a new process.
        if let Some(lock) = &self.lock {
            let _ = lock.unlock();
        }
    }
}

/// The error for a program that has failed.
pub(crate) fn failure(tool: Tool, output: &Output) -> DeviceError {
    DeviceError::Tool { program: tool.program, reason: last_words(output) }
}

/// The end of a program's output, in one line.
pub(crate) fn last_words(output: &Output) -> String {
    let text = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes)).join(" ");
    let words: Vec<&str> = text.split_whitespace().collect();
    if words.is_empty() {
        return output.status.to_string();
    }
    words[words.len().saturating_sub(WORDS_MAX)..].join(" ")
}

const BLKID_FOUND_NOTHING: i32 = 2;
const WORDS_MAX: usize = 60;
