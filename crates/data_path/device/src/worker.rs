//! The thread that serves one started queue.
//!
//! It takes chains from the ring, parses them, and passes them to the volume. It completes finished requests in
//! batches: used elements first, then one notification. When the ring is empty it polls for a while (see
//! [`AdaptivePoll`]), then asks the driver for a kick and sleeps.
//!
//! A worker keeps these promises:
//!
//! - When it is told to stop, it takes no more requests, completes those in flight and returns the queue with its
//!   indices. Requests that wait for room on a full disk go back into the ring.
//! - While the guest has reached a limit of its disk (see [`Allowance`]), its reads, writes and discards stay in the
//!   ring. During a [pause](Pauses), all its new requests do.
//! - When the process has lost the volume ([`Detached`]), it answers nothing any more. The next worker repeats the
//!   requests that were in flight.
//! - It never ends the process. If the driver breaks the ring, the worker stops serving it, reports that through the
//!   log and the error eventfd (`SET_VRING_ERR`), and waits to be stopped.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use slab::Slab;
use virtio_queue::QueueT;
use vmm_sys_util::eventfd::EventFd;

use super::refusal::{ChainError, SHARE_MEMORY};
use super::request::{BlockCommand, BlockRequest, DiskProperties, Parser, RequestStatus};
use super::ring::{Ring, RingError};
use super::{Disk, Serial};
use block_io::adaptive_poll::AdaptivePoll;
use block_io::pause::{self, Pauses};
use block_io::segments::{Cursor, Segment, total};
use block_io::statistics::{Moment, Recorder, RequestKind, RequestTimer};
use block_io::throttle::Allowance;
use block_io::{Completion, Detached, sigbus};
use device_layout::flush_record::{Effect, FlushRecord};
use device_layout::inflight_memory::InflightMemory;
use process::locks::lock;
use volume::attachment::Attachment;
use volume::queue_io::QueueIo;

/// Everything that a queue needs to run.
pub struct Start {
    /// The queue's number, for the log.
    pub index: u16,
    pub ring: Ring,
    /// Non-blocking. The driver signals it when it has made chains available.
    pub kick: EventFd,
    /// Signalled when requests have completed.
    pub call: Arc<Notifier>,
    /// Signalled when the worker stops serving a broken ring.
    pub error: Arc<Notifier>,
    /// How long to poll an empty ring before sleeping.
    pub poll: AdaptivePoll,
    /// The memory with the record of unflushed writes, if the guest can outlive those.
    pub inflight: Option<InflightMemory>,
}

/// An eventfd of the front end, or none. The front end may replace it while the queue runs.
#[derive(Default)]
pub struct Notifier(Mutex<Option<EventFd>>);

impl Notifier {
    pub fn set(&self, event: Option<EventFd>) {
        *lock(&self.0) = event;
    }

    /// Another handle of the eventfd, if there is one.
    pub fn event(&self) -> Option<EventFd> {
        lock(&self.0).as_ref().and_then(|event| event.try_clone().ok())
    }

    pub fn notify(&self) {
        if let Some(event) = &*lock(&self.0) {
            // The write fails only when the counter is full: then an earlier signal is still pending.
            let _ = event.write(1);
        }
    }
}

pub struct Worker {
    thread: JoinHandle<Stopped>,
    control: Arc<StopSignal>,
}

/// What a worker leaves behind.
pub struct Stopped {
    /// The index of the first chain that the worker has not taken.
    pub next_available: u16,
    /// True if the volume was lost. Requests may be unfinished, so the front end must not go on from the index.
    pub is_detached: bool,
}

impl Stopped {
    fn of(ring: Ring) -> Stopped {
        Stopped { next_available: ring.into_queue().next_avail(), is_detached: false }
    }
}

struct StopSignal {
    stop: AtomicBool,
    wake: EventFd,
}

