//! What a process that serves a volume answers on its admin sockets: the status of the volume, changes of its limits and
//! members, comparisons of its copies, and requests to give its copy up.
//!
//! The process listens beside the socket of the virtual machine for as long as it runs, also on standby. While it has the
//! volume or copy in a folder open, it listens there too.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::{self, JoinHandle};

use rustix::event::{PollFd, PollFlags, Timespec};
use uuid::Uuid;
use vmm_sys_util::eventfd::EventFd;

use super::messages::{
    AdminRequest, ChangeResult, Failure, Released, ScrubLine, ScrubOutcome, ScrubRequest, Successor, WriterPresence,
};
use super::server::{AdminListener, Client};
use super::snapshots::{Cause, Edited, SnapshotEdit, SnapshotFailure, Snapshots};
use super::socket::SocketPlace;
use super::volume_status::{ReplicationStatus, VolumeStatus};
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

/// A process that serves a volume, whether it has claimed that or not.
pub trait Process: Snapshots + Send + Sync {
    /// The disk of this process. None while the process ends.
    fn device(&self) -> Option<DeviceStatus>;

    /// Changes the limits of the disk.
    ///
    /// # Errors
    ///
    /// The reason for keeping them.
    fn set_limits(&self, change: IoLimits) -> Result<(), Failure>;

    /// Names the PVC that the volume is for.
    fn set_pvc(&self, pvc: PvcRef);

    /// The state of the copies, while another process serves the volume or none does. None if the volume is not replicated.
    ///
    /// # Errors
    ///
    /// The reason for which it is not known.
    fn status(&self) -> Result<Option<ReplicationStatus>, Failure>;

    /// The claim of this process, and whether a guest uses it.
    fn presence(&self) -> WriterPresence;

    /// Makes the volume larger. Waits until the guest can use that.
    ///
    /// # Errors
    ///
    /// The reason for which it may have its old size.
    fn resize(&self, size_bytes: u64) -> Result<(), Failure>;

    /// Has the fill of a clone begin now.
    ///
    /// # Errors
    ///
    /// No machine uses the volume in this process.
    fn fill(&self) -> Result<(), Failure>;

    /// Gives the claim and the copy on this node up: if no guest runs, or if `successor` has replaced this writer. Returns the
    /// copy's incarnation, if everything is on the disk.
    ///
    /// # Errors
    ///
    /// The reason for keeping them.
    fn release(&self, successor: Option<Successor>) -> Result<Option<Incarnation>, Failure>;
}

/// The writer of a replicated volume, which a process has while it has claimed that.
pub trait Writer: Send + Sync {
    /// The state of the copies.
    fn status(&self) -> ReplicationStatus;

    /// Whether the copy on this node, if there was one, still belongs to the volume.
    fn has_local_copy(&self) -> bool;

    /// Makes a node a member, and has it make its copy.
    ///
    /// # Errors
    ///
    /// The reason for which it is no member, unless that says that it is one.
    fn add_member(&self, new: &NewMember) -> Result<(), Failure>;

    /// Removes a member for good.
    ///
    /// # Errors
    ///
    /// The reason for which it is still one.
    fn remove_member(&self, node: &NodeName) -> Result<(), Failure>;

    /// Changes the name or the failure mode.
    ///
    /// # Errors
    ///
    /// The reason for which the volume may still have the old ones.
    fn set_view(&self, settings: ViewSettings) -> Result<(), Failure>;

    /// Compares the copies. Reports its progress and what it finds, until `report` returns false.
    ///
    /// # Errors
    ///
    /// The reason for which not everything was compared.
    fn scrub(&self, request: &ScrubRequest, report: &mut dyn FnMut(ScrubLine) -> bool)
    -> Result<ScrubOutcome, Failure>;
}

struct State {
    process: Box<dyn Process>,
    /// The socket of the virtual machine.
    socket: PathBuf,
    /// The listener beside it. None while another process listens there, which this one takes over from, or if it cannot be
    /// made; then the copy's folder is the only place.
    beside: OnceLock<AdminListener>,
    claimed: Mutex<Option<Claimed>>,
    /// In the folder of a volume that is not replicated, while a guest uses it.
    in_folder: Mutex<Option<Arc<AdminListener>>>,
    /// Readable when the thread has to look at the state again.
    changed: EventFd,
    is_closing: AtomicBool,
    /// Held while a client's change of the snapshots is made.
    editing: Mutex<()>,
}

/// The volume while this process has claimed it.
#[derive(Clone)]
struct Claimed {
    /// The name of the claim.
    claim: Uuid,
    writer: Arc<dyn Writer>,
    /// Closed when the copy of this node is removed.
    in_copy: Option<Arc<AdminListener>>,
}

