//! The [`Service`], by which a device claims and releases its volume.
//!
//! Programs on this host may also use the volume as a file. That claims it as a guest's rings do, from their first read
//! or write until they have closed the file. A program that writes gets a new claim, so that a paused guest which
//! resumes afterwards is refused.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::changes::{Change, ChangeRequests};
use super::contract::{ChangeError, ClaimError, Departure, Description, Guest, Ownership};
use model::Ticket;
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
    /// True if guests and programs may only read, while the process looks after the volume as usual.
    is_write_protected: bool,
    ownership: Box<dyn Ownership>,
    fill: FillSettings,
    /// True if a guest that was migrated or restored here goes on whatever it has left.
    trusts_arrivals: bool,
    state: Mutex<State>,
    /// Notified when the volume's user changes, for waiting programs and guests.
    changed: Condvar,
    /// Limits the log lines about programs that open and close the file all the time.
    log_limit: LogLimit,
}

#[derive(Default)]
struct State {
    claimed: Option<VolumeUser>,
    /// True if programs have written to the volume since a guest last used it here.
    is_written: bool,
    /// True once programs may no longer claim the volume, because this process ends or hands over.
    is_closed: bool,
    /// Until when programs are refused without waiting while a guest uses the volume, because one has already waited in
    /// vain.
    ///
    /// Otherwise a pod that sends many requests would keep all threads of the FUSE folder busy.
    refuses_until: Option<Instant>,
    /// True if the flush failed when programs last closed the file.
    has_failed: bool,
    /// True if the flush failed when the last guest's rings stopped.
    guest_has_failed: bool,
}

/// Who uses the volume in this process.
enum VolumeUser {
    /// A guest that has a started ring, and the thread that fills its clone.
    Guest(Arc<Attachment>, Option<Filler>),
    /// Programs that have the volume open as a file.
    File {
        attachment: Arc<Attachment>,
        workers: Workers,
        /// Fills a clone, because a machine may run on the file. Only a program that writes starts it.
        filler: Option<Filler>,
        is_written: bool,
        /// The name of the first program.
        program: String,
    },
    /// A claim for programs is beginning or ending. That can take as long as the disk or a copy needs, so the state is
    /// not locked meanwhile: a VMM must still get its answers.
    Changing { program: String },
}

impl Service {
    /// Puts a volume on standby.
    pub fn new(volume: Arc<Volume>, read_only: bool, ownership: Box<dyn Ownership>) -> Service {
        let log_limit = LogLimit::new(5, Duration::from_secs(60));
        Service {
            volume,
            read_only,
            is_write_protected: false,
            ownership,
            fill: FillSettings::default(),
            trusts_arrivals: false,
            state: Mutex::default(),
            changed: Condvar::new(),
            log_limit,
        }
    }

    /// Sets when and how fast a clone is filled. The lowest rate holds for merges, too.
    pub fn with_fill(self, fill: FillSettings) -> Service {
        Service { fill, ..self }
    }

    /// Sets whether the writes of guests and programs are refused.
    pub fn write_protected(self, is_write_protected: bool) -> Service {
        Service { is_write_protected, ..self }
    }

    /// Sets whether a guest that was migrated or restored here may go on although it has left other content.
    pub fn trusting_arrivals(self, trusts_arrivals: bool) -> Service {
        Service { trusts_arrivals, ..self }
    }

    /// What the guest of a claim has left, now that its rings have stopped.
    pub fn departure(&self, claim: Uuid) -> Departure {
        Departure { volume: self.volume.id(), version: self.ownership.version_at_rest(claim) }
    }

    /// See [`Ownership::is_known_durable`].
    pub fn is_known_durable(&self) -> bool {
        self.ownership.is_known_durable()
    }

    pub fn volume(&self) -> &Volume {
        &self.volume
    }

    /// Whether a guest of another volume may go on with this one: see [`Ownership::knows`].
    pub fn has_inherited(&self, guest: Guest) -> bool {
        guest.last_claim.is_some_and(|claim| self.ownership.knows(Ticket::of_claim(claim)))
    }

    /// Whether writes are refused.
    pub fn read_only(&self) -> bool {
        self.read_only || self.is_write_protected
    }

    /// Returns the attachment on which to start a ring. The first ring claims the volume, unless the guest [has
    /// left](Ownership::claim).
    pub fn claim(&self, mut guest: Guest, is_there: &dyn Fn() -> bool) -> Result<Arc<Attachment>, ClaimError> {
        guest.departure.take_if(|_| self.trusts_arrivals);
        let is_known = |ticket: Ticket| self.ownership.knows(ticket) || self.ownership.knows(ticket.to_mark());
        if let Some(departure) = guest.departure.filter(|departure| departure.volume != self.volume.id())
            && !departure.ticket().is_some_and(is_known)
        {
            return Err(ClaimError::OtherVolume { used: departure.volume });
        }
        let mut state = self.without_programs()?;
        if let Some(VolumeUser::Guest(attachment, _)) = &state.claimed {
            return Ok(attachment.clone());
        }
        if state.is_written && guest.goes_on {
            self.ownership.end_claim().map_err(|error| failed(&error))?;
        }
        let attachment = self.ownership.claim(guest, is_there)?;
        attachment.set_merge_rate_min(self.fill.rate.min);
        let filler = Filler::start(&attachment, self.fill);
        state.claimed = Some(VolumeUser::Guest(attachment.clone(), filler));
        state.is_written = false;
        Ok(attachment)
    }

