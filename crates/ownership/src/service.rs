//! A volume that this process serves whenever a guest needs it, and the interface by which it changes hands.
//!
//! Programs on this host may use the volume as a file, which claims it as a guest's rings do: from their first read or write until
//! they have closed the file. One that writes has a claim of its own, so that a guest that goes on afterwards is refused.
//!
//! [`Service`] is what a device knows of this. How a volume changes hands is an [`Ownership`].

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant, SystemTime};

use uuid::Uuid;

use super::changes::{Change, ChangeRequests};
use admin::snapshots::{SnapshotEdit, SnapshotFailure};
use block_io::size;
use disk_format::{GeometryError, StoreError};
use process::locks::{lock, unpoisoned};
use process::log_limit::LogLimit;
use volume::Volume;
use volume::attachment::Attachment;
use volume::origin::{FillSettings, Filler};
use volume::workers::{Task, Workers};

/// A volume that this process serves whenever a guest needs it.
pub struct Service {
    volume: Arc<Volume>,
    read_only: bool,
    ownership: Box<dyn Ownership>,
    fill: FillSettings,
    state: Mutex<State>,
    /// Notified when programs or a guest may have to wait no longer.
    changed: Condvar,
    /// For programs that open and close the file all the time.
    log_limit: LogLimit,
}

#[derive(Default)]
struct State {
    claimed: Option<VolumeUser>,
    /// Programs have written the volume since a guest has used it here.
    is_written: bool,
    /// Programs can no longer claim the volume, as this process ends.
    is_closed: bool,
    /// Until when programs are refused at once while a guest uses the volume, as one has waited in vain. A pod that sends
    /// many requests would otherwise keep all threads busy that answer for the folder.
    refuses_until: Option<Instant>,
    /// What programs have written last could not be made durable when they had closed the file.
    has_failed: bool,
    /// The same of what the last guest has written, when its rings had stopped.
    guest_has_failed: bool,
}

/// Who uses the volume in this process.
enum VolumeUser {
    /// A guest, while a ring runs.
    Guest(Arc<Attachment>, Option<Filler>),
    /// Programs that have the volume open as a file.
    File {
        attachment: Arc<Attachment>,
        workers: Workers,
        /// A machine may run on the file. A program that only reads fills no clone.
        filler: Option<Filler>,
        is_written: bool,
        /// The first of them.
        program: String,
    },
    /// A claim of programs begins or ends. That can take as long as the disk or a copy needs, so the state is not locked
    /// meanwhile: a virtual machine monitor has to get its answer.
    Changing { program: String },
}

/// How a process comes to own a volume, and lets others have it.
pub trait Ownership: Send + Sync {
    /// Makes this process the one that uses the volume. May wait a little for the present owner to come to rest. Claims nothing
    /// once `is_there` says that the guest has left: it may go on elsewhere.
    ///
    /// # Errors
    ///
    /// [`ClaimError`]: nothing has changed, and the claim can be tried again.
    fn claim(&self, guest: Guest, is_there: &dyn Fn() -> bool) -> Result<Arc<Attachment>, ClaimError>;

    /// No ring runs any more and nothing is in flight: makes everything durable, and lets others claim the volume.
    ///
    /// # Errors
    ///
    /// Writes since the guest's last flush may be lost.
    fn rest(&self, attachment: Arc<Attachment>) -> io::Result<()>;

    /// Ends the claim that this process may keep at rest. So the next claim tells a guest that goes on whether others have
    /// written under this one.
    ///
    /// # Errors
    ///
    /// Acknowledged writes may be lost.
    fn end_claim(&self) -> io::Result<()> {
        Ok(())
    }

    /// Makes the volume larger, while it is at rest: first all copies, and then [`Volume::size_bytes`]. If that fails, the volume
    /// has the old size or the new one, and it can be tried again.
    fn resize(&self, size_bytes: u64) -> Result<(), ChangeError>;

    /// Takes or deletes a snapshot, while the volume is at rest.
    fn edit_snapshots(&self, _: &SnapshotEdit) -> Result<(), ChangeError> {
        Err(ClaimError::Failed("this process uses the volume".into()).into())
    }

    /// Sets [`Volume::size_bytes`] to the present size: while this process was on standby, another one may have made the volume
    /// larger. Some front ends ask for the size once, before they start a ring.
    fn learn_size(&self) {}

    /// Describes the volume as it is now, whichever process has changed it last, and brings [`Volume::size_bytes`] up to date. Claims
    /// nothing.
    ///
    /// # Errors
    ///
    /// The size is not known.
    fn describe(&self) -> Result<Description, ClaimError> {
        Ok(Description::default())
    }

