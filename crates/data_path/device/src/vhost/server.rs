//! Serves one front end after another, until the process has to end.

use std::io;
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::Pid;
use vhost::vhost_user::message::FrontendReq;

use super::handover::Sockets;
use super::handover::give::{Given, give};
use super::machine;
use super::parking::{Parking, Returning, process_of_stand_in};
use super::session::FrontendConnection;
use super::waiting::{WaitingFrontends, has_left};
use crate::Disk;
use block_io::adaptive_poll::AdaptivePoll;
use ownership::changes::{Change, ChangeRequests};
use process::locks::lock;
use process::poll::first_ready;

/// How this process is told to end.
#[derive(Clone, Copy)]
pub struct Stop<'a> {
    /// Becomes readable when the process has to end.
    pub signal: BorrowedFd<'a>,
    /// Whether the listener is kept for another process. Front ends then wait in its queue; otherwise they are refused.
    pub has_successor: &'a dyn Fn() -> bool,
    /// Where the connection of a paused machine stays.
    pub parking: &'a Parking,
}

impl Stop<'_> {
    /// Makes sure that no front end connects only to be reset when this process ends: Cloud Hypervisor tries again
    /// after a refusal, and gives its disk up after a reset.
    fn close_unless_kept(self, sockets: &Sockets) {
        if !(self.has_successor)() {
            sockets.close();
        }
    }
}

/// Serves front ends, one at a time, until the process is told to stop. Begins with the connection `taken` from a
/// hand-over, or with the `stand_in` for a parked one. Returns the id of the process that has taken over from this one, if any. On return no
/// request is in flight and the volume is flushed.
///
/// A front end that connects while another is served waits a few seconds for that one to leave, and is then
/// disconnected: when a virtual machine restarts, its old and new processes may overlap.
///
/// # Errors
///
/// Fails if polling, a thread or the last flush fails. Writes since the guest's last flush may then be lost.
pub fn run(
    sockets: &Sockets,
    taken: Option<FrontendConnection>,
    stand_in: Option<UnixStream>,
    disk: &Arc<Disk>,
    poll: &AdaptivePoll,
    stop: Stop<'_>,
) -> io::Result<Option<Pid>> {
    let mut waiting = WaitingFrontends::new(WAITING_TIME);
    if let Some(stand_in) = stand_in {
        waiting.admit(Ok(stand_in));
    }
    serve_all(sockets, taken, disk, poll, stop, waiting)
}

fn serve_all(
    sockets: &Sockets,
    mut taken: Option<FrontendConnection>,
    disk: &Arc<Disk>,
    poll: &AdaptivePoll,
    stop: Stop<'_>,
    mut waiting: WaitingFrontends,
) -> io::Result<Option<Pid>> {
    let signal = stop.signal;
    let statistics = disk.service().volume().statistics();
    let mut follows_stand_in = false;
    let mut returning: Option<Returning> = None;
    loop {
        let connection = match taken.take() {
            Some(connection) => connection,
            None => {
                let Some(stream) = waiting.next() else {
                    if returning.take_if(|machine| !machine.is_expected()).is_some() {
                        statistics.set_machine(None);
                    }
                    // `signal` takes the place of absent descriptors, and is always reported as the first in the list.
                    let changes = disk.service().changes();
                    let change = changes.map_or(signal, |changes| changes.as_fd());
                    // A successor would not know of a returning machine, and has to wait for that.
                    let successors = if returning.is_some() { signal } else { sockets.successors_or(signal) };
                    let watched = [signal, successors, change, sockets.front_ends.as_fd()];
                    match first_ready(&watched, returning.is_some().then_some(RETURN_LOOK))? {
                        None => {}
                        Some(0) => break,
                        Some(2) => {
                            if let Some(request) = changes.and_then(ChangeRequests::take) {
                                request.carry_out(|change| disk.service().change(change));
                            }
                        }
                        Some(1) => {
                            if let Given::Away(process) = give(sockets, disk, None) {
                                return Ok(Some(process));
                            }
                        }
                        _ => waiting.admit(sockets.front_ends.accept()),
                    }
                    continue;
                };
                disk.connection_log.connected(machine::process_behind(&stream));
                disk.service().learn_size();
                FrontendConnection::new(stream, disk.clone(), poll.clone())?
            }
        };
        if follows_stand_in {
            connection.session().doubt_size();
        }
        let parked_process = process_of_stand_in(&connection);
        follows_stand_in = parked_process.is_some();
        statistics.set_machine(Some(machine::behind(&connection)));
        let end = serve(connection, sockets, &mut waiting, disk, stop)?;
        returning = parked_process.map(Returning::new);
        if returning.is_none() {
            statistics.set_machine(None);
        }
        lock(&disk.absent_guests).leave(&statistics.activity());
        if let End::Replaced(process) = end {
            return Ok(Some(process));
        }
        disk.reset();
        match disk.service().leave() {
            Ok(()) => disk.connection_log.disconnected(),
            Err(error) => log::error!("the virtual machine has disconnected; flushing the volume failed: {error}"),
        }
        if matches!(end, End::Stopped) {
            break;
        }
    }
    stop.close_unless_kept(sockets);
    disk.service().close()?;
    Ok(None)
}