impl Worker {
    /// Starts the thread of a queue of an attached volume, and returns when its I/O engine runs.
    pub fn start(disk: Arc<Disk>, attachment: Arc<Attachment>, start: Start) -> io::Result<Self> {
        let control = Arc::new(StopSignal { stop: AtomicBool::new(false), wake: EventFd::new(libc::EFD_NONBLOCK)? });
        let (ready, started) = mpsc::sync_channel(1);
        let name = format!("queue-{}", start.index);
        let thread = thread::Builder::new().name(name).spawn({
            let control = control.clone();
            move || {
                // The engine belongs to the thread that makes it.
                match attachment.queue(start.ring.size().into()) {
                    Ok(queue) => {
                        let worker = QueueWorker::new(&disk, &attachment, start, queue, &control);
                        let _ = ready.send(Ok(()));
                        worker.run()
                    }
                    Err(error) => {
                        let _ = ready.send(Err(error));
                        Stopped::of(start.ring)
                    }
                }
            }
        })?;
        match started.recv() {
            Ok(Ok(())) => Ok(Self { thread, control }),
            Ok(Err(error)) => Err(error),
            Err(mpsc::RecvError) => Err(io::Error::other("the queue's thread ended before it started")),
        }
    }

    /// Stops taking requests, and waits for those in flight.
    ///
    /// # Errors
    ///
    /// Requests may be in flight still, so the indices mean nothing: the front end must not go on from them.
    pub fn stop(self) -> io::Result<Stopped> {
        self.control.stop.store(true, Ordering::Release);
        self.control.wake.write(1)?;
        self.thread.join().map_err(|_| io::Error::other("the queue's thread has panicked"))
    }
}

/// The state of the worker's thread.
struct QueueWorker<'a> {
    // Dropped first: the queue waits for I/O in flight, which uses the guest memory that `ring` keeps mapped.
    queue: QueueIo,
    ring: Ring,
    disk: &'a Disk,
    attachment: &'a Attachment,
    control: &'a StopSignal,
    kick: EventFd,
    call: Arc<Notifier>,
    error: Arc<Notifier>,
    index: u16,
    parser: Parser,
    limits: DiskProperties,
    /// The most chains taken before the worker looks for completions.
    burst_max: usize,
    allowance: Allowance<'a>,
    pauses: &'a Pauses,
    /// True while a request waits in the ring for the end of a pause.
    is_paused: bool,
    flights: Slab<Flight>,
    ended: Vec<Completion>,
    recorder: Recorder,
    /// The request in flight whose times are measured.
    sample: Option<u64>,
    poll: AdaptivePoll,
    inflight: Option<InflightMemory>,
    faults: u64,
    /// How many of the next requests may predate this worker. A flush among them may be older than the guest's choice
    /// of write through, so it is no evidence of write back.
    old_requests: u16,
    /// Counts kicks before the driver's first request. None after that request, or once the kicks suggest that guest
    /// memory is not shared.
    kicks_in_vain: Option<u64>,
    /// When to warn that guest memory may not be shared, unless any queue has received a request by then.
    doubt: Option<Instant>,
}

/// A request that the volume is working on.
struct Flight {
    head: u16,
    status: *mut u8,
    /// Bytes that a successful request writes to guest memory, without the status.
    data_len: u32,
    begun: RequestTimer,
    effect: Option<Effect>,
}

impl<'a> QueueWorker<'a> {
    fn new(disk: &'a Disk, attachment: &'a Attachment, start: Start, queue: QueueIo, control: &'a StopSignal) -> Self {
        let ring = start.ring;
        let volume = disk.service().volume();
        // Ignore an unreadable ring here: the worker stops when it tries to take its first request.
        let old_requests = ring.available().unwrap_or(0).saturating_add(ring.left_over());
        Self {
            // A driver that always has another chain ready must not hold up completions.
            burst_max: queue.burst_max().min(ring.size().into()),
            allowance: volume.throttle().allowance(),
            pauses: volume.pauses(),
            is_paused: false,
            queue,
            limits: disk.limits(),
            ring,
            disk,
            attachment,
            control,
            kick: start.kick,
            call: start.call,
            error: start.error,
            index: start.index,
            parser: Parser::default(),
            flights: Slab::new(),
            ended: Vec::new(),
            recorder: volume.statistics().recorder(start.index),
            sample: None,
            poll: start.poll,
            inflight: start.inflight,
            faults: sigbus::fault_count(),
            old_requests,
            kicks_in_vain: Some(0),
            doubt: None,
        }
    }

