//! The admin sockets of a process that serves a volume: status, limits, members, snapshots, scrubs, and requests to
//! give up the volume.
//!
//! The process listens beside its virtual machine's socket for as long as it runs, even on standby. While it has a
//! volume or copy open, it also listens in that folder.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::process::Pid;
use uuid::Uuid;
use vmm_sys_util::eventfd::EventFd;

use super::integrity::Integrity;
use super::messages::{
    AdminRequest, ChangeResult, Failure, MemberRepair, Released, ScrubLine, ScrubOutcome, ScrubRequest, Successor,
    WriterPresence,
};
use super::server::{AdminListener, Client};
use super::snapshots::{Cause, Edited, PausedEdit, SnapshotEdit, SnapshotFailure, Snapshots};
use super::socket::{SocketPlace, waits_to_exit};
use super::volume_status::{ReplicationStatus, VolumeStatus};
use block_io::pass::JobStatus;
use block_io::pause::Pauses;
use block_io::statistics::{DeviceStatus, PvcRef};
use block_io::throttle::IoLimits;
use model::{Incarnation, NewMember, NodeName};
use process::locks::{lock, try_lock};
use replication::writer::ViewSettings;

/// The admin sockets of a process, and the thread that accepts their clients.
pub struct WriterAdmin {
    state: Arc<State>,
    thread: Option<JoinHandle<()>>,
}

/// The operations of a process that serves a volume, which it offers whether or not it has claimed the volume.
pub trait Process: Snapshots + Send + Sync {
    /// The status of the process's disk. `None` while the process shuts down.
    fn device(&self) -> Option<DeviceStatus>;

    /// Changes the I/O limits of the disk.
    fn set_limits(&self, change: IoLimits) -> Result<(), Failure>;

    /// The pauses of the process's disk. `None` while the process shuts down.
    fn pauses(&self) -> Option<Arc<Pauses>>;

    /// Names the PVC that the volume is for.
    fn set_pvc(&self, pvc: PvcRef);

    /// The state of the copies while this process is not their writer. `None` if the volume is not replicated.
    fn status(&self) -> Result<Option<ReplicationStatus>, Failure>;

    /// The damage of the disk while this process is not the writer of copies. `None` if that is not known.
    fn integrity(&self) -> Option<Integrity> {
        None
    }

    /// Gives a volume in one folder sums, or takes them away.
    fn set_sums(&self, _has_sums: bool) -> Result<(), Failure> {
        Err("this process cannot change the checksums".into())
    }

    /// Scrubs a volume in one folder, as [`Writer::scrub`] does with copies.
    fn scrub(&self, _: &ScrubRequest, _: &mut dyn FnMut(ScrubLine) -> bool) -> Result<ScrubOutcome, Failure> {
        Err("the volume is not replicated".into())
    }

    /// Carries out [`AdminRequest::ClaimBack`].
    fn claim_back(&self) -> Result<(), Failure> {
        Ok(())
    }

    /// Tells which claim this process holds, and whether a guest uses the volume.
    fn presence(&self) -> WriterPresence;

    /// The jobs that run in this process, without those of a [`Writer`].
    fn jobs(&self) -> Vec<JobStatus>;

    /// Grows the volume, and waits until the guest can use the new size. After an error the size may be the old or the
    /// new one.
    fn resize(&self, size_bytes: u64) -> Result<(), Failure>;

    /// Starts the fill of a clone without the usual delay. Fails if no machine uses the volume in this process.
    fn fill(&self) -> Result<(), Failure>;

    /// Gives up the claim and this node's copy, if no guest is running or if `successor` has replaced this writer.
    ///
    /// Returns the copy's incarnation if all its data is durable. The error is the reason for keeping the volume.
    fn release(&self, successor: Option<Successor>) -> Result<Option<Incarnation>, Failure>;
}

/// The operations that a process offers only while it has claimed a replicated volume, and so is its writer.
pub trait Writer: Send + Sync {
    /// The state of the copies.
    fn status(&self) -> ReplicationStatus;

    /// The damage of the copies.
    fn integrity(&self) -> Integrity;