/// Why a front end is served no longer.
enum End {
    Disconnected,
    /// This process was told to stop.
    Stopped,
    /// The process with this id has taken the front end over.
    Replaced(Pid),
}

/// Serves one front end, and accepts others to wait.
fn serve(
    connection: FrontendConnection,
    sockets: &Sockets,
    waiting: &mut WaitingFrontends,
    disk: &Arc<Disk>,
    stop: Stop<'_>,
) -> io::Result<End> {
    let control = connection.stream()?;
    // The session's thread owns `running`. When it ends, even by a panic, `ended` becomes readable.
    let (ended, running) = UnixStream::pair()?;
    // In the same way `set_up` becomes readable when the front end has set the device up.
    let (set_up, setting_up) = UnixStream::pair()?;
    let set_up_deadline = Instant::now() + SET_UP_TIME;
    let parking = stop.parking;
    thread::scope(|scope| {
        let session = thread::Builder::new().name("session".into()).spawn_scoped(scope, move || {
            let _running = running;
            let mut connection = connection;
            let successor = converse(&mut connection, sockets, disk, parking, setting_up)?;
            if successor.is_none() && connection.needs_parking() {
                parking.park(&connection.stream()?);
            }
            io::Result::Ok(successor)
        })?;
        let stopped = loop {
            let watched = [stop.signal, ended.as_fd(), sockets.front_ends.as_fd()];
            let watched = if waiting.has_room() { &watched[..] } else { &watched[..2] };
            // After the served front end has left, the others wait without a limit until its last requests are done.
            let limit = waiting.time_left().filter(|_| !has_left(&control));
            match first_ready(watched, limit)? {
                Some(0) => break true,
                Some(1) => break false,
                Some(_) => waiting.admit(sockets.front_ends.accept()),
                None if has_left(&control) => {}
                None => waiting.hang_up(),
            }
        };
        if stopped {
            stop.close_unless_kept(sockets);
            first_ready(&[set_up.as_fd()], Some(set_up_deadline.saturating_duration_since(Instant::now())))?;
            // The session reads the end of the stream and finishes the requests in flight. The write side stays open
            // until then: if the front end saw the end earlier, it would save the rings' indices while they still
            // change, and the next process would do some requests again.
            control.shutdown(Shutdown::Read)?;
            if first_ready(&[ended.as_fd()], Some(DRAIN_PATIENCE))?.is_none() {
                // The session may be blocked on a front end that does not read its answers.
                log::warn!("requests in progress take too long: closing the connection to the virtual machine");
                control.shutdown(Shutdown::Both)?;
            }
        }
        match session.join() {
            Ok(Ok(Some(process))) => return Ok(End::Replaced(process)),
            Ok(Ok(None)) => {}
            Ok(Err(error)) => {
                disk.connection_log.refused(&format!("the connection to the virtual machine failed: {error}"))
            }
            Err(_) => return Err(io::Error::other("the session's thread has panicked")),
        }
        Ok(if stopped { End::Stopped } else { End::Disconnected })
    })
}

