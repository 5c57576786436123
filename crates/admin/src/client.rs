//! Sends requests to the admin sockets of this machine.
//!
//! A writer is addressed by a **place**: the socket of the virtual machine, the admin socket beside it, or the folder of the copy
//! on its node. A replica is addressed by the folder of its copies.

use std::ffi::OsStr;
use std::io::{self, BufReader};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use uuid::Uuid;

use super::lines;
use super::messages::{AdminRequest, ChangeResult, Released, ScrubLine, ScrubRequest, Successor, WriterPresence};
use super::replica::RELEASE_TIME;
use super::replica_status::ReplicaStatus;
use super::server::CROWDED;
use super::snapshots::{Cause, Edited, SnapshotEdit, SnapshotFailure, SnapshotList};
use super::socket::{BESIDE, SocketPlace};
use super::volume_status::VolumeStatus;
use model::Incarnation;
use process::backoff::{Backoff, ask_again_if_disconnected};
use replication::presence::Presence;

/// The status of the volume that a process serves. `None` if none runs at that place.
///
/// # Errors
///
/// The operating system's, the process's refusal, or an answer that cannot be read.
pub fn volume_status(place: &Path) -> io::Result<Option<VolumeStatus>> {
    let place = writer_at(place)?;
    ask_again_if_disconnected(|| request(&place, &AdminRequest::Status, ANSWER_TIME))
}

/// Has the process that serves a volume change its members or limits. `None` if none runs at that place.
pub fn change(place: &Path, change: &AdminRequest) -> io::Result<Option<ChangeResult>> {
    request(&writer_at(place)?, change, CHANGE_TIME)
}

/// Has the process that serves a volume make it larger. `None` if none runs at that place.
pub fn resize(place: &Path, size_bytes: u64) -> io::Result<Option<ChangeResult>> {
    request(&writer_at(place)?, &AdminRequest::Resize { size_bytes }, CHANGE_TIME)
}

/// The snapshots of the volume that a process serves. `None` if none runs at that place.
///
/// # Errors
///
/// As those of [`volume_status`]. A process of a version before 0.5 refuses the request.
pub fn snapshots(place: &Path) -> io::Result<Option<Result<SnapshotList, SnapshotFailure>>> {
    request(&writer_at(place)?, &AdminRequest::Snapshots, LINE_TIME)
}

/// Has the process that serves a volume take or delete a snapshot, and waits for its turn. `None` if none runs at that place.
pub fn edit_snapshots(place: &Path, edit: &SnapshotEdit) -> io::Result<Option<Result<Edited, SnapshotFailure>>> {
    edit_snapshots_within(place, edit, TURN_TIME)
}

/// As [`edit_snapshots`], but fails with [`Cause::Busy`] if other changes keep this one from beginning within `turn_time`.
pub fn edit_snapshots_within(
    place: &Path,
    edit: &SnapshotEdit,
    turn_time: Duration,
) -> io::Result<Option<Result<Edited, SnapshotFailure>>> {
    let place = writer_at(place)?;
    let asked = AdminRequest::EditSnapshots { edit: edit.clone() };
    let deadline = Instant::now() + turn_time;
    let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
    loop {
        let answer = request_until(&place, &asked, CHANGE_TIME, deadline)?;
        let is_busy = matches!(answer, Some(Err(SnapshotFailure { cause: Cause::Busy, .. })));
        if !is_busy || !pause_until(&mut backoff, deadline) {
            return Ok(answer);
        }
    }
}

/// Has a writer compare the copies of its volume, and gives each line of the answer to `hear`. `None` if no writer runs
/// at that place. The comparison ends early if `hear` fails.
///
/// # Errors
///
/// As those of [`volume_status`], and those of `hear`.
pub fn scrub(
    place: &Path,
    scrub: ScrubRequest,
    mut hear: impl FnMut(ScrubLine) -> io::Result<()>,
) -> io::Result<Option<()>> {
    let Some(stream) = send(&writer_at(place)?, &AdminRequest::Scrub(scrub), LINE_TIME)? else { return Ok(None) };
    let mut reader = BufReader::new(&stream);
    loop {
        let line: ScrubLine = lines::read_answer(&mut reader)?;
        let is_last = matches!(line, ScrubLine::Outcome(_) | ScrubLine::Refused(_));
        hear(line)?;
        if is_last {
            return Ok(Some(()));
        }
    }
}