    /// The resyncs, the comparison and the scrub that are running.
    fn jobs(&self) -> Vec<JobStatus>;

    /// Returns false once this node's copy has been removed from the volume.
    fn has_local_copy(&self) -> bool;

    /// Adds a node as a member, which then creates its copy. After an error the node is no member, unless the error
    /// says so.
    fn add_member(&self, new: &NewMember) -> Result<(), Failure>;

    /// Removes a member permanently.
    fn remove_member(&self, node: &NodeName) -> Result<(), Failure>;

    /// Begins a repair of the copies.
    fn repair(&self, repair: &MemberRepair) -> Result<(), Failure>;

    /// Changes the volume's name or failure mode. After an error they may be the old or the new ones.
    fn set_view(&self, settings: ViewSettings) -> Result<(), Failure>;

    /// Compares the copies, and passes progress and findings to `report`. Stops early if `report` returns false.
    fn scrub(&self, request: &ScrubRequest, report: &mut dyn FnMut(ScrubLine) -> bool)
    -> Result<ScrubOutcome, Failure>;
}

/// The state that the accepting thread and the threads of clients share.
struct State {
    process: Box<dyn Process>,
    /// The socket of the virtual machine.
    socket: PathBuf,
    /// The listener beside that socket. It is unset while the process that this one takes over from still listens
    /// there, or if the socket cannot be created. Clients can then reach this process only in the folder.
    beside: OnceLock<AdminListener>,
    /// The process that has listened there when this one began.
    predecessor: Option<Pid>,
    claimed: Mutex<Option<Claimed>>,
    /// The listener in the folder of a volume without copies, while a guest uses the volume.
    in_folder: Mutex<Option<Arc<AdminListener>>>,
    /// Wakes the accepting thread when the listeners have changed, or when it is to end.
    changed: EventFd,
    is_closing: AtomicBool,
    /// Held while a client's edit of the snapshots runs.
    editing: Mutex<()>,
}

/// A replicated volume that this process has claimed.
#[derive(Clone)]
struct Claimed {
    /// The attachment id of the claim.
    claim: Uuid,
    writer: Arc<dyn Writer>,
    /// The listener in the folder of this node's copy. It is closed when that copy is removed.
    in_copy: Option<Arc<AdminListener>>,
}

impl WriterAdmin {
    /// Starts the accepting thread, and listens beside the virtual machine's `socket`.
    ///
    /// If another process still listens there, as before a hand-over, this one takes the place as soon as it is free.
    /// Any other failure to listen is an error if `needs_socket` is set, and otherwise only a warning.
    pub fn start(socket: &Path, needs_socket: bool, process: Box<dyn Process>) -> io::Result<WriterAdmin> {
        let state = Arc::new(State {
            process,
            socket: socket.to_owned(),
            beside: OnceLock::new(),
            predecessor: SocketPlace::beside(socket).ok().and_then(|place| place.listener()),
            claimed: Mutex::default(),
            in_folder: Mutex::default(),
            changed: EventFd::new(libc::EFD_NONBLOCK | libc::EFD_CLOEXEC)?,
            is_closing: AtomicBool::new(false),
            editing: Mutex::default(),
        });
        match state.listen_beside() {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            Err(error) if needs_socket => return Err(error),
            Err(error) => log::warn!("`sealblk volume` cannot reach this process by {}: {error}", socket.display()),
            Ok(()) => {}
        }
        let theirs = state.clone();
        let thread = thread::Builder::new().name("admin".to_owned()).spawn(move || theirs.run())?;
        Ok(WriterAdmin { state, thread: Some(thread) })
    }

    /// Also listens in `dir`, the folder of a volume without copies whose lock this process holds. `None` stops
    /// listening there.
    pub fn listen_in(&self, dir: Option<&Path>) -> io::Result<()> {
        let mut in_folder = lock(&self.state.in_folder);
        if let Some(listener) = in_folder.take() {
            listener.close();
        }
        if let Some(dir) = dir {
            *in_folder = Some(Arc::new(listen_in_folder(dir)?));
        }
        drop(in_folder);
        self.state.wake();
        Ok(())
    }