/// Handles the messages of a front end until it disconnects or is handed over. After a hand-over, returns the id of the
/// new process. Closes `setting_up` when the front end has set the device up.
fn converse(
    connection: &mut FrontendConnection,
    sockets: &Sockets,
    disk: &Disk,
    parking: &Parking,
    setting_up: UnixStream,
) -> io::Result<Option<Pid>> {
    let mut setting_up = Some(setting_up);
    // Whether the front end was told of a new configuration since its last message. A VMM ignores that while it sets
    // the device up.
    let mut is_announced = false;
    let mut is_reclaiming = false;
    // The connection leaves the store before its device can start, here or in a successor. The front end of a running
    // device has to see the end of this process.
    let mut stored = None;
    let statistics = disk.service().volume().statistics();
    loop {
        if is_reclaiming && connection.session().rings.reclaim().map_err(io::Error::other)? {
            log::info!("the volume was only borrowed: the virtual machine goes on");
            is_reclaiming = false;
        }
        if connection.session().is_set_up() {
            drop(setting_up.take());
        }
        let changes = disk.service().changes();
        let change = changes.map_or(connection.as_fd(), |changes| changes.as_fd());
        let lost = disk.service().lost().unwrap_or(connection.as_fd());
        let watched = [connection.as_fd(), sockets.successors_or(connection.as_fd()), change, lost];
        // At the end of a migration the guest is paused while the volume is flushed. Frequent flushes beforehand keep
        // that pause short.
        let is_migrating = connection.session().rings.is_migrating();
        let keeps_requests = connection.session().rings.inflight.is_some();
        statistics.update_machine(|machine| {
            machine.is_migrating = is_migrating;
            machine.keeps_requests = keeps_requests;
        });
        let has_news = !is_announced && connection.session().has_new_config();
        let should_store = stored.is_none() && connection.needs_parking();
        let limit = (is_migrating || has_news || should_store).then_some(QUIET_INTERVAL);
        let limit = if is_reclaiming { Some(RECLAIM_PAUSE) } else { limit };
        match first_ready(&watched, limit)? {
            Some(0) => {
                stored = None;
                let handled = connection.handle();
                if !matches!(handled, Ok(Some(_))) {
                    let is_stand_in = process_of_stand_in(connection).is_some();
                    statistics.update_machine(|machine| machine.has_left = !is_stand_in);
                    handled?;
                    connection.session().rings.mark_disconnection();
                    return Ok(None);
                }
                let has_stopped_ring = matches!(handled, Ok(Some(code)) if code == FrontendReq::GET_VRING_BASE as u32);
                if has_stopped_ring && connection.needs_parking() {
                    stored = Some(parking.store(connection.as_fd()));
                }
                is_announced = false;
            }
            Some(2) => {
                if let Some(request) = changes.and_then(ChangeRequests::take) {
                    request.carry_out(|change| match change {
                        Change::RestartRings => {
                            is_reclaiming |= connection.session().rings.restart();
                            Ok(())
                        }
                        change => connection.change(change),
                    });
                    is_announced = false;
                }
            }
            Some(3) => {
                is_reclaiming = connection.session().rings.stop_after_loss();
                if !is_reclaiming {
                    // To the virtual machine this looks like a crash of the back end: its requests stay in flight until
                    // it reconnects and can claim the volume.
                    return Ok(None);
                }
            }
            Some(_) => {
                stored = None;
                match give(sockets, disk, Some(connection)) {
                    Given::Away(process) => return Ok(Some(process)),
                    Given::Kept => {}
                    Given::Lost => return Ok(None),
                }
            }
            None => {
                if should_store {
                    stored = Some(parking.store(connection.as_fd()));
                }
                if is_migrating {
                    // If this fails, so will the last flush, and that is reported.
                    let _ = disk.service().flush();
                }
                if has_news {
                    connection.session().announce_config();
                    is_announced = true;
                }
            }
        }
    }
}