/// The status of the replica that keeps its copies below `root`. `None` if none runs.
pub fn replica_status(root: &Path) -> io::Result<Option<ReplicaStatus>> {
    request(&SocketPlace::of_replica(root), &AdminRequest::Status, ANSWER_TIME)
}

/// Has the replica that keeps its copies below `root` close the copy of a volume, so that this process can open it.
/// Does nothing if no replica runs.
///
/// # Errors
///
/// As those of [`volume_status`], and the replica's reason for keeping the copy.
pub fn release(root: &Path, volume: Uuid) -> io::Result<Option<Incarnation>> {
    let place = SocketPlace::of_replica(root);
    match request(&place, &AdminRequest::Release { volume, successor: None }, RELEASE_TIME + ANSWER_TIME)? {
        Some(Released { outcome: ChangeResult::Failed { reason }, .. }) => Err(io::Error::other(reason)),
        Some(Released { outcome: ChangeResult::Done, incarnation }) => Ok(incarnation),
        None => Ok(None),
    }
}

/// Has the replica that keeps its copies below `root` delete one. `None` if no replica runs.
pub fn delete_copy(root: &Path, volume: Uuid) -> io::Result<Option<ChangeResult>> {
    request(&SocketPlace::of_replica(root), &AdminRequest::Delete { volume }, RELEASE_TIME + ANSWER_TIME)
}

/// Whether a guest uses the volume of the writer that has the copy in `dir` open. `None` if no writer listens there.
///
/// # Errors
///
/// As those of [`volume_status`]. A writer that does not answer within a second is [`Presence::HUNG`].
pub fn writer_presence(dir: &Path) -> io::Result<Option<Presence>> {
    let answer = match request::<WriterPresence>(&SocketPlace::of_copy(dir), &AdminRequest::Presence, GIVE_UP_TIME) {
        // The first release refuses this request, as it does not know it.
        Err(error) if error.kind() == io::ErrorKind::Other => return Ok(Some(Presence::FOREIGN)),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(Some(Presence::HUNG)),
        answer => answer?,
    };
    Ok(answer.map(|WriterPresence { attachment, guest_is_running }| Presence {
        attachment,
        silent_ms: 0,
        guest_is_running,
    }))
}

/// Has the writer that has the copy in `dir` open give it up (see [`AdminRequest::Release`]). `None` if no writer listens
/// there.
///
/// # Errors
///
/// As those of [`volume_status`], also when it does not answer within a second.
pub fn release_writer(dir: &Path, volume: Uuid, successor: Option<Successor>) -> io::Result<Option<Released>> {
    request(&SocketPlace::of_copy(dir), &AdminRequest::Release { volume, successor }, GIVE_UP_TIME)
}

/// Whether a process has refused a request only because it had too many clients.
pub fn is_crowded(error: &io::Error) -> bool {
    error.to_string() == CROWDED
}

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

/// The same. While the process has too many clients, it asks again until `deadline`.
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
        if !answer.as_ref().is_err_and(is_crowded) || !pause_until(&mut backoff, deadline) {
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
    thread::sleep(pause);
    true
}

/// `time` is how long each line of the answer may take.
fn send(place: &SocketPlace, request: &AdminRequest, time: Duration) -> io::Result<Option<UnixStream>> {
    let Some(stream) = place.connect()? else { return Ok(None) };
    stream.set_read_timeout(Some(time))?;
    match lines::write(&stream, request) {
        // A process with too many clients has left its refusal in the stream.
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error),
        _ => Ok(Some(stream)),
    }
}

const ANSWER_TIME: Duration = Duration::from_secs(5);
/// How long a writer may take to answer another that wants its volume: to finish a flush and to close its copy.
const GIVE_UP_TIME: Duration = Duration::from_secs(1);
/// Longer than the writer itself gives a change.
const CHANGE_TIME: Duration = Duration::from_secs(120);
/// How long a command waits for the changes of other clients.
const TURN_TIME: Duration = Duration::from_secs(300);
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(250);
const LINE_TIME: Duration = Duration::from_secs(30);