    /// Locks the state, once no program uses the volume. Waits a moment for programs that have just closed the file.
    fn without_programs(&self) -> Result<MutexGuard<'_, State>, ClaimError> {
        let is_used = |state: &mut State| state.program().is_some();
        let (state, _) = unpoisoned(self.changed.wait_timeout_while(lock(&self.state), CLOSE_PATIENCE, is_used));
        match state.program() {
            Some(program) => Err(ClaimError::Open { program: program.to_owned() }),
            None => Ok(state),
        }
    }

    /// Brings the volume to rest after the last ring has stopped. Does nothing if it is at rest already.
    ///
    /// After an error, writes since the guest's last flush may be lost.
    pub fn rest(&self) -> io::Result<()> {
        let mut state = lock(&self.state);
        state.refuses_until = None;
        // The state stays locked, so that the next claim waits until this is done.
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

    /// Brings the volume to rest because the guest has disconnected.
    ///
    /// Fails, too, if an earlier [`rest`](Self::rest) of this guest has failed. Writes since its last flush may be lost
    /// then.
    pub fn leave(&self) -> io::Result<()> {
        let rested = self.rest();
        let has_failed = std::mem::take(&mut lock(&self.state).guest_has_failed);
        rested?;
        if has_failed {
            return Err(io::Error::other("an earlier flush has failed"));
        }
        Ok(())
    }

    /// Makes everything that was written durable while rings still run, so that the next [`rest`](Self::rest) is
    /// faster.
    pub fn flush(&self) -> io::Result<()> {
        let attachment = match &lock(&self.state).claimed {
            Some(VolumeUser::Guest(attachment, _)) => attachment.clone(),
            _ => return Ok(()),
        };
        attachment.flush()
    }

    /// Returns the sender for jobs that read the volume for programs, or with `writes` also write it.
    ///
    /// The first call claims the volume, in the name that `program` returns.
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
        attachment.set_merge_rate_min(self.fill.rate.min);
        let filler = if writes { Filler::start(&attachment, self.fill) } else { None };
        state.claimed = Some(VolumeUser::File { attachment, workers, filler, is_written: writes, program });
        Ok(jobs)
    }

    /// Claims the volume for programs. First ends the `present` claim, if any, which is only for reading.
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

    /// Returns the sender for a job that flushes what programs have written.
    ///
    /// Returns `None` if that was flushed when they closed the file, and fails if that flush has failed.
    pub fn written_file(&self) -> io::Result<Option<SyncSender<Task>>> {
        let state = self.settled();
        match &state.claimed {
            Some(VolumeUser::File { workers, is_written: true, .. }) => Ok(Some(workers.jobs())),
            _ if state.has_failed => Err(io::Error::other("an earlier flush has failed")),
            _ => Ok(None),
        }
    }

    /// Brings the volume to rest after programs have closed the file. Does nothing unless `is_unused` still returns
    /// true, because one may just have opened it.
    ///
    /// After an error, writes since the last flush may be lost.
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

    /// Locks the state, once no claim for programs is beginning or ending.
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

    /// Sets whether programs may claim the volume from now on. They may not once another process takes over.
    ///
    /// Fails with [`ClaimError::Open`] if a program uses the volume.
    pub fn admit_programs(&self, admit: bool) -> Result<(), ClaimError> {
        self.without_programs()?.is_closed = !admit;
        self.changed.notify_all();
        Ok(())
    }

    /// Carries out a change. No ring may be running.
    pub fn change(&self, change: &Change) -> Result<(), ChangeError> {
        if self.read_only {
            return Err(ChangeError::ReadOnly);
        }
        let _claims_wait = self.without_programs()?;
        match change {
            Change::Resize(size_bytes) => self.ownership.resize(*size_bytes),
            Change::Snapshots(edit) => self.ownership.edit_snapshots(edit),
            Change::Sums(has_sums) => self.ownership.set_sums(*has_sums),
            Change::ClaimBack => Ok(self.ownership.claim_back()?),
            Change::RestartRings => Ok(()),
        }
    }

    /// Updates the volume's size: see [`Ownership::learn_size`].
    pub fn learn_size(&self) {
        self.ownership.learn_size();
    }

    /// Describes the volume as it is now: see [`Ownership::describe`].
    pub fn describe(&self) -> Result<Description, ClaimError> {
        self.ownership.describe()
    }

    /// The queue of requests to change the volume: see [`Ownership::changes`].
    pub fn changes(&self) -> Option<&ChangeRequests> {
        self.ownership.changes()
    }

    /// The descriptor that signals a lost claim: see [`Ownership::lost`].
    pub fn lost(&self) -> Option<BorrowedFd<'_>> {
        self.ownership.lost()
    }

    /// Whether the guest of a lost claim can go on: see [`Ownership::may_be_only_lent`].
    pub fn may_be_only_lent(&self, claim: Uuid) -> bool {
        self.ownership.may_be_only_lent(claim)
    }

    /// Ends the service in order: brings the volume to rest, and gives it up.
    pub fn close(&self) -> io::Result<()> {
        lock(&self.state).is_closed = true;
        self.changed.notify_all();
        let guest_rested = self.rest();
        let file_rested = self.rest_file(|| true);
        guest_rested.and(file_rested)?;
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

/// Serves a volume that is already attached, and that no other process can claim.
impl From<Arc<Attachment>> for Service {
    fn from(attachment: Arc<Attachment>) -> Service {
        let volume = attachment.volume().clone();
        let read_only = attachment.read_only();
        Service::new(volume, read_only, Box::new(Kept(attachment)))
    }
}

/// The ownership of a volume that this process keeps attached for its whole life.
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

/// How long a guest waits for programs to close the file, and a program for the guest's rings to stop. This process
/// notices either end only after a moment.
const CLOSE_PATIENCE: Duration = Duration::from_secs(2);
/// How long programs are refused without waiting, after one has waited in vain.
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