    /// Records that the process has claimed the volume. If this node has a copy, whose lock the process holds, `dir` is
    /// its folder.
    pub fn claimed(&self, claim: Uuid, writer: Arc<dyn Writer>, dir: Option<&Path>) -> io::Result<()> {
        let in_copy = match dir {
            Some(dir) => Some(Arc::new(listen_in_folder(dir)?)),
            None => None,
        };
        *lock(&self.state.claimed) = Some(Claimed { claim, writer, in_copy });
        self.state.wake();
        Ok(())
    }

    /// Listens in the folder of this node's copy, which the process has opened anew.
    pub fn reopened(&self, claim: Uuid, dir: &Path) -> io::Result<()> {
        let mut listener = Some(Arc::new(listen_in_folder(dir)?));
        if let Some(claimed) = lock(&self.state.claimed).as_mut().filter(|claimed| claimed.claim == claim) {
            std::mem::swap(&mut claimed.in_copy, &mut listener);
        }
        if let Some(unused) = listener {
            unused.abandon();
            drop_apart(unused);
        }
        self.state.wake();
        Ok(())
    }

    /// Leaves the place beside the virtual machine's socket to the next process.
    pub fn leave_socket(&self) {
        if let Some(listener) = self.state.beside.get() {
            listener.close();
        }
    }

    /// Records that a claim ends. Call it before the process releases the lock of its copy.
    pub fn released(&self, claim: Uuid) {
        let ended = lock(&self.state.claimed).take_if(|claimed| claimed.claim == claim);
        if let Some(Claimed { in_copy: Some(listener), .. }) = ended {
            listener.close();
        }
        self.state.wake();
    }
}

impl Drop for WriterAdmin {
    fn drop(&mut self) {
        self.state.is_closing.store(true, Ordering::Release);
        self.state.wake();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            log::error!("the thread of the admin socket has panicked");
        }
        // Close the socket now, because the thread of a client may keep the state alive for a moment longer.
        self.leave_socket();
    }
}

impl State {
    /// The body of the accepting thread.
    fn run(self: &Arc<Self>) {
        while !self.is_closing.load(Ordering::Acquire) {
            let in_copy = self.listener_in_copy();
            let in_folder = lock(&self.in_folder).clone();
            // No event tells this thread that the other process has left, or that the copy was removed. So it polls for
            // both.
            let place_is_taken = matches!(self.listen_beside(), Err(error) if error.kind() == io::ErrorKind::AddrInUse);
            let limit = if place_is_taken {
                Some(Timespec { tv_sec: 0, tv_nsec: 100_000_000 })
            } else if in_copy.is_some() {
                Some(Timespec { tv_sec: 1, tv_nsec: 0 })
            } else {
                None
            };
            let listeners = || self.beside.get().into_iter().chain(in_copy.as_deref()).chain(in_folder.as_deref());
            // SAFETY: the descriptor lives as long as `self`.
            let changed = unsafe { BorrowedFd::borrow_raw(self.changed.as_raw_fd()) };
            let mut polled = vec![PollFd::from_borrowed_fd(changed, PollFlags::IN)];
            polled.extend(listeners().map(|one| PollFd::new(one, PollFlags::IN)));
            let _ = rustix::event::poll(&mut polled, limit.as_ref());
            // There is nothing to read unless another thread has changed the state.
            let _ = self.changed.read();
            while let Some(client) = listeners().find_map(AdminListener::accept) {
                let theirs = self.clone();
                let serve = move || client.serve(|client, request| answer(client, request, &theirs));
                if let Err(error) = thread::Builder::new().name("admin-client".to_owned()).spawn(serve) {
                    log::warn!("cannot start a thread for a client of the admin socket: {error}");
                }
            }
            if let Some(last) = in_copy.and_then(Arc::into_inner) {
                drop_apart(last);
            }
        }
    }

    /// Returns the listener in the copy's folder. Closes it first if the copy was removed, because the folder may soon
    /// be deleted.
    fn listener_in_copy(&self) -> Option<Arc<AdminListener>> {
        let mut claimed = lock(&self.claimed);
        let Claimed { writer, in_copy, .. } = claimed.as_mut()?;
        if let Some(listener) = in_copy.take_if(|_| !writer.has_local_copy()) {
            drop_apart(listener);
        }
        in_copy.clone()
    }