    /// Requests to change the volume. None if there can be none.
    fn changes(&self) -> Option<&ChangeRequests> {
        None
    }

    /// Readable while the claim is lost, because another process has taken the volume over. None if that cannot happen.
    fn lost(&self) -> Option<BorrowedFd<'_>> {
        None
    }

    /// Ends in order. The volume is at rest.
    ///
    /// # Errors
    ///
    /// Acknowledged writes may be lost.
    fn close(&self) -> io::Result<()>;
}

/// What a volume says about its content to programs that use it as a file. None stands for what is not known.
#[derive(Clone, Copy, Debug, Default)]
pub struct Description {
    /// When the volume was written last. It may be later than that, and never earlier. A new volume has the time 1970, so that programs
    /// which leave newer files alone write to it.
    pub modified: Option<SystemTime>,
    /// The space that a complete copy takes.
    pub allocated_bytes: Option<u64>,
}

/// What is known of the guest that a claim is made for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Guest {
    /// The guest has used the disk before and goes on where it was, as after a pause, a migration, or a restart of this
    /// process. It would not notice that another guest has changed the disk meanwhile.
    pub goes_on: bool,
    /// The [claim](Attachment::claim) under which it used the disk last through the same front end. None if it has moved here
    /// from another one: what that has written is its own.
    pub last_claim: Option<Uuid>,
    /// How many of its queues are ready to start.
    pub queues: usize,
    /// It is no guest but a program on this host, which never goes on under another claim.
    pub is_program: bool,
}

impl Guest {
    /// The claim under which it used the disk last, if it goes on from there.
    pub fn last_served(&self) -> Option<Uuid> {
        self.last_claim.filter(|_| self.goes_on)
    }
}

/// A volume cannot be claimed now.
#[derive(Debug, thiserror::Error)]
pub enum ClaimError {
    #[error("the virtual machine has disconnected")]
    Left,
    /// The rings of another front end run.
    #[error("the volume is in use by {owner}: stop the virtual machine there first")]
    InUse {
        /// A node or a process.
        owner: String,
    },
    /// Programs on this host use it as a file.
    #[error("the volume is in use by {program}, which has its file disk.img open: end that program first")]
    Open { program: String },
    /// Another guest may have changed the disk under one that goes on.
    #[error(
        "another virtual machine has changed the disk since this one used it last, and this one would damage its file \
         systems: restart it"
    )]
    Changed,
    /// An order does not take the volume from a writer that may only be slow.
    #[error(
        "node {node} serves the volume and does not answer, so its virtual machine may still run: check that node, and try again"
    )]
    Silent { node: String },
    /// Nor from one that may be the only holder of its last writes.
    #[error(
        "node {node} was writing to the volume and does not answer, so its virtual machine may still run: check that node. If the \
         machine has ended, serve the volume once on any node, as a pod does, and try again"
    )]
    Unsettled { node: String },
    #[error("other commands have kept the volume busy for minutes: try again")]
    Busy,
    #[error(transparent)]
    Failed(Box<dyn std::error::Error + Send + Sync>),
}

