//! Ownership of a volume without copies: a process holds the folder's lock for as long as a guest uses the volume.
//!
//! The volume may change hands between processes of one host, or between hosts that share the folder.

mod idle_merge;
pub mod scrub;
mod scrubber;
pub mod snapshots;

use std::collections::HashMap;
use std::fs::Metadata;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, SystemTime};

use uuid::Uuid;

use super::changes::{Change, ChangeRequests};
use super::clones::Clones;
use super::contract::{ChangeError, ClaimError, ContentVersion, Departure, Description, Guest, Ownership};
use admin::integrity::Integrity;
use admin::messages::{Failure, ScrubLine, ScrubOutcome, ScrubRequest, Successor, WriterPresence};
use admin::snapshots::{CloneStatus, SnapshotEdit, SnapshotFailure, SnapshotList, Snapshots};
use admin::volume_status::ReplicationStatus;
use admin::writer::{Process, WriterAdmin};
use block_io::EngineKind;
use block_io::full_disk::OnFull;
use block_io::pass::JobStatus;
use block_io::pause::Pauses;
use block_io::statistics::{DeviceStatus, PvcRef};
use block_io::throttle::IoLimits;
use disk_format::{
    ClaimEnd, Claims, FinalFlush, LockHolder, LockMode, ScrubFile, Store, StoreError, layers, read_superblock, user_of,
};
use idle_merge::IdleMerge;
use model::{GuestWrites, Incarnation, SnapshotName, Ticket};
use process::locks::lock;
use process::wait::poll_while;
use replication_io::writer::ScrubSchedule;
use scrubber::Scrubber;
use volume::Volume;
use volume::attachment::Attachment;

/// The [`Ownership`] of a volume without copies, which was opened [on standby](Volume::on_standby).
///
/// Its data is open for writing only while a guest uses it, because the next owner waits until nothing can write there
/// any more.
pub struct Folder {
    volume: Arc<Volume>,
    engine: EngineKind,
    read_only: bool,
    on_full: OnFull,
    clones: Arc<dyn Clones>,
    state: Arc<Mutex<State>>,
    /// The background merge. It uses this process's lock, so it is ended before anything else takes that.
    idle_merge: Mutex<Option<IdleMerge>>,
    /// `None` for a volume that is served read-only.
    scrubber: Option<Scrubber>,
    wake_scrubber: WakeScrubber,
    /// `None` if the admin socket could not be started.
    admin: Option<WriterAdmin>,
    changes: Option<Arc<ChangeRequests>>,
}

/// The [waker](Scrubber::waker) of the scrubber, once that runs.
type WakeScrubber = Arc<OnceLock<Box<dyn Fn() + Send + Sync>>>;

/// Answers on the admin sockets.
struct Answers {
    wake_scrubber: WakeScrubber,
    clones: Arc<dyn Clones>,
    volume: Arc<Volume>,
    read_only: bool,
    changes: Option<Arc<ChangeRequests>>,
}

#[derive(Default)]
struct State {
    /// The record that names this process to others, while it holds the lock.
    holder: Option<LockHolder>,
    /// The state in which each claim of this process left the files, kept until its guest claims the volume again.
    left: HashMap<Uuid, Changed>,
    /// The last claim whose end the folder has recorded.
    noted_departure: Option<Uuid>,
    /// True if a program holds the present claim. A program never resumes, so its claim is not recorded in `left`.
    is_program: bool,
    /// True if the last flush has failed.
    unflushed: bool,
    /// True once a flush has failed for good. The data is opened anew for each claim, and the kernel forgets the error
    /// then.
    has_lost_writes: bool,
    /// The files of the last claim, if one of them was deleted or replaced. They stay open for their rescue.
    unlinked: Option<Arc<layers::Stack>>,
}

/// The modification times of the folder and of the data.
///
/// Each process that takes the lock changes the folder, and each write changes the data. A block device keeps no such
/// time.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Changed {
    folder: Option<SystemTime>,
    data: Option<SystemTime>,
}

