//! Keeps the connection of a paused QEMU open after this process has ended.
//!
//! A QEMU before 8.2 that sees its connection end while its device is stopped never sets the device up again. So such a
//! connection is *parked*: this process sends its own end to QEMU, where the descriptor waits unread and stays open. When
//! the guest goes on, QEMU fails to send its first message, and connects again in the usual way.
//!
//! A listener waits beside that descriptor, and so lasts as long as the connection. The next process connects to the listener,
//! and serves this silent *stand-in* as its front end. The disk is therefore still in use by the paused machine.

use std::fs;
use std::io;
use std::net::Shutdown;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::Path;
use std::time::{Duration, Instant};

use crc_fast::CrcAlgorithm;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use vmm_sys_util::sock_ctrl_msg::ScmSocket;

use super::machine;
use super::waiting::has_left;

/// A service manager that keeps a connection open if this process is killed. The next process parks that connection.
pub trait ConnectionStore: Sync {
    fn store(&self, connection: BorrowedFd<'_>);
    fn clear(&self);
}

/// The place where the connections of one socket are parked.
pub struct Parking {
    /// The start of the listener's abstract address. The id of QEMU's process follows.
    prefix: String,
    store: Option<&'static dyn ConnectionStore>,
}

/// A connection that is in the store until this value is dropped.
pub(super) struct Stored(Option<&'static dyn ConnectionStore>);

/// A machine whose parked connection has ended. It still uses the disk, as QEMU takes a moment to connect again.
pub(super) struct Returning {
    process: i32,
    since: Instant,
}

impl Returning {
    pub fn new(process: i32) -> Returning {
        Returning { process, since: Instant::now() }
    }

    pub fn is_expected(&self) -> bool {
        self.since.elapsed() < RETURN_TIME && machine::is_qemu(self.process)
    }
}

impl Parking {
    /// The place for the front ends of `socket`.
    pub fn of(socket: &Path, store: Option<&'static dyn ConnectionStore>) -> Parking {
        let path = std::path::absolute(socket).unwrap_or_else(|_| socket.to_owned());
        let digest = crc_fast::checksum(CrcAlgorithm::Crc64Nvme, path.as_os_str().as_bytes());
        Parking { prefix: format!("{ADDRESS_START}{digest:016x}/"), store }
    }

    /// Parks the connection of a stopped device, unless the front end has left or has begun to start the device.
    pub fn park(&self, connection: &UnixStream) {
        if let Err(error) = self.try_park(connection) {
            log::warn!("the paused virtual machine may have to be saved and restored, as its connection ends: {error}");
        }
    }

    fn try_park(&self, connection: &UnixStream) -> io::Result<()> {
        connection.shutdown(Shutdown::Read)?;
        let has_message = rustix::io::ioctl_fionread(connection)? > 0;
        if has_message || has_left(connection) {
            return Ok(());
        }
        let name = self.name_for(machine::process_behind(connection));
        let listener = UnixListener::bind_addr(&SocketAddr::from_abstract_name(name)?)?;
        let carrier: &[u8] = &[0];
        connection.send_with_fds(&[carrier], &[connection.as_raw_fd(), listener.as_raw_fd()])?;
        log::info!("the virtual machine is paused, and connects again when it goes on");
        Ok(())
    }

    /// The stand-in for a connection that an earlier process has parked. The stand-in ends with that connection.
    pub fn stand_in(&self) -> Option<UnixStream> {
        let sockets = fs::read("/proc/self/net/unix").ok()?;
        let sockets = String::from_utf8_lossy(&sockets);
        let processes = sockets.lines().filter_map(|line| line.split_once(&self.prefix)?.1.parse().ok());
        processes.filter(|process| machine::is_qemu(*process)).find_map(|process| self.connect(process).ok())
    }

    /// Connects to a parked listener. Any user can take an abstract address, so this waits for none, and checks the owner.
    fn connect(&self, process: i32) -> io::Result<UnixStream> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let stream = UnixStream::from(rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?);
        let address = SocketAddrUnix::new_abstract_name(self.name_for(process).as_bytes())?;
        rustix::net::connect(&stream, &address)?;
        let owner = nix::sys::socket::getsockopt(&stream, nix::sys::socket::sockopt::PeerCredentials)?.uid();
        if owner != 0 && owner != rustix::process::geteuid().as_raw() {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        stream.set_nonblocking(false)?;
        Ok(stream)
    }

    /// Gives a connection to the store, if there is one.
    pub(super) fn store(&self, connection: BorrowedFd<'_>) -> Stored {
        Stored(self.store.inspect(|store| store.store(connection)))
    }

    fn name_for(&self, process: i32) -> String {
        format!("{}{process}", self.prefix)
    }
}

impl Drop for Stored {
    fn drop(&mut self) {
        if let Some(store) = self.0 {
            store.clear();
        }
    }
}

/// The id of the process that a stand-in stands for. None for any other connection.
pub(super) fn process_of_stand_in(connection: &impl AsFd) -> Option<i32> {
    // A front end can take any address. But its connection was accepted, and so has a path at this end.
    let own = SocketAddrUnix::try_from(rustix::net::getsockname(connection).ok()?).ok()?;
    if own.path_bytes().is_some() {
        return None;
    }
    let peer = SocketAddrUnix::try_from(rustix::net::getpeername(connection).ok()??).ok()?;
    let name = str::from_utf8(peer.abstract_name()?).ok()?;
    let (_, process) = name.strip_prefix(ADDRESS_START)?.split_once('/')?;
    process.parse().ok()
}

const ADDRESS_START: &str = "sealblk-parked/";
/// How long a machine may take to connect again. A process that is about to take over waits longer.
const RETURN_TIME: Duration = Duration::from_secs(6);
