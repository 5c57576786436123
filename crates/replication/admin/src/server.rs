//! The server side of an admin socket, for a serving process and a replica alike.
//!
//! The process accepts clients in a loop of its own, and gives each client a thread. Their cost is bounded by limits on
//! the number of clients, on the length of a request, and on the time to send it.

use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde::Serialize;

use super::lines;
use super::messages::{AdminRequest, Refused};
use super::socket::SocketPlace;
use process::log_limit::LogLimit;
use process::wait;

/// A listening admin socket. Closing or dropping it removes the socket file.
pub struct AdminListener {
    listener: UnixListener,
    place: SocketPlace,
    is_closed: AtomicBool,
    /// Counts the clients: each holds a clone.
    clients: Arc<()>,
    failures: LogLimit,
}

/// A client that has connected.
pub struct Client {
    stream: UnixStream,
    _counted: Arc<()>,
}

impl AdminListener {
    /// Creates the socket: see [`SocketPlace::listen`].
    pub fn listen(place: SocketPlace, replaces: bool) -> io::Result<AdminListener> {
        let failures = LogLimit::new(1, Duration::from_secs(60));
        let listener = place.listen(replaces)?;
        let is_closed = AtomicBool::new(false);
        Ok(AdminListener { listener, place, is_closed, clients: Arc::default(), failures })
    }

    /// Removes the socket file, even while another thread still waits for clients. Another process may then take the
    /// name.
    pub fn close(&self) {
        if !self.is_closed.swap(true, Ordering::AcqRel) {
            let _ = fs::remove_file(self.place.path());
        }
    }

    /// Leaves the socket file as it is from now on, because its path may lead to another socket, or to a hung drive.
    pub fn abandon(&self) {
        self.is_closed.store(true, Ordering::Release);
    }

    /// Accepts the next client without blocking. Returns `None` if none waits. Clients above the limit are refused.
    pub fn accept(&self) -> Option<Client> {
        loop {
            let stream = match self.listener.accept() {
                Ok((stream, _)) => stream,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return None,
                Err(error) => {
                    if let Some(held_back) = self.failures.allow() {
                        log::warn!("{}: cannot accept a client: {error}{held_back}", self.place.path().display());
                    }
                    // Out of file descriptors, the client stays queued, and the caller's next poll would return at
                    // once.
                    wait::pause(FAILURE_PAUSE);
                    return None;
                }
            };
            let client = Client { stream, _counted: self.clients.clone() };
            if Arc::strong_count(&self.clients) <= 1 + CLIENTS_MAX {
                return Some(client);
            }
            let _ = client.refuse(CROWDED);
        }
    }
}

impl Client {
    /// Reads the client's request, and calls `answer` with it. Errors are only logged.
    pub fn serve(self, answer: impl FnOnce(&Client, AdminRequest) -> io::Result<()>) {
        let serve = || {
            self.stream.set_nonblocking(false)?;
            self.stream.set_read_timeout(Some(REQUEST_TIME))?;
            match self.read_request()? {
                Ok(request) => answer(&self, request),
                Err(refused) => self.send(&refused),
            }
        };
        if let Err(error) = serve() {
            log::debug!("a client of the admin socket was not answered: {error}");
        }
    }

    /// Reads the next request: see [`lines::read_request`].
    pub(crate) fn read_request(&self) -> io::Result<Result<AdminRequest, Refused>> {
        lines::read_request(&self.stream)
    }

    /// Sends one line of the answer. Fails if the client has gone.
    pub fn send(&self, message: &impl Serialize) -> io::Result<()> {
        lines::write(&self.stream, message)
    }

    /// Answers that the request cannot be carried out.
    pub fn refuse(&self, reason: impl Into<String>) -> io::Result<()> {
        self.send(&Refused { refused: reason.into() })
    }
}

impl AsFd for AdminListener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.listener.as_fd()
    }
}

impl Drop for AdminListener {
    fn drop(&mut self) {
        self.close();
    }
}

/// The refusal that every release sends to a client above its limit, before it reads the request.
pub(super) const CROWDED: &str = "too many clients at a time: try again";
const CLIENTS_MAX: usize = 8;
const REQUEST_TIME: Duration = Duration::from_secs(2);
const FAILURE_PAUSE: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn clients_above_the_limit_are_refused_until_another_has_left() {
        let folder = tempfile::tempdir().unwrap();
        let place = SocketPlace::of_replica(folder.path());
        let listener = AdminListener::listen(place.clone(), false).unwrap();
        let connect = || place.connect().unwrap().unwrap();
        let mut streams: Vec<_> = (0..CLIENTS_MAX).map(|_| connect()).collect();
        let mut accepted: Vec<_> = std::iter::from_fn(|| listener.accept()).collect();
        assert_eq!(accepted.len(), CLIENTS_MAX);
        streams.push(connect());
        assert!(listener.accept().is_none());
        let mut answer = String::new();
        streams[CLIENTS_MAX].read_to_string(&mut answer).unwrap();
        assert_eq!(answer, "{\"refused\":\"too many clients at a time: try again\"}\n");
        accepted.pop();
        streams.push(connect());
        assert!(listener.accept().is_some());
        drop(listener);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    }
}