/// How long the front end has to be silent until the volume is flushed during live migration, a new configuration is
/// announced, or the connection is stored.
const QUIET_INTERVAL: Duration = Duration::from_millis(100);
/// How often to look whether a returning machine has ended.
const RETURN_LOOK: Duration = Duration::from_millis(10);
/// The pause between two attempts to take a borrowed volume back.
const RECLAIM_PAUSE: Duration = Duration::from_secs(1);
/// How long after its connection a front end may delay a stop, to finish setting the device up.
const SET_UP_TIME: Duration = Duration::from_secs(2);
/// How long to wait for requests in flight before the front end is disconnected.
const DRAIN_PATIENCE: Duration = Duration::from_secs(10);
/// How long a front end may wait for the served one to leave. A running virtual machine that attaches the disk is
/// blocked meanwhile, so this is short. But the process of a killed virtual machine takes some seconds to free a large
/// memory.
const WAITING_TIME: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use std::io::{ErrorKind, Read, Write};
    use std::path::Path;

    use super::*;
    use crate::vhost::socket::SocketPermissions;
    use block_io::EngineKind;
    use disk_format::{LockMode, SectorSize};
    use volume::attachment::Attachment;
    use volume::{Creation, Volume};

    /// Runs `story` with the socket of a server on which front ends may wait for `time`.
    fn served(time: Duration, story: impl FnOnce(&Path)) {
        let folder = tempfile::tempdir().unwrap();
        let (dir, path) = (folder.path().join("disk"), folder.path().join("s"));
        let creation = Creation { size_bytes: 1 << 20, sector_size: SectorSize::Bytes512, device: None };
        Volume::create(&dir, creation, None).unwrap();
        let volume = Volume::open(&dir, None, LockMode::Exclusive).unwrap();
        let attachment = Arc::new(Attachment::new(volume, EngineKind::Inline, false).unwrap());
        let disk = Arc::new(Disk::new(attachment, "disk".parse().unwrap(), 1));
        let sockets = Sockets::bind(&path, SocketPermissions::default()).unwrap();
        let (stop, signal) = UnixStream::pair().unwrap();
        thread::scope(|scope| {
            let poll = AdaptivePoll::new(Duration::ZERO);
            let parking = Parking::of(&path, None);
            let serve = move || {
                let stop = Stop { signal: stop.as_fd(), has_successor: &|| false, parking: &parking };
                serve_all(&sockets, None, &disk, &poll, stop, WaitingFrontends::new(time))
            };
            let server = scope.spawn(serve);
            story(&path);
            drop(signal);
            server.join().unwrap().unwrap();
        });
    }

    /// Connects and asks for the features.
    fn front_end(path: &Path) -> UnixStream {
        let mut stream = UnixStream::connect(path).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        ask(&mut stream);
        stream
    }

    fn ask(stream: &mut UnixStream) {
        const GET_FEATURES: [u32; 3] = [1, 1, 0];
        // Fails if the server has disconnected already: then there is no answer either.
        let _ = stream.write_all(&GET_FEATURES.map(u32::to_ne_bytes).concat());
    }

    /// Whether the server answers. False if it disconnects.
    fn is_answered(stream: &mut UnixStream) -> bool {
        match stream.read_exact(&mut [0; 20]) {
            Ok(()) => true,
            Err(error) if [ErrorKind::UnexpectedEof, ErrorKind::ConnectionReset].contains(&error.kind()) => false,
            Err(error) => panic!("neither an answer nor an end: {error}"),
        }
    }

    #[test]
    fn second_front_end_is_disconnected_while_the_first_stays() {
        served(Duration::from_millis(50), |path| {
            let mut first = front_end(path);
            assert!(is_answered(&mut first));
            for _ in 0..3 {
                assert!(!is_answered(&mut front_end(path)), "it has to be disconnected");
            }
            ask(&mut first);
            assert!(is_answered(&mut first), "the first is still served");
            drop(first);
            assert!(is_answered(&mut front_end(path)));
        });
    }

    #[test]
    fn front_end_that_waits_is_served_when_the_first_has_left() {
        served(Duration::from_secs(600), |path| {
            let mut first = front_end(path);
            assert!(is_answered(&mut first));
            let mut second = front_end(path);
            // A third one that gives up does not delay the others.
            drop(front_end(path));
            let mut last = front_end(path);
            drop(first);
            assert!(is_answered(&mut second));
            drop(second);
            assert!(is_answered(&mut last));
        });
    }
}