/// A [`Change`] was not made.
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    #[error("it is served read-only")]
    ReadOnly,
    #[error("its virtual machine is moving to another host: try again later")]
    Migrating,
    #[error(transparent)]
    Geometry(#[from] GeometryError),
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The copies' tables have a row for each region, whose size is that of the volume's beginning.
    #[error("a volume with copies that began with its size can grow to {}: copy it into a larger one", size::exact(*.max_bytes))]
    TooLarge { max_bytes: u64 },
    /// A copy in sync.
    #[error("the copy on node {node} did not grow: {reason}")]
    Copy { node: String, reason: String },
    #[error(transparent)]
    Claim(#[from] ClaimError),
    #[error("not everything that was written can be made durable: {0}")]
    Flush(io::Error),
    #[error(transparent)]
    Snapshot(#[from] SnapshotFailure),
}

impl From<ChangeError> for SnapshotFailure {
    fn from(error: ChangeError) -> SnapshotFailure {
        match error {
            ChangeError::Snapshot(failure) => failure,
            error => SnapshotFailure::other(error),
        }
    }
}

impl Service {
    /// Puts a volume on standby.
    pub fn new(volume: Arc<Volume>, read_only: bool, ownership: Box<dyn Ownership>) -> Service {
        let log_limit = LogLimit::new(5, Duration::from_secs(60));
        let (fill, state, changed) = Default::default();
        Service { volume, read_only, ownership, fill, state, changed, log_limit }
    }

    /// Says when and how fast a clone is filled.
    pub fn with_fill(self, fill: FillSettings) -> Service {
        Service { fill, ..self }
    }

    pub fn volume(&self) -> &Volume {
        &self.volume
    }

    /// Whether writes are refused.
    pub fn read_only(&self) -> bool {
        self.read_only
    }

    /// The volume, to start a ring on it. The first ring claims it, unless the guest [has left](Ownership::claim).
    pub fn claim(&self, guest: Guest, is_there: &dyn Fn() -> bool) -> Result<Arc<Attachment>, ClaimError> {
        let mut state = self.without_programs()?;
        if let Some(VolumeUser::Guest(attachment, _)) = &state.claimed {
            return Ok(attachment.clone());
        }
        if state.is_written && guest.goes_on {
            self.ownership.end_claim().map_err(|error| failed(&error))?;
        }
        let attachment = self.ownership.claim(guest, is_there)?;
        let filler = Filler::start(&attachment, self.fill);
        state.claimed = Some(VolumeUser::Guest(attachment.clone(), filler));
        state.is_written = false;
        Ok(attachment)
    }

    /// The state while no program uses the volume. Waits a moment for those that have just closed the file.
    fn without_programs(&self) -> Result<MutexGuard<'_, State>, ClaimError> {
        let deadline = Instant::now() + CLOSE_PATIENCE;
        let state = lock(&self.state);
        let time = deadline.saturating_duration_since(Instant::now());
        let (state, _) = unpoisoned(self.changed.wait_timeout_while(state, time, |state| state.program().is_some()));
        match state.program() {
            Some(program) => Err(ClaimError::Open { program: program.to_owned() }),
            None => Ok(state),
        }
    }

    /// The last ring has stopped. Does nothing if the volume is at rest already.
    ///
    /// # Errors
    ///
    /// Writes since the guest's last flush may be lost.
    pub fn rest(&self) -> io::Result<()> {
        let mut state = lock(&self.state);
        state.refuses_until = None;
        // The next claim has to wait until this is done.
        match state.claimed.take_if(|claimed| matches!(claimed, VolumeUser::Guest(..))) {
            Some(VolumeUser::Guest(attachment, filler)) => {
                drop(filler);
                self.changed.notify_all();
                let rested = self.ownership.rest(attachment);
                state.guest_has_failed = rested.is_err();
                rested
            }
            _ => Ok(()),
        }
    }

    /// The guest has left. Its rings may have stopped before: then this tells how [`rest`](Self::rest) has ended.
    ///
    /// # Errors
    ///
    /// Writes since the guest's last flush may be lost.
    pub fn leave(&self) -> io::Result<()> {
        let rested = self.rest();
        let has_failed = std::mem::take(&mut lock(&self.state).guest_has_failed);
        rested.and(if has_failed { Err(io::Error::other("an earlier flush has failed")) } else { Ok(()) })
    }

    /// Makes everything that was written durable, while rings run: the next [`rest`](Self::rest) takes less time.
    pub fn flush(&self) -> io::Result<()> {
        let of_guest = match &lock(&self.state).claimed {
            Some(VolumeUser::Guest(attachment, _)) => Some(attachment.clone()),
            _ => None,
        };
        of_guest.map_or(Ok(()), |attachment| attachment.flush())
    }

    /// Where to send jobs that read the volume for programs, or also write it. The first one claims it for the program of this
    /// name.
    pub fn use_as_file(&self, writes: bool, program: &dyn Fn() -> String) -> Result<SyncSender<Task>, ClaimError> {
        let deadline = Instant::now() + CLOSE_PATIENCE;
        let mut state = lock(&self.state);
        loop {
            let now = Instant::now();
            match &state.claimed {
                _ if state.is_closed => {
                    return Err(ClaimError::InUse { owner: "another process on this host".to_owned() });
                }
                Some(VolumeUser::File { workers, is_written, .. }) if *is_written || !writes => {
                    return Ok(workers.jobs());
                }
                None | Some(VolumeUser::File { .. }) => break,
                Some(VolumeUser::Guest(..))
                    if now >= deadline || state.refuses_until.is_some_and(|until| now < until) =>
                {
                    if now >= deadline {
                        state.refuses_until = Some(now + REFUSAL_TIME);
                        self.changed.notify_all();
                    }
                    return Err(ClaimError::InUse { owner: "a virtual machine on this host".to_owned() });
                }
                Some(VolumeUser::Guest(..)) => state = unpoisoned(self.changed.wait_timeout(state, deadline - now)).0,
                Some(VolumeUser::Changing { .. }) => state = unpoisoned(self.changed.wait(state)),
            }
        }
        let program = program();
        let present = state.claimed.replace(VolumeUser::Changing { program: program.clone() });
        let was_written = state.is_written;
        drop(state);
        let claimed = self.claim_for_programs(present, writes && !was_written);
        let mut state = lock(&self.state);
        state.claimed = None;
        self.changed.notify_all();
        let (attachment, workers) = claimed?;
        if let Some(held_back) = self.log_limit.allow() {
            log::info!("{program} {} the volume as a file{held_back}", if writes { "writes" } else { "reads" });
        }
        let jobs = workers.jobs();
        state.is_written |= writes;
        let filler = if writes { Filler::start(&attachment, self.fill) } else { None };
        state.claimed = Some(VolumeUser::File { attachment, workers, filler, is_written: writes, program });
        Ok(jobs)
    }

    /// A claim in place of the `present` one, which is only for reading.
    fn claim_for_programs(
        &self,
        present: Option<VolumeUser>,
        is_first_write: bool,
    ) -> Result<(Arc<Attachment>, Workers), ClaimError> {
        self.close_file(present).map_err(|error| failed(&error))?;
        if is_first_write {
            self.ownership.end_claim().map_err(|error| failed(&error))?;
        }
        let attachment = self.ownership.claim(Guest { is_program: true, ..Guest::default() }, &|| true)?;
        match Workers::start(&attachment) {
            Ok(workers) => Ok((attachment, workers)),
            Err(error) => {
                let _ = self.ownership.rest(attachment);
                Err(failed(&error))
            }
        }
    }

    /// Where to send a job that makes durable what programs have written. None if that was done when they closed the file.
    ///
    /// # Errors
    ///
    /// It has failed then.
    pub fn written_file(&self) -> io::Result<Option<SyncSender<Task>>> {
        let state = self.settled();
        match &state.claimed {
            Some(VolumeUser::File { workers, is_written: true, .. }) => Ok(Some(workers.jobs())),
            _ if state.has_failed => Err(io::Error::other("an earlier flush has failed")),
            _ => Ok(None),
        }
    }

    /// Programs have closed the file. Does nothing unless `is_unused` still says so: one may just have opened it.
    ///
    /// # Errors
    ///
    /// Writes since the last flush may be lost.
    pub fn rest_file(&self, is_unused: impl Fn() -> bool) -> io::Result<()> {
        let mut state = self.settled();
        let Some(VolumeUser::File { program, .. }) = &state.claimed else { return Ok(()) };
        let program = program.clone();
        if !is_unused() {
            return Ok(());
        }
        let file = state.claimed.replace(VolumeUser::Changing { program });
        drop(state);
        let rested = self.close_file(file);
        let mut state = lock(&self.state);
        state.claimed = None;
        state.has_failed = rested.is_err();
        self.changed.notify_all();
        rested
    }

    /// The state while no claim of programs begins or ends.
    fn settled(&self) -> MutexGuard<'_, State> {
        let is_changing = |state: &mut State| matches!(state.claimed, Some(VolumeUser::Changing { .. }));
        unpoisoned(self.changed.wait_while(lock(&self.state), is_changing))
    }

    fn close_file(&self, claimed: Option<VolumeUser>) -> io::Result<()> {
        let Some(VolumeUser::File { attachment, workers, filler, .. }) = claimed else { return Ok(()) };
        drop(filler);
        workers.finish();
        self.ownership.rest(attachment)
    }

    /// Whether programs may claim the volume from now on. They may not once another process takes over.
    ///
    /// # Errors
    ///
    /// [`ClaimError::Open`] if one uses it.
    pub fn admit_programs(&self, admit: bool) -> Result<(), ClaimError> {
        self.without_programs()?.is_closed = !admit;
        self.changed.notify_all();
        Ok(())
    }

    /// Makes a change. No ring runs.
    pub fn change(&self, change: &Change) -> Result<(), ChangeError> {
        if self.read_only {
            return Err(ChangeError::ReadOnly);
        }
        let _claims_wait = self.without_programs()?;
        match change {
            Change::Resize(size_bytes) => self.ownership.resize(*size_bytes),
            Change::Snapshots(edit) => self.ownership.edit_snapshots(edit),
        }
    }

    /// See [`Ownership::learn_size`].
    pub fn learn_size(&self) {
        self.ownership.learn_size();
    }

    /// See [`Ownership::describe`].
    ///
    /// # Errors
    ///
    /// The size is not known.
    pub fn describe(&self) -> Result<Description, ClaimError> {
        self.ownership.describe()
    }

    /// See [`Ownership::changes`].
    pub fn changes(&self) -> Option<&ChangeRequests> {
        self.ownership.changes()
    }

    /// See [`Ownership::lost`].
    pub fn lost(&self) -> Option<BorrowedFd<'_>> {
        self.ownership.lost()
    }

    /// Ends in order.
    pub fn close(&self) -> io::Result<()> {
        lock(&self.state).is_closed = true;
        self.changed.notify_all();
        self.rest().and(self.rest_file(|| true))?;
        self.ownership.close()
    }
}