    fn run(mut self) -> Stopped {
        let served = self.serve();
        if let Err(error) = &served
            && !error.is_detached()
        {
            if let Some(held_back) = self.disk.log_limits().stopped.allow() {
                let index = self.index;
                log::error!("queue {index} has stopped until the driver resets it: {error}{held_back}");
            }
            self.error.notify();
        }
        if served.is_err_and(|error| error.is_detached()) || !self.drain() {
            return self.let_go();
        }
        while !self.stopping() {
            // SAFETY: the descriptor lives in `self.control` for longer than the borrow.
            let wake = unsafe { BorrowedFd::borrow_raw(self.control.wake.as_raw_fd()) };
            // A replicated volume may still receive late answers. Left unread, they would end every sleep at once.
            let driven = self.queue.drive(&mut Vec::new());
            match driven.and_then(|()| self.queue.wait(&[wake])) {
                Err(error) if Detached::is_reason_of(&error) => return self.let_go(),
                Err(_) => thread::park_timeout(Duration::from_millis(100)),
                Ok(()) => {}
            }
        }
        let Self { queue, ring, .. } = self;
        // If the engine failed, this waits until the kernel no longer uses the guest's memory.
        drop(queue);
        Stopped::of(ring)
    }

    /// Lets go of the volume at once, so that its new owner gets the copy on this node.
    fn let_go(self) -> Stopped {
        let Self { queue, mut ring, flights, call, index, .. } = self;
        drop(queue);
        if !ring.records_chains() {
            // Only the ring itself can pass the unfinished requests on.
            let put_back = flights.iter().rev().try_for_each(|(_, flight)| ring.put_back(flight.head));
            match put_back.and_then(|()| ring.publish()) {
                Ok(true) => call.notify(),
                Ok(false) => {}
                Err(error) => log::warn!("queue {index}: while letting go of the volume: {error}"),
            }
        }
        Stopped { is_detached: true, ..Stopped::of(ring) }
    }

    fn serve(&mut self) -> Result<(), ServiceError> {
        self.ring.disable_kicks()?;
        // The driver counts an earlier process's chains as taken, so a worker finishes them even if it has to stop.
        while !self.stopping() || self.ring.has_left_over() {
            let busy = self.take()? | self.settle()?;
            // This thread hit missing memory, or another queue's thread did, on a page that this ring shares.
            if self.faults != sigbus::fault_count() || self.ring.is_lost() {
                return Err(ServiceError::MemoryVanished);
            }
            if busy {
                continue;
            }
            if self.flights.len() == usize::from(self.ring.size()) {
                // The driver has no more descriptors: a request must complete first.
                self.sleep()?;
            } else if self.allowance.is_held() || self.is_paused {
                // Requests wait in the ring, so the driver need not kick.
                self.poll.sleeping();
                self.sleep()?;
            } else if !self.poll.should_poll(!self.flights.is_empty()) && !self.ring.enable_kicks()? {
                self.poll.sleeping();
                self.sleep()?;
                self.ring.disable_kicks()?;
            }
        }
        Ok(())
    }

    /// Waits for the requests in flight and completes them, as far as the ring still works. False if this process
    /// has lost the volume meanwhile.
    fn drain(&mut self) -> bool {
        loop {
            match self.settle() {
                Err(error) if error.is_detached() => return false,
                Err(error) => log::warn!("queue {}: while draining: {error}", self.index),
                Ok(_) => {}
            }
            if self.put_back() {
                continue;
            }
            if self.queue.in_flight() == 0 {
                return true;
            }
            match self.queue.wait(&[]) {
                Err(error) if Detached::is_reason_of(&error) => return false,
                Err(error) => {
                    log::error!("queue {}: the I/O engine failed: {error}", self.index);
                    return true;
                }
                Ok(()) => {}
            }
        }
    }

