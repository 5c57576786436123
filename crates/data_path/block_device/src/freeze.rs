//! Freezes the file systems on a block device for the instant of a snapshot, and always thaws them.
//!
//! A frozen file system stops its applications, and stays frozen when the process that froze it dies. So three parties
//! can thaw it:
//!
//! 1. A [`helper`] process freezes the file systems. It thaws them when its caller lets go or dies, and after a time
//!    limit. With the package, systemd runs the helper as a service of its own. So the helper outlives a kill of its
//!    caller's whole service, and the caller needs no capability.
//! 2. The helper keeps a **marker** file locked meanwhile. If the helper is killed, systemd or the caller finds the
//!    marker, and thaws.
//! 3. If all of these are killed, the next helper does that.
//!
//! A file system that another program has frozen, such as a hook of a backup, is left to that program. A file system
//! that cannot be frozen is synced.

pub mod helper;
mod messages;
mod search;

use std::io::{self, BufRead, BufReader, Write};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use crate::loop_device::LoopDevice;
use crate::mapping::{Mapping, MappingState};
use crate::{DeviceError, lock_file};
use messages::{Report, Request, Task};
use process::program;

/// The program of the running process.
pub const THIS_PROGRAM: &str = "/proc/self/exe";

/// The means to freeze the file systems on one block device.
#[derive(Clone, Debug)]
pub struct Freezer {
    /// sealblk, for the helper.
    pub program: PathBuf,
    pub device: LoopDevice,
    /// The file that exists while the file systems are frozen. Its name ends in `frozen`.
    pub marker: PathBuf,
}

/// File systems that are frozen until this is [thawed](Self::thaw) or dropped.
pub struct Frozen {
    freezer: Freezer,
    /// `None` after the thaw.
    helper: Option<Helper>,
    warnings: Vec<String>,
}

/// The connection to a helper.
struct Helper(BufReader<UnixStream>);

impl Freezer {
    /// The freezer for the device of a mapping, with this program as the helper. `None` unless the device works.
    pub fn of(mapping: &Mapping) -> Option<Freezer> {
        let MappingState::Working(device) = mapping.state() else { return None };
        let marker = mapping.link().with_added_extension(MARKER_EXTENSION);
        Some(Freezer { program: THIS_PROGRAM.into(), device, marker })
    }

    /// Writes out and freezes all file systems on the device, within this time.
    pub fn freeze(&self, time: Duration) -> Result<Frozen, DeviceError> {
        let failed = |reason: String| DeviceError::NotFrozen { device: self.device.path(), reason };
        let deadline = Instant::now() + time;
        let mut helper = self.start_helper(Task::Freeze).map_err(|error| failed(error.to_string()))?;
        let mut warnings = Vec::new();
        // Without a `Frozen` the socket is closed, and so a late helper thaws at once.
        loop {
            match helper.report(deadline) {
                Ok(Some(Report::Warning(warning))) => warnings.push(warning),
                Ok(Some(Report::Frozen)) => {
                    return Ok(Frozen { freezer: self.clone(), helper: Some(helper), warnings });
                }
                Ok(Some(Report::Failed(reason))) => return Err(failed(reason)),
                Ok(Some(Report::Thawed) | None) => {
                    self.thaw_if_abandoned();
                    return Err(failed("its helper has ended".to_owned()));
                }
                Err(_) => return Err(failed(format!("its changes were not written within {} s", time.as_secs()))),
            }
        }
    }

    /// Whether a killed helper may have left the file systems frozen. This never waits for the device.
    pub fn is_abandoned(&self) -> bool {
        is_abandoned(&self.marker)
    }

    /// Thaws the file systems if their helper was killed. Waits some seconds for the device.
    pub fn thaw_if_abandoned(&self) {
        if !self.is_abandoned() {
            return;
        }
        log::warn!("{} is thawed, as the process that froze it has ended", self.device.path().display());
        match self.start_helper(Task::Thaw) {
            Ok(mut helper) => _ = helper.report(Instant::now() + THAW_PATIENCE),
            Err(error) => log::warn!("cannot start the helper for that: {error}"),
        }
    }