    /// Listens beside the virtual machine's socket, unless this process already does.
    fn listen_beside(&self) -> io::Result<()> {
        if self.beside.get().is_none() {
            let place = SocketPlace::beside(&self.socket)?;
            let is_abandoned = self.predecessor.is_some_and(waits_to_exit) && place.listener() == self.predecessor;
            if !is_abandoned && place.is_in_use()? {
                return Err(io::ErrorKind::AddrInUse.into());
            }
            let _ = self.beside.set(AdminListener::listen(place, is_abandoned)?);
        }
        Ok(())
    }

    /// Runs an edit of the snapshots, or refuses it as busy if another one is running.
    ///
    /// Refused clients retry from their side. So they use none of the few client slots while they wait, and a client
    /// that has given up leaves no edit behind.
    fn edit_snapshots(&self, edit: &SnapshotEdit) -> Result<Edited, SnapshotFailure> {
        let Some(_editing) = try_lock(&self.editing) else {
            return Err(SnapshotFailure::new(Cause::Busy, "another snapshot is being taken or deleted: try again"));
        };
        self.process.edit(edit)
    }

    fn wake(&self) {
        // This fails only when the counter is full, and then the descriptor is readable.
        let _ = self.changed.write(1);
    }
}

/// Drops the listener in a copy's folder in a thread of its own, because closing it waits for a drive that may hang.
fn drop_apart(listener: impl Send + 'static) {
    // Without a thread, the listener is dropped here.
    let _ = thread::Builder::new().name("admin-close".to_owned()).spawn(move || drop(listener));
}

fn answer(client: &Client, request: AdminRequest, state: &State) -> io::Result<()> {
    let process = &state.process;
    match request {
        AdminRequest::Release { successor, .. } => match process.release(successor) {
            Ok(incarnation) => client.send(&Released { outcome: ChangeResult::Done, incarnation }),
            Err(error) => client.send(&ChangeResult::from(Err(error))),
        },
        AdminRequest::Resize { size_bytes } => client.send(&ChangeResult::from(process.resize(size_bytes))),
        AdminRequest::SetLimits(change) => client.send(&ChangeResult::from(process.set_limits(change))),
        AdminRequest::SetPvc(pvc) => {
            process.set_pvc(pvc);
            client.send(&ChangeResult::Done)
        }
        AdminRequest::Snapshots => client.send(&process.describe()),
        AdminRequest::EditSnapshots { edit } => client.send(&state.edit_snapshots(&edit)),
        AdminRequest::Pause => edit_in_pause(client, state),
        AdminRequest::Fill => client.send(&ChangeResult::from(process.fill())),
        AdminRequest::ClaimBack => client.send(&ChangeResult::from(process.claim_back())),
        AdminRequest::Presence => client.send(&process.presence()),
        request => answer_as_writer(client, request, state),
    }
}

/// Pauses the disk until the client's next request, an edit of the snapshots, is carried out.
fn edit_in_pause(client: &Client, state: &State) -> io::Result<()> {
    const PAUSE_MAX: Duration = Duration::from_secs(5);
    let Some(pauses) = state.process.pauses() else { return client.refuse("this process is stopping") };
    let began = Instant::now();
    let pause = pauses.begin(began + PAUSE_MAX);
    client.send(&ChangeResult::Done)?;
    let Ok(AdminRequest::EditSnapshots { edit }) = client.read_request()? else { return Ok(()) };
    let edited = state.edit_snapshots(&edit);
    let has_pause_lasted = pause.has_lasted();
    drop(pause);
    let pause_us = began.elapsed().min(PAUSE_MAX).as_micros() as u64;
    client.send(&edited.map(|edited| PausedEdit { edited: Edited { pause_us, ..edited }, has_pause_lasted }))
}