    /// Puts the requests that wait for room on a full disk back into the ring: the front end waits for the queue to
    /// stop, and room may never come. The ring's next worker takes these requests first, also on another host. Returns
    /// whether there were any.
    fn put_back(&mut self) -> bool {
        let parked = self.queue.withdraw_parked();
        if parked.is_empty() {
            return false;
        }
        let count = parked.len();
        log::info!(
            "queue {} stops; {count} requests that wait for room on the disk go on when it starts again",
            self.index
        );
        for token in parked.into_iter().rev() {
            let Some(flight) = self.flights.try_remove(token as usize) else { continue };
            if let Err(error) = self.ring.put_back(flight.head) {
                log::warn!("queue {}: while draining: {error}", self.index);
            }
        }
        true
    }

    /// Takes available requests, at most `burst_max` of them and no more than the limits allow. Returns whether there
    /// were any.
    fn take(&mut self) -> Result<bool, ServiceError> {
        if self.allowance.is_limited() {
            let waited = self.allowance.look(Instant::now(), self.ring.available()?.min(self.ring.size()));
            self.recorder.waited_for_limit(waited);
            self.take_all::<true>()
        } else {
            self.take_all::<false>()
        }
    }

    fn take_all<const LIMITED: bool>(&mut self) -> Result<bool, ServiceError> {
        // Read the clock once for the whole batch.
        let mut taken = None;
        self.is_paused = false;
        for _ in 0..self.burst_max {
            if self.flights.len() == usize::from(self.ring.size()) {
                break;
            }
            // The driver counts the chains of an earlier process as taken: they cannot wait in the ring.
            let is_left_over = self.ring.has_left_over();
            let parser = &mut self.parser;
            let limits = &self.limits;
            let allowance = &mut self.allowance;
            let parsed = self.ring.pop(|memory, chain| {
                if self.pauses.are_in_force() && !is_left_over {
                    self.is_paused = true;
                    return None;
                }
                let parsed = parser.parse(memory, chain, limits);
                let bytes = if LIMITED { parser.bytes_to_limit(&parsed) } else { None };
                match bytes {
                    Some(bytes) if is_left_over => allowance.took(bytes),
                    Some(bytes) if !allowance.admits(bytes) => return None,
                    _ => {}
                }
                Some(parsed)
            })?;
            let Some(parsed) = parsed else { break };
            let now = *taken.get_or_insert_with(|| self.recorder.now());
            if self.faults != sigbus::fault_count() {
                // The parser may have read the zeros that replace vanished guest memory.
                return Err(ServiceError::MemoryVanished);
            }
            self.begin(parsed?, now)?;
        }
        if let Some(now) = taken {
            self.poll.requested(now.instant);
            if self.kicks_in_vain.take().is_some() || self.doubt.take().is_some() {
                self.disk.note_request();
            }
            self.recorder.set_in_flight(self.flights.len());
        }
        Ok(taken.is_some())
    }