impl Folder {
    /// Puts a volume on standby. `socket` is that of the virtual machine, beside which the admin socket is created.
    pub fn new(
        volume: Arc<Volume>,
        engine: EngineKind,
        read_only: bool,
        on_full: OnFull,
        socket: &Path,
        clones: Arc<dyn Clones>,
    ) -> Folder {
        let changes = ChangeRequests::new().map(Arc::new).ok();
        let wake_scrubber = WakeScrubber::default();
        let answers = Answers {
            wake_scrubber: wake_scrubber.clone(),
            clones: clones.clone(),
            volume: volume.clone(),
            read_only,
            changes: changes.clone(),
        };
        let admin = WriterAdmin::start(socket, false, Box::new(answers));
        let admin = admin.inspect_err(|error| log::warn!("`sealblk disk status` will not work: {error}")).ok();
        let folder = Folder {
            volume,
            engine,
            read_only,
            on_full,
            clones,
            state: Arc::default(),
            idle_merge: Mutex::default(),
            scrubber: None,
            wake_scrubber,
            admin,
            changes,
        };
        folder.note_killed_reader();
        // Do not merge while another process has the volume open: it may have a paused guest.
        if let Ok(store) = folder.store()
            && layers::needs_merge(store.dir())
            && user_of(store.dir()).is_none()
        {
            folder.merge_when_idle();
        }
        folder
    }

    /// Scrubs the volume on a schedule, if one is given, and records the blocks that the guest cannot read.
    pub fn with_scrubs(mut self, schedule: Option<ScrubSchedule>) -> Folder {
        if let Some(store) = self.volume.store().filter(|_| !self.read_only) {
            scrub::keep(store.dir(), |_| ());
            let scrubber = Scrubber::start(&self.volume, store.dir(), schedule);
            self.scrubber = scrubber.inspect_err(|error| log::warn!("the volume is not scrubbed: {error}")).ok();
        }
        if let Some(scrubber) = &self.scrubber {
            let _ = self.wake_scrubber.set(scrubber.waker());
        }
        self
    }

    /// Notes that the guest of a killed process has not written, if that is so.
    fn note_killed_reader(&self) {
        let Ok(store) = self.store() else { return };
        if self.read_only || !Claims::read(store).depends_on_times(store) || user_of(store.dir()).is_some() {
            return;
        }
        if store.lock(LockMode::Exclusive).is_ok() {
            Claims::read(store).note_maintenance(store);
            store.unlock();
        }
    }

    fn merge_when_idle(&self) {
        let is_sound = |state: &State| !state.has_lost_writes && state.unlinked.is_none();
        if !self.read_only && is_sound(&lock(&self.state)) {
            *lock(&self.idle_merge) = IdleMerge::start(&self.volume, &self.state);
        }
    }

    /// Runs `make` under the volume's lock. A guest that resumes afterwards does not take it for a change by others.
    fn change(&self, make: impl FnOnce(&Store) -> Result<(), ChangeError>) -> Result<(), ChangeError> {
        let store = self.store()?;
        self.lock(store)?;
        let before = Changed::of(store);
        let made = make(store);
        lock(&self.state).note_own_change(store, before);
        store.unlock();
        self.merge_when_idle();
        made
    }

    fn store(&self) -> Result<&Store, ClaimError> {
        self.volume.store().ok_or_else(|| ClaimError::Failed("the volume is not in a directory".into()))
    }

    /// Takes the lock, and waits a little if another process has it.
    fn lock(&self, store: &Store) -> Result<(), ClaimError> {
        let access = if self.read_only { LockMode::Shared } else { LockMode::Exclusive };
        if lock(&self.state).unlinked.is_some() {
            return Err(ClaimError::Unlinked);
        }
        drop(lock(&self.idle_merge).take());
        let try_lock = || store.lock(access);
        match poll_while(RETRY, REST_PATIENCE, try_lock, |locked| matches!(locked, Err(StoreError::InUse { .. }))) {
            Ok(size_bytes) => {
                self.volume.set_size(size_bytes);
                Ok(())
            }
            Err(StoreError::InUse { .. }) => {
                let owner = match LockHolder::read(store.dir()) {
                    Ok(Some(holder)) if holder.is_alive() => format!("process {}", holder.pid()),
                    _ => "another process".to_owned(),
                };
                Err(ClaimError::InUse { owner })
            }
            Err(error) => Err(ClaimError::Failed(error.into())),
        }
    }

