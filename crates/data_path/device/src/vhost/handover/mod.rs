//! Hands a device over from a running `sealblk serve` to a new one while the guest goes on: `sealblk serve --replace`.
//!
//! Each process listens on a second socket, `SOCKET.replace`, which only its owner can use. A new process connects
//! there. Then the running one acts as a vhost-user **front end** towards the new one, and sends the messages with
//! which a virtual machine monitor would set the device up as it is now. So almost every byte of a hand-over is one of
//! the vhost-user specification, and processes of different versions understand each other.
//!
//! | | the running process ([`give`]) | the new process ([`take`]) |
//! | --- | --- | --- |
//! | 1 | | sends a [`HandoverRequest`] |
//! | 2 | sends a [`HandoverAnswer`] with descriptors | |
//! | 3 | sends features, guest memory, in-flight memory, and all ring settings except the positions | |
//! | 4 | stops its rings, and lets others claim the volume | |
//! | 5 | SET_VRING_BASE and SET_VRING_ENABLE for each ring that ran | claims the volume and starts the rings |
//! | 6 | SET_OWNER | reads the next message from the front end |
//! | 7 | ends | |
//!
//! The descriptors of step 2 are: the two sockets; one that becomes readable when the running process has ended; the
//! front end's connection, if there is one; and, on request, the connection of the [folder](crate::fuse) with the
//! volume as a file.
//!
//! Each message from step 3 on is acknowledged (REPLY_ACK). The guest waits from step 4 to step 5.
//!
//! - If the new process refuses something or ends before it has started a ring, the running one starts its own again,
//!   and claims the volume again for that. It sends RESET_OWNER, and the new process gives up.
//! - If the new process ends later, its rings may have gone on. The running process disconnects the front end, which
//!   connects again as after a crash.
//! - If the running process ends before step 6, the new one closes the front end's connection and serves the next one.

pub mod give;
pub mod take;

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use uuid::Uuid;
use vmm_sys_util::sock_ctrl_msg::ScmSocket;

use super::socket::{Socket, SocketError, SocketPermissions};
use process::locks::lock;
use process::selinux;

/// The sockets on which a process listens.
pub struct Sockets {
    pub front_ends: Socket,
    /// For processes that take over from this one. None if it cannot be made.
    pub successors: Option<Socket>,
    /// The [connection](crate::fuse::connection) of the folder in which the volume is a file.
    pub folder: Option<OwnedFd>,
    /// Locked during a hand-over, so that a stop does not close the listener that the new process gets.
    state: Mutex<SocketsState>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum SocketsState {
    #[default]
    Listening,
    Closed,
    HandedOver,
}

/// Asks the running process to hand its device over.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct HandoverRequest {
    /// The latest version of the hand-over that the new process knows.
    replace: u32,
    /// The volume that it is about to serve.
    volume: Uuid,
    /// Whether the new process takes over the FUSE folder, in which the volume is a file.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    folder: bool,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum HandoverAnswer {
    /// The hand-over begins, in this version.
    Accepted(u32),
    /// The reason, as a sentence.
    Refused(String),
}

impl Sockets {
    /// Listens at `path` for front ends, and at `path` plus `.replace` for successors. If `path` is a symbolic link,
    /// the socket for front ends is created at its target, which may lie in a folder that can hold no second socket.
    ///
    /// # Errors
    ///
    /// Those of [`Socket::bind`] for `path`.
    pub fn bind(path: &Path, permissions: SocketPermissions) -> Result<Sockets, SocketError> {
        let front_ends = selinux::with_sockets_for_containers(|| Socket::bind(&of_front_ends(path), permissions));
        let front_ends = front_ends.map_err(|source| SocketError::Io { path: path.to_owned(), source })??;
        Ok(Sockets::around(front_ends, path))
    }

    /// Listens for successors beside `path`, at which `front_ends` listens already.
    pub fn around(front_ends: Socket, path: &Path) -> Sockets {
        let successors = Socket::bind(&beside(path), SocketPermissions { group: None, mode: Some(0o600) });
        let successors = successors.inspect_err(|error| log::warn!("`serve --replace` will not work: {error}")).ok();
        Sockets { front_ends, successors, folder: None, state: Mutex::default() }
    }

    /// Refuses front ends from now on, unless another process has taken the sockets over.
    pub fn close(&self) {
        let mut state = lock(&self.state);
        if *state == SocketsState::Listening {
            self.front_ends.close();
            *state = SocketsState::Closed;
        }
    }

    /// The socket for successors, or `other` if there is no such socket.
    pub fn successors_or<'a>(&'a self, other: BorrowedFd<'a>) -> BorrowedFd<'a> {
        self.successors.as_ref().map_or(other, std::os::fd::AsFd::as_fd)
    }

    /// Sets whether dropping the sockets removes their files.
    fn own_files(&self, own: bool) {
        self.front_ends.own_file(own);
        self.successors.iter().for_each(|socket| socket.own_file(own));
    }
}

/// The file of the socket for front ends: `socket`, or the target of that link.
pub fn of_front_ends(socket: &Path) -> PathBuf {
    match std::fs::read_link(socket) {
        Ok(link) => socket.parent().unwrap_or(Path::new("")).join(link),
        Err(_) => socket.to_owned(),
    }
}

/// Where the process that listens at `socket` listens for successors.
fn beside(socket: &Path) -> PathBuf {
    let mut path = OsString::from(socket);
    path.push(".replace");
    path.into()
}

/// Sends a line of JSON, with descriptors.
fn send(stream: &UnixStream, message: &impl Serialize, descriptors: &[RawFd]) -> io::Result<()> {
    let line = serde_json::to_string(message)? + "\n";
    stream.send_with_fds(&[line.as_bytes()], descriptors).map_err(io::Error::from)?;
    Ok(())
}

/// Receives a message from [`send`]. One read is enough: the message is short, and the sender then waits.
fn receive<T: DeserializeOwned>(stream: &UnixStream) -> io::Result<(T, Vec<OwnedFd>)> {
    let mut line = [0u8; LINE_BYTES_MAX];
    let mut descriptors = [-1; DESCRIPTORS_MAX];
    let mut buffer = [libc::iovec { iov_base: line.as_mut_ptr().cast(), iov_len: line.len() }];
    // SAFETY: the buffer is live, and any bytes may be written to it.
    let (read, received) = unsafe { stream.recv_with_fds(&mut buffer, &mut descriptors) }?;
    // SAFETY: the kernel has just made these descriptors for this process.
    let received = descriptors[..received].iter().map(|&one| unsafe { OwnedFd::from_raw_fd(one) }).collect();
    if read == 0 {
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the other process has ended the connection"));
    }
    Ok((serde_json::from_slice(&line[..read])?, received))
}

fn raw(descriptors: &[&dyn AsRawFd]) -> Vec<RawFd> {
    descriptors.iter().map(|one| one.as_raw_fd()).collect()
}

/// The version of the hand-over. It changes when a process of an earlier version cannot follow any more.
const VERSION: u32 = 1;
const LINE_BYTES_MAX: usize = 4096;
const DESCRIPTORS_MAX: usize = 5;

#[cfg(test)]
mod tests;