    fn begin(&mut self, request: BlockRequest, now: Moment) -> Result<(), ServiceError> {
        let BlockRequest { head, status, command } = request;
        if self.old_requests > 0 {
            self.old_requests -= 1;
        } else if matches!(command, Ok(BlockCommand::Flush)) {
            self.disk.note_flush();
        }
        let command = match command {
            Ok(command) => command,
            Err(refusal) => {
                self.disk.log_limits().log_refusal(self.index, refusal);
                return self.answer(head, status, refusal.status(), 0);
            }
        };
        let data = self.parser.data();
        let bytes = total(data);
        let (kind, bytes) = match command {
            BlockCommand::Read { .. } => (RequestKind::Read, bytes),
            BlockCommand::Write { .. } => (RequestKind::Write, bytes),
            BlockCommand::Flush => (RequestKind::Flush, 0),
            BlockCommand::Discard | BlockCommand::WriteZeroes => {
                (RequestKind::Discard, self.parser.ranges().iter().map(|range| range.len as usize).sum())
            }
            BlockCommand::GetId => {
                let len = fill_id(data, self.disk.serial());
                if let Some(log) = self.ring.log() {
                    log.mark(data);
                }
                return self.answer(head, status, RequestStatus::Ok, len);
            }
        };
        let data_len = if kind == RequestKind::Read { bytes as u32 } else { 0 };
        let begun = self.recorder.begin(kind, bytes as u64, now);
        let is_sample = self.recorder.is_sample(&begun) && self.sample.is_none();
        let durable = self.disk.writes_through();
        let effect = match kind {
            RequestKind::Read => None,
            RequestKind::Write | RequestKind::Discard => (!durable).then_some(Effect::Write),
            RequestKind::Flush => self.flush_record().and_then(FlushRecord::begin_flush),
        };
        let token = self.flights.insert(Flight { head, status, data_len, begun, effect }) as u64;
        if is_sample {
            self.sample = Some(token);
            self.queue.measure_next();
        }
        if let Some(log) = self.ring.log() {
            let written = if kind == RequestKind::Read { data } else { &[] };
            log.begin(token, written, status);
        }
        match command {
            // SAFETY: the parser found the data in guest memory that stays mapped while this
            // worker runs, and the range on the volume.
            BlockCommand::Read { offset } => unsafe { self.queue.read(token, offset, data) },
            // SAFETY: as above.
            BlockCommand::Write { offset } => unsafe { self.queue.write(token, offset, data, durable) },
            BlockCommand::Flush => self.queue.flush(token),
            BlockCommand::Discard => self.queue.discard(token, self.parser.ranges().iter().copied(), durable),
            BlockCommand::WriteZeroes => self.queue.zero(token, self.parser.ranges().iter().copied(), durable),
            BlockCommand::GetId => {}
        }
        Ok(())
    }

    /// Completes the requests that the volume has finished, and notifies the driver. Returns whether there were any.
    fn settle(&mut self) -> Result<bool, ServiceError> {
        let mut ended = std::mem::take(&mut self.ended);
        self.queue.drive(&mut ended).map_err(ServiceError::QueueIo)?;
        let now = (!ended.is_empty()).then(|| self.recorder.now());
        let mut result = Ok(());
        for completion in &ended {
            let Some(flight) = self.flights.try_remove(completion.token as usize) else { continue };
            if let Some(now) = now {
                self.record(completion, &flight.begun, now);
            }
            if let Some(effect) = flight.effect
                && (completion.result.is_ok() || self.reports_loss(effect))
                && let Some(record) = self.flush_record()
            {
                record.apply(effect);
            }
            let (status, len) = match completion.result {
                Ok(()) => (RequestStatus::Ok, flight.data_len),
                Err(_) => (RequestStatus::IoError, 0),
            };
            result = result.and(self.end(flight.head, flight.status, status, len));
        }
        if let Some(log) = self.ring.log() {
            ended.iter().for_each(|completion| log.end(completion.token));
        }
        ended.clear();
        self.ended = ended;
        if let Some(now) = now {
            self.poll.completed(now.instant);
            self.recorder.set_in_flight(self.flights.len());
        }
        result?;
        if self.ring.publish()? {
            self.call.notify();
        }
        Ok(now.is_some())
    }

    fn record(&mut self, completion: &Completion, request: &RequestTimer, now: Moment) {
        self.recorder.end(request, completion.result.is_ok(), now);
        if self.sample == Some(completion.token) {
            self.sample = None;
            if let Some(times) = self.queue.measured() {
                self.recorder.measured(request, times, now);
            }
            self.recorder.waited_for_room(self.queue.take_room_time());
        }
    }

    /// Completes a request that never reaches the volume: a refused request or GET_ID.
    fn answer(&mut self, head: u16, status: *mut u8, value: RequestStatus, data_len: u32) -> Result<(), ServiceError> {
        self.end(head, status, value, data_len)?;
        if let Some(log) = self.ring.log() {
            log.mark(&[Segment::new(status, 1)]);
        }
        Ok(())
    }