/// Answers the requests whose answer depends on whether this process has claimed the volume.
fn answer_as_writer(client: &Client, request: AdminRequest, state: &State) -> io::Result<()> {
    let Some(Claimed { writer, .. }) = lock(&state.claimed).clone() else {
        return on_standby(client, &request, state);
    };
    match request {
        AdminRequest::Status => {
            send_status(client, state, Some(writer.status()), Some(writer.integrity()), writer.jobs())
        }
        AdminRequest::AddMember(new) => client.send(&ChangeResult::from(writer.add_member(&new))),
        AdminRequest::RemoveMember { node } => client.send(&ChangeResult::from(writer.remove_member(&node))),
        AdminRequest::Repair(repair) => client.send(&ChangeResult::from(writer.repair(&repair))),
        AdminRequest::SetView(settings) => client.send(&ChangeResult::from(writer.set_view(settings))),
        AdminRequest::SetSums { sums } => client
            .send(&ChangeResult::from(writer.set_view(ViewSettings { sums: Some(sums), ..ViewSettings::default() }))),
        AdminRequest::Scrub(request) => send_scrub(client, |report| writer.scrub(&request, report)),
        AdminRequest::Delete { .. } | AdminRequest::Drive(_) | AdminRequest::Linger => {
            client.refuse("the volume is served: stop this process first")
        }
        // The caller has answered these.
        AdminRequest::Presence
        | AdminRequest::Release { .. }
        | AdminRequest::Resize { .. }
        | AdminRequest::Fill
        | AdminRequest::Pause
        | AdminRequest::ClaimBack
        | AdminRequest::Snapshots
        | AdminRequest::EditSnapshots { .. }
        | AdminRequest::SetPvc(_)
        | AdminRequest::SetLimits(_) => Ok(()),
    }
}

/// Runs a scrub, and sends its lines.
fn send_scrub(
    client: &Client,
    scrub: impl FnOnce(&mut dyn FnMut(ScrubLine) -> bool) -> Result<ScrubOutcome, Failure>,
) -> io::Result<()> {
    let last_line = match scrub(&mut |line| client.send(&line).is_ok()) {
        Ok(outcome) => ScrubLine::Outcome(outcome),
        Err(error) => ScrubLine::Refused(error.to_string()),
    };
    client.send(&last_line)
}

fn send_status(
    client: &Client,
    state: &State,
    copies: Option<ReplicationStatus>,
    integrity: Option<Integrity>,
    mut jobs: Vec<JobStatus>,
) -> io::Result<()> {
    let Some(mut device) = state.process.device() else { return client.refuse("this process is stopping") };
    if let Some(ReplicationStatus { name: Some(name), .. }) = &copies {
        device.name = name.to_string();
    }
    jobs.extend(state.process.jobs());
    client.send(&VolumeStatus { device, copies, integrity, jobs })
}

/// Answers a request for the writer in a process that is none: another process holds the claim, or the volume has no
/// copies.
fn on_standby(client: &Client, request: &AdminRequest, state: &State) -> io::Result<()> {
    let status = state.process.status();
    let reason = match (status, request) {
        (Ok(copies), AdminRequest::Status) => {
            return send_status(client, state, copies, state.process.integrity(), Vec::new());
        }
        (Ok(None), AdminRequest::SetSums { sums }) => {
            return client.send(&ChangeResult::from(state.process.set_sums(*sums)));
        }
        (Ok(None), AdminRequest::Scrub(request)) => {
            return send_scrub(client, |report| state.process.scrub(request, report));
        }
        (Err(error), AdminRequest::Status) => return client.refuse(error.to_string()),
        (Ok(None), _) => "the volume is not replicated".to_owned(),
        (Ok(Some(ReplicationStatus { writer: Some(node), .. })), _) => {
            format!(
                "the volume is not served here, but on node {node}: run this command there. If that process has ended, \
                 start the VM or reload this `sealblk serve` first"
            )
        }
        _ => "the volume is not served here: run this command on the node that serves it".to_owned(),
    };
    match request {
        AdminRequest::Scrub(_) => client.send(&ScrubLine::Refused(reason)),
        _ => client.send(&ChangeResult::Failed { reason }),
    }
}