impl State {
    /// The program that uses the volume as a file, or is about to.
    fn program(&self) -> Option<&str> {
        match &self.claimed {
            Some(VolumeUser::File { program, .. } | VolumeUser::Changing { program }) => Some(program),
            None | Some(VolumeUser::Guest(..)) => None,
        }
    }
}

fn failed(error: &io::Error) -> ClaimError {
    ClaimError::Failed(error.to_string().into())
}

/// An attached volume that no other process can claim.
impl From<Arc<Attachment>> for Service {
    fn from(attachment: Arc<Attachment>) -> Service {
        let volume = attachment.volume().clone();
        let read_only = attachment.read_only();
        Service::new(volume, read_only, Box::new(Kept(attachment)))
    }
}

struct Kept(Arc<Attachment>);

impl Ownership for Kept {
    fn claim(&self, _: Guest, _: &dyn Fn() -> bool) -> Result<Arc<Attachment>, ClaimError> {
        Ok(self.0.clone())
    }

    fn rest(&self, attachment: Arc<Attachment>) -> io::Result<()> {
        attachment.flush()
    }

    fn resize(&self, _: u64) -> Result<(), ChangeError> {
        Err(ClaimError::Failed("this process uses the volume".into()).into())
    }

    fn close(&self) -> io::Result<()> {
        self.0.flush()?;
        self.0.settle();
        Ok(())
    }
}