    /// Opens the data of the volume for `guest`. This process must hold the lock.
    fn attach(&self, guest: Guest, store: &Store) -> Result<Attachment, ClaimError> {
        let mut state = lock(&self.state);
        let claims = Claims::read(store);
        let is_changed = |claim| match state.left.get(&claim) {
            _ if claims.carried(store).contains(Ticket::of_claim(claim)) => false,
            Some(left) => Changed::of(store).may_differ(*left),
            None => claims.is_changed_since(claim, store),
        };
        if guest.last_served().is_some_and(is_changed) {
            return Err(ClaimError::Changed);
        }
        let is_other_content = |departure: Departure| match departure.version {
            Some(ContentVersion::VOID) => true,
            Some(ContentVersion::Claim(claim)) => claims.is_changed_since_saving(claim, store),
            Some(ContentVersion::NotedClaim(claim)) => !claims.tickets(store).contains(Ticket::of_ended_claim(claim)),
            Some(ContentVersion::LastWrite(_)) | None => false,
        };
        if guest.departure.is_some_and(is_other_content) {
            return Err(ClaimError::ChangedSinceSaved);
        }
        // The process that has met the failure tells its guest by failing each flush.
        if !state.has_lost_writes && may_have_lost_writes(&claims, guest) {
            return Err(ClaimError::LostWrites);
        }
        if !self.read_only
            && let Err(error) = snapshots::drop_unneeded(store, &*self.clones)
        {
            log::warn!("{}: a deleted snapshot keeps its space for now: {error}", store.dir().display());
        }
        let has_migrated_here = guest.goes_on && guest.last_claim.is_none();
        if has_migrated_here && !self.read_only {
            store.forget_sums_of_device().map_err(|error| ClaimError::Failed(error.into()))?;
        }
        let attachment = Attachment::new(self.volume.clone(), self.engine, self.read_only);
        let attachment = attachment.map_err(|error| {
            ClaimError::Failed(format!("cannot open {}: {error}", store.sector_file().path().display()).into())
        })?;
        let attachment = attachment.on_full(self.on_full);
        if state.has_lost_writes {
            attachment.note_loss();
        }
        if let Some(scrubber) = &self.scrubber {
            attachment.on_unreadable(scrubber.reporter());
            scrubber.recheck(&ScrubFile::read(store.dir()).unwrap_or_default().lost);
            if let Err(error) = ScrubFile::create(store.dir()) {
                log::debug!("{}: cannot record scrubs: {error}", store.dir().display());
            }
        }
        if !self.read_only {
            claims.note_claim(store, attachment.claim(), guest.last_served());
            if state.has_lost_writes {
                Claims::read(store).note_lost_writes(store);
            }
            let noted = LockHolder::record(store.dir());
            state.holder = noted.inspect_err(|error| log::warn!("{error}")).ok();
            self.listen_in(Some(store.dir()));
        }
        state.is_program = guest.is_program;
        if let Some(claim) = guest.last_claim {
            state.left.remove(&claim);
        }
        Ok(attachment)
    }

    fn listen_in(&self, dir: Option<&Path>) {
        if let Some(admin) = &self.admin
            && let Err(error) = admin.listen_in(dir)
        {
            log::warn!("{}: `sealblk disk status` works only with the socket: {error}", self.volume.location());
        }
    }
}

impl Ownership for Folder {
    fn claim(&self, guest: Guest, is_there: &dyn Fn() -> bool) -> Result<Arc<Attachment>, ClaimError> {
        let store = self.store()?;
        self.lock(store)?;
        let attached = if is_there() { self.attach(guest, store) } else { Err(ClaimError::Left) };
        attached.map(Arc::new).inspect_err(|_| store.unlock())
    }

    fn rest(&self, attachment: Arc<Attachment>) -> io::Result<()> {
        let flushed = attachment.flush();
        self.listen_in(None);
        let mut state = lock(&self.state);
        state.unflushed = flushed.is_err();
        state.has_lost_writes |= attachment.has_lost_writes();
        state.holder = None;
        let claim = attachment.claim();
        let has_written = attachment.is_written();
        state.unlinked = self.volume.stack_with_deleted_layer();
        drop(attachment);
        if let Ok(store) = self.store() {
            // Hosts that share a device may each have a folder of their own.
            let is_in_folder = store.last_write().is_some();
            let flush = match flushed {
                Ok(()) => FinalFlush::Done,
                Err(_) if state.has_lost_writes => FinalFlush::Failed,
                Err(_) => FinalFlush::Postponed,
            };
            let has_departed = is_in_folder && !state.is_program && flush == FinalFlush::Done;
            let end = ClaimEnd { claim, has_written, has_departed, flush };
            if !self.read_only && Claims::read(store).note_end(store, end) && end.has_departed {
                state.noted_departure = Some(claim);
            }
            if !state.is_program {
                state.left.insert(claim, Changed::of(store));
            }
            store.unlock();
        }
        drop(state);
        self.merge_when_idle();
        flushed
    }