/// Listens in the folder of a volume or copy whose lock this process holds. On a full XFS, the socket needs the
/// reserve.
fn listen_in_folder(dir: &Path) -> io::Result<AdminListener> {
    disk_format::with_reserve(dir, || AdminListener::listen(SocketPlace::of_copy(dir), true))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::client::{AskError, change, scrub, volume_status};
    use super::super::snapshots::{SnapshotEdit, SnapshotFailure, SnapshotList};
    use super::super::testing::device;
    use super::super::volume_status::StatusSource;
    use super::*;
    use model::FailureMode;

    /// A process without a claim.
    struct Idle;

    impl Snapshots for Idle {
        fn list(&self) -> Result<SnapshotList, SnapshotFailure> {
            Ok(SnapshotList::default())
        }

        fn apply(&self, _: &SnapshotEdit) -> Result<std::time::Duration, SnapshotFailure> {
            Err(SnapshotFailure::other("there is no volume"))
        }
    }

    impl Process for Idle {
        fn jobs(&self) -> Vec<JobStatus> {
            Vec::new()
        }

        fn device(&self) -> Option<DeviceStatus> {
            Some(device())
        }

        fn set_limits(&self, _: IoLimits) -> Result<(), Failure> {
            Err("no".into())
        }

        fn pauses(&self) -> Option<Arc<Pauses>> {
            None
        }

        fn set_pvc(&self, _: PvcRef) {}

        fn status(&self) -> Result<Option<ReplicationStatus>, Failure> {
            let text = r#"{"volume":"v","source":"standby","view":3,"writer":"node-b","failure_mode":"soft","in_sync":0,
                "writable":false,"unreconciled_regions":0,"region_bytes":0,"members":[]}"#;
            Ok(serde_json::from_str(text)?)
        }

        fn fill(&self) -> Result<(), Failure> {
            Ok(())
        }

        fn presence(&self) -> WriterPresence {
            WriterPresence { attachment: None, guest_is_running: false }
        }

        fn resize(&self, _: u64) -> Result<(), Failure> {
            Err("no".into())
        }

        fn release(&self, _: Option<Successor>) -> Result<Option<Incarnation>, Failure> {
            Err("no".into())
        }
    }

    #[test]
    fn process_on_standby_says_which_node_serves_the_volume() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("disk.sock");
        let admin = WriterAdmin::start(&socket, true, Box::new(Idle)).unwrap();
        let status = volume_status(&socket).unwrap().unwrap().copies.unwrap();
        assert_eq!((status.source, status.failure_mode), (StatusSource::Standby, FailureMode::Soft));
        let remove = AdminRequest::RemoveMember { node: "node-a".parse().unwrap() };
        let Err(AskError::Failed(reason)) = change(&socket, &remove) else { panic!("it was done") };
        assert!(reason.contains("on node node-b: run this command there"), "{reason}");
        drop(admin);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    }

    /// The writer of a volume, whose copy on this node may be removed.
    struct Claimant {
        has_local_copy: AtomicBool,
    }

    impl Writer for Claimant {
        fn jobs(&self) -> Vec<JobStatus> {
            Vec::new()
        }

        fn status(&self) -> ReplicationStatus {
            ReplicationStatus { source: StatusSource::Writer, ..Idle.status().unwrap().unwrap() }
        }

        fn integrity(&self) -> Integrity {
            Integrity::default()
        }

        fn has_local_copy(&self) -> bool {
            self.has_local_copy.load(Ordering::Relaxed)
        }

        fn add_member(&self, new: &NewMember) -> Result<(), Failure> {
            Err(format!("{} has no room", new.node).into())
        }

        fn remove_member(&self, _: &NodeName) -> Result<(), Failure> {
            Ok(())
        }

        fn repair(&self, _: &MemberRepair) -> Result<(), Failure> {
            Ok(())
        }

        fn set_view(&self, _: ViewSettings) -> Result<(), Failure> {
            Ok(())
        }

        fn scrub(
            &self,
            request: &ScrubRequest,
            report: &mut dyn FnMut(ScrubLine) -> bool,
        ) -> Result<ScrubOutcome, Failure> {
            assert!(report(ScrubLine::Progress { position: 0, size: 4096, data: None }));
            if request.repair {
                return Err("no copy to repair".into());
            }
            Ok(ScrubOutcome {
                size: 4096,
                repaired_bytes: 0,
                left_bytes: 0,
                untold: 0,
                unchecked_bytes: None,
                unverified_bytes: 0,
                members: Vec::new(),
            })
        }
    }

    #[test]
    fn the_writer_answers_while_the_volume_is_claimed() {
        let folder = tempfile::tempdir().unwrap();
        let (socket, dir) = (folder.path().join("disk.sock"), folder.path().join("copy"));
        fs::create_dir(&dir).unwrap();
        let admin = WriterAdmin::start(&socket, true, Box::new(Idle)).unwrap();
        let source = |place: &Path| volume_status(place).unwrap().map(|status| status.copies.unwrap().source);
        let (claim, writer) = (Uuid::from_u128(1), Arc::new(Claimant { has_local_copy: AtomicBool::new(true) }));
        admin.claimed(claim, writer.clone(), Some(&dir)).unwrap();
        assert_eq!([source(&socket), source(&dir)], [Some(StatusSource::Writer); 2]);

        let node: NodeName = "node-a".parse().unwrap();
        let add = AdminRequest::AddMember(NewMember { node: node.clone(), address: "a:1".to_owned(), zone: None });
        assert!(matches!(change(&socket, &add), Err(AskError::Failed(reason)) if reason == "node-a has no room"));
        change(&socket, &AdminRequest::RemoveMember { node }).unwrap();
        let lines = Mutex::new(Vec::new());
        let watcher = |line| {
            lock(&lines).push(line);
            true
        };
        scrub(&socket, ScrubRequest::default(), &watcher).unwrap();
        assert!(matches!(lock(&lines)[..], [ScrubLine::Progress { .. }]));
        let repair = scrub(&socket, ScrubRequest { repair: true, ..ScrubRequest::default() }, &watcher);
        assert!(matches!(repair, Err(AskError::Failed(reason)) if reason == "no copy to repair"));

        // The folder of a removed copy may soon belong to another process.
        writer.has_local_copy.store(false, Ordering::Relaxed);
        while source(&dir).is_some() {
            thread::sleep(std::time::Duration::from_millis(10));
        }
        admin.released(Uuid::from_u128(2));
        assert_eq!(source(&socket), Some(StatusSource::Writer), "another claim has ended");
        admin.released(claim);
        assert_eq!(source(&socket), Some(StatusSource::Standby));
    }

    #[test]
    fn a_socket_in_use_is_waited_for_and_a_dead_one_is_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("disk.sock");
        assert!(volume_status(&socket).unwrap().is_none());
        let admin = WriterAdmin::start(&socket, true, Box::new(Idle)).unwrap();
        let second = WriterAdmin::start(&socket, true, Box::new(Idle)).unwrap();
        assert!(second.state.beside.get().is_none() && volume_status(&socket).unwrap().is_some());
        drop(admin);
        while volume_status(&socket).unwrap().is_none() {
            thread::sleep(std::time::Duration::from_millis(10));
        }
        drop(second);
        // The thread of the last client may be about to end.
        while fs::read_dir(folder.path()).unwrap().count() > 0 {
            thread::sleep(std::time::Duration::from_millis(10));
        }
        // A process that is killed leaves its socket behind.
        drop(SocketPlace::beside(&socket).unwrap().listen(false).unwrap());
        assert!(volume_status(&socket).unwrap().is_none(), "no process listens");
        WriterAdmin::start(&socket, true, Box::new(Idle)).unwrap();
    }

    #[test]
    fn a_process_can_be_asked_in_the_folder_of_its_volume_while_it_listens_there() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path().join("volume");
        fs::create_dir(&dir).unwrap();
        let admin = WriterAdmin::start(&folder.path().join("disk.sock"), true, Box::new(Idle)).unwrap();
        assert!(volume_status(&dir).unwrap().is_none());
        admin.listen_in(Some(&dir)).unwrap();
        assert!(volume_status(&dir).unwrap().is_some());
        admin.listen_in(None).unwrap();
        assert!(volume_status(&dir).unwrap().is_none());
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
    }
}