    /// Writes the status byte and puts the chain into the used ring. `data_len` bytes were written before the status.
    fn end(&mut self, head: u16, status: *mut u8, value: RequestStatus, data_len: u32) -> Result<(), ServiceError> {
        // SAFETY: the parser found the byte in guest memory that stays mapped while this worker
        // runs. Volatile: the guest may touch it at any time.
        unsafe { status.write_volatile(value as u8) };
        Ok(self.ring.push_used(head, data_len + 1)?)
    }

    fn sleep(&mut self) -> Result<(), ServiceError> {
        // SAFETY: both descriptors live in `self` and `self.control` for longer than the borrow.
        let wakers = unsafe {
            [BorrowedFd::borrow_raw(self.control.wake.as_raw_fd()), BorrowedFd::borrow_raw(self.kick.as_raw_fd())]
        };
        let idle_check = self.queue.free_idle_buffers();
        let pause_check = self.is_paused.then(|| Instant::now() + pause::LOOK_INTERVAL);
        let until = [self.allowance.next_look(), self.doubt, idle_check, pause_check].into_iter().flatten().min();
        self.queue.wait_until(until, &wakers).map_err(ServiceError::QueueIo)?;
        if self.doubt.take_if(|doubt| Instant::now() >= *doubt).is_some() {
            self.log_doubt();
        }
        // Without a kick to read, a completion or the order to stop has ended the sleep.
        if let (Ok(kicks), Some(before)) = (self.kick.read(), self.kicks_in_vain) {
            self.look_for_requests(before.saturating_add(kicks))?;
        }
        Ok(())
    }

    /// Notices a driver that kicks without making a request available. It probably writes its requests to memory that
    /// is not shared, such as a private copy. A single kick means nothing: QEMU kicks every queue when it starts, from
    /// 11.1 on more than once.
    fn look_for_requests(&mut self, kicks: u64) -> Result<(), ServiceError> {
        let is_in_vain = kicks > 1 && !self.ring.has_available()?;
        self.kicks_in_vain = (!is_in_vain).then_some(kicks);
        self.doubt = is_in_vain.then(|| Instant::now() + DOUBT_TIME);
        Ok(())
    }

    fn log_doubt(&self) {
        if !self.disk.has_requests()
            && let Some(held_back) = self.disk.log_limits().unshared.allow()
        {
            let index = self.index;
            log::warn!(
                "queue {index}: the driver sends notifications, but its ring stays empty. If the guest hangs, its \
                 memory is not shared with sealblk: {SHARE_MEMORY}{held_back}"
            );
        }
    }

    /// Whether a request that has failed tells the guest that its unflushed writes are lost.
    fn reports_loss(&self, effect: Effect) -> bool {
        matches!(effect, Effect::Flush(_)) && self.attachment.has_lost_writes()
    }

    fn flush_record(&self) -> Option<FlushRecord<'_>> {
        self.inflight.as_ref()?.flush_record()
    }

    fn stopping(&self) -> bool {
        self.control.stop.load(Ordering::Acquire)
    }
}

/// Why a worker stops serving its ring.
#[derive(Debug, thiserror::Error)]
enum ServiceError {
    #[error(transparent)]
    Ring(#[from] RingError),
    #[error(transparent)]
    Chain(#[from] ChainError),
    #[error("guest memory is gone: the virtual machine monitor has truncated its file")]
    MemoryVanished,
    #[error("the I/O engine failed: {0}")]
    QueueIo(io::Error),
}

impl ServiceError {
    fn is_detached(&self) -> bool {
        matches!(self, Self::QueueIo(error) if Detached::is_reason_of(error))
    }
}

/// Copies the serial into the data of a GET_ID request. Returns the number of bytes copied.
fn fill_id(data: &[Segment], serial: &Serial) -> u32 {
    let len = total(data).min(Serial::BYTES);
    // SAFETY: the parser found the data in mapped guest memory; the serial has `len` bytes.
    unsafe { Cursor::default().scatter(data, serial.bytes().as_ptr(), len) };
    len as u32
}

/// How long to wait for a request after repeated kicks, before warning that guest memory may not be shared.
const DOUBT_TIME: Duration = Duration::from_secs(3);