    fn knows(&self, ticket: Ticket) -> bool {
        self.store().is_ok_and(|store| Claims::read(store).tickets(store).contains(ticket))
    }

    fn version_at_rest(&self, claim: Uuid) -> Option<ContentVersion> {
        let is_noted = lock(&self.state).noted_departure == Some(claim);
        Some(if is_noted { ContentVersion::NotedClaim(claim) } else { ContentVersion::Claim(claim) })
    }

    fn is_known_durable(&self) -> bool {
        !lock(&self.state).unflushed
    }

    fn resize(&self, size_bytes: u64) -> Result<(), ChangeError> {
        self.change(|store| {
            store.grow(size_bytes)?;
            self.volume.set_size(size_bytes);
            Ok(())
        })
    }

    fn edit_snapshots(&self, edit: &SnapshotEdit) -> Result<(), ChangeError> {
        if matches!(edit, SnapshotEdit::Take(_)) && lock(&self.state).has_lost_writes {
            return Err(ChangeError::Flush(io::Error::other("an earlier flush has failed")));
        }
        self.change(|store| Ok(snapshots::apply(store, edit, &*self.clones)?))
    }

    fn set_sums(&self, has_sums: bool) -> Result<(), ChangeError> {
        self.change(|store| Ok(store.set_sums(has_sums, &[])?))
    }

    fn learn_size(&self) {
        match self.volume.store().map(|store| read_superblock(store.dir())) {
            Some(Ok(superblock)) => self.volume.set_size(superblock.size_bytes),
            Some(Err(error)) => log::warn!("the volume may have another size now: {error}"),
            None => {}
        }
    }

    fn describe(&self) -> Result<Description, ClaimError> {
        let store = self.store()?;
        let size_bytes = read_superblock(store.dir()).map_err(|error| ClaimError::Failed(error.into()))?.size_bytes;
        if size_bytes > self.volume.size_bytes() {
            self.volume.set_size(size_bytes);
        }
        // A device does not keep the time. But each claim changes the folder when it begins and when it has ended.
        let modified = store.modified().or_else(|| store.dir().metadata().and_then(|dir| dir.modified()).ok());
        Ok(Description { modified, allocated_bytes: self.volume.allocated_bytes() })
    }

    fn changes(&self) -> Option<&ChangeRequests> {
        self.changes.as_deref()
    }

    fn close(&self) -> io::Result<()> {
        drop(lock(&self.idle_merge).take());
        if lock(&self.state).unflushed {
            return Err(io::Error::other("an earlier flush has failed"));
        }
        Ok(())
    }
}

impl Answers {
    fn ask(&self, change: Change) -> Result<Duration, ChangeError> {
        let Some(changes) = &self.changes else {
            return Err(ClaimError::Failed("this process cannot do that".into()).into());
        };
        // The guest could not go on after its queues have stopped for the change.
        if self.volume.stack_with_deleted_layer().is_some() {
            return Err(ClaimError::Unlinked.into());
        }
        if let Some(store) = self.volume.store() {
            store.check_identity().map_err(|error| ClaimError::Failed(error.into()))?;
        }
        changes.ask(change)
    }

    fn dir(&self) -> Result<&Path, SnapshotFailure> {
        self.volume.store().map(Store::dir).ok_or_else(|| SnapshotFailure::other("the volume is not in a directory"))
    }
}

impl Snapshots for Answers {
    fn list(&self) -> Result<SnapshotList, SnapshotFailure> {
        snapshots::list(self.dir()?)
    }

    fn clones(&self) -> Option<Vec<(SnapshotName, CloneStatus)>> {
        self.clones.list()
    }