impl WriterAdmin {
    /// Listens beside the socket of a virtual machine. If another process does, as before a hand-over, this one follows it
    /// at once.
    ///
    /// # Errors
    ///
    /// The operating system's. If it only cannot listen, `needs_socket` decides whether that is an error or a warning. While
    /// another process listens there, this one waits for its end.
    pub fn start(socket: &Path, needs_socket: bool, process: Box<dyn Process>) -> io::Result<WriterAdmin> {
        let state = Arc::new(State {
            process,
            socket: socket.to_owned(),
            beside: OnceLock::new(),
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

    /// Listens in the folder of a volume that is not replicated, whose lock this process has, too. Ends that without a
    /// folder.
    pub fn listen_in(&self, dir: Option<&Path>) -> io::Result<()> {
        let mut in_folder = lock(&self.state.in_folder);
        if let Some(listener) = in_folder.take() {
            listener.close();
        }
        *in_folder = dir.map(listen_in_folder).transpose()?.map(Arc::new);
        drop(in_folder);
        self.state.wake();
        Ok(())
    }

    /// The process has claimed the volume. It holds the lock of the copy in `dir`, if there is one on this node.
    pub fn claimed(&self, claim: Uuid, writer: Arc<dyn Writer>, dir: Option<&Path>) -> io::Result<()> {
        let in_copy = dir.map(listen_in_folder).transpose()?.map(Arc::new);
        *lock(&self.state.claimed) = Some(Claimed { claim, writer, in_copy });
        self.state.wake();
        Ok(())
    }

    /// The claim ends. The process still holds the lock of its copy, and is about to release it.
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
        // The thread of a client may keep the state for a moment longer.
        self.state.beside.get().into_iter().for_each(AdminListener::close);
    }
}

impl State {
    fn run(self: &Arc<Self>) {
        while !self.is_closing.load(Ordering::Acquire) {
            let in_copy = self.listener_in_copy();
            let in_folder = lock(&self.in_folder).clone();
            // Nothing else tells this thread that another process has left its place, or that the copy was removed.
            let place_is_taken = self.listen_beside().is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse);
            let limit = match (place_is_taken, &in_copy) {
                (true, _) => Some(Timespec { tv_sec: 0, tv_nsec: 100_000_000 }),
                (false, Some(_)) => Some(Timespec { tv_sec: 1, tv_nsec: 0 }),
                (false, None) => None,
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
        }
    }

    /// The listener in the copy's folder, unless the copy was removed: then the folder may soon be gone.
    fn listener_in_copy(&self) -> Option<Arc<AdminListener>> {
        let mut claimed = lock(&self.claimed);
        let Claimed { writer, in_copy, .. } = claimed.as_mut()?;
        if !writer.has_local_copy() {
            *in_copy = None;
        }
        in_copy.clone()
    }

    /// Does nothing if this process listens there already.
    fn listen_beside(&self) -> io::Result<()> {
        if self.beside.get().is_none() {
            let place = SocketPlace::beside(&self.socket)?;
            if place.is_in_use()? {
                return Err(io::ErrorKind::AddrInUse.into());
            }
            let _ = self.beside.set(AdminListener::listen(place, false)?);
        }
        Ok(())
    }

    /// Makes one change at a time. Other clients wait on their own side: so they leave room for requests of the status, and a
    /// client that has given up leaves no change behind.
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

fn answer(client: &Client, request: AdminRequest, state: &State) -> io::Result<()> {
    let process = &state.process;
    match request {
        AdminRequest::Release { successor, .. } => {
            return match process.release(successor) {
                Ok(incarnation) => client.send(&Released { outcome: ChangeResult::Done, incarnation }),
                Err(error) => client.send(&ChangeResult::from(Err(error))),
            };
        }
        AdminRequest::Resize { size_bytes } => return client.send(&ChangeResult::from(process.resize(size_bytes))),
        AdminRequest::SetLimits(change) => return client.send(&ChangeResult::from(process.set_limits(change))),
        AdminRequest::SetPvc(pvc) => {
            process.set_pvc(pvc);
            return client.send(&ChangeResult::Done);
        }
        AdminRequest::Snapshots => return client.send(&process.describe()),
        AdminRequest::EditSnapshots { edit } => return client.send(&state.edit_snapshots(&edit)),
        AdminRequest::Fill => return client.send(&ChangeResult::from(process.fill())),
        AdminRequest::Presence => return client.send(&process.presence()),
        _ => {}
    }
    let Some(Claimed { writer, .. }) = lock(&state.claimed).clone() else {
        return on_standby(client, &request, state);
    };
    match request {
        AdminRequest::Status => send_status(client, state, Some(writer.status())),
        AdminRequest::AddMember(new) => client.send(&ChangeResult::from(writer.add_member(&new))),
        AdminRequest::RemoveMember { node } => client.send(&ChangeResult::from(writer.remove_member(&node))),
        AdminRequest::SetView(settings) => client.send(&ChangeResult::from(writer.set_view(settings))),
        AdminRequest::Scrub(request) => {
            client.send(&match writer.scrub(&request, &mut |line| client.send(&line).is_ok()) {
                Ok(outcome) => ScrubLine::Outcome(outcome),
                Err(error) => ScrubLine::Refused(error.to_string()),
            })
        }
        AdminRequest::Delete { .. } => client.refuse("the volume is served: stop this process first"),
        AdminRequest::Presence
        | AdminRequest::Release { .. }
        | AdminRequest::Resize { .. }
        | AdminRequest::Fill
        | AdminRequest::Snapshots
        | AdminRequest::EditSnapshots { .. }
        | AdminRequest::SetPvc(_)
        | AdminRequest::SetLimits(_) => Ok(()),
    }
}

fn send_status(client: &Client, state: &State, copies: Option<ReplicationStatus>) -> io::Result<()> {
    match state.process.device() {
        Some(mut device) => {
            if let Some(name) = copies.as_ref().and_then(|copies| copies.name.as_ref()) {
                device.name = name.to_string();
            }
            client.send(&VolumeStatus { device, copies })
        }
        None => client.refuse("this process is stopping"),
    }
}

/// Another process has the claim, and only that one can change anything. Or there are no copies.
fn on_standby(client: &Client, request: &AdminRequest, state: &State) -> io::Result<()> {
    let status = state.process.status();
    let reason = match (status, request) {
        (Ok(copies), AdminRequest::Status) => return send_status(client, state, copies),
        (Err(error), AdminRequest::Status) => return client.refuse(error.to_string()),
        (Ok(None), _) => "the volume is not replicated".to_owned(),
        (Ok(Some(ReplicationStatus { writer: Some(node), .. })), _) => {
            format!(
                "the volume is not served here, but on node {node}: run this command there. If that process has ended, as an \
                 import or export does, start the machine or reload this `sealblk serve` first"
            )
        }
        _ => "the volume is not served here: run this command on the node that serves it".to_owned(),
    };
    match request {
        AdminRequest::Scrub(_) => client.send(&ScrubLine::Refused(reason)),
        _ => client.send(&ChangeResult::Failed { reason }),
    }
}

/// Listens in the folder of a volume or copy whose lock this process has. A full XFS makes no socket without the reserve.
fn listen_in_folder(dir: &Path) -> io::Result<AdminListener> {
    disk_format::with_reserve(dir, || AdminListener::listen(SocketPlace::of_copy(dir), true))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::client::{change, scrub, volume_status};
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
        fn device(&self) -> Option<DeviceStatus> {
            Some(device())
        }

        fn set_limits(&self, _: IoLimits) -> Result<(), Failure> {
            Err("no".into())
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
        let Some(ChangeResult::Failed { reason }) = change(&socket, &remove).unwrap() else { panic!("it was done") };
        assert!(reason.contains("on node node-b: run this command there"), "{reason}");
        drop(admin);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    }

    /// The writer of a volume, whose copy on this node may be removed.
    struct Claimant {
        has_local_copy: AtomicBool,
    }

    impl Writer for Claimant {
        fn status(&self) -> ReplicationStatus {
            ReplicationStatus { source: StatusSource::Writer, ..Idle.status().unwrap().unwrap() }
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

        fn set_view(&self, _: ViewSettings) -> Result<(), Failure> {
            Ok(())
        }

        fn scrub(
            &self,
            request: &ScrubRequest,
            report: &mut dyn FnMut(ScrubLine) -> bool,
        ) -> Result<ScrubOutcome, Failure> {
            assert!(report(ScrubLine::Progress { position: 0, size: 4096 }));
            if request.repair {
                return Err("no copy to repair".into());
            }
            Ok(ScrubOutcome { size: 4096, repaired_bytes: 0, left_bytes: 0, untold: 0, members: Vec::new() })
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
        let refused = ChangeResult::Failed { reason: "node-a has no room".to_owned() };
        assert_eq!(change(&socket, &add).unwrap(), Some(refused));
        assert_eq!(change(&socket, &AdminRequest::RemoveMember { node }).unwrap(), Some(ChangeResult::Done));
        let scrub = |repair| {
            let mut lines = Vec::new();
            let request = ScrubRequest { repair, ..ScrubRequest::default() };
            scrub(&socket, request, |line| {
                lines.push(line);
                Ok(())
            })
            .unwrap()
            .unwrap();
            lines
        };
        assert!(matches!(scrub(false)[..], [ScrubLine::Progress { .. }, ScrubLine::Outcome(_)]));
        assert_eq!(scrub(true)[1], ScrubLine::Refused("no copy to repair".to_owned()));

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
