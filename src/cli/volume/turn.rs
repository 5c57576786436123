//! Has the commands of this host that change the snapshots of one volume run one after the other.
//!
//! Such a command opens the volume for a moment, and would look like a service to the next command. The lock is an abstract Unix
//! socket with the volume's id: it needs no room on a full disk, and the kernel frees it when a command is killed.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use uuid::Uuid;

/// This command's turn, until it is dropped. No data depends on it: commands without a turn only refuse each other.
pub struct Turn(UnixListener);

impl Turn {
    /// Waits for other commands. Returns `None` if that is not possible, or takes minutes.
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
                // The holder never answers, and the connection ends with its turn.
                Ok(holder) => _ = is_readable(&holder, LOOK),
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

/// Any user can take an abstract name. Only root and this user may make a command wait.
fn is_trusted(holder: &UnixStream) -> bool {
    let Ok(credentials) = rustix::net::sockopt::socket_peercred(holder) else { return false };
    credentials.uid.is_root() || credentials.uid == rustix::process::geteuid()
}

fn is_readable(socket: &impl std::os::fd::AsFd, time: Timespec) -> bool {
    matches!(poll(&mut [PollFd::new(socket, PollFlags::IN)], Some(&time)), Ok(1..))
}

const WAITING_TIME_MAX: Duration = Duration::from_secs(300);
/// How often a command that waits looks at the time.
const LOOK: Timespec = Timespec { tv_sec: 30, tv_nsec: 0 };
const RETRY: Duration = Duration::from_millis(5);