    fn apply(&self, edit: &SnapshotEdit) -> Result<Duration, SnapshotFailure> {
        if self.read_only {
            return Err(ChangeError::ReadOnly.into());
        }
        snapshots::prepare(self.dir()?, edit)?;
        let pause = self.ask(Change::Snapshots(edit.clone()))?;
        Ok(if self.volume.statistics().machine().is_some() { pause } else { Duration::ZERO })
    }
}

impl Process for Answers {
    fn device(&self) -> Option<DeviceStatus> {
        Some(self.volume.device_status())
    }

    fn set_limits(&self, change: IoLimits) -> Result<(), Failure> {
        Ok(self.volume.throttle().change(change)?)
    }

    fn pauses(&self) -> Option<Arc<Pauses>> {
        Some(self.volume.pauses().clone())
    }

    fn set_pvc(&self, pvc: PvcRef) {
        self.volume.set_pvc(Some(pvc));
    }

    fn status(&self) -> Result<Option<ReplicationStatus>, Failure> {
        Ok(None)
    }

    fn integrity(&self) -> Option<Integrity> {
        if self.volume.has_unlinked_files() {
            // The records are those of other files, and the sandbox hides a folder that was replaced.
            let integrity = scrub::integrity(self.dir().ok()?).unwrap_or_default();
            return Some(Integrity { has_unlinked_files: true, ..integrity });
        }
        let integrity = scrub::integrity(self.dir().ok()?).ok()?;
        if integrity.lost_blocks > 0
            && let Some(wake) = self.wake_scrubber.get()
        {
            // The scrubber takes the blocks that the guest has written anew off the list.
            wake();
        }
        Some(integrity)
    }

    fn set_sums(&self, has_sums: bool) -> Result<(), Failure> {
        self.ask(Change::Sums(has_sums))?;
        Ok(())
    }

    fn scrub(
        &self,
        request: &ScrubRequest,
        report: &mut dyn FnMut(ScrubLine) -> bool,
    ) -> Result<ScrubOutcome, Failure> {
        scrub::run(self.dir()?, request, &|| self.volume.requests(), report)
    }

    fn jobs(&self) -> Vec<JobStatus> {
        self.volume.jobs()
    }

    fn presence(&self) -> WriterPresence {
        WriterPresence { attachment: None, guest_is_running: self.volume.statistics().machine().is_some() }
    }

    fn resize(&self, size_bytes: u64) -> Result<(), Failure> {
        self.ask(Change::Resize(size_bytes))?;
        Ok(())
    }

    fn fill(&self) -> Result<(), Failure> {
        let stored_origin = || {
            let list = layers::read_list(self.dir().ok()?).ok()?;
            Some(list.origin().cloned())
        };
        Ok(self.volume.fill_now(stored_origin)?)
    }

    fn release(&self, _: Option<Successor>) -> Result<Option<Incarnation>, Failure> {
        Err("a virtual machine uses the volume, which is not replicated".into())
    }
}

impl State {
    /// Records that this process has changed the files, which were as `before`, so that its own guests may still
    /// resume. Returns how they are now.
    fn note_own_change(&mut self, store: &Store, before: Changed) -> Changed {
        let after = Changed::of(store);
        for left in self.left.values_mut() {
            if !before.may_differ(*left) {
                *left = after;
            }
        }
        after
    }
}

impl Changed {
    fn of(store: &Store) -> Changed {
        let modified = |metadata: io::Result<Metadata>| metadata.and_then(|metadata| metadata.modified()).ok();
        Changed { folder: modified(store.dir().metadata()), data: store.last_write() }
    }

    /// Returns true if another process may have written since the files were `left`.
    fn may_differ(self, left: Changed) -> bool {
        self.data != left.data || (self.data.is_none() && self.folder != left.folder)
    }
}

/// Whether a guest may have lost unflushed writes with the cache of the drive.
fn may_have_lost_writes(claims: &Claims, guest: Guest) -> bool {
    let Some(loss) = claims.cache_loss() else { return false };
    let ticket = match guest.departure {
        Some(departure) => departure.ticket(),
        None => guest.last_served().map(Ticket::of_claim),
    };
    guest.writes != GuestWrites::Flushed && ticket.is_some_and(|ticket| loss.tickets.contains(ticket))
}

/// How long a claim waits for the process that has the volume. If a virtual machine migrates here, its rings there have
/// stopped, and only a flush may be left.
const REST_PATIENCE: Duration = Duration::from_secs(2);
const RETRY: Duration = Duration::from_millis(1);
