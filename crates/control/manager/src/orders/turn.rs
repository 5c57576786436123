//! Makes the commands of this host that change one volume run one after the other.
//!
//! Such a command opens the volume for a moment, and the next command would take it for a service. The lock is an
//! abstract Unix socket whose name contains the volume's id. It needs no space on a full disk, and the kernel frees it
//! when a command is killed.

use std::io;
use std::os::fd::AsFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use uuid::Uuid;

use crate::{Handle, ManagerError};
use process::wait;

/// This command's turn, until it is dropped. No data depends on it: commands without a turn only refuse each other.
pub struct Turn(UnixListener);

impl Turn {
    /// Calls [`wait_until`](Self::wait_until) for the volume of a handle.
    pub fn of_volume(volume: &Handle, deadline: Option<Instant>) -> Result<Option<Turn>, ManagerError> {
        match volume.id() {
            Ok(id) => Ok(Turn::wait_until(id, deadline)),
            // The next step has a better error for a path that is no volume.
            Err(ManagerError::Store(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Waits for the other commands. Returns `None` if that is not possible, or takes minutes.
    pub fn wait_for(volume: Uuid) -> Option<Turn> {
        Turn::wait_until(volume, None)
    }

    /// Does what [`wait_for`](Self::wait_for) does, but also gives up at a deadline.
    pub fn wait_until(volume: Uuid, deadline: Option<Instant>) -> Option<Turn> {
        let address = SocketAddr::from_abstract_name(format!("sealblk/snapshots/{volume}")).ok()?;
        let deadline = deadline.unwrap_or_else(|| Instant::now() + WAITING_TIME_MAX);
        while Instant::now() < deadline {
            match UnixListener::bind_addr(&address) {
                Ok(listener) => return Some(Turn(listener)),
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                Err(_) => return None,
            }
            match UnixStream::connect_addr(&address) {
                Ok(holder) if !is_trusted(&holder) => return None,
                // The holder never answers. The connection becomes readable when the holder's turn ends.
                Ok(holder) => _ = is_readable(&holder, deadline.saturating_duration_since(Instant::now())),
                Err(_) => wait::pause(RETRY),
            }
        }
        None
    }

    /// Whether another command has begun to wait.
    pub fn is_wanted(&self) -> bool {
        is_readable(&self.0, Duration::ZERO)
    }
}

/// Whether the holder of a turn may make this command wait. Any user can bind an abstract name, so only root and this
/// user count.
pub(crate) fn is_trusted(holder: &UnixStream) -> bool {
    let Ok(credentials) = rustix::net::sockopt::socket_peercred(holder) else { return false };
    credentials.uid.is_root() || credentials.uid == rustix::process::geteuid()
}

fn is_readable(socket: &impl AsFd, timeout: Duration) -> bool {
    let timeout = Timespec::try_from(timeout).unwrap_or_default();
    matches!(poll(&mut [PollFd::new(socket, PollFlags::IN)], Some(&timeout)), Ok(1..))
}

const WAITING_TIME_MAX: Duration = Duration::from_secs(300);
const RETRY: Duration = Duration::from_millis(5);
