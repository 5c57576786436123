//! Makes the commands of this host that change the snapshots of one volume run one after the other.
//!
//! Such a command opens the volume for a moment, and the next command would take it for a service. The lock is an
//! abstract Unix socket whose name contains the volume's id. It needs no space on a full disk, and the kernel frees it
//! when a command is killed.

use std::io;
use std::os::fd::AsFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use uuid::Uuid;

/// This command's turn, until it is dropped. No data depends on it: commands without a turn only refuse each other.
pub(super) struct Turn(UnixListener);

impl Turn {
    /// Waits for the other commands. Returns `None` if that is not possible, or takes minutes.
    pub fn wait_for(volume: Uuid) -> Option<Turn> {
        let address = SocketAddr::from_abstract_name(format!("sealblk/snapshots/{volume}")).ok()?;
        let deadline = Instant::now() + WAITING_TIME_MAX;
        while Instant::now() < deadline {
            match UnixListener::bind_addr(&address) {
                Ok(listener) => return Some(Turn(listener)),
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                Err(_) => return None,
            }
            match UnixStream::connect_addr(&address) {
                Ok(holder) if !is_trusted(&holder) => return None,
                // The holder never answers. The connection becomes readable when the holder's turn ends.
                Ok(holder) => _ = is_readable(&holder, DEADLINE_CHECK),
                Err(_) => thread::sleep(RETRY),
            }
        }
        None
    }

    /// Whether another command has begun to wait.
    pub fn is_wanted(&self) -> bool {
        is_readable(&self.0, Timespec::default())
    }
}

/// Whether the holder of a turn may make this command wait. Any user can bind an abstract name, so only root and this
/// user count.
fn is_trusted(holder: &UnixStream) -> bool {
    let Ok(credentials) = rustix::net::sockopt::socket_peercred(holder) else { return false };
    credentials.uid.is_root() || credentials.uid == rustix::process::geteuid()
}

fn is_readable(socket: &impl AsFd, timeout: Timespec) -> bool {
    matches!(poll(&mut [PollFd::new(socket, PollFlags::IN)], Some(&timeout)), Ok(1..))
}

const WAITING_TIME_MAX: Duration = Duration::from_secs(300);
/// How often a waiting command checks its deadline.
const DEADLINE_CHECK: Timespec = Timespec { tv_sec: 30, tv_nsec: 0 };
const RETRY: Duration = Duration::from_millis(5);
