//! The new process takes a device over.

use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustix::fs::FileType;
use uuid::Uuid;
use vhost::vhost_user::message::FrontendReq;

use super::{HandoverAnswer, HandoverRequest, Sockets, VERSION, beside, of_front_ends, receive, send};
use crate::Disk;
use crate::fuse::connection;
use crate::vhost::session::FrontendConnection;
use crate::vhost::socket::Socket;
use block_io::adaptive_poll::AdaptivePoll;
use process::backoff::ask_again_if_disconnected;
use process::poll::first_ready;

/// A running process that is handing its device over.
pub struct Predecessor {
    stream: UnixStream,
    /// Becomes readable when the running process has ended.
    life: OwnedFd,
    front_end: Option<UnixStream>,
}

/// Asks the process that listens at `path` to hand its device over. With `folder`, also asks for the FUSE folder, in
/// which the volume is a file. Returns None if no process listens.
///
/// # Errors
///
/// If the running process refuses, the error holds its reason.
pub fn ask(path: &Path, volume: Uuid, folder: bool) -> io::Result<Option<(Sockets, Predecessor)>> {
    let asked = ask_again_if_disconnected(|| match UnixStream::connect(beside(path)) {
        Ok(stream) => answer(&stream, volume, folder).map(|(answer, descriptors)| Some((stream, answer, descriptors))),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => Ok(None),
        Err(error) => Err(error),
    });
    let Some((stream, answer, descriptors)) = asked? else { return Ok(None) };
    match answer {
        HandoverAnswer::Accepted(VERSION) => {}
        HandoverAnswer::Accepted(version) => {
            return Err(io::Error::other(format!("its hand-over has version {version}")));
        }
        HandoverAnswer::Refused(reason) => return Err(io::Error::other(reason)),
    }
    let (devices, sockets): (Vec<_>, Vec<_>) = descriptors.into_iter().partition(is_device);
    let mut descriptors = sockets.into_iter();
    let [Some(front_ends), Some(successors), Some(life)] = std::array::from_fn(|_| descriptors.next()) else {
        return Err(io::Error::other("it has sent no sockets"));
    };
    let sockets = Sockets {
        front_ends: Socket::inherit(front_ends.into(), &of_front_ends(path)),
        successors: Some(Socket::inherit(successors.into(), &beside(path))),
        folder: devices.first().map(|folder| connection::another(folder.as_fd())).transpose()?,
        state: Mutex::default(),
    };
    Ok(Some((sockets, Predecessor { stream, life, front_end: descriptors.next().map(UnixStream::from) })))
}

fn is_device(descriptor: &OwnedFd) -> bool {
    rustix::fs::fstat(descriptor).is_ok_and(|found| FileType::from_raw_mode(found.st_mode) == FileType::CharacterDevice)
}

fn answer(stream: &UnixStream, volume: Uuid, folder: bool) -> io::Result<(HandoverAnswer, Vec<OwnedFd>)> {
    send(stream, &HandoverRequest { replace: VERSION, volume, folder }, &[])?;
    stream.set_read_timeout(Some(ANSWER_TIME))?;
    let answer = receive(stream)?;
    stream.set_read_timeout(None)?;
    Ok(answer)
}

impl Predecessor {
    /// Sets the device up as the running process has it, and starts its rings. Returns the connection with the front
    /// end, if there is one.
    ///
    /// # Errors
    ///
    /// After an error the running process keeps the device.
    pub fn take_over(
        self,
        sockets: &Sockets,
        disk: &Arc<Disk>,
        poll: &AdaptivePoll,
        stop: BorrowedFd<'_>,
    ) -> io::Result<Option<FrontendConnection>> {
        let mut connection = FrontendConnection::new(self.stream, disk.clone(), poll.clone())?;
        let is_complete = loop {
            if first_ready(&[stop, connection.as_fd()], None)? == Some(0) {
                return Err(io::Error::other("this process was told to stop"));
            }
            match connection.handle()? {
                Some(code) if code == FrontendReq::SET_OWNER as u32 => break true,
                Some(code) if code == FrontendReq::RESET_OWNER as u32 => {
                    return Err(io::Error::other("the running process keeps it, see both logs"));
                }
                Some(_) => {}
                None if first_ready(&[self.life.as_fd()], Some(END_TIME))?.is_some() => break false,
                None => return Err(io::Error::other("the running process has given up, see its log")),
            }
        };
        sockets.own_files(true);
        if !is_complete {
            log::warn!(
                "the running process has ended before all was handed over: the virtual machine has to connect again"
            );
            return Ok(None);
        }
        log::info!("taken over from the process that ran before");
        let Some(front_end) = self.front_end else { return Ok(None) };
        connection.continue_with(front_end)?;
        Ok(Some(connection))
    }
}

/// How long to wait for the answer: the running process may be busy with a message of its front end.
const ANSWER_TIME: Duration = Duration::from_secs(10);
/// How long an exiting process may live on after its connection has closed.
const END_TIME: Duration = Duration::from_secs(2);