/// How long a guest waits for programs to close the file, and a program for the guest's rings to stop. This process notices
/// a moment later that either has ended.
const CLOSE_PATIENCE: Duration = Duration::from_secs(2);
const REFUSAL_TIME: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, Sender, channel};
    use std::thread;

    use super::*;
    use block_io::EngineKind;
    use disk_format::{LockMode, SectorSize};
    use volume::Creation;

    /// Each claim begins with a message, and takes until there is one back.
    struct Slow {
        attachment: Arc<Attachment>,
        begun: Sender<()>,
        goes_on: Mutex<Receiver<()>>,
    }

    impl Ownership for Slow {
        fn claim(&self, _: Guest, _: &dyn Fn() -> bool) -> Result<Arc<Attachment>, ClaimError> {
            self.begun.send(()).unwrap();
            lock(&self.goes_on).recv().unwrap();
            Ok(self.attachment.clone())
        }

        fn rest(&self, _: Arc<Attachment>) -> io::Result<()> {
            Ok(())
        }

        fn resize(&self, _: u64) -> Result<(), ChangeError> {
            Err(ChangeError::ReadOnly)
        }

        fn close(&self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn programs_wait_while_another_claims_the_volume() {
        let folder = tempfile::tempdir().unwrap();
        let dir = folder.path().join("disk");
        let creation = Creation { size_bytes: 1 << 20, sector_size: SectorSize::Bytes512, device: None };
        Volume::create(&dir, creation, None).unwrap();
        let volume = Arc::new(Volume::open(&dir, None, LockMode::Exclusive).unwrap());
        let attachment = Arc::new(Attachment::new(volume.clone(), EngineKind::Inline, false).unwrap());
        let ((begun, begins), (go_on, goes_on)) = (channel(), channel());
        let service = Service::new(volume, false, Box::new(Slow { attachment, begun, goes_on: Mutex::new(goes_on) }));
        let open = || service.use_as_file(true, &|| "tar".to_owned()).map(drop);
        thread::scope(|scope| {
            let first = scope.spawn(open);
            begins.recv().unwrap();
            let second = scope.spawn(open);
            let flushing = scope.spawn(|| service.written_file().unwrap().is_some());
            let closing = scope.spawn(|| service.rest_file(|| false));
            go_on.send(()).unwrap();
            first.join().unwrap().unwrap();
            second.join().unwrap().unwrap();
            assert!(flushing.join().unwrap(), "the file is open for writing");
            closing.join().unwrap().unwrap();
        });
        assert!(begins.try_recv().is_err(), "both use one claim");
        service.rest_file(|| true).unwrap();
        go_on.send(()).unwrap();
        service.claim(Guest::default(), &|| true).unwrap();
        service.rest().unwrap();
    }
}