    fn start_helper(&self, task: Task) -> io::Result<Helper> {
        let mut stream = match self.connect_to_service() {
            Some(stream) => stream,
            None => self.spawn_helper()?,
        };
        stream.write_all(&Request { task, device: self.device, marker: self.marker.clone() }.to_line())?;
        Ok(Helper(BufReader::new(stream)))
    }

    /// Has systemd start the helper. That is only for the disks of `sealblk disk map`, whose markers the service sees.
    fn connect_to_service(&self) -> Option<UnixStream> {
        if self.marker.parent() != Some(Path::new(MAPPED_DISKS)) {
            return None;
        }
        UnixStream::connect(SERVICE_SOCKET).ok()
    }

    /// Starts the helper, and returns the socket that is its standard input and output.
    fn spawn_helper(&self) -> io::Result<UnixStream> {
        let mut command = helper_command(&self.program);
        if let Some(spawned) = process::sandbox::helper::spawn(&command) {
            return spawned;
        }
        let (ours, theirs) = UnixStream::pair()?;
        command.stdin(OwnedFd::from(theirs.try_clone()?)).stdout(OwnedFd::from(theirs));
        let mut helper = command.spawn()?;
        thread::Builder::new().name("freeze".to_owned()).spawn(move || helper.wait())?;
        Ok(ours)
    }
}

/// The command that starts the helper. `program` is sealblk.
pub fn helper_command(program: &Path) -> Command {
    let mut command = program::sealblk(program);
    command.arg("freeze").stderr(Stdio::null());
    // Ctrl-C ends the caller alone.
    command.process_group(0);
    command
}

impl Frozen {
    /// Thaws the file systems. Returns a sentence for each one that was not frozen all the time.
    pub fn thaw(mut self) -> Vec<String> {
        self.let_go();
        std::mem::take(&mut self.warnings)
    }

    fn let_go(&mut self) {
        let Some(mut helper) = self.helper.take() else { return };
        let _ = helper.0.get_ref().shutdown(Shutdown::Write);
        let device = self.freezer.device.path();
        match helper.report(Instant::now() + THAW_PATIENCE) {
            Ok(Some(Report::Thawed)) => {}
            Ok(Some(Report::Warning(warning) | Report::Failed(warning))) => self.warnings.push(warning),
            Ok(Some(Report::Frozen) | None) => {
                self.warnings.push(format!("{} may have been thawed early, as its helper has ended", device.display()));
                self.freezer.thaw_if_abandoned();
            }
            Err(_) => self.warnings.push(format!("{} is thawed as soon as its disk answers", device.display())),
        }
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        self.let_go();
    }
}

impl Helper {
    /// Reads the next report. Returns `None` if the helper has ended, and fails at the deadline.
    fn report(&mut self, deadline: Instant) -> io::Result<Option<Report>> {
        // The kernel takes a time of zero for no limit.
        let time = deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
        self.0.get_ref().set_read_timeout(Some(time))?;
        let mut line = String::new();
        match self.0.read_line(&mut line) {
            Ok(0) => Ok(None),
            Ok(_) => Ok(Some(Report::parse(&line))),
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => Ok(None),
            Err(error) => Err(error),
        }
    }
}

fn is_abandoned(marker: &Path) -> bool {
    marker.exists() && !lock_file::is_locked(marker)
}

const MARKER_EXTENSION: &str = "frozen";
/// The folder with the links of `sealblk-map@.service`.
const MAPPED_DISKS: &str = "/run/sealblk";
/// The socket of `sealblk-freeze.socket`.
const SERVICE_SOCKET: &str = "/run/sealblk-freeze.sock";
/// How long the caller waits for the thaw, which needs the disk.
const THAW_PATIENCE: Duration = Duration::from_secs(10);
