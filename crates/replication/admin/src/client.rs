//! The client side of the admin sockets: sends requests to other sealblk processes of this host.
//!
//! A process that serves a volume is addressed by a **place**: the vhost-user socket of its virtual machine, the admin
//! socket beside that, or the folder of the volume or copy. A replica is addressed by the folder that contains its
//! copies.
//!
//! A function that returns an `Option` returns `None` if no process listens at the place. It fails if the socket does,
//! if the process refuses the request, or if the answer cannot be parsed. [`AskError::flatten`] tells these apart.

use std::ffi::OsStr;
use std::io::{self, BufReader};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use uuid::Uuid;

use super::lines;
use super::messages::{
    AdminRequest, ChangeResult, DriveChange, Lingering, Released, ScrubLine, ScrubOutcome, ScrubRequest, Successor,
    WriterPresence,
};
use super::replica::RELEASE_TIME;
use super::replica_status::ReplicaStatus;
use super::server::CROWDED;
use super::snapshots::{Cause, Edited, PausedEdit, SnapshotEdit, SnapshotFailure, SnapshotList};
use super::socket::{BESIDE, SocketPlace, process_behind, waits_to_exit};
use super::volume_status::VolumeStatus;
use model::Incarnation;
use process::backoff::{Backoff, ask_again_if_disconnected};
use process::wait;
use replication::presence::Presence;

/// Why a process has not done what it was asked.
#[derive(Debug, thiserror::Error)]
pub enum AskError {
    #[error("no process listens there")]
    NotServed,
    #[error("it is of an earlier release, which cannot do that: reload it")]
    UnknownRequest,
    /// The process has too many clients, and has not read the request.
    #[error("{CROWDED}")]
    Crowded,
    #[error(transparent)]
    Snapshots(#[from] SnapshotFailure),
    /// The process has given this reason.
    #[error("{0}")]
    Failed(String),
    /// No answer has come, or none that can be parsed. The request may have been carried out.
    #[error(transparent)]
    Silent(io::Error),
}

impl AskError {
    /// Turns the absence of a process, and its refusal, into their errors.
    pub fn flatten<T>(answer: io::Result<Option<T>>) -> Result<T, AskError> {
        answer?.ok_or(AskError::NotServed)
    }
}

impl From<io::Error> for AskError {
    fn from(error: io::Error) -> AskError {
        match error.downcast() {
            Ok(refusal) => refusal,
            Err(error) if error.kind() == io::ErrorKind::NotFound => AskError::NotServed,
            Err(error) => AskError::Silent(error),
        }
    }
}

/// Asks the process at `place` for the status of the volume that it serves.
pub fn volume_status(place: &Path) -> io::Result<Option<VolumeStatus>> {
    let place = writer_at(place)?;
    ask_again_if_disconnected(|| request(&place, &AdminRequest::Status, ANSWER_TIME))
}

/// Sends the process at `place` a request that is answered by a [`ChangeResult`].
pub fn change(place: &Path, change: &AdminRequest) -> Result<(), AskError> {
    match AskError::flatten(request(&writer_at(place)?, change, CHANGE_TIME))? {
        ChangeResult::Done => Ok(()),
        ChangeResult::Failed { reason } => Err(AskError::Failed(reason)),
    }
}

/// Asks the process at `place` for its volume's snapshots. A process of a version before 0.5 does not know the request.
pub fn snapshots(place: &Path) -> Result<SnapshotList, AskError> {
    let answer: Result<SnapshotList, SnapshotFailure> =
        AskError::flatten(request(&writer_at(place)?, &AdminRequest::Snapshots, LINE_TIME))?;
    Ok(answer?)
}

/// Asks the process at `place` to take or delete a snapshot. Gives up with [`Cause::Busy`] if the edit cannot begin
/// within `turn_time`.
pub fn edit_snapshots(place: &Path, edit: &SnapshotEdit, turn_time: Duration) -> Result<Edited, AskError> {
    let place = writer_at(place)?;
    let asked = AdminRequest::EditSnapshots { edit: edit.clone() };
    let deadline = Instant::now() + turn_time;
    let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
    loop {
        let answer: Result<Edited, SnapshotFailure> =
            AskError::flatten(request_until(&place, &asked, CHANGE_TIME, deadline))?;
        let is_busy = matches!(answer, Err(SnapshotFailure { cause: Cause::Busy, .. }));
        if !is_busy || !pause_until(&mut backoff, deadline) {
            return Ok(answer?);
        }
    }
}

/// A process whose guest's new requests wait: see [`AdminRequest::Pause`]. Dropping it ends the pause.
pub struct Paused(UnixStream);

impl Paused {
    /// Pauses the process at `place`.
    pub fn begin(place: &Path) -> Result<Paused, AskError> {
        let stream = AskError::flatten(send(&writer_at(place)?, &AdminRequest::Pause, PAUSING_TIME))?;
        match lines::read_answer(&mut BufReader::new(&stream))? {
            ChangeResult::Done => Ok(Paused(stream)),
            ChangeResult::Failed { reason } => Err(AskError::Failed(reason)),
        }
    }

    /// Has the process begin the edit with which its pause ends.
    pub fn order(&mut self, edit: &SnapshotEdit) -> Result<(), AskError> {
        Ok(lines::write(&self.0, &AdminRequest::EditSnapshots { edit: edit.clone() })?)
    }

    /// Waits for the result of the [ordered](Self::order) edit.
    pub fn await_edit(self) -> Result<PausedEdit, AskError> {
        self.0.set_read_timeout(Some(CHANGE_TIME))?;
        let answer: Result<PausedEdit, SnapshotFailure> = lines::read_answer(&mut BufReader::new(&self.0))?;
        Ok(answer?)
    }
}

/// Asks the writer at `place` to compare the copies of its volume, and passes its progress and findings to `watcher`.
///
/// If `watcher` returns false, the comparison ends early with an error.
pub fn scrub(place: &Path, scrub: ScrubRequest, watcher: &dyn Fn(ScrubLine) -> bool) -> Result<ScrubOutcome, AskError> {
    let stream = AskError::flatten(send(&writer_at(place)?, &AdminRequest::Scrub(scrub), LINE_TIME))?;
    let mut reader = BufReader::new(&stream);
    loop {
        match lines::read_answer(&mut reader)? {
            ScrubLine::Outcome(outcome) => return Ok(outcome),
            ScrubLine::Refused(reason) => return Err(AskError::Failed(reason)),
            line => {
                // The process stops the scrub when this connection closes.
                if !watcher(line) {
                    return Err(AskError::Silent(io::ErrorKind::BrokenPipe.into()));
                }
            }
        }
    }
}

/// Asks the replica that keeps its copies in `root` for its status.
pub fn replica_status(root: &Path) -> io::Result<Option<ReplicaStatus>> {
    request(&SocketPlace::of_replica(root), &AdminRequest::Status, ANSWER_TIME)
}

/// Asks the replica that keeps its copies in `root` to close the copy of `volume`, so that this process can open it.
///
/// Returns the incarnation in which the copy may go on, if the replica tells one. Does nothing if no replica runs.
/// Fails with the replica's reason if it keeps the copy open.
pub fn release(root: &Path, volume: Uuid) -> io::Result<Option<Incarnation>> {
    let place = SocketPlace::of_replica(root);
    match request(&place, &AdminRequest::Release { volume, successor: None }, RELEASE_TIME + ANSWER_TIME)? {
        Some(Released { outcome: ChangeResult::Failed { reason }, .. }) => Err(io::Error::other(reason)),
        Some(Released { outcome: ChangeResult::Done, incarnation }) => Ok(incarnation),
        None => Ok(None),
    }
}

/// Asks the replica that keeps its copies in `root` to delete the copy of `volume`.
pub fn delete_copy(root: &Path, volume: Uuid) -> io::Result<Option<ChangeResult>> {
    request(&SocketPlace::of_replica(root), &AdminRequest::Delete { volume }, RELEASE_TIME + ANSWER_TIME)
}

/// Asks the replica that keeps its copies in `root` to change a drive.
pub fn change_drive(root: &Path, change: DriveChange) -> Result<(), AskError> {
    match AskError::flatten(request(&SocketPlace::of_replica(root), &AdminRequest::Drive(change), CHANGE_TIME))? {
        ChangeResult::Done => Ok(()),
        ChangeResult::Failed { reason } => Err(AskError::Failed(reason)),
    }
}

/// Has the replica in `root` go on for some seconds, even if it is told to stop. `None` if no replica runs.
pub fn linger(root: &Path) -> io::Result<Option<Lingering>> {
    request(&SocketPlace::of_replica(root), &AdminRequest::Linger, GIVE_UP_TIME)
}

/// Asks the writer that has the copy in `dir` open whether a guest uses the volume.
///
/// A writer that does not answer within a second is reported as [`Presence::HUNG`].
pub fn writer_presence(dir: &Path) -> io::Result<Option<Presence>> {
    let answer = match request::<WriterPresence>(&SocketPlace::of_copy(dir), &AdminRequest::Presence, GIVE_UP_TIME) {
        // The first release refuses this request, as it does not know it.
        Err(error) if error.kind() == io::ErrorKind::Other => return Ok(Some(Presence::FOREIGN)),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(Some(Presence::HUNG)),
        answer => answer?,
    };
    let Some(WriterPresence { attachment, guest_is_running }) = answer else { return Ok(None) };
    Ok(Some(Presence { attachment, silent_ms: 0, guest_is_running }))
}

/// Asks the writer that has the copy in `dir` open to give it up: see [`AdminRequest::Release`].
///
/// Fails if the writer does not answer within a second.
pub fn release_writer(dir: &Path, volume: Uuid, successor: Option<Successor>) -> io::Result<Option<Released>> {
    request(&SocketPlace::of_copy(dir), &AdminRequest::Release { volume, successor }, GIVE_UP_TIME)
}

/// Returns true if `error` is the refusal of a process that had too many clients.
fn is_crowded(error: &io::Error) -> bool {
    matches!(error.get_ref().and_then(|source| source.downcast_ref()), Some(AskError::Crowded))
}

/// Finds the admin socket for a place: a folder, the socket of a virtual machine, or the admin socket itself.
fn writer_at(place: &Path) -> io::Result<SocketPlace> {
    if place.is_dir() {
        return Ok(SocketPlace::of_copy(place));
    }
    let beside = SocketPlace::beside(place)?;
    match place.as_os_str().as_bytes().strip_suffix(BESIDE.as_bytes()) {
        Some(socket) if !beside.path().exists() => SocketPlace::beside(Path::new(OsStr::from_bytes(socket))),
        _ => Ok(beside),
    }
}

/// Sends a request whose answer is one line.
fn request<T: DeserializeOwned>(place: &SocketPlace, request: &AdminRequest, time: Duration) -> io::Result<Option<T>> {
    request_until(place, request, time, Instant::now() + time)
}

/// Sends a request whose answer is one line, and repeats it until `deadline` while the process has too many clients.
fn request_until<T: DeserializeOwned>(
    place: &SocketPlace,
    request: &AdminRequest,
    time: Duration,
    deadline: Instant,
) -> io::Result<Option<T>> {
    let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
    loop {
        let Some(stream) = send(place, request, time)? else { return Ok(None) };
        let answer = lines::read_answer(&mut BufReader::new(&stream));
        let is_turned_away = matches!(&answer, Err(error) if is_crowded(error));
        if !is_turned_away || !pause_until(&mut backoff, deadline) {
            return answer.map(Some);
        }
    }
}

/// Sleeps before the next attempt. Returns false at once if that would begin after `deadline`.
fn pause_until(backoff: &mut Backoff, deadline: Instant) -> bool {
    let pause = backoff.pause();
    if Instant::now() + pause >= deadline {
        return false;
    }
    wait::pause(pause);
    true
}

/// Connects and sends a request. `time` is the timeout for each line of the answer.
fn send(place: &SocketPlace, request: &AdminRequest, time: Duration) -> io::Result<Option<UnixStream>> {
    let Some(stream) = place.connect()? else { return Ok(None) };
    let has_exited = process_behind(&stream).is_some_and(waits_to_exit);
    stream.set_read_timeout(Some(if has_exited { EXIT_TIME } else { time }))?;
    match lines::write(&stream, request) {
        // A process with too many clients closes the connection at once. Its refusal can still be read from the stream.
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error),
        _ => Ok(Some(stream)),
    }
}

/// The timeout for a process that has exited, and will at best close the connection.
const EXIT_TIME: Duration = Duration::from_millis(250);
/// The timeout for the start of a pause. The other disks of the guest may be paused already.
const PAUSING_TIME: Duration = Duration::from_millis(500);
const ANSWER_TIME: Duration = Duration::from_secs(5);
/// The timeout for a writer that is asked to give up its volume. It must finish a flush and close its copy.
const GIVE_UP_TIME: Duration = Duration::from_secs(1);
/// The timeout for a change. It is longer than the writer's own, so that the writer's reason arrives first.
const CHANGE_TIME: Duration = Duration::from_secs(120);
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(250);
const LINE_TIME: Duration = Duration::from_secs(30);
